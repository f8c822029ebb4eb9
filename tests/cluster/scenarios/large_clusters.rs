//! Bounds for clusters that are too large to gossip all heartbeats. `bench/scale` runs the models with a thousand nodes.
//!
//! `ANNULUS_SCALE_NODES=100` runs the test of whole nodes with that many; `--nocapture` prints its figures.

use std::time::Duration;

use crate::sim::cluster::Cluster;
use crate::sim::faults::node_name;
use crate::sim::gossip_model::GossipModel;
use crate::sim::machine::CrashKind;
use crate::sim::ring_model::{bootstrap, candidate, imbalance, join};

const SECOND: Duration = Duration::from_secs(1);

#[test]
fn gossip_of_a_large_cluster_keeps_its_bounds() {
    let mut model = GossipModel::new(&bootstrap(64, 3, 1024), 1);
    let idle = model.idle(10 * SECOND);
    assert!(idle.bytes < 4500.0 && idle.most_bytes < 8000.0 && idle.messages < 24.0, "{idle:?}");
    let (adopted, announced) = model.change_topology();
    assert!(adopted < SECOND && announced < 5 * SECOND, "{adopted:?}, {announced:?}");
    for (node, closes_connections) in [(3, true), (6, false)] {
        let down = model.stop(&[node], closes_connections);
        assert!(down < 10 * SECOND, "{down:?}");
    }
    let (split, healed) = model.split_and_heal(5);
    assert!(split < 20 * SECOND && healed < 5 * SECOND, "{split:?}, {healed:?}");
    assert_eq!(model.false_alarms, 0);
}

#[test]
fn only_the_founder_chooses_the_number_of_partitions() {
    let mut cluster = Cluster::with_nodes(3, 3902, &[("partitions", "2048")]);
    (0..20).for_each(|number| cluster.expect_ok(0, &format!("SET key{number} value")));

    cluster.set_overrides(&[]);
    cluster.world.crash(node_name(0), CrashKind::Kill);
    cluster.world.restart(node_name(0));
    cluster.world.advance_until(60 * SECOND, |events| events.count(node_name(0), "serves") > 1);
    cluster.wait_for_all();

    cluster.set_overrides(&[("partitions", "4096")]);
    let new = cluster.join(1);
    cluster.world.advance_until(60 * SECOND, |events| events.count(node_name(new), "serves") > 0);
    cluster.wait_for_all();
    for node in [0, new] {
        assert!(cluster.ask(node, "CONFIG GET partitions").ends_with("\r\n2048\r\n"), "node {node}");
        (0..20).for_each(|number| assert_eq!(cluster.get(node, &format!("key{number}")).as_deref(), Some("value")));
    }
}

#[test]
fn node_is_down_although_its_nearest_neighbours_share_a_zone() {
    // Only one node is in the second zone, and it must agree.
    let mut topology = bootstrap(23, 1, 1024);
    topology = join(&topology, &[candidate(23, 2)]).topology;
    let mut model = GossipModel::new(&topology, 3);
    for node in [2, 12] {
        assert!(model.stop(&[node], false) < 10 * SECOND);
    }
    assert_eq!(model.false_alarms, 0);
}

#[test]
fn joins_keep_a_hundred_nodes_balanced_and_move_the_minimum() {
    let mut topology = bootstrap(90, 3, 1024);
    for numbers in [90..99, 99..100] {
        let joined = join(&topology, &numbers.map(|number| candidate(number, 3)).collect::<Vec<_>>());
        assert!(joined.moved_ratio <= 1.05 && joined.steps <= 3, "{} in {} steps", joined.moved_ratio, joined.steps);
        topology = joined.topology;
    }
    let (replicas, primaries) = imbalance(&topology);
    assert!(replicas < 0.1 && primaries < 0.1, "{replicas}, {primaries}");
    assert!(topology.encode().len() < 20_000);
    assert!(topology.members().iter().all(|member| topology.member_by_id(member.id) == Some(member)));
}

