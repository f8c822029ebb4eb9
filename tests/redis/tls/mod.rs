//! Tests of TLS for clients, HTTP, the tools and between nodes, of reloading certificates, and of rotating the cluster secret.

pub(crate) mod pki;

use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::os::unix::fs::symlink;

use rustix::process::Signal;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject as _;

use crate::command_line::annulus;
use crate::readiness::{expect_shown, expect_status};
use crate::server::{Server, free_ports};
use crate::tls::pki::{Pki, until};

const READY: &str = "ready to accept connections";
const PONG: &str = "+PONG\r\n";

fn words(line: &str) -> Vec<&str> {
    line.split_whitespace().collect()
}

fn begin(flags: &str) -> Server {
    Server::begin(&words(flags))
}

/// Starts a single node with a separate TLS port.
fn single(flags: &str) -> (Server, u16) {
    let [port, ..] = free_ports();
    let server = begin(&format!("--found --tls-port {port} {flags}"));
    server.wait_until_it_logs(READY);
    (server, port)
}

/// Bootstraps three nodes. `flags` gets a node's index.
fn three(flags: impl Fn(usize) -> String) -> [Server; 3] {
    let founder = begin(&format!("--found 3 {}", flags(0)));
    let [second, third] =
        [1, 2].map(|index| begin(&format!("--join 127.0.0.1:{} {}", founder.peer_port(), flags(index))));
    let nodes = [founder, second, third];
    nodes.iter().for_each(|node| node.wait_until_it_logs(READY));
    nodes
}

fn restart(node: &mut Server, flags: &str) {
    node.signal(Signal::TERM);
    node.wait_until_it_ends();
    node.start_again(&words(flags));
}

fn info(node: &Server) -> String {
    node.connect().line("INFO tls")
}

/// Waits until every node can write to all three replicas.
fn expect_whole(nodes: &[Server]) {
    for node in nodes {
        let mut connection = node.connect();
        connection.check(&[("CONSISTENCY WRITE ALL", "+OK\r\n")]);
        until("+OK", || connection.line("SET whole yes"));
    }
}

#[track_caller]
fn has(text: &str, part: &str) {
    assert!(text.contains(part), "no {part:?} in {text}");
}

#[test]
fn three_nodes_bootstrap_and_serve_over_tls() {
    let (pki, ports) = (Pki::new("ca"), free_ports());
    let flags = format!("{} --tls-cluster yes --tls-cluster-name localhost", pki.flags("node"));
    let nodes = three(|index| format!("{flags} --tls-port {}", ports[index]));
    let client = pki.client(Some("app"));
    expect_whole(&nodes);
    until("tls_peers_encrypted:4\r\ntls_peers_plain:0\r\n", || info(&nodes[0]));

    // Far more than the sockets hold, in both directions and between the nodes, while the client reads nothing.
    let value = "v".repeat(900_000);
    let set = format!("*3\r\n$3\r\nSET\r\n$1\r\nk\r\n${}\r\n{value}\r\n", value.len());
    let mut stream = client.connect(ports[0]).unwrap();
    stream.write_all((set.repeat(4) + &"GET k\r\n".repeat(12)).as_bytes()).unwrap();
    let expected = "+OK\r\n".repeat(4) + &format!("${}\r\n{value}\r\n", value.len()).repeat(12);
    let mut replies = vec![0; expected.len()];
    stream.read_exact(&mut replies).unwrap();
    assert!(replies == expected.as_bytes());
    assert_eq!(client.ask(ports[2], "STRLEN k"), ":900000\r\n");

    // Each client is sent to the kind of port that it came through, and the client port accepts TLS too.
    for (node, port) in nodes.iter().zip(ports) {
        until(&format!("127.0.0.1:{port}@"), || client.ask(ports[1], "CLUSTER NODES"));
        for command in ["CLUSTER SLOTS", "CLUSTER SHARDS"] {
            let (encrypted, plain) = (client.ask(ports[1], command), nodes[1].connect().line(command));
            let lists = |reply: &str| [port, node.port()].map(|port| reply.contains(&format!(":{port}\r\n")));
            assert_eq!((lists(&encrypted), lists(&plain)), ([true, false], [false, true]), "{command}");
        }
        assert_eq!(client.ask(node.port(), "PING"), PONG);
    }

    let seed = format!("--join 127.0.0.1:{}", nodes[0].peer_port());
    let other = Pki::new("other");
    has(&begin(&seed).wait_until_it_ends().1, "the cluster accepts only TLS between nodes");
    let foreign = format!("{seed} {} --tls-cluster yes", other.flags("node"));
    has(&begin(&foreign).wait_until_it_ends().1, "the other end's certificate is not signed by a trusted CA");
    other.write("ca.crt", &(other.read("ca.crt") + &pki.read("ca.crt")));
    has(&begin(&foreign).wait_until_it_ends().1, "the other end refused this end's certificate");
    nodes[0].wait_until_it_logs("refused a peer connection");
    has(&nodes[0].http("/metrics"), "annulus_tls_handshake_failures_total{service=\"peers\",reason=\"certificate\"}");
    let fourth = begin(&format!("{seed} {flags}"));
    fourth.wait_until_it_logs(READY);
}

