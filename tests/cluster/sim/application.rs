//! An application without retries, which runs a mix of commands on hot keys through one node and records every call.

use std::cell::{Cell, RefCell};
use std::net::SocketAddr;
use std::rc::Rc;
use std::time::Duration;

use futures_util::future::join_all;
use tokio::time::sleep;

use crate::sim::cluster::{Cluster, PORT};
use crate::sim::faults::node_name;
use crate::sim::net::ip;
use crate::sim::raw_replies;
use crate::sim::world::Host;

/// Enough for most nodes to lead one. Each has two clients, so that a new leader writes it at once.
const COUNTERS: usize = 6;
const SCRIPT: &str = "EVAL \"redis.call('incr',KEYS[1]) return redis.call('incr',KEYS[2])\" 2 left right";
const THINK_TIME: Duration = Duration::from_millis(10);

#[derive(Debug)]
pub(crate) struct Call {
    pub(crate) command: String,
    pub(crate) begun: Duration,
    pub(crate) latency: Duration,
    /// Empty if none arrived.
    pub(crate) reply: String,
}

impl Call {
    pub(crate) fn has_failed(&self) -> bool {
        self.reply.is_empty() || self.reply.lines().any(|line| line.starts_with('-'))
    }

    /// Whether it is an update outside a transaction, whose outcome is lost with its leader.
    pub(crate) fn is_single_update(&self) -> bool {
        ["INCR", "LPUSH", "LREM"].iter().any(|name| self.command.starts_with(name))
    }
}

pub(crate) struct Application {
    node: usize,
    is_stopped: Cell<bool>,
    calls: RefCell<Vec<Call>>,
}

/// The commands that each connection repeats.
fn connections() -> Vec<Vec<String>> {
    let queue = ["LPUSH queue job", "LMOVE queue working RIGHT LEFT", "LREM working 1 job"];
    let others: [&[&str]; 4] = [&["SET k v", "GET k", "GET count0"], &queue, &queue, &[SCRIPT]];
    let counters = (0..2 * COUNTERS).map(|index| vec![format!("INCR count{}", index / 2)]);
    counters.chain(others.map(|commands| commands.iter().map(|command| (*command).to_owned()).collect())).collect()
}

impl Application {
    /// Starts it on a host of its own. A cluster can have only one.
    pub(crate) fn start(cluster: &mut Cluster, node: usize) -> Rc<Application> {
        let application = Rc::new(Application { node, is_stopped: Cell::new(false), calls: RefCell::default() });
        let shared = Rc::clone(&application);
        cluster.world.add_host("application", move |host| Rc::clone(&shared).run(host));
        cluster.world.advance(Duration::from_millis(500));
        application
    }

    async fn run(self: Rc<Self>, host: Host) {
        join_all(connections().into_iter().map(|commands| self.repeat(&host, commands))).await;
        host.log("has stopped");
    }

    async fn repeat(&self, host: &Host, commands: Vec<String>) {
        let mut stream = host.boot.env.net.connect(SocketAddr::new(ip(node_name(self.node)), PORT)).await.unwrap();
        for command in commands.into_iter().cycle().take_while(|_| !self.is_stopped.get()) {
            let begun = host.events.now();
            let reply = raw_replies::ask(&mut *stream, &format!("{command}\r\n"), 1).await.unwrap_or_default();
            self.calls.borrow_mut().push(Call { command, begun, latency: host.events.now() - begun, reply });
            sleep(THINK_TIME).await;
        }
    }

    /// Stops it, checks that no increment was lost or repeated, and returns the calls.
    pub(crate) fn finish(&self, cluster: &mut Cluster) -> Vec<Call> {
        self.is_stopped.set(true);
        cluster.world.advance_until(Duration::from_secs(10), |events| events.count("application", "has stopped") > 0);
        let calls = self.calls.take();
        let counters = (0..COUNTERS).map(|index| (format!("count{index}"), format!("INCR count{index}")));
        for (key, command) in counters.chain(["left", "right"].map(|key| (key.to_owned(), SCRIPT.to_owned()))) {
            let sent = calls.iter().filter(|call| call.command == command);
            let possible = sent.clone().filter(|call| !call.has_failed()).count()..=sent.count();
            let count: usize = cluster.get(self.node, &key).unwrap().parse().unwrap();
            assert!(possible.contains(&count), "{key} is {count}, not {possible:?}");
        }
        calls
    }
}

/// Asserts that none of `calls` has failed or taken longer than `limit`.
#[track_caller]
pub(crate) fn assert_served(calls: impl IntoIterator<Item = Call>, limit: Duration) {
    let (bad, good): (Vec<_>, Vec<_>) = calls.into_iter().partition(|call| call.has_failed() || call.latency > limit);
    assert!(bad.is_empty() && !good.is_empty(), "{} calls: {:#?}", bad.len(), &bad[..bad.len().min(10)]);
}
