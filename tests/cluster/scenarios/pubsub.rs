//! Tests that pub/sub messages published on any node reach subscribers on another.

use std::net::SocketAddr;
use std::time::Duration;

use annulus_env::Stream;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use crate::scenarios::round_trips::{move_apart, round_trips};
use crate::sim::cluster::Cluster;
use crate::sim::faults::{Fault, NAMES};
use crate::sim::net::ip;
use crate::sim::raw_replies::{ask, end_of};
use crate::sim::trio::{PORT, Trio};
use crate::sim::world::Host;

const MESSAGE: &str = "*3\r\n$7\r\nmessage\r\n$4\r\nnews\r\n";

async fn connect(host: &Host, node: usize) -> Box<dyn Stream> {
    let address = SocketAddr::new(ip(NAMES[node]), PORT);
    loop {
        tokio::time::sleep(Duration::from_millis(10)).await;
        if let Ok(stream) = host.boot.env.net.connect(address).await {
            return stream;
        }
    }
}

/// Subscribes on `node` and logs the messages.
pub(super) async fn subscriber(host: Host, node: usize) {
    let mut stream = connect(&host, node).await;
    ask(&mut *stream, "SUBSCRIBE news\r\n", 1).await.unwrap();
    host.log("listens");
    let mut bytes = Vec::new();
    while stream.read_buf(&mut bytes).await.is_ok_and(|count| count > 0) {
        while let Some(end) = end_of(&bytes, 1) {
            let message = String::from_utf8(bytes.drain(..end).collect()).unwrap();
            host.log(&format!("heard {}", message.strip_prefix(MESSAGE).unwrap().replace("\r\n", " ")));
        }
    }
}

#[test]
fn messages_reach_subscribers_on_all_nodes_in_order() {
    let mut trio = Trio::found(90);
    trio.world.add_host("listener", |host| subscriber(host, 1));
    trio.world.advance_until(Duration::from_secs(5), |events| events.count("listener", "listens") == 1);
    for (count, node) in [0, 1, 2, 0].into_iter().enumerate() {
        assert_eq!(trio.ask(node, &format!("PUBLISH news {count}")), ":1\r\n", "node {node}");
    }
    assert_eq!(trio.ask(2, "PUBSUB NUMSUB news x"), "*4\r\n$4\r\nnews\r\n:1\r\n$1\r\nx\r\n:0\r\n");
    assert_eq!(trio.ask(0, "PUBSUB CHANNELS"), "*1\r\n$4\r\nnews\r\n");
    assert_eq!(trio.ask(0, "EVAL \"return redis.call('publish','news','script')\" 1 k"), ":1\r\n");
    trio.world.advance_until(Duration::from_secs(5), |events| events.count("listener", "heard $6 script ") == 1);
    // The script restarts when it needs an undeclared key, but its message is delivered once.
    let restarting = "redis.call('publish','news','anew') redis.call('set','{k}x','1') return redis.call('get','{k}x')";
    assert_eq!(trio.ask(0, &format!("EVAL \"{restarting}\" 1 k")), "$1\r\n1\r\n");
    assert_eq!(trio.ask(0, "PUBLISH news end"), ":1\r\n");
    trio.world.advance_until(Duration::from_secs(5), |events| events.count("listener", "heard $3 end ") == 1);
    assert_eq!(trio.world.events.count("listener", "heard $4 anew "), 1);
    let heard: Vec<String> = (0..4).map(|count| format!("heard $1 {count} ")).collect();
    assert!(heard.iter().all(|heard| trio.world.events.count("listener", heard) == 1), "{}", trio.world.events.text());
}

#[test]
fn transaction_publishes_more_messages_than_a_queue_to_a_peer_holds() {
    let mut trio = Trio::found(92);
    for (name, node) in [("first", 1), ("second", 2)] {
        trio.world.add_host(name, move |host| subscriber(host, node));
        trio.world.advance_until(Duration::from_secs(5), |events| events.count(name, "listens") == 1);
    }
    let script = "for i = 1, 20000 do redis.call('publish', 'news', 'x') end return 1";
    assert_eq!(trio.ask(0, &format!("EVAL \"{script}\" 1 k")), ":1\r\n");
    trio.world.advance(Duration::from_secs(1));
    assert_eq!(["first", "second"].map(|name| trio.world.events.count(name, "heard $1 x ")), [20_000; 2]);
}

