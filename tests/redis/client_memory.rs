//! Tests that large pipelines, replies and scripts finish or are refused, while the node's memory stays bounded.

use rustix::process::Signal;

use crate::bootstrap::{start_cluster, wait_until};
use crate::everywhere::connected_cluster;
use crate::server::{Connection, Server};

const SMALL_BUFFERS: [&str; 6] =
    ["--query-buffer-max", "1MB", "--max-pair-bytes", "256KB", "--connection-buffers-max", "2MB"];
const OK: &str = "+OK\r\n";
const NO_MEMORY: &str = "-ERR other requests use all memory for clients";

pub(crate) fn metric(server: &Server, name: &str) -> u64 {
    let page = server.http("/metrics");
    let value = page.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
    value.and_then(|value| value.trim().parse().ok()).unwrap_or_else(|| panic!("no {name}"))
}

fn bulk(bytes: &[u8]) -> Vec<u8> {
    [format!("${}\r\n", bytes.len()).as_bytes(), bytes, b"\r\n"].concat()
}

/// A value that differs for each `row`, and whose size is no divisor of a block.
fn value_of(row: usize) -> Vec<u8> {
    format!("{row:07}").repeat(14_001).into_bytes()
}

/// Writes 40 MB with as many bytes of replies, which is more than sockets buffer, and reads nothing.
fn write_pipeline(client: &mut Connection) {
    for row in 0..400 {
        client.send(&[b"SET", b"row", &value_of(row)]);
        client.send(&[b"GET", b"row"]);
    }
}

fn read_pipeline(client: &mut Connection) {
    for row in 0..400 {
        assert_eq!(client.reply(), OK.as_bytes());
        assert!(client.reply() == bulk(&value_of(row)), "row {row}");
    }
}

#[test]
fn pipeline_that_is_written_before_any_reply_is_read_finishes() {
    let (single, cluster) = (Server::with(&SMALL_BUFFERS), start_cluster(&SMALL_BUFFERS));
    for server in [&single, &cluster[0]] {
        wait_until("that writes succeed", || server.connect().line("SET row 1") == OK);
        let mut client = server.connect();
        write_pipeline(&mut client);
        assert!(metric(server, "annulus_spill_bytes") > 0);
        assert!(!server.data().join("spill").exists());
        read_pipeline(&mut client);
        client.check(&[("PING", "+PONG\r\n")]);
        assert_eq!(metric(server, "annulus_spill_bytes"), 0);
    }
}

#[test]
fn pipeline_behind_a_blocking_command_finishes() {
    let server = Server::with(&SMALL_BUFFERS);
    let mut client = server.connect();
    client.send(&[b"BLPOP", b"list", b"0"]);
    write_pipeline(&mut client);
    server.connect().check(&[("RPUSH list a", ":1\r\n")]);
    assert_eq!(client.reply(), b"*2\r\n$4\r\nlist\r\n$1\r\na\r\n");
    read_pipeline(&mut client);
}

#[test]
fn pipeline_above_the_spill_limit_closes_its_connection() {
    let server = Server::with(&[&SMALL_BUFFERS[..], &["--connection-spill-max", "1MB"]].concat());
    let mut client = server.connect();
    let echo = [&b"*2\r\n$4\r\nECHO\r\n"[..], &bulk(&value_of(0))].concat();
    client.send_what_is_taken(&echo.repeat(400));
    server.wait_until_it_logs("connection-spill-max is reached");
    client.read_to_the_end();
    assert_eq!(metric(&server, "annulus_connections_closed_for_spill_total"), 1);
    wait_until("that the space is free", || metric(&server, "annulus_spill_bytes") == 0);
}

/// Returns clients that have each asked for 12 MB and read none of it, and the reply that they are due.
fn slow_readers(server: &Server, count: usize) -> (Vec<Connection>, Vec<u8>) {
    assert_eq!(server.connect().call(&[b"SET", b"row", &value_of(1)]), OK.as_bytes());
    let words: Vec<&[u8]> = [&b"MGET"[..]].into_iter().chain([&b"row"[..]; 120]).collect();
    let mut readers: Vec<Connection> = (0..count).map(|_| server.connect()).collect();
    readers.iter_mut().for_each(|reader| reader.send(&words));
    (readers, [&b"*120\r\n"[..], &bulk(&value_of(1)).repeat(120)].concat())
}

