//! Joins, replacements, quarantines and hints move chunked collections at least half as fast as equal bytes of strings.
//!
//! Each test takes some sizes of collections, and all of them if `ANNULUS_CLUSTER_SEEDS` is set.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use annulus_kv::ledger::Ledger;

use crate::scenarios::large_transfers::is_error;
use crate::sim::client::PendingReply;
use crate::sim::cluster::{Cluster, Overrides};
use crate::sim::faults::{Fault, node_name};
use crate::sim::machine::CrashKind;

const SECOND: Duration = Duration::from_secs(1);
const STEP: Duration = Duration::from_millis(10);
const LIMIT: Duration = Duration::from_secs(60);
const SETTINGS: Overrides = &[("reactors", "4")];
const HELD: Overrides = &[("reactors", "4"), ("upgrade-hold", "yes")];
/// The elements of a collection.
const ELEMENTS: usize = 10;
/// An edit splits a string above this size.
const CHUNKED_STRING_BYTES: usize = 64 << 10;

/// Just above the inline limit of every type.
const SMALL: Shape = Shape { keys: 500, bytes: 5000, writers: 0 };
/// Too large for a sync's response, but within one page of a copy.
const MEDIUM: Shape = Shape { keys: 48, bytes: 100_000, writers: 0 };
/// Several pages of a copy.
const LARGE: Shape = Shape { keys: 6, bytes: 1_000_000, writers: 0 };

#[derive(Clone, Copy, Debug)]
struct Shape {
    keys: usize,
    /// The size of each value.
    bytes: usize,
    /// The clients that change values meanwhile.
    writers: usize,
}

impl Shape {
    const fn in_use(self) -> Shape {
        Shape { writers: 4, ..self }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    String,
    List,
    Set,
    Hash,
    SortedSet,
    Stream,
    ChunkedString,
}

impl Kind {
    /// The commands that create a value of about `bytes`.
    fn create(self, key: &str, bytes: usize) -> Vec<String> {
        let elements = (0..ELEMENTS).map(|number| format!("{number}{}", "x".repeat(bytes / ELEMENTS)));
        let with = |command: &str, before: &str, after: &str| {
            let arguments: String = elements.clone().map(|element| format!(" {before}{element}{after}")).collect();
            vec![format!("{command} {key}{arguments}")]
        };
        match self {
            Kind::String => vec![format!("SET {key} {}", "x".repeat(bytes))],
            Kind::List => with("RPUSH", "", ""),
            Kind::Set => with("SADD", "", ""),
            Kind::Hash => with("HSET", "", " v"),
            Kind::SortedSet => with("ZADD", "1 ", ""),
            Kind::Stream => elements.map(|element| format!("XADD {key} * f {element}")).collect(),
            Kind::ChunkedString => elements.map(|element| format!("APPEND {key} {element}")).collect(),
        }
    }

    fn change(self, key: &str, element: usize) -> String {
        match self {
            Kind::String => format!("INCR {{{key}}}count"),
            Kind::List => format!("RPUSH {key} {element}"),
            Kind::Set => format!("SADD {key} {element}"),
            Kind::Hash => format!("HSET {key} {element} v"),
            Kind::SortedSet => format!("ZADD {key} 2 {element}"),
            Kind::Stream => format!("XADD {key} * f {element}"),
            Kind::ChunkedString => format!("APPEND {key} {element}"),
        }
    }

