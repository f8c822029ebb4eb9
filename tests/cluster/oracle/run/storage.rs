//! Cold reads and damaged files.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::sync::Arc;

use annulus::cli::{LostLedger, SalvageMode, salvage};
use annulus::types::{SLOTS, Slot};
use annulus_env::sim::{Cached, SimDisk, SimMachine};
use annulus_env::{Disk as _, Env, OpenMode};
use annulus_kv::replica::Replica;
use tokio::task::JoinHandle;

use crate::oracle::impairments::Impairment;
use crate::oracle::mix::Feature;
use crate::oracle::run::{RECOVERY_LIMIT, Run};
use crate::sim::faults::{Fault, node_name};

/// The mean time between two flushes of a node whose reads are to be cold.
const FLUSH_INTERVAL_MS: u64 = 12;
/// Together a little more than the memtable of the hint store holds.
const HINTS: usize = 45;
const HINT_BYTES: usize = 200_000;

fn is_table_in(folder: &str, path: &Path) -> bool {
    path.starts_with(folder) && path.extension().is_some_and(|extension| extension == "table")
}

/// The length of a file without the zeros at its end, which only reserve space.
fn used_bytes(disk: &SimDisk, path: &Path) -> u64 {
    let file = disk.open(path, OpenMode::Read).unwrap();
    let mut bytes = vec![0; file.len().unwrap() as usize];
    file.read_at(&mut bytes, 0).unwrap();
    bytes.iter().rposition(|byte| *byte != 0).map_or(0, |last| last as u64 + 1)
}

/// Verifies all SSTables, as the scrub would much later, and returns what is not sound on `node`.
fn find_damage(node: usize, replica: &Replica) -> Impairment {
    let engine = replica.engine();
    for mut scrub in engine.table_numbers().into_iter().filter_map(|number| engine.scrub_table(number)) {
        while scrub.step(engine, 1 << 20).is_some() {}
    }
    let lost = engine.damaged_ranges().unwrap();
    // A table whose index or filter is damaged has lost nothing, but none of it can be read.
    let is_unreadable = lost.is_empty() && !engine.damage().is_empty();
    // The locks and the logs of the voters lie behind the last slot.
    if is_unreadable || replica.data_loss().is_some() || lost.iter().any(|range| slot_at(&range.to) >= SLOTS) {
        return Impairment::Loss(node);
    }
    let slots = lost.iter().flat_map(|range| slot_at(&range.from)..=slot_at(&range.to));
    Impairment::Damage(node, slots.map(|slot| replica.layout().partition_of(Slot(slot))).collect())
}

/// An engine key begins with its slot.
fn slot_at(key: &[u8]) -> u16 {
    u16::from_be_bytes([0, 1].map(|index| key.get(index).copied().unwrap_or_default()))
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

    pub(super) fn flush(&mut self, node: usize) {
        // It fails while the disk does.
        self.cluster.world.run_in_node(node_name(node), |coordinator| drop(coordinator.replica().engine().freeze()));
    }

    pub(super) fn damage_table(&mut self, node: usize) {
        self.damage_while_stopped(node, |path| is_table_in("data/store", path));
    }

    /// Damages any other file. While another node is down, that is often an SSTable with its hints.
    pub(super) fn damage_file(&mut self, node: usize) {
        let absent = self.victims.iter().copied().find(|other| self.cluster.world.is_dead(node_name(*other)));
        match absent {
            Some(absent) if !self.mix.has(Feature::SizeLimits) && self.rng.one_in(2) => {
                self.store_hints(node, absent);
                self.flip_bit(node, |path| is_table_in("data/hints", path));
            }
            _ => self.damage_while_stopped(node, |path| !is_table_in("data/store", path)),
        }
    }

    /// Writes so much through `node` that it flushes its hints for `absent`, if they share a partition.
    fn store_hints(&mut self, node: usize, absent: usize) {
        let Some(tag) = (0..40).map(|number| format!("{{hinted{number}}}")).find(|tag| {
            let placement = self.placement_of(tag);
            [node, absent].iter().all(|replica| placement.contains(&format!("\r\n{}\r\n", node_name(*replica))))
        }) else {
            return;
        };
        let round = Rc::clone(&self.rounds[0]);
        self.await_clients(&round, self.now() + RECOVERY_LIMIT);
        for number in 0..HINTS {
            self.await_client(Rc::clone(&round).fill(node_name(node), vec![format!("{tag}{number}")], HINT_BYTES));
        }
        self.advance(1000);
    }

    /// The restart empties the caches, and has the node read the files that it needs only then.
    fn damage_while_stopped(&mut self, node: usize, is_eligible: fn(&Path) -> bool) {
        let stop = self.rng.pick(&[Feature::Kills, Feature::GracefulStops]);
        self.stop_node(node, stop);
        self.flip_bit(node, is_eligible);
        self.cluster.inject(Fault::Start(node));
        if let Err(refusal) = self.await_start(node) {
            if !refusal.contains("annulus salvage") {
                self.fail(&format!("the node does not say how to repair it: {refusal}"));
            }
            self.salvage(node);
            self.cluster.inject(Fault::Start(node));
            self.await_start(node).unwrap_or_else(|error| self.fail(&format!("after the salvage: {error}")));
        }
        let found = Rc::new(RefCell::new(None));
        let shared = Rc::clone(&found);
        self.cluster.world.run_in_node(node_name(node), move |coordinator| {
            shared.replace(Some(find_damage(node, coordinator.replica())));
        });
        self.wait_until("the node has verified its SSTables", |_| found.borrow().is_some());
        self.impair(found.take());
    }

    /// Draws a kind of file first, so that the small ones are damaged as often as the large ones.
    fn flip_bit(&mut self, node: usize, is_eligible: fn(&Path) -> bool) {
        let disk = self.cluster.world.machine(node_name(node)).disk();
        let mut kinds: BTreeMap<String, Vec<PathBuf>> = BTreeMap::new();
        for path in disk.files().into_iter().filter(|path| is_eligible(path) && used_bytes(&disk, path) > 0) {
            kinds.entry(path.to_string_lossy().replace(char::is_numeric, "")).or_default().push(path);
        }
        // A node that has just joined may store nothing.
        if !kinds.is_empty() {
            let files = self.rng.pick(&Vec::from_iter(kinds.values()));
            let path = self.rng.pick(&Vec::from_iter(files));
            let bytes = used_bytes(&disk, path);
            let bit = self.rng.below(8 * bytes);
            let name = node_name(node);
            self.cluster.world.log(&format!("byte {} of {bytes} is damaged in {} on {name}", bit / 8, path.display()));
            disk.flip_bit(path, bit);
        }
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
