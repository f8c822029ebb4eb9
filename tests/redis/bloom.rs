//! Tests of the Bloom filter commands, on one node and through every node of three.

use crate::client_memory::metric;
use crate::everywhere::connected_cluster;
use crate::json::expect;
use crate::server::{Connection, Server};

const WRONG_TYPE: &str = "-WRONGTYPE Operation against a key holding the wrong kind of value";

fn run_cases(nodes: &[Server]) {
    let cases: [fn(&mut Connection); 5] = [
        options_are_checked,
        full_filters_scale_or_refuse,
        other_values_are_no_filters,
        filters_move_in_parts,
        replies_in_resp3,
    ];
    for node in nodes {
        for case in cases {
            let mut client = node.connect();
            client.line("DEL k other");
            case(&mut client);
        }
    }
    insertions_write_only_their_chunks(nodes);
    many_short_commands_leave_the_reactor(nodes);
}

#[test]
fn on_one_node() {
    run_cases(&[Server::start()]);
}

#[test]
fn through_any_node_of_three() {
    run_cases(&connected_cluster(&["--request-timeout", "20s"]));
}

pub(crate) fn items(range: std::ops::Range<usize>) -> String {
    range.map(|number| format!(" item{number}")).collect()
}

fn options_are_checked(client: &mut Connection) {
    expect(
        client,
        &[
            ("BF.RESERVE k x 1", "-ERR bad error rate"),
            ("BF.RESERVE k 1 1", "-ERR (0 < error rate range < 1)"),
            ("BF.RESERVE k 0.1 0", "-ERR (capacity should be larger than 0)"),
            ("BF.RESERVE k 0.1 1 EXPANSION", "-ERR no expansion"),
            ("BF.RESERVE k 0.1 1 EXPANSION 2 NONSCALING", "-ERR Nonscaling filters cannot expand"),
            (
                "BF.RESERVE k 0.01 9223372036854775807",
                "-ERR the filter would exceed the maximum size of a string (max-string-bytes)",
            ),
            ("BF.INSERT k CAPACITY 0 ITEMS a", "-ERR Bad capacity"),
            ("BF.INSERT k NOCREATE ITEMS", "-ERR wrong number of arguments for 'bf.insert' command"),
            ("BF.INSERT k NOCREATE ITEMS a", "-ERR not found"),
            ("BF.INFO k", "-ERR not found"),
            ("BF.CARD k", ":0"),
            ("BF.MEXISTS k a b", "*2 :0 :0"),
            ("BF.ADD k a", ":1"),
            ("BF.RESERVE k 0.1 1", "-ERR item exists"),
            // The example of the command reference.
            (
                "BF.INFO k",
                "*10 +Capacity :100 +Size :240 +Number of filters :1 +Number of items inserted :1 +Expansion rate :2",
            ),
            ("BF.INFO k size", "*1 :240"),
            ("BF.INFO k other", "-ERR Invalid information value"),
            ("BF.DEBUG k", "*2 size:1 bytes:144 bits:1152 hashes:8 hashwidth:64 capacity:100 size:1 ratio:0.005"),
        ],
    );
}

fn full_filters_scale_or_refuse(client: &mut Connection) {
    expect(
        client,
        &[
            (
                "BF.INSERT other CAPACITY 2 ERROR 0.0001 NONSCALING ITEMS a a b c d",
                "*4 :1 :0 :1 -ERR non scaling filter is full",
            ),
            ("BF.ADD other c", "-ERR non scaling filter is full"),
            ("BF.ADD other a", ":0"),
            ("BF.INFO other EXPANSION", "*1 $-1"),
            // The third layer moves the string into chunks.
            ("BF.RESERVE k 1e-9 40 EXPANSION 20", "+OK"),
        ],
    );
    for range in [0..1, 1..3, 3..50, 50..900] {
        let added = format!("*{}{}", range.len(), " :1".repeat(range.len()));
        expect(client, &[(&format!("BF.MADD k{}", items(range)), &added)]);
    }
    expect(
        client,
        &[
            (&format!("BF.MEXISTS k{}", items(0..1000)), &format!("*1000{}{}", " :1".repeat(900), " :0".repeat(100))),
            ("BF.INFO k FILTERS", "*1 :3"),
            ("BF.INFO k CAPACITY", "*1 :16840"),
            ("BF.CARD k", ":900"),
        ],
    );
}

fn other_values_are_no_filters(client: &mut Connection) {
    let members = items(0..2000);
    for write in ["SET k text", &format!("SADD k{members}"), &format!("RPUSH k{members}"), "JSON.SET k $ 1"] {
        client.line(write);
        expect(
            client,
            &[("BF.ADD k a", WRONG_TYPE), ("BF.CARD k", WRONG_TYPE), ("BF.EXISTS k a", ":0"), ("DEL k", ":1")],
        );
    }
    expect(client, &[("BF.ADD k a", ":1"), ("TYPE k", "+string"), ("APPEND k x", ":226"), ("BF.ADD k a", WRONG_TYPE)]);
}

