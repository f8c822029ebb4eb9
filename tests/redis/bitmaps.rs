//! Tests of the bitmap commands. The expected replies are those of Redis 7.0.15.

use crate::bootstrap::{all_are_connected, start_cluster_of, wait_until};
use crate::large_values::{expect, expect_value, value_of};
use crate::server::{Connection, Server};

#[test]
fn bits_are_set_and_read() {
    Server::start().connect().check(&[
        ("SETBIT a 7 1", ":0\r\n"),
        ("SETBIT a 7 1", ":1\r\n"),
        ("SETBIT a 7 0", ":1\r\n"),
        ("SETBIT a 20 0", ":0\r\n"),
        ("STRLEN a", ":3\r\n"),
        ("SETBIT a 2 1", ":0\r\n"),
        ("GET a", "$3\r\n \u{0}\u{0}\r\n"),
        ("GETBIT a 2", ":1\r\n"),
        ("GETBIT a 3", ":0\r\n"),
        ("GETBIT a 1000", ":0\r\n"),
        ("GETBIT none 0", ":0\r\n"),
        ("SETBIT a -1 1", "-ERR bit offset is not an integer or out of range\r\n"),
        ("SETBIT a 4294967296 1", "-ERR bit offset is not an integer or out of range\r\n"),
        ("SETBIT a x 1", "-ERR bit offset is not an integer or out of range\r\n"),
        ("SETBIT a 1 2", "-ERR bit is not an integer or out of range\r\n"),
        ("SETBIT a 1 x", "-ERR bit is not an integer or out of range\r\n"),
        ("SETBIT a x x", "-ERR bit offset is not an integer or out of range\r\n"),
        ("GETBIT a -1", "-ERR bit offset is not an integer or out of range\r\n"),
        ("GETBIT a x", "-ERR bit offset is not an integer or out of range\r\n"),
        ("GETBIT a 4294967295", ":0\r\n"),
        ("GETBIT a", "-ERR wrong number of arguments for 'getbit' command\r\n"),
        ("SET a 1 PXAT 4102444800123", "+OK\r\n"),
        ("SETBIT a 0 1", ":0\r\n"),
        ("PEXPIRETIME a", ":4102444800123\r\n"),
    ]);
}

#[test]
fn bits_are_counted() {
    Server::start().connect().check(&[
        ("SET a foobar", "+OK\r\n"),
        ("BITCOUNT a", ":26\r\n"),
        ("BITCOUNT a 0 0", ":4\r\n"),
        ("BITCOUNT a 1 1", ":6\r\n"),
        ("BITCOUNT a 1 1 BYTE", ":6\r\n"),
        ("BITCOUNT a 5 30 BIT", ":17\r\n"),
        ("BITCOUNT a -30 -5 bit", ":14\r\n"),
        ("BITCOUNT a -6 -7 NOSUCH", ":0\r\n"),
        ("BITCOUNT a 0 0 NOSUCH", "-ERR syntax error\r\n"),
        ("BITCOUNT a 0", "-ERR syntax error\r\n"),
        ("BITCOUNT a 0 x", "-ERR value is not an integer or out of range\r\n"),
        ("BITCOUNT a 0 1 BIT x", "-ERR syntax error\r\n"),
        ("BITCOUNT a 5 2", ":0\r\n"),
        ("BITCOUNT none 0", ":0\r\n"),
        ("BITCOUNT none x y", ":0\r\n"),
        ("BITCOUNT none 0 1 NOSUCH", ":0\r\n"),
        ("BITCOUNT", "-ERR wrong number of arguments for 'bitcount' command\r\n"),
    ]);
}

