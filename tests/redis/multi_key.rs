//! Tests of multi-key commands. The expected replies are those of Redis 7.0.15.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use rustix::process::Signal;

use crate::bootstrap::wait_until;
use crate::server::Server;

#[test]
fn keys_are_set_and_read_together() {
    Server::start().connect().check(&[
        ("MSET a 1 b 2 a 3", "+OK\r\n"),
        ("MGET a b none a", "*4\r\n$1\r\n3\r\n$1\r\n2\r\n$-1\r\n$1\r\n3\r\n"),
        ("MSET a", "-ERR wrong number of arguments for 'mset' command\r\n"),
        ("MSET a 1 b", "-ERR wrong number of arguments for 'mset' command\r\n"),
        ("MSETNX a 1 b", "-ERR wrong number of arguments for 'msetnx' command\r\n"),
        ("MSETNX c 1 a 2", ":0\r\n"),
        ("EXISTS c", ":0\r\n"),
        ("MSETNX c 1 d 2 c 3", ":1\r\n"),
        ("MGET c d", "*2\r\n$1\r\n3\r\n$1\r\n2\r\n"),
        ("MGET", "-ERR wrong number of arguments for 'mget' command\r\n"),
        ("SET a 1 PXAT 4102444800123", "+OK\r\n"),
        ("MSET a 2", "+OK\r\n"),
        ("TTL a", ":-1\r\n"),
        ("EXISTS a", ":1\r\n"),
    ]);
}

/// Uses hundreds of keys, many of them absent, and more bytes than fit in one part of an MGET.
#[test]
fn mget_returns_many_large_values_in_order() {
    let server = Server::start();
    let mut client = server.connect();
    let keys: Vec<Vec<u8>> = (0..300).map(|index| format!("key:{index}").into_bytes()).collect();
    let mut expected = b"*300\r\n".to_vec();
    for (index, key) in keys.iter().enumerate() {
        let value = vec![b'a' + (index % 26) as u8; if index % 10 == 0 { 200_000 } else { index }];
        if index % 3 == 0 {
            expected.extend_from_slice(b"$-1\r\n");
            continue;
        }
        assert_eq!(client.call(&[b"SET", key, &value]), b"+OK\r\n");
        expected.extend_from_slice(&[format!("${}\r\n", value.len()).as_bytes(), &value, b"\r\n"].concat());
    }
    let words: Vec<&[u8]> = [&b"MGET"[..]].into_iter().chain(keys.iter().map(Vec::as_slice)).collect();
    assert!(client.call(&words) == expected, "MGET by itself");
    let request = words.iter().map(|word| String::from_utf8_lossy(word)).collect::<Vec<_>>().join(" ");
    client.send_bytes(format!("STRLEN key:1\r\nMGET key:1 key:3\r\n{request}\r\nMGET key:3\r\nPING\r\n").as_bytes());
    for reply in [&b":1\r\n"[..], b"*2\r\n$1\r\nb\r\n$-1\r\n", &expected, b"*1\r\n$-1\r\n", b"+PONG\r\n"] {
        assert!(client.reply() == reply, "MGET in a pipeline");
    }
    client.check(&[("MULTI", "+OK\r\n"), ("STRLEN key:1", "+QUEUED\r\n")]);
    assert_eq!(client.call(&words), b"+QUEUED\r\n");
    assert!(client.call(&[b"EXEC"]) == [b"*2\r\n:1\r\n", &expected[..]].concat(), "MGET in a transaction");
    client.send(&[b"CLIENT", b"REPLY", b"OFF"]);
    client.send(&words);
    client.check(&[("CLIENT REPLY ON", "+OK\r\n"), ("STRLEN key:1", ":1\r\n")]);
}

#[test]
fn mget_above_the_reply_limit_of_a_transaction_is_served() {
    let server = Server::start();
    let mut client = server.connect();
    assert_eq!(client.call(&[b"SET", b"key", &vec![b'v'; 1_000_000]]), b"+OK\r\n");
    let expected = format!("*72\r\n{}", client.line("GET key").repeat(72));
    assert!(client.line(&format!("MGET{}", " key".repeat(72))) == expected, "all values");
    assert!(!client.line("INFO errorstats").contains("errorstat_ERR"));
    assert!(client.line("INFO stats").contains("keyspace_hits:73\r\n"));
}

#[test]
fn cold_values_above_the_size_of_one_fetch_are_served() {
    let flags = ["--memtable-bytes", "4MB"];
    let mut server = Server::with(&flags);
    let mut client = server.connect();
    let value = "v".repeat(500_000);
    for key in &long("SET", 60, None)[1..] {
        assert_eq!(client.call(&[b"SET", key.as_bytes(), value.as_bytes()]), b"+OK\r\n");
    }
    wait_until("a flush", || !server.connect().line("INFO persistence").contains("\ntables:0\r"));
    let values = format!("*20\r\n{}", client.line("GET key:0").repeat(20));
    for (name, reply) in [("EXISTS", ":20\r\n"), ("MGET", values.as_str()), ("DEL", ":20\r\n")] {
        server.signal(Signal::TERM);
        server.wait_until_it_ends();
        server.start_again(&flags);
        let mut client = server.connect();
        assert!(call(&mut client, &long(name, 20, None)) == reply, "{name}");
        client.check(&[("EXPIRE key:0 600 XX", ":0\r\n")]);
    }
}

/// Builds the command `name` with `count` keys, each followed by `value` if one is given.
fn long(name: &str, count: usize, value: Option<&str>) -> Vec<String> {
    let keys = (0..count).map(|index| format!("key:{index}"));
    let words = keys.flat_map(|key| std::iter::once(key).chain(value.map(str::to_owned)));
    std::iter::once(name.to_owned()).chain(words).collect()
}