#[test]
fn broadcast_tree_reaches_each_live_member_once() {
    let topology = bootstrap(200, 3, 1024);
    let is_live = |id| topology.member_by_id(id).is_some_and(|member| member.number.0 % 7 != 1);
    let live: Vec<_> = topology.members().iter().map(|member| member.id).filter(|id| is_live(*id)).collect();
    let senders = live.iter().copied().map(Some).chain([None]);
    let sent: Vec<_> = senders.map(|from| topology.broadcast_targets(from, is_live)).collect();
    assert!(sent.iter().all(|targets| targets.len() < 50));
    let mut reached = sent.concat();
    reached.sort_unstable();
    assert_eq!(reached, live);
}

#[test]
fn whole_nodes_of_a_large_cluster_keep_their_bounds() {
    let count: usize = std::env::var("ANNULUS_SCALE_NODES").map_or(22, |count| count.parse().unwrap());
    let mut cluster = Cluster::with_nodes(count, 3901, &[("partitions", "2048")]);
    // What each node has published at its start takes longer to spread in a larger cluster.
    cluster.world.advance(SECOND * (count as u32 / 5).min(20));
    measure_idle(&mut cluster, count);
    measure_commands(&mut cluster);
    for command in ["CLUSTER SLOTS", "CLUSTER SHARDS", "CLUSTER NODES"] {
        println!("{command}: {} bytes", cluster.ask(0, command).len());
    }
    assert!(cluster.ask(1, "CONFIG GET partitions").ends_with("\r\n2048\r\n"));
    for command in ["CLUSTER SLOTS", "CLUSTER SHARDS"] {
        assert!(cluster.ask(1, command).starts_with(&format!("*{count}\r\n")), "{command} has one entry per master");
    }

    measure_join(&mut cluster);

    let all = cluster.nodes();
    let epoch = |info: &str| info.lines().find(|line| line.starts_with("cluster_epoch:")).unwrap().to_owned();
    let before = epoch(&cluster.ask(0, "INFO cluster"));
    cluster.send(count - 1, &format!("RING WEIGHT {} 101", node_name(1)));
    let adopted = time_until(&mut cluster, &all, |info| epoch(info) != before);
    println!("a new topology is everywhere after {adopted:?}");
    assert!(adopted < SECOND, "only polling would take so long: {adopted:?}");
    cluster.expect_ok(count - 2, "ACL SETUSER newcomer");
    assert!(all.iter().all(|node| cluster.ask(*node, "ACL USERS").contains("newcomer")));
    cluster.world.advance(4 * SECOND);

    // Its connections are idle, so the other replicas must notice by themselves that they have to take over.
    let victim = count / 2;
    let is_led = |cluster: &mut Cluster, key: &String| {
        let replicas = cluster.ask(0, &format!("RING KEY {key}"));
        replicas.split("name\r\n").nth(1).is_some_and(|first| first.lines().nth(1) == Some(node_name(victim)))
    };
    let key = (0..2000).map(|number| format!("counter{number}")).find(|key| is_led(&mut cluster, key)).unwrap();
    // With this seed and 22 nodes, that is the worst moment: the next replica has only just heard from it.
    cluster.world.advance(SECOND * 4 / 10);
    cluster.isolate(victim);
    let begun = cluster.world.elapsed();
    assert_eq!(cluster.ask(0, &format!("INCR {key}")), ":1\r\n");
    let failover = cluster.world.elapsed() - begun;
    let others: Vec<usize> = all.into_iter().filter(|node| *node != victim).collect();
    let line = format!("name={},state=down", node_name(victim));
    let is_only_one_down = |info: &str| {
        assert!(info.matches("state=up").count() >= count, "a false alarm: {info}");
        info.contains(&line)
    };
    let down = failover + time_until(&mut cluster, &others, is_only_one_down);
    println!("a silent node is replaced as leader after {failover:?}, and down everywhere after {down:?}");
    assert!(failover < 2 * SECOND && down < 10 * SECOND);
}

