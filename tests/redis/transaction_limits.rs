//! Tests that an error which Redis would not give aborts a whole transaction or script.

use crate::everywhere::connected_cluster;
use crate::server::{Connection, Server};

const FLAGS: &[&str] = &["--max-pair-bytes", "1MB", "--keys-reply-max", "1", "--script-memory-max", "4MB"];

/// Commands, each with a part of its error.
const REFUSED: [(&str, &str); 5] = [
    ("SETRANGE from 2000000 x", "max-pair-bytes"),
    ("RENAME large a-name-that-makes-the-pair-too-large", "max-pair-bytes"),
    ("KEYS *", "keys-reply-max"),
    ("SRANDMEMBER set -2000000000", "exceed 64 MB"),
    ("SWAPDB 0 1", "not supported"),
];

fn exec(client: &mut Connection, lines: &[&str]) -> String {
    client.check(&[("MULTI", "+OK\r\n")]);
    lines.iter().for_each(|line| client.check(&[(line, "+QUEUED\r\n")]));
    client.line("EXEC")
}

#[track_caller]
fn expect_aborted(client: &mut Connection, lines: &[&str], error: &str) {
    let reply = exec(client, lines);
    assert_eq!(reply.matches(error).count(), lines.len(), "{lines:?}: {reply:.300}");
    client.check(&[("MGET from to", "*2\r\n$1\r\n5\r\n$-1\r\n")]);
}

fn check_limits(node: &Server) {
    let mut client = node.connect();
    for line in ["SET from 5", "DEL to", "SADD set a", "SETRANGE large 1048560 x"] {
        assert!(!client.line(line).starts_with('-'), "{line}");
    }
    for (line, error) in REFUSED {
        expect_aborted(&mut client, &["DECR from", line], error);
        expect_aborted(&mut client, &["DECR from", line, "INCR to"], error);
        let script =
            format!("EVAL redis.call('decr','from');redis.pcall(unpack(ARGV));redis.call('incr','to') 0 {line}");
        let reply = client.line(&script);
        assert!(reply.starts_with("-ERR ") && reply.contains(error), "{line}: {reply}");
        expect_aborted(&mut client, &["INCR to", &script], error);
    }
    expect_aborted(&mut client, &["EVAL redis.call('decr','from');string.rep('x',1e7) 0"], "not enough memory");
    expect_aborted(&mut client, &["DECR from", "SELECT 1", "SETRANGE k 2000000 x"], "max-pair-bytes");
    expect_aborted(&mut client, &[&["DECR from"][..], &["GET large"; 66], &["INCR to"]].concat(), "exceeds 64 MB");
    let reply = exec(&mut client, &["DECR from", "INCR set", "INCR large", "INCR to"]);
    assert!(reply.starts_with("*4\r\n:4\r\n-WRONGTYPE") && reply.ends_with(":1\r\n"), "as in Redis: {reply}");
}

#[test]
fn limit_aborts_the_whole_transaction_on_one_node() {
    check_limits(&Server::with(FLAGS));
}

#[test]
fn limit_aborts_the_whole_transaction_in_a_cluster() {
    connected_cluster(FLAGS).iter().for_each(check_limits);
}
