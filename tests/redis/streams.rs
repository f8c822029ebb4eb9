//! Tests of the stream commands. The expected replies are those of Redis 7.0.15; `compat/differential` compares random
//! commands.

use rustix::process::Signal;

use crate::server::{Connection, Server};

#[test]
fn entries_are_added_read_and_trimmed() {
    let server = Server::start();
    let mut client = server.connect();
    client.check(&[
        ("XADD s 5-1 a b", "$3\r\n5-1\r\n"),
        ("XADD s 5-* a b c d", "$3\r\n5-2\r\n"),
        ("XADD s 5-1 a b", "-ERR The ID specified in XADD is equal or smaller than the target stream top item\r\n"),
        ("XRANGE s - + COUNT 1", "*1\r\n*2\r\n$3\r\n5-1\r\n*2\r\n$1\r\na\r\n$1\r\nb\r\n"),
        ("XREVRANGE s + (5-1", "*1\r\n*2\r\n$3\r\n5-2\r\n*4\r\n$1\r\na\r\n$1\r\nb\r\n$1\r\nc\r\n$1\r\nd\r\n"),
        (
            "XREAD STREAMS none s 0 5-1",
            "*1\r\n*2\r\n$1\r\ns\r\n*1\r\n*2\r\n$3\r\n5-2\r\n*4\r\n$1\r\na\r\n$1\r\nb\r\n$1\r\nc\r\n$1\r\nd\r\n",
        ),
        ("XREAD STREAMS s $", "*-1\r\n"),
        ("XDEL s 5-2 9", ":1\r\n"),
        ("XTRIM s MAXLEN 0", ":1\r\n"),
        ("XLEN s", ":0\r\n"),
        ("TYPE s", "+stream\r\n"),
        ("XADD s 5-2 a b", "-ERR The ID specified in XADD is equal or smaller than the target stream top item\r\n"),
        ("COMMAND GETKEYS XREAD COUNT 1 STREAMS a b 0 0", "*2\r\n$1\r\na\r\n$1\r\nb\r\n"),
    ]);
    let id = client.line("XADD s MAXLEN ~ 1000 * a b");
    assert!(id.trim_end().ends_with("-0"), "{id}");
}

#[test]
fn group_delivers_each_entry_to_one_consumer() {
    Server::start().connect().check(&[
        ("XGROUP CREATE s g $ MKSTREAM", "+OK\r\n"),
        ("XGROUP CREATE s g 0", "-BUSYGROUP Consumer Group name already exists\r\n"),
        ("XADD s 1 a b", "$3\r\n1-0\r\n"),
        ("XADD s 2 a b", "$3\r\n2-0\r\n"),
        (
            "XREADGROUP GROUP g one COUNT 1 STREAMS s >",
            "*1\r\n*2\r\n$1\r\ns\r\n*1\r\n*2\r\n$3\r\n1-0\r\n*2\r\n$1\r\na\r\n$1\r\nb\r\n",
        ),
        (
            "XREADGROUP GROUP g two STREAMS s >",
            "*1\r\n*2\r\n$1\r\ns\r\n*1\r\n*2\r\n$3\r\n2-0\r\n*2\r\n$1\r\na\r\n$1\r\nb\r\n",
        ),
        ("XREADGROUP GROUP g two STREAMS s >", "*-1\r\n"),
        (
            "XREADGROUP GROUP x two STREAMS s >",
            "-NOGROUP No such key 's' or consumer group 'x' in XREADGROUP with GROUP option\r\n",
        ),
        (
            "XPENDING s g",
            "*4\r\n:2\r\n$3\r\n1-0\r\n$3\r\n2-0\r\n*2\r\n*2\r\n$3\r\none\r\n$1\r\n1\r\n*2\r\n$3\r\ntwo\r\n$1\r\n1\r\n",
        ),
        ("XCLAIM s g two 0 1 JUSTID", "*1\r\n$3\r\n1-0\r\n"),
        ("XAUTOCLAIM s g one 0 0 COUNT 1 JUSTID", "*3\r\n$3\r\n2-0\r\n*1\r\n$3\r\n1-0\r\n*0\r\n"),
        ("XACK s g 1 2 3", ":2\r\n"),
        ("XGROUP DELCONSUMER s g one", ":0\r\n"),
        ("XGROUP DESTROY s g", ":1\r\n"),
    ]);
}

