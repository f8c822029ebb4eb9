//! Reads of large values and of many keys: what they send between nodes, and the memory that many of them take at once.

use allocation_counter::measure;
use annulus_base::types::Database;
use annulus_kv::coordinator::{ClientMemoryStats, MemoryUse, Reservation};
use annulus_kv::replica::Replica;
use annulus_model::causality::RecordView;

use crate::scenarios::anti_entropy::coordinator_counter;
use crate::scenarios::heavy_transactions::make_cold;
use crate::scenarios::key_locks_cluster::{MS, SECOND, preference_list};
use crate::scenarios::ordering::statistic;
use crate::sim::client::PendingReply;
use crate::sim::cluster::{Cluster, Overrides};
use crate::sim::cluster_shape::SETTLE_TIME;
use crate::sim::faults::{Fault, node_name};

const MB: usize = 1 << 20;
const PAGE_BYTES: usize = 900_000;
/// The pages stay in the memtable, and three of them fill the memory for reads.
const SMALL_BUDGET: Overrides =
    &[("connection-buffers-max", "8MB"), ("query-buffer-max", "2MB"), ("memtable-bytes", "16MB")];

/// A cluster whose keys `page0`, `page1` and so on have values of `bytes` on all their replicas.
fn with_pages(nodes: usize, overrides: Overrides, count: usize, bytes: usize) -> Cluster {
    let mut cluster = Cluster::with_nodes(nodes, 6831, overrides);
    cluster.world.advance(SETTLE_TIME);
    let value = "x".repeat(bytes);
    for page in 0..count {
        assert_eq!(ask_long(&mut cluster, page % nodes, &format!("SET page{page} {value}")), "+OK\r\n");
    }
    cluster.world.advance(SECOND);
    cluster
}

fn pages(count: usize) -> String {
    String::from_iter((0..count).map(|page| format!(" page{page}")))
}

fn ask_long(cluster: &mut Cluster, node: usize, command: &str) -> String {
    let pending = cluster.send_long(node, command);
    cluster.await_reply(&pending).unwrap()
}

fn memory_stats(cluster: &mut Cluster) -> Vec<ClientMemoryStats> {
    let nodes = cluster.nodes();
    let of_node = |node| {
        cluster
            .world
            .with_coordinator(node_name(node), |coordinator| async move { coordinator.client_memory().stats() })
    };
    nodes.into_iter().map(of_node).collect()
}

/// Sends each of `requests` to its node at once, and checks that all replies end with `reply`.
#[track_caller]
fn check_all(cluster: &mut Cluster, requests: &[(usize, &str)], reply: &str) {
    let pending = Vec::from_iter(requests.iter().map(|(node, request)| cluster.send(*node, request)));
    for (pending, (node, request)) in pending.iter().zip(requests) {
        let actual = cluster.await_reply(pending).unwrap_or_default();
        assert!(actual.ends_with(reply) && !actual.contains('-'), "{request:.80} through {node}: {actual:.300}");
    }
}

