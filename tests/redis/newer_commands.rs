//! Tests of the commands and options that came after Redis 7.0. `compat/differential` compares more with Redis 8.

use crate::bootstrap::{all_are_connected, start_cluster_of, wait_until};
use crate::everywhere::connected_cluster;
use crate::server::{Connection, Server, bulks};

/// Checks replies that are written with spaces for line ends.
#[track_caller]
fn check(client: &mut Connection, cases: &[(&str, &str)]) {
    for (line, expected) in cases {
        assert_eq!(client.line(line).replace("\r\n", " ").trim_end(), *expected, "{line}");
    }
}

const LAG: &str = "EVAL return(redis.call('XINFO','GROUPS',KEYS[1])[1][12]) 1 t";

const CASES: &[(&str, &str)] = &[
    ("MSETEX 3 a 0 a 1 b 2 NX EXAT 9999999999", ":1"),
    ("MSETEX 2 a 5 c 5 XX", ":0"),
    ("MSETEX 2 a 5 c 5 NX", ":0"),
    ("MSETEX 1 b 3 KEEPTTL", ":1"),
    ("EXPIRETIME b", ":9999999999"),
    ("MSETEX 2 a 5", "-ERR wrong number of key-value pairs"),
    ("INCREX a BYINT 9 UBOUND 4 PERSIST", "*2 :1 :0"),
    ("INCREX a BYINT 9 UBOUND 4 SATURATE EX 5 ENX", "*2 :4 :3"),
    ("EXPIRETIME a", ":9999999999"),
    ("INCREX a BYFLOAT -9 LBOUND -0.5 SATURATE PERSIST", "*2 $4 -0.5 $4 -4.5"),
    ("TTL a", ":-1"),
    ("ZADD z 1.5 m 2 n", ":2"),
    ("ZREVRANK z m WITHSCORE", "*2 :1 $3 1.5"),
    ("ZRANK z none WITHSCORE", "*-1"),
    ("HSET h f v", ":1"),
    ("HSCAN h 0 NOVALUES", "*2 $1 0 *1 $1 f"),
    ("XADD s 1 f v", "$3 1-0"),
    ("XADD s 2 f v", "$3 2-0"),
    ("XGROUP CREATE s g $", "+OK"),
    ("XGROUP CREATE s other $", "+OK"),
    ("XCLAIM s g c 0 1 2 FORCE JUSTID", "*2 $3 1-0 $3 2-0"),
    ("XCLAIM s other c 0 1 FORCE JUSTID", "*1 $3 1-0"),
    ("XACKDEL s g ACKED IDS 3 2 1 2", "*3 :1 :2 :-1"),
    ("XREAD STREAMS s +", "*1 *2 $1 s *1 *2 $3 1-0 *2 $1 f $1 v"),
    ("XDELEX s DELREF IDS 2 1 2", "*2 :1 :-1"),
    ("XPENDING s other - + 9", "*0"),
    ("EVAL return{server.call('XLEN','s'),type(os.clock())} 0", "*2 :0 $6 number"),
    ("RPUSH l x", ":1"),
    ("EVAL return{redis.call('BRPOPLPUSH','l','m',0),redis.call('BLPOP','l','m',0)} 0", "*2 $1 x *2 $1 m $1 x"),
    ("EVAL return{redis.call('BRPOP','l',0),redis.call('BZPOPMIN','l',0)} 0", "*2 $-1 $-1"),
    ("EVAL return(redis.call(unpack(ARGV))) 0 XREADGROUP GROUP g c BLOCK 0 STREAMS s >", "$-1"),
    ("XGROUP CREATE t g 1 MKSTREAM ENTRIESREAD 1", "+OK"),
    ("XADD t 1 f v", "$3 1-0"),
    ("XADD t 2 f v", "$3 2-0"),
    ("XADD t MAXLEN 1 3 f v", "$3 3-0"),
    (LAG, ":1"),
    ("XREADGROUP GROUP g c STREAMS t >", "*1 *2 $1 t *1 *2 $3 3-0 *2 $1 f $1 v"),
    (LAG, ":0"),
    ("DEL a b c z h s t", ":6"),
];

