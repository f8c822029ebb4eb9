//! Transactions that edit or scan one large string many times, in every scope. Work is measured in allocated bytes.

use std::time::Duration;

use allocation_counter::measure;

use crate::sim::cluster::Cluster;

const VALUE_BYTES: usize = 256 << 10;
/// First commands that lead a transaction into each scope of a standalone node and of a cluster.
const OPENINGS: [&str; 3] = ["PING", "INCR other", "DBSIZE"];

fn found(nodes: usize) -> Cluster {
    let mut cluster = Cluster::with_nodes(nodes, 5209, &[("max-pair-bytes", "1MB")]);
    cluster.world.advance(Duration::from_secs(10));
    cluster
}

fn long_commands(cluster: &mut Cluster) -> usize {
    let count = |info: String| info.lines().find_map(|line| line.strip_prefix("long_commands:")?.parse::<usize>().ok());
    cluster.nodes().into_iter().map(|node| count(cluster.ask(node, "INFO stats")).unwrap()).sum()
}

fn edits(round: usize) -> String {
    let (byte, bit) = (round * 100, round * 800);
    format!(
        "SETBIT k {} 1\nSETRANGE k {} @\nAPPEND k @\nBITFIELD k SET u8 {} 1\nEXPIRE k {}\nGETBIT k {bit}\n",
        bit + 7,
        byte + 1,
        bit + 16,
        1000 + round
    )
}

/// Checks that 50 further rounds of edits, each of which sets four bits, allocate less than a copy per round.
fn check_cost(cluster: &mut Cluster, request: impl Fn(usize) -> String) {
    let [few, many, repeated] = [1, 51, 51].map(|rounds| {
        cluster.ask(0, &format!("DEL k\nSETRANGE k {VALUE_BYTES} @"));
        let allocated = measure(|| drop(cluster.ask(0, &request(rounds)))).bytes_total as usize;
        assert_eq!(cluster.ask(0, "BITCOUNT k"), format!(":{}\r\n", 1 + 4 * rounds), "{}", request(1));
        allocated / VALUE_BYTES
    });
    // In one of them, the simulated disks may have doubled the buffers of their files.
    let many = many.min(repeated);
    assert!(few > 0 && many < few + 50, "{few} copies, then {many}: {}", request(1));
}

#[test]
fn edits_in_a_transaction_do_not_copy_the_value() {
    for nodes in [1, 3] {
        // The string stays whole at this limit.
        let mut cluster =
            Cluster::with_nodes(nodes, 5209, &[("max-pair-bytes", "1MB"), ("collection-inline-max", "64KB")]);
        cluster.world.advance(Duration::from_secs(10));
        let flush = format!("FLUSHDB\nSETRANGE k {VALUE_BYTES} @");
        for opening in OPENINGS.into_iter().chain([flush.as_str()]) {
            check_cost(&mut cluster, |rounds| {
                format!("MULTI\n{opening}\n{}EXEC", String::from_iter((0..rounds).map(edits)))
            });
        }
        let script = "for i = 1, ARGV[1] * 2 do redis.call('setbit', 'k', i, 1) redis.call('append', 'k', '@') end";
        for keys in ["1 k", "1 other"] {
            check_cost(&mut cluster, |rounds| format!("EVAL \"{script}\" {keys} {rounds}"));
        }
        assert_eq!(long_commands(&mut cluster), 0);
    }
}