/// Publishes in a transaction that watches a key with the channel's name.
async fn publish_in_watched_txn(host: Host) {
    let mut stream = connect(&host, 1).await;
    let replies = ask(&mut *stream, "WATCH a\r\nMULTI\r\nSPUBLISH a hi\r\nSET a 1\r\nEXEC\r\n", 5).await.unwrap();
    host.log(&replies.replace("\r\n", " "));
}

#[test]
fn watch_does_not_treat_channel_as_key() {
    let mut trio = Trio::found(91);
    trio.world.advance(Duration::from_secs(2));
    trio.world.add_host("speaker", publish_in_watched_txn);
    let replies = "+OK +OK +QUEUED +QUEUED *2 :0 +OK ";
    trio.world.advance_until(Duration::from_secs(5), |events| events.count("speaker", replies) == 1);
    assert_eq!(trio.get(0, "a").as_deref(), Some("1"));
}

#[test]
fn messages_of_transactions_arrive_in_commit_order() {
    let mut trio = Trio::found(92);
    trio.world.add_host("listener", |host| subscriber(host, 1));
    trio.world.advance(Duration::from_secs(2));
    trio.inject(Fault::Delay(0, 1, 8));
    for round in 0..18 {
        let forms = [
            "MULTI\nRPUSH log# @\nPUBLISH news @\nEXEC",
            "MULTI\nRPUSH log# @\nINCR other\nPUBLISH news @\nEXEC",
            "EVAL \"redis.call('rpush','log#','@') return redis.call('publish','news','@')\" 0",
        ];
        let sent = [0, 1, 2].map(|node| {
            let lines = forms[(round + node * (round / 6)) % 3].replace('@', &format!("m#-{node}"));
            trio.send(node, &lines.replace('#', &round.to_string()))
        });
        for pending in &sent {
            let replies = trio.await_reply(pending).unwrap();
            assert!(replies.ends_with(":1\r\n"), "{replies}");
        }
        trio.world.advance(Duration::from_millis(50));
        let prefix = format!("m{round}-");
        let order = |text: &str| String::from_iter(text.split(&prefix).skip(1).map(|rest| &rest[..1]));
        let committed = order(&trio.ask(0, &format!("LRANGE log{round} 0 -1")));
        let heard: String = trio.world.events.text().lines().filter(|line| line.contains("heard ")).collect();
        assert_eq!((order(&heard), committed.len()), (committed, 3), "round {round}");
    }
}

/// The reader waits for an earlier position of the same WAL frame, so it wakes up before the writer.
#[test]
fn message_of_a_reading_script_follows_that_of_the_write_that_it_saw() {
    let mut node = Cluster::with_nodes(1, 94, &[]);
    node.world.add_host("listener", |host| subscriber(host, 0));
    node.world.advance_until(Duration::from_secs(5), |events| events.count("listener", "listens") == 1);
    node.expect_ok(0, "SET n 100");
    for (name, command, pauses) in [("writer", "incr", 4), ("reader", "get", 3), ("poller", "get", 2)] {
        node.world.add_host(name, move |host| async move {
            let mut stream = connect(&host, 0).await;
            let publish = format!("redis.call('publish', 'news', redis.call('{command}', KEYS[1]) .. '{command}')");
            let rest = if command == "incr" { "redis.call('mset', 'a', 1, 'x', 1, 'y', 1, 'z', 1)" } else { "" };
            for round in 0..100 {
                ask(&mut *stream, &format!("EVAL \"{publish} {rest}\" 1 n\r\n"), 1).await.unwrap();
                tokio::time::sleep(Duration::from_millis(round % pauses)).await;
            }
        });
    }
    node.world.advance(Duration::from_secs(1));
    let events = node.world.events.text();
    let messages =
        events.lines().filter(|line| line.contains("heard ")).filter_map(|line| line.split_whitespace().last());
    let heard = Vec::from_iter(messages.map(|message| (&message[..3], message.ends_with("get"))));
    assert!(heard.len() == 300 && heard.is_sorted(), "{heard:?}");
}

