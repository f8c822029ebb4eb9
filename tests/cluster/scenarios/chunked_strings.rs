//! Strings that edits have split into chunks: what an edit costs, and that every command sees an ordinary string.

use std::time::Duration;

use allocation_counter::measure;
use annulus_env::sim::Cached;

use crate::sim::cluster::{Cluster, Overrides};
use crate::sim::faults::{Fault, node_name};
use crate::sim::machine::CrashKind;

const SECOND: Duration = Duration::from_secs(1);
const EDITS: [&str; 4] =
    ["SETBIT k 1234567# 1", "SETRANGE k 2000 #", "BITFIELD k INCRBY u8 8 1 INCRBY u8 30000000 1", "APPEND k #"];

fn found(nodes: usize, overrides: Overrides) -> Cluster {
    let mut cluster = Cluster::with_nodes(nodes, 5461, overrides);
    cluster.world.advance(10 * SECOND);
    cluster
}

/// The bytes in each node's WAL, and those sent between all nodes.
fn written_bytes(cluster: &mut Cluster) -> Vec<usize> {
    let mut counts = vec![cluster.world.network.sent_bytes()];
    for node in cluster.nodes() {
        let info = cluster.ask(node, "INFO persistence");
        counts.push(info.lines().find_map(|line| line.strip_prefix("log_bytes:")?.parse().ok()).unwrap());
    }
    counts
}

fn cost(cluster: &mut Cluster, request: &str) -> usize {
    let mut before = written_bytes(cluster);
    before[0] = cluster.world.network.sent_bytes();
    let reply = cluster.ask(0, request);
    assert!(!reply.contains('-'), "{request}: {reply}");
    cluster.world.advance(SECOND / 20);
    written_bytes(cluster).into_iter().zip(before).map(|(after, before)| after - before).max().unwrap()
}

#[test]
fn edit_of_5_mb_logs_and_replicates_under_20_kb() {
    for nodes in [1, 3, 5] {
        let cluster = &mut found(nodes, &[("memtable-bytes", "32MB"), ("max-pair-bytes", "6MB")]);
        assert_eq!(cluster.ask(0, "SETBIT k 40000000 1"), ":0\r\n");
        cluster.world.advance(5 * SECOND);
        let script = "EVAL \"return redis.call(unpack(ARGV))\" 1 k @";
        for (round, form) in ["@", "@\nINCR other", "MULTI\n@\nINCR other\nEXEC", script].into_iter().enumerate() {
            for edit in EDITS.into_iter().chain(["EXPIRE k 999#"]) {
                let request = form.replace('@', &edit.replace('#', &round.to_string()));
                let bytes = cost(cluster, &request);
                assert!(bytes < 20_000, "{bytes} bytes on {nodes} nodes: {request}");
            }
        }
        for node in cluster.nodes() {
            assert_eq!(cluster.ask_at(node, "ONE", "BITCOUNT k"), ":23\r\n");
        }
    }
}

#[test]
fn plain_write_racing_with_an_edit_gives_no_error() {
    let cluster = &mut found(3, &[]);
    for (one, other) in [(0, 1), (0, 2), (1, 2)] {
        cluster.inject(Fault::Delay(one, other, 5));
    }
    for node in 0..3 {
        for lead_ms in [1, 4, 8, 12] {
            cluster.ask(0, "SETRANGE k 70000 x");
            cluster.world.advance(SECOND / 10);
            let plain = cluster.send(node, "SET k v");
            cluster.world.advance(Duration::from_millis(lead_ms));
            let edited = cluster.ask((node + 1) % 3, "APPEND k y");
            assert_eq!(cluster.await_reply(&plain).unwrap(), "+OK\r\n");
            let outcome = edited + &cluster.ask(node, "STRLEN k");
            assert!([":70002\r\n:1\r\n", ":2\r\n:2\r\n"].contains(&outcome.as_str()), "{node} {lead_ms}: {outcome}");
        }
    }
}

#[test]
fn replicas_do_not_copy_a_new_string_for_each_edit() {
    let cluster = &mut found(3, &[("max-pair-bytes", "1MB")]);
    let request = format!("MULTI\nSETRANGE k 500000 x\n{}EXEC", "APPEND k y\n".repeat(500));
    let copies = measure(|| drop(cluster.ask(0, &request))).bytes_total / 500_000;
    assert_eq!(cluster.ask(1, "STRLEN k"), ":500501\r\n");
    assert!(copies < 400, "{copies} copies");
}

