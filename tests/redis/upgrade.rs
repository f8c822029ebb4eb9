//! Tests that data written by earlier releases opens unchanged: every key, with its expiry and its siblings or
//! elements. Also tests the upgrade hold.
//!
//! `compat/upgrade` generates the fixtures. `tests/data/RELEASE.txt` has the release's replies. `RELEASE.tar.gz` has a
//! standalone node that was killed with SSTables and an unflushed WAL, from 0.3.0 on its backup, and a member of a three-node cluster
//! that stores hints for another member. `RELEASE-cluster.*` has all three members of a cluster: the third missed writes, and the others
//! were killed while they committed transactions. `RELEASE-held-cluster.*` has the same at the protocol level before the release's own.

use std::collections::BTreeMap;
use std::io::{Read as _, Write as _};
use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use annulus_base::types::{Epoch, Incarnation, NodeId};
use annulus_env::Net as _;
use annulus_env::os::{OsDisk, OsNet};
use annulus_env::sim::SeededRandom;
use annulus_kv::ledger::Ledger;
use annulus_kv::peer::{
    IncomingRequest, LocalIdentity, Options, PeerAcceptor, PeerIdentity, PeerService, RemoteNode, ResponseFuture,
    ServiceResponse,
};
use annulus_kv::wire::{PeerMessage, PeerRequest, topic};
use annulus_model::causality::Time;
use annulus_model::membership::{self, GossipMessage, Membership, ProtocolLevel};
use rustix::process::Signal;
use sha2::{Digest as _, Sha256};
use tokio::task::LocalSet;
use tokio_util::sync::CancellationToken;

use crate::bootstrap::{all_are_connected, cluster_info, start_cluster, wait_at_most, wait_until};
use crate::command_line::annulus;
use crate::server::{Connection, Server, bulks};

const RELEASES: [&str; 5] = ["e15610a", "7fd1cce", "a195fac", RELEASE_0_3_0, LAST_RELEASE];
const RELEASE_0_3_0: &str = "394d36a";
/// Release 0.4.0.
const LAST_RELEASE: &str = "64e2523a";
/// Clusters of those two releases with `upgrade-hold`.
const HELD_AT_LEVEL_1: &str = "394d36a-held";
const HELD_AT_LEVEL_2: &str = "64e2523a-held";
/// The protocol level of this version, and the version of its ledger.
const LEVEL: &str = "4";
const LEDGER_VERSION: u8 = 10;
/// Long enough for anti-entropy, which takes over once the fixtures' hints are too old.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(120);
const HOLD: &[&str] = &["--upgrade-hold", "yes"];
const PEER_ID: NodeId = NodeId([7; 20]);
const OK: &str = "+OK\r\n";

fn kept(release: &str, extension: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/data").join(format!("{release}.{extension}"))
}

/// Returns a stopped server with the data of a node of `release`.
fn old_node(release: &str, name: &str) -> Server {
    // Without data or --found the process exits by itself. Only its directory and ports are needed.
    let mut server = Server::begin(&[]);
    server.wait_until_it_ends();
    unpack(release, name, &server.data());
    server
}

fn unpack(release: &str, name: &str, to: &Path) {
    std::fs::create_dir_all(to).expect("a temporary directory");
    let mut tar = Command::new("tar");
    tar.arg("-xzf").arg(kept(release, "tar.gz")).arg("-C").arg(to).args(["--strip-components=1", name]);
    assert!(tar.status().expect("tar is there").success());
}

/// Decodes a fixture word: `%XX` is a byte, and `UNIT*COUNT` repeats a unit.
fn bytes(word: &str) -> Vec<u8> {
    let (unit, count) =
        word.split_once('*').map_or((word, 1), |(unit, count)| (unit, count.parse().expect("a number")));
    let mut parts = unit.split('%');
    let mut one = parts.next().unwrap_or_default().as_bytes().to_vec();
    for part in parts {
        let (byte, rest) = part.split_at(2);
        one.push(u8::from_str_radix(byte, 16).expect("two digits"));
        one.extend_from_slice(rest.as_bytes());
    }
    one.repeat(count)
}

