//! Tests of the list commands. The expected replies are those of Redis 7.0.15; `compat/differential` compares random
//! commands.

use rustix::process::Signal;

use crate::bootstrap::{wait_at_most, wait_until};
use crate::server::Server;

#[test]
fn elements_are_pushed_and_popped_at_both_ends() {
    let server = Server::start();
    let mut client = server.connect();
    client.check(&[
        ("LPUSHX l a", ":0\r\n"),
        ("RPUSH l b c", ":2\r\n"),
        ("LPUSH l a z", ":4\r\n"),
        ("LRANGE l 0 -1", "*4\r\n$1\r\nz\r\n$1\r\na\r\n$1\r\nb\r\n$1\r\nc\r\n"),
        ("LPOP l", "$1\r\nz\r\n"),
        ("RPOP l 2", "*2\r\n$1\r\nc\r\n$1\r\nb\r\n"),
        ("LPOP l 0", "*0\r\n"),
        ("LPOP l 9", "*1\r\n$1\r\na\r\n"),
        ("EXISTS l", ":0\r\n"),
        ("LPOP l", "$-1\r\n"),
        ("LPOP l 1", "*-1\r\n"),
        ("LPOP l 1 2", "-ERR wrong number of arguments for 'lpop' command\r\n"),
        ("RPOP l -1", "-ERR value is out of range, must be positive\r\n"),
        ("SET s 1", "+OK\r\n"),
        ("LPUSH s a", "-WRONGTYPE Operation against a key holding the wrong kind of value\r\n"),
        ("RPUSH l a", ":1\r\n"),
        ("GET l", "-WRONGTYPE Operation against a key holding the wrong kind of value\r\n"),
        ("TYPE l", "+list\r\n"),
    ]);
    client.line("HELLO 3");
    client.check(&[("LPOP none 1", "_\r\n"), ("LPOP l 1", "*1\r\n$1\r\na\r\n")]);
}

#[test]
fn elements_are_found_and_replaced() {
    Server::start().connect().check(&[
        ("RPUSH l a b a c a", ":5\r\n"),
        ("LINDEX l -2", "$1\r\nc\r\n"),
        ("LINDEX l 5", "$-1\r\n"),
        ("LINDEX none x", "$-1\r\n"),
        ("LINDEX l x", "-ERR value is not an integer or out of range\r\n"),
        ("LPOS l a RANK -1 COUNT 2", "*2\r\n:4\r\n:2\r\n"),
        ("LPOS l a RANK 2", ":2\r\n"),
        ("LPOS l a COUNT 0 MAXLEN 3", "*2\r\n:0\r\n:2\r\n"),
        ("LPOS l x", "$-1\r\n"),
        ("LSET l -1 z", "+OK\r\n"),
        ("LSET l 9 z", "-ERR index out of range\r\n"),
        ("LSET none 0 z", "-ERR no such key\r\n"),
        ("LINSERT l AFTER b y", ":6\r\n"),
        ("LINSERT l BEFORE x y", ":-1\r\n"),
        ("LREM l -1 a", ":1\r\n"),
        ("LTRIM l 1 3", "+OK\r\n"),
        ("LRANGE l 0 9", "*3\r\n$1\r\nb\r\n$1\r\ny\r\n$1\r\nc\r\n"),
        ("LTRIM l 5 9", "+OK\r\n"),
        ("EXISTS l", ":0\r\n"),
    ]);
}

