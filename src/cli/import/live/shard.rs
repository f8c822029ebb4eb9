//! One primary of the source, as the tasks of an import share it. `link` fills its spool, `follower` applies it, and
//! [`Shard::monitor`] measures how far that is behind.

use std::collections::VecDeque;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep};

use crate::Access;
use crate::import::error::LiveError;
use crate::import::live::console::Console;
use crate::import::live::spool::Spool;
use crate::import::reader::RdbReader;
use crate::import::resharding::ClusterNodes;
use crate::import::source::{Primary, Slots, SourceClient, info_field, source_error};

const SAMPLE_INTERVAL: Duration = Duration::from_millis(250);
/// With more samples than this, every second one is dropped.
const MAX_SAMPLES: usize = 4096;

/// A primary of the source.
pub(super) struct Shard {
    pub(super) slots: Slots,
    pub(super) access: Access,
    pub(super) state: Mutex<ShardState>,
    /// Wakes the link when there is a new offset to acknowledge.
    pub(super) progressed: Notify,
    /// Wakes the main task. All shards share it.
    pub(super) changed: Arc<Notify>,
}

/// What is known about a primary.
#[derive(Default)]
pub(super) struct ShardState {
    pub(super) address: String,
    /// Other servers of the cluster that know who replaces it.
    neighbours: Vec<String>,
    /// The current replication id.
    pub(super) id: String,
    /// Whether the source has sent a snapshot to this process, or has agreed to continue without one.
    pub(super) has_started: bool,
    pub(super) snapshot_bytes: u64,
    /// A snapshot that waits to be loaded, with its offset.
    pub(super) snapshot: Option<(RdbReader, u64)>,
    /// `None` until there is an offset to continue from.
    pub(super) spool: Option<Spool>,
    /// The offset up to which the node has the data; 0 until the snapshot is loaded.
    pub(super) applied: u64,
    /// Offsets of the source that are not yet applied, each with a time that is not later than its reading.
    samples: VecDeque<(Instant, u64)>,
    /// When the source last reported its offset.
    pub(super) sampled_at: Option<Instant>,
    /// The node has every write that the source had made by this time.
    pub(super) synced_at: Option<Instant>,
    /// When the source last said that it is a replica.
    pub(super) replica_at: Option<Instant>,
    pub(super) failure: Option<LiveError>,
}

impl ShardState {
    /// Returns how many bytes of the stream are not yet applied.
    pub(super) fn lag_bytes(&self) -> u64 {
        let sampled = self.samples.back().map_or(0, |(_, offset)| *offset);
        sampled.max(self.spool.as_ref().map_or(0, Spool::end)).saturating_sub(self.applied)
    }

    /// Returns the time since which the node may lack writes.
    pub(super) fn behind_since(&self) -> Option<Instant> {
        self.synced_at.or(self.samples.front().map(|(at, _)| *at))
    }

    fn retire_samples(&mut self) {
        while let Some((at, _)) = self.samples.pop_front_if(|(_, offset)| *offset <= self.applied) {
            self.synced_at = Some(at);
        }
    }
}

impl Shard {
    pub(super) fn new(primary: &Primary, all: &[Primary], access: &Access, changed: &Arc<Notify>) -> Shard {
        let neighbours = primary.replicas.iter().chain(all.iter().map(|other| &other.address)).cloned().collect();
        Shard {
            slots: primary.slots.clone(),
            access: access.clone(),
            state: Mutex::new(ShardState { address: primary.address.clone(), neighbours, ..ShardState::default() }),
            progressed: Notify::new(),
            changed: Arc::clone(changed),
        }
    }

    pub(super) fn address(&self) -> String {
        self.state.lock().address.clone()
    }

    /// Records that the node has durably applied the stream up to `offset`.
    pub(super) fn set_applied(&self, offset: u64) {
        let mut state = self.state.lock();
        if offset > state.applied {
            state.applied = offset;
            state.spool.iter_mut().for_each(|spool| spool.release(offset));
            state.retire_samples();
            self.progressed.notify_one();
        }
    }