/// Returns the keys and databases that differ from the release's recorded replies.
fn differences(release: &str, name: &str, client: &mut Connection) -> Vec<String> {
    let text = std::fs::read_to_string(kept(release, "txt")).expect("it is kept");
    let lines = text.lines().filter_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
    let mut counts: BTreeMap<String, i64> = (0..16).map(|database| (database.to_string(), 0)).collect();
    let mut found = Vec::new();
    for line in lines {
        let words: Vec<&str> = line.split(' ').collect();
        let [database, key, expiry, values @ ..] = &words[..] else { panic!("a line is cut: {line}") };
        let values: Vec<Vec<u8>> = values.iter().map(|value| bytes(value)).collect();
        *counts.entry(database.to_string()).or_default() += i64::from(!values.is_empty());
        client.line(&format!("SELECT {database}"));
        let (key, first) = (bytes(key), values.first());
        let value = first.map_or(b"$-1\r\n".to_vec(), |first| bulk(first));
        let token = bulks(&String::from_utf8_lossy(&client.call(&[b"VGET", &key]))).remove(0);
        let all = [format!("*{}\r\n", values.len() + 1).into_bytes(), bulk(token.as_bytes())];
        let all = [all.concat(), values.iter().flat_map(|value| bulk(value)).collect()].concat();
        for (command, expected) in
            [("GET", value), ("PEXPIRETIME", format!(":{expiry}\r\n").into_bytes()), ("VGET", all)]
        {
            let reply = client.call(&[command.as_bytes(), &key]);
            let shown = |bytes: &[u8]| bytes.escape_ascii().to_string();
            found.extend(
                (reply != expected)
                    .then(|| format!("{line:.100}: {command}: {:.300} not {:.300}", shown(&reply), shown(&expected))),
            );
        }
    }
    for line in text.lines().filter_map(|line| line.strip_prefix(&format!("reply {name} "))) {
        let words: Vec<&str> = line.splitn(3, ' ').collect();
        let [database, expected, command] = words[..] else { panic!("a line is cut: {line}") };
        *counts.entry(database.to_owned()).or_default() += i64::from(command.starts_with("TYPE "));
        client.line(&format!("SELECT {database}"));
        let reply = client.line(command);
        found.extend((digest(command, &reply) != expected).then(|| format!("{command}: {reply:.100}")));
    }
    for (database, count) in counts {
        client.line(&format!("SELECT {database}"));
        let size = client.number("DBSIZE");
        found.extend((size != count).then(|| format!("database {database} has {size} keys, not {count}")));
    }
    client.line("SELECT 0");
    found
}

/// Returns the digest that `compat/upgrade` records for a reply: a prefix of its SHA-256, with the elements of sets and
/// hashes sorted.
fn digest(command: &str, reply: &str) -> String {
    let sorted = |width| {
        let lines: Vec<&str> = reply.split_inclusive("\r\n").skip(1).collect();
        let mut elements: Vec<String> = lines.chunks(width).map(<[&str]>::concat).collect();
        elements.sort();
        elements.concat()
    };
    let reply = match command.split(' ').next() {
        Some("SMEMBERS") => sorted(2),
        Some("HGETALL") => sorted(4),
        _ => reply.to_owned(),
    };
    Sha256::digest(reply)[..8].iter().map(|byte| format!("{byte:02x}")).collect()
}

fn bulk(bytes: &[u8]) -> Vec<u8> {
    [format!("${}\r\n", bytes.len()).as_bytes(), bytes, b"\r\n"].concat()
}

#[test]
fn standalone_node_reads_all_data_of_earlier_releases() {
    for (release, durability) in
        RELEASES.into_iter().flat_map(|release| ["sync", "everysec", "none"].map(|mode| (release, mode)))
    {
        let mut server = old_node(release, "alone");
        let data = server.data();
        let (code, text) = annulus(&["check", "--data", data.to_str().expect("a short path")]);
        assert!(code == Some(0) && text.contains("sound"), "{release}: {text}");
        let nothing: [&str; 0] = [];
        // The second start reads the state after a kill, and the third that after a clean shutdown.
        for end in [Signal::KILL, Signal::TERM, Signal::TERM] {
            server.start_again(&["--durability", durability]);
            let mut client = server.connect();
            assert_eq!(differences(release, "alone", &mut client), nothing, "{release} at {durability}");
            client.check(&[("SET new 1", "+OK\r\n"), ("DEL new", ":1\r\n")]);
            server.signal(end);
            server.wait_until_it_ends();
        }
    }
}

