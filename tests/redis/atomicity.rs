//! Tests that transactions and multi-key commands are atomic for concurrent clients on several reactors.

use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;

use crate::server::{Connection, Server, bulks};

/// Runs `write` a hundred times while three other connections run `read` in a loop.
fn with_concurrent_readers(
    server: &Server,
    mut write: impl FnMut(&mut Connection, usize),
    read: impl Fn(&mut Connection) + Sync,
) {
    let ends = AtomicBool::new(false);
    write(&mut server.connect(), 0);
    thread::scope(|scope| {
        for _ in 0..3 {
            scope.spawn(|| {
                let mut client = server.connect();
                while !ends.load(Ordering::Relaxed) {
                    read(&mut client);
                }
            });
        }
        let mut client = server.connect();
        (1..100).for_each(|round| write(&mut client, round));
        ends.store(true, Ordering::Relaxed);
    });
}

fn exec(client: &mut Connection, lines: &[&str]) -> String {
    client.line("MULTI");
    lines.iter().for_each(|line| assert_eq!(client.line(line), "+QUEUED\r\n", "{line}"));
    client.line("EXEC")
}

#[test]
fn watch_loses_no_update_with_whole_database_commands() {
    let server = Server::with(&["--reactors", "4"]);
    server.connect().check(&[("SET k 0", "+OK\r\n")]);
    for other in ["KEYS none*", "DBSIZE", "SCAN 0", "INFO keyspace"] {
        let before = server.connect().line("GET k");
        let count =
            |reply: &str| reply.split("\r\n").nth(1).and_then(|count| count.parse::<u64>().ok()).expect("a count");
        let increase = || {
            let mut client = server.connect();
            let try_once = |_: &usize| {
                client.line("WATCH k");
                let next = count(&client.line("GET k")) + 1;
                exec(&mut client, &[other, &format!("SET k {next}")]) != "*-1\r\n"
            };
            (0..60).filter(try_once).count() as u64
        };
        let done: u64 = thread::scope(|scope| {
            let clients: Vec<_> = (0..4).map(|_| scope.spawn(increase)).collect();
            clients.into_iter().map(|client| client.join().expect("a client only counts")).sum()
        });
        assert!(done > 0, "{other}");
        assert_eq!(count(&server.connect().line("GET k")), count(&before) + done, "{other}");
    }
}

#[test]
fn flush_and_following_writes_appear_atomically() {
    let server = Server::with(&["--reactors", "4"]);
    let refill = |client: &mut Connection, round: usize| {
        let flush = if round.is_multiple_of(2) { "FLUSHDB" } else { "FLUSHALL" };
        let replies = exec(client, &[flush, &format!("SET a {round}"), "DBSIZE", &format!("MSET b {round} c {round}")]);
        assert_eq!(replies, "*4\r\n+OK\r\n+OK\r\n:1\r\n+OK\r\n");
    };
    with_concurrent_readers(&server, refill, |client| {
        let reply = exec(client, &["GET a", "GET b", "GET c"]);
        let values: Vec<&str> = reply.split("\r\n").skip(2).step_by(2).collect();
        assert!(values.len() == 3 && values.iter().all(|value| *value == values[0]), "{reply:?}");
        client.check(&[("DBSIZE", ":3\r\n"), ("EXISTS a", ":1\r\n")]);
    });
}

#[test]
fn multi_key_commands_appear_atomically() {
    let server = Server::with(&["--reactors", "4"]);
    let names: Vec<String> = (0..200).map(|index| format!("key{index}")).collect();
    let (all, others) = (names.join(" "), names.join("x "));
    let change = |client: &mut Connection, round: usize| {
        let pairs = |end: &str| names.iter().map(|name| format!(" {name}{end} {round}")).collect::<String>();
        client.check(&[(&format!("MSET{}", pairs("")), "+OK\r\n"), (&format!("MSET{}", pairs("x")), "+OK\r\n")]);
        let removal = if round.is_multiple_of(2) { "DEL" } else { "UNLINK" };
        client.check(&[(&format!("{removal} {others}x"), ":200\r\n")]);
    };
    with_concurrent_readers(&server, change, |client| {
        let reply = client.line(&format!("MGET {all}"));
        let mut values = reply.split("\r\n").skip(2).step_by(2).take(200);
        let first = values.next();
        assert!(values.all(|value| Some(value) == first), "{reply:?}");
        for count in ["EXISTS", "TOUCH"] {
            assert!([0, 200].contains(&client.number(&format!("{count} {others}x"))));
        }
    });
}