fn call(client: &mut crate::server::Connection, words: &[String]) -> String {
    let words: Vec<&[u8]> = words.iter().map(String::as_bytes).collect();
    String::from_utf8_lossy(&client.call(&words)).into_owned()
}

#[test]
fn long_key_lists_are_processed_completely() {
    let server = Server::start();
    let mut client = server.connect();
    for count in [4_000, 20_000] {
        assert_eq!(call(&mut client, &long("MSETNX", count, Some("a"))), ":1\r\n");
        assert_eq!(call(&mut client, &long("MSETNX", count, Some("b"))), ":0\r\n");
        assert_eq!(call(&mut client, &long("MSET", count, Some("c"))), "+OK\r\n");
        client.check(&[("GET key:0", "$1\r\nc\r\n"), ("DEL key:7 key:11", ":2\r\n")]);
        for name in ["EXISTS", "TOUCH"] {
            assert_eq!(call(&mut client, &long(name, count, None)), format!(":{}\r\n", count - 2));
        }
        client.check(&[("MULTI", "+OK\r\n")]);
        assert_eq!(call(&mut client, &long("EXISTS", count, None)), "+QUEUED\r\n");
        assert_eq!(call(&mut client, &long("DEL", count, None)), "+QUEUED\r\n");
        assert_eq!(client.line("EXEC"), format!("*2\r\n:{0}\r\n:{0}\r\n", count - 2));
        assert_eq!(call(&mut client, &long("MSET", count, Some("d"))), "+OK\r\n");
        // In the middle of a pipeline.
        client.send_bytes(b"SET before 1\r\n");
        client.send(&long("UNLINK", count, None).iter().map(String::as_bytes).collect::<Vec<_>>());
        client.send_bytes(b"DEL before\r\n");
        assert_eq!((client.reply(), client.reply()), (b"+OK\r\n".to_vec(), format!(":{count}\r\n").into_bytes()));
        assert_eq!((client.reply(), client.number("DBSIZE")), (b":1\r\n".to_vec(), 0));
    }
}

/// The best of several attempts counts, because the machine may be busy.
#[test]
fn long_delete_yields_to_other_clients_under_slot_ordering() {
    const KEYS: usize = 60_000;
    let server = Server::with(&["--reactors", "1", "--ordering", "slot"]);
    let mut client = server.connect();
    let is_well = (0..10).any(|_| {
        assert_eq!(call(&mut client, &long("MSET", KEYS, Some("v"))), "+OK\r\n");
        let (mut other, is_over) = (server.connect(), AtomicBool::new(false));
        let (taken, longest) = std::thread::scope(|scope| {
            let longest = scope.spawn(|| {
                let mut longest = Duration::ZERO;
                while !is_over.load(Ordering::Relaxed) {
                    let begun = Instant::now();
                    other.check(&[("GET other", "$-1\r\n")]);
                    longest = longest.max(begun.elapsed());
                }
                longest
            });
            let begun = Instant::now();
            assert_eq!(call(&mut client, &long("DEL", KEYS, None)), format!(":{KEYS}\r\n"));
            let taken = begun.elapsed();
            is_over.store(true, Ordering::Relaxed);
            (taken, longest.join().expect("it is answered"))
        });
        longest < taken / 3
    });
    assert!(is_well, "a GET waits for all of it");
}

#[test]
fn pipelined_multi_key_writes_share_commit_waits() {
    let server = Server::start();
    let mut client = server.connect();
    client.send_bytes("MSET a 1 b 2\r\nDEL a b\r\n".repeat(100).as_bytes());
    for _ in 0..100 {
        assert_eq!((client.reply(), client.reply()), (b"+OK\r\n".to_vec(), b":2\r\n".to_vec()));
    }
    let info = client.line("INFO stats");
    let waits = info.lines().find_map(|line| line.strip_prefix("commit_waits:")).expect("it is told");
    assert!(waits.parse::<u64>().expect("a number") < 20, "{waits} waits for 200 writes");
}

#[test]
fn oversized_pair_fails_the_whole_mset() {
    let server = Server::with(&["--max-pair-bytes", "1MB"]);
    let mut client = server.connect();
    let value = vec![b'x'; 1 << 20];
    let refused = b"-ERR key and value of 1048577 bytes exceed max-pair-bytes (1048576)\r\n";
    for name in [&b"MSET"[..], b"MSETNX"] {
        assert_eq!(client.call(&[name, b"a", b"1", b"b", &value, b"c", b"1"]), refused);
    }
    client.check(&[("EXISTS a b c", ":0\r\n")]);
}

#[test]
fn multi_key_commands_work_in_transactions() {
    Server::start().connect().check(&[
        ("MULTI", "+OK\r\n"),
        ("MSET a abc b bcd", "+QUEUED\r\n"),
        ("MSETNX c 1 d 2", "+QUEUED\r\n"),
        ("MSETNX c 1 e 2", "+QUEUED\r\n"),
        ("BITOP AND f a b", "+QUEUED\r\n"),
        ("LCS a b", "+QUEUED\r\n"),
        ("MGET a b c d e f", "+QUEUED\r\n"),
        (
            "EXEC",
            "*6\r\n+OK\r\n:1\r\n:0\r\n:3\r\n$2\r\nbc\r\n*6\r\n$3\r\nabc\r\n$3\r\nbcd\r\n$1\r\n1\r\n$1\r\n2\r\n$-1\r\n$3\r\n`b`\r\n",
        ),
    ]);
}
