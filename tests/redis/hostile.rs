//! Tests that the server stays available, and within its memory limits, with malicious or careless clients.

use std::time::{Duration, Instant};

use rustix::process::Signal;

use crate::command_line::annulus;
use crate::server::{Connection, Server};

/// Returns the bytes used by all connection buffers, and the limit.
fn buffers(client: &mut Connection) -> (u64, u64) {
    let info = client.line("INFO memory");
    let line = info.lines().find_map(|line| line.strip_prefix("budget_connection_buffers:used=")).expect("a budget");
    let (used, limit) = line.split_once(",limit=").expect("used and limit");
    (used.parse().expect("a number"), limit.parse().expect("a number"))
}

#[test]
fn clients_that_never_read_share_one_budget() {
    let limits = ["--query-buffer-max", "1MB", "--max-pair-bytes", "64KB", "--connection-buffers-max", "2MB"];
    let server = Server::with(&limits);
    let mut client = server.connect();
    let value = vec![b'v'; 1024];
    assert_eq!(client.call(&[b"SET", b"key", &value]), b"+OK\r\n");
    let pipeline = b"*2\r\n$3\r\nGET\r\n$3\r\nkey\r\n".repeat(1 << 16);
    let greedy: Vec<Connection> = (0..6).map(|_| server.connect()).collect();
    for connection in &greedy {
        connection.send_what_is_taken(&pipeline);
    }
    // Each client may buffer 1 MB of requests and 1 MB of replies. A new request waits until they are closed.
    let (used, limit) = buffers(&mut client);
    assert!(used < limit + (1 << 20) && limit == 2 << 20, "{used} of {limit}");
    let metric = format!("annulus_memory_limit_bytes{{budget=\"connection_buffers\"}} {limit}\n");
    assert!(server.http("/metrics").contains(&metric), "INFO and the metrics tell the same");
    client.check(&[("PING", "+PONG\r\n")]);
}

#[test]
fn transactions_over_the_shared_budget_all_complete() {
    let limits = ["--query-buffer-max", "1MB", "--max-pair-bytes", "64KB", "--connection-buffers-max", "2MB"];
    let server = Server::with(&limits);
    let transact = |name: usize| {
        let mut client = server.connect();
        for _ in 0..3 {
            client.check(&[("MULTI", "+OK\r\n")]);
            for number in 0..20 {
                let key = format!("{name}:{number}");
                assert_eq!(client.call(&[b"SET", key.as_bytes(), &[b'v'; 50_000]]), b"+QUEUED\r\n", "{key}");
            }
            assert_eq!(client.line("EXEC"), format!("*20\r\n{}", "+OK\r\n".repeat(20)));
        }
    };
    std::thread::scope(|scope| {
        let clients: Vec<_> = (0..12).map(|name| scope.spawn(move || transact(name))).collect();
        let mut other = server.connect();
        while !clients.iter().all(std::thread::ScopedJoinHandle::is_finished) {
            let begun = Instant::now();
            other.check(&[("GET none", "$-1\r\n")]);
            assert!(begun.elapsed() < Duration::from_secs(2), "who holds nothing waits for nobody");
        }
    });
    assert_eq!(server.connect().number("DBSIZE"), 12 * 20);
}

#[test]
fn stalled_client_is_closed_when_buffers_are_full() {
    let limits = ["--query-buffer-max", "1MB", "--max-pair-bytes", "64KB", "--connection-buffers-max", "2MB"];
    let server = Server::with(&limits);
    let mut idle = server.connect();
    idle.check(&[("MULTI", "+OK\r\n")]);
    for _ in 0..50 {
        assert_eq!(idle.call(&[b"SET", b"key", &[b'v'; 50_000]]), b"+QUEUED\r\n");
    }
    server.connect().check(&[("GET key", "$-1\r\n")]);
    let reply = idle.rest();
    assert!(reply.starts_with("-ERR connection buffers are full"), "{reply}");
    assert!(!server.http("/metrics").contains("annulus_connections_closed_for_room_total 0\n"));
    assert!(server.log().contains("connection-buffers-max"), "{}", server.log());
}

