//! Opens the hint store, starts the repair workers (hinted handoff, anti-entropy, range hashes, tombstone GC), and
//! reports their status.
//!
//! A standalone node runs none of them.
//!
//! Invariant: a corrupt hint store never prevents a start. It is moved aside, and anti-entropy delivers the lost
//! writes.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use annulus_base::types::{NodeNumber, PartitionId};
use annulus_config::Settings;
use annulus_env::worker::{Worker, WorkerRunner, WorkerWaker};
use annulus_env::{Disk, Env, Priority};
use annulus_frontend::status::{AntiEntropyStatus, HintsStatus};
use annulus_kv::coordinator::Members;
use annulus_kv::hints::{self, HintStore, HintWorker};
use annulus_kv::repair::{
    AntiEntropy, AntiEntropyParts, AntiEntropyStats, HandoffParts, HandoffStats, HashChecker, HashCheckerParts,
    HashCheckerStats, HintedHandoff, ResponseWaker, TombstoneGc, TombstoneGcParts,
};
use annulus_kv::replica::Replica;
use annulus_kv::topology::CurrentTopology;
use annulus_model::causality::Hlc;

use crate::engine_options;
use crate::error::Error;

/// The folder of the hint store in the data directory.
pub const HINTS_FOLDER: &str = "hints";

/// The folder to which a corrupt hint store is moved. Its previous contents are deleted.
pub(crate) const DAMAGED_HINTS_FOLDER: &str = "hints.damaged";

/// Handles to the node's hint store and repair workers.
pub(crate) struct RepairServices {
    pub(crate) hints: Arc<HintStore>,
    handoff_stats: Arc<HandoffStats>,
    handoff_waker: WorkerWaker,
    pub(crate) anti_entropy_stats: Arc<AntiEntropyStats>,
    anti_entropy_waker: WorkerWaker,
    range_hash_stats: Arc<HashCheckerStats>,
    replica: Arc<Replica>,
    repair_bandwidth: Arc<AtomicU64>,
    /// The bandwidth limit for rebalancing.
    pub(crate) move_bandwidth: Arc<AtomicU64>,
}

/// The parts of the node that the repair workers need.
pub(crate) struct RepairDeps<'a> {
    pub(crate) me: NodeNumber,
    pub(crate) current: &'a CurrentTopology,
    pub(crate) members: Arc<dyn Members>,
    pub(crate) hlc: Arc<Hlc>,
    pub(crate) replica: Arc<Replica>,
    /// Whether hints may have been lost when the previous incarnation ended.
    pub(crate) is_suspect: bool,
    /// Whether there was one.
    pub(crate) has_run_before: bool,
}

impl RepairServices {
    /// Opens or creates the hint store and starts the workers. May block on the disk.
    pub(crate) fn open_and_start(
        env: &Env,
        settings: &Settings,
        runner: &WorkerRunner,
        deps: RepairDeps<'_>,
    ) -> Result<RepairServices, Error> {
        let hints = start_hint_store(env, settings, runner, &deps)?;
        let RepairDeps { me, current, members, hlc, replica, is_suspect, has_run_before } = deps;
        let handoff = HintedHandoff::new(HandoffParts {
            me,
            hints: Arc::clone(&hints),
            topology: current.watch(),
            transport: Arc::new(Arc::clone(&members)),
            clock: Arc::clone(&env.clock),
            hlc,
            bandwidth: settings.bytes("handoff-bandwidth"),
        });
        let handoff_stats = handoff.stats();
        let handoff_waker = start_worker(runner, &handoff.waker(), handoff);
        let repair_bandwidth = Arc::new(AtomicU64::new(settings.bytes("repair-bandwidth")));
        let gc = TombstoneGc::new(TombstoneGcParts {
            me,
            hints: Arc::clone(&hints),
            replica: Arc::clone(&replica),
            topology: current.watch(),
            transport: Arc::new(Arc::clone(&members)),
            clock: Arc::clone(&env.clock),
            interval: settings.duration("purge-interval"),
            bandwidth: Arc::clone(&repair_bandwidth),
            max_skew: settings.duration("max-clock-skew"),
        });
        start_worker(runner, &gc.waker(), gc);
        let move_bandwidth = Arc::new(AtomicU64::new(settings.bytes("move-bandwidth")));
        let anti_entropy = AntiEntropy::new(AntiEntropyParts {
            pool: Arc::clone(&env.pool),
            me,
            hints: Arc::clone(&hints),
            replica: Arc::clone(&replica),
            topology: current.watch(),
            transport: Arc::new(Arc::clone(&members)),
            clock: Arc::clone(&env.clock),
            bandwidth: Arc::clone(&repair_bandwidth),
            move_bandwidth: Arc::clone(&move_bandwidth),
            max_skew: settings.duration("max-clock-skew"),
            is_suspect,
            has_run_before,
        });
        let range_hashes = HashChecker::new(HashCheckerParts {
            me,
            replica: Arc::clone(&replica),
            topology: current.watch(),
            transport: Arc::new(members),
            clock: Arc::clone(&env.clock),
            suspect_ranges: anti_entropy.suspect_ranges(),
        });
        let (anti_entropy_stats, range_hash_stats) = (anti_entropy.stats(), range_hashes.stats());
        start_worker(runner, &range_hashes.waker(), range_hashes);
        let anti_entropy_waker = start_worker(runner, &anti_entropy.waker(), anti_entropy);
        Ok(RepairServices {
            hints,
            handoff_stats,
            handoff_waker,
            anti_entropy_stats,
            anti_entropy_waker,
            range_hash_stats,
            replica,
            repair_bandwidth,
            move_bandwidth,
        })
    }

