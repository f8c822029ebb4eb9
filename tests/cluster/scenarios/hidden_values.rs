//! Tests that a value of any type and size stays as a sibling when a concurrent write hides it, and that VGET returns it.

use std::time::Duration;

use annulus_base::types::SLOTS;
use annulus_storage::{ScanLimit, ScanRange};

use crate::scenarios::heavy_transactions::make_cold;
use crate::scenarios::key_locks_cluster::{KEY_IN_FIRST_SLOT, MS, SECOND, find_key, preference_list};
use crate::sim::cluster::{Cluster, Overrides};
use crate::sim::cluster_shape::SETTLE_TIME;
use crate::sim::faults::{Fault, node_name};
use crate::sim::machine::CrashKind;

const SETTINGS: Overrides = &[("collection-inline-max", "256")];
/// Enough for several chunks.
const ELEMENTS: usize = 300;
/// The third byte of the engine key of a chunk is at least this.
const CHUNK_DATABASE: u8 = 64;
/// How long repair, a move or compaction may take.
const BACKGROUND_LIMIT: Duration = Duration::from_secs(180);

/// A value to hide. In its commands `K` stands for the key, and `E` for an element.
#[derive(Clone, Copy)]
struct Value {
    name: &'static str,
    /// What TYPE reports.
    kind: &'static str,
    add: &'static str,
    size: &'static str,
    elements: usize,
}

const VALUES: [Value; 7] = [
    Value { name: "hash", kind: "hash", add: "HSET K E 1", size: "HLEN K", elements: ELEMENTS },
    Value { name: "set", kind: "set", add: "SADD K E", size: "SCARD K", elements: ELEMENTS },
    Value { name: "zset", kind: "zset", add: "ZADD K 1 E", size: "ZCARD K", elements: ELEMENTS },
    Value { name: "list", kind: "list", add: "RPUSH K E", size: "LLEN K", elements: ELEMENTS },
    Value { name: "stream", kind: "stream", add: "XADD K * field E", size: "XLEN K", elements: ELEMENTS },
    Value { name: "string", kind: "string", add: "APPEND K E", size: "STRLEN K", elements: 3 * ELEMENTS },
    Value { name: "small", kind: "hash", add: "HSET K E 1", size: "HLEN K", elements: 2 },
];

impl Value {
    fn key(self, prefix: &str) -> String {
        format!("{prefix}{}", self.name)
    }

    fn command(self, template: &str, prefix: &str, element: &str) -> String {
        template.replace(" E", &format!(" {element}")).replace(" K", &format!(" {}", self.key(prefix)))
    }

    fn create(self, cluster: &mut Cluster, prefix: &str) {
        let add = self.command(self.add, prefix, "E");
        let script = "for i = 1, ARGV[1] do local words = {} \
                      for j = 2, #ARGV do words[j - 1] = ARGV[j] == 'E' and '<e' .. i .. '>' or ARGV[j] end \
                      redis.call(unpack(words)) end return 1";
        let request = format!("EVAL \"{script}\" 1 {} {} {add}", self.key(prefix), self.elements);
        assert_eq!(cluster.ask(0, &request), ":1\r\n");
    }

    /// Whether a reply to VGET has the visible string, and then this value with all its elements and the added one.
    fn is_sibling_in(self, reply: &str) -> bool {
        let Some((_, hidden)) = reply.strip_prefix("*3\r\n").and_then(|rest| rest.split_once("\r\nplain")) else {
            return false;
        };
        let elements = [1, self.elements / 2, self.elements].map(|number| format!("<e{number}>"));
        // DUMP may compress the entries of a stream.
        let has_elements =
            self.kind == "stream" || elements.iter().all(|it| hidden.contains(it)) && hidden.contains("<added>");
        has_elements && (self.kind == "string" || hidden.contains(&format!("\r\n{}\r\n", self.kind)))
    }

