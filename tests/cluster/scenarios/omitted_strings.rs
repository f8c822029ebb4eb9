//! Tests that a transaction moves only the strings that it needs, and waits for the disk outside the batches of others.

use annulus_kv::thresholds::Threshold;

use crate::scenarios::heavy_transactions::make_cold;
use crate::scenarios::key_locks_cluster::{KEY_IN_FIRST_SLOT, MS, SECOND, find_key, preference_list};
use crate::scenarios::ordering::statistic;
use crate::sim::cluster::{Cluster, Overrides};
use crate::sim::cluster_shape::SETTLE_TIME;
use crate::sim::faults::{Fault, node_name};
use crate::sim::machine::CrashKind;

const BYTES: usize = 100_000;
const ROOMY: Overrides = &[("memtable-bytes", "64MB")];

/// Returns a cluster and the executor of its global log.
fn found(nodes: usize, overrides: Overrides) -> (Cluster, usize) {
    let mut cluster = Cluster::with_nodes(nodes, 6811, overrides);
    cluster.world.advance(SETTLE_TIME);
    let [executor, ..] = preference_list(&mut cluster, KEY_IN_FIRST_SLOT);
    (cluster, executor)
}

/// Sets each key to a string of `bytes` that begins with its name.
fn fill(cluster: &mut Cluster, keys: &[String], bytes: usize) {
    for key in keys {
        let pending = cluster.send_long(0, &format!("SET {key} {key}{}", "x".repeat(bytes - key.len())));
        assert_eq!(cluster.await_reply(&pending).unwrap(), "+OK\r\n");
    }
    cluster.world.advance(SECOND);
}

fn pages(count: usize) -> Vec<String> {
    Vec::from_iter((0..count).map(|page| format!("page{page}")))
}

/// `command`, in which `K` stands for the key, for each of `keys` in one MULTI.
fn for_each(command: &str, keys: &[String]) -> String {
    let commands = Vec::from_iter(keys.iter().map(|key| command.replace(" K", &format!(" {key}"))));
    format!("MULTI\n{}\nEXEC", commands.join("\n"))
}

/// Returns the replies, and the bytes that the cluster has sent until it is idle again.
fn ask_counting(cluster: &mut Cluster, node: usize, commands: &str) -> (String, usize) {
    let before = cluster.world.network.sent_bytes();
    let replies = cluster.ask(node, commands);
    cluster.world.advance(500 * MS);
    (replies, cluster.world.network.sent_bytes() - before)
}

/// Asserts that each replica has the string of `key` with a TTL.
#[track_caller]
fn assert_expiring_everywhere(cluster: &mut Cluster, key: &str) {
    for node in preference_list(cluster, key) {
        let value = cluster.local_get(node, key).unwrap_or_default();
        assert!(value.len() == BYTES && value.starts_with(key), "{key} has {} bytes on {node}", value.len());
        let ttl = cluster.ask_at(node, "ONE", &format!("TTL {key}"));
        assert!(ttl.starts_with(":9") || ttl.starts_with(":1000"), "{key} has the TTL {ttl} on {node}");
    }
}

#[test]
fn keys_on_slow_disks_are_locked_in_parts() {
    let (mut cluster, executor) = found(3, ROOMY);
    let keys = pages(30);
    fill(&mut cluster, &keys, 900_000);
    make_cold(&mut cluster);
    (0..3).for_each(|node| cluster.world.slow_down(node_name(node), 400 * MS));
    let replies = cluster.ask(executor, &for_each("UNLINK K", &keys));
    assert!(replies.ends_with(&format!("*30\r\n{}", ":1\r\n".repeat(30))), "{replies}");
}

