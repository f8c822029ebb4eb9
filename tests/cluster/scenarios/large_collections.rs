//! Tests of large collections in a cluster: each replica stores the elements in separate cells and receives deltas.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use annulus_base::types::Database;
use annulus_env::{Disk, OpenMode};
use annulus_kv::replica::Replica;

use crate::scenarios::anti_entropy::coordinator_counter;
use crate::sim::cluster::{Cluster, Overrides};
use crate::sim::faults::{Fault, Rng, node_name};
use crate::sim::machine::CrashKind;
use crate::sim::trio::{Trio, preference_list};

/// Makes nearly every collection large.
const SMALL_INLINE_LIMIT: Overrides = &[("collection-inline-max", "64")];
const SECOND: Duration = Duration::from_secs(1);

/// A script that moves one element between two lists.
const MOVE_SCRIPT: &str = "EVAL return(redis.call([[lmove]],KEYS[1],KEYS[2],[[left]],[[right]])) 2 jobs{q} done{q}";

/// The expected state of one client's list, set, hash, sorted set and stream.
#[derive(Default)]
struct Model {
    list: VecDeque<String>,
    set: BTreeMap<String, String>,
    hash: BTreeMap<String, String>,
    ranks: BTreeMap<String, i64>,
    stream: Stream,
}

/// A stream with one consumer group of one consumer.
#[derive(Default)]
struct Stream {
    entries: BTreeMap<u64, String>,
    last: u64,
    /// The last id delivered to the group, once the group exists.
    last_delivered: Option<u64>,
    pending: BTreeSet<u64>,
}

fn entries<'a>(entries: impl Iterator<Item = (&'a u64, &'a String)>) -> String {
    let entry = |(ms, value): (&u64, &String)| {
        bulks([&*format!("{ms}-0")].into_iter()).replacen("*1", "*2", 1) + &bulks(["f", value].into_iter())
    };
    let entries: Vec<String> = entries.map(entry).collect();
    format!("*{}\r\n{}", entries.len(), entries.concat())
}

impl Stream {
    fn step(&mut self, rng: &mut Rng, value: String) -> (String, String) {
        let Some(given) = self.last_delivered else {
            self.last_delivered = Some(0);
            return ("XGROUP CREATE stream g 0 MKSTREAM".into(), "+OK\r\n".into());
        };
        let (some, count) = (self.last.saturating_sub(rng.below(12)), |is| format!(":{}\r\n", usize::from(is)));
        match rng.below(8) {
            0 => (format!("XDEL stream {some}"), count(self.entries.remove(&some).is_some())),
            1 => (format!("XACK stream g {some}"), count(self.pending.remove(&some))),
            2 if self.entries.range(given + 1..).next().is_some() => {
                let new = self.entries.range(given + 1..).take(3);
                self.pending.extend(new.clone().map(|(ms, _)| *ms));
                self.last_delivered = self.pending.last().copied();
                let reply = format!("*1\r\n*2\r\n$6\r\nstream\r\n{}", entries(new));
                ("XREADGROUP GROUP g c COUNT 3 STREAMS stream >".into(), reply)
            }
            _ => {
                self.last += 1;
                let (command, id) =
                    (format!("XADD stream MAXLEN 50 {} f {value}", self.last), format!("{}-0", self.last));
                self.entries.insert(self.last, value);
                if self.entries.len() > 50 {
                    self.entries.pop_first();
                }
                (command, format!("${}\r\n{id}\r\n", id.len()))
            }
        }
    }
}

fn bulks<'a>(words: impl Iterator<Item = &'a str>) -> String {
    let words: Vec<&str> = words.collect();
    let all: String = words.iter().map(|word| format!("${}\r\n{word}\r\n", word.len())).collect();
    format!("*{}\r\n{all}", words.len())
}

/// The strings of an array reply, sorted.
fn sorted(answer: &str) -> Vec<&str> {
    let mut lines: Vec<&str> = answer.split("\r\n").skip(1).filter(|line| !line.starts_with('$')).collect();
    lines.sort_unstable();
    lines
}