#[test]
fn bitpos_finds_bits() {
    Server::start().connect().check(&[
        ("SETBIT a 12 1", ":0\r\n"),
        ("BITPOS a 1", ":12\r\n"),
        ("BITPOS a 0", ":0\r\n"),
        ("BITPOS a 1 1", ":12\r\n"),
        ("BITPOS a 1 2", ":-1\r\n"),
        ("BITPOS a 0 0 0", ":0\r\n"),
        ("BITPOS a 1 0 0", ":-1\r\n"),
        ("BITPOS a 1 9 -1 BIT", ":12\r\n"),
        ("BITPOS a 1 13 -1 BIT", ":-1\r\n"),
        ("BITPOS a 0 12 12 BIT", ":-1\r\n"),
        ("BITPOS a 0 12 13 bit", ":13\r\n"),
        ("BITPOS a 0 -1 -2 BIT", ":-1\r\n"),
        ("BITPOS a 0 -100 -200", ":0\r\n"),
        ("BITPOS a 2", "-ERR The bit argument must be 1 or 0.\r\n"),
        ("BITPOS a x", "-ERR value is not an integer or out of range\r\n"),
        ("BITPOS a 1 x", "-ERR value is not an integer or out of range\r\n"),
        ("BITPOS a 1 0 x", "-ERR value is not an integer or out of range\r\n"),
        ("BITPOS a 1 0 x NOSUCH", "-ERR syntax error\r\n"),
        ("BITPOS a 1 0 1 NOSUCH", "-ERR syntax error\r\n"),
        ("BITPOS a 1 0 1 BIT x", "-ERR syntax error\r\n"),
        ("BITPOS none 1", ":-1\r\n"),
        ("BITPOS none 0", ":0\r\n"),
        ("BITPOS none 0 x", ":0\r\n"),
        ("BITPOS none 2", "-ERR The bit argument must be 1 or 0.\r\n"),
        ("SETRANGE full 0 ~", ":1\r\n"),
        ("BITPOS full 0 0 -1 BIT", ":0\r\n"),
        ("BITPOS full 0 1 6 BIT", ":-1\r\n"),
        ("BITPOS full 0 1 6", ":-1\r\n"),
        ("SETBIT zeros 15 0", ":0\r\n"),
        ("BITOP NOT ones zeros", ":2\r\n"),
        ("BITPOS ones 0", ":16\r\n"),
        ("BITPOS ones 0 1", ":16\r\n"),
        ("BITPOS ones 0 2", ":-1\r\n"),
        ("BITPOS ones 0 0 -1", ":-1\r\n"),
        ("BITPOS a", "-ERR wrong number of arguments for 'bitpos' command\r\n"),
    ]);
}

#[test]
fn bitop_combines_values() {
    Server::start().connect().check(&[
        ("MSET a abc b ABCD c ''", "+OK\r\n"),
        ("BITOP AND d a b", ":4\r\n"),
        ("GET d", "$4\r\nABC\u{0}\r\n"),
        ("BITOP OR d a b none", ":4\r\n"),
        ("GET d", "$4\r\nabcD\r\n"),
        ("BITOP xor d a b", ":4\r\n"),
        ("STRLEN d", ":4\r\n"),
        ("BITOP NOT d d", ":4\r\n"),
        ("BITOP NOT d d", ":4\r\n"),
        ("STRLEN d", ":4\r\n"),
        ("BITOP AND a a a b", ":4\r\n"),
        ("STRLEN a", ":4\r\n"),
        ("BITOP OR d none c", ":0\r\n"),
        ("EXISTS d", ":0\r\n"),
        ("BITOP OR b none", ":0\r\n"),
        ("EXISTS b", ":0\r\n"),
        ("SET d 1 PXAT 4102444800123", "+OK\r\n"),
        ("BITOP OR d a", ":4\r\n"),
        ("TTL d", ":-1\r\n"),
        ("BITOP NOT d a a", "-ERR BITOP NOT must be called with a single source key.\r\n"),
        ("BITOP NAND d a", "-ERR syntax error\r\n"),
        ("BITOP NAND d", "-ERR wrong number of arguments for 'bitop' command\r\n"),
        ("BITOP OR d", "-ERR wrong number of arguments for 'bitop' command\r\n"),
    ]);
}