#[test]
fn keys_that_take_longer_than_a_timeout_to_read_are_locked_in_parts() {
    Threshold::MaxGrantReadBytes.set(3 * BYTES);
    Threshold::GrantReadBytes.set(BYTES);
    for nodes in [3, 5] {
        let (mut cluster, executor) = found(nodes, ROOMY);
        let keys = pages(60);
        fill(&mut cluster, &keys, BYTES);
        make_cold(&mut cluster);
        (0..nodes).filter(|node| *node != executor).for_each(|node| cluster.inject(Fault::Delay(executor, node, 100)));
        let begun = cluster.world.elapsed();
        let replies = cluster.ask(executor, &for_each("EXPIRE K 1000", &keys));
        assert!(replies.ends_with(&format!("*60\r\n{}", ":1\r\n".repeat(60))), "{replies}");
        assert!(cluster.world.elapsed() - begun > 2 * SECOND, "one request has read all keys");
        cluster.world.advance(SECOND);
        assert_expiring_everywhere(&mut cluster, &keys[59]);
    }
    [Threshold::MaxGrantReadBytes, Threshold::GrantReadBytes].into_iter().for_each(|it| it.set(it.production()));
}

#[test]
fn commands_that_need_no_value_move_none() {
    for nodes in [3, 5] {
        let (mut cluster, executor) = found(nodes, ROOMY);
        let keys = pages(60);
        fill(&mut cluster, &keys, BYTES);
        let twice = format!("MULTI\nEXPIRE {0} 5000\nEXPIRE {0} 1000\nSTRLEN {0}\nEXEC", keys[0]);
        assert!(cluster.ask(executor, &twice).ends_with(&format!(":1\r\n:1\r\n:{BYTES}\r\n")));
        assert_expiring_everywhere(&mut cluster, &keys[0]);
        for (command, reply) in [
            (for_each("EXPIRE K 1000", &keys), ":1\r\n".repeat(60)),
            (format!("MULTI\nEXISTS {}\nSET seen 1\nEXEC", keys.join(" ")), ":60\r\n+OK\r\n".to_owned()),
            (format!("DEL {}", keys[1]), ":1\r\n".to_owned()),
            (format!("MSET {} a {} b", keys[2], keys[3]), "+OK\r\n".to_owned()),
            (format!("UNLINK {}", keys[4..50].join(" ")), ":46\r\n".to_owned()),
        ] {
            let (replies, bytes) = ask_counting(&mut cluster, (executor + 1) % nodes, &command);
            assert!(replies.ends_with(&reply) && bytes < 2 * BYTES, "{command:.30}: {bytes} bytes, {replies:.200}");
        }
        keys[50..].iter().for_each(|key| assert_expiring_everywhere(&mut cluster, key));
    }
}

#[test]
fn omitted_strings_are_fetched_once_from_one_replica() {
    let (mut cluster, executor) = found(5, ROOMY);
    let tag = find_key(&mut cluster, |list| !list.contains(&executor));
    let keys = Vec::from_iter((0..100).map(|page| format!("{tag}{page}")));
    fill(&mut cluster, &keys, BYTES);
    // It fails on each guess.
    let script = "\"for i = 2, #KEYS do assert(redis.call('getrange', KEYS[i], 0, #KEYS[i] - 1) == KEYS[i]) end \
                  return redis.call('incr', KEYS[1])\"";
    let (reply, bytes) = ask_counting(&mut cluster, executor, &format!("EVAL {script} 101 n {}", keys.join(" ")));
    let reruns = statistic(&mut cluster, executor, "coordinated_txn_reruns");
    assert!(reply == ":1\r\n" && bytes < 150 * BYTES && reruns < 20, "{reply}: {bytes} bytes, {reruns} reruns");
}

#[test]
fn script_that_loops_on_a_guessed_string_runs_again_with_the_real_one() {
    let (mut cluster, executor) = found(3, ROOMY);
    cluster.expect_ok(executor, "EVAL \"return redis.call('set', KEYS[1], 'a;' .. string.rep('x', 5000000))\" 1 k");
    for node in cluster.nodes() {
        cluster.world.machine(node_name(node)).cpu().set_script_time(30 * MS);
    }
    let find = "local v, i = redis.call('get', KEYS[1]), 1 while v:sub(i, i) ~= ';' do i = i + 1 end";
    let script = format!("EVAL \"{find} return redis.call('incrby', KEYS[2], i)\" 2 k position");
    assert_eq!(cluster.ask(executor, &script), ":2\r\n");
}