impl Model {
    /// Returns a random command and its expected reply.
    fn step(&mut self, rng: &mut Rng) -> (String, String) {
        let (name, value) = (format!("name{}", rng.below(60)), format!("value-{}", rng.below(1000)));
        let count = |count: usize| format!(":{count}\r\n");
        match rng.below(17) {
            13.. => self.stream.step(rng, value),
            0..3 => {
                let more: Vec<String> = (0..=rng.below(4)).map(|part| format!("{value}.{part}")).collect();
                self.list.extend(more.iter().cloned());
                (format!("RPUSH list {}", more.join(" ")), count(self.list.len()))
            }
            3 => {
                self.list.push_front(value.clone());
                (format!("LPUSH list {value}"), count(self.list.len()))
            }
            4 => {
                let first =
                    self.list.pop_front().map_or("$-1\r\n".to_owned(), |it| format!("${}\r\n{it}\r\n", it.len()));
                ("LPOP list".into(), first)
            }
            5 if self.list.len() > 3 => {
                let place = rng.below(self.list.len() as u64) as usize;
                self.list[place].clone_from(&value);
                (format!("LSET list {place} {value}"), "+OK\r\n".into())
            }
            6 if self.list.len() > 60 => {
                self.list.drain(..7);
                self.list.truncate(self.list.len() - 5);
                ("LTRIM list 7 -6".into(), "+OK\r\n".into())
            }
            7 if !self.list.is_empty() => {
                self.list.rotate_right(1);
                let turned = &self.list[0];
                ("LMOVE list list RIGHT LEFT".into(), format!("${}\r\n{turned}\r\n", turned.len()))
            }
            8 => {
                let is_new = self.set.insert(name.clone(), String::new()).is_none();
                (format!("SADD set {name}"), count(usize::from(is_new)))
            }
            9 => (format!("SREM set {name}"), count(usize::from(self.set.remove(&name).is_some()))),
            10 => {
                let is_new = self.hash.insert(name.clone(), value.clone()).is_none();
                (format!("HSET hash {name} {value}"), count(usize::from(is_new)))
            }
            11 => {
                let score = rng.below(50) as i64;
                let is_new = self.ranks.insert(name.clone(), score).is_none();
                (format!("ZADD ranks {score} {name}"), count(usize::from(is_new)))
            }
            _ => (format!("ZREM ranks {name}"), count(usize::from(self.ranks.remove(&name).is_some()))),
        }
    }

    /// Asserts that a node returns the model's state at the given read level.
    #[track_caller]
    fn check(&self, trio: &mut Trio, node: usize, level: &str) {
        let mut ask = |line: &str| {
            let answer = trio.ask(node, &format!("CONSISTENCY READ {level}\n{line}"));
            answer.strip_prefix("+OK\r\n").unwrap_or_else(|| panic!("{answer}")).to_owned()
        };
        assert_eq!(ask("LRANGE list 0 -1"), bulks(self.list.iter().map(String::as_str)), "node {node}");
        assert_eq!(ask("LLEN list"), format!(":{}\r\n", self.list.len()));
        assert_eq!(sorted(&ask("SMEMBERS set")), sorted(&bulks(self.set.keys().map(String::as_str))));
        let fields = self.hash.iter().flat_map(|(name, value)| [&**name, &**value]);
        assert_eq!(sorted(&ask("HGETALL hash")), sorted(&bulks(fields)));
        let mut ranks: Vec<(i64, &str)> = self.ranks.iter().map(|(name, score)| (*score, &**name)).collect();
        ranks.sort_unstable();
        assert_eq!(ask("ZRANGE ranks 0 -1"), bulks(ranks.iter().map(|(_, name)| *name)));
        assert_eq!(ask("XRANGE stream - +"), entries(self.stream.entries.iter()), "node {node}");
        assert_eq!(ask("XLEN stream"), format!(":{}\r\n", self.stream.entries.len()));
        let pending = ask("XPENDING stream g - + 999");
        let pending = pending.split("\r\n").filter_map(|line| line.strip_suffix("-0")?.parse().ok());
        assert_eq!(pending.collect::<BTreeSet<u64>>(), self.stream.pending);
    }
}