#[test]
fn newer_commands_work_on_one_node_and_through_every_node_of_a_cluster() {
    let five = start_cluster_of(5, &[]);
    wait_until("that all are connected", || all_are_connected(&five));
    for nodes in [five, vec![Server::start()], connected_cluster(&[])] {
        nodes.iter().for_each(|node| check(&mut node.connect(), CASES));
        let slots = |node: &Server| node.connect().line("CLUSTER SLOT-STATS ORDERBY key-count").matches("key").count();
        assert_eq!(nodes.iter().map(slots).sum::<usize>(), 16_384);
    }
}

#[test]
fn introspection_has_the_newer_fields() {
    let server = Server::start();
    let mut client = server.connect();
    let cases = [
        ("XGROUP CREATE foo g 0 MKSTREAM", "+OK"),
        ("XGROUP CREATECONSUMER foo g c", ":1"),
        ("CLUSTER SLOT-STATS ORDERBY key-count LIMIT 1", "*1 *2 :12182 *2 $9 key-count :1"),
        ("CLUSTER SLOT-STATS SLOTSRANGE 12181 12182", "*2 *2 :12181 *2 $9 key-count :0 *2 :12182 *2 $9 key-count :1"),
    ];
    check(&mut client, &cases);
    assert!(client.line("XINFO CONSUMERS foo g").contains("inactive\r\n:-1\r\n"));
    assert!(client.line("XINFO STREAM foo FULL").contains("active-time"));
    assert!(bulks(&client.line("COMMAND LIST")).contains(&"config|get".to_owned()));
    for user in ["one", "two", "one"] {
        assert!(client.line(&format!("AUTH {user} wrong")).starts_with("-WRONGPASS"));
    }
    assert!(client.line("ACL LOG 1").contains("entry-id\r\n:0\r\n"));
    assert!(client.line("ACL LOG 2").contains("entry-id\r\n:1\r\n"));
}

#[test]
fn blocked_read_of_the_last_entry_gets_the_next_one() {
    let server = Server::start();
    let mut reader = server.connect();
    let read = std::thread::spawn(move || reader.line("XREAD BLOCK 0 STREAMS s +"));
    wait_until("that it blocks", || server.connect().line("INFO clients").contains("blocked_clients:1"));
    server.connect().line("XADD s 7 f v");
    assert!(read.join().unwrap().contains("7-0"));
}

#[test]
fn info_counts_subscribers_watchers_and_clients_over_the_output_limit() {
    let server = Server::start();
    let [mut subscriber, mut client] = [server.connect(), server.connect()];
    let expect_info = |text: &str| wait_until(text, || server.connect().line("INFO").contains(text));
    subscriber.line("SUBSCRIBE a");
    client.line("WATCH a b");
    expect_info("pubsub_clients:1\r\nwatching_clients:1\r\n");
    assert_eq!(client.call(&[b"CONFIG", b"SET", b"client-output-buffer-limit", b"pubsub 1000 0 0"]), b"+OK\r\n");
    client.line(&format!("PUBLISH a {}", "v".repeat(2000)));
    expect_info("client_output_buffer_limit_disconnections:1\r\n");
    client.line("CONFIG RESETSTAT");
    expect_info("client_output_buffer_limit_disconnections:0\r\n");
}

#[test]
fn approximate_trimming_depends_on_the_size_of_entries() {
    let server = Server::start();
    let mut client = server.connect();
    for (bytes, length) in [(20_000, 5), (1_200, 6), (1, 12)] {
        for _ in 0..12 {
            assert!(client.line(&format!("XADD s{bytes} MAXLEN ~ 5 * f {}", "v".repeat(bytes))).starts_with('$'));
        }
        assert_eq!(client.number(&format!("XLEN s{bytes}")), length);
    }
}