    /// Asserts that VGET returns the value, and that a copy made from the reply has all elements.
    #[track_caller]
    fn assert_is_sibling(self, cluster: &mut Cluster, node: usize, prefix: &str) {
        let key = self.key(prefix);
        let reply = cluster.ask(node, &format!("VGET {key}"));
        assert!(self.is_sibling_in(&reply), "{key} by way of {node}: {reply:.300}");
        if self.kind != "string" {
            let restore = "redis.call('restore', KEYS[2], 0, redis.call('vget', KEYS[1])[3][2], 'REPLACE')";
            let script = format!("{restore} return redis.call(ARGV[1], KEYS[2])");
            let size = cluster.ask(node, &format!("EVAL \"{script}\" 2 {key} copy {}", self.size.replace(" K", "")));
            assert_eq!(size, format!(":{}\r\n", self.elements + 1), "{key}");
        }
    }
}

fn found(nodes: usize) -> Cluster {
    let mut cluster = Cluster::with_nodes(nodes, 9208, SETTINGS);
    cluster.world.advance(SETTLE_TIME);
    cluster
}

#[track_caller]
fn wait_until(cluster: &mut Cluster, event: &str, mut has_happened: impl FnMut(&mut Cluster) -> bool) {
    let end = cluster.world.elapsed() + BACKGROUND_LIMIT;
    while !has_happened(cluster) {
        assert!(cluster.world.elapsed() < end, "it takes too long until {event}");
        cluster.world.advance(SECOND);
    }
}

/// Waits until each replica has each hidden value, without a read that would repair it.
#[track_caller]
fn await_siblings(cluster: &mut Cluster, prefix: &str) {
    for node in preference_list(cluster, prefix) {
        for value in VALUES {
            let key = value.key(prefix);
            wait_until(cluster, &format!("{node} has the sibling of {key}"), |cluster| {
                value.is_sibling_in(&cluster.ask_at(node, "ONE", &format!("VGET {key}")))
            });
        }
    }
}

/// The chunks that `node` stores, including those that no record refers to.
fn chunk_count(cluster: &mut Cluster, node: usize) -> usize {
    cluster.world.with_coordinator(node_name(node), |coordinator| async move {
        let limit = ScanLimit { entries: 4096, bytes: 1 << 20 };
        let mut range = ScanRange { from: vec![0; 3], to: SLOTS.to_be_bytes().to_vec() };
        let mut count = 0;
        let mut visit = |key: &[u8], cell: &[u8]| count += usize::from(key[2] >= CHUNK_DATABASE && cell.len() > 1);
        while let Some(next) = coordinator.replica().engine().scan(&range, limit, &mut visit).unwrap() {
            range.from = next;
        }
        count
    })
}

/// Edits each value on the majority's side of a network partition, and replaces it on the side of `isolated`.
fn hide_across_a_partition(cluster: &mut Cluster, prefix: &str, isolated: usize) {
    VALUES.into_iter().for_each(|value| value.create(cluster, prefix));
    cluster.world.advance(SECOND);
    cluster.isolate(isolated);
    cluster.world.advance(10 * SECOND);
    let other = (isolated + 1) % cluster.nodes().len();
    for value in VALUES {
        cluster.retry_until_ok(other, "QUORUM", &value.command(value.add, prefix, "<added>"));
        assert_eq!(cluster.ask_at(isolated, "ONE", &format!("SET {} plain", value.key(prefix))), "+OK\r\n");
    }
    cluster.inject(Fault::Heal);
    cluster.wait_for_all();
    await_siblings(cluster, prefix);
}

fn restart_all(cluster: &mut Cluster) {
    cluster.nodes().into_iter().for_each(|node| cluster.inject(Fault::Die(node, CrashKind::Power)));
    cluster.nodes().into_iter().for_each(|node| cluster.inject(Fault::Start(node)));
    cluster.wait_for_all();
    cluster.world.advance(SETTLE_TIME);
}