#[test]
fn bitfield_reads_and_writes_integers_of_any_width() {
    Server::start().connect().check(&[
        ("BITFIELD k SET u8 0 255 INCRBY u8 0 1 GET i4 4", "*3\r\n:0\r\n:0\r\n:0\r\n"),
        ("BITFIELD k OVERFLOW SAT INCRBY i5 #1 100 OVERFLOW FAIL INCRBY i5 #1 1", "*2\r\n:15\r\n$-1\r\n"),
        ("STRLEN k", ":2\r\n"),
        ("BITFIELD_RO k GET i5 5", "*1\r\n:15\r\n"),
        ("BITFIELD_RO k SET u8 0 1", "-ERR BITFIELD_RO only supports the GET subcommand\r\n"),
        ("BITFIELD none GET u8 0", "*1\r\n:0\r\n"),
        ("BITFIELD k", "*0\r\n"),
        ("EXISTS none", ":0\r\n"),
        // Redis creates the key even though nothing was written.
        ("BITFIELD none OVERFLOW FAIL SET u2 0 5", "*1\r\n$-1\r\n"),
        ("STRLEN none", ":1\r\n"),
    ]);
}

const SMALL_PAIRS: &[&str] = &["--max-pair-bytes", "256KB", "--max-string-bytes", "4MB", "--request-timeout", "5s"];

fn check_long_operations(client: &mut Connection) {
    let (long, short, mut sparse) = (value_of(1, 700_001), value_of(2, 5000), vec![0; 1_024_000]);
    expect(client, &[b"SET", b"long", &long], "+OK\r\n");
    expect(client, &[b"SET", b"short", &short], "+OK\r\n");
    client.number("DEL sparse list");
    client.check(&[("SETBIT sparse 8191999 1", ":0\r\n"), ("SETBIT sparse 4000000 1", ":0\r\n")]);
    (sparse[1_023_999], sparse[500_000]) = (1, 0x80);
    let byte = |value: &[u8], index: usize| value.get(index).copied().unwrap_or(0);
    let mut check = |line: &str, expected: Vec<u8>| {
        assert_eq!(client.number(line), expected.len() as i64, "{line}");
        expect_value(client, &[b"GET", b"result"], &expected);
    };
    let all = || 0..sparse.len();
    check("BITOP AND result long sparse", all().map(|at| byte(&long, at) & sparse[at]).collect());
    check("BITOP AND result none sparse", vec![0; sparse.len()]);
    check("BITOP OR result short none sparse", all().map(|at| byte(&short, at) | sparse[at]).collect());
    check("BITOP XOR result result long", all().map(|at| byte(&short, at) ^ sparse[at] ^ byte(&long, at)).collect());
    check(
        "BITOP DIFF1 result short long sparse",
        all().map(|at| !byte(&short, at) & (byte(&long, at) | sparse[at])).collect(),
    );
    check("BITOP ONE result long long sparse", all().map(|at| !byte(&long, at) & sparse[at]).collect());
    check("BITOP NOT result long", long.iter().map(|byte| !byte).collect());
    client.check(&[
        ("BITOP OR result sparse", ":1024000\r\n"),
        ("SETBIT result 2000000 1", ":0\r\n"),
        ("RPUSH list a", ":1\r\n"),
        ("BITOP OR result long list", "-WRONGTYPE Operation against a key holding the wrong kind of value\r\n"),
        ("BITCOUNT result", ":3\r\n"),
    ]);
    // DIGEST hashes it in pages, and DELEX whole.
    let digest = client.line("DIGEST result");
    client.check(&[(&format!("DELEX result IFDEQ {}", &digest[5..21]), ":1\r\n")]);
}

#[test]
fn bitop_combines_long_strings() {
    check_long_operations(&mut Server::with(SMALL_PAIRS).connect());
    let nodes = start_cluster_of(5, SMALL_PAIRS);
    wait_until("the cluster's start", || all_are_connected(&nodes));
    for node in &nodes {
        wait_until("level 3", || node.connect().line("SETRANGE {a} 2000000 x").starts_with(':'));
    }
    nodes.iter().for_each(|node| check_long_operations(&mut node.connect()));
}
