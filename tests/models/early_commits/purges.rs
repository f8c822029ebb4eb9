//! A purge round: close, sync, vote, fence and floor (`src/kv/replica/gc/rounds.rs`).

use crate::early_commits::replica::Sender;
use crate::early_commits::small_set::SmallSet;
use crate::early_commits::state::{FIRST_THREE, State};
use crate::early_commits::version::{Epoch, KEYS, Version};

/// The time of the round. It is later than any write whose node has not heard of it.
pub(super) const PURGE_TIME: u8 = 10;

#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub(super) enum PurgeRound {
    /// The runner has synced with these replicas since the last close.
    Syncing(SmallSet),
    /// These replicas have fenced since the vote.
    Fencing(SmallSet),
}

impl Default for PurgeRound {
    fn default() -> PurgeRound {
        PurgeRound::Syncing(SmallSet::EMPTY)
    }
}

impl State {
    pub(super) fn add_purge_steps(&self, next: &mut Vec<State>) {
        let Some(runner) = self.scope().purge_runner else { return };
        let replicas = FIRST_THREE.iter();
        let is_quiet = |node: usize| self.replicas[node].purge.is_quiet;
        match self.purge_round {
            PurgeRound::Fencing(FIRST_THREE) => next.extend(replicas.filter_map(|node| self.raise_floor(node))),
            PurgeRound::Fencing(fenced) => next.extend(replicas.filter_map(|node| self.fence(node, fenced))),
            PurgeRound::Syncing(_) if self.epoch != Epoch::Old => {}
            PurgeRound::Syncing(synced) if FIRST_THREE.iter().all(is_quiet) => {
                let peers = replicas.filter(|node| *node != runner && !synced.contains(*node));
                next.extend(peers.filter_map(|peer| self.sync_for_purge(runner, peer, synced)));
            }
            PurgeRound::Syncing(_) => next.extend(replicas.filter_map(|node| self.close(node))),
        }
    }

    /// Also restarts the round, if the replica has learned a write or has restarted.
    fn close(&self, node: usize) -> Option<State> {
        if self.replicas[node].purge.is_quiet || self.replicas[node].is_quarantined {
            return None;
        }
        let mut state = self.step(node, "closes");
        state.purge_round = PurgeRound::default();
        let replica = &mut state.replicas[node];
        replica.purge.closed = PURGE_TIME;
        replica.purge.is_quiet = true;
        replica.fsync();
        Some(state)
    }

    /// The vote follows the last sync at once. A replica that votes later has been quiet at that moment too.
    fn sync_for_purge(&self, runner: usize, peer: usize, synced: SmallSet) -> Option<State> {
        let nodes = SmallSet::of(&[runner, peer]);
        if nodes.iter().any(|node| self.blocks_syncs(node)) {
            return None;
        }
        let mut state = self.step(peer, "syncs for the purge round");
        for key in KEYS {
            let version = self.merged_record(key, nodes);
            for node in nodes.iter() {
                if !self.replicas[node].accepts(key, version, Sender::Repair) {
                    return None;
                }
                state.replicas[node].store(key, version);
            }
        }
        state.purge_round = match nodes.iter().all(|node| state.replicas[node].purge.is_quiet) {
            false => PurgeRound::default(),
            true if synced.is_empty() => PurgeRound::Syncing(SmallSet::of(&[peer])),
            true => PurgeRound::Fencing(SmallSet::EMPTY),
        };
        Some(state)
    }

    fn fence(&self, node: usize, fenced: SmallSet) -> Option<State> {
        if !self.replicas[node].purge.is_quiet {
            return None;
        }
        let mut state = self.step(node, "fences");
        state.purge_round = PurgeRound::Fencing(fenced.with(node));
        state.replicas[node].purge.fence = PURGE_TIME;
        state.replicas[node].purge.is_quiet = false;
        Some(state)
    }

    /// Compaction drops the tombstones at once, whether they are locked or not.
    fn raise_floor(&self, node: usize) -> Option<State> {
        let bounds = self.replicas[node].purge;
        if bounds.floor == PURGE_TIME || bounds.fence < PURGE_TIME {
            return None;
        }
        let mut state = self.step(node, "purges");
        let replica = &mut state.replicas[node];
        replica.purge.floor = PURGE_TIME;
        let records = replica.memory.records.iter_mut().chain(&mut replica.disk.records);
        records.filter(|record| record.is_purgeable(PURGE_TIME)).for_each(|record| *record = Version::ABSENT);
        Some(state)
    }
}
