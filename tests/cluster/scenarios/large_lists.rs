//! Searches and changes in the middle of a large list on three nodes, against a plain vector.

use std::time::Duration;

use annulus_kv::thresholds::Threshold;

use crate::scenarios::key_locks_cluster::preference_list;
use crate::scenarios::random_registers::env_number;
use crate::sim::cluster::{Cluster, Overrides};
use crate::sim::faults::{Fault, Rng, node_name};
use crate::sim::machine::CrashKind;

const SECOND: Duration = Duration::from_secs(1);
/// Chunks of one or two elements, most of them on disk. A search orders a scan after 256 KB.
const SMALL: Overrides =
    &[("collection-inline-max", "256"), ("memtable-bytes", "1MB"), ("max-pair-bytes", "256KB"), ("cache-bytes", "1MB")];

/// A list in a cluster, and what it should contain.
struct Checked {
    cluster: Cluster,
    model: Vec<String>,
    rng: Rng,
}

impl Checked {
    fn new(seed: u64, count: usize) -> Checked {
        let mut cluster = Cluster::with_nodes(3, seed, SMALL);
        let model: Vec<String> = (0..count).map(|number| format!("{number:0500}")).collect();
        for some in model.chunks(50) {
            assert!(cluster.ask(0, &format!("RPUSH {{l}} {}", some.join(" "))).starts_with(':'));
        }
        Checked { cluster, model, rng: Rng(seed) }
    }

    fn below(&mut self, limit: usize) -> usize {
        self.rng.below(limit as u64) as usize
    }

    /// Applies a random command to the model, and returns it with its reply.
    fn next_command(&mut self) -> (String, String) {
        let (word, index) = (format!("word{}", self.below(3)), self.below(self.model.len()));
        let (kind, count) = (self.below(9), self.below(3));
        let (model, integer) = (&mut self.model, |number: usize| format!(":{number}\r\n"));
        let mut found: Vec<usize> = (0..model.len()).filter(|index| model[*index] == word).collect();
        match kind {
            0 => {
                model[index].clone_from(&word);
                (format!("LSET {{l}} {index} {word}"), "+OK\r\n".into())
            }
            1 | 2 => {
                let pivot = model[index].clone();
                model.insert(model.iter().position(|it| *it == pivot).unwrap() + 1, word.clone());
                (format!("LINSERT {{l}} AFTER {pivot} {word}"), integer(model.len()))
            }
            3 => {
                model.insert(0, word.clone());
                (format!("LPUSH {{l}} {word}"), integer(model.len()))
            }
            4 => {
                let last = model.pop().unwrap();
                ("RPOP {l}".into(), format!("${}\r\n{last}\r\n", last.len()))
            }
            5 => {
                let element = model[index].clone();
                model.remove(model.iter().position(|it| *it == element).unwrap());
                (format!("LREM {{l}} 1 {element}"), integer(1))
            }
            6 => {
                found.reverse();
                found.truncate(if count == 0 { usize::MAX } else { count });
                found.iter().for_each(|index| drop(model.remove(*index)));
                (format!("LREM {{l}} {} {word}", -(count as i64)), integer(found.len()))
            }
            _ => {
                let indexes: String = found.iter().copied().map(integer).collect();
                (format!("LPOS {{l}} {word} COUNT 0"), format!("*{}\r\n{indexes}", found.len()))
            }
        }
    }

    /// Runs random commands through `nodes`: alone, in transactions on one key or two, and in scripts.
    fn run(&mut self, nodes: &[usize], steps: usize) {
        for _ in 0..steps {
            let (node, form) = (nodes[self.below(nodes.len())], self.below(5));
            let (command, reply) = self.next_command();
            let (request, expected) = match form {
                0 | 1 => (command, reply),
                2 => {
                    let (name, rest) = command.split_once(" {l}").unwrap();
                    (format!("EVAL \"return redis.call('{name}', KEYS[1], unpack(ARGV))\" 1 {{l}}{rest}"), reply)
                }
                _ => {
                    let (next, next_reply) = self.next_command();
                    let other = if form == 3 { "SET {l}other 1" } else { "SELECT 0" };
                    let queued = "+QUEUED\r\n".repeat(3);
                    (
                        format!("MULTI\n{other}\n{command}\n{next}\nEXEC"),
                        format!("+OK\r\n{queued}*3\r\n+OK\r\n{reply}{next_reply}"),
                    )
                }
            };
            assert_eq!(self.cluster.ask(node, &request), expected, "{request}");
        }
    }

    fn restart(&mut self, node: usize) {
        self.cluster.inject(Fault::Start(node));
        self.cluster.wait_for_all();
        self.cluster.world.advance(10 * SECOND);
    }

    fn kill(&mut self, node: usize) {
        self.cluster.inject(Fault::Die(node, CrashKind::Kill));
        self.cluster.world.advance(2 * SECOND);
    }

