//! Checks what the replicas store at the end of a run.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use crate::oracle::history::{Command, PADDING};
use crate::oracle::mix::CACHE_BYTES;
use crate::oracle::model::Evictable;
use crate::oracle::run::{BACKGROUND_LIMIT, RECOVERY_LIMIT, Run};
use crate::sim::faults::node_name;
use crate::sim::resp_value::RespValue;

impl Run {
    /// Waits until all replicas of each key have the same elements, without any read that would repair them.
    pub(super) fn compare_replicas(&mut self) {
        if self.mix.nodes == 1 {
            return;
        }
        let mut keys = BTreeSet::new();
        for round in &self.rounds {
            let history = round.history.borrow();
            let commands = history.iter().flat_map(|operation| &operation.request.commands);
            keys.extend(commands.flat_map(Command::keys).map(str::to_owned));
        }
        let deadline = self.now() + BACKGROUND_LIMIT;
        while let Some(difference) = self.remove_equal(&mut keys) {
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
    fn remove_equal(&mut self, keys: &mut BTreeSet<String>) -> Option<String> {
        let placements = self.ask_about(self.cluster.nodes()[0], "RING KEY", keys);
        let mut dumps: BTreeMap<String, Vec<(&str, RespValue)>> = BTreeMap::new();
        for node in self.cluster.nodes() {
            let name = node_name(node);
            let stored =
                placements.iter().filter(|(_, placement)| format!("{placement:?}").contains(&format!("{name:?}")));
            let stored = stored.map(|(key, _)| key.clone()).collect();
            for (key, dump) in self.ask_about(node, "DUMP", &stored) {
                dumps.entry(key).or_default().push((name, dump));
            }
        }
        keys.retain(|key| {
            let replicas = &dumps[key];
            assert_eq!(replicas.len(), self.mix.replicas(), "{key}: {:?}", placements[key]);
            replicas.iter().any(|(_, dump)| *dump != replicas[0].1 || dump.has_error(|_| true))
        });
        let key = keys.first()?;
        let lines = dumps[key].iter().map(|(node, dump)| format!("{node}: DUMP {key} -> {dump:?}"));
        Some(Vec::from_iter(lines).join("\n").replace("\\x00", "."))
    }

    /// Sends `command` with each key. Reads ask only the replica on `node`.
    fn ask_about(&mut self, node: usize, command: &str, keys: &BTreeSet<String>) -> BTreeMap<String, RespValue> {
        let round = Rc::clone(&self.rounds[0]);
        let lines = keys.iter().map(|key| format!("{command} {key}")).collect();
        let asking = Rc::clone(&round).ask_locally(node_name(node), lines);
        let replies = Rc::new(RefCell::new(None));
        let shared = Rc::clone(&replies);
        self.spawn(async move { shared.replace(asking.await) });
        self.await_clients(&round, self.now() + RECOVERY_LIMIT);
        let Some(replies) = replies.take() else { self.fail(&format!("{} does not answer", node_name(node))) };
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