#[test]
fn blocked_reader_gets_only_new_entries() {
    let server = Server::start();
    let mut writer = server.connect();
    writer.check(&[("XADD s 1 a b", "$3\r\n1-0\r\n"), ("XGROUP CREATE s g $", "+OK\r\n")]);
    let mut readers = [server.connect(), server.connect()];
    for (reader, line) in
        readers.iter_mut().zip(["XREAD BLOCK 0 STREAMS t s 0 $", "XREADGROUP GROUP g c BLOCK 0 STREAMS s >"])
    {
        reader.send(&line.split(' ').map(str::as_bytes).collect::<Vec<_>>());
    }
    while !writer.line("INFO clients").contains("blocked_clients:2\r\n") {}
    writer.check(&[("XADD s 2 a b", "$3\r\n2-0\r\n")]);
    for reader in &mut readers {
        let expected = "*1\r\n*2\r\n$1\r\ns\r\n*1\r\n*2\r\n$3\r\n2-0\r\n*2\r\n$1\r\na\r\n$1\r\nb\r\n";
        assert_eq!(String::from_utf8_lossy(&reader.reply()), expected);
    }
    writer.check(&[("XREAD BLOCK 10 STREAMS s $", "*-1\r\n")]);
}

#[test]
fn a_group_is_set_to_the_smallest_or_the_greatest_id() {
    let server = Server::start();
    let mut client = server.connect();
    client.check(&[
        ("XADD s 1 a b", "$3\r\n1-0\r\n"),
        ("XGROUP CREATE s g -", "-ERR Invalid stream ID specified as stream command argument\r\n"),
        ("XGROUP CREATE s g 0", "+OK\r\n"),
        ("XGROUP SETID s g +", "+OK\r\n"),
        ("XREADGROUP GROUP g c STREAMS s >", "*-1\r\n"),
        ("XGROUP SETID s g -", "+OK\r\n"),
    ]);
    assert_eq!(ids(&mut client, "XREADGROUP GROUP g c STREAMS s >"), [1]);
}

#[test]
fn greatest_id_asks_a_group_for_new_entries() {
    let server = Server::start();
    let mut client = server.connect();
    client.check(&[("XADD s 1 a b", "$3\r\n1-0\r\n"), ("XGROUP CREATE s g 0", "+OK\r\n")]);
    let read = format!("XREADGROUP GROUP g c BLOCK 1 STREAMS s {0}-{0}", u64::MAX);
    assert_eq!(ids(&mut client, &read), [1]);
    client.check(&[(&read, "*-1\r\n")]);
}

/// Returns the ids in the reply to `line`, without their `-0` suffix.
fn ids(client: &mut Connection, line: &str) -> Vec<u64> {
    client.line(line).split("\r\n").filter_map(|line| line.strip_suffix("-0")?.parse().ok()).collect()
}

/// Adds entries of a hundred bytes, in pipelines.
fn fill(client: &mut Connection, ids: std::ops::RangeInclusive<u64>) {
    for part in ids.collect::<Vec<_>>().chunks(500) {
        part.iter().for_each(|id| client.send(&[b"XADD", b"s", id.to_string().as_bytes(), b"f", &[b'v'; 100]]));
        part.iter().for_each(|id| assert!(client.reply().ends_with(format!("{id}-0\r\n").as_bytes())));
    }
}

/// Restarts the server, so that all its data must be read from disk.
fn restarted(server: &mut Server, signal: Signal) -> Connection {
    server.signal(signal);
    server.wait_until_it_ends();
    server.start_again(&[]);
    server.connect()
}