#[test]
fn commands_that_need_no_value_move_none() {
    const COUNT: usize = 200;
    const BYTES: usize = 100_000;
    let all = pages(COUNT);
    let mixed = "MULTI\nTYPE page0\nTTL page1\nPTTL page2\nEXPIRETIME page3\nSTRLEN page4\nGET none\nEXEC";
    let cases = [
        (format!("EXISTS{all} none"), ":200\r\n"),
        (format!("TOUCH{all}"), ":200\r\n"),
        (format!("CONSISTENCY ORDERING slot\nEXISTS{all}"), ":200\r\n"),
        (format!("CONSISTENCY READ ONE\nEXISTS{all}"), ":200\r\n"),
        (format!("CONSISTENCY READ ALL\nEXISTS{all}"), ":200\r\n"),
        (mixed.to_owned(), "*6\r\n+string\r\n:-1\r\n:-1\r\n:-1\r\n:100000\r\n$-1\r\n"),
        ("WATCH page0 page1 page2 page3\nMULTI\nSTRLEN page5\nEXEC".to_owned(), "*1\r\n:100000\r\n"),
        ("STRLEN page0".to_owned(), ":100000\r\n"),
        ("TYPE page0".to_owned(), "+string\r\n"),
    ];
    for nodes in [3, 5] {
        let mut cluster = with_pages(nodes, &[], COUNT, BYTES);
        let mut check = |node, request: &str, reply: &str| {
            let before = cluster.world.network.sent_bytes();
            let actual = cluster.ask(node, request);
            let sent = cluster.world.network.sent_bytes() - before;
            assert!(actual.ends_with(reply), "{request:.60} through {node} of {nodes}: {actual}");
            assert!(sent < BYTES, "{request:.60} through {node} of {nodes}: {sent} bytes");
        };
        for node in 0..nodes {
            cases.iter().for_each(|(request, reply)| check(node, request, reply));
        }
        (0..nodes).for_each(|node| check(node, &format!("SET page{node} short"), "+OK\r\n"));
        for node in 0..nodes {
            assert_eq!(coordinator_counter(&mut cluster, node, "read_only_fallbacks"), 0, "{node} of {nodes}");
        }
    }
}

#[test]
fn reads_from_a_slow_disk_go_on_in_further_rounds() {
    const COUNT: usize = 30;
    let mut cluster = with_pages(3, &[], COUNT, PAGE_BYTES);
    make_cold(&mut cluster);
    (0..3).for_each(|node| cluster.world.slow_down(node_name(node), 400 * MS));
    let reads = String::from_iter((0..COUNT).map(|page| format!("\nSTRLEN page{page}")));
    let replies = cluster.ask(0, &format!("CONSISTENCY ORDERING slot{reads}"));
    assert_eq!(replies, format!("+OK\r\n{}", format!(":{PAGE_BYTES}\r\n").repeat(COUNT)));
}

#[test]
fn read_that_needs_no_value_repairs_with_the_whole_value() {
    let value = "y".repeat(20_000);
    for request in ["STRLEN page0", "MULTI\nEXISTS page1\nSTRLEN page0\nEXEC"] {
        for reader in [0, 1] {
            let mut cluster = with_pages(3, &[], 2, 10_000);
            cluster.inject(Fault::Hold(0, 2));
            cluster.expect_ok(2, &format!("SET page0 {value}"));
            cluster.inject(Fault::Hold(1, 2));
            let reply = cluster.ask(reader, request);
            assert!(reply.ends_with(":20000\r\n"), "{request} through {reader}: {reply}");
            assert!(cluster.local_get(0, "page0").as_ref() == Some(&value), "{request} through {reader}");
        }
    }
}

#[test]
fn snapshot_reads_a_value_once_a_script_needs_it() {
    let script = "if redis.call('exists', 'page0') == 1 then return redis.call('getrange', 'page0', 5, 7) end";
    let mut cluster = with_pages(5, &[], 1, 10_000);
    for node in 0..5 {
        assert_eq!(cluster.ask(node, &format!("EVAL_RO \"{script}\" 1 other")), "$3\r\nxxx\r\n");
        assert_eq!(coordinator_counter(&mut cluster, node, "read_only_txns"), 1);
    }
}

#[test]
fn concurrent_requests_keep_few_large_records_in_memory() {
    let ranges = "GETRANGE page0 0 0\nGETRANGE page1 0 0\nGETRANGE page2 0 0";
    let cases = [
        (format!("MULTI\n{ranges}\nEXEC"), "$1\r\nx\r\n"),
        (format!("CONSISTENCY READ LOCAL_QUORUM WRITE LOCAL_QUORUM\n{ranges}\nSET other 1"), "$1\r\nx\r\n+OK\r\n"),
        ("SETNX page0 y".to_owned(), ":0\r\n"),
    ];
    for nodes in [3, 5] {
        let mut cluster = with_pages(nodes, SMALL_BUDGET, 3, PAGE_BYTES);
        let replicas = preference_list(&mut cluster, "page0");
        let outsider = (0..nodes).find(|node| !replicas.contains(node)).unwrap_or(replicas[2]);
        for (request, reply) in &cases {
            for node in [replicas[0], outsider] {
                let peak = measure(|| check_all(&mut cluster, &[(node, &request[..]); 100], reply)).bytes_max as usize;
                assert!(peak < 60 * MB, "{request} through {node} of {nodes}: {} MB", peak / MB);
            }
        }
    }
}