fn buffer_bytes(server: &Server) -> u64 {
    metric(server, "annulus_memory_used_bytes{budget=\"connection_buffers\"}")
}

#[test]
fn slow_readers_keep_their_replies_on_disk_and_delay_nobody() {
    let server = Server::with(&["--connection-buffers-max", "8MB", "--query-buffer-max", "2MB", "--reactors", "1"]);
    let (mut readers, reply) = slow_readers(&server, 7);
    wait_until("that all have their replies", || {
        server.connect().line("CLIENT LIST").matches("events=rw").count() == 7
    });
    wait_until("that the replies leave memory", || buffer_bytes(&server) < 1 << 20);
    server.connect().check(&[("SET other 1", OK), ("GET other", "$1\r\n1\r\n")]);
    assert!(readers.iter_mut().all(|reader| reader.reply() == reply));
    assert_eq!(metric(&server, "annulus_connections_closed_for_room_total"), 0);
}

#[test]
fn idle_and_blocked_clients_keep_no_buffer_of_an_earlier_reply() {
    let server = Server::with(&SMALL_BUFFERS);
    assert_eq!(server.connect().call(&[b"SET", b"row", &value_of(1)]), OK.as_bytes());
    let mut clients = Vec::from_iter((0..100).map(|_| server.connect()));
    for (index, client) in clients.iter_mut().enumerate() {
        client.send_bytes(if index % 2 == 0 { &b"GET row\r\n"[..] } else { b"GET row\r\nBLPOP none 0\r\n" });
        assert!(client.reply() == bulk(&value_of(1)), "client {index}");
    }
    wait_until("that the buffers are free", || buffer_bytes(&server) == 0);
    clients.iter_mut().step_by(2).for_each(|client| client.check(&[("PING", "+PONG\r\n")]));
    assert_eq!(metric(&server, "annulus_connections_closed_for_room_total"), 0);
}

#[test]
fn slow_uploads_wait_on_disk_and_delay_nobody() {
    let server = Server::with(&SMALL_BUFFERS);
    let request = |row: usize| {
        let pairs = (0..8).flat_map(|field| [bulk(&[b'a' + field]), bulk(&value_of(row))]);
        let name = [b"*18\r\n".to_vec(), bulk(b"HSET"), bulk(row.to_string().as_bytes())];
        Vec::from_iter(name.into_iter().chain(pairs).chain([b"PING\r\n".to_vec()])).concat()
    };
    let mut uploads = Vec::from_iter((0..8).map(|row| (server.connect(), request(row))));
    std::thread::scope(|scope| {
        for (client, request) in &mut uploads {
            scope.spawn(move || client.send_bytes(&request[..500_000]));
        }
    });
    wait_until("that the requests leave memory", || metric(&server, "annulus_spill_bytes") > 2 << 20);
    assert_eq!(server.connect().call(&[b"SET", b"other", &value_of(0)]), OK.as_bytes());
    for (row, (client, request)) in uploads.iter_mut().enumerate() {
        client.send_bytes(&request[500_000..]);
        assert_eq!([client.reply(), client.reply()].concat(), b":8\r\n+PONG\r\n");
        assert!(client.call(&[b"HGET", row.to_string().as_bytes(), b"f"]) == bulk(&value_of(row)), "row {row}");
    }
    assert_eq!(metric(&server, "annulus_connections_closed_for_room_total"), 0);
    assert_eq!(metric(&server, "annulus_spill_bytes"), 0);
}

#[test]
fn ping_does_not_wait_for_replies_that_cannot_be_spilled() {
    let server = Server::with(&[&SMALL_BUFFERS[..], &["--connection-spill-max", "1MB"]].concat());
    let (mut readers, reply) = slow_readers(&server, 1);
    wait_until("that the reply fills the buffers", || buffer_bytes(&server) > 8 << 20);
    server.connect().check(&[("PING", "+PONG\r\n")]);
    assert!(readers[0].reply() == reply, "the reader was not closed to make room");
}

/// Lets twenty clients send `words` at once, and checks that some wait for memory and that each gets `reply`. Their replies exceed
/// the buffers and the sockets together, so some wait even if the node runs one read after another.
fn check_reads_take_turns(server: &Server, words: &[&[u8]], reply: &[u8]) {
    let waits = metric(server, "annulus_memory_waits_total");
    let mut readers: Vec<Connection> = (0..20).map(|_| server.connect()).collect();
    readers.iter_mut().for_each(|reader| reader.check(&[("PING", "+PONG\r\n")]));
    // All requests arrive before the first is executed.
    server.stand_still();
    readers.iter_mut().for_each(|reader| reader.send(words));
    server.signal(Signal::CONT);
    wait_until("that a read waits", || metric(server, "annulus_memory_waits_total") > waits);
    assert!(readers.iter_mut().all(|reader| reader.reply() == reply));
    assert_eq!(metric(server, "annulus_memory_refusals_total"), 0);
}