fn start_cluster(seed: u64) -> Trio {
    Trio::found_with(seed, SMALL_INLINE_LIMIT)
}

/// Whether a node's WAL contains a chunk of `key`. No command reveals the storage form, and few chunks are still alive
/// after a run.
pub(crate) fn has_logged_elements(trio: &mut Trio, node: usize, key: &str) -> bool {
    // Chunks have the key's own encoding, in a database whose number is greater by 64.
    let mut cell = Replica::cell(Database(0), key.as_bytes());
    cell[2] += 64;
    let disk = trio.world.machine(node_name(node)).disk();
    disk.files().iter().filter(|path| path.to_string_lossy().contains("/log-")).any(|path| {
        let file = disk.open(path, OpenMode::Read).unwrap();
        let mut bytes = vec![0; file.len().unwrap() as usize];
        file.read_at(&mut bytes, 0).unwrap();
        bytes.windows(cell.len()).any(|window| window == &cell[..])
    })
}

#[test]
fn large_collection_is_consistent_through_any_node() {
    let (mut trio, mut rng, mut model) = (start_cluster(701), Rng(701), Model::default());
    for step in 0..900 {
        let (command, expected) = model.step(&mut rng);
        assert_eq!(trio.ask(rng.below(3) as usize, &command), expected, "{command}");
        if step % 100 == 99 {
            model.check(&mut trio, step / 100 % 3, "QUORUM");
        }
    }
    trio.world.advance(SECOND);
    (0..3).for_each(|node| model.check(&mut trio, node, "ONE"));
}

#[test]
fn restarted_node_regains_all_elements() {
    let (mut trio, mut rng, mut model) = (start_cluster(702), Rng(702), Model::default());
    for round in 0..6 {
        let away = round % 3;
        for _ in 0..60 {
            let (command, expected) = model.step(&mut rng);
            assert_eq!(trio.ask(rng.below(3) as usize, &command), expected, "{command}");
        }
        trio.inject(Fault::Die(away, if round % 2 == 0 { CrashKind::Kill } else { CrashKind::Power }));
        trio.world.advance(5 * SECOND);
        for _ in 0..60 {
            let (command, expected) = model.step(&mut rng);
            assert_eq!(trio.ask((away + 1 + rng.below(2) as usize) % 3, &command), expected, "{command}");
        }
        trio.inject(Fault::Start(away));
        trio.wait_for_all();
        let (command, expected) = model.step(&mut rng);
        assert_eq!(trio.ask(away, &command), expected, "{command}");
        trio.world.advance(30 * SECOND);
        model.check(&mut trio, away, "ONE");
    }
}