#[test]
fn read_of_a_large_element_waits_for_memory_before_it_begins() {
    let mut cluster = with_pages(3, SMALL_BUDGET, 0, 0);
    assert_eq!(ask_long(&mut cluster, 0, &format!("HSET hash field {}", "x".repeat(PAGE_BYTES))), ":1\r\n");
    cluster.world.advance(SECOND);
    let held = cluster.world.with_coordinator(node_name(0), |coordinator| async move {
        let mut held = Reservation::new(coordinator.client_memory(), MemoryUse::LargeValues);
        held.try_grow(8 * MB).map(|()| held).unwrap()
    });
    let pending = cluster.send(0, "HSTRLEN hash field");
    cluster.world.advance(3 * SECOND);
    assert_eq!(cluster.ask(0, "HLEN hash"), ":1\r\n");
    assert!(!pending.is_finished(), "{:?}", cluster.await_reply(&pending));
    cluster.world.with_coordinator(node_name(0), |_| async move { drop(held) });
    assert_eq!(cluster.await_reply(&pending).unwrap(), format!(":{PAGE_BYTES}\r\n"));
}

#[test]
fn large_writes_take_turns_and_small_ones_pass_them() {
    let mut cluster = with_pages(3, SMALL_BUDGET, 0, 0);
    cluster.world.network.limit_bandwidth(4 * MB as u32);
    let value = "x".repeat(200_000);
    let writes = Vec::from_iter((0..30).map(|page| cluster.send_long(0, &format!("SET page{page} {value}"))));
    cluster.world.advance(200 * MS);
    let begun = cluster.world.elapsed();
    assert_eq!(cluster.ask(0, "SET small 1"), "+OK\r\n");
    let waited = cluster.world.elapsed() - begun;
    assert!(waited < 600 * MS && !writes.iter().all(PendingReply::is_finished), "{waited:?}");
    writes.iter().for_each(|write| assert_eq!(cluster.await_reply(write).unwrap(), "+OK\r\n"));
}

#[test]
fn large_writes_take_turns_although_memory_has_room() {
    let mut cluster = with_pages(3, &[], 0, 0);
    let value = "x".repeat(PAGE_BYTES);
    (1..3).for_each(|node| cluster.world.delay(node_name(0), node_name(node), Some(50 * MS)));
    let writes = Vec::from_iter((0..4).map(|page| cluster.send_long(0, &format!("SET page{page} {value}"))));
    writes.iter().for_each(|write| assert_eq!(cluster.await_reply(write).unwrap(), "+OK\r\n"));
    assert_eq!(memory_stats(&mut cluster)[0].waits, 2, "two run at a time");
}

#[test]
fn large_writes_of_a_locked_key_hold_up_only_other_large_writes() {
    let mut cluster = with_pages(3, &[("busy-reply-threshold", "0")], 0, 0);
    (0..3).for_each(|node| cluster.world.machine(node_name(node)).cpu().set_script_time(5 * SECOND));
    cluster.send(1, "EVAL \"for i = 1, 400000 do end return redis.call('incr', KEYS[1])\" 1 locked");
    cluster.world.advance(200 * MS);
    let value = "x".repeat(PAGE_BYTES);
    let stuck = Vec::from_iter((0..10).map(|_| cluster.send_long(0, &format!("SET locked {value}"))));
    cluster.world.advance(3 * SECOND);
    let begun = cluster.world.elapsed();
    let large = cluster.send_long(0, &format!("SET other {value}"));
    for bytes in [1, 50_000, 400_000] {
        assert_eq!(ask_long(&mut cluster, 0, &format!("SET other {}", &value[..bytes])), "+OK\r\n");
    }
    let waited = cluster.world.elapsed() - begun;
    assert!(waited < 250 * MS && !stuck.iter().any(PendingReply::is_finished), "{waited:?}");
    stuck.iter().chain([&large]).for_each(|pending| assert_eq!(cluster.await_reply(pending).unwrap(), "+OK\r\n"));
}