#[test]
fn string_is_read_after_its_ttl_was_changed_without_it() {
    let (mut cluster, executor) = found(5, ROOMY);
    let remote = find_key(&mut cluster, |list| !list.contains(&executor));
    let local = find_key(&mut cluster, |list| list.contains(&executor));
    let keys = [remote, local];
    fill(&mut cluster, &keys, BYTES);
    let commands = for_each("EXPIRE K 1000\nSET K new NX GET", &keys);
    assert!(cluster.ask(executor, &commands).len() > 2 * BYTES);
    cluster.world.advance(SECOND);
    keys.iter().for_each(|key| assert_expiring_everywhere(&mut cluster, key));
}

#[test]
fn replica_that_lacks_an_omitted_string_gets_it() {
    for is_down_for_the_write in [true, false] {
        let (mut cluster, executor) = found(3, ROOMY);
        let (keys, absent) = (pages(5), (executor + 1) % 3);
        let absent = if absent == 0 { (executor + 2) % 3 } else { absent };
        if !is_down_for_the_write {
            fill(&mut cluster, &keys, BYTES);
        }
        cluster.inject(Fault::Die(absent, CrashKind::Kill));
        cluster.world.advance(10 * SECOND);
        if is_down_for_the_write {
            fill(&mut cluster, &keys, BYTES);
        }
        assert!(cluster.ask(executor, &for_each("EXPIRE K 1000", &keys)).ends_with(&":1\r\n".repeat(5)));
        cluster.inject(Fault::Start(absent));
        cluster.world.advance(SETTLE_TIME + 20 * SECOND);
        keys.iter().for_each(|key| assert_expiring_everywhere(&mut cluster, key));
    }
}

#[test]
fn siblings_move_only_for_a_transaction_that_keeps_or_reads_them() {
    let (mut cluster, executor) = found(5, ROOMY);
    let key = find_key(&mut cluster, |list| !list.contains(&executor));
    let values = ["a", "b"].map(|letter| letter.repeat(BYTES));
    // Two spaces are an empty token.
    for (count, value) in (1..).zip(&values) {
        let pending = cluster.send_long(executor, &format!("VSET {key}  {value}"));
        assert!(cluster.await_reply(&pending).unwrap().ends_with(&format!(":{count}\r\n")));
    }
    cluster.world.advance(SECOND);
    let keys = [key.clone(), "other".into()];
    let (replies, bytes) = ask_counting(&mut cluster, executor, &for_each("EXPIRE K 1000", &keys));
    assert!(replies.ends_with(":1\r\n:0\r\n") && bytes > 2 * BYTES, "{replies} after {bytes} bytes");
    assert!(cluster.ask(executor, &format!("VGET {key}")).contains(&values[1]));
    for node in preference_list(&mut cluster, &key) {
        assert!(cluster.local_get(node, &key).as_ref() == Some(&values[1]), "on {node}");
    }
    let pending = cluster.send_long(executor, &format!("VSET {key}  {}", values[0]));
    assert!(!cluster.await_reply(&pending).unwrap().ends_with(":1\r\n"));
    cluster.world.advance(SECOND);
    let (replies, bytes) = ask_counting(&mut cluster, executor, &format!("DEL {key} other"));
    assert!(replies == ":1\r\n" && bytes < BYTES, "{replies} after {bytes} bytes");
}

#[test]
fn ttl_change_in_a_transaction_keeps_the_hidden_result_of_another() {
    for nodes in [3, 5] {
        let (mut cluster, executor) = found(nodes, ROOMY);
        let key = find_key(&mut cluster, |list| list.contains(&executor) == (nodes == 3));
        let hidden = "a".repeat(Threshold::GrantedStringBytes.get() + 1);
        cluster.expect_ok(executor, &format!("MSET {key} {hidden} other 1"));
        assert!(cluster.ask(executor, &format!("VSET {key} '' b")).ends_with(":2\r\n"));
        for change in ["EXPIRE K 1000", "PERSIST K"] {
            let replies = cluster.ask(executor, &for_each(change, &[key.clone(), "other".into()]));
            assert!(replies.ends_with(":1\r\n:1\r\n"), "{replies}");
            let versions = cluster.ask(executor, &format!("VGET {key}"));
            assert!(versions.contains(&hidden) && versions.contains("\r\nb\r\n"), "{change} on {nodes}: {versions}");
        }
    }
}