#[test]
fn cluster_switches_to_tls_node_by_node() {
    let pki = Pki::new("ca");
    let mut nodes = three(|_| String::new());
    for (mode, plain) in [("optional", [4, 2, 0]), ("yes", [0, 0, 0])] {
        for index in 0..3 {
            restart(&mut nodes[index], &format!("{} --tls-cluster {mode}", pki.flags("node")));
            expect_whole(&nodes);
            let (encrypted, plain) = (4 - plain[index], plain[index]);
            until(&format!("tls_peers_encrypted:{encrypted}\r\ntls_peers_plain:{plain}\r\n"), || info(&nodes[index]));
        }
    }
    restart(&mut nodes[2], "");
    until("the cluster accepts only TLS between nodes", || nodes[2].http("/health"));
    until("the other end does not use TLS", || nodes[0].http("/health"));
    assert!(nodes[0].log().matches("does not use TLS").count() <= 6, "{}", nodes[0].log());
}

#[test]
fn client_certificates_and_plain_clients_follow_the_settings() {
    let pki = Pki::new("ca");
    pki.issue("old", 2001);
    let (server, port) = single(&pki.flags("node"));
    let mut plain = server.connect();
    let clients = [Some("app"), None, Some("old")].map(|name| pki.client(name));
    for (mode, expected) in [("yes", [true, false, false]), ("optional", [true, true, false]), ("no", [true; 3])] {
        assert_eq!(plain.line(&format!("CONFIG SET tls-auth-clients {mode}")), "+OK\r\n");
        assert_eq!(clients.each_ref().map(|client| client.ask(port, "PING") == PONG), expected, "{mode}");
    }
    until("tls_clients_handshake_failures:3\r\n", || info(&server));
    server.wait_until_it_logs("a TLS handshake failed");
    assert_eq!(server.log().matches("a TLS handshake failed").count(), 1, "{}", server.log());

    // A stalled handshake delays nobody, even when the node turns clients away.
    let mut stalled = TcpStream::connect(("127.0.0.1", port)).unwrap();
    stalled.write_all(b"\x16\x03").unwrap();
    assert_eq!(clients[0].ask(port, "PING"), PONG);
    plain.line("CONFIG SET max-clients 1");
    until("-ERR max number of clients reached", || {
        let mut reply = String::new();
        drop(clients[0].connect(port).unwrap().read_to_string(&mut reply));
        reply
    });
    plain.line("CONFIG SET max-clients 100 plain-clients no");
    has(&server.connect().line("PING"), "-TLSREQUIRED");
    assert_eq!((plain.line("PING"), clients[0].ask(server.port(), "PING")), (PONG.to_owned(), PONG.to_owned()));
}

