//! Tests of commands that are too long to run under a shard's lock, and of replies that are streamed.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpStream;
use std::sync::atomic::{AtomicBool, Ordering};

use rustix::process::Signal;

use crate::bootstrap::{all_are_connected, start_cluster, wait_until};
use crate::server::{Connection, Server};

/// Enough elements, of [`name`]'s size, to exceed the work limit.
const COUNT: usize = 12_000;

fn name(number: usize) -> String {
    format!("{number:0>100}")
}

fn info(node: &Server, field: &str) -> usize {
    let stats = node.connect().line("INFO stats");
    let value = stats.lines().find_map(|line| line.strip_prefix(field)?.strip_prefix(':'));
    value.and_then(|value| value.parse().ok()).unwrap_or_else(|| panic!("no {field} in {stats}"))
}

fn total(nodes: &[Server], field: &str) -> usize {
    nodes.iter().map(|node| info(node, field)).sum()
}

fn fill(client: &mut Connection, command: &str, element: impl Fn(usize) -> String) {
    for first in (0..COUNT).step_by(4000) {
        let elements: Vec<String> = (first..first + 4000).map(&element).collect();
        client.number(&format!("{command} {}", elements.join(" ")));
    }
}

/// A client that reads replies of any size in linear time.
struct Reader(BufReader<TcpStream>);

impl Reader {
    fn new(node: &Server) -> Reader {
        Reader(BufReader::new(TcpStream::connect(("127.0.0.1", node.port())).expect("a running node")))
    }

    fn send(&mut self, line: &str) {
        self.0.get_mut().write_all(format!("{line}\r\n").as_bytes()).expect("an open socket");
    }

    fn line(&mut self) -> String {
        let mut line = String::new();
        assert!(self.0.read_line(&mut line).expect("a reply") > 0, "the server closed the connection");
        line.trim_end().to_owned()
    }

    /// Reads `count` replies, and appends their headers and strings.
    fn read(&mut self, count: usize, words: &mut Vec<Vec<u8>>) {
        for _ in 0..count {
            let line = self.line();
            let length = line[1..].parse().unwrap_or(0);
            let mut word = line.clone().into_bytes();
            if line.starts_with('$') {
                word = vec![0; length + 2];
                self.0.read_exact(&mut word).expect("a valid reply");
                word.truncate(length);
            }
            words.push(word);
            match &line[..1] {
                "*" | "~" => self.read(length, words),
                "%" => self.read(2 * length, words),
                _ => {}
            }
        }
    }

    fn ask(&mut self, line: &str) -> Vec<Vec<u8>> {
        let mut words = Vec::new();
        self.send(line);
        self.read(1, &mut words);
        words
    }

    /// Checks that `line` gets the same reply as inside EXEC, where nothing is streamed.
    #[track_caller]
    fn check_like_exec(&mut self, line: &str, is_ordered: bool) {
        let mut streamed = self.ask(line);
        self.ask("MULTI");
        self.ask(line);
        let mut whole = self.ask("EXEC").split_off(1);
        assert!(streamed.len() > COUNT / 2, "{line}: {}", String::from_utf8_lossy(&streamed[0]));
        assert_eq!(streamed[0], whole[0], "{line}");
        if !is_ordered {
            streamed.sort_unstable();
            whole.sort_unstable();
        }
        assert!(streamed == whole, "{line}");
    }
}