#[test]
fn open_transactions_that_fill_their_budget_delay_no_other_request() {
    let limits = ["--query-buffer-max", "1MB", "--max-pair-bytes", "64KB", "--connection-buffers-max", "2MB"];
    let server = Server::with(&limits);
    let (mut open, mut other) = (server.connect(), server.connect());
    open.check(&[("MULTI", "+OK\r\n")]);
    for _ in 0..50 {
        assert_eq!(open.call(&[b"SET", b"key", &[b'v'; 50_000]]), b"+QUEUED\r\n");
    }
    // If this had to wait, the idle transaction would be closed for it.
    assert_eq!(other.call(&[b"SET", b"other", &[b'v'; 50_000]]), b"+OK\r\n");
    assert_eq!(open.line("EXEC"), format!("*50\r\n{}", "+OK\r\n".repeat(50)));
}

#[test]
fn queued_commands_and_watched_keys_count_as_buffers() {
    let server = Server::start();
    let mut client = server.connect();
    let (mut queueing, mut watching) = (server.connect(), server.connect());
    queueing.check(&[("MULTI", "+OK\r\n")]);
    assert_eq!(queueing.call(&[b"SET", b"key", &[b'v'; 1_000_000]]), b"+QUEUED\r\n");
    let names: Vec<Vec<u8>> = (0..1_000).map(|index| format!("key:{index}").into_bytes()).collect();
    let words: Vec<&[u8]> = std::iter::once(&b"WATCH"[..]).chain(names.iter().map(Vec::as_slice)).collect();
    assert_eq!(watching.call(&words), b"+OK\r\n");
    // The buffers are counted once the connection goes idle, which may be after its reply has arrived.
    let begun = std::time::Instant::now();
    let (mut used, _) = buffers(&mut client);
    while used < 1_100_000 && begun.elapsed().as_secs() < 10 {
        (used, _) = buffers(&mut client);
    }
    assert!((1_100_000..1_300_000).contains(&used), "{used}");
    queueing.check(&[("DISCARD", "+OK\r\n")]);
    watching.check(&[("UNWATCH", "+OK\r\n"), ("PING", "+PONG\r\n")]);
    queueing.check(&[("PING", "+PONG\r\n")]);
    assert_eq!(buffers(&mut client).0, 0);
}

#[test]
fn unauthenticated_clients_use_no_client_buffers() {
    let limits = ["--query-buffer-max", "1MB", "--max-pair-bytes", "64KB", "--connection-buffers-max", "2MB"];
    let server = Server::with(&[&limits[..], &["--requirepass", "secret"]].concat());
    let mut client = server.connect();
    client.check(&[("AUTH secret", "+OK\r\n"), ("SET key value", "+OK\r\n")]);
    // The largest request that Redis accepts before a login, without its end.
    let argument = [b"$16384\r\n", &[b'x'; 16_384][..], b"\r\n"].concat();
    let unfinished = [b"*10\r\n", &argument.repeat(9)[..]].concat();
    let mut unauthenticated: Vec<Connection> = (0..100).map(|_| server.connect()).collect();
    unauthenticated.iter().for_each(|connection| connection.send_what_is_taken(&unfinished));
    let begun = Instant::now();
    for _ in 0..10 {
        client.check(&[("GET key", "$5\r\nvalue\r\n")]);
        server.connect().check(&[("AUTH secret", "+OK\r\n"), ("GET key", "$5\r\nvalue\r\n")]);
    }
    assert!(begun.elapsed() < Duration::from_secs(2), "{:?}", begun.elapsed());
    assert_eq!(buffers(&mut client).0, 0, "what strangers send is no client's");
    assert!(unauthenticated.iter_mut().all(Connection::is_closed), "they have seconds to log in");
    client.check(&[("GET key", "$5\r\nvalue\r\n")]);
}