    fn read(self, key: &str) -> String {
        match self {
            Kind::String | Kind::ChunkedString => format!("GET {key}"),
            Kind::List => format!("LRANGE {key} 0 -1"),
            Kind::Set => format!("SMEMBERS {key}"),
            Kind::Hash => format!("HGETALL {key}"),
            Kind::SortedSet => format!("ZRANGE {key} 0 -1 WITHSCORES"),
            Kind::Stream => format!("XRANGE {key} - +"),
        }
    }
}

/// A cluster with values of one shape.
struct Run {
    cluster: Cluster,
    shape: Shape,
    /// The keys take these in turn.
    kinds: Vec<Kind>,
    writers: Vec<Option<PendingReply>>,
    changes: usize,
    /// The nodes that clients use.
    targets: Vec<usize>,
}

/// What it took to bring a node up to date.
#[derive(Clone, Copy, Debug)]
struct Cost {
    time: Duration,
    failed_syncs: usize,
    reproposals: usize,
}

impl Run {
    fn new(nodes: usize, settings: Overrides, shape: Shape, has_collections: bool) -> Run {
        let mut cluster = Cluster::with_nodes(nodes, 6704, settings);
        cluster.world.advance(5 * SECOND);
        let mut kinds = vec![Kind::String];
        if has_collections {
            kinds = vec![Kind::List, Kind::Set, Kind::Hash, Kind::SortedSet, Kind::Stream];
            kinds.extend((shape.bytes > CHUNKED_STRING_BYTES).then_some(Kind::ChunkedString));
        }
        Run { cluster, shape, kinds, writers: vec![None; shape.writers], changes: 0, targets: vec![0, 1] }
    }

    fn key(&self, number: usize) -> (Kind, String) {
        (self.kinds[number % self.kinds.len()], format!("k{number}"))
    }

    fn load(&mut self) {
        let numbers: Vec<usize> = (0..self.shape.keys).collect();
        for some in numbers.chunks((500_000 / self.shape.bytes).max(1)) {
            let create = |number: &usize| {
                let (kind, key) = self.key(*number);
                kind.create(&key, self.shape.bytes)
            };
            let commands: Vec<String> = some.iter().flat_map(create).collect();
            let sent: Vec<_> = commands.iter().map(|command| self.cluster.send_long(0, command)).collect();
            for pending in sent {
                let reply = self.cluster.await_reply(&pending).unwrap();
                assert!(!is_error(&reply), "{reply}");
            }
        }
        self.cluster.world.advance(2 * SECOND);
    }

    /// Lets the writers run until `is_done`, and returns how long that took.
    #[track_caller]
    fn until(&mut self, mut is_done: impl FnMut(&mut Run) -> bool) -> Duration {
        let begun = self.cluster.world.elapsed();
        let mut next_check = begun;
        loop {
            let now = self.cluster.world.elapsed();
            if now >= next_check {
                if is_done(self) {
                    return self.cluster.world.elapsed() - begun;
                }
                next_check = now + (now - begun) / 16;
            }
            assert!(self.cluster.world.elapsed() < begun + LIMIT, "{:?} of {:?}: not done", self.shape, self.kinds);
            for writer in 0..self.writers.len() {
                if self.writers[writer].as_ref().is_none_or(PendingReply::is_finished) {
                    // Half of the writers keep to one key each.
                    let number = if writer % 2 == 0 { writer } else { self.changes * 7 % self.shape.keys };
                    let (kind, key) = self.key(number);
                    let node = self.targets[writer % self.targets.len()];
                    self.writers[writer] = Some(self.cluster.send(node, &kind.change(&key, self.changes)));
                    self.changes += 1;
                }
            }
            self.cluster.world.advance(STEP);
        }
    }

