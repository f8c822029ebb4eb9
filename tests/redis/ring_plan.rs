//! Tests of RING PLAN, which reports what would move if nodes were added, removed or reweighted.

use crate::bootstrap::{all_are_connected, start_cluster, wait_until};
use crate::server::Server;

/// Returns the integer that follows `field` in a flat reply.
fn number(reply: &str, field: &str) -> i64 {
    let rest = reply.split(&format!("\r\n{field}\r\n:")).nth(1).unwrap_or_else(|| panic!("no {field}: {reply}"));
    rest.split("\r\n").next().and_then(|number| number.parse().ok()).expect("a number")
}

#[test]
fn plan_reports_moves_and_changes_nothing() {
    let nodes = start_cluster(&[]);
    wait_until("that all are connected", || all_are_connected(&nodes));
    let mut client = nodes[0].connect();
    let text = client.line("RING NODES");
    let names: Vec<&str> = text.split("\r\nname\r\n").skip(1).filter_map(|rest| rest.split("\r\n").nth(1)).collect();
    let before = number(&client.line("RING"), "epoch");
    let added = client.line("RING PLAN ADD fourth fifth ZONE zone1");
    // With three replicas of each partition on five nodes, two fifths of the replicas move to the new nodes.
    assert!((1227..=1231).contains(&number(&added, "moving-arcs")), "{added}");
    assert!(added.contains("fourth: 0.0 % -> 60.") && added.contains("nothing was changed"), "{added}");
    let heavy = client.line(&format!("RING PLAN ADD fourth WEIGHT fourth 200 {} 50", names[0]));
    assert!(number(&heavy, "moving-arcs") > 768, "{heavy}");
    let small = client.line(&format!("RING PLAN REMOVE {}", names[0]));
    assert!(
        small.starts_with("-ERR 2 of 3 nodes would be left in data centre dc1, where the replication factor is 3"),
        "{small}"
    );
    let forced = client.line(&format!("RING PLAN REMOVE {} FORCE", names[0]));
    assert_eq!(number(&forced, "moving-arcs"), 0, "{forced}");
    assert!(forced.contains("lose their quorum until it returns"), "{forced}");
    let replaced = client.line(&format!("RING PLAN REMOVE {} ADD fourth", names[0]));
    assert_eq!(number(&replaced, "moving-arcs"), 1024, "{replaced}");
    assert_eq!(number(&client.line("RING"), "epoch"), before);
}

#[test]
fn new_cluster_has_groups_unless_it_is_spread() {
    let has_groups = |server: &Server| {
        let mut client = server.connect();
        let shown = ["RING", "CONFIG GET placement"].map(|line| client.line(line).contains("\r\n$6\r\ngroups\r\n"));
        assert_eq!(shown[0], shown[1]);
        shown[0]
    };
    assert!(has_groups(&Server::start()));
    assert!(has_groups(&Server::with(&["--upgrade-hold", "yes"])));
    let spread = Server::with(&["--placement", "spread"]);
    assert!(spread.connect().line("RING PLAN REGROUP").contains("replica sets: 1 -> 1") && !has_groups(&spread));
    assert_eq!(spread.connect().line("RING REGROUP"), "+OK\r\n");
    assert!(has_groups(&spread));
}

#[test]
fn invalid_plan_reports_the_reason() {
    let server = Server::start();
    let mut client = server.connect();
    for (line, text) in [
        ("RING PLAN REMOVE nobody", "-ERR no node is called nobody; there are "),
        ("RING PLAN WEIGHT nobody 5", "-ERR no node is called nobody; there are "),
        ("RING PLAN ADD a ADD a", "-ERR there is another node called a"),
        ("RING PLAN ADD a WEIGHT a", "-ERR the weight of a must be a number"),
        ("RING PLAN ADD a WEIGHT a 10001", "-ERR node "),
        ("RING PLAN REMOVE ADD a", "-ERR ADD, REMOVE and WEIGHT must be followed"),
        ("RING PLAN nobody 5", "-ERR RING PLAN requires"),
        ("RING PLAN", "-ERR wrong number of arguments"),
        ("RING PLAN ADD", "-ERR ADD, REMOVE and WEIGHT must be followed"),
        ("RING PLAN REGROUP now", "-ERR RING PLAN requires"),
        ("RING REGROUP now", "-ERR wrong number of arguments"),
        ("RING PLAN FORCE FORCE", "-ERR syntax error"),
    ] {
        let reply = client.line(line);
        assert!(reply.starts_with(text), "{line}: {reply}");
    }
    let help = client.line("RING HELP");
    assert!(help.contains("PLAN [ADD name ... [DC dc] [ZONE zone]]"), "{help}");
    assert!(client.line("COMMAND DOCS ring|plan").contains("nodes would move"), "it is documented");
    client.line("HELLO 3");
    let map = client.line("RING PLAN ADD a b");
    assert!(map.starts_with("%6\r\n") && map.contains("\r\nflows\r\n*"), "{map}");
}
