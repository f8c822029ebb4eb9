//! CLIENT LIST, which asks the other members for their shared connections.

use std::time::Duration;

use crate::sim::cluster::Cluster;
use crate::sim::faults::Fault;
use crate::sim::machine::PauseKind;

#[test]
fn client_list_does_not_wait_long_for_a_hung_member() {
    let mut cluster = Cluster::with_nodes(5, 5601, &[]);
    cluster.wait_for_all();
    cluster.world.advance(Duration::from_secs(3));
    cluster.inject(Fault::Pause(4, PauseKind::Process));
    let begun = cluster.world.elapsed();
    assert!(cluster.ask(0, "CLIENT LIST").contains("cmd=client|list"));
    assert!(cluster.world.elapsed() < begun + Duration::from_millis(600));
}