/// Checks what an idle node sends.
fn measure_idle(cluster: &mut Cluster, count: usize) {
    // Whole rounds of the range hash checks, and longer than an inbound connection of a small cluster may be silent.
    let time = 10 * SECOND;
    let read = |cluster: &Cluster| {
        let network = &cluster.world.network;
        (cluster.world.packets(), network.sent_bytes(), network.connections())
    };
    let before = read(cluster);
    cluster.world.advance(time);
    let after = read(cluster);
    let packets = (after.0 - before.0) as f64 / time.as_secs_f64();
    let bytes = (after.1 - before.1) as f64 / time.as_secs_f64();
    let nodes = count as f64;
    println!("{count} idle nodes: each sends {:.1} packets, {:.0} bytes per second", packets / nodes, bytes / nodes);
    assert!(packets / nodes < 55.0 && bytes / nodes < 6000.0);
    assert_eq!(after.2, before.2, "idle connections stay open");
}

/// Counts the packets between nodes per command. All nodes get one at the same time, so idle traffic adds little.
fn measure_commands(cluster: &mut Cluster) {
    let mut packets = |command: &dyn Fn(usize) -> String| {
        let nodes = cluster.nodes().len();
        let mut counts: [u64; 11] = std::array::from_fn(|round| {
            let before = cluster.world.packets();
            let sent: Vec<_> = (0..nodes).map(|node| cluster.send(node, &command(round * nodes + node))).collect();
            assert!(sent.iter().all(|pending| cluster.await_reply(pending).is_some_and(|it| !it.starts_with('-'))));
            // The last replica may answer after the reply.
            cluster.world.advance(Duration::from_millis(4));
            cluster.world.packets() - before
        });
        // The range hash checks of all nodes can fall into one round.
        counts.sort_unstable();
        counts[5] as f64 / nodes as f64
    };
    let of_client = packets(&|_| "PING".to_owned());
    let set = packets(&|number| format!("SET key{number} value")) - of_client;
    let get = packets(&|number| format!("GET key{number}")) - of_client;
    println!("packets between nodes: {set:.1} per SET, {get:.1} per GET");
    assert!((4.0..=14.0).contains(&set) && (2.0..=8.0).contains(&get));
}

/// Adds a node, and checks that it gets its share and that the keys stay.
fn measure_join(cluster: &mut Cluster) {
    let (begun, new) = (cluster.world.elapsed(), cluster.join(0));
    cluster.world.advance_until(10 * SECOND, |events| events.count(node_name(new), "serves") > 0);
    while !cluster.ask(0, "RING").contains("progress\r\n*0\r\n") {
        assert!(cluster.world.elapsed() < begun + 60 * SECOND, "{}", cluster.ask(0, "RING"));
        cluster.world.advance(SECOND);
    }
    println!("a join takes {:?}", cluster.world.elapsed() - begun);
    (0..100).for_each(|number| assert_eq!(cluster.get(new, &format!("key{number}")).as_deref(), Some("value")));
    cluster.wait_for_all();
}

/// Returns the time until the reply to `INFO cluster` of each of `nodes` has satisfied `is_done`.
fn time_until(cluster: &mut Cluster, nodes: &[usize], is_done: impl Fn(&str) -> bool) -> Duration {
    let (begun, mut left) = (cluster.world.elapsed(), nodes.to_vec());
    while !left.is_empty() {
        assert!(cluster.world.elapsed() < begun + 30 * SECOND, "not on {left:?}");
        cluster.world.advance(SECOND / 5);
        let pending: Vec<_> = left.iter().map(|node| (*node, cluster.send(*node, "INFO cluster"))).collect();
        left.clear();
        for (node, reply) in pending {
            left.extend((!is_done(&cluster.await_reply(&reply).unwrap())).then_some(node));
        }
    }
    cluster.world.elapsed() - begun
}
