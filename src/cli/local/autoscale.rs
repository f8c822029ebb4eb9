//! Autoscaling of a local cluster: starts nodes when the cluster wants more, restarts crashed nodes, and forgets those
//! that have left.

use std::collections::BTreeMap;
use std::time::Duration;

use annulus_env::os;
use annulus_node::Error;
use tokio::time::{Instant, sleep};

use crate::client::Access;
use crate::local::plan::ResizePlan;
use crate::local::{LocalCluster, MAX_LOCAL_NODES, NodeProcess, POLL_INTERVAL, print_flushed};
use crate::scale_target::ScaleTarget;
use crate::target::Target;

/// How often the desired node count is polled.
const TARGET_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The initial and maximum delay before a crashed node is restarted. The delay doubles after each crash.
const RESTART_DELAY: Duration = Duration::from_secs(1);
const MAX_RESTART_DELAY: Duration = Duration::from_secs(60);

/// State kept between polls.
struct AutoscaleState {
    /// For each node, the number of crashes and the time of the next restart.
    crashes: BTreeMap<u16, (u32, Instant)>,
    last_poll: Instant,
    /// The desired node count at the last poll.
    wanted: u32,
    /// Scaling decisions that have been printed.
    printed: Vec<(u64, String)>,
}

impl LocalCluster {
    /// Returns the autoscaling flags that the user has not set. Each node gets an equal share of this machine's CPU.
    pub(super) fn scaling_flags(&self) -> Vec<String> {
        let Some((min, max)) = self.scale else { return Vec::new() };
        let percent = (os::cores() * 100.0 / f64::from(max)).round().max(1.0);
        let flags = [
            ("--autoscale", "on".to_owned()),
            ("--autoscale-min", min.to_string()),
            ("--autoscale-max", max.to_string()),
            ("--autoscale-cpu-percent", percent.to_string()),
        ];
        let flags = flags.into_iter().filter(|(name, _)| !self.has_flag(name));
        flags.flat_map(|(name, value)| [name.to_owned(), value]).collect()
    }

    /// Keeps as many nodes running as the cluster wants, until none is left.
    pub(super) async fn autoscale(&self, running: &mut Vec<NodeProcess>, access: &Access) {
        let now = Instant::now();
        let mut state = AutoscaleState { crashes: BTreeMap::new(), last_poll: now, wanted: 0, printed: Vec::new() };
        while !running.is_empty() {
            self.restart_exited(running, &mut state);
            if state.last_poll.elapsed() >= TARGET_POLL_INTERVAL {
                state.last_poll = Instant::now();
                self.apply_target(running, &mut state, access).await;
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Forgets the nodes that have left, and restarts the others that have exited.
    fn restart_exited(&self, running: &mut Vec<NodeProcess>, state: &mut AutoscaleState) {
        let plan = current_plan(running);
        running.retain_mut(|node| {
            let number = node.number;
            if node.has_exited {
                let is_due = state.crashes.get(&number).is_none_or(|(_, due)| Instant::now() >= *due);
                match is_due.then(|| self.launch(number, &plan)) {
                    Some(Ok(again)) => *node = again,
                    Some(Err(error)) => print_flushed(&format!("{error}\n")),
                    None => {}
                }
                return true;
            }
            let Ok(Some(how)) = node.child.ended() else { return true };
            if self.has_left(number) {
                print_flushed(&format!("node-{number} has left the cluster\n"));
                return false;
            }
            node.has_exited = true;
            let times = state.crashes.get(&number).map_or(0, |(times, _)| *times);
            let pause = (RESTART_DELAY * 2_u32.pow(times.min(6))).min(MAX_RESTART_DELAY);
            state.crashes.insert(number, (times + 1, Instant::now() + pause));
            print_flushed(&format!("node-{number} exited ({how}); restarting it\n"));
            true
        });
    }

    /// Prints the cluster's scaling decisions and starts the nodes that it wants. A count must be seen twice in a row,
    /// because a new one may still be changing.
    async fn apply_target(&self, running: &mut Vec<NodeProcess>, state: &mut AutoscaleState, access: &Access) {
        let mut found = None;
        for node in running.iter().filter(|node| !node.has_exited) {
            let Ok(own) = Target::node_of(&self.node_data(node.number), access) else { continue };
            let target = ScaleTarget::fetch(&self.client_address(node.number).to_string(), &own).await;
            found = target.ok().filter(|target| !target.mode.is_empty());
            if found.is_some() {
                break;
            }
        }
        let Some(target) = found else { return };
        let unprinted = target.decisions.iter().filter(|decision| !state.printed.contains(decision));
        unprinted.for_each(|(_, says)| print_flushed(&format!("{says}\n")));
        state.printed = target.decisions;
        let wanted = target.dcs.values().map(|(wanted, _)| *wanted).sum();
        let is_stable = std::mem::replace(&mut state.wanted, wanted) == wanted;
        if is_stable && target.mode == "on" && wanted as usize > running.len() {
            let more = wanted as usize - running.len();
            if let Err(error) = self.add_nodes(running, more) {
                print_flushed(&format!("{error}\n"));
            }
        }
    }

    /// Starts `more` new nodes.
    fn add_nodes(&self, running: &mut Vec<NodeProcess>, more: usize) -> Result<(), Error> {
        let is_free = |number: &u16| running.iter().all(|node| node.number != *number) && !self.is_member(*number);
        let come: Vec<u16> = (1..=MAX_LOCAL_NODES).filter(is_free).take(more).collect();
        let plan = ResizePlan { join: come, ..current_plan(running) };
        self.archive_departed(&plan)?;
        for number in &plan.join {
            running.push(self.launch(*number, &plan)?);
            print_flushed(&format!("node-{number} started: redis-cli -p {}\n", self.client_address(*number).port()));
        }
        Ok(())
    }
}

fn current_plan(running: &[NodeProcess]) -> ResizePlan {
    ResizePlan { stay: running.iter().map(|node| node.number).collect(), is_founded: true, ..ResizePlan::default() }
}