#[test]
fn transactions_count_the_subscribers_on_all_nodes() {
    let mut trio = Trio::found(93);
    trio.world.add_host("listener", |host| async move {
        let mut stream = connect(&host, 1).await;
        ask(&mut *stream, "SUBSCRIBE news\r\nPSUBSCRIBE n*\r\nSSUBSCRIBE news\r\n", 3).await.unwrap();
        while stream.read(&mut [0; 4096]).await.is_ok_and(|count| count > 0) {}
    });
    trio.world.advance(Duration::from_secs(2));
    // Each attempt finds only one more of these channels.
    let chain = "local n = 0 while n < 9 and redis.call('publish','n'..n,'') == 1 do n = n + 1 end return n";
    for node in 0..3 {
        for first in ["PING", "SET a 1", "MSET a 1 b 2"] {
            let replies =
                trio.ask(node, &format!("MULTI\n{first}\nPUBLISH news x\nSPUBLISH news x\nPUBLISH x x\nEXEC"));
            assert!(replies.ends_with(":2\r\n:1\r\n:0\r\n"), "{node}: {replies}");
        }
        for keys in ["0", "1 a", "2 a b"] {
            assert_eq!(trio.ask(node, &format!("EVAL \"{chain}\" {keys}")), ":9\r\n", "{node}: {keys}");
        }
    }
}

/// Three nodes that are far apart, with a subscriber on one of them.
fn found_far_apart(seed: u64) -> Trio {
    let mut trio = Trio::found(seed);
    trio.world.add_host("listener", |host| subscriber(host, 1));
    move_apart(&mut trio);
    trio
}

#[test]
fn publish_adds_one_round_trip_to_multi() {
    let mut trio = found_far_apart(97);
    for node in 0..3 {
        // The first commits early, so there is no round of locking that the lookup could share.
        for (write, extra) in [("SET a 1", 2), ("MSET a 1 b 2", 1)] {
            let without = round_trips(&mut trio, node, &format!("MULTI\n{write}\nEXISTS a\nEXEC"), ":1\r\n");
            let with = round_trips(&mut trio, node, &format!("MULTI\n{write}\nPUBLISH news x\nEXEC"), ":1\r\n");
            assert!(without >= 1 && with <= without + extra, "{write} on {node}: {with} instead of {without}");
        }
    }
    trio.world.advance(Duration::from_secs(1));
    assert_eq!(trio.world.events.count("listener", "heard $1 x "), 3 * 2 * 3);
}

#[test]
fn publish_adds_one_round_trip_to_a_script_that_discards_the_count() {
    let mut trio = found_far_apart(98);
    let eval = |rest: &str| format!("EVAL \"local id = redis.call('incr', KEYS[1]) {rest}\" 1 n");
    let publish = "redis.call('publish', 'job' .. id, 'x') redis.call('publish', 'news', 'x')";
    for node in 0..3 {
        let without = round_trips(&mut trio, node, &eval("return 1"), ":1\r\n");
        for (extra, result) in [(1, "1"), (2, "redis.call('publish', 'news', 'y')")] {
            let with = round_trips(&mut trio, node, &eval(&format!("{publish} return {result}")), ":1\r\n");
            assert!(without >= 1 && with <= without + extra, "{result} on {node}: {with} instead of {without}");
        }
        let used_first = eval(&format!("local count = redis.call('publish', 'news', 'z') {publish} return count"));
        assert_eq!(trio.ask(node, &used_first), ":1\r\n");
    }
    trio.world.advance(Duration::from_secs(1));
    let heard = ["x", "y", "z"].map(|message| trio.world.events.count("listener", &format!("heard $1 {message} ")));
    assert_eq!(heard, [3 * (2 * 3 + 1), 3 * 3, 3]);
}

#[test]
fn lookup_on_a_slow_member_delays_no_other_transaction() {
    const SLOW_ROUND_TRIP: Duration = Duration::from_millis(120);
    let mut trio = Trio::found(100);
    for near in [0, 1] {
        trio.inject(Fault::Delay(near, 2, SLOW_ROUND_TRIP.as_millis() as u64 / 2));
    }
    trio.world.advance(Duration::from_secs(10));
    let time_mset = |trio: &mut Trio, tag: usize| {
        let begun = trio.world.elapsed();
        trio.expect_ok(0, &format!("MSET {{{tag}}}x 1 {{{tag}}}y 1"));
        trio.world.elapsed() - begun
    };
    // The tag's partition has one of the near nodes as its executor.
    let tag = (0..20).find(|tag| time_mset(&mut trio, *tag) < SLOW_ROUND_TRIP / 2).unwrap();
    let times = [(); 4].map(|()| {
        let publisher = trio.send(0, &format!("MULTI\nMSET {{{tag}}}a 1 {{{tag}}}b 1\nPUBLISH news x\nEXEC"));
        trio.world.advance(SLOW_ROUND_TRIP / 6);
        let time = time_mset(&mut trio, tag);
        assert!(trio.await_reply(&publisher).unwrap().ends_with(":0\r\n"));
        time
    });
    // The first lookup overlaps the locking, and shows that the member is slow.
    assert_eq!(times.map(|time| time > SLOW_ROUND_TRIP / 2), [true, false, false, false], "{times:?}");
}