#[test]
fn concurrent_reads_of_a_large_value_take_turns() {
    let limits = ["--connection-buffers-max", "24MB", "--query-buffer-max", "12MB", "--max-pair-bytes", "6MB"];
    let flags = [&limits[..], &["--request-timeout", "5s"]].concat();
    let (single, cluster) = (Server::with(&flags), start_cluster(&flags));
    // A socket can take a reply of 4 MB at once, and then no read has to wait. Unlike SET, MSET stores the value whole.
    let value = value_of(1).repeat(60);
    for server in [&single, &cluster[0]] {
        wait_until("that writes succeed", || server.connect().call(&[b"MSET", b"page", &value]) == OK.as_bytes());
        check_reads_take_turns(server, &[b"GET", b"page"], &bulk(&value));
        wait_until("that writes succeed", || server.connect().call(&[b"HSET", b"hash", b"field", &value])[0] == b':');
        check_reads_take_turns(
            server,
            &[b"HMGET", b"hash", b"field", b"field"],
            &[&b"*2\r\n"[..], &bulk(&value).repeat(2)].concat(),
        );
    }
}

#[test]
fn transactions_and_scripts_that_get_no_memory_wait_and_run_once() {
    let limits = ["--connection-buffers-max", "24MB", "--query-buffer-max", "12MB", "--max-pair-bytes", "6MB"];
    let flags = [&limits[..], &["--request-timeout", "5s"]].concat();
    let (single, cluster) = (Server::with(&flags), start_cluster(&flags));
    // A socket can take a reply of 4 MB at once, and then no read has to wait. Unlike SET, MSET stores the value whole.
    let value = value_of(1).repeat(60);
    let script = b"local kept = ('x'):rep(12 * 2^20) for _ = 1, 1e6 do end redis.call('INCR', KEYS[2]) \
        return redis.call('GET', KEYS[1])";
    for servers in [std::slice::from_ref(&single), &cluster] {
        let mut client = servers[0].connect();
        wait_until("that writes succeed", || servers[0].connect().call(&[b"MSET", b"page", &value]) == OK.as_bytes());
        let mut clients: Vec<Connection> = servers.iter().cycle().take(24).map(Server::connect).collect();
        clients.iter_mut().for_each(|client| client.send(&[b"EVAL", script, b"2", b"page", b"count"]));
        for client in &mut clients {
            let reply = client.reply();
            assert!(reply == bulk(&value), "{:.200}", String::from_utf8_lossy(&reply));
        }
        client.check(&[("GET count", "$2\r\n24\r\n")]);
    }
}

#[test]
fn scripts_and_transactions_share_one_budget() {
    let server = Server::with(&[&SMALL_BUFFERS[..], &["--busy-reply-threshold", "0"]].concat());
    let (mut client, mut script) = (server.connect(), server.connect());
    assert_eq!(client.call(&[b"SET", b"row", &value_of(1)]), OK.as_bytes());
    // One script alone cannot use up the budget.
    let mut named: Vec<Connection> = (0..10).map(|_| server.connect()).collect();
    for client in &mut named {
        assert_eq!(client.call(&[b"CLIENT", b"SETNAME", &vec![b'n'; 250_000]]), OK.as_bytes());
    }
    script.send(&[b"EVAL", b"local kept = ('x'):rep(8 * 2^20) while true do end", b"0"]);
    wait_until("that the script has its memory", || metric(&server, "annulus_client_state_bytes") >= 6 << 20);
    client.check(&[("MULTI", OK), ("GET row", "+QUEUED\r\n")]);
    let refused = client.line("EXEC");
    assert!(refused.contains(NO_MEMORY), "{refused:.200}");
    let waits = metric(&server, "annulus_memory_waits_total");
    client.check(&[("MULTI", OK), ("GET row", "+QUEUED\r\n")]);
    client.send(&[b"EXEC"]);
    wait_until("that it waits", || metric(&server, "annulus_memory_waits_total") > waits);
    server.connect().check(&[("STRLEN row", ":98007\r\n"), ("SCRIPT KILL", OK)]);
    assert!(script.reply().starts_with(b"-"));
    assert!(client.reply().starts_with(b"*1\r\n$98007\r\n"));
    drop(named);
    wait_until("that all is released", || metric(&server, "annulus_client_state_bytes") == 0);
}