#[test]
fn large_stream_behaves_like_a_small_one() {
    let mut server = Server::start();
    let mut client = server.connect();
    fill(&mut client, 1..=30_000);
    client.check(&[("XGROUP CREATE s g 0", "+OK\r\n"), ("XGROUP CREATE s other 0", "+OK\r\n")]);
    assert_eq!(ids(&mut client, "XREADGROUP GROUP g one COUNT 9000 STREAMS s >"), Vec::from_iter(1..=9000));
    assert_eq!(ids(&mut client, "XREADGROUP GROUP other one COUNT 3000 STREAMS s >").len(), 3000);
    assert!(client.number("MEMORY USAGE s") > 3_000_000);

    let mut client = restarted(&mut server, Signal::TERM);
    assert_eq!(ids(&mut client, "XREADGROUP GROUP g two COUNT 2 STREAMS s >"), [9001, 9002]);
    assert_eq!(ids(&mut client, "XREVRANGE s 20000 - COUNT 2"), [20_000, 19_999]);
    assert_eq!(ids(&mut client, "XREAD STREAMS s 29997"), [29_998, 29_999, 30_000]);
    client.check(&[
        ("XACK s g 1 2 4500 9002 20000", ":4\r\n"),
        ("XDEL s 5000 25000 30000 30001", ":3\r\n"),
        ("XGROUP DESTROY s other", ":1\r\n"),
        (
            "XAUTOCLAIM s g two 0 4999 COUNT 3 JUSTID",
            "*3\r\n$6\r\n5002-0\r\n*2\r\n$6\r\n4999-0\r\n$6\r\n5001-0\r\n*1\r\n$6\r\n5000-0\r\n",
        ),
        ("XTRIM s MINID 4000", ":3999\r\n"),
        ("XTRIM s MAXLEN ~ 25990", ":0\r\n"),
    ]);
    let trimmed = client.number("XTRIM s MAXLEN ~ 25798");
    assert!((160..=200).contains(&trimmed), "a step has at most 40 of these entries: {trimmed}");
    assert_eq!(client.number("XTRIM s MAXLEN 25798"), 200 - trimmed);
    client.check(&[
        ("EXPIRE s 1000", ":1\r\n"),
        ("COPY s copied", ":1\r\n"),
        ("OBJECT ENCODING s", "$6\r\nstream\r\n"),
    ]);

    let mut client = restarted(&mut server, Signal::TERM);
    let dumped = client.call(&[b"DUMP", b"s"]);
    let start = dumped.iter().position(|byte| *byte == b'\n').expect("a length") + 1;
    assert_eq!(client.call(&[b"RESTORE", b"restored", b"0", &dumped[start..dumped.len() - 2]]), b"+OK\r\n");
    let expected: Vec<u64> = (4200..30_000).filter(|id| ![5000, 25_000].contains(id)).collect();
    for key in ["s", "copied", "restored"] {
        assert_eq!(ids(&mut client, &format!("XRANGE {key} - +")), expected);
        assert_eq!(ids(&mut client, &format!("XPENDING {key} g - + 9 two")), [4999, 5001, 9001]);
        assert!(client.line(&format!("XPENDING {key} g")).starts_with("*4\r\n:8997\r\n$3\r\n3-0\r\n$6\r\n9001-0\r\n"));
    }
    client.check(&[
        ("XGROUP DELCONSUMER s g one", ":8994\r\n"),
        ("XTRIM s MAXLEN 0", ":25798\r\n"),
        ("XLEN s", ":0\r\n"),
        ("XADD s 30000 f v", "-ERR The ID specified in XADD is equal or smaller than the target stream top item\r\n"),
    ]);
    assert!(client.number("MEMORY USAGE s") < 2000 && client.number("TTL s") > 900);
    let long = client.call(&[b"XADD", b"s", b"*", b"f", &vec![b'v'; 16_448 << 10]]);
    assert!(long.starts_with(b"-ERR") && client.number("XLEN s") == 0, "{}", long.escape_ascii());
}

#[test]
fn large_stream_is_intact_after_a_kill() {
    let mut server = Server::start();
    let mut client = server.connect();
    fill(&mut client, 1..=3000);
    (3001..6000)
        .for_each(|id: u64| client.send(&[b"XADD", b"s", b"MAXLEN", b"3000", id.to_string().as_bytes(), b"f", b"v"]));
    assert!(client.reply().ends_with(b"3001-0\r\n"));
    let found = ids(&mut restarted(&mut server, Signal::KILL), "XRANGE s - +");
    assert!(found[0] > 1 && found == Vec::from_iter(found[0]..found[0] + 3000), "{found:?}");
}