#[test]
fn one_port_serves_only_tls_and_the_tools_use_it() {
    let (pki, [port, ..]) = (Pki::new("ca"), free_ports());
    let flags = format!("--listen 127.0.0.1:{port} --tls-port {port} --tls-http yes --requirepass word");
    let server = begin(&format!("--found {flags} {}", pki.flags("node")));
    server.wait_until_it_logs(READY);
    has(&server.http("/live"), "400 Bad Request");
    let http = server.visit().peer_addr().unwrap().port();
    let metrics = pki.client(None).exchange(http, "GET /metrics HTTP/1.1\r\nhost: a\r\nconnection: close\r\n\r\n");
    has(&metrics, "annulus_tls_certificate_expiry_timestamp_seconds{role=\"server\",subject=\"CN=node\"} 32503680000");

    let [ca, certificate, key] = ["ca.crt", "app.crt", "app.key"].map(|name| pki.path(name));
    let full = format!("--cacert {ca} --cert {certificate} --key {key} --pass word");
    for (host, flags, expected) in [
        ("localhost", full.clone(), Ok(())),
        ("127.0.0.1", format!("{full} --sni localhost --user default"), Ok(())),
        ("127.0.0.1", format!("{full} --insecure"), Ok(())),
        ("127.0.0.1", full, Err("certificate is not valid for the name 127.0.0.1")),
        ("localhost", format!("--tls --cacert {ca}"), Err("requires a client certificate")),
        ("localhost", format!("--cacert {key}"), Err("app.key: no PEM certificate found")),
        ("localhost", String::new(), Err("Pass --tls")),
    ] {
        let (code, text) = annulus(&words(&format!("status --at {host}:{port} {flags}")));
        assert!(expected.map_or_else(|part| text.contains(part), |()| code == Some(0)), "{flags}: {text}");
    }
}

#[test]
fn backup_over_tls_fails_over_to_tls_ports() {
    let pki = Pki::new("ca");
    let ports = free_ports();
    let nodes = three(|index| format!("--tls-port {} {}", ports[index], pki.flags("node")));
    expect_whole(&nodes);
    for port in ports {
        until(&format!("127.0.0.1:{port}"), || pki.client(Some("app")).ask(ports[0], "RING NODES"));
    }
    let started = pki.client(Some("app")).ask(ports[0], "BACKUP START");
    assert!(ports.iter().filter(|port| started.contains(&format!("127.0.0.1:{port}\r"))).count() >= 2, "{started}");
}

#[test]
fn unusable_certificate_stops_the_start() {
    let pki = Pki::new("ca");
    pki.issue("old", 2001);
    let (code, text) =
        annulus(&words(&format!("serve --found --listen 127.0.0.1:0 --tls-http yes {}", pki.flags("old"))));
    assert_eq!(code, Some(2));
    has(&text, "old.crt: the certificate \"CN=old\" expired on 2001-01-01");
}

