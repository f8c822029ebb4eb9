//! Cold reads and damaged SSTables.

use std::path::Path;
use std::sync::Arc;

use annulus::cli::{LostLedger, SalvageMode, salvage};
use annulus_env::sim::{Cached, SimMachine};
use annulus_env::{Disk as _, Env, OpenMode};
use annulus_storage::{Engine, ScanLimit, ScanRange};
use tokio::task::JoinHandle;

use crate::oracle::mix::Feature;
use crate::oracle::run::Run;
use crate::sim::faults::{Fault, node_name};
use crate::sim::machine::CrashKind;

/// The mean time between two flushes of a node whose reads are to be cold.
const FLUSH_INTERVAL_MS: u64 = 12;

/// Reads all data blocks, up to the first damaged one. The scrub would take too long to get there.
fn read_all(engine: &Engine) {
    let mut range = ScanRange { from: vec![0; 3], to: vec![u8::MAX; 3] };
    while let Ok(Some(next)) = engine.scan(&range, ScanLimit { entries: 4096, bytes: 1 << 20 }, &mut |_, _| {}) {
        range.from = next;
    }
}

impl Run {
    /// Called every millisecond. A node keeps its last memtable for reads, so a key is cold after two flushes.
    pub(super) fn flush_some_memtables(&mut self) {
        if !self.mix.has(Feature::ColdReads) || self.clients.iter().all(JoinHandle::is_finished) {
            return;
        }
        for node in self.cluster.nodes() {
            if self.rng.one_in(FLUSH_INTERVAL_MS) {
                self.cluster.world.machine(node_name(node)).disk().set_cached(Cached::Never);
                self.flush(node);
            }
        }
    }

    fn flush(&mut self, node: usize) {
        // It fails while the disk does.
        self.cluster.world.run_in_node(node_name(node), |coordinator| drop(coordinator.replica().engine().freeze()));
    }

    /// Damages a table with the keys of this round or of earlier ones, and waits until the node is repaired.
    pub(super) fn damage_round(&mut self) {
        let round = self.begin_round();
        let key = round.workload.borrow().keys().swap_remove(0);
        let victim = if self.rng.one_in(2) { self.leader_of(&key) } else { self.staying_node() };
        for _ in 0..2 {
            self.start_clients(&round);
            self.advance_up_to(60);
            self.flush(victim);
            self.advance(5);
        }
        // The restart empties the caches.
        self.cluster.inject(Fault::Die(victim, CrashKind::Kill));
        self.flip_bit(victim);
        if !self.start_node(victim) {
            self.salvage(victim);
            if !self.start_node(victim) {
                self.fail("the node does not start after its salvage");
            }
        }
        self.start_clients(&round);
        self.advance_up_to(100);
        self.cluster.world.run_in_node(node_name(victim), |coordinator| read_all(coordinator.replica().engine()));
        self.start_clients(&round);
        self.end_round(&round, &self.cluster.nodes());
        let is_repaired = |info: &str| info.contains("tables_damaged:0\r") && info.contains("data_setback:none");
        self.work_until(victim, "INFO persistence", is_repaired);
    }

    fn flip_bit(&mut self, node: usize) {
        let disk = self.cluster.world.machine(node_name(node)).disk();
        let files = disk.files();
        let tables = files.iter().filter(|path| path.extension().is_some_and(|extension| extension == "table"));
        let sizes = tables.map(|path| (path, disk.open(path, OpenMode::Read).unwrap().len().unwrap()));
        let tables = Vec::from_iter(sizes.filter(|(_, bytes)| *bytes > 0));
        // A node that has just joined may store nothing.
        if !tables.is_empty() {
            let (path, bytes) = self.rng.pick(&tables);
            let bit = self.rng.below(8 * bytes);
            self.cluster.world.log(&format!("byte {} of {bytes} is damaged in {}", bit / 8, path.display()));
            disk.flip_bit(path, bit);
        }
    }

    /// Starts a dead node, and returns whether it serves.
    fn start_node(&mut self, node: usize) -> bool {
        let name = node_name(node);
        let starts = self.cluster.world.events.count(name, "serves");
        self.cluster.inject(Fault::Start(node));
        self.wait_until("the node serves or exits", |run| {
            run.cluster.world.is_dead(name) || run.cluster.world.events.count(name, "serves") > starts
        });
        !self.cluster.world.is_dead(name)
    }

    fn salvage(&mut self, node: usize) {
        self.cluster.world.log(&format!("annulus salvage on {}", node_name(node)));
        let env = Env {
            disk: Arc::new(self.cluster.world.machine(node_name(node)).disk()),
            clock: Arc::clone(&self.host.boot.env.clock),
            ..SimMachine::new(self.rng.next()).env()
        };
        if let Err(error) = salvage(&env, Path::new("/data"), (SalvageMode::Write, LostLedger::Refuse)) {
            self.fail(&format!("the salvage fails: {error}"));
        }
    }
}
