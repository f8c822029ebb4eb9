//! Whole nodes of one cluster, any number of them: founded together, joined later, lost with their disks, and gone.
//!
//! A node has a name, an address and a machine by its index; an index is never given again.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::rc::Rc;
use std::time::Duration;

use annulus::config::{Config, Place, Settings};
use annulus::env::memory::MemoryDisk;
use annulus::node::Node;

use crate::asking::{Desk, client};
use crate::faults::{Fault, NAMES, Script, dead_after, name};
use crate::machine::Death;
use crate::net::ip;
use crate::world::{Host, World};

/// Where nodes serve clients.
pub(crate) const PORT: u16 = 6379;
const PEERS: u16 = 16_379;
const SECOND: Duration = Duration::from_secs(1);
/// Longest time until nodes that were cut off have connected again: an attempt under way, then the longest pause.
pub(crate) const RECOVERY: Duration = Duration::from_secs(20);

/// How a node comes to its cluster: the setting, and its value.
type Part = (&'static str, String);

/// The part of a node in founding: the first founds, the others join it. One that is a member needs none.
fn part(node: usize, count: usize) -> Part {
    if node == 0 { ("found", count.to_string()) } else { joining(0) }
}

/// The part of a node that comes by way of another one.
fn joining(by: usize) -> Part {
    ("join", address(name(by), PEERS))
}

fn address(name: &str, port: u16) -> String {
    SocketAddr::new(ip(name), port).to_string()
}

/// The data centre of nodes that are in none of their own.
const SITE: &str = "dc1";

/// Settings that are not the usual ones.
pub(crate) type Chosen = &'static [(&'static str, &'static str)];

fn config(name: &str, (part, site): (Option<Part>, &str), chosen: Chosen) -> Config {
    let mut settings = Settings::new();
    let others = [
        ("listen", address(name, PORT)),
        ("name", name.to_owned()),
        ("dc", site.to_owned()),
        ("data", "/data".to_owned()),
        ("allow-open", "true".to_owned()),
        ("cluster-secret", "known to all of these".to_owned()),
        ("memtable-bytes", "4MB".to_owned()),
    ];
    let chosen = chosen.iter().map(|(name, value)| (*name, (*value).to_owned()));
    for (name, value) in part.into_iter().chain(others).chain(chosen) {
        settings.set(name, &value, Place::Default).unwrap();
    }
    settings.check().unwrap();
    Config { settings, file: None::<PathBuf> }
}

/// One of three nodes that founds or joins if it has to, for as long as its host lives.
pub(crate) async fn serve(host: Host, name: &'static str) {
    let node = NAMES.iter().position(|one| *one == name).unwrap();
    run(host, config(name, (Some(part(node, NAMES.len())), SITE), &[])).await;
}

async fn run(host: Host, config: Config) {
    match Node::start(host.life.surroundings(), &config).await {
        Ok(mut node) => {
            host.note("serves");
            let ending = node.ending().await;
            host.note(&format!("ended: {ending:?}"));
        }
        Err(error) => host.note(&format!("does not start: {error}")),
    }
}

/// A node that is a cluster of its own.
pub(crate) async fn serve_alone(host: Host) {
    run(host, config("alone", (Some(("found", "1".to_owned())), SITE), &[])).await;
}

/// Nodes of one cluster, and the client that asks them.
pub(crate) struct Cluster {
    pub(crate) world: World,
    pub(crate) desk: Desk,
    chosen: Chosen,
    /// How each node comes to the cluster when it is started next.
    parts: Rc<RefCell<Vec<Option<Part>>>>,
    /// The data centre of each node.
    sites: Vec<&'static str>,
    /// Nodes of which nothing is expected any more.
    gone: BTreeSet<usize>,
}

impl Cluster {
    /// Founds a cluster of so many nodes, which are connected to each other, with some settings chosen.
    pub(crate) fn of(count: usize, seed: u64, chosen: Chosen) -> Cluster {
        Cluster::in_sites(&vec![SITE; count], seed, chosen)
    }

    /// The same with a node in each of these data centres.
    pub(crate) fn in_sites(sites: &[&'static str], seed: u64, chosen: Chosen) -> Cluster {
        let (world, count) = (World::new(seed), sites.len());
        let (desk, parts, gone) = (Desk::default(), Rc::default(), BTreeSet::new());
        let mut cluster = Cluster { world, desk, chosen, parts, sites: Vec::new(), gone };
        for (node, site) in sites.iter().enumerate() {
            cluster.add((Some(part(node, count)), site), None);
        }
        let shared = cluster.desk.clone();
        cluster.world.host("client", move |host| client(host, shared.clone()));
        cluster.world.until(20 * SECOND, |events| (0..count).all(|node| events.count(name(node), "serves") > 0));
        cluster.wait_for_all();
        cluster.parts.borrow_mut().fill(None);
        cluster
    }

    /// Starts a node on a machine of its own, with this disk or an empty one; answers its index.
    fn add(&mut self, (part, site): (Option<Part>, &'static str), disk: Option<MemoryDisk>) -> usize {
        let (parts, chosen) = (Rc::clone(&self.parts), self.chosen);
        let node = parts.borrow().len();
        parts.borrow_mut().push(part);
        self.sites.push(site);
        self.world.host_with(name(node), disk, move |host| {
            let part = parts.borrow()[node].clone();
            run(host, config(name(node), (part, site), chosen))
        });
        node
    }

    /// The nodes that there are.
    pub(crate) fn nodes(&self) -> Vec<usize> {
        let count = self.parts.borrow().len();
        (0..count).filter(|node| !self.gone.contains(node)).collect()
    }

    /// Starts an empty machine whose node asks `by` to be let in; answers its index. Whether it is, and when, is to be waited for.
    pub(crate) fn join(&mut self, by: usize) -> usize {
        self.join_in(by, self.sites[by])
    }

    /// The same with a node in a data centre of its own.
    pub(crate) fn join_in(&mut self, by: usize, site: &'static str) -> usize {
        let node = self.add((Some(joining(by)), site), None);
        self.world.note(&format!("{} comes by way of {}", name(node), name(by)));
        node
    }

    /// Ends a node, and puts an empty disk into its machine; answers the old one. Started again it asks `by` to be let in, under its
    /// old name and address.
    pub(crate) fn lose_disk(&mut self, node: usize, by: usize) -> MemoryDisk {
        self.world.note(&format!("{} loses its disk", name(node)));
        self.world.crash(name(node), Death::Power);
        let disk = self.world.machine(name(node)).disk();
        self.world.machine(name(node)).replace_disk();
        self.parts.borrow_mut()[node] = Some(joining(by));
        disk
    }

    /// Starts a node on a machine with this disk, at an address where nobody was; answers its index.
    pub(crate) fn revive(&mut self, disk: MemoryDisk, by: usize) -> usize {
        let node = self.add((Some(joining(by)), self.sites[by]), Some(disk));
        self.world.note(&format!("{} has an old disk", name(node)));
        node
    }

    /// Starts a copy of the node `of` on a new machine with this disk, under the same name; returns its index. The copy is not
    /// among [`Cluster::nodes`].
    pub(crate) fn start_copy(&mut self, of: usize, disk: MemoryDisk) -> usize {
        let (node, site, chosen) = (self.sites.len(), self.sites[of], self.chosen);
        self.parts.borrow_mut().push(None);
        self.sites.push(site);
        self.gone.insert(node);
        self.world.host_with(name(node), Some(disk), move |host| {
            let mut config = config(name(node), (Some(joining(0)), site), chosen);
            config.settings.set("name", name(of), Place::Default).unwrap();
            run(host, config)
        });
        node
    }

    /// Has nodes leave, as `by` is told.
    #[track_caller]
    pub(crate) fn leave(&mut self, by: usize, nodes: &[usize]) {
        let names: Vec<&str> = nodes.iter().map(|node| name(*node)).collect();
        self.tell(by, &format!("RING REMOVE {}", names.join(" ")));
    }

    /// Waits until a node has ended by itself, and expects nothing of it any more.
    pub(crate) fn wait_until_ended(&mut self, node: usize, limit: Duration) {
        self.world.until(limit, |events| events.count(name(node), "ended") + events.count(name(node), "not start") > 0);
        self.world.crash(name(node), Death::Kill);
        self.gone.insert(node);
    }

    /// Starts nodes again that have ended by themselves; of those that have left nothing is expected any more.
    fn look_after(&mut self, nodes: &[usize]) {
        let ended = nodes.iter().copied().filter(|node| self.world.has_ended(name(*node)));
        for node in ended.collect::<Vec<_>>() {
            self.world.crash(name(node), Death::Kill);
            let events = &self.world.events;
            if events.count(name(node), "ended: Left") + events.count(name(node), "has left its cluster") > 0 {
                self.gone.insert(node);
            } else {
                self.world.restart(name(node));
            }
        }
    }

    /// Stops nodes that have left and, restarted with `join`, wait until they are wanted. `said` has the replies to INFO.
    fn stop_former_members(&mut self, nodes: &[usize], said: &[String]) {
        let has_left = |said: &String| said.contains("loading_reason:this node has left");
        for &node in nodes.iter().filter(|_| said.iter().any(has_left)) {
            if self.try_ask(node, "INFO").as_ref().is_some_and(has_left) {
                self.world.crash(name(node), Death::Kill);
                self.gone.insert(node);
            }
        }
    }

    /// Waits until each node is connected to the others and goes by the same topology.
    pub(crate) fn wait_for_all(&mut self) {
        let end = self.world.elapsed() + RECOVERY;
        loop {
            let nodes = self.nodes();
            let said: Vec<String> = nodes.iter().filter_map(|node| self.try_ask(*node, "INFO cluster")).collect();
            let fact =
                |said: &str, name: &str| said.lines().find_map(|line| line.strip_prefix(name).map(str::to_owned));
            let are_connected =
                said.iter().all(|said| fact(said, "cluster_nodes_unreachable:").as_deref() == Some("0"));
            let epochs: Vec<_> = said.iter().map(|said| fact(said, "cluster_epoch:")).collect();
            if said.len() == nodes.len() && are_connected && epochs.iter().all(|epoch| *epoch == epochs[0]) {
                return;
            }
            assert!(self.world.elapsed() < end, "they do not find each other:\n{}", self.world.events.text());
            self.look_after(&nodes);
            self.stop_former_members(&nodes, &said);
            self.world.pass(SECOND / 10);
        }
    }

    /// Makes something go wrong, now.
    pub(crate) fn strike(&mut self, fault: Fault) {
        fault.strike(self);
    }

    /// The nodes of a data centre.
    pub(crate) fn nodes_in(&self, site: &str) -> Vec<usize> {
        self.nodes().into_iter().filter(|node| self.sites[*node] == site).collect()
    }

    /// The other nodes of a node's data centre.
    pub(crate) fn nodes_beside(&self, node: usize) -> Vec<usize> {
        self.nodes_in(self.sites[node]).into_iter().filter(|other| *other != node).collect()
    }

    /// Cuts a data centre off from all others.
    pub(crate) fn isolate_site(&mut self, site: &str) {
        let (inside, all) = (self.nodes_in(site), self.nodes());
        for other in all.into_iter().filter(|node| !inside.contains(node)) {
            inside.iter().for_each(|node| self.strike(Fault::Cut(*node, other)));
        }
    }

    /// Cuts a node off from all others.
    pub(crate) fn isolate(&mut self, node: usize) {
        for other in self.nodes().into_iter().filter(|other| *other != node) {
            self.strike(Fault::Cut(node, other));
        }
    }

    /// Lets a script happen.
    pub(crate) fn play(&mut self, script: &Script) {
        for (pause, fault) in script {
            self.world.pass(*pause);
            self.strike(*fault);
        }
    }

    /// Mends what `script` left: nothing is lost, nobody is dead, and all clocks are right.
    pub(crate) fn mend(&mut self, script: &Script) {
        self.strike(Fault::Heal);
        let mended = self.nodes().into_iter().flat_map(|node| [Fault::GoOn(node), Fault::Drift(node, 0)]);
        mended.for_each(|mended| self.strike(mended));
        self.strike(Fault::SkewAll(0));
        if let Some(dead) = dead_after(script) {
            self.strike(Fault::Start(dead));
        }
    }
}

#[test]
fn five_nodes_serve_each_key_while_one_is_cut_off_or_gone() {
    let mut five = Cluster::of(5, 901, &[]);
    let keys: Vec<String> = (0..20).map(|key| format!("k{key}")).collect();
    let written: Vec<(&String, usize)> = keys.iter().zip((0..5).cycle()).collect();
    for (key, node) in &written {
        five.tell(*node, &format!("SET {key} {node}"));
    }
    five.isolate(4);
    five.world.pass(10 * SECOND);
    for (key, node) in &written {
        assert_eq!(five.get(node % 4, key), Some(node.to_string()), "{key}");
    }
    five.strike(Fault::Heal);
    five.wait_for_all();
    for (key, node) in &written {
        assert_eq!(five.get(4, key), Some(node.to_string()), "{key}");
    }
    five.begin(0, "SHUTDOWN");
    five.wait_until_ended(0, 10 * SECOND);
    for ((key, node), by) in written.iter().zip(five.nodes().into_iter().cycle()) {
        assert_eq!(five.get(by, key), Some(node.to_string()), "{key}");
    }
}

#[test]
fn who_comes_to_a_running_cluster_hears_what_becomes_of_it() {
    let mut cluster = Cluster::of(3, 902, &[]);
    cluster.tell(0, "SET k v");
    let old = cluster.lose_disk(2, 0);
    cluster.strike(Fault::Start(2));
    let new = cluster.join(1);
    let heard = |node: usize| {
        move |events: &crate::world::Events| {
            events.count(name(node), "serves") + events.count(name(node), "does not start") > 0
        }
    };
    cluster.world.until(60 * SECOND, heard(new));
    let revived = cluster.revive(old, 0);
    cluster.world.until(60 * SECOND, heard(revived));
    assert_eq!(cluster.get(0, "k").as_deref(), Some("v"));
}