#[test]
fn certificates_reload_and_bad_ones_are_not_used() {
    let pki = Pki::new("ca");
    let certificate = |name: &str| CertificateDer::from_pem_file(pki.path(name)).unwrap();
    // The layout of a Kubernetes volume: the files are links through a link to a directory.
    let publish = |version: &str| {
        std::fs::create_dir(pki.path(version)).unwrap();
        pki.issue(&format!("{version}/tls"), 3000);
        symlink(version, pki.path("..new")).unwrap();
        std::fs::rename(pki.path("..new"), pki.path("..data")).unwrap();
    };
    publish("first");
    ["tls.crt", "tls.key"].iter().for_each(|name| symlink(format!("..data/{name}"), pki.path(name)).unwrap());
    let (server, port) = single(&pki.flags("tls"));
    let client = pki.client(Some("app"));
    let mut open = client.connect(port).unwrap();
    open.conn.complete_io(&mut open.sock).unwrap();

    publish("second");
    until("tls_reloads:1\r\n", || info(&server));
    let second = certificate("second/tls.crt");
    assert_eq!(client.server_certificate(port), second);

    pki.write("tls.crt", &pki.read("node.crt"));
    until("tls.key: the key does not match the certificate", || server.http("/health"));
    server.wait_until_it_logs("cannot reload the TLS certificates, so the old ones stay in use");
    has(&server.http("/metrics"), "annulus_credential_reload_failing{files=\"certificates\"} 1");
    assert_eq!(client.server_certificate(port), second);
    pki.write("tls.key", &pki.read("node.key"));
    until("tls_reloads:2\r\ntls_reload_failures:1\r\ntls_reload_error:\r\n", || info(&server));
    assert_eq!(client.server_certificate(port), certificate("node.crt"));

    let (mut admin, [new, key]) = (server.connect(), ["app.crt", "app.key"].map(|name| pki.path(name)));
    has(&admin.line(&format!("CONFIG SET tls-cert-file {new}")), "the key does not match");
    has(&admin.line("CONFIG GET tls-cert-file"), "tls.crt");
    assert_eq!(admin.line(&format!("CONFIG SET tls-cert-file {new} tls-key-file {key}")), "+OK\r\n");
    assert_eq!(client.server_certificate(port), certificate("app.crt"));

    let mut reply = [0; PONG.len()];
    open.write_all(b"PING\r\n").and_then(|()| open.read_exact(&mut reply)).unwrap();
    assert_eq!(reply, PONG.as_bytes());
}

#[test]
fn cluster_secret_rotates_through_its_files() {
    let (files, old, new) = (Pki::new("ca"), "the old secret, long enough", "the new secret, long enough");
    let flags = |index: usize| {
        let [current, previous] = ["secret", "previous"].map(|name| files.path(&format!("{name}-{index}")));
        format!("--cluster-secret-file {current} --cluster-secret-previous-file {previous}")
    };
    (0..3).for_each(|index| files.write(&format!("secret-{index}"), old));
    let mut nodes = three(flags);

    files.write("secret-0", new);
    until("cluster-secret-previous-file does not hold the old one", || nodes[0].http("/health"));
    files.write("previous-0", &format!("{old}\r\n"));
    until("cluster_secrets_accepted:2", || info(&nodes[0]));
    // A restart makes new connections, with a node that has only the old secret and one that prefers the new.
    restart(&mut nodes[1], &flags(1));
    expect_whole(&nodes);

    for index in 1..3 {
        files.write(&format!("previous-{index}"), old);
        files.write(&format!("secret-{index}"), new);
    }
    nodes.iter().for_each(|node| until("cluster_secrets_accepted:2", || info(node)));
    std::fs::remove_file(files.path("previous-0")).unwrap();
    files.write("previous-1", "");
    nodes[..2].iter().for_each(|node| until("cluster_secrets_accepted:1", || info(node)));
    restart(&mut nodes[2], &flags(2));
    expect_whole(&nodes);

    let mut outsider =
        Server::begin(&["--join", &format!("127.0.0.1:{}", nodes[0].peer_port()), "--cluster-secret", old]);
    has(&outsider.wait_until_it_ends().1, "do not have the same cluster-secret");
    assert!(nodes.iter().all(|node| !node.log().contains("long enough")));
}

const OLD_SECRET: &str = "the old secret, long enough";
const OTHER_SECRET: &str = "do not have the same cluster-secret";

/// Starts three nodes that each have the files `secret-INDEX` and, if they reload them, `previous-INDEX`.
fn three_with_secret_files(files: &Pki, reloads: bool) -> [Server; 3] {
    (0..3).for_each(|index| files.write(&format!("secret-{index}"), OLD_SECRET));
    let nodes = three(|index| {
        let mut flags = format!("--name n{index} --cluster-secret-file {}", files.path(&format!("secret-{index}")));
        if reloads {
            flags += &format!(" --cluster-secret-previous-file {}", files.path(&format!("previous-{index}")));
        }
        flags
    });
    expect_status(&nodes[0], "--check --wait 60", 0, "all nodes are ready");
    nodes
}

