//! `annulus leave`: decommissions nodes, prints progress, and exits when other members store their data.
//!
//! The command connects as an ordinary client, so the node may be on another machine. The remaining members confirm
//! that the node has left. Only the node itself knows whether it has handed over its data.

use std::collections::BTreeSet;
use std::io;
use std::path::Path;
use std::time::Duration;

use annulus_env::os::OsDisk;
use annulus_kv::ledger::Ledger;
use annulus_model::ring::Topology;
use annulus_node::Error;
use tokio::runtime::Builder;
use tokio::time::{Instant, sleep, timeout};

use crate::client::{Access, ErrorReply};
use crate::status::{ClusterStatus, fetch_status};
use crate::target::Target;

const REPLY_TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// How long all nodes may be unreachable before the command gives up. A restarting node is back by then.
const UNREACHABLE_TIMEOUT: Duration = Duration::from_secs(60);

/// A request to decommission nodes.
#[derive(Clone, Debug)]
pub struct Decommission {
    /// The client address of any node in the cluster (`HOST:PORT`).
    pub place: String,
    /// The client password, or empty if there is none.
    pub password: String,
    /// The names of the nodes to remove. If empty, the contacted node leaves.
    pub nodes: Vec<String>,
    /// Whether the cluster may shrink below the replication factor.
    pub is_forced: bool,
}

impl Decommission {
    /// Returns the client address of the node whose data directory is `dir`. Another node may have that address by now, which
    /// [`Decommission::run_on_data`] checks.
    ///
    /// # Errors
    /// Fails if the directory belongs to no node, or the node has already left its cluster.
    pub fn place_of(dir: &Path) -> Result<String, Error> {
        if !Ledger::exists(&OsDisk, dir)? {
            return Err(Error::NoData { path: dir.to_owned(), holds: "has no ledger".to_owned() });
        }
        let facts = Ledger::peek(&OsDisk, dir)?;
        let known = facts.topology.as_ref().map(|value| Topology::decode(&value.bytes)).transpose();
        let topology = known.map_err(annulus_kv::topology::Error::from)?;
        match topology.as_ref().and_then(|topology| topology.member_by_id(facts.node_id)) {
            Some(member) => Ok(member.clients.to_string()),
            None => Err(Error::for_former_member(&OsDisk, dir)),
        }
    }

    /// Removes the nodes and waits until they have left. Reports progress to the callback, one line at a time.
    ///
    /// # Errors
    /// Fails if the nodes cannot leave, or if no node reports progress any more.
    pub fn run(&self, report: &mut dyn FnMut(&str)) -> Result<(), Error> {
        self.run_with(&Access::with_password(&self.password), report)
    }

    /// Like [`Decommission::run`], but connects with `access` instead of the password.
    ///
    /// # Errors
    /// Fails if the nodes cannot leave, or if no node reports progress any more.
    pub fn run_with(&self, access: &Access, report: &mut dyn FnMut(&str)) -> Result<(), Error> {
        self.run_on(&Target::first_cluster(access), report)
    }

    /// Like [`Decommission::run_with`], for the node whose data directory is `dir`.
    ///
    /// # Errors
    /// Also fails, without removing any node, if another node has the address that is recorded in `dir`.
    pub fn run_on_data(
        dir: &Path,
        is_forced: bool,
        access: &Access,
        report: &mut dyn FnMut(&str),
    ) -> Result<(), Error> {
        let place = Decommission::place_of(dir)?;
        let decommission = Decommission { place, password: String::new(), nodes: Vec::new(), is_forced };
        decommission.run_on(&Target::node_of(dir, access)?, report)
    }

    fn run_on(&self, target: &Target, report: &mut dyn FnMut(&str)) -> Result<(), Error> {
        let failed = |source| Error::Machine { tried: "cannot query the cluster", source };
        let runtime = Builder::new_current_thread().enable_all().build().map_err(failed)?;
        runtime.block_on(self.run_async(target, report))
    }

