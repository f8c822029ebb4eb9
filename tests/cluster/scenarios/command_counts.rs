//! Each call and each error counts once in the cluster, wherever it runs, and MONITOR shows it when it arrives.

use crate::scenarios::key_locks_cluster::{MS, SECOND};
use crate::sim::cluster::Cluster;
use crate::sim::cluster_shape::SETTLE_TIME;

fn start(nodes: usize) -> Cluster {
    let mut cluster = Cluster::with_nodes(nodes, 9410, &[]);
    cluster.world.advance(SETTLE_TIME);
    cluster
}

/// The sum of `field` in the line `name` of INFO, over all nodes.
fn total(cluster: &mut Cluster, name: &str, field: &str) -> usize {
    let of_node = |node| {
        let info = cluster.ask(node, "INFO commandstats errorstats");
        let fields = info.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':'))?;
        fields.split(',').find_map(|pair| pair.strip_prefix(field)?.strip_prefix('=')?.parse::<usize>().ok())
    };
    (0..3).filter_map(of_node).sum()
}

#[test]
fn calls_and_errors_in_scripts_count_once() {
    let mut cluster = start(3);
    cluster.expect_ok(0, "SET text x");
    for node in 0..3 {
        let caught =
            "EVAL \"redis.pcall('llen', KEYS[1]) redis.pcall('llen', KEYS[1]) return redis.call('incr', KEYS[2])\"";
        assert!(cluster.ask(node, &format!("{caught} 2 text n")).starts_with(':'));
        let raised = cluster.ask(node, "EVAL \"return redis.call('sadd', KEYS[1], 1)\" 1 text");
        assert!(raised.starts_with("-WRONGTYPE"), "{raised}");
    }
    assert_eq!(total(&mut cluster, "cmdstat_incr", "calls"), 3);
    assert_eq!(total(&mut cluster, "cmdstat_llen", "calls"), 6);
    assert_eq!(total(&mut cluster, "cmdstat_llen", "failed_calls"), 6);
    assert_eq!(total(&mut cluster, "cmdstat_sadd", "failed_calls"), 3);
    assert_eq!(total(&mut cluster, "cmdstat_eval", "failed_calls"), 3);
    assert_eq!(total(&mut cluster, "errorstat_WRONGTYPE", "count"), 9);
}

#[test]
fn errors_of_blocking_commands_count_once() {
    let mut cluster = start(3);
    cluster.expect_ok(0, "SET text x");
    for command in ["BLPOP text 0", "BLPOP empty text 0", "XREAD BLOCK 0 STREAMS text 0", "XREAD STREAMS text 0"] {
        assert!(cluster.ask(1, command).starts_with("-WRONGTYPE"), "{command}");
    }
    let moved = cluster.send(1, "BLMOVE source text LEFT LEFT 0");
    cluster.world.advance(100 * MS);
    cluster.ask(0, "RPUSH source x");
    assert!(cluster.await_reply(&moved).unwrap().starts_with("-WRONGTYPE"));
    assert_eq!(total(&mut cluster, "errorstat_WRONGTYPE", "count"), 5);
    assert_eq!(total(&mut cluster, "cmdstat_blmove", "failed_calls"), 1);
}

#[test]
fn monitor_shows_a_waiting_command_at_once_and_only_once() {
    for nodes in [1, 3] {
        let mut cluster = start(nodes);
        // Each blank line makes the client wait for another line of output.
        let monitor = cluster.send(0, "MONITOR\n \n \n ");
        cluster.world.advance(100 * MS);
        let blocked = cluster.send(0, "BLPOP list 1");
        cluster.world.advance(100 * MS);
        cluster.ask(0, "ECHO meanwhile");
        cluster.world.advance(SECOND);
        assert!(blocked.is_answered());
        cluster.ask(0, "ECHO afterwards");
        let lines = cluster.await_reply(&monitor).unwrap();
        let shown = Vec::from_iter(lines.lines().filter_map(|line| Some(line.split_once("] ")?.1)));
        assert_eq!(shown, [r#""BLPOP" "list" "1""#, r#""ECHO" "meanwhile""#, r#""ECHO" "afterwards""#]);
    }
}