    /// Limits anti-entropy and tombstone GC to `bandwidth` bytes per second.
    pub(crate) fn limit_repair(&self, bandwidth: u64) {
        if self.repair_bandwidth.swap(bandwidth, Ordering::Relaxed) != bandwidth {
            self.anti_entropy_waker.wake();
        }
    }

    /// Limits rebalancing to `bandwidth` bytes per second. Zero means unlimited.
    pub(crate) fn limit_moves(&self, bandwidth: u64) {
        self.move_bandwidth.store(bandwidth, Ordering::Relaxed);
    }

    /// Wakes hinted handoff and anti-entropy, so that reachable members receive their missed writes immediately.
    pub(crate) fn wake(&self) {
        self.handoff_waker.wake();
        self.anti_entropy_waker.wake();
    }

    /// Returns, for each other member, how long ago it was last known to be in sync with this node.
    fn seconds_since_sync(&self) -> BTreeMap<NodeNumber, f64> {
        let now_ms = self.replica.clock().hlc_now().wall_ms();
        let synced_at = self.range_hash_stats.in_sync_ms.lock();
        synced_at.iter().map(|(node, at_ms)| (*node, now_ms.saturating_sub(*at_ms) as f64 / 1000.0)).collect()
    }

    /// Returns the time as of which the partition is in sync, if this node compares it.
    pub(crate) fn synced_ms(&self, partition: PartitionId) -> Option<u64> {
        self.range_hash_stats.synced.lock().as_of_ms(partition)
    }

    /// Returns the status of hinted handoff and anti-entropy at `now_ms`.
    pub(crate) fn status(&self, now_ms: u64) -> HintsStatus {
        let load = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        let (synced_ms, age_ms, overdue_partitions) = {
            let synced = self.range_hash_stats.synced.lock();
            (synced.min_ms(), synced.age_ms(now_ms), synced.overdue(now_ms))
        };
        HintsStatus {
            store: self.hints.stats(),
            now_ms,
            delivered: load(&self.handoff_stats.delivered),
            sent_bytes: load(&self.handoff_stats.sent_bytes),
            refused: load(&self.handoff_stats.refused),
            failed: load(&self.handoff_stats.failed),
            anti_entropy: AntiEntropyStatus {
                pending: self.anti_entropy_stats.pending.lock().clone(),
                repair_time_left: *self.anti_entropy_stats.repair_time_left.lock(),
                in_sync_seconds: self.seconds_since_sync(),
                synced_ms,
                synced_age: Duration::from_millis(age_ms),
                overdue_partitions,
                partitions_compared: load(&self.anti_entropy_stats.partitions),
                received: load(&self.anti_entropy_stats.received),
                sent: load(&self.anti_entropy_stats.sent),
                received_bytes: load(&self.anti_entropy_stats.received_bytes),
                sent_bytes: load(&self.anti_entropy_stats.sent_bytes),
                moved_bytes: load(&self.anti_entropy_stats.moved_bytes),
                ingested_bytes: load(&self.anti_entropy_stats.ingested_bytes),
                move_bandwidth: load(&self.move_bandwidth),
            },
        }
    }
}

