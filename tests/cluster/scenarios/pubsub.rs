//! Tests that pub/sub messages published on any node reach subscribers on another.

use std::net::SocketAddr;
use std::time::Duration;

use annulus_env::Stream;

use crate::sim::faults::NAMES;
use crate::sim::net::ip;
use crate::sim::raw_replies::ask;
use crate::sim::trio::{PORT, Trio};
use crate::sim::world::Host;

const MESSAGE: &str = "*3\r\n$7\r\nmessage\r\n$4\r\nnews\r\n";

async fn connect(host: &Host) -> Box<dyn Stream> {
    let address = SocketAddr::new(ip(NAMES[1]), PORT);
    loop {
        tokio::time::sleep(Duration::from_millis(10)).await;
        if let Ok(stream) = host.boot.env.net.connect(address).await {
            return stream;
        }
    }
}

/// Subscribes on the second node and logs the messages.
async fn subscriber(host: Host) {
    let mut stream = connect(&host).await;
    ask(&mut *stream, "SUBSCRIBE news\r\n", 1).await.unwrap();
    host.log("listens");
    while let Some(message) = ask(&mut *stream, "", 1).await {
        host.log(&format!("heard {}", message.strip_prefix(MESSAGE).unwrap().replace("\r\n", " ")));
    }
}

#[test]
fn messages_reach_subscribers_on_all_nodes_in_order() {
    let mut trio = Trio::found(90);
    trio.world.add_host("listener", subscriber);
    trio.world.advance_until(Duration::from_secs(5), |events| events.count("listener", "listens") == 1);
    for (count, node) in [0, 1, 2, 0].into_iter().enumerate() {
        assert_eq!(trio.ask(node, &format!("PUBLISH news {count}")), ":1\r\n", "node {node}");
    }
    assert_eq!(trio.ask(2, "PUBSUB NUMSUB news x"), "*4\r\n$4\r\nnews\r\n:1\r\n$1\r\nx\r\n:0\r\n");
    assert_eq!(trio.ask(0, "PUBSUB CHANNELS"), "*1\r\n$4\r\nnews\r\n");
    assert_eq!(
        trio.ask(0, "EVAL \"return redis.call('publish','news','script')\" 1 k"),
        ":0\r\n",
        "it counts who is here"
    );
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

/// Publishes in a transaction that watches a key with the channel's name.
async fn publish_in_watched_txn(host: Host) {
    let mut stream = connect(&host).await;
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
