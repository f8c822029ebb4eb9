//! Tests of requests that are dropped while a thread works for them, because their sender has died.

use rustix::process::Signal;

use crate::bootstrap::{all_are_connected, wait_until};
use crate::cluster_transactions::{eval, send_eval, three_nodes};

#[test]
fn runaway_script_ends_when_its_callers_node_dies() {
    const FLAGS: &[&str] = &["--busy-reply-threshold", "100"];
    const DELETE: &str = "return redis.call('del','a','b')";
    let mut nodes = three_nodes(FLAGS);
    // Two of the three forward the script.
    for origin in 0..nodes.len() {
        let mut runaway = nodes[origin].connect();
        let other = (origin + 1) % nodes.len();
        send_eval(&mut runaway, "redis.call('mset','a',1,'b',1) while true do end");
        wait_until("that the script is overdue", || eval(&mut nodes[other].connect(), DELETE).starts_with("-BUSY "));
        nodes[origin].signal(Signal::KILL);
        nodes[origin].wait_until_it_ends();
        wait_until("that its keys are unlocked and unchanged", || {
            eval(&mut nodes[other].connect(), DELETE) == ":0\r\n"
        });
        nodes[other].connect().check(&[("SCRIPT KILL", "-NOTBUSY No scripts in execution right now.\r\n")]);
        nodes[origin].start_again(FLAGS);
        wait_until("that all are connected", || all_are_connected(&nodes));
        wait_until("that the node runs scripts", || eval(&mut nodes[origin].connect(), DELETE) == ":0\r\n");
    }
}