/// Sends `lines` to the second node and calls `meanwhile`. Returns all output after the last QUEUED, without the lengths.
fn exec_output(trio: &mut Trio, name: &'static str, lines: String, meanwhile: impl FnOnce(&mut Trio)) -> String {
    trio.world.add_host(name, move |host| {
        let request = format!("{lines}\n").replace('\n', "\r\n");
        async move {
            let (mut stream, mut bytes) = (connect(&host, 1).await, Vec::new());
            stream.write_all(request.as_bytes()).await.unwrap();
            while let Ok(Ok(1..)) = tokio::time::timeout(Duration::from_millis(500), stream.read_buf(&mut bytes)).await
            {
            }
            let text = String::from_utf8(bytes).unwrap();
            let words = text.rsplit("+QUEUED\r\n").next().unwrap().lines().filter(|line| !line.starts_with('$'));
            host.log(&format!("output {}", Vec::from_iter(words).join(" ")));
        }
    });
    meanwhile(trio);
    trio.world.advance(Duration::from_secs(2));
    trio.world.events.text().rsplit("output ").next().unwrap().lines().next().unwrap().to_owned()
}

#[test]
fn subscriptions_apply_to_the_later_messages_of_their_transaction() {
    let mut trio = Trio::found(94);
    trio.world.advance(Duration::from_secs(2));
    for (name, lines, expected) in [
        ("plain", "PUBLISH c x\nSUBSCRIBE c\nPUBLISH c y", "*4 +OK :0 *3 subscribe c :1 :1 *3 message c y"),
        ("last", "PUBLISH c x\nSUBSCRIBE c", "*3 +OK :0 *3 subscribe c :1"),
        ("shard", "SSUBSCRIBE c\nSPUBLISH c x", "*3 +OK *3 ssubscribe c :1 :1 *3 smessage c x"),
        (
            "script",
            "SUBSCRIBE c\nEVAL \"return redis.call('publish','c','x')\" 0",
            "*3 +OK *3 subscribe c :1 :1 *3 message c x",
        ),
        (
            "pattern",
            "PSUBSCRIBE c*\nPUBLISH c x\nPUNSUBSCRIBE\nPUBLISH c y",
            "*5 +OK *3 psubscribe c* :1 :1 *3 punsubscribe c* :0 :0 *4 pmessage c* c x",
        ),
    ] {
        assert_eq!(exec_output(&mut trio, name, format!("MULTI\nSET {name} 1\n{lines}\nEXEC"), |_| {}), expected);
    }
}

#[test]
fn aborted_transaction_leaves_no_subscription_and_no_message() {
    let mut trio = Trio::found(95);
    trio.inject(Fault::Delay(0, 1, 10));
    trio.inject(Fault::Delay(1, 2, 10));
    trio.world.advance(Duration::from_secs(2));
    let lines = "WATCH a\nSET a 1\nMULTI\nSUBSCRIBE c\nSET b 1\nEXEC\nPUBLISH c x";
    let output = exec_output(&mut trio, "listener", lines.into(), |trio| {
        assert!((0..50).any(|_| trio.ask(1, "PUBLISH c x") == ":1\r\n"), "it listens during the transaction");
    });
    assert_eq!(output, "*-1 :0");
}

#[test]
fn subscription_at_the_end_of_a_transaction_gets_a_fast_answer() {
    let mut trio = Trio::found(96);
    trio.world.advance(Duration::from_secs(2));
    trio.inject(Fault::Delay(0, 1, 30));
    trio.inject(Fault::Delay(1, 2, 30));
    for key in ["a", "b", "c"] {
        let output = exec_output(&mut trio, key, format!("MULTI\nSET {key} job\nSUBSCRIBE reply\nEXEC"), |trio| {
            assert!((0..500).any(|_| trio.local_get(0, key).is_some()));
            trio.ask(1, "PUBLISH reply done");
        });
        assert_eq!(output, "*2 +OK *3 subscribe reply :1 *3 message reply done");
    }
}
