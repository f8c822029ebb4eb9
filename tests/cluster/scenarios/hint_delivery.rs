//! Tests how quickly hints are delivered when an unreachable node returns.

use std::net::SocketAddr;
use std::time::Duration;

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::time::sleep;

use crate::sim::faults::{Fault, NAMES};
use crate::sim::machine::{CrashKind, PauseKind};
use crate::sim::net::ip;
use crate::sim::trio::{PORT, Trio, serve};
use crate::sim::world::{Host, World};

const SECOND: Duration = Duration::from_secs(1);
const POLL_PAUSE: Duration = Duration::from_millis(2);

/// Returns the first node's reply, which must fit into one segment.
async fn ask(host: &Host, line: &str) -> String {
    let address = SocketAddr::new(ip(NAMES[0]), PORT);
    let mut stream = host.boot.env.net.connect(address).await.unwrap();
    stream.write_all(format!("{line}\r\n").as_bytes()).await.unwrap();
    let mut answer = vec![0; 8192];
    let count = stream.read(&mut answer).await.unwrap();
    String::from_utf8_lossy(&answer[..count]).into_owned()
}

/// The value of a field of the first node's `INFO cluster`.
async fn info_field(host: &Host, name: &str) -> String {
    let info = ask(host, "INFO cluster").await;
    info.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':')).unwrap_or_default().to_owned()
}

async fn wait_for_field(host: &Host, name: &str, value: &str) {
    while info_field(host, name).await != value {
        sleep(POLL_PAUSE).await;
    }
    host.log(&format!("sees {name} {value}"));
}

/// Writes a key whenever the first node cannot reach another one, and logs when that node is reachable again and when
/// it has the key.
async fn client(host: Host) {
    sleep(SECOND).await;
    wait_for_field(&host, "cluster_nodes_unreachable", "0").await;
    for written in 1.. {
        wait_for_field(&host, "cluster_nodes_unreachable", "1").await;
        let reply = ask(&host, &format!("SET k{written} v")).await;
        assert_eq!(reply, "+OK\r\n");
        wait_for_field(&host, "hints_kept", &written.to_string()).await;
        wait_for_field(&host, "cluster_nodes_unreachable", "0").await;
        wait_for_field(&host, "hints_delivered", &written.to_string()).await;
    }
}

#[test]
fn hints_are_sent_as_soon_as_node_is_reachable() {
    let mut world = World::new(5);
    NAMES.into_iter().for_each(|name| world.add_host(name, move |host| serve(host, name)));
    world.add_host("client", client);
    let wait_for = |world: &mut World, what: &'static str, times| {
        world.advance_until(20 * SECOND, move |events| events.count("client", what) == times)
    };
    for round in 1..=4 {
        wait_for(&mut world, "unreachable 0", round);
        world.partition(NAMES[0], NAMES[2]);
        wait_for(&mut world, "hints_kept", round);
        world.advance(Duration::from_millis(300 + 70 * round as u64));
        world.heal(NAMES[0], NAMES[2]);
        wait_for(&mut world, "unreachable 0", round + 1);
        let late = wait_for(&mut world, "hints_delivered", round);
        // One round trip and a few turns of the pool; polling for it takes as long again.
        assert!(late < Duration::from_millis(30), "{late:?} in round {round}: {}", world.events.text());
    }
}

#[test]
fn refused_hint_costs_no_sibling_of_the_hints_behind_it() {
    const KEYS: usize = 50;
    let mut trio = Trio::found(6709);
    let each = |command: &str| Vec::from_iter((0..KEYS).map(|key| command.replace('@', &key.to_string()))).join("\n");
    trio.ask_at(0, "ALL", &each("MSET e@ first other 1"));
    trio.world.advance(SECOND);
    trio.inject(Fault::Die(2, CrashKind::Kill));
    trio.world.advance(3 * SECOND);
    for key in 0..KEYS {
        assert!(trio.ask(0, &format!("VSET e{key} \"\" second")).ends_with(":2\r\n"));
        assert_eq!(trio.ask(0, &format!("INCR count{key}")), ":1\r\n");
    }
    trio.world.advance(3 * SECOND);
    // Its hints arrive only after the other two have taken new ballots, and before those have compared the keys.
    trio.inject(Fault::Pause(0, PauseKind::Process));
    trio.world.advance(3 * SECOND);
    trio.inject(Fault::Start(2));
    for _ in 0..17 {
        (0..10).for_each(|key| drop(trio.send(1, &format!("INCR busy{key}"))));
        trio.world.advance(SECOND / 10);
    }
    trio.inject(Fault::GoOn(0));
    trio.world.advance(10 * SECOND);
    assert_eq!(trio.ask(0, &each("VGET e@")).matches("first").count(), KEYS);
}

#[test]
fn sibling_of_a_transaction_survives_updates_and_reproposals() {
    const KEYS: usize = 20;
    let mut trio = Trio::found(6710);
    let each = |command: &str| Vec::from_iter((0..KEYS).map(|key| command.replace('@', &key.to_string()))).join("\n");
    let kept = |trio: &mut Trio, node, level| trio.ask_at(node, level, &each("VGET e@")).matches("first").count();
    trio.inject(Fault::Die(2, CrashKind::Kill));
    trio.world.advance(3 * SECOND);
    for key in 0..KEYS {
        assert_eq!(trio.ask(0, &format!("MSET e{key} first other 1")), "+OK\r\n");
        assert!(trio.ask(0, &format!("VSET e{key} \"\" 10")).ends_with(":2\r\n"));
        assert_eq!(trio.ask(0, &format!("INCR e{key}")), ":11\r\n");
        assert_eq!(trio.ask(0, &format!("EXPIRE e{key} 1000")), ":1\r\n");
    }
    assert_eq!(kept(&mut trio, 0, "QUORUM"), KEYS);
    // The node that has missed all of that returns under new ballots.
    trio.inject(Fault::Die(0, CrashKind::Kill));
    trio.inject(Fault::Start(2));
    trio.world.advance(5 * SECOND);
    (0..KEYS).step_by(2).for_each(|key| assert_eq!(trio.ask(1, &format!("INCR e{key}")), ":12\r\n"));
    trio.inject(Fault::Start(0));
    trio.world.advance(10 * SECOND);
    for node in 0..3 {
        assert_eq!(kept(&mut trio, node, "ONE"), KEYS, "on node {node}");
        assert_eq!(trio.ask_at(node, "ALL", "GET e0\nGET e1"), "$2\r\n12\r\n$2\r\n11\r\n");
    }
}