fn filters_move_in_parts(client: &mut Connection) {
    expect(client, &[("BF.INSERT k CAPACITY 1 EXPANSION 1000 ITEMS a b", "*2 :1 :1")]);
    client.line(&format!("BF.MADD k{}", items(0..1100)));
    expect(
        client,
        &[("BF.LOADCHUNK other 1 header", "-ERR received bad data"), ("BF.LOADCHUNK other 9 bits", "-ERR not found")],
    );
    let mut iterator = b"0".to_vec();
    let mut parts = 0;
    loop {
        let reply = client.call(&[b"BF.SCANDUMP", b"k", &iterator]);
        let lines = Vec::from_iter(reply.splitn(4, |byte| *byte == b'\n'));
        iterator = lines[1][1..].trim_ascii().to_vec();
        if iterator == b"0" {
            break;
        }
        assert_eq!(client.call(&[b"BF.LOADCHUNK", b"other", &iterator, &lines[3][..lines[3].len() - 2]]), b"+OK\r\n");
        parts += 1;
    }
    assert_eq!(parts, 5, "the header, two small layers and one of two parts");
    assert!(client.call(&[b"GET", b"k"]) == client.call(&[b"GET", b"other"]));
    expect(
        client,
        &[
            ("BF.LOADCHUNK other 10 123456789", "-ERR invalid chunk - Too big for current filter"),
            ("BF.LOADCHUNK other 999999999 x", "-ERR invalid offset - no link found"),
        ],
    );
}

/// The replies are those that the command reference shows for Redis.
#[test]
fn bits_are_those_of_redis() {
    let server = Server::start();
    let mut client = server.connect();
    expect(&mut client, &[("BF.RESERVE bf 0.1 10", "+OK"), ("BF.ADD bf item1", ":1")]);
    let header =
        b"*2\r\n:1\r\n$73\r\n\x01\0\0\0\0\0\0\0\x01\0\0\0\x05\0\0\0\x02\0\0\0\x08\0\0\0\0\0\0\0@\0\0\0\0\0\0\0\
        \x01\0\0\0\0\0\0\0\x9a\x99\x99\x99\x99\x99\xa9?J\xf7\xd4\x9e\xde\xf0\x18@\x05\0\0\0\n\0\0\0\0\0\0\0\0\r\n";
    assert_eq!(client.call(&[b"BF.SCANDUMP", b"bf", b"0"]), header);
    assert_eq!(client.call(&[b"BF.SCANDUMP", b"bf", b"1"]), b"*2\r\n:9\r\n$8\r\n\x01\x08\0\x80\0\x04 \0\r\n");
    expect(&mut client, &[("BF.SCANDUMP bf 9", "*2 :0 ")]);
    let stored: String = client.call(&[b"GET", b"bf"])[5..94].iter().map(|byte| format!("{byte:02x}")).collect();
    assert_eq!(stored, include_str!("../data/bloom-filter-1.txt").trim_end());
}

fn replies_in_resp3(client: &mut Connection) {
    client.line("HELLO 3");
    expect(
        client,
        &[
            ("BF.ADD k a", "#t"),
            ("BF.MADD k a b", "*2 #f #t"),
            ("BF.EXISTS k c", "#f"),
            ("BF.INFO k ITEMS", "%1 +Number of items inserted :2"),
        ],
    );
}

fn insertions_write_only_their_chunks(nodes: &[Server]) {
    let mut client = nodes[0].connect();
    expect(&mut client, &[("BF.RESERVE large 0.01 80000000", "+OK")]);
    assert!(client.number("STRLEN large") > 100 << 20);
    let refusal = "-ERR the items would change too much of the filter; add fewer at a time";
    expect(&mut client, &[(&format!("BF.MADD large{}", items(0..5000)), refusal), ("BF.CARD large", ":0")]);
    client.line(&format!("BF.MADD large{}", items(0..200)));
    let logged = || Vec::from_iter(nodes.iter().map(|node| metric(node, "annulus_log_bytes_total")));
    expect(&mut client, &[("CONSISTENCY WRITE ALL", "+OK"), ("BF.ADD large first", ":1")]);
    let before = logged();
    expect(&mut client, &[("BF.ADD large second", ":1")]);
    for (after, before) in logged().into_iter().zip(before) {
        assert!((4000..64_000).contains(&(after - before)), "{} bytes for 8 bits", after - before);
    }
    for node in nodes {
        expect(&mut node.connect(), &[("BF.MEXISTS large item199 second third", "*3 :1 :1 :0")]);
    }
}

/// Each command touches most of the filter's 700 chunks.
fn many_short_commands_leave_the_reactor(nodes: &[Server]) {
    let long_commands = || nodes.iter().map(|node| metric(node, "annulus_long_commands_total")).sum::<u64>();
    let line = |name: &str, turn: usize| format!("{name} busy{}", items(200 * turn..200 * (turn + 1)));
    let all_ones = format!("*200\r\n{}", ":1\r\n".repeat(200));
    let mut client = nodes[0].connect();
    let before = long_commands();
    expect(&mut client, &[("BF.RESERVE busy 0.01 2000000", "+OK")]);
    assert_eq!(client.line(&line("BF.MADD", 0)), all_ones);
    assert_eq!(long_commands(), before);
    for (name, turns) in [("BF.MADD", 1..41), ("BF.MEXISTS", 0..40)] {
        let before = long_commands();
        expect(&mut client, &[("MULTI", "+OK")]);
        turns.for_each(|turn| expect(&mut client, &[(&line(name, turn), "+QUEUED")]));
        assert_eq!(client.line("EXEC"), format!("*40\r\n{}", all_ones.repeat(40)));
        assert!(long_commands() > before, "{name}");
    }
    // In a pipeline, none may be lost or repeated when it is long.
    client.send_bytes(String::from_iter((41..61).map(|turn| line("BF.MADD", turn) + "\r\n")).as_bytes());
    for _ in 41..61 {
        assert_eq!(client.reply(), all_ones.as_bytes());
    }
    expect(&mut client, &[("BF.CARD busy", ":12200")]);
}