#[test]
fn many_clients_execute_few_keys_at_once() {
    let gets = String::from_iter((0..200).map(|key| format!("\nEXISTS k{key}")));
    let keys = String::from_iter((0..300).map(|key| format!(" k{key}")));
    let requests = [
        (format!("CONSISTENCY READ LOCAL_QUORUM{gets}"), ":0\r\n".repeat(200)),
        (format!("EXISTS{keys}"), ":0\r\n".to_owned()),
        (format!("MULTI{gets}\nEXEC"), ":0\r\n".repeat(200)),
    ];
    let mut cluster = with_pages(5, SMALL_BUDGET, 0, 0);
    for (request, reply) in &requests {
        let peak = measure(|| check_all(&mut cluster, &[(0, &request[..]); 300], reply)).bytes_max as usize;
        assert!(peak < 70 * MB, "{request:.40}: {} MB", peak / MB);
    }
}

#[test]
fn last_part_of_a_long_command_runs_at_the_present_time() {
    let mut cluster = with_pages(3, &[], 0, 0);
    [1, 2].into_iter().for_each(|other| cluster.inject(Fault::Delay(0, other, 100)));
    let commands = "\nSET slow 1\nGET slow".repeat(8);
    let replies = cluster.ask(0, &format!("CONSISTENCY ORDERING SLOT{commands}\nSET slow last"));
    assert!(replies.ends_with("+OK\r\n") && !replies.contains('-'), "{replies}");
    let age_ms = cluster.world.with_coordinator(node_name(0), |coordinator| async move {
        let (replica, mut written) = (coordinator.replica(), 0);
        let visit = &mut |record: &RecordView<'_>| written = record.newest_time().wall_ms();
        replica.read_record(&Replica::cell(Database(0), b"slow"), &[], visit).unwrap();
        replica.clock().hlc_now().wall_ms().saturating_sub(written)
    });
    assert!(age_ms < 1000, "the write is {age_ms} ms old, and a purge round may reject it");
}

#[test]
fn large_commands_behind_a_lock_leave_room_for_short_ones() {
    let mut cluster = with_pages(3, SMALL_BUDGET, 0, 0);
    (0..3).for_each(|node| cluster.world.machine(node_name(node)).cpu().set_script_time(SECOND));
    cluster.send(1, "EVAL \"for i = 1, 400000 do end return redis.call('incr', KEYS[1])\" 1 locked");
    cluster.world.advance(200 * MS);
    let stuck = Vec::from_iter((0..20).map(|_| cluster.send(0, &format!("EXISTS locked{}", pages(1100)))));
    cluster.world.advance(100 * MS);
    assert_eq!(cluster.ask(0, &format!("EXISTS{}", pages(50))), ":0\r\n");
    let waits = memory_stats(&mut cluster)[0].waits;
    assert!(waits > 0 && !stuck.iter().any(PendingReply::is_finished), "{waits} waits");
    stuck.iter().for_each(|pending| assert_eq!(cluster.await_reply(pending).unwrap(), ":1\r\n"));
}

#[test]
fn command_on_many_keys_waits_for_a_long_lock_on_its_last() {
    let mut cluster = with_pages(3, &[("busy-reply-threshold", "0")], 0, 0);
    (0..3).for_each(|node| cluster.world.machine(node_name(node)).cpu().set_script_time(5 * SECOND));
    let keys = Vec::from_iter((0..300).map(|key| format!("{key:0>1000}")));
    let last = keys.iter().max_by_key(|key| Replica::cell(Database(0), key.as_bytes())).unwrap();
    cluster.send(1, &format!("EVAL \"for i = 1, 400000 do end return redis.call('incr', KEYS[1])\" 1 {last}"));
    cluster.world.advance(200 * MS);
    assert_eq!(ask_long(&mut cluster, 0, &format!("DEL {}", keys.join(" "))), ":1\r\n");
}