#[test]
fn unauthenticated_connections_do_not_block_logins() {
    let server = Server::with(&["--requirepass", "secret", "--max-clients", "4"]);
    // A connection can be evicted only once the server has begun to serve it.
    let connect = |_| {
        let mut idle = server.connect();
        idle.check(&[("PING", "-NOAUTH Authentication required.\r\n")]);
        idle
    };
    let mut idle: Vec<Connection> = (0..4).map(connect).collect();
    let mut clients: Vec<Connection> = (0..4).map(|_| server.connect()).collect();
    clients.iter_mut().for_each(|client| client.check(&[("AUTH secret", "+OK\r\n")]));
    assert!(idle.iter_mut().all(Connection::is_closed), "they made room");
    assert_eq!(server.connect().line("AUTH secret"), "-ERR max number of clients reached\r\n");
    clients.iter_mut().for_each(|client| client.check(&[("GET none", "$-1\r\n")]));
}

#[test]
fn status_names_a_member_without_a_password() {
    let mut founder = Server::begin(&["--found", "2", "--requirepass", "secret", "--name", "closed"]);
    let mut other = Server::begin(&["--join", &format!("127.0.0.1:{}", founder.peer_port()), "--name", "open"]);
    founder.wait_until_it_answers();
    other.wait_until_it_answers();
    let begun = Instant::now();
    let at = format!("127.0.0.1:{}", founder.port());
    loop {
        let (_, status) = annulus(&["status", "--at", &at, "--requirepass", "secret"]);
        let named: Vec<_> = status.lines().filter(|line| line.contains("all keys are accessible")).collect();
        if matches!(named[..], [line] if line.starts_with("open ")) {
            break;
        }
        assert!(named.is_empty() && begun.elapsed() < Duration::from_secs(30), "{status}");
        std::thread::sleep(Duration::from_millis(50));
    }
    assert!(founder.log().contains("name=\"open\"") && founder.log().contains("set requirepass there too"));
}

#[test]
fn logins_as_long_as_redis_allows_are_accepted() {
    let password = "p".repeat(16_384);
    let server = Server::with(&["--requirepass", &password]);
    let long = format!("HELLO 2 AUTH default {password} SETNAME long");
    assert!(
        server.connect().line(&long).contains("\r\nannulus\r\n") || server.connect().line(&long).starts_with("*14")
    );
    let mut client = server.connect();
    client.check(&[
        (&format!("GET {}", "k".repeat(16_384)), "-NOAUTH Authentication required.\r\n"),
        (&format!("MGET {0} {0} {0}", "k".repeat(16_384)), "-NOAUTH Authentication required.\r\n"),
        (&format!("AUTH {password}"), "+OK\r\n"),
        (&format!("MSET {0} {0} 2 3", "k".repeat(100_000)), "+OK\r\n"),
        ("RESET", "+RESET\r\n"),
        ("GET 2", "-NOAUTH Authentication required.\r\n"),
    ]);
    // A login with requests pipelined behind it.
    let mut client = server.connect();
    client.send_bytes(format!("AUTH {password}\r\nSET a 1\r\nGET a\r\n").as_bytes());
    assert_eq!([(); 3].map(|()| client.reply()), [&b"+OK\r\n"[..], b"+OK\r\n", b"$1\r\n1\r\n"]);
}

#[test]
fn a_web_page_cannot_send_commands() {
    let mut server = Server::start();
    for (head, expected) in [
        ("POST / HTTP/1.1", ""),
        ("GET /\r\nhost: 127.0.0.1", "$-1\r\n"),
        ("MULTI\r\nHost: 127.0.0.1", "+OK\r\n"),
        ("*1\r\n$4\r\npost", ""),
    ] {
        let mut browser = server.connect();
        browser.send_bytes(format!("{head}\r\nSET key 1\r\n").as_bytes());
        assert_eq!(browser.rest(), expected, "{head}");
    }
    assert_eq!(server.connect().number("EXISTS key"), 0);
    server.signal(Signal::TERM);
    let (_, log) = server.wait_until_it_ends();
    let warnings = log.lines().filter(|line| line.contains("WARN") && line.contains("address=127.0.0.1")).count();
    assert!((1..=4).contains(&warnings) && log.contains("cross-protocol attack"), "{log}");
}