/// Rotates the secret of the third node alone. Its connections stay open.
fn rotate_third(files: &Pki, node: &Server, from: &str, to: &str) {
    files.write("previous-2", from);
    files.write("secret-2", to);
    until("cluster_secrets_accepted:2", || info(node));
    files.write("previous-2", "");
    until("cluster_secrets_accepted:1", || info(node));
}

#[test]
fn secrets_that_differ_are_found_while_the_connections_last() {
    const OWN_SECRET: &str = "a secret of its own, long enough";
    let files = Pki::new("ca");
    let nodes = three_with_secret_files(&files, true);
    let closed = || nodes.each_ref().map(|node| node.log().matches("outbound peer connection closed").count());
    let closed_before = closed();
    rotate_third(&files, &nodes[2], OLD_SECRET, OWN_SECRET);
    // Nobody has to run a check.
    until(OTHER_SECRET, || nodes[2].http("/health"));
    for node in &nodes {
        expect_status(node, "--check", 1, OTHER_SECRET);
        expect_status(node, "--can-stop n2 --reserve 60", 1, OTHER_SECRET);
    }
    expect_shown(&nodes[1], &nodes[0], OTHER_SECRET, "annulus_peer_handshake_failing{node=\"n2\"} 1");
    has(&nodes[0].http("/metrics"), "\nannulus_healthy 1\n");
    expect_whole(&nodes);
    assert_eq!(closed(), closed_before, "a test of the handshake disturbs no connection");

    rotate_third(&files, &nodes[2], OWN_SECRET, OLD_SECRET);
    expect_status(&nodes[0], "--check --wait 60", 0, "report no problem");
    expect_status(&nodes[0], "--can-stop n2 --wait 60", 0, "safe to stop");
    has(&nodes[0].http("/metrics"), "annulus_peer_handshake_failing{node=\"n2\"} 0");
}

#[test]
fn stop_check_uses_the_secret_that_a_restart_would_read() {
    for reloads in [false, true] {
        let files = Pki::new("ca");
        let nodes = three_with_secret_files(&files, reloads);
        files.write("secret-2", "a secret that is not in use yet");
        expect_status(&nodes[2], "--can-stop", 1, OTHER_SECRET);
        expect_status(&nodes[0], "--can-stop n2", 1, OTHER_SECRET);
        expect_status(&nodes[0], "--check", 1, OTHER_SECRET);
        expect_status(&nodes[2], "--can-stop n0 --wait 60", 0, "safe to stop");
        files.write("secret-2", "");
        expect_status(&nodes[0], "--can-stop n2", 1, "n2: the node would not start");
        files.write("secret-2", OLD_SECRET);
        expect_status(&nodes[0], "--can-stop n2 --wait 60", 0, "safe to stop");
        expect_status(&nodes[0], "--check --wait 60", 0, "report no problem");
    }
}

#[test]
fn authorities_that_differ_are_found_while_the_connections_last() {
    let (shared, own) = (Pki::new("ca"), Pki::new("another ca"));
    let names = ["ca.crt", "node.crt", "node.key"];
    let (files, tls) = (Pki::new("unused"), "--tls-cluster yes --tls-cluster-name localhost");
    names.iter().for_each(|name| files.write(name, &shared.read(name)));
    let nodes =
        three(|index| format!("--name n{index} {tls} {}", if index == 2 { &files } else { &shared }.flags("node")));
    expect_status(&nodes[0], "--check --wait 60", 0, "all nodes are ready");

    names.iter().for_each(|name| files.write(name, &own.read(name)));
    until("tls_reloads:1", || info(&nodes[2]));
    expect_status(&nodes[0], "--check", 1, "n1: a new connection to n2 would fail");
    expect_status(&nodes[0], "--can-stop n2", 1, "would fail");
    expect_whole(&nodes);

    names.iter().for_each(|name| files.write(name, &shared.read(name)));
    expect_status(&nodes[0], "--check --wait 60", 0, "report no problem");
}