/// Returns a field of the reaper's line in INFO, once it has one.
fn reaper_field(server: &Server, name: &str) -> Option<i64> {
    let info = server.connect().line("INFO persistence");
    let fields = info.lines().find_map(|line| line.strip_prefix("worker_expiry:"))?;
    fields.split(',').find_map(|field| field.strip_prefix(name)?.strip_prefix('=')?.parse().ok())
}

#[test]
fn expiry_index_of_earlier_releases_is_built_once() {
    // The last release has an index.
    for release in RELEASES.into_iter().filter(|release| *release != LAST_RELEASE) {
        let mut server = old_node(release, "alone");
        server.start_again(&[]);
        let keyspace = server.connect().line("INFO keyspace");
        let expires = keyspace.split(',').filter_map(|field| field.strip_prefix("expires=")?.parse::<i64>().ok());
        let expiring: i64 = expires.sum();
        wait_until("that the index is built", || reaper_field(&server, "unindexed_partitions") == Some(0));
        let (entries, read) = (reaper_field(&server, "index_entries"), reaper_field(&server, "arcs_read"));
        assert!(expiring > 0 && entries >= Some(expiring) && read > Some(0), "{release}: {entries:?} for {keyspace}");
        // The reaper stores the progress in its next step.
        let steps = reaper_field(&server, "units");
        wait_until("that the reaper has run again", || reaper_field(&server, "units") > steps);
        server.signal(Signal::TERM);
        server.wait_until_it_ends();
        server.start_again(&[]);
        wait_until("that the reaper has run", || reaper_field(&server, "units") > Some(0));
        let fields = ["unindexed_partitions", "arcs_read"].map(|name| reaper_field(&server, name));
        assert_eq!(fields, [Some(0); 2], "{release}");
    }
}

#[test]
fn backups_of_earlier_releases_are_restored_whole() {
    for release in [RELEASE_0_3_0, LAST_RELEASE] {
        let location = tempfile::tempdir().expect("a temporary directory");
        unpack(release, "backup", location.path());
        let server = Server::start();
        let from = location.path().to_str().expect("a short path");
        let at = format!("127.0.0.1:{}", server.port());
        let (code, text) =
            annulus(&["restore", "--from", from, "--at", &at, "--parts", "keys,functions,users,settings"]);
        assert_eq!(code, Some(0), "{text}");
        assert_eq!(differences(release, "alone", &mut server.connect()), [""; 0]);
    }
}

#[test]
fn member_reads_all_data_and_hints_of_earlier_releases() {
    for release in RELEASES {
        let mut server = old_node(release, "member");
        // No peer listens at the stored addresses, so all replies come from local data.
        let mut flags = vec!["--read-consistency", "ONE", "--hints-max-age", "8760h"];
        let gone;
        if release != LAST_RELEASE {
            server.start_again_without_waiting(&flags);
            server.wait_until_it_logs("--upgrade-without ");
            assert!(server.connect().line("GET text").starts_with("-LOADING"));
            let log = server.log();
            gone =
                log.rsplit("--upgrade-without ").next().and_then(|rest| rest.lines().next()).expect("names").to_owned();
            flags.extend(["--upgrade-without", &gone]);
            kill(&mut server);
        }
        server.start_again(&flags);
        let mut client = server.connect();
        let nothing: [&str; 0] = [];
        assert_eq!(differences(release, "member", &mut client), nothing, "{release}");
        let text = std::fs::read_to_string(kept(release, "txt")).expect("it is kept");
        let count = text.lines().find_map(|line| line.strip_prefix("hints ")).expect("it is told");
        let count: usize = count.parse().expect("a number");
        wait_until("that all hints are read", || hints(&server.connect().line("INFO cluster")) == count);
    }
}

/// Starts all members of a cluster of `release`, at new addresses. Only the first gets `flags`.
fn old_cluster(release: &str, flags: &[&str]) -> [Server; 3] {
    let mut nodes = ["1", "2", "3"].map(|name| old_node(&format!("{release}-cluster"), name));
    let seeds = nodes.each_ref().map(|node| format!("127.0.0.1:{}", node.peer_port())).join(",");
    for (node, flags) in nodes.iter_mut().zip([flags, &[], &[]]) {
        node.start_again_without_waiting(&[&["--join", &seeds, "--hints-max-age", "8760h"], flags].concat());
    }
    nodes.iter_mut().for_each(Server::wait_until_it_answers);
    wait_until("that all are connected", || all_are_connected(&nodes));
    let addresses = nodes.each_ref().map(|node| format!("@{} ", node.peer_port()));
    for node in &nodes {
        wait_until("that the topology has the new addresses", || {
            let lines = node.connect().line("CLUSTER NODES");
            addresses.iter().all(|address| lines.contains(address))
        });
        wait_until("that it has a quorum", || node.connect().line("GET whole").starts_with('$'));
    }
    nodes
}