#[test]
fn streamed_replies_equal_whole_ones() {
    let server = Server::start();
    let (mut client, mut reader) = (server.connect(), Reader::new(&server));
    fill(&mut client, "SADD set", name);
    fill(&mut client, "RPUSH list", name);
    fill(&mut client, "HSET hash", |number| format!("{} {number}", name(number)));
    fill(&mut client, "ZADD zset", |number| format!("{number} {}", name(number)));
    let script = b"for i = 1, ARGV[1] do redis.call('XADD', KEYS[1], i .. '-0', 'f', ARGV[2]) end";
    client.call(&[b"EVAL", script, b"1", b"stream", COUNT.to_string().as_bytes(), name(0).as_bytes()]);
    client.check(&[(&format!("HPEXPIRE hash 1 FIELDS 1 {}", name(7)), "*1\r\n:1\r\n")]);
    client.until(&format!("HEXISTS hash {}", name(7)), 0);
    for line in ["SMEMBERS set", "HGETALL hash", "HKEYS hash", "HVALS hash"] {
        reader.check_like_exec(line, false);
    }
    for line in [
        "LRANGE list 3 -5",
        "ZRANGE zset 3 -5 REV WITHSCORES",
        "ZRANGEBYSCORE zset (5 +inf LIMIT 9 11000",
        "ZREVRANGEBYLEX zset + - LIMIT 9 11000",
        "XRANGE stream 5 11500",
        "XREVRANGE stream + (3 COUNT 11000",
    ] {
        reader.check_like_exec(line, true);
    }
    reader.ask("HELLO 3");
    reader.check_like_exec("ZRANGE zset 0 -1 WITHSCORES", true);
    reader.check_like_exec("HGETALL hash", false);
    reader.check_like_exec("SMEMBERS set", false);
    let payload = reader.ask("DUMP zset").remove(0);
    assert_eq!(client.call(&[b"RESTORE", b"restored", b"0", &payload]), b"+OK\r\n");
    assert!(reader.ask("ZRANGE restored 0 -1 WITHSCORES") == reader.ask("ZRANGE zset 0 -1 WITHSCORES"));
    // A reply in a pipeline comes before the later writes.
    reader.send("LRANGE list 0 -1\r\nDEL list");
    let mut words = Vec::new();
    reader.read(2, &mut words);
    assert_eq!((words.len(), &words[COUNT + 1][..]), (COUNT + 2, &b":1"[..]));
    assert_eq!(info(&server, "total_error_replies"), 0);
}

/// Runs long commands beside a writer of their key, through every node in turn.
fn run_long_commands(nodes: &[Server]) {
    let mut clients: Vec<Connection> = nodes.iter().map(Server::connect).collect();
    fill(&mut clients[0], "ZADD zset", |number| format!("{number} {}", name(number)));
    fill(&mut clients[0], "RPUSH list", name);
    let is_done = AtomicBool::new(false);
    let added = std::thread::scope(|scope| {
        let writer = scope.spawn(|| {
            let (mut client, mut added) = (nodes[0].connect(), 0);
            while !is_done.load(Ordering::Relaxed) {
                // A write that timed out at the command's lock had no effect.
                added += i64::from(client.line(&format!("ZADD zset -1 new-{added}")) == ":1\r\n");
            }
            added
        });
        let reply = clients[1 % nodes.len()].line("ZREMRANGEBYSCORE zset 0 (9000");
        is_done.store(true, Ordering::Relaxed);
        assert_eq!(reply, ":9000\r\n");
        writer.join().expect("the writer succeeds")
    });
    assert_eq!(clients[0].number("ZREMRANGEBYSCORE zset -1 -1"), added);
    // As at the prompt of redis-cli.
    clients[0].check(&[("CONSISTENCY RECEIPTS ON", "+OK\r\n")]);
    // Through the leader and through the others, with a command behind it that must not overtake.
    for client in &mut clients {
        client.send_bytes(b"LREM list 0 extra\r\nRPUSH list extra\r\nLREM list 0 extra\r\n");
        let replies = [(); 3].map(|()| String::from_utf8(client.reply()).expect("text"));
        assert_eq!(replies.concat(), format!(":0\r\n:{}\r\n:1\r\n", COUNT + 1));
    }
    let steps = [
        ("ZCARD zset", ":3000\r\n".to_owned()),
        ("SORT list ALPHA DESC STORE sorted", format!(":{COUNT}\r\n")),
        ("PEXPIREAT sorted 99999999999999", ":1\r\n".to_owned()),
        ("RENAME sorted renamed", "+OK\r\n".to_owned()),
        ("EXISTS sorted", ":0\r\n".to_owned()),
        ("PEXPIRETIME renamed", ":99999999999999\r\n".to_owned()),
        ("MULTI", "+OK\r\n".to_owned()),
        ("INCR counter", "+QUEUED\r\n".to_owned()),
        ("COPY renamed copy", "+QUEUED\r\n".to_owned()),
        ("LSET copy 1 changed", "+QUEUED\r\n".to_owned()),
        ("EXEC", "*3\r\n:1\r\n:1\r\n+OK\r\n".to_owned()),
    ];
    let last = clients.last_mut().expect("a reply");
    steps.iter().for_each(|(line, reply)| last.check(&[(line, reply)]));
    assert!(total(nodes, "long_commands") >= 4);
    check_long_probe(nodes);
}

