//! Each node tells of each arc up to when its copies are known to be alike.

use std::time::Duration;

use crate::cluster::Cluster;
use crate::faults::Fault;
use crate::machine::Death;

const SECOND: Duration = Duration::from_secs(1);

fn synced(cluster: &mut Cluster, node: usize, command: &str) -> Option<u64> {
    let told = cluster.ask(node, command);
    let value = told.lines().skip_while(|line| *line != "synced-as-of").nth(1).unwrap_or_else(|| panic!("{told}"));
    value.strip_prefix(':').map(|ms| ms.parse().unwrap())
}

#[test]
fn a_member_that_is_away_holds_back_its_own_arcs_alone() {
    let mut cluster = Cluster::of(4, 970, &[]);
    cluster.world.pass(25 * SECOND);
    let commands: Vec<String> = (0..20).map(|key| format!("RING KEY k{key}")).collect();
    let mut of_all = |command: &String| [0, 1, 2, 3].map(|node| synced(&mut cluster, node, command));
    let before: Vec<_> = commands.iter().map(&mut of_all).collect();
    assert!(before.iter().all(|told| told.iter().filter(|ms| **ms > Some(0)).count() == 3), "{before:?}");
    // None is more than a round old.
    let dead_ms = before.iter().flatten().max().unwrap().unwrap() + 15_000;
    cluster.strike(Fault::Die(3, Death::Kill));
    cluster.world.pass(30 * SECOND);
    for node in 0..3 {
        for (command, before) in commands.iter().zip(&before) {
            let goes_on = synced(&mut cluster, node, command).map(|ms| ms > dead_ms);
            assert_eq!(goes_on, before[node].map(|_| before[3].is_none()), "{command} at {node}");
        }
        assert!(synced(&mut cluster, node, "RING").is_some_and(|ms| (1..dead_ms).contains(&ms)));
    }
}
