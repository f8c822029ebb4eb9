//! Tests of the commands and options that came after Redis 7.0. `compat/differential` compares more with Redis 8.

use crate::bootstrap::{all_are_connected, start_cluster_of, wait_until};
use crate::client_memory::metric;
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
    ("XADD t 4 f v", "$3 4-0"),
    ("XADD t 5 f v", "$3 5-0"),
    ("XREADGROUP GROUP g c COUNT 1 NOACK STREAMS t >", "*1 *2 $1 t *1 *2 $3 4-0 *2 $1 f $1 v"),
    ("XTRIM t MAXLEN 0 ACKED", ":1"),
    ("EVAL return(redis.call(unpack(ARGV))[1][2][1][4]) 0 XREADGROUP GROUP g d COUNT 1 CLAIM 0 STREAMS t >", ":1"),
    ("XADD t DELREF MAXLEN 2 6 f v", "$3 6-0"),
    ("XPENDING t g - + 9", "*0"),
    ("XREAD CLAIM 1 STREAMS t 0", "-ERR The CLAIM option is only supported by XREADGROUP. You called XREAD instead."),
    ("SET a hello", "+OK"),
    ("DIGEST a", "$16 9555e8555c62dcfd"),
    ("SET a x IFDNE 9555E8555C62DCFD", "$-1"),
    ("SET a x IFDEQ 9555", "-ERR must be exactly 16 hexadecimal characters"),
    ("SET a hello IFDEQ 9555e8555c62dcfd", "+OK"),
    ("DELEX a IFDEQ 9555e8555c62dcfd", ":1"),
    ("BITOP ANDOR a b", "-ERR BITOP ANDOR must be called with at least two source keys."),
    ("EVAL redis.call('INCRBY','a',1e17);return(redis.call('GET','a')) 0", "$18 100000000000000000"),
    ("EVAL return{(pairs(os)(os))} 0", "*1 $5 clock"),
    ("COMMAND GETKEYS SORT a STORE b STORE c", "*2 $1 a $1 c"),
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

#[test]
fn redis_replies_selects_the_digits_of_redis_7_4() {
    for nodes in [vec![Server::start()], connected_cluster(&[])] {
        let mut client = nodes[0].connect();
        check(&mut client, &[("ZADD z 19.99 m", ":1"), ("ZSCORE z m", "$18 19.989999999999998")]);
        check(&mut client, &[("RING CONFIG SET redis-replies yes", "+OK")]);
        for node in &nodes {
            wait_until("the setting", || node.connect().line("CONFIG GET redis-replies").contains("yes"));
        }
        let cases = [
            ("ZRANGE z 0 -1 WITHSCORES", "*2 $1 m $5 19.99"),
            ("ZSCAN z 0", "*2 $1 0 *2 $1 m $5 19.99"),
            ("EVAL return{{double=0.1},redis.call('ECHO',0.1)} 0", "*2 $3 0.1 $3 0.1"),
        ];
        nodes.iter().for_each(|node| check(&mut node.connect(), &cases));
        // A reply of this size is streamed.
        for first in (0..100_000).step_by(5000) {
            client.line(&format!("ZADD z{}", String::from_iter((first..first + 5000).map(|it| format!(" 0.1 {it}")))));
        }
        assert_eq!(client.line("ZRANGE z 0 -1 WITHSCORES").matches("$3\r\n0.1\r\n").count(), 100_000);
    }
}

#[test]
fn hello_checks_all_options_before_it_applies_the_last_of_each() {
    let server = Server::start();
    let mut client = server.connect();
    check(&mut client, &[("ACL SETUSER app on >secret +@all", "+OK")]);
    for refused in
        ["HELLO 2 AUTH app secret SETNAME é", "HELLO 2 SETNAME early AUTH app wrong", "HELLO 2 SETNAME early X"]
    {
        assert!(client.line(refused).starts_with('-'), "{refused}");
        check(&mut client, &[("ACL WHOAMI", "$7 default"), ("CLIENT GETNAME", "$-1")]);
    }
    assert!(client.line("HELLO 2 AUTH app wrong SETNAME a AUTH app secret SETNAME b").starts_with('*'));
    check(&mut client, &[("ACL WHOAMI", "$3 app"), ("CLIENT GETNAME", "$1 b")]);
}

#[test]
fn latency_percentiles_follow_their_settings() {
    let server = Server::start();
    let mut client = server.connect();
    let set = |client: &mut Connection, text: &[u8]| {
        client.call(&[b"CONFIG", b"SET", b"latency-tracking-info-percentiles", text])
    };
    assert_eq!(set(&mut client, b"0.0 12.5 100"), b"+OK\r\n");
    assert!(set(&mut client, b"50 101").starts_with(b"-ERR CONFIG SET failed"));
    client.line("GET a");
    let info = client.line("INFO latencystats");
    assert!(info.contains("_get:p0=") && info.contains(",p12.5=") && info.contains(",p100="), "{info}");
    check(&mut client, &[("CONFIG SET latency-tracking no", "+OK")]);
    assert!(!client.line("INFO latencystats").contains("latency_percentiles"));
}

#[test]
fn lowering_the_limit_of_tracked_keys_invalidates_the_excess() {
    let server = Server::start();
    let mut client = server.connect();
    client.line("HELLO 3");
    check(&mut client, &[("CLIENT TRACKING ON", "+OK"), ("MGET a b c", "*3 _ _ _")]);
    check(&mut server.connect(), &[("CONFIG SET tracking-table-max-keys 1", "+OK")]);
    for _ in 0..2 {
        assert!(client.reply().starts_with(b">2\r\n$10\r\ninvalidate"));
    }
    assert!(server.connect().line("INFO").contains("tracking_total_keys:1\r\n"));
}

