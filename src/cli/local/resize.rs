//! Shrinks a local cluster, and reports progress while it shrinks or grows.

use std::time::Duration;

use annulus_node::Error;
use tokio::time::sleep;

use crate::client::Access;
use crate::leave::Decommission;
use crate::local::plan::ResizePlan;
use crate::local::{LocalCluster, NodeProcess, POLL_INTERVAL, print_flushed};
use crate::status::fetch_status;
use crate::target::Target;

/// How often the progress of joining nodes is printed.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(2);

impl LocalCluster {
    /// Decommissions the surplus nodes and waits until they have exited.
    pub(super) async fn shrink(
        &self,
        running: &mut Vec<NodeProcess>,
        plan: &ResizePlan,
        access: &Access,
    ) -> Result<(), Error> {
        let names: Vec<String> = plan.leave.iter().map(|number| format!("node-{number}")).collect();
        let (leave, left) = (if names.len() == 1 { "leaves" } else { "leave" }, plan.stay.len());
        print_flushed(&format!("{} {leave}; {left} will remain\n", names.join(", ")));
        let asked = plan.stay.first().copied().unwrap_or(1);
        let address = self.client_address(asked).to_string();
        // Another local cluster on these ports has the same node names.
        let target = Target::node_of(&self.node_data(asked), access)?;
        // An explicit node count overrides the replication factor, so force the removal.
        let decommission = Decommission { place: address, password: String::new(), nodes: names, is_forced: true };
        decommission.run_async(&target, None, &mut |line| print_flushed(&format!("  {line}\n"))).await?;
        while running.iter_mut().any(|node| plan.leave.contains(&node.number) && matches!(node.child.ended(), Ok(None)))
        {
            sleep(POLL_INTERVAL).await;
        }
        running.retain(|node| !plan.leave.contains(&node.number));
        Ok(())
    }

    /// Prints the progress of joining nodes until rebalancing has finished.
    pub(super) async fn report_growth(&self, asked: u16, access: &Access) {
        let address = self.client_address(asked).to_string();
        let target = Target::any_node(access);
        let (mut printed, mut has_begun) = (Vec::new(), false);
        loop {
            if let Ok(status) = fetch_status(&address, &target).await {
                let progress = status.progress();
                if progress.is_empty() && has_begun {
                    return print_flushed("rebalancing complete\n");
                }
                progress
                    .iter()
                    .filter(|line| !printed.contains(*line))
                    .for_each(|line| print_flushed(&format!("  {line}\n")));
                has_begun |= !progress.is_empty();
                printed = progress;
            }
            sleep(PROGRESS_INTERVAL).await;
        }
    }
}