#[test]
fn fields_expire_on_a_node_that_was_down() {
    let mut trio = start_cluster(711);
    let hashes = [("short", 0), ("long", 40)];
    for (hash, more) in hashes {
        let others: Vec<String> = (0..more).map(|number| format!("field{number} v")).collect();
        let added = trio.ask(0, &format!("HSET {hash} a 1 b 2 c 3 {}", others.join(" ")));
        assert_eq!(added, format!(":{}\r\n", more + 3));
        assert_eq!(trio.ask(1, &format!("HEXPIRE {hash} 20 FIELDS 2 a b")), "*2\r\n:1\r\n:1\r\n");
    }
    trio.world.advance(SECOND);
    assert_eq!(hashes.map(|(hash, _)| has_logged_elements(&mut trio, 2, hash)), [false, true]);
    // Checks that each replica has the TTLs itself; later the leader's sweep would hide a missing one.
    let check_times = |trio: &mut Trio, nodes: &[usize], expected: [bool; 3]| {
        for (node, (hash, _)) in nodes.iter().flat_map(|node| hashes.map(|hash| (*node, hash))) {
            let answer = trio.ask_at(node, "ONE", &format!("HTTL {hash} FIELDS 3 a b c"));
            let expires: Vec<bool> = answer.lines().skip(1).map(|line| !line.starts_with(":-")).collect();
            assert_eq!(expires, expected, "{hash} at {node}: {answer}");
        }
    };
    check_times(&mut trio, &[0, 1, 2], [true, true, false]);
    trio.inject(Fault::Die(2, CrashKind::Kill));
    trio.world.advance(5 * SECOND);
    for (hash, _) in hashes {
        assert_eq!(trio.ask(0, &format!("HPERSIST {hash} FIELDS 1 b")), "*1\r\n:1\r\n");
        assert_eq!(trio.ask(1, &format!("HGETEX {hash} EX 5 FIELDS 1 c")), bulks(["3"].into_iter()));
        assert_eq!(trio.ask(0, &format!("HMGET {hash} a b c")), bulks(["1", "2", "3"].into_iter()));
    }
    check_times(&mut trio, &[0, 1], [true, false, true]);
    trio.world.advance(30 * SECOND);
    trio.inject(Fault::Start(2));
    trio.wait_for_all();
    for level in ["QUORUM", "ONE"] {
        for (node, (hash, more)) in (0..3).rev().flat_map(|node| hashes.map(|hash| (node, hash))) {
            let answer = trio.ask(node, &format!("CONSISTENCY READ {level}\nHMGET {hash} a b c\nHKEYS {hash}"));
            let expected = format!("+OK\r\n*3\r\n$-1\r\n$1\r\n2\r\n$-1\r\n*{}\r\n", more + 1);
            assert!(answer.starts_with(&expected), "{hash} at {node}, {level}: {answer}");
        }
        trio.world.advance(30 * SECOND);
    }
}

#[test]
fn pipelined_and_transactional_pushes_all_replicate() {
    let mut trio = start_cluster(703);
    let mut expected = Vec::new();
    for round in 0..12 {
        let elements: Vec<String> = (0..40).map(|number| format!("{round}.{number}")).collect();
        let push = |element: &String| format!("RPUSH jobs{{q}} {element}");
        let lines: Vec<String> = elements.iter().map(push).collect();
        let lines = lines.join("\n");
        let answer = match round % 3 {
            0 => trio.ask(round % 3, &lines),
            1 => trio.ask(round % 3, &format!("MULTI\n{lines}\nEXEC")),
            _ => trio.ask(round % 3, &format!("RPUSH jobs{{q}} {}", elements.join(" "))),
        };
        assert!(!answer.contains('-'), "{answer}");
        expected.extend(elements);
    }
    for (taken, element) in expected.iter().take(200).enumerate() {
        let answer = trio.ask(taken % 3, MOVE_SCRIPT);
        assert!(answer.ends_with(&format!("{element}\r\n")), "{answer}");
    }
    trio.world.advance(SECOND);
    for node in 0..3 {
        let answer = trio.ask(node, "CONSISTENCY READ ONE\nLRANGE jobs{q} 0 -1\nLRANGE done{q} 0 -1");
        let (rest, done) = (&expected[200..], &expected[..200]);
        let [rest, done] = [rest, done].map(|part| bulks(part.iter().map(String::as_str)));
        assert_eq!(answer, format!("+OK\r\n{rest}{done}"), "node {node}");
    }
}