#[test]
fn trim_takes_a_new_entry_that_all_groups_have_passed() {
    let server = Server::start();
    let mut client = server.connect();
    for count in [1, 3000] {
        let fill = format!(
            "for id = 1, {count} do redis.call('XADD', 's', id, 'f', 'v') end
            redis.call('XGROUP', 'CREATE', 's', 'g', 0)
            redis.call('XREADGROUP', 'GROUP', 'g', 'c', 'STREAMS', 's', '>')
            redis.call('XGROUP', 'SETID', 's', 'g', 5000)"
        );
        client.call(&[b"EVAL", fill.as_bytes(), b"1", b"s"]);
        for (arguments, kept) in
            [("MAXLEN 0 4000", 0), ("MINID 4001 4001", 1), ("MINID 4500 4002", 0), ("MAXLEN 0 5001", 1)]
        {
            assert!(client.line(&format!("XADD s ACKED {arguments} f v")).starts_with('$'));
            assert_eq!(client.number("XLEN s"), count + kept, "{arguments}");
        }
        check(&mut client, &[("DEL s", ":1")]);
    }
}

#[test]
fn trims_pass_long_runs_of_pending_entries() {
    let server = Server::start();
    let mut client = server.connect();
    let fill = "for id = 1, 3000 do redis.call('XADD', 's', id, 'f', 'v') end
        redis.call('XGROUP', 'CREATE', 's', 'g', 0)
        redis.call('XREADGROUP', 'GROUP', 'g', 'c', 'STREAMS', 's', '>')
        for id = 2501, 3000 do redis.call('XACK', 's', 'g', id) end";
    client.call(&[b"EVAL", fill.as_bytes(), b"1", b"s"]);
    let cases = [
        ("XTRIM s MAXLEN ~ 10 LIMIT 200 ACKED", ":200"),
        ("XTRIM s MAXLEN ~ 10 LIMIT 200 ACKED", ":200"),
        ("XTRIM s MAXLEN 10 ACKED", ":100"),
        // There are now as many entries as pending entries, but they are not the same.
        ("XDEL s 700", ":1"),
        ("XACK s g 800", ":1"),
        ("XTRIM s MAXLEN 10 ACKED", ":1"),
        ("XLEN s", ":2498"),
        ("DEL s", ":1"),
    ];
    check(&mut client, &cases);
    // The same after a trim, which leaves its entries pending.
    client.call(&[b"EVAL", fill.as_bytes(), b"1", b"s"]);
    let cases = [
        ("XTRIM s MAXLEN 10 ACKED", ":500"),
        ("XTRIM s MINID 2", ":1"),
        ("XACK s g 800", ":1"),
        ("XTRIM s MAXLEN ~ 10 ACKED", ":1"),
    ];
    check(&mut client, &cases);
}

#[test]
fn exact_trims_do_not_read_a_backlog_of_pending_entries() {
    let server = Server::start();
    let mut client = server.connect();
    let fill = "for id = 1, 6000 do redis.call('XADD', 's', id, 'f', string.rep('v', 1000)) end
        redis.call('XGROUP', 'CREATE', 's', 'g', 0)
        redis.call('XREADGROUP', 'GROUP', 'g', 'c', 'STREAMS', 's', '>')";
    client.call(&[b"EVAL", fill.as_bytes(), b"1", b"s"]);
    let before = metric(&server, "annulus_long_commands_total");
    check(
        &mut client,
        &[("XACK s g 5000", ":1"), ("XADD s ACKED MAXLEN 10 6001 f v", "$6 6001-0"), ("XLEN s", ":6000")],
    );
    assert_eq!(metric(&server, "annulus_long_commands_total"), before);
}

#[test]
fn trims_of_a_large_stream_respect_references() {
    for nodes in [vec![Server::start()], connected_cluster(&["--request-timeout", "20s"])] {
        let mut client = nodes[0].connect();
        let script = |body: &str| format!("for id = 1, 3000 do {body} end");
        let add = script("redis.call('XADD', 's', id, 'f', string.rep('v', 100))");
        let acknowledge = script("if id % 500 ~= 0 then redis.call('XACK', 's', 'g', id) end");
        client.call(&[b"EVAL", add.as_bytes(), b"1", b"s"]);
        check(&mut client, &[("XGROUP CREATE s g 0", "+OK")]);
        client.line("XREADGROUP GROUP g c COUNT 2700 STREAMS s >");
        client.call(&[b"EVAL", acknowledge.as_bytes(), b"1", b"s"]);
        let cases = [
            ("XADD s ACKED MAXLEN 2000 3001 f v", "$6 3001-0"),
            ("XLEN s", ":2000"),
            ("XTRIM s MINID 9999 ACKED", ":1694"),
            ("XLEN s", ":306"),
            ("XTRIM s MINID 1600 DELREF", ":3"),
            ("XPENDING s g", "*4 :2 $6 2000-0 $6 2500-0 *1 *2 $1 c $1 2"),
        ];
        check(&mut client, &cases);
        let entries = client.line("XRANGE s - +");
        for node in &nodes {
            wait_until("that the replicas agree", || {
                let mut local = node.connect();
                local.line("CONSISTENCY READ ONE");
                local.line("XRANGE s - +") == entries
            });
        }
    }
}