    fn assert_all_replicas_have_the_list(&mut self) {
        let elements: String = self.model.iter().map(|it| format!("${}\r\n{it}\r\n", it.len())).collect();
        let (expected, end) =
            (format!("*{}\r\n{elements}", self.model.len()), self.cluster.world.elapsed() + 60 * SECOND);
        for node in 0..3 {
            // A node that is behind would pass the read on.
            while !self.cluster.ask(node, "INFO cluster").contains("collections_behind:0")
                || self.cluster.ask_at(node, "ONE", "LRANGE {l} 0 -1") != expected
            {
                assert!(self.cluster.world.elapsed() < end, "node {node} differs");
                self.cluster.world.advance(SECOND);
            }
        }
    }

    /// Returns the bytes sent for removing an element in the middle.
    fn bytes_of_a_removal(&mut self) -> usize {
        let index = (self.model.len() / 2..).find(|index| self.model[*index].len() > 100).unwrap();
        let before = self.cluster.world.network.sent_bytes();
        assert_eq!(self.cluster.ask_at(0, "ALL", &format!("LREM {{l}} 1 {}", self.model.remove(index))), ":1\r\n");
        self.cluster.world.network.sent_bytes() - before
    }
}

#[test]
fn random_list_commands_survive_the_absence_of_each_replica() {
    let first = env_number("ANNULUS_CLUSTER_SEED", 3901);
    for seed in first..first + env_number("ANNULUS_CLUSTER_SEEDS", 1) {
        let mut list = Checked::new(seed, 1200);
        assert!(list.bytes_of_a_removal() < 10_000);
        list.run(&[0, 1, 2], 40);
        for away in 0..3 {
            list.kill(away);
            list.run(&[(away + 1) % 3, (away + 2) % 3], 15);
            list.restart(away);
            list.run(&[0, 1, 2], 10);
            list.assert_all_replicas_have_the_list();
            assert!(list.cluster.ask(away, "INFO cluster").contains("collection_copies:0"), "seed {seed}");
        }
    }
}

#[test]
fn removal_writes_little_of_the_list() {
    let mut list = Checked::new(3902, 200);
    list.run(&[0, 1, 2], 15);
    list.assert_all_replicas_have_the_list();
    assert!(list.bytes_of_a_removal() < 10_000);
}

/// Returns a cluster with a list of 750 KB whose leader needs `delay` for each step of a scan, another node, and an element near the end.
fn list_with_slow_scans(nodes: usize, delay: Duration) -> (Cluster, [usize; 2], String) {
    let mut cluster = Cluster::with_nodes(nodes, 3903, &[("collection-inline-max", "256")]);
    cluster.world.advance(10 * SECOND);
    cluster.suppress_health_reports();
    let [leader, origin, _] = preference_list(&mut cluster, "list");
    let elements: Vec<String> = (0..1500).map(|number| format!("{number:0500}")).collect();
    for some in elements.chunks(50) {
        assert!(cluster.ask(leader, &format!("RPUSH list {}", some.join(" "))).starts_with(':'));
    }
    cluster.world.advance(SECOND / 10);
    cluster.world.slow_down(node_name(leader), delay);
    cluster.world.advance(SECOND / 100);
    (cluster, [leader, origin], elements[1450].clone())
}

#[test]
fn search_outlasts_the_request_timeout_while_it_makes_progress() {
    Threshold::ListScanBytes.set(Threshold::ListScanBytes.least());
    let mut results = Vec::new();
    for nodes in [3, 5] {
        let (mut cluster, [leader, origin], element) = list_with_slow_scans(nodes, SECOND / 2);
        for (node, command) in [(leader, format!("LPOS list {element}x")), (origin, format!("LREM list 1 {element}"))] {
            let begun = cluster.world.elapsed();
            results.push((cluster.ask(node, &command), cluster.world.elapsed() - begun));
        }
    }
    Threshold::ListScanBytes.set(Threshold::ListScanBytes.production());
    for ((reply, time), expected) in results.iter().zip(["$-1\r\n", ":1\r\n"].iter().cycle()) {
        assert!(reply == expected && *time > 3 * SECOND, "{results:?}");
    }
}

#[test]
fn search_without_progress_is_refused_without_effect() {
    for nodes in [3, 5] {
        let (mut cluster, [leader, origin], element) = list_with_slow_scans(nodes, 3 * SECOND);
        let remove = format!("LREM list 1 {element}");
        let reply = cluster.ask(origin, &remove);
        assert!(reply.starts_with("-TIMEOUT the search of the list has made no progress"), "{reply}");
        cluster.world.slow_down(node_name(leader), SECOND / 1000);
        cluster.world.advance(2 * SECOND);
        assert_eq!(cluster.ask(origin, &remove), ":1\r\n");
    }
}
