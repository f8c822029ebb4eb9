//! Tests that WATCH notices a write of an absent key after a flush or tombstone collection has erased it.

use std::net::SocketAddr;
use std::time::Duration;

use annulus_base::types::Database;
use annulus_kv::coordinator::{Batch, ExecMode};
use annulus_kv::replica::{Action, Outcome};
use annulus_model::causality::Time;

use crate::sim::cluster::{Cluster, PORT};
use crate::sim::faults::{Fault, node_name};
use crate::sim::net::ip;
use crate::sim::raw_replies::ask;

const SECOND: Duration = Duration::from_secs(1);

/// Starts a client that watches `{t}written` on some connections and `{t}untouched` on others. After `pause`, it runs
/// transactions on no key, one key and two keys, the last without and with locks, and logs which of them have run.
fn start_watcher(cluster: &mut Cluster, node: usize, pause: Duration) {
    cluster.world.add_host(&format!("watcher-{node}"), move |host| async move {
        let mut streams = Vec::new();
        for key in ["{t}written", "{t}untouched"] {
            for command in
                ["PING".to_owned(), format!("EXISTS {key}"), "EXISTS other".to_owned(), "PERSIST other".to_owned()]
            {
                let mut stream = host.boot.env.net.connect(SocketAddr::new(ip(node_name(node)), PORT)).await.unwrap();
                ask(&mut *stream, &format!("WATCH {key}\r\nMULTI\r\n{command}\r\n"), 3).await.unwrap();
                streams.push(stream);
            }
        }
        tokio::time::sleep(pause).await;
        let mut outcomes = String::new();
        for mut stream in streams {
            let reply = ask(&mut *stream, "EXEC\r\n", 1).await.unwrap();
            assert!(!reply.contains("\n-"), "{reply}");
            outcomes.push_str(if reply == "*-1\r\n" { " nil" } else { " ran" });
        }
        host.log(&format!("outcomes:{outcomes}"));
    });
}

#[track_caller]
fn expect_only_written_key_aborts(cluster: &mut Cluster, node: usize) {
    let name = format!("watcher-{node}");
    let outcomes =
        |text: String| text.lines().find(|line| line.contains(&format!("{name}: outcomes:"))).map(str::to_owned);
    cluster.world.advance_until(60 * SECOND, |events| outcomes(events.text()).is_some());
    let line = outcomes(cluster.world.events.text()).unwrap();
    assert!(line.ends_with("nil nil nil nil ran ran ran ran"), "{line}");
}

#[test]
fn flushed_write_that_never_reached_the_clients_node_aborts_exec() {
    let mut cluster = Cluster::found(5210);
    cluster.world.advance(2 * SECOND);
    start_watcher(&mut cluster, 2, 20 * SECOND);
    cluster.world.advance(SECOND);
    cluster.isolate(2);
    cluster.world.advance(8 * SECOND);
    cluster.expect_ok(0, "SET {t}written 1");
    cluster.expect_ok(0, "FLUSHALL");
    cluster.inject(Fault::Heal);
    expect_only_written_key_aborts(&mut cluster, 2);
}

#[test]
fn flush_disturbs_no_other_absent_key_through_any_of_five_nodes() {
    let mut cluster = Cluster::with_nodes(5, 5211, &[]);
    cluster.world.advance(2 * SECOND);
    (0..5).for_each(|node| start_watcher(&mut cluster, node, 2 * SECOND));
    cluster.world.advance(SECOND);
    cluster.expect_ok(0, "SET {t}written 1");
    cluster.expect_ok(0, "FLUSHALL");
    (0..5).for_each(|node| expect_only_written_key_aborts(&mut cluster, node));
}

#[test]
fn collected_tombstone_aborts_exec() {
    let mut cluster = Cluster::found_with(5212, &[("purge-interval", "1s")]);
    cluster.world.advance(2 * SECOND);
    start_watcher(&mut cluster, 0, 40 * SECOND);
    cluster.world.advance(SECOND);
    assert_eq!(cluster.ask(1, "SET {t}written 1\nDEL {t}written"), "+OK\r\n:1\r\n");
    cluster.world.advance(20 * SECOND);
    // Only a compaction drops the tombstone.
    for number in 0..24 {
        let fill = "return redis.call('setrange', KEYS[1], 0, string.rep('x', 1000000))";
        assert_eq!(cluster.ask(0, &format!("EVAL \"{fill}\" 1 {{t}}{number}")), ":1000000\r\n");
    }
    expect_only_written_key_aborts(&mut cluster, 0);
    for node in 0..3 {
        let newest = cluster.world.with_coordinator(node_name(node), |coordinator| async move {
            let mut batch = Batch::default();
            batch.clear(coordinator.replica().clock().hlc_now().wall_ms());
            let key = batch.store(b"{t}written");
            batch.push(Database(0), key, Action::Fingerprint);
            coordinator.execute(ExecMode::Each, &mut batch, &[], 1).await;
            if let Outcome::Fingerprint(found) = batch.outcome(0) { Some(found.newest) } else { None }
        });
        assert_eq!(newest, Some(Time::ZERO), "the tombstone is still there");
    }
}
