//! A simulated cluster of whole nodes, which can be founded, joined and left, and can lose disks.
//!
//! A node's index determines its name, address and machine. Indexes are never reused.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::rc::Rc;
use std::time::Duration;

use annulus::config::{Config, Origin, Settings};
use annulus::node::{Ending, Node};
use annulus_env::sim::SimDisk;

use crate::sim::client::{RequestQueue, run_client};
use crate::sim::faults::{Fault, FaultScript, NAMES, Rng, dead_after, node_name};
use crate::sim::machine::CrashKind;
use crate::sim::net::ip;
use crate::sim::world::{Host, World};

/// The client port.
pub(crate) const PORT: u16 = 6379;
const PEER_PORT: u16 = 16_379;
const SECOND: Duration = Duration::from_secs(1);
/// Longest time until isolated nodes have reconnected: an attempt in progress, then the longest backoff.
pub(crate) const RECONNECT_TIME: Duration = Duration::from_secs(20);

/// The setting by which a node founds or joins its cluster, and its value.
type JoinSetting = (&'static str, String);

/// The first node founds the cluster and the others join it. A node that is already a member needs no setting.
fn bootstrap_setting(node: usize, count: usize) -> JoinSetting {
    if node == 0 { ("found", count.to_string()) } else { join_setting(0) }
}

/// The setting to join through node `by`.
fn join_setting(by: usize) -> JoinSetting {
    ("join", address(node_name(by), PEER_PORT))
}

fn address(name: &str, port: u16) -> String {
    SocketAddr::new(ip(name), port).to_string()
}

/// The data centre of nodes for which none is given.
const DEFAULT_DC: &str = "dc1";

/// Settings that differ from the defaults.
pub(crate) type Overrides = &'static [(&'static str, &'static str)];

/// Adds a number of reactors that `seed` chooses.
pub(crate) fn with_reactors(seed: u64, overrides: Overrides) -> Overrides {
    let mut all = vec![("reactors", ["1", "2", "4"][Rng(seed).below(3) as usize])];
    all.extend_from_slice(overrides);
    all.leak()
}

fn config(name: &str, (join_setting, dc): (Option<JoinSetting>, &str), overrides: Overrides) -> Config {
    let mut settings = Settings::new();
    let others = [
        ("listen", address(name, PORT)),
        ("name", name.to_owned()),
        ("dc", dc.to_owned()),
        ("data", "/data".to_owned()),
        ("allow-open", "true".to_owned()),
        ("cluster-secret", "known to all of these".to_owned()),
        ("memtable-bytes", "4MB".to_owned()),
        // Scenarios look for keys with any combination of replicas.
        ("placement", "spread".to_owned()),
    ];
    let overrides = overrides.iter().map(|(name, value)| (*name, (*value).to_owned()));
    for (name, value) in join_setting.into_iter().chain(others).chain(overrides) {
        // Unless they are given, these two follow from other settings.
        let is_size_limit = matches!(name, "max-pair-bytes" | "max-string-bytes");
        let origin = if is_size_limit { Origin::Flag(name.to_owned()) } else { Origin::Default };
        settings.set(name, &value, origin).unwrap();
    }
    settings.check().unwrap();
    Config { settings, file: None::<PathBuf> }
}

/// Runs one of three nodes for the lifetime of its host, founding or joining if necessary.
pub(crate) async fn serve(host: Host, name: &'static str) {
    let node = NAMES.iter().position(|one| *one == name).unwrap();
    run(host, config(name, (Some(bootstrap_setting(node, NAMES.len())), DEFAULT_DC), &[])).await;
}

async fn run(host: Host, config: Config) {
    let reactors = config.settings.count("reactors").max(1) as usize;
    match Node::start(host.boot.resources_with_reactors(reactors), &config).await {
        Ok(mut node) => {
            host.log("serves");
            host.set_coordinator(node.coordinator());
            host.set_backups(node.backups());
            let ending = node.ending().await;
            if matches!(ending, Ending::Asked) {
                node.drain().await;
            }
            host.log(&format!("ended: {ending:?}"));
        }
        Err(error) => host.log(&format!("does not start: {error}")),
    }
}

/// Runs a standalone node.
pub(crate) async fn serve_standalone(host: Host) {
    run(host, config("alone", (Some(("found", "1".to_owned())), DEFAULT_DC), &[])).await;
}

/// The nodes of one cluster, and their test client.
pub(crate) struct Cluster {
    pub(crate) world: World,
    pub(crate) requests: RequestQueue,
    /// The settings for each node's next start.
    overrides: Rc<Cell<Overrides>>,
    /// The join setting for each node's next start.
    join_settings: Rc<RefCell<Vec<Option<JoinSetting>>>>,
    /// The data centre of each node.
    data_centres: Vec<&'static str>,
    /// Nodes that are no longer expected to run.
    gone: BTreeSet<usize>,
}

impl Cluster {
    /// Founds a cluster of `count` nodes and waits until they are connected.
    pub(crate) fn with_nodes(count: usize, seed: u64, overrides: Overrides) -> Cluster {
        Cluster::in_data_centres(&vec![DEFAULT_DC; count], seed, overrides)
    }

    /// Like [`Cluster::with_nodes`], with one node in each of the given data centres.
    pub(crate) fn in_data_centres(data_centres: &[&'static str], seed: u64, overrides: Overrides) -> Cluster {
        let overrides = Rc::new(Cell::new(overrides));
        let (world, count) = (World::new(seed), data_centres.len());
        let (requests, join_settings, gone) = (RequestQueue::default(), Rc::default(), BTreeSet::new());
        let mut cluster = Cluster { world, requests, overrides, join_settings, data_centres: Vec::new(), gone };
        for (node, dc) in data_centres.iter().enumerate() {
            cluster.add((Some(bootstrap_setting(node, count)), dc), None);
        }
        let shared = cluster.requests.clone();
        cluster.world.add_host("client", move |host| run_client(host, shared.clone()));
        cluster
            .world
            .advance_until(20 * SECOND, |events| (0..count).all(|node| events.count(node_name(node), "serves") > 0));
        cluster.wait_for_all();
        cluster.join_settings.borrow_mut().fill(None);
        cluster
    }

    /// Starts a node on a new machine, with the given disk or an empty one, and returns its index.
    fn add(&mut self, (join_setting, dc): (Option<JoinSetting>, &'static str), disk: Option<SimDisk>) -> usize {
        let (join_settings, overrides) = (Rc::clone(&self.join_settings), Rc::clone(&self.overrides));
        let node = join_settings.borrow().len();
        join_settings.borrow_mut().push(join_setting);
        self.data_centres.push(dc);
        self.world.add_host_with_disk(node_name(node), disk, move |host| {
            let join_setting = join_settings.borrow()[node].clone();
            run(host, config(node_name(node), (join_setting, dc), overrides.get()))
        });
        node
    }

    /// Replaces the settings of all nodes from their next start on.
    pub(crate) fn set_overrides(&mut self, overrides: Overrides) {
        self.overrides.set(overrides);
    }

    /// The nodes that are expected to run.
    pub(crate) fn nodes(&self) -> Vec<usize> {
        let count = self.join_settings.borrow().len();
        (0..count).filter(|node| !self.gone.contains(node)).collect()
    }

    /// Starts an empty node that joins through `by`, and returns its index without waiting for its admission.
    pub(crate) fn join(&mut self, by: usize) -> usize {
        self.join_in(by, self.data_centres[by])
    }

    /// Like [`Cluster::join`], in the given data centre.
    pub(crate) fn join_in(&mut self, by: usize, dc: &'static str) -> usize {
        let node = self.add((Some(join_setting(by)), dc), None);
        self.world.log(&format!("{} comes by way of {}", node_name(node), node_name(by)));
        node
    }

    /// Crashes a node, replaces its disk with an empty one, and returns the old disk. On restart the node joins through
    /// `by`, under its old name and address.
    pub(crate) fn lose_disk(&mut self, node: usize, by: usize) -> SimDisk {
        self.world.log(&format!("{} loses its disk", node_name(node)));
        self.world.crash(node_name(node), CrashKind::Power);
        let disk = self.world.machine(node_name(node)).disk();
        self.world.machine(node_name(node)).replace_disk();
        self.join_settings.borrow_mut()[node] = Some(join_setting(by));
        disk
    }

    /// Starts a node with the given disk at a new address, and returns its index.
    pub(crate) fn revive(&mut self, disk: SimDisk, by: usize) -> usize {
        let node = self.add((Some(join_setting(by)), self.data_centres[by]), Some(disk));
        self.world.log(&format!("{} has an old disk", node_name(node)));
        node
    }

    /// Starts a copy of the node `of` on a new machine with this disk, under the same name; returns its index. The copy is not
    /// among [`Cluster::nodes`].
    pub(crate) fn start_copy(&mut self, of: usize, disk: SimDisk) -> usize {
        let (node, dc, overrides) = (self.data_centres.len(), self.data_centres[of], self.overrides.get());
        self.join_settings.borrow_mut().push(None);
        self.data_centres.push(dc);
        self.gone.insert(node);
        self.world.add_host_with_disk(node_name(node), Some(disk), move |host| {
            let mut config = config(node_name(node), (Some(join_setting(0)), dc), overrides);
            config.settings.set("name", node_name(of), Origin::Default).unwrap();
            run(host, config)
        });
        node
    }

    /// Removes nodes with a `RING REMOVE` sent to `by`.
    #[track_caller]
    pub(crate) fn leave(&mut self, by: usize, nodes: &[usize]) {
        let names: Vec<&str> = nodes.iter().map(|node| node_name(*node)).collect();
        self.expect_ok(by, &format!("RING REMOVE {}", names.join(" ")));
    }

    /// Waits until a node has exited by itself, and no longer expects it to run.
    pub(crate) fn wait_until_ended(&mut self, node: usize, limit: Duration) {
        self.world.advance_until(limit, |events| {
            events.count(node_name(node), "ended") + events.count(node_name(node), "not start") > 0
        });
        self.world.crash(node_name(node), CrashKind::Kill);
        self.gone.insert(node);
    }

    /// Restarts nodes that have exited by themselves, except those that have left the cluster.
    fn restart_ended(&mut self, nodes: &[usize]) {
        let ended = nodes.iter().copied().filter(|node| self.world.has_ended(node_name(*node)));
        for node in ended.collect::<Vec<_>>() {
            self.world.crash(node_name(node), CrashKind::Kill);
            let events = &self.world.events;
            if events.count(node_name(node), "ended: Left") + events.count(node_name(node), "has left its cluster") > 0
            {
                self.gone.insert(node);
            } else {
                self.world.restart(node_name(node));
            }
        }
    }

    /// Stops nodes that have left and, restarted with `join`, wait until they are wanted. The last argument has the
    /// replies to INFO.
    fn stop_former_members(&mut self, nodes: &[usize], info: &[String]) {
        let has_left = |info: &String| info.contains("loading_reason:this node has left");
        for &node in nodes.iter().filter(|_| info.iter().any(has_left)) {
            if self.try_ask(node, "INFO").as_ref().is_some_and(has_left) {
                self.world.crash(node_name(node), CrashKind::Kill);
                self.gone.insert(node);
            }
        }
    }

    /// Waits until all nodes are connected to each other and have the same topology.
    pub(crate) fn wait_for_all(&mut self) {
        let end = self.world.elapsed() + RECONNECT_TIME;
        loop {
            let nodes = self.nodes();
            let info: Vec<String> = nodes.iter().filter_map(|node| self.try_ask(*node, "INFO cluster")).collect();
            let field =
                |info: &str, name: &str| info.lines().find_map(|line| line.strip_prefix(name).map(str::to_owned));
            let are_connected =
                info.iter().all(|info| field(info, "cluster_nodes_unreachable:").as_deref() == Some("0"));
            let epochs: Vec<_> = info.iter().map(|info| field(info, "cluster_epoch:")).collect();
            if info.len() == nodes.len() && are_connected && epochs.iter().all(|epoch| *epoch == epochs[0]) {
                return;
            }
            assert!(self.world.elapsed() < end, "they do not find each other:\n{}", self.world.events.text());
            self.restart_ended(&nodes);
            self.stop_former_members(&nodes, &info);
            self.world.advance(SECOND / 10);
        }
    }

    /// Keeps the running processes from reporting cut links and bad disks, so that those faults move no leader.
    pub(crate) fn suppress_health_reports(&mut self) {
        for node in self.nodes() {
            self.world.with_coordinator(node_name(node), |coordinator| async move {
                coordinator.leader().unwrap().suppress_health_report();
            });
        }
    }

    /// Injects a fault now.
    pub(crate) fn inject(&mut self, fault: Fault) {
        fault.inject(self);
    }

    /// The nodes of a data centre.
    pub(crate) fn nodes_in(&self, dc: &str) -> Vec<usize> {
        self.nodes().into_iter().filter(|node| self.data_centres[*node] == dc).collect()
    }

    /// The other nodes of a node's data centre.
    pub(crate) fn local_peers(&self, node: usize) -> Vec<usize> {
        self.nodes_in(self.data_centres[node]).into_iter().filter(|other| *other != node).collect()
    }

    /// Cuts a data centre off from all others.
    pub(crate) fn isolate_data_centre(&mut self, dc: &str) {
        let (inside, all) = (self.nodes_in(dc), self.nodes());
        for other in all.into_iter().filter(|node| !inside.contains(node)) {
            inside.iter().for_each(|node| self.inject(Fault::Cut(*node, other)));
        }
    }

    /// Cuts a node off from all others.
    pub(crate) fn isolate(&mut self, node: usize) {
        for other in self.nodes().into_iter().filter(|other| *other != node) {
            self.inject(Fault::Cut(node, other));
        }
    }

    /// Plays a fault script.
    pub(crate) fn play(&mut self, script: &FaultScript) {
        for (pause, fault) in script {
            self.world.advance(*pause);
            self.inject(*fault);
        }
    }

    /// Undoes the faults that `script` left: heals all links, restarts or resumes all nodes, and resets all clocks.
    pub(crate) fn heal_all(&mut self, script: &FaultScript) {
        self.inject(Fault::Heal);
        let repair = self.nodes().into_iter().flat_map(|node| [Fault::GoOn(node), Fault::Drift(node, 0)]);
        repair.for_each(|repair| self.inject(repair));
        self.inject(Fault::SkewAll(0));
        if let Some(dead) = dead_after(script) {
            self.inject(Fault::Start(dead));
        }
    }
}

#[test]
fn five_nodes_serve_all_keys_with_one_down() {
    let mut five = Cluster::with_nodes(5, 901, &[]);
    let keys: Vec<String> = (0..20).map(|key| format!("k{key}")).collect();
    let written: Vec<(&String, usize)> = keys.iter().zip((0..5).cycle()).collect();
    for (key, node) in &written {
        five.expect_ok(*node, &format!("SET {key} {node}"));
    }
    five.isolate(4);
    five.world.advance(10 * SECOND);
    for (key, node) in &written {
        assert_eq!(five.get(node % 4, key), Some(node.to_string()), "{key}");
    }
    five.inject(Fault::Heal);
    five.wait_for_all();
    for (key, node) in &written {
        assert_eq!(five.get(4, key), Some(node.to_string()), "{key}");
    }
    five.send(0, "SHUTDOWN");
    five.wait_until_ended(0, 10 * SECOND);
    for ((key, node), by) in written.iter().zip(five.nodes().into_iter().cycle()) {
        assert_eq!(five.get(by, key), Some(node.to_string()), "{key}");
    }
}

#[test]
fn joining_nodes_learn_whether_they_are_admitted() {
    let mut cluster = Cluster::with_nodes(3, 902, &[]);
    cluster.expect_ok(0, "SET k v");
    let old = cluster.lose_disk(2, 0);
    cluster.inject(Fault::Start(2));
    let new = cluster.join(1);
    let heard = |node: usize| {
        move |events: &crate::sim::world::EventLog| {
            events.count(node_name(node), "serves") + events.count(node_name(node), "does not start") > 0
        }
    };
    cluster.world.advance_until(60 * SECOND, heard(new));
    let revived = cluster.revive(old, 0);
    cluster.world.advance_until(60 * SECOND, heard(revived));
    assert_eq!(cluster.get(0, "k").as_deref(), Some("v"));
}

/// A reference cycle would keep every stopped node in memory, in a program that embeds nodes and in long simulations.
#[test]
fn stopped_nodes_are_freed() {
    let mut cluster = Cluster::with_nodes(3, 903, &[]);
    cluster.nodes().into_iter().for_each(|node| cluster.expect_ok(node, "MSET a 1 b 2 c 3"));
    cluster.send(0, "SHUTDOWN");
    cluster.wait_until_ended(0, 10 * SECOND);
    cluster.expect_ok(1, "MSET a 4 b 5 c 6");
    cluster.world.crash(node_name(1), CrashKind::Kill);
    assert_eq!([0, 1].map(|node| cluster.world.machine(node_name(node)).clock_references()), [0, 0]);
}