    pub(super) fn fail(&self, error: LiveError) {
        self.state.lock().failure.get_or_insert(error);
        self.changed.notify_one();
    }

    /// Samples the source's offset until the task is cancelled. In a cluster, it also notices a failover or moved slots.
    pub(super) async fn monitor(self: Arc<Self>, console: Console) {
        let (mut connection, mut failures) = (None, 0);
        loop {
            if self.sample(&mut connection, &console).await.is_err() {
                (connection, failures) = (None, failures + 1);
                if self.slots.is_cluster() {
                    // The link reports a source that is down.
                    drop(self.ask_neighbour(failures, &console).await);
                }
            }
            sleep(SAMPLE_INTERVAL).await;
        }
    }

    async fn sample(&self, connection: &mut Option<SourceClient>, console: &Console) -> io::Result<()> {
        let address = self.address();
        let server = match connection.take().filter(|server| server.address == address) {
            Some(server) => connection.insert(server),
            None => connection.insert(SourceClient::connect(&address, &self.access).await?),
        };
        let asked_at = Instant::now();
        let info = server.info("replication").await?;
        // Before the slots are read, so that a migration which has begun by this offset shows in one of the two.
        if self.slots.is_cluster() {
            let failure = match ClusterNodes::read(server).await {
                // Each server has its own users, so a promoted replica may lack the permission.
                Err(error) if error.kind() == io::ErrorKind::PermissionDenied => Some(source_error(&address, &error)),
                nodes => nodes?.open_slot().map(|_| LiveError::slots_moved()),
            };
            if let Some(failure) = failure {
                self.fail(failure);
                return Ok(());
            }
        }
        if self.slots.is_cluster() && !self.locate(&server.primaries().await?, console) {
            return Ok(());
        }
        let offset = info_field(&info, "master_repl_offset").and_then(|offset| offset.parse().ok());
        let mut state = self.state.lock();
        // In a cluster, the server has just named itself as the primary.
        let is_replica = !self.slots.is_cluster() && info_field(&info, "role") == Some("slave");
        if is_replica && state.replica_at.replace(asked_at).is_none() {
            console
                .warn(&format!("{address} is a replica; to finish, run the import again with its primary in --from"));
        }
        // The offset of a restarted server, or of a replica that is cut off, says nothing about the latest writes.
        let is_current = info_field(&info, "master_replid") == Some(&state.id)
            && info_field(&info, "master_link_status") != Some("down");
        if let Some(offset) = offset.filter(|_| is_current) {
            if state.samples.len() >= MAX_SAMPLES {
                state.samples = state.samples.iter().copied().step_by(2).collect();
            }
            state.samples.push_back((asked_at, offset));
            state.sampled_at = Some(asked_at);
            state.retire_samples();
        }
        Ok(())
    }

    async fn ask_neighbour(&self, turn: usize, console: &Console) -> io::Result<()> {
        let address = {
            let neighbours = &self.state.lock().neighbours;
            neighbours[turn % neighbours.len()].clone()
        };
        self.locate(&SourceClient::connect(&address, &self.access).await?.primaries().await?, console);
        Ok(())
    }

    /// Finds the primary that has this shard's slots. Returns whether it is still the same server.
    fn locate(&self, primaries: &[Primary], console: &Console) -> bool {
        let Some(primary) = primaries.iter().find(|primary| primary.slots == self.slots) else {
            self.fail(LiveError::slots_moved());
            return false;
        };
        let mut state = self.state.lock();
        state.neighbours =
            primary.replicas.iter().chain(primaries.iter().map(|other| &other.address)).cloned().collect();
        let old = std::mem::replace(&mut state.address, primary.address.clone());
        drop(state);
        if old != primary.address {
            console.event(&format!("{} has replaced {old} as primary", primary.address));
        }
        old == primary.address
    }
}