    /// The rest of the line of INFO that starts with `name`, if the node answers.
    fn info(&mut self, node: usize, section: &str, name: &str) -> Option<String> {
        let info = self.cluster.try_ask(node, &format!("INFO {section}"))?;
        info.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':')).map(str::to_owned)
    }

    /// The sum of a field of `INFO cluster` over the nodes that answer.
    fn total(&mut self, name: &str) -> usize {
        let nodes = self.cluster.nodes().into_iter();
        nodes.filter_map(|node| self.info(node, "cluster", name)).map(|count| count.parse::<usize>().unwrap()).sum()
    }

    fn failed_syncs(&mut self) -> usize {
        let nodes = self.targets.clone();
        let of_node = |node| {
            let fields = self.info(node, "everything", "worker_exchange").unwrap();
            fields.split(',').find_map(|field| field.strip_prefix("failed=")).unwrap().parse::<usize>().unwrap()
        };
        nodes.into_iter().map(of_node).sum()
    }

    fn is_moving(&mut self) -> bool {
        let reply = self.cluster.ask(0, "RING");
        reply.lines().skip_while(|line| *line != "moving-arcs").nth(1).unwrap() != ":0"
    }

    /// Checks that every node reads the same values from its own replica, and returns the cost.
    fn finish(mut self, time: Duration, reproposals_before: usize) -> Cost {
        self.targets = self.cluster.nodes();
        let reproposals = self.total("coordinated_settled") - reproposals_before;
        let cost = Cost { time, failed_syncs: self.failed_syncs(), reproposals };
        if self.shape.writers > 0 {
            self.writers.clear();
            self.cluster.world.advance(SECOND);
            self.until(|run| run.total("hints_bytes") == 0);
        }
        let numbers: Vec<usize> = (0..self.shape.keys).collect();
        for some in numbers.chunks(50) {
            let mut sent = Vec::new();
            for (kind, key) in some.iter().map(|number| self.key(*number)).collect::<Vec<_>>() {
                let read = |node: &usize| self.cluster.send_at_level(*node, "ONE", &kind.read(&key));
                sent.push((self.targets.iter().map(read).collect::<Vec<_>>(), key));
            }
            for (pending, key) in sent {
                let replies: Vec<String> = pending.iter().map(|it| self.cluster.await_reply(it).unwrap()).collect();
                let sorted = |reply: &String| {
                    let mut lines: Vec<String> = reply.lines().map(str::to_owned).collect();
                    lines.sort_unstable();
                    lines
                };
                let sizes: Vec<usize> = replies.iter().map(String::len).collect();
                let are_equal = replies.iter().all(|reply| sorted(reply) == sorted(&replies[0]));
                assert!(are_equal && sizes[0] > self.shape.bytes, "{key} of {:?}: {sizes:?} bytes", self.shape);
            }
        }
        cost
    }

    fn await_move(mut self) -> Cost {
        let before = self.total("coordinated_settled");
        let writers = std::mem::take(&mut self.writers);
        self.until(Run::is_moving);
        self.writers = writers;
        let time = self.until(|run| !run.is_moving());
        self.finish(time, before)
    }

    fn join(mut self) -> Cost {
        self.load();
        self.cluster.join(0);
        self.await_move()
    }

    fn replace(mut self) -> Cost {
        self.load();
        drop(self.cluster.lose_disk(2, 0));
        self.cluster.inject(Fault::Start(2));
        self.await_move()
    }

    /// A node returns with a snapshot from before the values were written.
    fn quarantine(mut self) -> Cost {
        let snapshot = self.cluster.world.machine(node_name(2)).copy_disk();
        Ledger::open(Arc::new(snapshot.clone()), Path::new("/data")).unwrap().mark_restored(1).unwrap();
        self.load();
        self.cluster.inject(Fault::Die(2, CrashKind::Kill));
        self.cluster.world.machine(node_name(2)).set_disk(snapshot);
        let before = self.total("coordinated_settled");
        self.cluster.inject(Fault::Start(2));
        let time = self.until(|run| run.info(2, "persistence", "data_setback").is_some_and(|cause| cause == "none"));
        self.finish(time, before)
    }

    /// Writes the values while a node is stopped, and returns the number of its hints.
    fn load_without_one_node(&mut self) -> usize {
        self.cluster.send(2, "SHUTDOWN");
        self.cluster.world.advance_until(LIMIT, |events| events.count(node_name(2), "ended") > 0);
        self.cluster.inject(Fault::Die(2, CrashKind::Kill));
        self.load();
        self.cluster.world.advance(3 * SECOND);
        let info = self.cluster.ask(0, "INFO cluster");
        let kept = info.split([',', '\r']).filter_map(|field| field.strip_prefix("hints="));
        let hints = kept.map(|count| count.parse::<usize>().unwrap()).sum();
        assert!(hints >= self.shape.keys / 3, "{info}");
        hints
    }

    /// Hints of the writers' later changes wait for the next scan, and are not timed.
    fn deliver_hints(mut self) -> Cost {
        let delivered = self.load_without_one_node() + self.total("hints_delivered");
        let before = self.total("coordinated_settled");
        self.cluster.inject(Fault::Start(2));
        let time = self.until(|run| run.total("hints_delivered") >= delivered);
        self.finish(time, before)
    }
}