/// Checks that the interrupted transfers are complete or absent and that none that was acknowledged is lost. Then deletes
/// their keys, which must not be locked.
fn check_transfers(fixture: &str, client: &mut Connection) {
    let text = std::fs::read_to_string(kept(fixture, "txt")).expect("it is kept");
    for line in text.lines().filter_map(|line| line.strip_prefix("transfers ")) {
        let (keys, acknowledged) = line.rsplit_once(' ').expect("two keys and a number");
        let reply = client.line(&format!("EVAL return(redis.call('MGET',KEYS[1],KEYS[2])) 2 {keys}"));
        let balances: Vec<i64> = bulks(&reply).iter().map(|balance| balance.parse().expect("a number")).collect();
        let acknowledged: i64 = acknowledged.parse().expect("a number");
        let is_atomic = matches!(balances[..], [debit, credit] if debit + credit == 0 && credit >= acknowledged);
        assert!(is_atomic, "{fixture}: {line}: {reply}");
        assert_eq!(client.number(&format!("DEL {keys}")), 2);
    }
}

fn level(node: &Server) -> String {
    cluster_info(node, "cluster_protocol_level")
}

/// The format version of the node's ledger. Release 0.2.0 reads up to 7, 0.3.0 up to 8, and 0.4.0 up to 9.
fn ledger_version(node: &Server) -> u8 {
    std::fs::read(node.data().join("ledger")).expect("every node has one")[8]
}

fn kill(node: &mut Server) {
    node.signal(Signal::KILL);
    node.wait_until_it_ends();
}

/// Checks the data of a cluster that has just started.
fn check_cluster(release: &str, nodes: &[Server; 3]) {
    let fixture = format!("{release}-cluster");
    check_transfers(&fixture, &mut nodes[0].connect());
    for node in nodes {
        let found = differences(&fixture, "cluster", &mut node.connect());
        // DBSIZE asks one replica, which may not have caught up yet.
        assert!(found.iter().all(|difference| difference.starts_with("database ")), "{release}: {found:?}");
    }
    wait_at_most(CATCH_UP_TIMEOUT, "that the third member has caught up", || {
        let mut client = nodes[2].connect();
        client.check(&[("CONSISTENCY READ ONE", OK)]);
        differences(&fixture, "cluster", &mut client).is_empty()
    });
}

/// Runs a transaction of the global log, which the oldest releases lack, through each node.
fn check_global_log(nodes: &[Server]) {
    for node in nodes {
        let mut client = node.connect();
        assert!(client.line("INFO server").contains("redis_version:7.4."));
        client.check(&[("MSETEX 2 new:a 1 new:b 2 EX 900", ":1\r\n"), ("DEL new:a new:b", ":2\r\n")]);
    }
}

#[test]
fn clusters_of_earlier_releases_open_whole_when_all_nodes_start() {
    for release in RELEASES.into_iter().chain([HELD_AT_LEVEL_1, HELD_AT_LEVEL_2]) {
        let nodes = old_cluster(release, &[]);
        check_cluster(release, &nodes);
        wait_until("that the level rises", || nodes.iter().all(|node| level(node) == LEVEL));
        check_global_log(&nodes);
    }
}