#[test]
fn nodes_that_forward_to_each_other_do_not_wait_for_each_others_memory() {
    let mut cluster = with_pages(5, SMALL_BUDGET, 8, PAGE_BYTES);
    let ranges = String::from_iter((0..8).map(|page| format!("\nGETRANGE page{page} 0 0")));
    let pipeline = format!("CONSISTENCY READ ONE{ranges}");
    let requests = Vec::from_iter((0..60).map(|client| (client % 5, &pipeline[..])));
    let begun = cluster.world.elapsed();
    check_all(&mut cluster, &requests, &"$1\r\nx\r\n".repeat(8));
    let elapsed = cluster.world.elapsed() - begun;
    let stats = memory_stats(&mut cluster);
    assert!(elapsed < SECOND && stats.iter().any(|node| node.waits > 0), "{elapsed:?}: {stats:?}");
}

#[test]
fn forwarded_reply_keeps_its_reservation_until_it_is_sent() {
    let mut cluster = with_pages(5, SMALL_BUDGET, 1, PAGE_BYTES);
    let replicas = preference_list(&mut cluster, "page0");
    let outsider = (0..5).find(|node| !replicas.contains(node)).unwrap();
    cluster.world.network.limit_bandwidth(20 * MB as u32);
    // Each command has finished before the next arrives, but its reply takes 45 ms.
    let mut pending = Vec::new();
    for _ in 0..16 {
        pending.push(cluster.send(outsider, "CONSISTENCY READ ONE\nGET page0"));
        cluster.world.advance(5 * MS);
    }
    for pending in &pending {
        let reply = cluster.await_reply(pending).unwrap_or_default();
        assert!(reply.len() > PAGE_BYTES, "{reply:.200}");
    }
    let stats = memory_stats(&mut cluster);
    assert!(replicas.iter().any(|node| stats[*node].waits > 0), "{stats:?}");
}

#[test]
fn mget_of_more_than_a_transaction_holds_runs_in_parts() {
    const COUNT: usize = 80;
    let mut cluster = with_pages(5, &[], COUNT, PAGE_BYTES);
    let before = cluster.world.network.sent_bytes();
    let reply = cluster.ask(1, &format!("MGET{} none", pages(COUNT)));
    let copies = (cluster.world.network.sent_bytes() - before) / (COUNT * PAGE_BYTES);
    let values = format!("${PAGE_BYTES}\r\n{}\r\n", "x".repeat(PAGE_BYTES)).repeat(COUNT);
    assert!(reply == format!("*{}\r\n{values}$-1\r\n", COUNT + 1), "{reply:.200}");
    assert!(copies < 4, "each value was sent {copies} times");
    assert_eq!(statistic(&mut cluster, 1, "commands_in_parts"), 1);
    assert_eq!(statistic(&mut cluster, 1, "total_error_replies"), 0);
    assert_eq!(cluster.ask(1, &format!("MGET{}", pages(30))).matches('$').count(), 30);
    assert_eq!(statistic(&mut cluster, 1, "commands_in_parts"), 1, "a smaller one is atomic");
    assert_eq!(coordinator_counter(&mut cluster, 1, "read_only_fallbacks"), 0, "neither has held up an executor");
}

#[test]
fn mset_of_more_keys_than_a_transaction_holds_runs_in_parts() {
    let mut cluster = with_pages(3, &[], 0, 0);
    let pairs = String::from_iter((0..=250_000).map(|pair| format!(" key{} {pair}", pair % 4)));
    assert_eq!(ask_long(&mut cluster, 1, &format!("MSET{pairs}")), "+OK\r\n");
    assert_eq!(statistic(&mut cluster, 1, "commands_in_parts"), 1);
    assert_eq!(statistic(&mut cluster, 1, "total_error_replies"), 0);
    for (key, last) in ["250000", "249997", "249998", "249999"].into_iter().enumerate() {
        assert_eq!(cluster.get(2, &format!("key{key}")).as_deref(), Some(last));
    }
}
