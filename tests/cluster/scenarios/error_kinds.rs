//! Tests that a blocked client's node tells the errors of other nodes apart.

use crate::scenarios::key_locks_cluster::{SECOND, preference_list};
use crate::sim::cluster::{Cluster, Overrides};
use crate::sim::cluster_shape::SETTLE_TIME;
use crate::sim::faults::{Fault, node_name};

const SETTINGS: Overrides = &[("reactors", "4")];
const READ_GROUP: &str = "XREADGROUP GROUP g c BLOCK 0 STREAMS k >";

fn on_each_size(check: impl Fn(&mut Cluster)) {
    for nodes in [3, 5] {
        let mut cluster = Cluster::with_nodes(nodes, 6790, SETTINGS);
        cluster.world.advance(SETTLE_TIME);
        check(&mut cluster);
    }
}

#[test]
fn blocked_consumer_learns_why_it_is_released() {
    on_each_size(|cluster| {
        for node in cluster.nodes() {
            for (command, expected) in [
                ("XADD k 2-0 f v", "*1\r\n*2\r\n$1\r\nk\r\n*1\r\n*2\r\n$3\r\n2-0\r\n"),
                ("XGROUP DESTROY k g", "-NOGROUP the consumer group this client was blocked on"),
                ("DEL k", "-UNBLOCKED the stream key no longer exists"),
                ("SET k v", "-UNBLOCKED the stream key no longer exists"),
            ] {
                cluster.ask(node, "DEL k");
                assert!(cluster.ask(node, READ_GROUP).starts_with("-NOGROUP No such key"));
                cluster.expect_ok(node, "XGROUP CREATE k g $ MKSTREAM");
                // The last ID is then beyond the group's, with no entry to deliver.
                cluster.ask(node, "XADD k 1-0 f v");
                assert_eq!(cluster.ask(node, "XDEL k 1-0"), ":1\r\n");
                let blocked = cluster.send(node, READ_GROUP);
                cluster.world.advance(SECOND / 2);
                assert!(!blocked.is_finished());
                cluster.ask(0, command);
                let reply = cluster.await_reply(&blocked).unwrap();
                assert!(reply.starts_with(expected), "{command}, blocked on {node}: {reply}");
            }
        }
    });
}

#[test]
fn blocked_client_outlasts_a_timeout_without_effect() {
    on_each_size(|cluster| {
        let [executor, _, origin] = preference_list(cluster, "k");
        let blocked = cluster.send(origin, "BLPOP k 0");
        cluster.world.advance(SECOND);
        cluster.world.machine(node_name(executor)).cpu().set_script_time(4 * SECOND);
        // The push wakes the client, whose pop arrives only after the script has locked the key.
        cluster.suppress_health_reports();
        cluster.inject(Fault::Delay(executor, origin, 60));
        assert_eq!(cluster.ask(executor, "RPUSH k first"), ":1\r\n");
        let script = "EVAL \"for i = 1, 400000 do end return redis.call('rpush', KEYS[1], 'second')\" 1 k";
        let script = cluster.send(executor, script);
        cluster.world.advance(3 * SECOND);
        assert!(!blocked.is_finished(), "{:?}", cluster.await_reply(&blocked));
        assert_eq!(cluster.await_reply(&script).unwrap(), ":2\r\n");
        assert_eq!(cluster.await_reply(&blocked).unwrap(), "*2\r\n$1\r\nk\r\n$5\r\nfirst\r\n");
        assert_eq!(cluster.ask(executor, "LLEN k"), ":1\r\n");
    });
}
