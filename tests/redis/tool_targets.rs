//! Tests that the tools check what has an address before they act, and that a removed node tells the truth about its data.

use std::io::{self, BufRead as _, BufReader, Read as _, Write as _};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::process::{Command, Stdio};
use std::sync::mpsc::{Receiver, channel};
use std::thread;
use std::time::Duration;

use annulus::cli::Decommission;
use rustix::process::Signal;

use crate::bootstrap::{all_are_connected, cluster_info, start_cluster, start_cluster_of, wait_until};
use crate::command_line::annulus;
use crate::restore_live::{back_up, path, run};
use crate::server::Server;

const DUMP: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/data/redis-7.0.rdb");

fn address(node: &Server) -> String {
    format!("127.0.0.1:{}", node.port())
}

fn tool(line: &str) -> (Option<i32>, String) {
    annulus(&line.split(' ').collect::<Vec<_>>())
}

/// Serves each connection on its own thread, and returns the address. `serve` also gets the number of earlier connections.
fn listen(serve: impl Fn(TcpStream, usize) -> io::Result<()> + Clone + Send + 'static) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").expect("a free port");
    let address = listener.local_addr().expect("it is bound").to_string();
    thread::spawn(move || {
        for (number, client) in listener.incoming().flatten().enumerate() {
            let serve = serve.clone();
            thread::spawn(move || serve(client, number));
        }
    });
    address
}

/// Reads a request, and returns the name of its command.
fn read_command(client: &mut BufReader<TcpStream>) -> io::Result<String> {
    let read_length = |client: &mut BufReader<TcpStream>| {
        let mut line = String::new();
        client.read_line(&mut line)?;
        line.trim_matches(['*', '$', '\r', '\n']).parse::<usize>().map_err(io::Error::other)
    };
    let mut words = Vec::new();
    for _ in 0..read_length(client)? {
        let mut word = vec![0; read_length(client)? + 2];
        client.read_exact(&mut word)?;
        words.push(word);
    }
    Ok(String::from_utf8_lossy(&words[0]).trim_end().to_owned())
}

/// Starts a server that refuses Annulus's extensions as Redis does, and accepts all else. It reports each command's name.
fn imitate_redis() -> (String, Receiver<String>) {
    let (report, commands) = channel();
    let address = listen(move |client, _| {
        let mut client = BufReader::new(client);
        loop {
            let name = read_command(&mut client)?;
            let reply = match name.as_str() {
                "HELLO" => "-ERR Syntax error in HELLO option 'x'\r\n".to_owned(),
                "RING" | "BACKUP" | "CONSISTENCY" => {
                    format!("-ERR unknown command '{name}', with args beginning with: \r\n")
                }
                "INFO" => "$19\r\ncluster_enabled:0\r\n\r\n".to_owned(),
                _ => "+OK\r\n".to_owned(),
            };
            report.send(name).map_err(io::Error::other)?;
            client.get_mut().write_all(reply.as_bytes())?;
        }
    });
    (address, commands)
}

#[test]
fn no_tool_acts_on_a_redis() {
    let (backup, _) = back_up(&Server::start(), &[]);
    let backups = path(&backup);
    let (redis, commands) = imitate_redis();
    for line in [
        &format!("import {DUMP}"),
        "import --finish",
        &format!("restore --from {backups} --existing replace"),
        &format!("backup --to {backups}"),
        &format!("export {backups}/dump.rdb"),
        "leave --force",
        "status",
        "status --check",
        "status --can-stop --reserve 60",
    ] {
        let (code, output) = tool(&format!("{line} --at {redis}"));
        let sent: Vec<String> = commands.try_iter().collect();
        assert_eq!(sent, ["HELLO", "RING"], "{line}: {output}");
        assert!(code == Some(1) && output.contains(&format!("{redis} is not an Annulus node")), "{line}: {output}");
        assert_eq!(output.matches(&redis).count(), 1, "{line}: {output}");
    }
}

/// The release that the nodes behind a proxy appear to have.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Release {
    Current,
    /// HELLO does not know WITHIDS.
    Older,
}