#[test]
fn transaction_that_reads_an_omitted_string_finishes_beside_its_writers() {
    let (mut cluster, executor) = found(5, ROOMY);
    let key = find_key(&mut cluster, |list| !list.contains(&executor));
    let replicas = preference_list(&mut cluster, &key);
    let set = |round: usize| format!("SET {key} {round:0>1000}");
    cluster.expect_ok(executor, &set(0));
    let mut reads = Vec::new();
    for round in 1..200 {
        cluster.send_at_level(replicas[round % 3], "ONE", &set(round));
        if round % 20 == 0 {
            reads.push(cluster.send(executor, &format!("MULTI\nSET {key} new NX GET\nSET other 1\nEXEC")));
        }
        cluster.world.advance(MS);
    }
    assert!(reads[0].is_answered(), "the writers starve it");
    for read in reads {
        let replies = cluster.await_reply(&read).unwrap();
        assert!(replies.contains("*2\r\n$1000\r\n000"), "{replies:.200}");
    }
}

#[test]
fn cold_keys_delay_only_their_own_transaction() {
    const WARM: &str = "MULTI\nINCR a\nINCR b\nEXEC";
    let (mut cluster, executor) = found(3, &[]);
    let keys = pages(4);
    // The partitions have leaders afterwards.
    cluster.ask(executor, &for_each(&format!("SET K {}", "x".repeat(20_000)), &keys));
    make_cold(&mut cluster);
    cluster.ask(executor, WARM);
    cluster.nodes().into_iter().for_each(|node| cluster.world.slow_down(node_name(node), 50 * MS));
    cluster.world.advance(100 * MS);
    let before = statistic(&mut cluster, executor, "coordinated_txn_prefetches");
    let cold = cluster.send(executor, &for_each("APPEND K !", &keys));
    assert!(cluster.ask(executor, WARM).ends_with("*2\r\n:2\r\n:2\r\n") && !cold.is_finished());
    assert!(cluster.await_reply(&cold).unwrap().ends_with(&":20001\r\n".repeat(4)));
    assert_eq!(statistic(&mut cluster, executor, "coordinated_txn_prefetches") - before, 1);
}

#[test]
fn bitop_that_builds_its_result_gets_omitted_strings() {
    Threshold::GrantBytes.set(BYTES);
    for nodes in [3, 5] {
        let (mut cluster, executor) = found(nodes, ROOMY);
        let tag = find_key(&mut cluster, |list| list.contains(&executor) == (nodes == 3));
        let [bitmap, text] = ["bitmap", "text"].map(|name| format!("{tag}{name}"));
        fill(&mut cluster, std::slice::from_ref(&text), BYTES);
        let bits: usize = cluster.ask(0, &format!("BITCOUNT {text}"))[1..].trim().parse().unwrap();
        let bitop = format!("BITOP OR {bitmap} {bitmap} {text}");
        let script = format!("EVAL \"return redis.call(unpack(ARGV))\" 0 {bitop}");
        for request in [bitop.clone(), format!("MULTI\nEXPIRE {text} 1000\n{bitop}\nEXEC"), script] {
            cluster.ask(0, &format!("DEL {bitmap}"));
            assert_eq!(cluster.ask(0, &format!("SETBIT {bitmap} 100000000 1")), ":0\r\n");
            assert!(cluster.ask(executor, &request).ends_with(":12500001\r\n"), "{request}");
            assert_eq!(
                cluster.ask(0, &format!("BITCOUNT {bitmap} 0 {}", 2 * BYTES)),
                format!(":{bits}\r\n"),
                "{request}"
            );
        }
    }
    Threshold::GrantBytes.set(Threshold::GrantBytes.production());
}