#[test]
fn names_and_subscriptions_share_one_budget() {
    let server = Server::with(&SMALL_BUFFERS);
    let name = vec![b'n'; 250_000];
    let mut named: Vec<Connection> = (0..16).map(|_| server.connect()).collect();
    named.iter_mut().for_each(|client| assert_eq!(client.call(&[b"CLIENT", b"SETNAME", &name]), OK.as_bytes()));
    let mut client = server.connect();
    for words in [
        &[&b"CLIENT"[..], b"SETNAME", &name][..],
        &[b"CLIENT", b"SETINFO", b"LIB-NAME", &name],
        &[b"CLIENT", b"TRACKING", b"ON", b"BCAST", b"PREFIX", &name],
        &[b"HELLO", b"2", b"SETNAME", &name],
        &[b"HELLO", b"2", b"FENCE", b"key", &name],
        &[b"SUBSCRIBE", &name],
    ] {
        assert!(client.call(words).starts_with(NO_MEMORY.as_bytes()), "{:?}", String::from_utf8_lossy(words[0]));
    }
    client.check(&[("CLIENT SETNAME short", OK)]);
    named[0].check(&[("CLIENT SETNAME ''", OK)]);
    assert!(client.call(&[b"SUBSCRIBE", &name]).starts_with(b"*3\r\n"));
    drop((named, client));
    wait_until("that all is released", || metric(&server, "annulus_client_state_bytes") == 0);
}

#[test]
fn commands_that_repeat_a_value_are_refused_without_effect() {
    let server = Server::start();
    let (mut client, value) = (server.connect(), vec![b'v'; 4 << 20]);
    assert_eq!(client.call(&[b"HSET", b"hash", b"f", &value]), b":1\r\n");
    assert_eq!(client.call(&[b"XADD", b"s", b"1-1", b"f", &value]), b"$3\r\n1-1\r\n");
    client.check(&[("XGROUP CREATE s group 0", OK)]);
    assert!(client.call(&[b"XREADGROUP", b"GROUP", b"group", b"first", b"STREAMS", b"s", b">"]).len() > value.len());
    let streams = format!("STREAMS{}{}", " s".repeat(20), " 0".repeat(20));
    for line in [
        format!("HMGET hash{}", " f".repeat(20)),
        format!("HGETEX hash EX 100 FIELDS 20{}", " f".repeat(20)),
        format!("XREAD {streams}"),
        format!("XREADGROUP GROUP group first {streams}"),
        format!("XCLAIM s group second 0{}", " 1-1".repeat(20)),
    ] {
        let reply = client.line(&line);
        assert!(reply.starts_with("-ERR") && reply.contains("64 MB"), "{line:.20}: {reply:.200}");
    }
    client.check(&[("HTTL hash FIELDS 1 f", "*1\r\n:-1\r\n")]);
    let pending = client.line("XPENDING s group - + 1");
    assert!(pending.contains("first") && pending.ends_with(":1\r\n"), "{pending}");
}

#[test]
fn script_that_publishes_too_much_is_refused_without_effect() {
    let script = b"redis.call('SET', KEYS[1], 1) for i = 1, 20000 do redis.call('PUBLISH', 'c' .. i, ARGV[1]) end";
    let (single, cluster) = (Server::start(), start_cluster(&[]));
    for server in [&single, &cluster[0]] {
        wait_until("that writes succeed", || server.connect().line("SET up 1") == OK);
        let mut client = server.connect();
        let reply = client.call(&[b"EVAL", script, b"1", b"key", &value_of(1)]);
        assert_eq!(String::from_utf8_lossy(&reply), "-ERR the messages of this transaction exceed 64 MB\r\n");
        client.check(&[("EXISTS key", ":0\r\n")]);
    }
}