#[test]
fn values_that_a_partitioned_write_hides_survive_updates_under_new_ballots() {
    let updates = ["APPEND K !", "MULTI\nAPPEND K !\nINCR other\nEXEC", "MULTI\nPEXPIRE K 9999999\nINCR other\nEXEC"];
    for (nodes, place, updates) in [(3, 0, &updates[..]), (5, 2, &updates[1..2])] {
        let cluster = &mut found(nodes);
        let isolated = preference_list(cluster, "{k}")[place];
        hide_across_a_partition(cluster, "{k}", isolated);
        for update in updates {
            restart_all(cluster);
            for (value, node) in VALUES.into_iter().zip((0..nodes).cycle()) {
                let reply = cluster.ask(node, &value.command(update, "{k}", "E"));
                assert!(!reply.contains('-'), "{update} on {}: {reply}", value.name);
                value.assert_is_sibling(cluster, node, "{k}");
            }
            await_siblings(cluster, "{k}");
        }
    }
}

#[test]
fn hidden_values_survive_compaction_and_moves_until_they_are_resolved() {
    let cluster = &mut found(3);
    hide_across_a_partition(cluster, "{k}", 1);
    // Compaction has garbage to drop beside them.
    VALUES.into_iter().for_each(|value| value.create(cluster, "{k}garbage"));
    VALUES.into_iter().for_each(|value| drop(cluster.ask(0, &value.command("DEL K", "{k}garbage", ""))));
    let before = chunk_count(cluster, 0);
    make_cold(cluster);
    wait_until(cluster, "the garbage is dropped", |cluster| chunk_count(cluster, 0) < before * 2 / 3);
    await_siblings(cluster, "{k}");
    let new = cluster.join(0);
    cluster.world.advance_until(60 * SECOND, |events| events.count(node_name(new), "serves") > 0);
    cluster.wait_for_all();
    wait_until(cluster, "a node may leave", |cluster| {
        cluster.ask(0, &format!("RING REMOVE {}", node_name(2))) == "+OK\r\n"
    });
    cluster.wait_until_ended(2, BACKGROUND_LIMIT);
    await_siblings(cluster, "{k}");
    for value in VALUES {
        value.assert_is_sibling(cluster, new, "{k}");
        let key = value.key("{k}");
        let token = cluster.ask(0, &format!("VGET {key}")).lines().nth(2).unwrap().to_owned();
        assert!(cluster.ask(0, &format!("VSET {key} {token} merged")).ends_with(":1\r\n"));
        assert!(cluster.ask(new, &format!("VGET {key}")).starts_with("*2\r\n"));
    }
    cluster.ask(0, "DEL copy");
    cluster.world.advance(20 * SECOND);
    make_cold(cluster);
    for node in cluster.nodes() {
        wait_until(cluster, "their chunks are dropped", |cluster| chunk_count(cluster, node) == 0);
    }
}

/// Returns three nodes, of which the first leads the keys of the hash tag and executes transactions. It is far from the others.
fn found_with_distant_leader() -> (Cluster, [usize; 3], String) {
    let mut cluster = found(3);
    let nodes @ [leader, second, third] = preference_list(&mut cluster, KEY_IN_FIRST_SLOT);
    let tag = find_key(&mut cluster, |list| list[0] == leader);
    [second, third].into_iter().for_each(|node| cluster.inject(Fault::Delay(leader, node, 40)));
    (cluster, nodes, tag)
}

