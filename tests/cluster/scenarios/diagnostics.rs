//! Tests that one node reports the hot keys, slow commands and concerns of the whole cluster.

use std::time::Duration;

use crate::sim::cluster::Cluster;
use crate::sim::faults::{Fault, node_name};
use crate::sim::machine::CrashKind;

const SECOND: Duration = Duration::from_secs(1);

fn found(nodes: usize) -> Cluster {
    let mut cluster = Cluster::with_nodes(nodes, 5530, &[]);
    cluster.world.advance(3 * SECOND);
    cluster
}

/// The strings and numbers of the replies, separated by spaces.
fn words(cluster: &mut Cluster, node: usize, commands: &str) -> String {
    let replies = cluster.ask(node, commands);
    replies.lines().filter(|line| !line.starts_with(['*', '$'])).collect::<Vec<_>>().join(" ")
}

#[test]
fn hot_keys_of_other_nodes_are_ranked_under_key_patterns() {
    for nodes in [3, 5] {
        let mut cluster = found(nodes);
        cluster.expect_ok(0, "ACL SETUSER app on >pw ~app:* +ring (+ping ~*)");
        // Any 1,024 commands in a row have at least two samples.
        cluster.ask(1, &["GET secret"; 4096].join("\n"));
        cluster.ask(2, &format!("SELECT 3\nMULTI\n{}EXEC", "GET app:1\n".repeat(1024)));
        let all = words(&mut cluster, 0, "RING HOTKEYS");
        assert!(all.starts_with("missing-nodes keys key secret database :0 "), "{all}");
        assert!(all.contains("key app:1 database :3 "), "{all}");
        assert!(!words(&mut cluster, 0, "RING HOTKEYS 1").contains("app:1"));
        let own = words(&mut cluster, 0, "AUTH app pw\nRING HOTKEYS 1\nRING SLOWLOG");
        assert!(own.contains("key app:1 ") && !own.contains("secret") && own.contains("-NOPERM"), "{own}");
        cluster.world.advance(20 * SECOND);
        assert_eq!(words(&mut cluster, 1, "RING HOTKEYS"), "missing-nodes keys");
    }
}

#[test]
fn slow_commands_of_all_nodes_are_listed_once_even_if_forwarded() {
    let mut cluster = found(5);
    cluster.expect_ok(0, "RING CONFIG SET slowlog-log-slower-than 0");
    for node in 0..5 {
        cluster.ask(node, "INCR counter");
    }
    let log = words(&mut cluster, 0, "RING SLOWLOG 128");
    assert_eq!(log.matches("command INCR counter ").count(), 5, "{log}");
    assert!((0..5).all(|node| log.contains(&format!("node {} ", node_name(node)))), "{log}");
    assert_eq!(words(&mut cluster, 0, "RING SLOWLOG 2").matches("microseconds").count(), 2);
    for line in ["RING SLOWLOG 0", "RING SLOWLOG 129", "RING HOTKEYS x", "RING HOTKEYS 1 2"] {
        assert!(cluster.ask(0, line).starts_with("-ERR"), "{line}");
    }
}

#[test]
fn dead_nodes_are_named_with_a_remedy() {
    let mut cluster = found(3);
    cluster.inject(Fault::Die(2, CrashKind::Power));
    cluster.world.advance(20 * SECOND);
    assert_eq!(words(&mut cluster, 0, "RING HOTKEYS"), format!("missing-nodes {} keys", node_name(2)));
    let ring = words(&mut cluster, 0, "RING");
    assert!(ring.contains(&format!("concern {} is down remedy start the node", node_name(2))), "{ring}");
    cluster.inject(Fault::Die(1, CrashKind::Power));
    cluster.world.advance(20 * SECOND);
    let ring = words(&mut cluster, 0, "RING");
    assert!(ring.contains("of the keys remedy start or reconnect") && !ring.contains("troubleshooting"), "{ring}");
}