#[test]
fn one_member_holds_an_upgrade_until_ring_finalize() {
    let mut nodes = old_cluster(LAST_RELEASE, HOLD);
    let held = format!("held until RING FINALIZE by upgrade-hold on: {}", cluster_info(&nodes[0], "node_name"));
    for node in &nodes {
        node.wait_until_it_logs(&held);
        wait_until("that INFO shows the hold", || cluster_info(node, "cluster_upgrade_held") == "1");
        assert_eq!((level(node).as_str(), ledger_version(node)), ("3", 9));
    }
    check_cluster(LAST_RELEASE, &nodes);
    check_global_log(&nodes);
    let metrics = nodes[0].http("/metrics");
    assert!(metrics.contains("\nannulus_cluster_protocol_level 3\n"), "{metrics}");
    assert!(metrics.contains("\nannulus_cluster_upgrade_held 1\n"), "{metrics}");
    let (_, status) = annulus(&["status", "--at", &format!("127.0.0.1:{}", nodes[0].port())]);
    assert!(status.contains(", protocol level 3\n") && status.contains(&held), "{status}");

    let absent = cluster_info(&nodes[2], "node_name");
    kill(&mut nodes[2]);
    wait_until("that it is missed", || cluster_info(&nodes[1], "cluster_nodes_unreachable") == "1");
    let refusal = nodes[1].connect().line("RING FINALIZE");
    assert!(refusal.starts_with("-UNAVAILABLE") && refusal.contains(&absent), "{refusal}");
    nodes[2].start_again(&[]);
    wait_until("that it is back", || all_are_connected(&nodes));

    nodes[1].connect().check(&[("RING FINALIZE", OK), ("RING FINALIZE", OK)]);
    nodes.iter().for_each(|node| node.wait_until_it_logs("the protocol level has risen"));
    nodes.iter_mut().for_each(kill);
    assert_eq!(nodes.each_ref().map(ledger_version), [LEDGER_VERSION; 3]);
    nodes[0].start_again(HOLD);
    assert_eq!([level(&nodes[0]), cluster_info(&nodes[0], "cluster_upgrade_held")], [LEVEL, "0"]);
}

#[test]
fn standalone_node_rises_at_its_first_start_unless_it_is_held() {
    for release in RELEASES {
        let mut automatic = old_node(release, "alone");
        automatic.start_again(&[]);
        assert_eq!(level(&automatic), LEVEL);
    }
    let mut held = old_node(LAST_RELEASE, "alone");
    held.start_again(HOLD);
    held.wait_until_it_logs("held until RING FINALIZE");
    let mut user = held.connect();
    user.check(&[("AUTH app secret", OK)]);
    assert!(user.line("RING FINALIZE").starts_with("-NOPERM"));
    assert_eq!((level(&held).as_str(), ledger_version(&held)), ("3", 9));
    held.connect().check(&[("RING FINALIZE", OK)]);
    assert_eq!((level(&held).as_str(), ledger_version(&held)), (LEVEL, LEDGER_VERSION));
}

#[test]
fn nodes_of_a_new_cluster_are_never_below_its_level() {
    for node in &start_cluster(&[]) {
        node.wait_until_it_logs("using the stored protocol level");
        assert_eq!(level(node), LEVEL);
        assert!(!node.log().contains("the protocol level has risen"), "{}", node.log());
    }
}

/// Returns the contents of all files under `dir`.
fn files(dir: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let mut found = BTreeMap::new();
    for entry in std::fs::read_dir(dir).expect("a directory") {
        let path = entry.expect("a directory").path();
        if path.is_dir() {
            found.extend(files(&path));
        } else if path.extension().is_none_or(|extension| extension != "lock") {
            let contents = std::fs::read(&path).expect("a file");
            found.insert(path, contents);
        }
    }
    found
}

#[track_caller]
fn expect_exit_with_unchanged_data(node: &mut Server, flags: &[&str], texts: &[&str]) {
    let before = files(&node.data());
    node.start_again_without_waiting(flags);
    let (code, log) = node.wait_until_it_ends();
    assert!(code == Some(2) && texts.iter().all(|text| log.contains(text)), "{code:?}: {log}");
    assert!(files(&node.data()) == before);
}

#[test]
fn node_that_is_held_below_level_3_exits_with_its_data_unchanged() {
    let alone =
        RELEASES.into_iter().filter(|release| *release != LAST_RELEASE).map(|release| old_node(release, "alone"));
    let members = [HELD_AT_LEVEL_1, HELD_AT_LEVEL_2].map(|release| old_node(&format!("{release}-cluster"), "1"));
    for mut node in alone.chain(members) {
        expect_exit_with_unchanged_data(&mut node, HOLD, &["--upgrade-hold no", "RING FINALIZE"]);
    }
}

/// A member that answers gossip, and uses this level.
struct ServingPeer(ProtocolLevel);

impl PeerService for ServingPeer {
    fn admit(&self, _: &RemoteNode) -> Result<(), String> {
        Ok(())
    }