/// Runs `operation` with strings and with collections, compares the times, and returns the cost with collections.
#[track_caller]
fn compare(operation: fn(Run) -> Cost, nodes: usize, settings: Overrides, shape: Shape) -> Cost {
    let [strings, collections] = [false, true].map(|it| operation(Run::new(nodes, settings, shape, it)));
    println!("{shape:?} on {nodes} nodes\n  strings     {strings:?}\n  collections {collections:?}");
    assert!(collections.time <= 2 * strings.time, "{shape:?}: {collections:?}, but with strings {strings:?}");
    collections
}

fn shapes(usual: &[Shape]) -> &[Shape] {
    if std::env::var_os("ANNULUS_CLUSTER_SEEDS").is_some() { &[SMALL, MEDIUM, LARGE] } else { usual }
}

/// Like [`compare`], and nothing may be done twice.
#[track_caller]
fn compare_idle(operation: fn(Run) -> Cost, nodes: usize, settings: Overrides, usual: &[Shape]) {
    for &shape in shapes(usual) {
        let cost = compare(operation, nodes, settings, shape);
        assert_eq!((cost.failed_syncs, cost.reproposals), (0, 0), "{shape:?}");
    }
}

#[track_caller]
fn compare_in_use(operation: fn(Run) -> Cost, nodes: usize, usual: &[Shape]) {
    for shape in shapes(usual) {
        compare(operation, nodes, SETTINGS, shape.in_use());
    }
}

#[test]
fn join_copies_collections_without_reproposals() {
    compare_idle(Run::join, 3, SETTINGS, &[SMALL]);
}

#[test]
fn join_copies_collections_at_the_previous_level() {
    compare_idle(Run::join, 3, HELD, &[LARGE]);
}

#[test]
fn join_copies_collections_in_use() {
    compare_in_use(Run::join, 3, &[MEDIUM]);
}

#[test]
fn replacement_copies_collections_without_reproposals() {
    compare_idle(Run::replace, 5, SETTINGS, &[MEDIUM]);
}

#[test]
fn quarantine_copies_collections_without_reproposals() {
    compare_idle(Run::quarantine, 3, SETTINGS, &[SMALL]);
}

#[test]
fn quarantine_copies_collections_in_use() {
    compare_in_use(Run::quarantine, 5, &[LARGE]);
}

#[test]
fn hints_deliver_collections_without_reproposals() {
    compare_idle(Run::deliver_hints, 3, SETTINGS, &[SMALL, LARGE]);
}

#[test]
fn hints_deliver_collections_in_use() {
    compare_in_use(Run::deliver_hints, 5, &[MEDIUM]);
}

/// Updates of other keys make the node take the lead back, so that the hints of its partitions have an old ballot.
#[test]
fn hints_of_collections_with_an_old_ballot_are_delivered_at_the_first_attempt() {
    let mut run = Run::new(3, &[("handoff-bandwidth", "512KB")], SMALL, true);
    run.load_without_one_node();
    run.cluster.inject(Fault::Start(2));
    run.until(|run| run.total("hints_delivered") > 0);
    run.cluster.world.advance(SECOND / 2);
    let time = run.until(|run| {
        (0..10).for_each(|key| drop(run.cluster.send(0, &format!("INCR count{key}"))));
        run.total("hints_bytes") == 0
    });
    assert_eq!(run.total("hints_refused"), 0);
    let cost = run.finish(time, 0);
    assert!(cost.reproposals > SMALL.keys / 20, "{cost:?}");
}

#[test]
fn hints_deliver_collections_at_the_previous_level() {
    let cost = Run::new(3, HELD, SMALL, true).deliver_hints();
    assert_eq!((cost.failed_syncs, cost.reproposals), (0, 0), "{cost:?}");
}

/// Whether a collection travels in a sync's response or by a catch-up, its bytes count against the limit.
#[test]
fn copies_of_a_join_follow_the_move_bandwidth() {
    for &shape in shapes(&[LARGE]) {
        let cost = Run::new(3, &[("move-bandwidth", "256KB")], shape, true).join();
        // The new node stores about three quarters of the keys.
        let seconds = (shape.keys * shape.bytes / 500_000) as u32;
        assert!(cost.time >= seconds * SECOND, "{shape:?}: {cost:?}");
    }
}