#[test]
fn long_reads_do_not_wait_for_the_memory_of_their_first_attempts() {
    let nodes = connected_cluster(&[&SMALL_BUFFERS[..], &["--request-timeout", "20s"]].concat());
    let document = format!(r#"JSON.SET text $ ["{}"]"#, "x".repeat(200_000));
    let mut writer = nodes[0].connect();
    writer.check(&[("CONSISTENCY WRITE ALL", OK)]);
    assert_eq!(writer.line(&document), OK);
    let mut readers = Vec::from_iter((0..32).map(|_| nodes[0].connect()));
    readers.iter_mut().for_each(|reader| reader.check(&[("CONSISTENCY READ ONE", OK)]));
    readers.iter_mut().for_each(|reader| reader.send(&[b"JSON.GET", b"text", b"$[?(@=~'a{100}b')]"]));
    for reader in &mut readers {
        assert_eq!(String::from_utf8_lossy(&reader.reply()), "$2\r\n[]\r\n");
    }
    assert_eq!(metric(&nodes[0], "annulus_long_commands_total"), 32);
}

#[test]
fn long_commands_leave_memory_for_small_values() {
    let nodes = connected_cluster(&["--request-timeout", "20s"]);
    let document = format!(r#"JSON.SET text $ ["{}"]"#, "x".repeat(40_000));
    let value = vec![b'x'; 40_000];
    let mut bystander = nodes[0].connect();
    assert_eq!(bystander.line(&document), OK);
    assert_eq!(bystander.call(&[b"SET", b"value", &value]), OK.as_bytes());
    let mut readers = Vec::from_iter((0..32).map(|_| nodes[0].connect()));
    readers.iter_mut().for_each(|reader| reader.send(&[b"JSON.GET", b"text", b"$[?(@=~'a{500}b')]"]));
    for reader in &mut readers {
        assert_eq!(String::from_utf8_lossy(&reader.reply()), "$2\r\n[]\r\n");
        assert_eq!(bystander.call(&[b"GET", b"value"]), bulk(&value));
    }
    assert_eq!(metric(&nodes[0], "annulus_memory_waits_total"), 0);
}

#[test]
fn long_commands_leave_memory_for_large_values() {
    let nodes = connected_cluster(&["--request-timeout", "20s"]);
    let value = vec![b'x'; 600_000];
    let mut bystander = nodes[0].connect();
    assert_eq!(bystander.line(&format!(r#"JSON.SET text $ ["{}"]"#, "x".repeat(600_000))), OK);
    assert_eq!(bystander.call(&[b"SET", b"value", &value]), OK.as_bytes());
    let mut readers = Vec::from_iter((0..12).map(|_| nodes[0].connect()));
    readers.iter_mut().for_each(|reader| reader.send(&[b"JSON.GET", b"text", b"$[?(@=~'a{20}b')]"]));
    let long_commands = || nodes.iter().map(|node| metric(node, "annulus_long_commands_total")).sum::<u64>();
    wait_until("that they take turns", || long_commands() >= 2);
    assert_eq!(bystander.call(&[b"GET", b"value"]), bulk(&value));
    for reader in &mut readers {
        assert_eq!(String::from_utf8_lossy(&reader.reply()), "$2\r\n[]\r\n");
    }
    assert_eq!(metric(&nodes[0], "annulus_memory_waits_total"), 0);
}

#[test]
#[cfg(all(target_os = "linux", not(annulus_portable)))]
fn long_reads_without_locks_share_a_few_threads() {
    let nodes = connected_cluster(&["--request-timeout", "20s"]);
    let threads = || -> usize {
        let status = nodes[0].status();
        status.lines().find_map(|line| line.strip_prefix("Threads:")?.trim().parse().ok()).expect("Linux lists them")
    };
    let mut writer = nodes[0].connect();
    writer.check(&[("CONSISTENCY WRITE ALL", OK)]);
    assert_eq!(writer.line(&format!(r#"JSON.SET text $ ["{}"]"#, "x".repeat(20_000))), OK);
    let mut readers = Vec::from_iter((0..32).map(|_| nodes[0].connect()));
    readers.iter_mut().for_each(|reader| reader.check(&[("CONSISTENCY READ ONE", OK)]));
    let before = threads();
    readers.iter_mut().for_each(|reader| reader.send(&[b"JSON.GET", b"text", b"$[?(@=~'x{20}a{1000}b')]"]));
    for reader in &mut readers {
        // The threads of earlier reads may still be exiting.
        assert!(threads() <= before + 12);
        assert_eq!(String::from_utf8_lossy(&reader.reply()), "$2\r\n[]\r\n");
    }
    assert_eq!(metric(&nodes[0], "annulus_long_commands_total"), 32);
}