    /// Implements [`Decommission::run`] on an existing runtime.
    pub(crate) async fn run_async(&self, target: &Target, report: &mut dyn FnMut(&str)) -> Result<(), Error> {
        let refused = |source| Error::Machine { tried: "cannot decommission", source };
        let first = status_in_time(&self.place, target).await.map_err(refused)?;
        let members: Vec<String> = first.node_values("name").collect();
        let mut leavers =
            if self.nodes.is_empty() { vec![own_name(&first).map_err(refused)?] } else { self.nodes.clone() };
        // A node may have been removed already.
        leavers.retain(|name| members.contains(name));
        if leavers.is_empty() {
            return Ok(());
        }
        let is_leaver = |name: &String| leavers.contains(name);
        let mut words = vec!["RING", "REMOVE"];
        words.extend(leavers.iter().map(String::as_str));
        words.extend(self.is_forced.then_some("FORCE"));
        self.execute(target, &words).await.map_err(refused)?;
        let cluster = target.with_members(first.node_values("id"));
        // The remaining members know when the others have left.
        let addresses = first.node_values("clients").zip(first.node_values("name"));
        let others = addresses.filter(|(_, name)| !is_leaver(name)).map(|(place, _)| place);
        // Their addresses may be unreachable from here, so also keep the address that has already worked.
        let mut addresses: Vec<String> = std::iter::once(self.place.clone()).chain(others).collect();
        let (mut printed, mut left, mut last_reply) = (Vec::new(), Vec::new(), Instant::now());
        let mut down = down_nodes(&first);
        while left.len() < leavers.len() {
            let status = match status_in_time(&addresses[0], &cluster).await {
                Ok(status) => status,
                Err(source) if last_reply.elapsed() >= UNREACHABLE_TIMEOUT => {
                    let tried = "the decommission continues, but no node is reachable to report its progress";
                    return Err(Error::Machine { tried, source });
                }
                Err(_) => {
                    addresses.rotate_left(1);
                    sleep(POLL_INTERVAL).await;
                    continue;
                }
            };
            last_reply = Instant::now();
            let progress = status.progress();
            progress.iter().filter(|line| !printed.contains(*line)).for_each(|line| report(line));
            printed = progress;
            let members: Vec<String> = status.node_values("name").collect();
            for gone in leavers.iter().filter(|name| !members.contains(name)) {
                if !left.contains(gone) {
                    if down.contains(gone) {
                        report(&format!("warning: {gone} was down, so it may have writes that no other node has"));
                    }
                    report(&format!("{gone} has left the cluster"));
                    left.push(gone.clone());
                }
            }
            down = down_nodes(&status);
            sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    /// Executes a command. Retries while it is unavailable, so that freshly started nodes can discover each other.
    async fn execute(&self, target: &Target, words: &[&str]) -> io::Result<()> {
        let mut waited = Duration::ZERO;
        loop {
            let asking = async { target.connect(&self.place).await?.call(words).await };
            match timeout(REPLY_TIMEOUT, asking).await.unwrap_or_else(|_| Err(timed_out(&self.place))) {
                Err(error) if ErrorReply::is_unavailable(&error) && waited < REPLY_TIMEOUT => {
                    sleep(POLL_INTERVAL).await;
                    waited += POLL_INTERVAL;
                }
                answered => return answered.map(drop),
            }
        }
    }
}

async fn status_in_time(place: &str, target: &Target) -> io::Result<ClusterStatus> {
    timeout(REPLY_TIMEOUT, fetch_status(place, target)).await.unwrap_or_else(|_| Err(timed_out(place)))
}

fn down_nodes(status: &ClusterStatus) -> BTreeSet<String> {
    let nodes = status.node_values("state").zip(status.node_values("name"));
    nodes.filter(|(state, _)| state == "down").map(|(_, name)| name).collect()
}

/// Returns the name of the contacted node.
fn own_name(status: &ClusterStatus) -> io::Result<String> {
    let mut nodes = status.node_values("self").zip(status.node_values("name"));
    let own = nodes.find(|(is_self, _)| is_self == "1").map(|(_, name)| name);
    own.ok_or_else(|| io::Error::other("the node is no longer a member of its cluster"))
}

fn timed_out(place: &str) -> io::Error {
    io::Error::new(io::ErrorKind::TimedOut, format!("{place} is not responding"))
}
