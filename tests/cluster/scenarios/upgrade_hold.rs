//! Tests of when the protocol level rises. A cluster that is founded with `upgrade-hold` is in the same state as one that
//! has been upgraded from the last release with it.

use std::time::Duration;

use crate::sim::cluster::Cluster;
use crate::sim::faults::{Fault, node_name};
use crate::sim::machine::CrashKind;

const HOLD: &[(&str, &str)] = &[("upgrade-hold", "yes")];
const HELD: u8 = 3;
const LATEST: u8 = 4;
const NEWER_COMMANDS: &str = "MSETEX 2 a 1 b 2 EX 900,INCREX n,XDELEX s IDS 1 1,XACKDEL s g IDS 1 1,ZRANK z m WITHSCORE,\
                              HSCAN h 0 NOVALUES,XREAD STREAMS s +,CLUSTER SLOT-STATS SLOTSRANGE 0 9";
const GOSSIP_TIME: Duration = Duration::from_secs(5);

#[track_caller]
pub(super) fn expect_level(cluster: &mut Cluster, nodes: &[usize], level: u8) {
    for node in nodes {
        let info = cluster.ask(*node, "INFO cluster");
        assert!(info.contains(&format!("cluster_protocol_level:{level}\r")), "{}: {info}", node_name(*node));
    }
}

fn restart(cluster: &mut Cluster, node: usize) {
    cluster.inject(Fault::Die(node, CrashKind::Kill));
    cluster.inject(Fault::Start(node));
    cluster.world.advance(GOSSIP_TIME);
}

fn settle(cluster: &mut Cluster) {
    cluster.wait_for_all();
    cluster.world.advance(GOSSIP_TIME);
}

#[test]
fn new_cluster_has_the_latest_level_which_a_later_hold_does_not_lower() {
    let mut cluster = Cluster::with_nodes(3, 5101, &[]);
    expect_level(&mut cluster, &[0], LATEST);
    cluster.set_overrides(HOLD);
    cluster.join(0);
    settle(&mut cluster);
    restart(&mut cluster, 0);
    expect_level(&mut cluster, &[0, 1, 2, 3], LATEST);
}

#[test]
fn one_member_holds_the_level_through_restarts_and_joins() {
    let mut cluster = Cluster::with_nodes(3, 5102, HOLD);
    cluster.set_overrides(&[]);
    restart(&mut cluster, 0);
    cluster.join(0);
    settle(&mut cluster);
    restart(&mut cluster, 1);
    expect_level(&mut cluster, &[0, 1, 2, 3], HELD);
    assert!(cluster.ask(3, "RING").contains(&format!("by upgrade-hold on: {}\r", node_name(2))));
    restart(&mut cluster, 2);
    settle(&mut cluster);
    expect_level(&mut cluster, &[0, 1, 2, 3], LATEST);
}

#[test]
fn consumers_have_an_active_time_while_the_upgrade_is_held() {
    let mut cluster = Cluster::with_nodes(5, 5106, HOLD);
    settle(&mut cluster);
    // The second stream is stored in chunks.
    for (key, bytes) in [("small", 1), ("large", 20_000)] {
        cluster.ask(0, &format!("XADD {key} 1 f {}\nXGROUP CREATE {key} g 0", "v".repeat(bytes)));
        let mut times_after = |node: usize, line: String| {
            cluster.world.advance(Duration::from_secs(1));
            cluster.ask(node, &line);
            let reply = cluster.ask(4 - node, &format!("XINFO STREAM {key} FULL"));
            ["seen-time", "active-time"]
                .map(|name| reply.lines().skip_while(|line| *line != name).nth(1).unwrap()[1..].parse::<i64>().unwrap())
        };
        let read = |id: &str| format!("XREADGROUP GROUP g c STREAMS {key} {id}");
        assert_eq!(times_after(0, format!("XGROUP CREATECONSUMER {key} g c"))[1], -1);
        let [delivered, active] = times_after(1, read(">"));
        assert_eq!(active, delivered);
        assert_eq!(times_after(2, read(">")), [delivered; 2], "an empty poll writes nothing");
        let [seen, active] = times_after(3, read("0"));
        assert!(seen > delivered && active == delivered, "{seen} {active} {delivered}");
        assert!(times_after(4, format!("XCLAIM {key} g c 0 1 JUSTID"))[1] > seen);
    }
}

#[test]
fn no_command_is_refused_while_the_upgrade_is_held() {
    let mut cluster = Cluster::with_nodes(3, 5108, HOLD);
    settle(&mut cluster);
    expect_level(&mut cluster, &[0, 1, 2], HELD);
    for node in 0..3 {
        assert!(cluster.ask(node, "INFO server").contains("redis_version:7.4.0"));
        for line in NEWER_COMMANDS.split(',') {
            let reply = cluster.ask(node, line);
            assert!(!reply.starts_with('-'), "{line}: {reply}");
        }
    }
}

/// Gossip still has that member's offer, but it may come back with the older release.
#[test]
fn level_does_not_rise_while_a_member_is_down() {
    let mut cluster = Cluster::with_nodes(3, 5103, HOLD);
    cluster.set_overrides(&[]);
    restart(&mut cluster, 0);
    restart(&mut cluster, 1);
    cluster.inject(Fault::Die(0, CrashKind::Kill));
    cluster.world.advance(2 * GOSSIP_TIME);
    restart(&mut cluster, 2);
    let reply = cluster.ask(1, "RING FINALIZE");
    assert!(reply.starts_with("-UNAVAILABLE") && reply.contains(&format!("reported: {};", node_name(0))), "{reply}");
    expect_level(&mut cluster, &[1, 2], HELD);
    cluster.inject(Fault::Start(0));
    settle(&mut cluster);
    expect_level(&mut cluster, &[0, 1, 2], LATEST);
}

#[test]
fn finalized_level_survives_a_power_failure_of_all_nodes() {
    let mut cluster = Cluster::with_nodes(3, 5104, HOLD);
    settle(&mut cluster);
    expect_level(&mut cluster, &[0, 1, 2], HELD);
    cluster.expect_ok(1, "RING FINALIZE");
    (0..3).for_each(|node| cluster.inject(Fault::Die(node, CrashKind::Power)));
    cluster.inject(Fault::Start(2));
    cluster.world.advance(GOSSIP_TIME);
    expect_level(&mut cluster, &[2], LATEST);
    cluster.expect_ok(2, "RING FINALIZE");
}