#[test]
fn script_does_not_run_again_for_each_remote_chunk() {
    let cluster = &mut found(5, &[("max-pair-bytes", "1MB")]);
    let script = "for i = 0, 99 do redis.call('setbit', KEYS[1], i * 32000, 1) end return redis.call('incr', KEYS[2])";
    let mut before = 0;
    for key in 0..6 {
        cluster.ask(0, &format!("SETRANGE k{key} 400000 @"));
        // Chunks in a gap would not have to be fetched.
        cluster.ask(
            0,
            &format!("EVAL \"redis.call('setrange', KEYS[1], 0, string.rep(string.char(0), 400000))\" 1 k{key}"),
        );
        assert_eq!(cluster.ask(0, &format!("EVAL \"{script}\" 2 k{key} other{key}")), ":1\r\n");
        assert_eq!(cluster.ask(0, &format!("BITCOUNT k{key}")), ":101\r\n");
        let info: String = (0..5).map(|node| cluster.ask(node, "INFO everything")).collect();
        let counts = info.lines().filter_map(|line| line.split_once("_reruns:")?.1.parse::<usize>().ok());
        let reruns: usize = counts.sum();
        assert!(reruns - before < 25, "k{key}: {before}, then {reruns}");
        before = reruns;
    }
    assert!(before > 0, "the executor stores every key");
}

const COMMANDS: &str = "GET k,MGET none k k,STRLEN k,TYPE k,OBJECT ENCODING k,SCAN 0 TYPE string MATCH k COUNT 99999,DUMP k,\
    GETRANGE k 3990 8010,GETRANGE k -3 -1,GETBIT k 31993,GETBIT k 9999999,BITCOUNT k,BITCOUNT k 31995 32011 BIT,\
    BITPOS k 1 5000,BITFIELD k SET u16 31995 777 GET i64 31990 INCRBY u8 700000 3,BITFIELD_RO k GET u16 31995,\
    SETRANGE k 90000 far,APPEND k \"\",SETBIT k 31993 1,BITOP NOT k k,INCR k,PFADD k a,PFCOUNT k,LPUSH k a,SADD k a,\
    SUNION k none,LCS k none,SORT list BY nosort GET *,SET k v NX,SET k v GET,SET k v IFNE w,DELEX k IFEQ \"\",\
    DELEX k IFNE \"\",GETDEL k,GETEX k PXAT 99999999999999,RENAME k other,COPY k other REPLACE,COPY list k REPLACE";

#[test]
fn commands_answer_as_for_a_whole_string() {
    for nodes in [1, 5] {
        let whole = &mut found(1, &[("collection-inline-max", "64KB")]);
        let chunked = &mut found(nodes, &[]);
        for (index, command) in COMMANDS.split(',').filter(|it| nodes == 1 || !it.starts_with("SCAN")).enumerate() {
            for request in [command.to_owned(), format!("MULTI\nAPPEND k z\n{command}\nEXEC")] {
                let steps = [
                    "DEL k other list\nRPUSH list k\nSETRANGE k 70000 end",
                    "SETRANGE k 3998 abcd",
                    request.as_str(),
                    "MGET k other\nPEXPIRETIME k",
                ];
                for step in steps {
                    assert!(chunked.ask(index % nodes, step) == whole.ask(0, step), "{nodes}: {request}: {step}");
                }
            }
        }
    }
}

#[test]
fn every_node_reads_the_value_and_its_siblings_after_missed_edits() {
    for nodes in [1, 3, 5] {
        let cluster = &mut found(nodes, &[]);
        cluster.ask(0, "SETRANGE k 70000 x");
        for node in 0..nodes {
            cluster.inject(Fault::Die(node, CrashKind::Kill));
            cluster.world.advance(5 * SECOND);
            if nodes > 1 {
                assert!(cluster.ask((node + 1) % nodes, "APPEND k y").starts_with(':'));
            }
            cluster.inject(Fault::Start(node));
            cluster.wait_for_all();
            cluster.world.machine(node_name(node)).disk().set_cached(Cached::Never);
            cluster.world.advance(10 * SECOND);
        }
        let value = format!("\r\n{}x{}\r\n", "\0".repeat(70_000), "y".repeat(if nodes > 1 { nodes } else { 0 }));
        for node in 0..nodes {
            assert!(cluster.ask_at(node, "ONE", "MGET none k").ends_with(&value), "{node} of {nodes}");
            assert!(cluster.ask(node, "VGET k").ends_with(&value), "{node} of {nodes}");
        }
        cluster.ask(0, "VSET k \"\" sibling");
        for node in 0..nodes {
            for request in ["VGET k", "SIBLINGS k"] {
                let reply = cluster.ask(node, request);
                assert!(reply.contains(&value) && reply.contains("sibling"), "{request} on {node} of {nodes}");
            }
        }
    }
}
