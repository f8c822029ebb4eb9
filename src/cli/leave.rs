//! `annulus leave`: decommissions nodes, prints progress, and exits when other members store their data.
//!
//! The command connects as an ordinary client, so the node may be on another machine. The remaining members confirm
//! that the node has left. Only the node itself knows whether it has handed over its data, and records that in its data
//! directory. Without that directory, the handover is inferred: a node that is up is removed only after it.

use std::collections::{BTreeMap, BTreeSet};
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
/// How long a removed node gets to learn of its removal, and to record its handover.
const RECORD_TIMEOUT: Duration = Duration::from_secs(20);
/// How recently a removed node must have been seen up. It is less than the minute for which the controller awaits a down one.
const MAX_SIGHTING_AGE: Duration = Duration::from_secs(30);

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
    /// Fails if the nodes cannot leave, or if no node reports progress any more. If `nodes` is empty, it also fails if the
    /// handover is not confirmed; for named nodes, which may be dead, that is a warning.
    pub fn run(&self, report: &mut dyn FnMut(&str)) -> Result<(), Error> {
        self.run_with(&Access::with_password(&self.password), report)
    }

    /// Like [`Decommission::run`], but connects with `access` instead of the password.
    ///
    /// # Errors
    /// Fails if the nodes cannot leave, or if no node reports progress any more. If `nodes` is empty, it also fails if the
    /// handover is not confirmed; for named nodes, which may be dead, that is a warning.
    pub fn run_with(&self, access: &Access, report: &mut dyn FnMut(&str)) -> Result<(), Error> {
        self.run_on(&Target::first_cluster(access), None, report)
    }

    /// Like [`Decommission::run_with`], for the node whose data directory is `dir`.
    ///
    /// # Errors
    /// Also fails, without removing any node, if another node has the address that is recorded in `dir`. Returns
    /// [`Error::Removed`] unless the node records its handover there.
    pub fn run_on_data(
        dir: &Path,
        is_forced: bool,
        access: &Access,
        report: &mut dyn FnMut(&str),
    ) -> Result<(), Error> {
        let place = Decommission::place_of(dir)?;
        let decommission = Decommission { place, password: String::new(), nodes: Vec::new(), is_forced };
        decommission.run_on(&Target::node_of(dir, access)?, Some(dir), report)
    }

    fn run_on(&self, target: &Target, data: Option<&Path>, report: &mut dyn FnMut(&str)) -> Result<(), Error> {
        let failed = |source| Error::Machine { tried: "cannot query the cluster", source };
        let runtime = Builder::new_current_thread().enable_all().build().map_err(failed)?;
        runtime.block_on(self.run_async(target, data, report))
    }

    /// Implements [`Decommission::run`] on an existing runtime. `data` is the directory of the only node that leaves.
    pub(crate) async fn run_async(
        &self,
        target: &Target,
        data: Option<&Path>,
        report: &mut dyn FnMut(&str),
    ) -> Result<(), Error> {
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
        let cluster = target.with_members(first.node_values("id"));
        let mut addresses = self.addresses_to_ask(&first, &leavers);
        let mut sightings = Sightings::default();
        // The handover may be complete before the next poll.
        if let Ok(status) = status_in_time(&addresses[0], &cluster).await
            && is_from_remaining_member(&status, &leavers)
        {
            sightings.add(&status);
        }
        let mut words = vec!["RING", "REMOVE"];
        words.extend(leavers.iter().map(String::as_str));
        words.extend(self.is_forced.then_some("FORCE"));
        self.execute(target, &words).await.map_err(refused)?;
        let (mut printed, mut last_reply) = (Vec::new(), Instant::now());
        while !leavers.is_empty() {
            let status = match status_in_time(&addresses[0], &cluster).await {
                Ok(status) => status,
                Err(source) if last_reply.elapsed() >= UNREACHABLE_TIMEOUT => {
                    let tried = "the decommission continues, but no node is reachable to confirm the handover, so keep \
                                 the data directory";
                    return Err(Error::Machine { tried, source });
                }
                Err(_) => {
                    addresses.rotate_left(1);
                    sleep(POLL_INTERVAL).await;
                    continue;
                }
            };
            last_reply = Instant::now();
            let is_remaining = is_from_remaining_member(&status, &leavers);
            let (up, others): (Vec<_>, Vec<_>) = status.node_values("state").partition(|state| state == "up");
            if is_remaining {
                sightings.add(&status);
            }
            // A leaving node that is cut off takes the others for down, and would advise removing them.
            if is_remaining || others.is_empty() {
                let progress = status.progress();
                progress.iter().filter(|line| !printed.contains(*line)).for_each(|line| report(line));
                printed = progress;
            }
            // A node that is cut off never learns of the removal.
            if !is_remaining || up.len() <= others.len() {
                addresses.rotate_left(1);
            }
            let members: Vec<String> = status.node_values("name").collect();
            let gone: Vec<String>;
            (leavers, gone) = leavers.into_iter().partition(|name| members.contains(name));
            for name in gone {
                report(&self.conclude(&name, data, &sightings).await?);
            }
            sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    /// Returns the addresses of the remaining members, which know when the others have left. They may be unreachable from
    /// here, so the address that has already worked is among them.
    fn addresses_to_ask(&self, status: &ClusterStatus, leavers: &[String]) -> Vec<String> {
        let nodes = status.node_values("clients").zip(status.node_values("name")).zip(status.node_values("state"));
        let mut others: Vec<_> = nodes.filter(|((_, name), _)| !leavers.contains(name)).collect();
        others.sort_by_key(|(_, state)| state != "up");
        let mut addresses: Vec<String> = others.into_iter().map(|((address, _), _)| address).collect();
        let position = if is_from_remaining_member(status, leavers) { 0 } else { addresses.len() };
        addresses.insert(position, self.place.clone());
        addresses
    }

    /// Returns the last line about a node that is no longer a member.
    async fn conclude(&self, name: &str, data: Option<&Path>, sightings: &Sightings) -> Result<String, Error> {
        if let Some(data) = data {
            wait_for_handover_record(data).await?;
        } else if !sightings.has_stayed_up(name) {
            let why = format!(
                "{name} was removed, but no handover is recorded: it was down or cut off, or was not seen, and may have \
                 writes that no other node has. Keep its data directory, unless `annulus leave --data DIR` says that it \
                 can be deleted"
            );
            if self.nodes.is_empty() {
                return Err(Error::Machine { tried: "cannot confirm the handover", source: io::Error::other(why) });
            }
            return Ok(format!("warning: {why}"));
        }
        Ok(format!("{name} has left the cluster"))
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

/// The states of the nodes, as remaining members have reported them.
#[derive(Default)]
struct Sightings {
    last_up: BTreeMap<String, Instant>,
    were_down: BTreeSet<String>,
}

impl Sightings {
    fn add(&mut self, status: &ClusterStatus) {
        for (state, name) in status.node_values("state").zip(status.node_values("name")) {
            if state == "up" {
                self.last_up.insert(name, Instant::now());
            } else if state == "down" {
                self.were_down.insert(name);
            }
        }
    }

    fn has_stayed_up(&self, name: &str) -> bool {
        !self.were_down.contains(name) && self.last_up.get(name).is_some_and(|seen| seen.elapsed() < MAX_SIGHTING_AGE)
    }
}

async fn wait_for_handover_record(data: &Path) -> Result<(), Error> {
    let deadline = Instant::now() + RECORD_TIMEOUT;
    loop {
        match Error::for_former_member(&OsDisk, data) {
            Error::Left { .. } => return Ok(()),
            removed if Instant::now() >= deadline => return Err(removed),
            _ => sleep(POLL_INTERVAL).await,
        }
    }
}

fn is_from_remaining_member(status: &ClusterStatus, leavers: &[String]) -> bool {
    own_name(status).is_ok_and(|name| !leavers.contains(&name))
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
