//! Tests of complete in-process nodes on a simulated disk with fault injection.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use annulus_config::{Config, Origin, Settings};
use annulus_env::sim::{Fault, ManualClock, OperationKind, SimDisk};
use annulus_env::{Env, Stream, os};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use crate::{CUT_TIMEOUT, Ending, Error, Node, Resources};

/// Returns the real environment with a simulated disk.
fn resources(disk: &Arc<SimDisk>) -> Resources {
    let env = os::env(&os::Options { pool_threads: 1, pool_queue: 16 });
    Resources {
        env: Env { disk: Arc::clone(disk) as Arc<dyn annulus_env::Disk>, ..env },
        reactors: Arc::new(os::OsReactors::with_threads(1)),
        log: None,
        system: String::new(),
        open_files: 10_000,
    }
}

fn config(changes: &[(&str, &str)]) -> Config {
    let mut settings = Settings::new();
    let defaults = [("listen", "127.0.0.1:0"), ("data", "/data"), ("found", "1"), ("memtable-bytes", "4MB")];
    for (name, value) in defaults.iter().chain(changes) {
        settings.set(name, value, Origin::Default).expect("the test sets what is allowed");
    }
    Config { settings, file: None::<PathBuf> }
}

async fn ask(stream: &mut dyn Stream, request: &str) -> String {
    stream.write_all(request.as_bytes()).await.expect("the node reads");
    let mut answer = vec![0; 4096];
    let count = stream.read(&mut answer).await.expect("the node answers, or closes");
    String::from_utf8_lossy(&answer[..count]).into_owned()
}

#[tokio::test]
async fn disk_failure_is_reported_and_stops_node() {
    let disk = Arc::new(SimDisk::new(1));
    let test_resources = resources(&disk);
    let net = Arc::clone(&test_resources.env.net);
    let mut node = Node::start(test_resources, &config(&[])).await.expect("nothing fails yet");
    let identity = node.identity().clone();
    let mut client = net.connect(identity.client_address).await.expect("the node listens");
    assert_eq!(ask(&mut *client, "SET a 1\r\n").await, "+OK\r\n");
    disk.fail_where(|operation| (operation.kind == OperationKind::Sync).then_some(Fault::Io));
    let answer = ask(&mut *client, "SET a 2\r\n").await;
    // Either the connection closes, or an earlier write of the node's own has already failed.
    assert!(answer.is_empty() || answer.starts_with("-MISCONF "), "not acknowledged: {answer}");
    let mut probe = net.connect(identity.http_address.expect("it is on")).await.expect("the port listens");
    let health = ask(&mut *probe, "GET /health HTTP/1.1\r\nhost: x\r\n\r\n").await;
    assert!(health.starts_with("HTTP/1.1 503") && health.contains("\"status\":\"failed\""), "{health}");
    let ending = node.ending().await;
    assert!(matches!(&ending, Ending::Failed(reason) if !reason.is_empty()), "{ending:?}");
    assert!(node.stop().await.is_err(), "a failed flush is reported");
}

#[tokio::test]
async fn nodes_share_a_process_and_restart_keeps_data() {
    let disks = [1, 2].map(|seed| Arc::new(SimDisk::new(seed)));
    let mut ids = Vec::new();
    let mut nodes = Vec::new();
    for (disk, value) in disks.iter().zip(["one", "two"]) {
        let test_resources = resources(disk);
        let net = Arc::clone(&test_resources.env.net);
        let node = Node::start(test_resources, &config(&[])).await.expect("a new node");
        let mut client = net.connect(node.identity().client_address).await.expect("the node listens");
        assert_eq!(ask(&mut *client, &format!("SET a {value}\r\n")).await, "+OK\r\n");
        ids.push(node.identity().node_id);
        nodes.push(node);
    }
    assert_ne!(ids[0], ids[1]);
    for node in nodes {
        node.stop().await.expect("nothing fails");
    }
    let test_resources = resources(&disks[0]);
    let net = Arc::clone(&test_resources.env.net);
    let again = Node::start(test_resources, &config(&[("found", "0")])).await.expect("the first one's data");
    assert_eq!(again.identity().node_id, ids[0]);
    let mut client = net.connect(again.identity().client_address).await.expect("the node listens");
    assert_eq!(ask(&mut *client, "GET a\r\n").await, "$3\r\none\r\n");
    again.stop().await.expect("nothing fails");
}

#[tokio::test]
async fn clock_step_shows_in_health_and_is_logged_once() {
    let clock = Arc::new(ManualClock::new(1_800_000_000_000));
    let mut test_resources = resources(&Arc::new(SimDisk::new(1)));
    test_resources.env.clock = Arc::<ManualClock>::clone(&clock);
    let net = Arc::clone(&test_resources.env.net);
    let node = Node::start(test_resources, &config(&[])).await.expect("nothing fails");
    clock.set_wall_ms(1_800_000_000_000 - 3_600_000);
    let mut client = net.connect(node.identity().client_address).await.expect("the node listens");
    assert_eq!(ask(&mut *client, "GET a\r\n").await, "$-1\r\n");
    let mut probe = net.connect(node.identity().http_address.expect("it is on")).await.expect("the port listens");
    let report = ask(&mut *probe, "GET /health HTTP/1.1\r\nhost: x\r\n\r\n").await;
    assert!(report.starts_with("HTTP/1.1 200") && report.contains("clock was set back"), "{report}");
    // The clock offset keeps changing for days, so it must not be a logged warning.
    assert_eq!(node.admin.warnings(), [""; 0], "the step was logged when it was seen");
    drop((client, probe));
    node.stop().await.expect("nothing fails");
}

