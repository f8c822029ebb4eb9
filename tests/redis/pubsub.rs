//! Tests of pub/sub and MONITOR. The expected replies are those of Redis 7.0.15.

use crate::server::Server;

fn next(client: &mut crate::server::Connection) -> String {
    String::from_utf8_lossy(&client.reply()).into_owned()
}

#[test]
fn subscribers_receive_messages_and_are_restricted() {
    let server = Server::start();
    let (mut subscriber, mut publisher) = (server.connect(), server.connect());
    assert_eq!(subscriber.line("SUBSCRIBE news x"), "*3\r\n$9\r\nsubscribe\r\n$4\r\nnews\r\n:1\r\n");
    assert_eq!(next(&mut subscriber), "*3\r\n$9\r\nsubscribe\r\n$1\r\nx\r\n:2\r\n");
    subscriber.check(&[("PSUBSCRIBE n*", "*3\r\n$10\r\npsubscribe\r\n$2\r\nn*\r\n:3\r\n")]);
    publisher.check(&[
        ("PUBLISH news hi", ":2\r\n"),
        ("PUBLISH none hi", ":1\r\n"),
        ("PUBLISH other hi", ":0\r\n"),
        ("PUBSUB CHANNELS", "*2\r\n$4\r\nnews\r\n$1\r\nx\r\n"),
        ("PUBSUB NUMSUB x y", "*4\r\n$1\r\nx\r\n:1\r\n$1\r\ny\r\n:0\r\n"),
        ("PUBSUB NUMPAT", ":1\r\n"),
    ]);
    assert_eq!(next(&mut subscriber), "*3\r\n$7\r\nmessage\r\n$4\r\nnews\r\n$2\r\nhi\r\n");
    assert_eq!(next(&mut subscriber), "*4\r\n$8\r\npmessage\r\n$2\r\nn*\r\n$4\r\nnews\r\n$2\r\nhi\r\n");
    assert_eq!(next(&mut subscriber), "*4\r\n$8\r\npmessage\r\n$2\r\nn*\r\n$4\r\nnone\r\n$2\r\nhi\r\n");
    subscriber.check(&[
        ("PING", "*2\r\n$4\r\npong\r\n$0\r\n\r\n"),
        (
            "GET k",
            "-ERR Can't execute 'get': only (P|S)SUBSCRIBE / (P|S)UNSUBSCRIBE / PING / QUIT / RESET are allowed in this context\r\n",
        ),
        ("UNSUBSCRIBE x", "*3\r\n$11\r\nunsubscribe\r\n$1\r\nx\r\n:2\r\n"),
        ("UNSUBSCRIBE", "*3\r\n$11\r\nunsubscribe\r\n$4\r\nnews\r\n:1\r\n"),
        ("PUNSUBSCRIBE", "*3\r\n$12\r\npunsubscribe\r\n$2\r\nn*\r\n:0\r\n"),
        ("PUNSUBSCRIBE", "*3\r\n$12\r\npunsubscribe\r\n$-1\r\n:0\r\n"),
        ("GET k", "$-1\r\n"),
        ("SSUBSCRIBE s", "*3\r\n$10\r\nssubscribe\r\n$1\r\ns\r\n:1\r\n"),
    ]);
    publisher.check(&[("PUBLISH s hi", ":0\r\n"), ("SPUBLISH s hi", ":1\r\n"), ("CLIENT KILL TYPE pubsub", ":1\r\n")]);
    assert_eq!(next(&mut subscriber), "*3\r\n$8\r\nsmessage\r\n$1\r\ns\r\n$2\r\nhi\r\n");
    subscriber.read_to_the_end();
    publisher.until("SPUBLISH s hi", 0);
}

#[test]
fn resp3_subscriber_may_run_any_command() {
    let server = Server::start();
    let (mut client, mut other) = (server.connect(), server.connect());
    client.line("HELLO 3");
    client.check(&[("SUBSCRIBE c", ">3\r\n$9\r\nsubscribe\r\n$1\r\nc\r\n:1\r\n"), ("SET k v", "+OK\r\n")]);
    // A subscriber receives its own message before the reply to PUBLISH.
    assert_eq!(client.line("PUBLISH c one"), ">3\r\n$7\r\nmessage\r\n$1\r\nc\r\n$3\r\none\r\n");
    assert_eq!(next(&mut client), ":1\r\n");
    other.check(&[("PUBLISH c two", ":1\r\n")]);
    assert_eq!(next(&mut client), ">3\r\n$7\r\nmessage\r\n$1\r\nc\r\n$3\r\ntwo\r\n");
    // Queued messages are delivered before the unsubscribe reply, even if they were not sent yet.
    for (end, reply) in [("UNSUBSCRIBE c", ">3\r\n$11\r\nunsubscribe\r\n$1\r\nc\r\n:0\r\n"), ("RESET", "+RESET\r\n")] {
        client.line("HELLO 3");
        client.line("SUBSCRIBE c");
        let message = ">3\r\n$7\r\nmessage\r\n$1\r\nc\r\n$4\r\nlast\r\n";
        client.send_bytes(format!("PUBLISH c last\r\n{end}\r\n").as_bytes());
        assert_eq!([next(&mut client), next(&mut client), next(&mut client)], [message, ":1\r\n", reply]);
    }
}