/// Starts a proxy that leads its second connection to `other`, and the rest to `own`. It closes the first at a RESTORE.
fn straying_proxy(own: &Server, other: &Server, release: Release) -> String {
    let ports = [own.port(), other.port()];
    listen(move |mut client, number| {
        let mut node = TcpStream::connect(("127.0.0.1", ports[usize::from(number == 1)]))?;
        let mut from = node.try_clone()?;
        let mut to = client.try_clone()?;
        thread::spawn(move || io::copy(&mut from, &mut to));
        let mut buffer = [0; 4096];
        while let Ok(length @ 1..) = client.read(&mut buffer) {
            let find = |text: &[u8]| buffer[..length].windows(text.len()).position(|bytes| bytes == text);
            if number == 0 && find(b"RESTORE").is_some() {
                break;
            }
            if let (Some(at), Release::Older) = (find(b"WITHIDS"), release) {
                buffer[at] = b'X';
            }
            node.write_all(&buffer[..length])?;
        }
        node.shutdown(Shutdown::Both)?;
        client.shutdown(Shutdown::Both)
    })
}

/// Starts two clusters that both have the user `tool`, with these permissions.
fn two_clusters(permissions: &str) -> [Server; 2] {
    [(); 2].map(|()| {
        let node = Server::start();
        run(&node, &format!("ACL SETUSER tool on >word {permissions}"));
        node
    })
}

#[test]
fn import_does_not_reconnect_to_another_cluster() {
    for (release, permissions) in
        [(Release::Current, "~* +@keyspace +@write +select"), (Release::Older, "~* +@keyspace +@write +select +info")]
    {
        let [own, other] = two_clusters(permissions);
        let proxy = straying_proxy(&own, &other, release);
        let (code, output) = tool(&format!("import {DUMP} --at {proxy} --user tool --pass word"));
        assert_eq!(code, Some(0), "{release:?}: {output}");
        assert_eq!([&own, &other].map(|node| node.connect().number("DBSIZE")), [15, 0], "{release:?}");
    }
}

#[test]
fn backup_does_not_reconnect_to_another_cluster() {
    for (release, permissions) in
        [(Release::Current, "%R~* +backup"), (Release::Older, "%R~* +backup +ring -@admin +backup")]
    {
        let [own, other] = two_clusters(permissions);
        run(&own, "SET key 1");
        let directory = tempfile::tempdir().expect("a temporary directory");
        let proxy = straying_proxy(&own, &other, release);
        let (code, output) = tool(&format!("backup --to {} --at {proxy} --user tool --pass word", path(&directory)));
        assert!(code == Some(0) && output.contains("1 key,"), "{release:?}: {output}");
        let calls = other.connect().line("INFO commandstats");
        assert!(calls.contains("cmdstat_auth") && !calls.contains("cmdstat_backup"), "{release:?}: {calls}");
    }
}

#[test]
fn scaler_does_not_follow_another_cluster() {
    for release in [Release::Current, Release::Older] {
        let [own, other] = two_clusters("+ring -@admin");
        let proxy = straying_proxy(&own, &other, release);
        let mut scaler = Command::new(env!("CARGO_BIN_EXE_annulus"))
            .args(["scaler", "--command", "true", "--at", &proxy, "--user", "tool", "--pass", "word"])
            .stdout(Stdio::piped())
            .spawn()
            .expect("the program was built");
        let output = BufReader::new(scaler.stdout.take().expect("it is piped"));
        let (report, lines) = channel();
        thread::spawn(move || output.lines().map_while(Result::ok).try_for_each(|line| report.send(line)));
        let second = std::iter::from_fn(|| lines.recv_timeout(Duration::from_secs(30)).ok()).nth(1);
        scaler.kill().and_then(|()| scaler.wait()).expect("a child of this process");
        assert!(second.as_ref().is_some_and(|line| line.contains("another cluster")), "{release:?}: {second:?}");
    }
}

#[test]
fn checks_need_no_permission_and_are_not_counted_as_errors() {
    let node = Server::start();
    run(&node, "ACL SETUSER tool on >word ~* +@keyspace +@write +select +ring -@admin");
    let (code, output) = tool(&format!("status --at {} --user tool --pass word", address(&node)));
    assert_eq!(code, Some(0), "{output}");
    let mut client = node.connect();
    client.check(&[("ACL LOG", "*0\r\n")]);
    assert!(!client.line("INFO errorstats").contains("errorstat_"));
    let ids = client.line("HELLO 2 WITHIDS");
    assert!(ids.contains(&cluster_info(&node, "cluster_id")) && ids.contains(&cluster_info(&node, "node_id")));

    // An older node tells this user nothing about itself.
    run(&node, "ACL SETUSER tool -ring");
    let proxy = straying_proxy(&node, &node, Release::Older);
    let (code, output) = tool(&format!("import {DUMP} --at {proxy} --user tool --pass word"));
    assert_eq!((code, client.number("DBSIZE")), (Some(0), 15), "{output}");
}