#[test]
fn edit_that_a_set_overtakes_is_acknowledged_and_kept() {
    let (mut cluster, [leader, second, _], tag) = found_with_distant_leader();
    for (form, request) in ["@", "MULTI\n@\nINCR other\nEXEC"].into_iter().enumerate() {
        let mut conflicts = 0;
        for lead_ms in [60, 100, 140] {
            let prefix = format!("{tag}{form}:{lead_ms}");
            VALUES.into_iter().for_each(|value| value.create(&mut cluster, &prefix));
            for value in VALUES {
                cluster.world.advance(SECOND / 2);
                let (key, size) = (value.key(&prefix), value.command(value.size, &prefix, ""));
                let old_size = cluster.ask_at(second, "ONE", &size);
                let edit = cluster.send(leader, &request.replace('@', &value.command(value.add, &prefix, "<added>")));
                cluster.world.advance(lead_ms * MS);
                let has_missed_edit =
                    cluster.ask_at(second, "ONE", &format!("{size}\nSET {key} plain")).starts_with(&old_size);
                let reply = cluster.await_reply(&edit).unwrap();
                assert!(!reply.contains("TIMEOUT") && !reply.contains("UNAVAILABLE"), "{key}: {reply}");
                let has_missed_set = !reply.contains("WRONGTYPE") && !reply.contains(":12\r\n");
                if has_missed_edit && has_missed_set {
                    conflicts += 1;
                    value.assert_is_sibling(&mut cluster, second, &prefix);
                    // A majority had it when it was acknowledged.
                    let reply = cluster.ask_at(second, "ONE", &format!("VGET {key}"));
                    assert!(value.is_sibling_in(&reply), "{key}: {reply:.300}");
                }
            }
        }
        assert!(conflicts >= VALUES.len(), "{request}: {conflicts} conflicts");
    }
}

#[test]
fn string_stays_if_a_set_overtakes_the_transaction_that_changes_its_ttl() {
    let (mut cluster, [leader, second, _], tag) = found_with_distant_leader();
    let long = "x".repeat(1000);
    let mut conflicts = 0;
    for lead_ms in (20..200).step_by(20) {
        let key = format!("{tag}{lead_ms}");
        cluster.expect_ok(leader, &format!("SET {key} {long}"));
        cluster.world.advance(SECOND / 2);
        let change = cluster.send(leader, &format!("MULTI\nEXPIRE {key} 1000\nDEL other\nEXEC"));
        cluster.world.advance(lead_ms * MS);
        let has_missed_change =
            cluster.ask_at(second, "ONE", &format!("TTL {key}\nSET {key} plain")).starts_with(":-1");
        assert!(cluster.await_reply(&change).unwrap().ends_with(":1\r\n:0\r\n"));
        let has_missed_set = cluster.ask(second, &format!("TTL {key}")) == ":-1\r\n";
        if has_missed_change && has_missed_set {
            conflicts += 1;
            cluster.world.advance(SECOND);
            for node in cluster.nodes() {
                let reply = cluster.ask_at(node, "ONE", &format!("VGET {key}"));
                assert!(reply.contains("plain") && reply.contains(&long), "{key} on {node}: {reply:.200}");
            }
        }
    }
    assert!(conflicts > 0);
}

#[test]
fn vget_returns_a_collection_only_if_other_commands_do_not_show_everything() {
    for nodes in [1, 3] {
        let cluster = &mut found(nodes);
        for value in VALUES.into_iter().filter(|value| value.kind != "string") {
            let key = value.key("k");
            value.create(cluster, "k");
            cluster.ask(0, &value.command(value.add, "k", "<added>"));
            assert!(cluster.ask(0, &format!("VGET {key}")).starts_with("-WRONGTYPE"));
            assert!(cluster.ask(0, &format!("VSET {key} '' plain PX 3000")).ends_with(":2\r\n"));
            value.assert_is_sibling(cluster, nodes - 1, "k");
            assert!(cluster.ask(0, &format!("SIBLINGS {key}")).contains(&format!("\r\n{}\r\n", value.kind)));
        }
        cluster.world.advance(4 * SECOND);
        for value in VALUES.into_iter().filter(|value| value.kind != "string") {
            // The new collection is not computed from the hidden one, so it does not replace it.
            assert!(!cluster.ask(0, &value.command(value.add, "k", "<new>")).starts_with('-'));
            assert_eq!(cluster.ask(0, &value.command(value.size, "k", "")), ":1\r\n");
            let reply = cluster.ask(0, &value.command("VGET K", "k", ""));
            assert!(reply.starts_with("*3\r\n") && reply.contains("<e1>"), "{}: {reply:.300}", value.name);
        }
    }
}