#[test]
fn transaction_publishes_once_after_commit() {
    let server = Server::start();
    let (mut subscriber, mut publisher) = (server.connect(), server.connect());
    subscriber.check(&[("SUBSCRIBE c", "*3\r\n$9\r\nsubscribe\r\n$1\r\nc\r\n:1\r\n")]);
    publisher.check(&[
        ("MULTI", "+OK\r\n"),
        ("PUBLISH c one", "+QUEUED\r\n"),
        ("SET k v", "+QUEUED\r\n"),
        ("EXEC", "*2\r\n:1\r\n+OK\r\n"),
    ]);
    let script: &[&[u8]] =
        &[b"EVAL", b"redis.call('set','k','w') return redis.call('publish','c',redis.call('get','k'))", b"0"];
    // The script restarts when it accesses the undeclared key `k`, but publishes only once.
    assert_eq!(publisher.call(script), b":1\r\n");
    publisher.check(&[("PUBLISH c end", ":1\r\n")]);
    for text in ["one", "w", "end"] {
        assert_eq!(next(&mut subscriber), format!("*3\r\n$7\r\nmessage\r\n$1\r\nc\r\n${}\r\n{text}\r\n", text.len()));
    }
}

#[test]
fn slow_subscriber_is_closed_at_the_limit() {
    let server = Server::with(&["--client-output-buffer-limit", "pubsub 1mb 0 0"]);
    let (mut subscriber, mut publisher) = (server.connect(), server.connect());
    subscriber.check(&[("SUBSCRIBE c", "*3\r\n$9\r\nsubscribe\r\n$1\r\nc\r\n:1\r\n")]);
    let long = vec![b'x'; 256 << 10];
    // The subscriber never reads, so its messages queue in the server once the socket is full.
    let sent = (0..1000).take_while(|_| publisher.call(&[b"PUBLISH", b"c", &long]) == b":1\r\n").count();
    assert!((4..1000).contains(&sent), "{sent} messages");
    publisher.check(&[("PING", "+PONG\r\n")]);
}

#[test]
fn a_monitor_sees_what_others_send() {
    let server = Server::start();
    let (mut monitor, mut client) = (server.connect(), server.connect());
    monitor.check(&[("MONITOR", "+OK\r\n")]);
    client.check(&[("SELECT 2", "+OK\r\n"), ("SET k v", "+OK\r\n"), ("MULTI", "+OK\r\n"), ("GET k", "+QUEUED\r\n")]);
    client.check(&[("EXEC", "*1\r\n$1\r\nv\r\n")]);
    client.call(&[b"EVAL", b"return redis.call('get','k')", b"1", b"k"]);
    let shown: Vec<String> = (0..7).map(|_| next(&mut monitor)).collect();
    for (line, end) in shown.iter().zip([
        "] \"SELECT\" \"2\"\r\n",
        "] \"SET\" \"k\" \"v\"\r\n",
        "] \"MULTI\"\r\n",
        "] \"GET\" \"k\"\r\n",
        "] \"EXEC\"\r\n",
        "] \"EVAL\" \"return redis.call('get','k')\" \"1\" \"k\"\r\n",
        " [2 lua] \"get\" \"k\"\r\n",
    ]) {
        assert!(line.starts_with('+') && line.ends_with(end), "{line:?} does not end in {end:?}");
    }
}

#[test]
fn messages_of_concurrent_scripts_arrive_in_commit_order() {
    let server = Server::start();
    let mut listener = server.connect();
    listener.line("SUBSCRIBE c");
    std::thread::scope(|scope| {
        for mut client in [(); 8].map(|()| server.connect()) {
            scope.spawn(move || {
                (0..50).for_each(|_| drop(client.line("EVAL redis.call('publish','c',redis.call('incr','n')) 1 n")))
            });
        }
    });
    for number in 1..=400 {
        assert!(listener.reply().ends_with(format!("\n{number}\r\n").as_bytes()), "{number}");
    }
}