/// Grows the string past a longer encoding of its length, adds and removes its TTL, and replaces it in several ways.
const MIXED: &str = "SETRANGE k 16380 a\nAPPEND k b\nAPPEND k cdefg\nSETBIT k 9 1\nSETBIT k 9 1\nAPPEND k \"\"
PEXPIREAT k 99999999999999\nSETRANGE k 16385 overlap\nPEXPIRETIME k\nPERSIST k\nSETRANGE k 17000 gap\nINCR k\nLPUSH k x
BITFIELD k SET u12 20 321 INCRBY u8 24 1 GET u16 16 OVERFLOW FAIL SET u2 140000 9\nBITFIELD k SET u8 24 66\nGET k
COPY k copy REPLACE\nAPPEND copy x\nSETBIT k 9 0\nSET k no NX\nGETSET k short\nAPPEND k x\nRENAME copy k\nAPPEND k y
GETDEL k\nEXISTS k\nSETRANGE k 20000 z\nSETRANGE k 90000 far\nSTRLEN k\nPEXPIREAT k 1\nAPPEND k new\nSETRANGE k 20000 z
RPUSH copy x\nRENAME copy k\nLPOP k\nSETRANGE k 20000 z\nGETEX k PXAT 99999999999999\nAPPEND k end
SETRANGE gone 20000 z\nPEXPIREAT gone 1";

#[test]
fn edits_in_a_transaction_match_separate_commands() {
    for mut cluster in [1, 3].into_iter().map(found) {
        for opening in OPENINGS {
            let is_on_one_key = |line: &&str| !line.contains("copy") && !line.contains("gone");
            let commands = Vec::from_iter(MIXED.lines().filter(|line| opening != "PING" || is_on_one_key(line)));
            let [(separate, expected), (together, state)] = [false, true].map(|is_atomic| {
                // Several writers give the record its longer encoding.
                cluster.nodes().into_iter().for_each(|node| cluster.expect_ok(node, "SET k v"));
                cluster.expect_ok(0, "SET other 0");
                let replies: String = match is_atomic {
                    true => cluster.ask(0, &format!("MULTI\n{opening}\n{}\nEXEC", commands.join("\n"))),
                    false => commands.iter().map(|command| cluster.ask(0, command)).collect(),
                };
                cluster.world.advance(Duration::from_secs(1));
                let nodes = cluster.nodes().into_iter();
                (replies, Vec::from_iter(nodes.map(|node| cluster.ask_at(node, "ONE", "GET k\nPEXPIRETIME k\nDBSIZE"))))
            });
            assert!(together.ends_with(&separate), "{}", format!("{together}\n{separate}").replace('\0', ""));
            assert!(state == expected, "after {opening}");
        }
    }
}

#[test]
fn edits_in_a_transaction_respect_the_size_limit() {
    let mut node = found(1);
    assert_eq!(node.ask(0, "SETRANGE k 1048574 z"), ":1048575\r\n");
    let replies = node.ask(0, "MULTI\nSETBIT k 1 1\nAPPEND k x\nEXEC\nSTRLEN k");
    assert!(replies.contains("max-pair-bytes") && replies.ends_with(":1048575\r\n"), "{replies}");
}

#[test]
fn transaction_that_scans_much_leaves_the_reactor() {
    // BITPOS counts as a scan of the whole value, and finds this bit at once.
    let multi = |read: &str| format!("MULTI\nAPPEND k a\nAPPEND k b\n{}APPEND k c\nEXEC", read.repeat(150));
    let script = "EVAL \"redis.call('append', 'k', 'ab') for i = 1, 150 do redis.pcall('bitpos', 'k', 0) end \
                  return redis.call('append', 'k', 'c')\" 1 k";
    for mut cluster in [1, 3].into_iter().map(found) {
        cluster.ask(0, "SETRANGE k 999999 x");
        for (request, len, long) in [(multi("GETBIT k 0\n"), 1_000_003, 0), (multi("BITPOS k 0\n"), 1_000_006, 1)] {
            let replies = cluster.ask(0, &request);
            assert!(replies.ends_with(&format!("{}:{len}\r\n", ":0\r\n".repeat(150))), "{replies}");
            assert_eq!(long_commands(&mut cluster), long);
        }
        assert_eq!(cluster.ask(0, script), ":1000009\r\n");
        assert_eq!(cluster.ask(0, "GETRANGE k 999999 -1"), "$10\r\nxabcabcabc\r\n");
    }
}