#[test]
fn leave_refuses_the_node_that_has_inherited_the_address() {
    let mut node = Server::start();
    node.signal(Signal::TERM);
    node.wait_until_it_ends();
    let old = node.data().with_file_name("old");
    std::fs::rename(node.data(), &old).expect("the node has stopped");
    let mut founder = Server::begin(&["--found", "2"]);
    node.start_again(&["--join", &format!("127.0.0.1:{}", founder.peer_port())]);
    founder.wait_until_it_answers();

    let (code, output) = tool(&format!("leave --force --data {}", old.display()));
    assert!(code == Some(1) && output.contains("old belongs to the node"), "{output}");
    let ring = node.connect().line("RING");
    assert!(cluster_info(&node, "cluster_nodes") == "2" && !ring.contains("leaving"), "{ring}");
}

/// Returns what a node says when it learns of its removal and at its next start, and what the tools say about its directory.
fn last_words(node: &mut Server) -> [String; 4] {
    let (code, at_removal) = node.wait_until_it_ends();
    assert_eq!(code, Some(0), "{at_removal}");
    node.start_again_without_waiting(&[]);
    let (code, at_start) = node.wait_until_it_ends();
    assert_eq!(code, Some(0), "{at_start}");
    let data = node.data().display().to_string();
    let (code, leave) = tool(&format!("leave --data {data}"));
    assert_eq!(code, Some(i32::from(leave.contains("Keep"))), "{leave}");
    let (_, recover) = tool(&format!("recover --lost other --data {data}"));
    [at_removal, at_start, leave, recover]
}

#[test]
fn data_can_be_deleted_only_after_a_handover() {
    let mut nodes = start_cluster_of(4, &[]);
    wait_until("that all are connected", || all_are_connected(&nodes));
    run(&nodes[0], &Vec::from_iter((0..20).map(|key| format!("SET key{key} 1"))).join("; "));

    let name = cluster_info(&nodes[0], "node_name");
    nodes[0].signal(Signal::TERM);
    nodes[0].wait_until_it_ends();
    wait_until("that it is down", || {
        nodes[1..].iter().all(|node| node.connect().line("RING NODES").contains("\ndown\r"))
    });
    // Unless the controller has noticed that first, it waits a minute for the node to return.
    std::thread::sleep(std::time::Duration::from_secs(3));
    let removal =
        Decommission { place: address(&nodes[3]), password: String::new(), nodes: vec![name], is_forced: false };
    let mut progress = String::new();
    removal.run(&mut |line| progress += line).expect("three nodes remain");
    assert!(progress.contains("no handover is recorded"), "{progress}");
    nodes[0].start_again_without_waiting(&[]);
    for words in last_words(&mut nodes[0]) {
        assert!(!words.contains("can be deleted") && words.contains("without a recorded handover"), "{words}");
    }

    let (code, output) = tool(&format!("leave --force --data {}", nodes[1].data().display()));
    assert!(code == Some(0) && !output.contains("warning"), "{output}");
    for words in last_words(&mut nodes[1]) {
        assert!(words.contains("can be deleted") && !words.contains("without a recorded handover"), "{words}");
    }
}

#[test]
fn leave_fails_if_the_node_is_removed_without_a_handover() {
    let nodes = start_cluster_of(4, &[]);
    wait_until("that all are connected", || all_are_connected(&nodes));
    let mut tools = [["--data", &nodes[0].data().display().to_string()], ["--at", &address(&nodes[0])]].map(|flags| {
        let mut command = Command::new(env!("CARGO_BIN_EXE_annulus"));
        command.arg("leave").args(flags).stdout(Stdio::piped()).stderr(Stdio::piped());
        command.spawn().expect("the program was built")
    });
    for tool in &mut tools {
        tool.stdout.as_mut().expect("it is piped").read_exact(&mut [0]).expect("it reports progress");
    }
    nodes[0].stand_still();
    for tool in tools {
        let output = tool.wait_with_output().expect("it ends");
        let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
        assert!(output.status.code() == Some(1) && text.contains("handover") && text.contains("Keep"), "{text}");
        assert!(!text.contains("has left the cluster"), "{text}");
    }
}

#[test]
fn leave_by_address_succeeds_after_a_handover() {
    let nodes = start_cluster(&[]);
    wait_until("that all are connected", || all_are_connected(&nodes));
    let (code, output) = tool(&format!("leave --force --at {}", address(&nodes[0])));
    assert!(code == Some(0) && output.ends_with("has left the cluster\n"), "{output}");
}
