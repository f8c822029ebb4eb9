//! Tests of reads whose node does not store their chunked collections.

use crate::scenarios::key_locks_cluster::SECOND;
use crate::sim::cluster::Cluster;
use crate::sim::cluster_shape::SETTLE_TIME;

const ELEMENTS: usize = 300;

/// Five nodes with chunked collections of each type. The streams' last IDs are `300-0`.
fn found() -> Cluster {
    let mut cluster = Cluster::with_nodes(5, 7201, &[]);
    cluster.world.advance(SETTLE_TIME);
    let elements = |before: &str| String::from_iter((0..ELEMENTS).map(|index| format!(" {before}{index:040}")));
    for key in 1..=2 {
        let writes = [
            format!("RPUSH l{key}{}", elements("")),
            format!("SADD s{key}{}", elements("")),
            format!("ZADD z{key}{}", elements("1 ")),
        ];
        for write in &writes {
            assert_eq!(cluster.ask(0, write), format!(":{ELEMENTS}\r\n"));
        }
        let adds = Vec::from_iter((1..=ELEMENTS).map(|id| format!("XADD x{key} {id}-0 f {id:040}")));
        assert!(cluster.ask(0, &adds.join("\n")).ends_with("300-0\r\n"));
    }
    let fields = String::from_iter((0..ELEMENTS).map(|index| format!(" f{index} {index:040}")));
    assert_eq!(cluster.ask(0, &format!("HSET h1{fields}")), format!(":{ELEMENTS}\r\n"));
    assert_eq!(cluster.ask(0, "RPUSH few 1"), ":1\r\n");
    cluster.world.advance(SECOND);
    cluster
}

#[test]
fn every_node_reads_chunked_collections() {
    let reads = [
        "XREAD COUNT 1 STREAMS x1 0",
        "XREAD STREAMS x1 +",
        "XREAD COUNT 1 STREAMS x1 x2 0 7",
        "XREAD COUNT 1 BLOCK 50 STREAMS x1 x2 0 7",
        "SORT_RO l1 ALPHA LIMIT 5 1",
        "SORT_RO few GET h*->f7",
        "SINTERCARD 1 s1",
        "SINTERCARD 2 s1 s2",
        "SDIFF s1 s2",
        "ZINTERCARD 1 z1",
        "ZUNION 1 z1",
        "ZINTER 2 z1 z2",
    ];
    let mut cluster = found();
    for read in reads {
        let in_multi = cluster.ask(0, &format!("MULTI\n{read}\nEXEC"));
        let expected = in_multi.strip_prefix("+OK\r\n+QUEUED\r\n*1\r\n").unwrap();
        assert!(!expected.starts_with('-') && expected != "*-1\r\n", "{read}: {expected}");
        for node in cluster.nodes() {
            for level in ["QUORUM", "ONE"] {
                assert_eq!(cluster.ask_at(node, level, read), expected, "{read} at {level} on {node}");
            }
        }
    }
}

#[test]
fn xread_of_many_streams_blocks_within_a_few_round_trips() {
    let mut cluster = found();
    let others = String::from_iter((0..200).map(|stream| format!(" other{stream}")));
    let read = format!("XREAD BLOCK 0 STREAMS{others} x1{}", " $".repeat(201));
    for node in cluster.nodes() {
        // The first transaction on these keys may wait for a takeover.
        assert_eq!(cluster.ask(node, &read.replace("BLOCK 0", "BLOCK 1")), "*-1\r\n");
        let blocked = cluster.send(node, &read);
        cluster.world.advance(SECOND / 10);
        cluster.ask(0, "XADD x1 * f new");
        assert!(cluster.await_reply(&blocked).unwrap().ends_with("new\r\n"));
    }
}

#[test]
fn xread_blocks_on_every_node() {
    let mut cluster = found();
    let reads = ["x1 $", "x1 300", "x2 x1 $ $", "x2 x1 300-0 $", "x2 absent x1 $ $ 300"];
    let mut blocked = Vec::new();
    for node in cluster.nodes() {
        assert_eq!(cluster.ask(node, "XREAD BLOCK 50 STREAMS x1 x2 $ $"), "*-1\r\n");
        blocked.extend(reads.map(|read| cluster.send(node, &format!("XREAD BLOCK 0 STREAMS {read}"))));
    }
    cluster.world.advance(2 * SECOND);
    assert!(!blocked.iter().any(|pending| pending.is_finished()));
    assert_eq!(cluster.ask(0, "XADD x1 301-0 f new"), "$5\r\n301-0\r\n");
    let entry = "*1\r\n*2\r\n$2\r\nx1\r\n*1\r\n*2\r\n$5\r\n301-0\r\n*2\r\n$1\r\nf\r\n$3\r\nnew\r\n";
    for (index, pending) in blocked.iter().enumerate() {
        assert_eq!(cluster.await_reply(pending).unwrap(), entry, "{}", reads[index % reads.len()]);
    }
}
