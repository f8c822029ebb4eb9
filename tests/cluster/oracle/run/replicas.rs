//! Checks what the replicas store at the end of a run.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use crate::oracle::history::{Command, PADDING};
use crate::oracle::mix::CACHE_BYTES;
use crate::oracle::model::Evictable;
use crate::oracle::run::{BACKGROUND_LIMIT, Run};
use crate::sim::faults::node_name;
use crate::sim::resp_value::RespValue;

/// Whether a reply to RING KEY has `node` among the replicas.
pub(super) fn names_node(placement: &RespValue, node: usize) -> bool {
    format!("{placement:?}").contains(&format!("{:?}", node_name(node)))
}

impl Run {
    /// Waits until the replicas of each key have the same elements, without any read that would repair them.
    pub(super) fn compare_replicas(&mut self, excluded: &[usize]) {
        if self.mix.nodes == 1 {
            return;
        }
        let mut keys = BTreeSet::from_iter(self.ballast.clone());
        for round in &self.rounds {
            let history = round.history.borrow();
            let commands = history.iter().flat_map(|operation| &operation.request.commands);
            keys.extend(commands.flat_map(Command::keys).map(str::to_owned));
        }
        let deadline = self.now() + BACKGROUND_LIMIT;
        while let Some(difference) = self.remove_equal(&mut keys, excluded) {
            if self.now() > deadline {
                self.fail(&format!(
                    "replicas still differ after {BACKGROUND_LIMIT:?}:\n{}",
                    difference.replace(PADDING, "")
                ));
            }
            self.advance(1000);
        }
    }

    /// Removes the keys whose replicas are equal, and describes one of the rest.
    fn remove_equal(&mut self, keys: &mut BTreeSet<String>, excluded: &[usize]) -> Option<String> {
        let placements = self.ask_about(self.first_bystander(), "RING KEY", keys);
        let mut dumps: BTreeMap<String, Vec<(&str, RespValue)>> = BTreeMap::new();
        for node in self.cluster.nodes().into_iter().filter(|node| !excluded.contains(node)) {
            let stored = placements.iter().filter(|(_, placement)| names_node(placement, node));
            let stored = stored.map(|(key, _)| key.clone()).collect();
            for (key, dump) in self.ask_about(node, "DUMP", &stored) {
                dumps.entry(key).or_default().push((node_name(node), dump));
            }
        }
        keys.retain(|key| {
            let replicas = &dumps[key];
            assert!(replicas.len() == self.mix.replicas() || !excluded.is_empty(), "{key}: {:?}", placements[key]);
            replicas.iter().any(|(_, dump)| *dump != replicas[0].1 || dump.has_error(|_| true))
        });
        let key = keys.first()?;
        let lines = dumps[key].iter().map(|(node, dump)| format!("{node}: DUMP {key} -> {dump:?}"));
        Some(Vec::from_iter(lines).join("\n").replace("\\x00", "."))
    }

    /// Sends `command` with each key. Reads ask only the replica on `node`.
    pub(super) fn ask_about(
        &mut self,
        node: usize,
        command: &str,
        keys: &BTreeSet<String>,
    ) -> BTreeMap<String, RespValue> {
        let lines = keys.iter().map(|key| format!("{command} {key}")).collect();
        let asking = Rc::clone(&self.rounds[0]).ask_locally(node_name(node), lines);
        let Some(replies) = self.await_client(asking) else {
            self.fail(&format!("{} does not answer", node_name(node)))
        };
        keys.iter().cloned().zip(replies).collect()
    }

    /// Waits until each node of a cache is within its limit, if all keys may be evicted.
    pub(super) fn await_eviction(&mut self) {
        if self.mix.evictable() != Evictable::AllKeys {
            return;
        }
        for node in self.cluster.nodes() {
            self.wait_until(&format!("{} is within max-data-bytes", node_name(node)), |run| {
                let info = run.cluster.ask(node, "INFO");
                let bytes = info.lines().find_map(|line| line.strip_prefix("data_bytes:")).unwrap();
                info.contains("data_bytes_measuring:0") && bytes.parse::<u64>().unwrap() <= CACHE_BYTES
            });
        }
    }
}
