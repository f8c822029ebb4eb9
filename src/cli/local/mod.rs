//! `annulus local`: runs a cluster on this machine, with one process, set of ports and data directory per node.
//!
//! ```text
//! DIR/node-1/       data of the first node, which founds the cluster
//! DIR/node-1.log    its log
//! ```
//!
//! The same arguments create the cluster and restart it. With a different node count, the cluster grows or shrinks:
//! `plan.rs` decides which nodes stay, join and leave, and `resize.rs` carries that out. With `--scale` the cluster
//! chooses its own size, which `autoscale.rs` applies.
//!
//! Invariant: no node outlives this process. Each is sent a stop signal, by the kernel if this process dies first.

mod autoscale;
mod plan;
mod resize;
mod status_page;
mod tls;

use std::io::Write as _;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use annulus_env::Disk as _;
use annulus_env::os::{Child, OsDisk};
use annulus_env::tls::{Failure, FailureKind};
use annulus_node::Error;
use annulus_node::signal::{HangupAction, StopSignals};
use tokio::runtime::Builder;
use tokio::time::sleep;

use crate::client::{Access, ErrorReply};
use crate::local::plan::ResizePlan;
use crate::target::Target;

/// The maximum number of nodes in a local cluster.
pub const MAX_LOCAL_NODES: u16 = 9;

const LOCALHOST: IpAddr = IpAddr::V4(Ipv4Addr::LOCALHOST);
/// The offset of a node's peer port from its client port.
const PEER_PORT_OFFSET: u16 = 10_000;
/// The flag that makes the nodes divide the machine's memory and cores.
const SHARE_FLAG: &str = "--nodes-per-machine";
/// The default client port.
const DEFAULT_PORT: u16 = 6379;
/// How often the node processes are checked.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How long a node may take to answer a readiness probe. A starting node accepts after a second, and logs an abandoned TLS handshake.
const PROBE_TIMEOUT: Duration = Duration::from_secs(3);

/// A cluster on this machine.
#[derive(Clone, Debug)]
pub struct LocalCluster {
    /// The node count, up to [`MAX_LOCAL_NODES`]. `None` keeps the current count, or creates three nodes.
    pub nodes: Option<u16>,
    /// The minimum and maximum node count, if the cluster scales with its load.
    pub scale: Option<(u16, u16)>,
    /// The first node's client port. The other nodes use the following ports.
    pub port: u16,
    /// The directory that contains the nodes' data directories.
    pub data: PathBuf,
    /// Extra `annulus serve` flags for every node.
    pub flags: Vec<String>,
    /// The nodes' client password, as set by those flags or another source.
    pub password: String,
    /// The name by which the user invoked this program. Printed commands start with it.
    pub program: String,
}

/// A node's child process.
struct NodeProcess {
    number: u16,
    child: Child,
    has_exited: bool,
}

impl LocalCluster {
    /// Runs the cluster until SIGINT, SIGTERM or SIGHUP, or until no node is left.
    ///
    /// # Errors
    /// Fails if a node does not start. The other nodes are then stopped.
    pub fn run(&self) -> Result<ExitCode, Error> {
        self.run_with(&Access::with_password(&self.password))
    }

    /// Like [`LocalCluster::run`], but connects to the nodes with `access` instead of the password.
    ///
    /// # Errors
    /// Fails if a node does not start. The other nodes are then stopped.
    pub fn run_with(&self, access: &Access) -> Result<ExitCode, Error> {
        if cfg!(debug_assertions) {
            print_flushed("this is a debug build, not for benchmarks; build with --release\n");
        }
        let made = OsDisk.make_dir(&self.data);
        made.map_err(|source| Error::Machine { tried: "cannot create the cluster directory", source })?;
        let runtime = Builder::new_current_thread().enable_all().build();
        let runtime = runtime.map_err(|source| Error::Machine { tried: "cannot create the async runtime", source })?;
        runtime.block_on(self.run_async(access))
    }