/// Uses more data than fits into one cell at the default settings.
#[test]
fn new_replica_receives_all_elements() {
    let mut cluster = Cluster::with_nodes(3, 704, &[]);
    cluster.world.advance(10 * SECOND);
    let job = |list: usize, number: usize| format!("{list}.{number}-{}", "x".repeat(7000));
    for number in 0..160 {
        for list in 0..4 {
            let push = format!("RPUSH jobs{list} {}", job(list, number));
            assert_eq!(cluster.ask(number % 3, &push), format!(":{}\r\n", number + 1));
        }
    }
    let new = cluster.join(0);
    let is_over = |cluster: &mut Cluster| {
        let reply = cluster.ask(0, "RING");
        cluster.world.events.count(node_name(new), "serves") > 0 && reply.contains("moving-arcs\r\n:0\r\n")
    };
    let end = cluster.world.elapsed() + 240 * SECOND;
    cluster.world.advance(10 * SECOND);
    while !is_over(&mut cluster) {
        assert!(cluster.world.elapsed() < end, "{}", cluster.world.events.text());
        cluster.world.advance(SECOND);
    }
    for away in 0..3 {
        cluster.inject(Fault::Die(away, CrashKind::Kill));
        cluster.world.advance(10 * SECOND);
        for list in 0..4 {
            let by = (away + 1 + list % 2) % 3;
            let answer = cluster.ask(by, &format!("LLEN jobs{list}\nLINDEX jobs{list} 80\nLINDEX jobs{list} -1"));
            let [inner, last] =
                [80, 159].map(|number| job(list, number)).map(|job| format!("${}\r\n{job}\r\n", job.len()));
            assert!(answer == format!(":160\r\n{inner}{last}"), "{list} without {away}: {}", &answer[..60]);
        }
        cluster.inject(Fault::Start(away));
        cluster.wait_for_all();
    }
}

/// At any moment each replica has a different version, and none keeps one for a whole round.
#[test]
fn large_list_is_readable_under_constant_writes() {
    let mut trio = start_cluster(705);
    let mut writes = vec![trio.send(0, &format!("RPUSH list{}", " element".repeat(100)))];
    trio.await_reply(&writes[0]).unwrap();
    [(0, 1, 3), (0, 2, 5), (1, 2, 4)]
        .into_iter()
        .for_each(|(one, other, ms)| trio.inject(Fault::Delay(one, other, ms)));
    let reproposed = |trio: &mut Trio| (0..3).map(|node| coordinator_counter(trio, node, "settled")).sum::<u64>();
    let before = reproposed(&mut trio);
    for node in [0, 1, 2].repeat(3) {
        let (acknowledged, begun) = (writes.iter().filter(|write| write.is_answered()).count(), trio.world.elapsed());
        let read = trio.send(node, "LRANGE list 50 -1");
        while !read.is_finished() {
            writes.push(trio.send(writes.len() % 3, "RPUSH list element"));
            trio.world.advance(SECOND / 500);
            assert!(trio.world.elapsed() - begun < SECOND / 5, "node {node} does not get through");
        }
        let found = trio.await_reply(&read).unwrap().matches("element").count();
        assert!((49 + acknowledged..50 + writes.len()).contains(&found), "{found} of {acknowledged}");
    }
    assert_eq!(reproposed(&mut trio), before, "all elements were sent");
}

/// The leader replaces a large list with a string during a read round, and dies before any other replica has the
/// string.
#[test]
fn unreplicated_type_change_causes_no_wrongtype() {
    let mut trio = start_cluster(712);
    let [leader, second, third] = preference_list(&mut trio, "list")[..] else { panic!("three hold it") };
    assert_eq!(trio.ask(leader, &format!("RPUSH list{}", " element".repeat(100))), ":100\r\n");
    trio.world.advance(SECOND);
    [second, third].into_iter().for_each(|other| trio.inject(Fault::Delay(leader, other, 50)));
    let _write = trio.send(leader, "SET list string XX");
    trio.world.advance(Duration::from_millis(10));
    let read = trio.send(leader, "LRANGE list 0 -1");
    // Both commands have their answers, and the string is in flight.
    trio.world.advance(Duration::from_millis(120));
    trio.isolate(leader);
    assert_eq!(trio.local_get(leader, "list").as_deref(), Some("string"));
    let answer = trio.await_reply(&read).unwrap();
    trio.inject(Fault::Die(leader, CrashKind::Kill));
    assert_eq!(trio.retry_until_ok(second, "QUORUM", "LLEN list"), ":100\r\n");
    assert!(answer.starts_with("-TIMEOUT ") || answer.starts_with("-UNAVAILABLE "), "{answer}");
}