/// Starts a worker that sends requests to other members and sleeps until `notify` signals a reply.
fn start_worker(runner: &WorkerRunner, notify: &ResponseWaker, worker: impl Worker + 'static) -> WorkerWaker {
    let waker = runner.start(Priority::Low, Box::new(worker));
    notify.set_worker(waker.clone());
    waker
}

fn start_hint_store(
    env: &Env,
    settings: &Settings,
    runner: &WorkerRunner,
    deps: &RepairDeps<'_>,
) -> Result<Arc<HintStore>, Error> {
    let data = Path::new(settings.text("data"));
    let hint_settings = hints::HintSettings {
        dir: data.join(HINTS_FOLDER),
        durability: engine_options::durability(settings),
        max_bytes: settings.bytes("hints-max-bytes"),
        max_age: settings.duration("hints-max-age"),
    };
    let hints = open_hints(env, data, || hints::HintStoreParts {
        env: env.clone(),
        topology: deps.current.watch(),
        settings: hint_settings.clone(),
    })?;
    hints.share_disk_queue(deps.replica.engine());
    hints.set_waker(runner.start(Priority::Low, Box::new(HintWorker::new(Arc::clone(&hints)))));
    Ok(hints)
}

/// Opens the hint store in the data directory `data`. A corrupt store is moved aside and replaced by an empty one.
fn open_hints(env: &Env, data: &Path, parts: impl Fn() -> hints::HintStoreParts) -> Result<Arc<HintStore>, Error> {
    let open = || HintStore::open(parts()).map_err(|source| Error::from_storage(source, data));
    match open() {
        Err(Error::Damaged { source, .. }) => {
            let aside = data.join(DAMAGED_HINTS_FOLDER);
            let moved = move_files(&*env.disk, &data.join(HINTS_FOLDER), &aside);
            moved.map_err(|source| Error::Machine { tried: "cannot move damaged hints aside", source })?;
            tracing::warn!(
                damage = %source, aside = %aside.display(),
                "moved damaged hints aside; anti-entropy will deliver those writes"
            );
            open().inspect(|hints| hints.mark_all_dirty())
        }
        opened => opened,
    }
}

/// Moves all files from the folder `from` to the folder `to`, after deleting the files already there.
pub fn move_files(disk: &dyn Disk, from: &Path, to: &Path) -> io::Result<()> {
    disk.make_dir(to)?;
    disk.list(to)?.iter().try_for_each(|name| disk.remove(&to.join(name)))?;
    disk.list(from)?.iter().try_for_each(|name| disk.rename(&from.join(name), &to.join(name)))?;
    let above = to.parent().unwrap_or(to);
    [above, to, from].into_iter().try_for_each(|dir| disk.sync_dir(dir))
}

#[cfg(test)]
mod tests {
    use std::path::Path;
    use std::sync::Arc;
    use std::time::Duration;

    use annulus_env::sim::SimMachine;
    use annulus_env::{Disk as _, OpenMode};
    use annulus_kv::hints;
    use annulus_model::ring::Topology;
    use annulus_storage::Durability;
    use tokio::sync::watch;

    use super::{DAMAGED_HINTS_FOLDER, HINTS_FOLDER, open_hints};

    #[test]
    fn corrupt_hint_store_is_replaced() {
        let (mut machine, data) = (SimMachine::new(1), Path::new("/data"));
        let topology = watch::channel(Arc::new(Topology::uniform(3, 3))).1;
        for restart in 0..3 {
            let env = machine.env();
            let parts = || hints::HintStoreParts {
                env: env.clone(),
                topology: topology.clone(),
                settings: hints::HintSettings {
                    dir: data.join(HINTS_FOLDER),
                    durability: Durability::Sync,
                    max_bytes: 1 << 20,
                    max_age: Duration::from_secs(60),
                },
            };
            open_hints(&env, data, parts).expect("damage is no obstacle").close().expect("a sound disk");
            let aside = machine.disk.list(&data.join(DAMAGED_HINTS_FOLDER)).map_or(0, |names| names.len());
            assert_eq!(aside > 0, restart > 0, "restart {restart}");
            machine = machine.kill();
            for name in machine.disk.list(&data.join(HINTS_FOLDER)).expect("it is there") {
                let file =
                    machine.disk.open(&data.join(HINTS_FOLDER).join(name), OpenMode::ReadWrite).expect("it is there");
                file.write_at(&[0xEE; 64], 0).expect("a sound disk");
            }
        }
    }
}