    async fn run_async(&self, access: &Access) -> Result<ExitCode, Error> {
        // The nodes ignore SIGHUP, so this process must stop them when the terminal closes.
        let signals = StopSignals::new(HangupAction::Stop);
        let mut signals =
            signals.map_err(|source| Error::Machine { tried: "cannot install signal handlers", source })?;
        let mut running = Vec::new();
        let ready = tokio::select! {
            biased;
            _ = signals.next() => None,
            ready = self.bring_up(&mut running, access) => Some(ready),
        };
        match ready {
            None => {}
            Some(Err(error)) => {
                stop(&mut running, &mut signals).await;
                return Err(error);
            }
            Some(Ok(has_grown)) => {
                let first = running.first().map_or(1, |node| node.number);
                let page = status_page::fetch_url(self.client_address(first), access);
                let page = tokio::time::timeout(PROBE_TIMEOUT, page).await.ok().flatten();
                print_flushed(&self.banner(&running, access, page.as_deref()));
                let growth = async {
                    if has_grown {
                        self.report_growth(first, access).await;
                    }
                    std::future::pending::<()>().await;
                };
                tokio::select! {
                    biased;
                    _ = signals.next() => print_flushed("stopping all nodes; Ctrl-C again stops them at once\n"),
                    () = self.supervise(&mut running, access) => print_flushed("all nodes have exited\n"),
                    () = growth => {}
                }
            }
        }
        let all_exited = running.iter().all(|node| node.has_exited);
        self.report_manual_nodes(&running, access).await;
        stop(&mut running, &mut signals).await;
        Ok(if all_exited { ExitCode::FAILURE } else { ExitCode::SUCCESS })
    }

    /// Starts all nodes, then adds or removes nodes to reach the requested count. Returns whether any were added.
    /// `running` lists the started processes even on failure.
    async fn bring_up(&self, running: &mut Vec<NodeProcess>, access: &Access) -> Result<bool, Error> {
        let plan = ResizePlan::new(self)?;
        let (stay, go) = (plan.stay.clone(), plan.leave.clone());
        self.start(running, &plan, stay.iter().chain(&go))?;
        self.wait_until_ready(running, access).await?;
        if running.iter().any(|node| go.contains(&node.number)) {
            self.shrink(running, &plan, access).await?;
        }
        if !plan.join.is_empty() {
            self.archive_departed(&plan)?;
            self.start(running, &plan, plan.join.iter())?;
            self.wait_until_ready(running, access).await?;
        }
        Ok(!plan.join.is_empty())
    }