/// An intersection is long if it probes many members, although it can read its smaller input within the work limit.
fn check_long_probe(nodes: &[Server]) {
    let mut client = nodes[0].connect();
    (0..5).for_each(|part| fill(&mut client, "SADD many", |number| name(part * COUNT + number)));
    let names = |count| (0..count).map(|number| name(14 * number)).collect::<Vec<_>>().join(" ");
    client.check(&[
        (&format!("SADD few {}", names(10)), ":10\r\n"),
        (&format!("SADD some {}", names(4000)), ":4000\r\n"),
    ]);
    let before = total(nodes, "long_commands");
    client.check(&[("SINTERCARD 2 few many", ":10\r\n")]);
    assert_eq!(total(nodes, "long_commands"), before);
    client.check(&[("SINTERCARD 2 some many", ":4000\r\n"), ("DEL few some many", ":3\r\n")]);
    assert_eq!(total(nodes, "long_commands"), before + 1);
}

fn check_results(node: &Server) {
    let bulk = |text: &str| format!("${}\r\n{text}\r\n", text.len());
    let expected: [(&str, &str); 7] = [
        ("ZCARD zset", ":3000\r\n"),
        (&format!("ZSCORE zset {}", name(8999)), "$-1\r\n"),
        (&format!("ZRANK zset {}", name(9001)), ":1\r\n"),
        ("LINDEX renamed 5000", &bulk(&name(COUNT - 5001))),
        ("LINDEX copy 1", &bulk("changed")),
        ("LINDEX copy 9000", &bulk(&name(COUNT - 9001))),
        ("GET counter", &bulk("1")),
    ];
    // This replica may not have been in the quorum of the writes.
    for (line, reply) in expected {
        wait_until(line, || pipeline(&mut node.connect(), &["CONSISTENCY READ ONE", line])[1] == reply);
    }
}

/// Sends `lines` at once, and returns their replies.
fn pipeline(client: &mut Connection, lines: &[&str]) -> Vec<String> {
    client.send_bytes(format!("{}\r\n", lines.join("\r\n")).as_bytes());
    lines.iter().map(|_| String::from_utf8(client.reply()).expect("text")).collect()
}

/// Checks through every node that the commands behind a long one neither affect it nor are affected by it.
fn check_later_session_changes(nodes: &[Server]) {
    for node in nodes {
        let mut client = node.connect();
        fill(&mut client, "ZADD big", |number| format!("{number} {}", name(number)));
        pipeline(&mut client, &["SELECT 1", "ZADD big 1 kept", "SELECT 0"]);
        let before = total(nodes, "long_commands");
        let lines = ["ZREMRANGEBYSCORE big 1 +inf", "SELECT 1", "CONSISTENCY NEXT READ ALL"];
        assert_eq!(pipeline(&mut client, &lines).concat(), format!(":{}\r\n+OK\r\n+OK\r\n", COUNT - 1));
        assert_eq!(total(nodes, "long_commands"), before + 1);
        assert!(client.line("CONSISTENCY").contains("next"));
        client.check(&[("ZSCORE big kept", "$1\r\n1\r\n"), ("SELECT 0", "+OK\r\n"), ("ZCARD big", ":1\r\n")]);
    }
}

#[test]
fn long_command_keeps_its_database_and_levels() {
    check_later_session_changes(&[Server::start()]);
}

#[test]
fn long_transaction_counts_once_and_invalidates_its_keys() {
    let server = Server::start();
    let (mut client, mut tracker) = (server.connect(), Reader::new(&server));
    fill(&mut client, "RPUSH list", name);
    for line in ["HELLO 3", "CLIENT TRACKING ON", "EXISTS counter"] {
        tracker.ask(line);
    }
    let mut lines = vec!["MULTI"];
    lines.extend(["INCR counter", "PUBLISH channel message"].repeat(100));
    lines.extend(["COPY list copy", "PING", "SELECT 1", "INCR counter", "EXEC"]);
    let reply = pipeline(&mut client, &lines).pop().unwrap();
    assert!(reply.ends_with(":100\r\n:0\r\n:1\r\n+PONG\r\n+OK\r\n:1\r\n"), "{reply}");
    assert_eq!(info(&server, "long_commands"), 1);
    assert_eq!([(); 6].map(|()| tracker.line()), [">2", "$10", "invalidate", "*1", "$7", "counter"]);
}