#[test]
fn watching_many_keys_is_not_quadratic() {
    let server = Server::start();
    let mut client = server.connect();
    let names: Vec<Vec<u8>> = (0..200_000).map(|index| format!("key:{index}").into_bytes()).collect();
    let words: Vec<&[u8]> = std::iter::once(&b"WATCH"[..]).chain(names.iter().map(Vec::as_slice)).collect();
    assert_eq!(client.call(&words), b"+OK\r\n");
    assert_eq!(server.connect().line("SET key:77777 1"), "+OK\r\n");
    client.check(&[("MULTI", "+OK\r\n"), ("PING", "+QUEUED\r\n"), ("EXEC", "*-1\r\n")]);
}

#[test]
fn transaction_reply_is_limited() {
    let server = Server::start();
    let mut client = server.connect();
    assert_eq!(client.call(&[b"SET", b"key", &vec![b'v'; 1 << 20][..(1 << 20) - 16]]), b"+OK\r\n");
    client.check(&[("MULTI", "+OK\r\n")]);
    for _ in 0..70 {
        client.check(&[("GET key", "+QUEUED\r\n")]);
    }
    let reply = client.line("EXEC");
    let full = "-ERR the reply of this transaction exceeds 64 MB; this command was not run\r\n";
    assert!(reply == format!("*70\r\n{}", full.repeat(70)), "{reply:.200}");
    // The limit also applies to a single command.
    client.check(&[("MULTI", "+OK\r\n"), (&format!("MGET{}", " key".repeat(70)), "+QUEUED\r\n")]);
    let reply = client.line("EXEC");
    assert_eq!(reply, "*1\r\n-ERR the reply of this transaction exceeds 64 MB; this command was not run\r\n");
    client.check(&[("STRLEN key", ":1048560\r\n")]);
}

/// Returns a client that has requested many large replies and reads none, and its id.
fn non_reading_client(server: &Server) -> (Connection, i64) {
    let mut client = server.connect();
    assert_eq!(client.call(&[b"SET", b"key", &[b'v'; 16 << 10]]), b"+OK\r\n");
    let id = client.number("CLIENT ID");
    client.send_what_is_taken(&b"*2\r\n$3\r\nGET\r\n$3\r\nkey\r\n".repeat(4096));
    (client, id)
}

#[test]
fn a_killed_client_that_never_reads_is_gone_at_once() {
    let server = Server::start();
    let (mut non_reader, id) = non_reading_client(&server);
    let mut client = server.connect();
    client.check(&[(&format!("CLIENT KILL ID {id}"), ":1\r\n")]);
    let begun = Instant::now();
    while client.line("CLIENT LIST").contains(&format!("id={id} ")) {
        assert!(begun.elapsed() < Duration::from_secs(5), "it is waited for");
    }
    non_reader.read_to_the_end();
    let own = client.number("CLIENT ID");
    client.check(&[(&format!("CLIENT KILL ID {own} SKIPME no"), ":1\r\n")]);
    assert!(client.is_closed());
}

#[test]
fn shutdown_waits_only_the_drain_timeout() {
    let mut server = Server::with(&["--drain-timeout", "500ms"]);
    let (_non_reader, _) = non_reading_client(&server);
    server.connect().check(&[("SET last 1", "+OK\r\n")]);
    let begun = Instant::now();
    server.signal(Signal::TERM);
    let (code, log) = server.wait_until_it_ends();
    assert!(code == Some(0) && log.contains("closing their connections"), "{code:?} {log}");
    assert!(begun.elapsed() < Duration::from_secs(5));
    server.start_again(&[]);
    assert_eq!(server.connect().number("EXISTS last key"), 2);
}