    fn serve(&self, request: IncomingRequest) -> ResponseFuture<'_> {
        let message = match PeerRequest::decode(&request.frame) {
            Ok(PeerRequest::Cold { topic: topic::GOSSIP, bytes }) => {
                let options =
                    membership::Options { me: PEER_ID, incarnation: Incarnation(1), interval: CATCH_UP_TIMEOUT };
                let mut state = Membership::new(options, Duration::ZERO);
                state.restore_formats(self.0.formats());
                state.publish_formats();
                let reply = state.receive(&GossipMessage::decode(bytes).expect("gossip"), Duration::ZERO).reply;
                PeerMessage::cold_answer(topic::GOSSIP, &[vec![0; 8], reply.expect("a reply").encode()].concat())
            }
            _ => PeerMessage::pong(),
        };
        Box::pin(async move { ServiceResponse { message, epoch: Epoch(0), time: Time::ZERO } })
    }
}

/// Runs `test` with the address of a peer of `node` that serves at `level`.
fn beside_peer(node: &mut Server, level: u8, test: impl FnOnce(&mut Server, &str)) {
    let facts = Ledger::peek(&OsDisk, &node.data()).expect("a ledger");
    let identity = PeerIdentity {
        node: PEER_ID,
        cluster: Some(facts.cluster_id),
        secret: facts.secret,
        join_secret: facts.secret,
    };
    let (sender, address) = std::sync::mpsc::channel();
    let stop = CancellationToken::new();
    let stopped = stop.clone();
    let _stopping = stop.drop_guard();
    std::thread::spawn(move || {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime");
        LocalSet::new().block_on(&runtime, async {
            let listener = OsNet.listen(([127, 0, 0, 1], 0).into()).await.expect("a free port");
            sender.send(listener.local_address()).expect("the test waits");
            let service = Rc::new(ServingPeer(ProtocolLevel(level)));
            let local = Arc::new(LocalIdentity::new(identity));
            let acceptor = PeerAcceptor::new(service, local, Arc::new(SeededRandom::new(1)), Options::default());
            Rc::new(acceptor).run(listener, stopped).await;
        });
    });
    test(node, &address.recv().expect("the peer listens").to_string());
}

#[test]
fn node_exits_beside_a_peer_that_serves_below_level_3_and_follows_one_that_has_risen() {
    let mut node = old_node(&format!("{HELD_AT_LEVEL_2}-cluster"), "1");
    beside_peer(&mut node, 2, |node, peer| {
        expect_exit_with_unchanged_data(node, &["--join", peer], &["serves at level 2", "RING FINALIZE"]);
    });
    beside_peer(&mut node, 3, |node, peer| node.start_again(&["--join", peer]));
    assert_eq!((level(&node).as_str(), ledger_version(&node)), ("3", 9));
}

#[test]
fn node_exits_beside_a_peer_of_an_older_release() {
    let mut node = old_node(&format!("{RELEASE_0_3_0}-cluster"), "1");
    let listener = TcpListener::bind("127.0.0.1:0").expect("a free port");
    let peer = listener.local_addr().expect("an address").to_string();
    std::thread::spawn(move || {
        for mut stream in listener.incoming().flatten() {
            // The node's own hello, with the flags of 0.3.0 and another ID.
            let mut hello = [0; 83];
            stream.read_exact(&mut hello).expect("a hello");
            hello[10] = 0x3b;
            hello[31..51].copy_from_slice(&PEER_ID.0);
            stream.write_all(&[&[0][..], &hello].concat()).expect("the node waits");
            drop(stream.read_to_end(&mut Vec::new()));
        }
    });
    expect_exit_with_unchanged_data(&mut node, &["--join", &peer], &["runs release 0.3.0", "stop all nodes"]);
}

/// Counts the hints that the node stores or has dropped for their age. The fixtures will eventually be older than any
/// allowed maximum age.
fn hints(info: &str) -> usize {
    let number = |text: &str| text.split(',').next().and_then(|digits| digits.parse::<usize>().ok()).expect("a number");
    let held = info.lines().filter(|line| line.starts_with("hints_for_")).filter_map(|line| line.split_once("count="));
    let dropped = info.lines().filter_map(|line| line.strip_prefix("hints_dropped_age:"));
    held.map(|(_, count)| number(count)).sum::<usize>() + dropped.map(number).sum::<usize>()
}