#[test]
fn long_commands_work_through_nodes_without_the_key() {
    let nodes = start_cluster(&["--replicas", "1", "--request-timeout", "5s"]);
    wait_until("the cluster's start", || all_are_connected(&nodes));
    check_later_session_changes(&nodes);
    fill(&mut nodes[0].connect(), "GEOADD places", |number| format!("13.{number:05} 52 {}", name(number)));
    let search = "GEOSEARCH places FROMLONLAT 13 52 BYRADIUS 100 km ASC COUNT 1";
    for node in &nodes {
        let replies = pipeline(&mut node.connect(), &["CONSISTENCY READ ONE", search, "SELECT 1"]);
        assert_eq!(replies[1], format!("*1\r\n$100\r\n{}\r\n", name(0)));
    }
}

/// Reads more than 64 MB through each of `readers`, and changes the hash in the middle of each reply.
fn stream_a_huge_hash(nodes: &[Server], readers: &[&Server]) {
    let (mut client, fields) = (nodes[0].connect(), 70);
    let mut write = |field: usize, byte: u8| {
        let reply = client.call(&[b"HSET", b"huge", field.to_string().as_bytes(), &vec![byte; 1 << 20]]);
        assert!(reply.starts_with(b":"), "{}", String::from_utf8_lossy(&reply));
    };
    (0..fields).for_each(|field| write(field, b'a'));
    for node in readers {
        let (mut reader, mut words) = (Reader::new(node), Vec::new());
        reader.send("HVALS huge");
        assert_eq!(reader.line(), format!("*{fields}"));
        (0..fields).step_by(10).for_each(|field| write(field, b'b'));
        reader.read(fields, &mut words);
        assert!(words.iter().all(|value| value.len() == 1 << 20 && value[0] == b'a'));
        (0..fields).step_by(10).for_each(|field| write(field, b'a'));
        // A client that vanishes releases its snapshot.
        reader.send("HGETALL huge");
        assert_eq!(reader.line(), format!("*{}", 2 * fields));
        assert!(total(nodes, "streamed_replies") >= 1);
        drop(reader);
        wait_until("the release of the snapshot", || total(nodes, "streamed_replies") == 0);
    }
}

#[test]
fn long_commands_on_one_node_are_atomic_and_durable() {
    let mut nodes = [Server::start()];
    run_long_commands(&nodes);
    nodes[0].signal(Signal::KILL);
    nodes[0].wait_until_it_ends();
    nodes[0].start_again(&[]);
    check_results(&nodes[0]);
}

#[test]
fn reply_above_64_mb_shows_one_version() {
    // Small memtables are flushed during the replies.
    let nodes = [Server::with(&["--memtable-bytes", "8mb"])];
    stream_a_huge_hash(&nodes, &[&nodes[0]]);
    let (mut reader, mut words) = (Reader::new(&nodes[0]), Vec::new());
    reader.send("HVALS huge");
    assert_eq!(reader.line(), "*70");
    nodes[0].connect().check(&[
        ("MULTI", "+OK\r\n"),
        ("HVALS huge", "+QUEUED\r\n"),
        ("EXEC", "*1\r\n-ERR the command needs more than 64 MB of a collection or string; request less at a time\r\n"),
        ("FLUSHALL", "+OK\r\n"),
    ]);
    reader.read(70, &mut words);
    assert!(words.iter().all(|value| value.len() == 1 << 20));
}

#[test]
fn long_commands_reach_every_replica() {
    let nodes = start_cluster(&["--request-timeout", "5s"]);
    wait_until("the cluster's start", || all_are_connected(&nodes));
    run_long_commands(&nodes);
    for node in &nodes {
        check_results(node);
        assert_eq!(Reader::new(node).ask("LRANGE copy 0 -1").len(), COUNT + 1);
    }
}

#[test]
fn replies_are_streamed_through_nodes_without_the_key() {
    let nodes = start_cluster(&["--replicas", "1", "--request-timeout", "5s"]);
    wait_until("the cluster's start", || all_are_connected(&nodes));
    // At least one of them is not the replica.
    stream_a_huge_hash(&nodes, &[&nodes[0], &nodes[1]]);
}