#[test]
fn large_mget_appears_atomically() {
    let server = Server::with(&["--reactors", "4"]);
    assert_eq!(server.connect().call(&[b"SET", b"big", &vec![b'v'; 600_000]]), b"+OK\r\n");
    let change = |client: &mut Connection, round: usize| {
        client.check(&[(&format!("MSET a {round} b {round}"), "+OK\r\n")]);
        // Keeps pace with the readers.
        client.line("GET big");
    };
    with_concurrent_readers(&server, change, |client| {
        let values = bulks(&client.line("MGET a big big big b"));
        assert_eq!(values[0], values[4]);
    });
}

#[test]
fn long_key_lists_appear_atomically() {
    let server = Server::with(&["--reactors", "4"]);
    let keys = format!("a{} b", " none".repeat(4200));
    let change = |client: &mut Connection, _: usize| {
        client.check(&[("MSET a 1 b 1", "+OK\r\n"), (&format!("DEL {keys}"), ":2\r\n")]);
    };
    with_concurrent_readers(&server, change, |client| {
        assert_ne!(client.number("EXISTS a b"), 1);
        assert_ne!(client.number(&format!("EXISTS {keys}")), 1);
    });
}

#[test]
fn large_sets_are_combined_atomically() {
    let server = Server::with(&["--reactors", "4"]);
    for key in ["a", "b"] {
        let members: Vec<String> = (0..1000).map(|index| format!("{key}-member-{index}")).collect();
        assert_eq!(server.connect().number(&format!("SADD {key} {}", members.join(" "))), 1000);
    }
    let change = |client: &mut Connection, _: usize| {
        for _ in 0..5 {
            client.check(&[("SMOVE a b a-member-0", ":1\r\n"), ("SMOVE b a a-member-0", ":1\r\n")]);
        }
    };
    with_concurrent_readers(&server, change, |client| {
        client.check(&[("SINTER a b", "*0\r\n"), ("ZINTERCARD 2 a b", ":0\r\n")]);
        assert_eq!(bulks(&client.line("SUNION a b")).len(), 2000);
    });
}

#[test]
fn whole_database_commands_see_their_transactions_writes() {
    let server = Server::start();
    let mut client = server.connect();
    client.check(&[
        ("MSET old 1 older 2", "+OK\r\n"),
        ("SELECT 1", "+OK\r\n"),
        ("SET other 1", "+OK\r\n"),
        ("SELECT 0", "+OK\r\n"),
    ]);
    let slot = client.number("CLUSTER KEYSLOT new");
    let in_slot = [format!("CLUSTER COUNTKEYSINSLOT {slot}"), format!("CLUSTER GETKEYSINSLOT {slot} 9")];
    let script = [
        ("SET new 1", "+OK\r\n"),
        ("DEL old", ":1\r\n"),
        ("DBSIZE", ":2\r\n"),
        ("KEYS n*", "*1\r\n$3\r\nnew\r\n"),
        ("KEYS old", "*0\r\n"),
        (&in_slot[0], ":1\r\n"),
        ("FLUSHDB", "+OK\r\n"),
        ("DBSIZE", ":0\r\n"),
        ("KEYS *", "*0\r\n"),
        ("RANDOMKEY", "$-1\r\n"),
        ("GET new", "$-1\r\n"),
        ("INCR new", ":1\r\n"),
        ("INCR new", ":2\r\n"),
        ("DBSIZE", ":1\r\n"),
        ("RANDOMKEY", "$3\r\nnew\r\n"),
        ("SCAN 0 COUNT 100", "*2\r\n$1\r\n0\r\n*1\r\n$3\r\nnew\r\n"),
        (&in_slot[1], "*1\r\n$3\r\nnew\r\n"),
        (
            "INFO keyspace",
            "$76\r\n# Keyspace\r\ndb0:keys=1,expires=0,avg_ttl=0\r\ndb1:keys=1,expires=0,avg_ttl=0\r\n\r\n",
        ),
        ("SELECT 1", "+OK\r\n"),
        ("DBSIZE", ":1\r\n"),
        ("SELECT 0", "+OK\r\n"),
    ];
    let lines: Vec<&str> = script.iter().map(|(line, _)| *line).collect();
    let expected: String = script.iter().map(|(_, reply)| *reply).collect();
    assert_eq!(exec(&mut client, &lines), format!("*{}\r\n{expected}", script.len()));
    client.check(&[("DBSIZE", ":1\r\n"), ("GET new", "$1\r\n2\r\n"), ("MGET old older", "*2\r\n$-1\r\n$-1\r\n")]);
}