#[tokio::test]
async fn full_disk_is_reported_until_space_returns() {
    let disk = Arc::new(SimDisk::new(1));
    let test_resources = resources(&disk);
    let net = Arc::clone(&test_resources.env.net);
    let node = Node::start(test_resources, &config(&[])).await.expect("nothing fails yet");
    let identity = node.identity().clone();
    let http = identity.http_address.expect("it is on");
    let health = async || {
        let mut probe = net.connect(http).await.expect("the port listens");
        ask(&mut *probe, "GET /health HTTP/1.1\r\nhost: x\r\n\r\n").await
    };
    let mut client = net.connect(identity.client_address).await.expect("the node listens");
    let mut set = async |expected: &str| {
        let request = format!("SET a {}\r\n", "v".repeat(60_000));
        while !ask(&mut *client, &request).await.starts_with(expected) {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    disk.set_capacity(Some(1));
    set("-MISCONF").await;
    let report = health().await;
    assert!(report.starts_with("HTTP/1.1 200") && report.contains("\"reason\":\"new values are refused: "), "{report}");
    assert_eq!(node.admin.warnings(), [""; 0], "the store logs it");
    let mut other = net.connect(identity.client_address).await.expect("the node listens");
    assert!(ask(&mut *other, "INFO persistence\r\n").await.contains("aof_last_write_status:err"));
    disk.set_capacity(None);
    set("+OK").await;
    let report = health().await;
    assert!(report.contains("\"status\":\"ok\""), "{report}");
    assert!(ask(&mut *other, "INFO persistence\r\n").await.contains("aof_last_write_status:ok"));
    drop((client, other));
    node.stop().await.expect("nothing fails any more");
}

#[tokio::test]
async fn stop_records_wal_end_while_a_job_uses_the_engine() {
    let disk = Arc::new(SimDisk::new(1));
    let test_resources = resources(&disk);
    let net = Arc::clone(&test_resources.env.net);
    let node = Node::start(test_resources, &config(&[])).await.expect("a new node");
    let mut client = net.connect(node.identity().client_address).await.expect("the node listens");
    assert_eq!(ask(&mut *client, "SET a 1\r\n").await, "+OK\r\n");
    let _held_by_job = Arc::clone(&node.admin.replica);
    let is_recorded = Arc::new(AtomicBool::new(false));
    let flag = Arc::clone(&is_recorded);
    disk.fail_where(move |operation| {
        let is_manifest = operation.path.to_string_lossy().contains("manifest");
        flag.fetch_or(is_manifest && operation.kind == OperationKind::Sync, Ordering::Relaxed);
        None
    });
    node.stop().await.expect("nothing fails");
    assert!(is_recorded.load(Ordering::Relaxed));
}

#[test]
fn shutdown_fits_container_grace_period() {
    // Docker kills a container after 10 seconds, and closing the store takes part of that time.
    let clients = Settings::new().duration("drain-timeout") + CUT_TIMEOUT;
    assert!(clients + Duration::from_secs(1) <= Duration::from_secs(8), "{clients:?}");
}

#[tokio::test]
async fn config_set_works_with_low_open_file_limit() {
    let few = Resources { open_files: 1000, ..resources(&Arc::new(SimDisk::new(1))) };
    let net = Arc::clone(&few.env.net);
    let node = Node::start(few, &config(&[])).await.expect("a new node");
    let mut client = net.connect(node.identity().client_address).await.expect("the node listens");
    for change in ["requirepass secret", "timeout 100", "max-clients 400"] {
        assert_eq!(ask(&mut *client, &format!("CONFIG SET {change}\r\n")).await, "+OK\r\n", "{change}");
    }
    let refused = ask(&mut *client, "CONFIG SET max-clients 9000\r\n").await;
    assert!(refused.contains("the open-file limit allows 500 clients"), "{refused}");
    node.stop().await.expect("nothing fails");
}

#[tokio::test]
async fn store_returns_descriptors_when_max_clients_is_raised() {
    let many = Resources { open_files: 50_000, ..resources(&Arc::new(SimDisk::new(1))) };
    let net = Arc::clone(&many.env.net);
    let node = Node::start(many, &config(&[])).await.expect("a new node");
    let mut client = net.connect(node.identity().client_address).await.expect("the node listens");
    for (clients, tables) in [(10_000, 37_808), (30_000, 17_808), (100, 17_808), (48_784, 1024)] {
        assert_eq!(ask(&mut *client, &format!("CONFIG SET max-clients {clients}\r\n")).await, "+OK\r\n");
        let info = ask(&mut *client, "INFO persistence\r\n").await;
        assert!(info.contains(&format!("tables_open_limit:{tables}\r\n")), "{clients}: {info}");
    }
    node.stop().await.expect("nothing fails");
}

#[tokio::test]
async fn failed_start_writes_nothing() {
    let disk = Arc::new(SimDisk::new(1));
    let (first, second) = (resources(&disk), resources(&Arc::new(SimDisk::new(2))));
    let node = Node::start(second, &config(&[])).await.expect("a new node");
    let taken = node.identity().client_address.to_string();
    let started =
        Node::start(first, &config(&[("listen", &taken), ("http-listen", "off"), ("peer-listen", &taken)])).await;
    assert!(matches!(started, Err(Error::Listen { setting: "listen", .. })));
    assert!(disk.files().is_empty(), "{:?}", disk.files());
    node.stop().await.expect("nothing fails");
}