    fn start<'a>(
        &self,
        running: &mut Vec<NodeProcess>,
        plan: &ResizePlan,
        numbers: impl Iterator<Item = &'a u16>,
    ) -> Result<(), Error> {
        for &number in numbers {
            running.push(self.launch(number, plan)?);
        }
        Ok(())
    }

    fn launch(&self, number: u16, plan: &ResizePlan) -> Result<NodeProcess, Error> {
        let child = Child::start(&self.arguments(number, Some((std::process::id(), plan))), &self.log_path(number));
        let child = child.map_err(|source| Error::Machine { tried: "cannot start a node process", source })?;
        Ok(NodeProcess { number, child, has_exited: false })
    }

    /// Waits until all nodes serve clients.
    async fn wait_until_ready(&self, running: &mut Vec<NodeProcess>, access: &Access) -> Result<(), Error> {
        let mut waiting: Vec<u16> = running.iter().map(|node| node.number).collect();
        while !waiting.is_empty() {
            for node in running.iter_mut() {
                let Some(how) = node.child.ended().unwrap_or(None) else { continue };
                let (number, log) = (node.number, self.log_path(node.number));
                // The node may have been removed while it was down, and have just learned of it.
                node.has_exited = self.has_left(number);
                if !node.has_exited {
                    return Err(Error::LocalNode { number, how, said: last_line(&log), log });
                }
                print_flushed(&format!("node-{number} has left the cluster\n"));
                waiting.retain(|other| *other != number);
            }
            running.retain(|node| !node.has_exited);
            for number in std::mem::take(&mut waiting) {
                if !is_serving(self.client_address(number), access).await? {
                    waiting.push(number);
                }
            }
            sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    async fn supervise(&self, running: &mut Vec<NodeProcess>, access: &Access) {
        match self.scale {
            Some(_) => self.autoscale(running, access).await,
            None => self.watch(running).await,
        }
    }

    /// Reports each node that exits, until all have exited.
    async fn watch(&self, running: &mut [NodeProcess]) {
        while running.iter().any(|node| !node.has_exited) {
            for node in running.iter_mut().filter(|node| !node.has_exited) {
                let Ok(Some(how)) = node.child.ended() else { continue };
                node.has_exited = true;
                let (number, command) = (node.number, self.command(node.number));
                if self.has_left(number) {
                    print_flushed(&format!("node-{number} has left the cluster\n"));
                    continue;
                }
                print_flushed(&format!("node-{number} exited ({how}); restart it with\n  {command}\n"));
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Reports the nodes that will keep running because they exited and were restarted by hand.
    async fn report_manual_nodes(&self, running: &[NodeProcess], access: &Access) {
        for node in running.iter().filter(|node| node.has_exited) {
            let address = self.client_address(node.number);
            if is_serving(address, access).await.unwrap_or(true) {
                let number = node.number;
                print_flushed(&format!(
                    "node-{number} at {address} was started manually and is still running: stop it separately\n"
                ));
            }
        }
    }

    fn banner(&self, running: &[NodeProcess], access: &Access, page: Option<&str>) -> String {
        let tls = tls::client_flags(access);
        let mut text =
            format!("a cluster of {} nodes is ready; data and logs in {}\n", running.len(), self.data.display());
        for NodeProcess { number, .. } in running {
            text.push_str(&format!("  node-{number}  redis-cli -p {}{tls}\n", self.client_address(*number).port()));
        }
        let first = self.client_address(running.first().map_or(1, |node| node.number));
        let at = if first.port() == DEFAULT_PORT { String::new() } else { format!(" --at {first}") };
        text.extend(page.map(|address| format!("status page: {address}\n")));
        if let Some((min, max)) = self.scale {
            text.push_str(&format!("it autoscales between {min} and {max} nodes; to see its decisions:\n"));
            text.push_str(&format!("  redis-cli -p {}{tls} RING SCALE\n", first.port()));
        }
        text + &format!("Ctrl-C stops all nodes; to see their status:\n  {} status{at}{tls}\n", self.program)
    }

    /// Returns the command line for starting a node by hand.
    fn command(&self, number: u16) -> String {
        let words = self.arguments(number, None);
        let words =
            words.iter().map(|word| if word.contains([' ', '\'']) { format!("{word:?}") } else { word.clone() });
        format!("{} {}", self.program, words.collect::<Vec<_>>().join(" "))
    }

    /// Returns a node's arguments. `parent` is the supervising process and its plan, or `None` for a manual start.
    fn arguments(&self, number: u16, parent: Option<(u32, &ResizePlan)>) -> Vec<String> {
        let clients = format!("localhost:{}", self.client_address(number).port());
        let data = self.node_data(number).display().to_string();
        let mut words = vec!["serve".to_owned(), "--listen".into(), clients, "--data".into(), data];
        words.extend(["--name".to_owned(), format!("node-{number}")]);
        if let Some((parent, plan)) = parent {
            words.extend(["--parent".to_owned(), parent.to_string()]);
            let others: Vec<String> = plan
                .seeds_for(number)
                .map(|other| {
                    SocketAddr::new(LOCALHOST, self.client_address(other).port() + PEER_PORT_OFFSET).to_string()
                })
                .collect();
            if !others.is_empty() {
                words.extend(["--join".to_owned(), others.join(",")]);
            } else if !plan.is_founded {
                words.extend(["--found".to_owned(), plan.stay.len().to_string()]);
            }
        }
        if !self.has_flag(SHARE_FLAG) {
            words.extend([SHARE_FLAG.to_owned(), self.max_nodes().to_string()]);
        }
        words.extend(self.scaling_flags());
        words.extend(tls::node_flags(&self.flags, number));
        words
    }

    /// Returns whether the user has passed this flag for the nodes.
    fn has_flag(&self, name: &str) -> bool {
        self.flags.iter().any(|flag| flag.split('=').next() == Some(name))
    }

    fn client_address(&self, number: u16) -> SocketAddr {
        SocketAddr::new(LOCALHOST, self.port + number - 1)
    }

    fn node_data(&self, number: u16) -> PathBuf {
        self.data.join(format!("node-{number}"))
    }

    fn log_path(&self, number: u16) -> PathBuf {
        self.data.join(format!("node-{number}.log"))
    }
}

/// Stops all nodes and waits for them to exit. A further signal stops them at once.
async fn stop(running: &mut [NodeProcess], signals: &mut StopSignals) {
    running.iter_mut().for_each(|node| node.child.stop());
    while running.iter_mut().any(|node| matches!(node.child.ended(), Ok(None))) {
        tokio::select! {
            biased;
            _ = signals.next() => running.iter_mut().for_each(|node| node.child.stop()),
            () = sleep(POLL_INTERVAL) => {}
        }
    }
}

/// Returns whether a node answers clients, even if only to require authentication. Fails if a certificate is refused, because
/// waiting would not help.
async fn is_serving(address: SocketAddr, access: &Access) -> Result<bool, Error> {
    let anonymous = Access { tls: access.tls.clone(), ..Access::default() };
    let probe = async { Target::any_node(&anonymous).connect(&address.to_string()).await?.call(&["PING"]).await };
    match tokio::time::timeout(PROBE_TIMEOUT, probe).await {
        Ok(Ok(_)) => Ok(true),
        Ok(Err(source)) => match Failure::inside(&source).map(|failure| failure.kind) {
            Some(FailureKind::Certificate | FailureKind::Rejected) => {
                Err(Error::Machine { tried: "cannot connect to the nodes; check --cacert, --cert and --key", source })
            }
            _ => Ok(ErrorReply::is_from_serving_node(&source)),
        },
        Err(_) => Ok(false),
    }
}

/// Returns the last line of a log, which explains why its node exited.
fn last_line(log: &std::path::Path) -> String {
    let read = || {
        let file = OsDisk.open(log, annulus_env::OpenMode::Read)?;
        let length = file.len()?.min(4096);
        let mut bytes = vec![0; length as usize];
        file.read_at(&mut bytes, file.len()? - length)?;
        std::io::Result::Ok(String::from_utf8_lossy(&bytes).into_owned())
    };
    let text = read().unwrap_or_default();
    text.lines().last().unwrap_or_default().to_owned()
}

fn print_flushed(text: &str) {
    // Ignore errors: the nodes keep serving even if standard output is closed.
    let mut out = std::io::stdout().lock();
    drop(out.write_all(text.as_bytes()).and_then(|()| out.flush()));
}

#[cfg(test)]
mod tests {
    use super::LocalCluster;
    use crate::Access;
    use crate::local::plan::ResizePlan;

    #[test]
    fn printed_command_starts_a_single_node() {
        let cluster = LocalCluster {
            nodes: None,
            scale: None,
            port: 6379,
            data: "my data".into(),
            flags: vec!["--durability".into(), "none".into()],
            password: String::new(),
            program: "target/release/annulus".into(),
        };
        assert_eq!(
            cluster.command(2),
            "target/release/annulus serve --listen localhost:6380 --data \"my data/node-2\" --name node-2 \
             --nodes-per-machine 3 --durability none"
        );
        assert!(cluster.banner(&[], &Access::default(), None).ends_with("\n  target/release/annulus status\n"));
        let elsewhere = LocalCluster { port: 7000, ..cluster.clone() };
        assert!(elsewhere.banner(&[], &Access::default(), None).ends_with("annulus status --at 127.0.0.1:7000\n"));
        let new = ResizePlan { stay: vec![1, 2, 3], ..ResizePlan::default() };
        let first = cluster.arguments(1, Some((7, &new))).join(" ");
        assert!(first.contains("--parent 7 --found 3"), "{first}");
        assert!(cluster.arguments(3, Some((7, &new))).join(" ").contains("--join 127.0.0.1:16379 "));
        let grown = ResizePlan { join: vec![4], is_founded: true, ..new };
        let fourth = cluster.arguments(4, Some((7, &grown))).join(" ");
        assert!(fourth.contains("--join 127.0.0.1:16379,127.0.0.1:16380,127.0.0.1:16381 "), "{fourth}");
        assert!(cluster.arguments(1, Some((7, &grown))).join(" ").contains("--join 127.0.0.1:16380,127.0.0.1:16381 "));
        let flags = vec!["--autoscale=advise".to_owned()];
        let scaled = LocalCluster { scale: Some((3, 5)), flags, ..cluster }.arguments(1, None).join(" ");
        assert!(scaled.contains("--nodes-per-machine 5 "), "{scaled}");
        assert!(scaled.contains("--autoscale-min 3 --autoscale-max 5 --autoscale-cpu-percent "), "{scaled}");
        assert_eq!(scaled.matches("--autoscale ").count(), 0, "somebody has chosen: {scaled}");
    }
}
