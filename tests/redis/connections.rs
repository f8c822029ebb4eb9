//! Tests of CLIENT LIST, CLIENT INFO, CLIENT KILL, RESET and LATENCY.

use crate::bootstrap::wait_until;
use crate::server::Server;

const OK: &str = "+OK\r\n";
/// The fields of Redis 7.0, with `watch` and the library of later versions in their places.
const FIELDS: &str = "id addr laddr fd name age idle flags db sub psub ssub multi watch qbuf qbuf-free argv-mem multi-mem \
                      rbs rbp obl oll omem tot-mem events cmd user redir resp lib-name lib-ver";

fn field<'a>(line: &'a str, name: &str) -> &'a str {
    line.split_whitespace().find_map(|pair| pair.strip_prefix(name)?.strip_prefix('=')).expect(name)
}

#[test]
fn client_list_describes_connections() {
    let server = Server::start();
    let (mut admin, mut client) = (server.connect(), server.connect());
    let list = format!("CLIENT LIST ID {}", client.number("CLIENT ID"));
    let line = admin.line(&list);
    let names: Vec<_> = line.split_whitespace().filter_map(|pair| Some(pair.split_once('=')?.0)).collect();
    assert_eq!(names.join(" "), FIELDS);
    assert_eq!((field(&line, "cmd"), field(&line, "multi-mem")), ("client|id", "0"));
    let descriptors = [&line, &admin.line("CLIENT INFO")].map(|line| field(line, "fd").parse::<u32>().unwrap());
    assert!(descriptors[0] > 2 && descriptors[0] != descriptors[1], "{descriptors:?}");
    client.check(&[("CLIENT NO-EVICT ON", OK), ("CLIENT NO-TOUCH ON", OK), ("MULTI", OK)]);
    client.call(&[b"SET", b"k", &[b'v'; 5000]]);
    let line = admin.line(&list);
    assert_eq!((field(&line, "flags"), field(&line, "multi")), ("xeT", "1"));
    assert!(["multi-mem", "tot-mem"].iter().all(|name| field(&line, name).parse::<u32>().unwrap() > 5000), "{line}");
    admin.check(&[("CLIENT LIST ID 0", "$0\r\n\r\n"), ("CLIENT KILL MAXAGE 3600", ":0\r\n")]);
    admin.until("CLIENT KILL MAXAGE 1", 1);
    assert!(client.is_closed());
}

#[test]
fn reset_restores_a_new_connection() {
    let server = Server::start();
    let (mut admin, mut client) = (server.connect(), server.connect());
    let state = |line: String| {
        let names = ["name", "flags", "db", "sub", "psub", "ssub", "multi", "watch", "multi-mem", "user", "resp"];
        names.map(|name| field(&line, name).to_owned())
    };
    let (fresh, levels) = (state(client.line("CLIENT INFO")), client.line("CONSISTENCY"));
    admin.check(&[("ACL SETUSER app on nopass ~* &* +@all", OK)]);
    for setup in [
        "HELLO 3 AUTH app x SETNAME a;SELECT 2;CLIENT NO-EVICT ON;CLIENT NO-TOUCH ON;CONSISTENCY READ ONE;WATCH k;MULTI;GET k",
        "SUBSCRIBE a;PSUBSCRIBE b*;SSUBSCRIBE c",
        "MONITOR",
    ] {
        setup.split(';').for_each(|line| assert!(!client.line(line).starts_with('-'), "{line}"));
        client.send(&[b"RESET"]);
        while client.reply() != b"+RESET\r\n" {}
        admin.check(&[("PUBLISH a m", ":0\r\n")]);
        assert_eq!((&state(client.line("CLIENT INFO")), &client.line("CONSISTENCY")), (&fresh, &levels), "{setup}");
    }
    client.send_bytes(b"CLIENT REPLY OFF\r\n");
    client.check(&[("RESET", "+RESET\r\n")]);
    admin.check(&[("ACL SETUSER default >word", OK)]);
    client.check(&[("RESET", "+RESET\r\n"), ("GET k", "-NOAUTH Authentication required.\r\n")]);
}

#[test]
fn latency_reports_measured_spikes() {
    let server = Server::start();
    let mut client = server.connect();
    let slow: &[&[u8]] = &[b"EVAL", b"for i = 1, 3e7 do end", b"0"];
    client.call(slow);
    assert!(client.line("LATENCY DOCTOR").contains("monitoring is off"));
    client.check(&[
        ("LATENCY LATEST", "*0\r\n"),
        ("LATENCY HISTORY command", "*0\r\n"),
        ("LATENCY GRAPH command", "-ERR No samples available for event 'command'\r\n"),
        ("CONFIG SET latency-monitor-threshold 10", OK),
    ]);
    let begun = std::time::Instant::now();
    client.call(slow);
    client.check(&[("CONFIG SET latency-monitor-threshold 0", OK)]);
    let (elapsed_ms, latest) = (begun.elapsed().as_millis(), client.line("LATENCY LATEST"));
    let numbers: Vec<u128> = latest.lines().filter_map(|line| line.strip_prefix(':')?.parse().ok()).collect();
    assert!(latest.starts_with("*1\r\n*4\r\n$7\r\ncommand\r\n") && (10..=elapsed_ms).contains(&numbers[2]), "{latest}");
    assert!(client.line("LATENCY HISTORY command").ends_with(&format!(":{}\r\n:{}\r\n", numbers[0], numbers[1])));
    assert!(client.line("LATENCY GRAPH command").contains(&format!("command - high {} ms", numbers[2])));
    assert!(client.line("LATENCY DOCTOR").contains("SLOWLOG GET"));
    client.check(&[("LATENCY RESET other", ":0\r\n"), ("LATENCY RESET", ":1\r\n"), ("LATENCY LATEST", "*0\r\n")]);
    let histogram = client.line("LATENCY HISTOGRAM EVAL none");
    let start = "*2\r\n$4\r\neval\r\n*4\r\n$5\r\ncalls\r\n:2\r\n$14\r\nhistogram_usec\r\n";
    assert!(histogram.starts_with(start) && histogram.ends_with(":2\r\n"), "{histogram}");
    assert!(client.line("LATENCY HISTOGRAM config").contains("config|set"));
}

#[test]
fn latency_reports_waits_for_the_disk() {
    let server = Server::with(&["--durability", "sync", "--latency-monitor-threshold", "1"]);
    wait_until("a wait of a millisecond", || {
        let mut client = server.connect();
        client.call(&[b"SET", b"k", &vec![b'v'; 900_000]]);
        client.line("LATENCY LATEST").contains("commit-wait")
    });
}