#[test]
fn elements_move_between_lists() {
    Server::start().connect().check(&[
        ("RPUSH a 1 2 3", ":3\r\n"),
        ("RPOPLPUSH a b", "$1\r\n3\r\n"),
        ("LMOVE a b LEFT RIGHT", "$1\r\n1\r\n"),
        ("LMOVE a a LEFT RIGHT", "$1\r\n2\r\n"),
        ("LMOVE b b LEFT RIGHT", "$1\r\n3\r\n"),
        ("LRANGE b 0 -1", "*2\r\n$1\r\n1\r\n$1\r\n3\r\n"),
        ("SET s 1", "+OK\r\n"),
        ("LMOVE a s LEFT LEFT", "-WRONGTYPE Operation against a key holding the wrong kind of value\r\n"),
        ("LLEN a", ":1\r\n"),
        ("LMOVE none s LEFT LEFT", "$-1\r\n"),
        ("LMPOP 3 none a b RIGHT COUNT 5", "*2\r\n$1\r\na\r\n*1\r\n$1\r\n2\r\n"),
        ("EXISTS a", ":0\r\n"),
        ("LMPOP 2 none a LEFT", "*-1\r\n"),
        ("LMPOP 0 a LEFT", "-ERR numkeys should be greater than 0\r\n"),
        ("LMPOP 3 a b LEFT", "-ERR syntax error\r\n"),
        ("COMMAND GETKEYS LMPOP 2 a b LEFT", "*2\r\n$1\r\na\r\n$1\r\nb\r\n"),
    ]);
}

#[test]
fn large_list_is_pushed_and_searched_at_once() {
    let server = Server::start();
    let mut client = server.connect();
    let elements: Vec<String> = (0..100_000).map(|number| (number % 10_000).to_string()).collect();
    let mut words: Vec<&[u8]> = vec![b"RPUSH", b"l"];
    words.extend(elements.iter().map(String::as_bytes));
    assert_eq!(client.call(&words), b":100000\r\n");
    client.check(&[
        ("LINDEX l -1", "$4\r\n9999\r\n"),
        ("LPOS l 77 RANK -1", ":90077\r\n"),
        ("LREM l 0 77", ":10\r\n"),
        ("LLEN l", ":99990\r\n"),
    ]);
    assert_eq!(client.line("LRANGE l 0 -1").matches("\r\n").count(), 1 + 2 * 99_990);
}

/// The list is stored in many chunks, and most commands need only a few of them.
#[test]
fn large_list_behaves_like_a_small_one() {
    let mut server = Server::start();
    let mut client = server.connect();
    let element = |number: usize| format!("element-{number:05}");
    for hundred in 0..200 {
        let elements: Vec<_> = (hundred * 100..(hundred + 1) * 100).map(element).collect();
        let words = [&b"RPUSH"[..], b"l"].into_iter().chain(elements.iter().map(|element| element.as_bytes()));
        assert_eq!(client.call(&words.collect::<Vec<_>>()), format!(":{}\r\n", (hundred + 1) * 100).as_bytes());
    }
    let part = |first: usize, last: usize| {
        let elements = (first..=last).map(|number| format!("$13\r\n{}\r\n", element(number)));
        format!("*{}\r\n{}", last + 1 - first, elements.collect::<String>())
    };
    assert_eq!(client.line("LRANGE l 9990 10010"), part(9990, 10010));
    assert_eq!(client.line("LRANGE l 0 -1"), part(0, 19_999));
    client.check(&[
        ("LLEN l", ":20000\r\n"),
        ("LINDEX l 12345", "$13\r\nelement-12345\r\n"),
        ("LPOS l element-15000", ":15000\r\n"),
        ("RPOPLPUSH l l", "$13\r\nelement-19999\r\n"),
        ("LMOVE l other LEFT RIGHT", "$13\r\nelement-19999\r\n"),
        ("LSET l 15000 changed", "+OK\r\n"),
        ("LINDEX l 15000", "$7\r\nchanged\r\n"),
        ("MULTI", "+OK\r\n"),
        ("LPOP l", "+QUEUED\r\n"),
        ("RPUSH l last", "+QUEUED\r\n"),
        ("LLEN l", "+QUEUED\r\n"),
        ("EXEC", "*3\r\n$13\r\nelement-00000\r\n:19999\r\n:19999\r\n"),
        ("LTRIM l 99 -1001", "+OK\r\n"),
        ("LLEN l", ":18900\r\n"),
        ("RENAME l renamed", "+OK\r\n"),
        ("COPY renamed copied", ":1\r\n"),
        ("DEL renamed", ":1\r\n"),
        ("RPUSH renamed new", ":1\r\n"),
        ("EXPIRE copied 1000", ":1\r\n"),
    ]);
    let script = b"local n = redis.call('RPUSH', KEYS[1], 'x') redis.call('RPOP', KEYS[1]) return n";
    assert_eq!(client.call(&[b"EVAL", script, b"1", b"copied"]), b":18901\r\n");
    server.signal(Signal::TERM);
    server.wait_until_it_ends();
    server.start_again(&[]);
    let mut client = server.connect();
    assert_eq!(client.line("LRANGE copied 9990 10010"), part(10_090, 10_110));
    client.check(&[
        ("LLEN copied", ":18900\r\n"),
        ("LINDEX copied 0", "$13\r\nelement-00100\r\n"),
        ("LPOP copied", "$13\r\nelement-00100\r\n"),
        ("LRANGE renamed 0 -1", "*1\r\n$3\r\nnew\r\n"),
        ("DBSIZE", ":3\r\n"),
        ("DEL copied renamed other", ":3\r\n"),
        ("DBSIZE", ":0\r\n"),
    ]);
}

/// The list is larger than any record.
#[test]
fn node_that_joins_a_single_node_copies_its_list() {
    let mut server = Server::start();
    let mut client = server.connect();
    let words = [&b"RPUSH"[..], b"jobs"].into_iter().chain([&[b'x'; 100_000][..]; 120]);
    let words: Vec<&[u8]> = words.collect();
    for round in 1..=6 {
        assert_eq!(client.call(&words), format!(":{}\r\n", 120 * round).as_bytes());
    }
    let mut newcomer = Server::begin(&["--join", &format!("127.0.0.1:{}", server.peer_port())]);
    newcomer.wait_until_it_answers();
    // Its partition moves in one of the last of some twenty steps.
    let is_copied = || newcomer.connect().line("INFO keyspace").contains("db0:keys=1,");
    wait_at_most(std::time::Duration::from_secs(180), "the copy", is_copied);
    server.wait_until_it_answers();
    wait_until("a push", || newcomer.connect().line("RPUSH jobs last").starts_with(':'));
    server.connect().check(&[("LINDEX jobs 720", "$4\r\nlast\r\n")]);
}

#[test]
fn sort_lookups_are_limited() {
    let server = Server::start();
    let mut client = server.connect();
    client.call(&[b"SET", b"x_a", &vec![b'x'; 900_000]]);
    let words = [&b"RPUSH"[..], b"l"].into_iter().chain([&b"a"[..]; 80]);
    client.call(&words.collect::<Vec<_>>());
    client.check(&[
        (
            "SORT l BY nosort GET x_*",
            "-ERR the BY and GET lookups exceed the limit of 64 MB per command; use LIMIT\r\n",
        ),
        ("SORT l ALPHA LIMIT 0 1 GET #", "*1\r\n$1\r\na\r\n"),
        (
            "SORT l BY nosort GET x_* STORE m",
            "-ERR the BY and GET lookups exceed the limit of 64 MB per command; use LIMIT\r\n",
        ),
        ("EXISTS m", ":0\r\n"),
        ("SORT l BY nosort LIMIT 0 1 STORE m", ":1\r\n"),
        ("SORT m ALPHA", "*1\r\n$1\r\na\r\n"),
    ]);
    client.call(&[b"MSET", b"w_1", b" 7", b"w_2", b"-1", b"w_3", b""]);
    client.check(&[("RPUSH n 1 2 3", ":3\r\n"), ("SORT n BY w_*", "*3\r\n$1\r\n2\r\n$1\r\n3\r\n$1\r\n1\r\n")]);
}
