//! Tests which keys client-side caching tracks for scripts, and the order of a command's invalidations.

use std::cell::RefCell;
use std::net::SocketAddr;
use std::rc::Rc;
use std::time::Duration;

use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};

use crate::sim::cluster::{Cluster, PORT};
use crate::sim::faults::node_name;
use crate::sim::net::ip;
use crate::sim::world::Host;

const SECOND: Duration = Duration::from_secs(1);
const CLIENTS: [&str; 3] = ["first-client", "second-client", "third-client"];
/// Reads a key, and then the key that its value names. It declares neither.
const FOLLOW: &str = "return redis.call('get', redis.call('get', ARGV[1]) or 'guess')";

/// The keys that a client has had invalidated. `*` stands for all.
type Invalidated = Rc<RefCell<Vec<String>>>;

async fn listen(host: Host, node: usize, requests: String, keys: Invalidated) {
    let mut stream = host.boot.env.net.connect(SocketAddr::new(ip(node_name(node)), PORT)).await.unwrap();
    stream.write_all(requests.as_bytes()).await.unwrap();
    let mut lines = BufReader::new(stream).lines();
    while let Ok(Some(line)) = lines.next_line().await {
        assert!(!line.starts_with('-'), "{line}");
        if line == "invalidate" {
            let mut key = "*".to_owned();
            if lines.next_line().await.unwrap().unwrap() == "*1" {
                lines.next_line().await.unwrap();
                key = lines.next_line().await.unwrap().unwrap();
            }
            keys.borrow_mut().push(key);
        }
    }
}

/// Starts a client of `node` that turns tracking on with `options`, and sends the lines of `requests`.
fn track(cluster: &mut Cluster, (client, node): (usize, usize), options: &str, requests: &str) -> Invalidated {
    let requests = format!("HELLO 3\nCLIENT TRACKING ON{options}\n{requests}\n").replace('\n', "\r\n");
    let keys = Invalidated::default();
    let shared = Rc::clone(&keys);
    cluster.world.add_host(CLIENTS[client], move |host| listen(host, node, requests.clone(), Rc::clone(&shared)));
    cluster.world.advance(SECOND);
    keys
}

fn start(nodes: usize) -> Cluster {
    let mut cluster = Cluster::with_nodes(nodes, 7201, &[]);
    cluster.world.advance(5 * SECOND);
    cluster
}

/// Runs each line through the last node, and waits for its invalidations.
fn write(cluster: &mut Cluster, nodes: usize, commands: &str) {
    for command in commands.lines() {
        assert!(!cluster.ask(nodes - 1, command).starts_with('-'), "{command}");
        cluster.world.advance(SECOND / 10);
    }
}

#[test]
fn scripts_track_the_keys_that_they_read() {
    let library = format!("#!lua name=lib\\nredis.register_function('follow', function(KEYS, ARGV) {FOLLOW} end)");
    let calls = format!(
        "EVAL \"{FOLLOW}\" 1 declared p1\nEVAL_RO \"{FOLLOW}\" 1 declared p2\nFCALL follow 0 p3\n\
         MULTI\nEVAL \"{FOLLOW}\" 1 declared p4\nEXEC\nEVAL \"return redis.call('incr', KEYS[1])\" 1 counter"
    );
    let read = ["p1", "t1", "p2", "t2", "p3", "t3", "p4", "t4"];
    for nodes in [1, 3, 5] {
        let mut cluster = start(nodes);
        write(&mut cluster, nodes, &format!("FUNCTION LOAD \"{library}\"\nMSET p1 t1 p2 t2 p3 t3 p4 t4"));
        // At most one of the nodes runs a given transaction itself.
        let clients = [0, 1, 2].map(|client| track(&mut cluster, (client, client % nodes), "", &calls));
        for key in ["declared", "guess", "counter"].into_iter().chain(read) {
            write(&mut cluster, nodes, &format!("SET {key} 1"));
        }
        for keys in clients {
            assert_eq!(*keys.borrow(), read, "{nodes} nodes");
        }
    }
}

#[test]
fn scripts_track_only_after_opting_in() {
    let mut cluster = start(3);
    let calls = format!("EVAL \"{FOLLOW}\" 1 a a\nCLIENT CACHING YES\nEVAL \"{FOLLOW}\" 1 a b");
    let keys = track(&mut cluster, (0, 0), " OPTIN", &calls);
    write(&mut cluster, 3, "SET a 1\nSET b 1");
    assert_eq!(*keys.borrow(), ["b"]);
}

#[test]
fn change_before_a_script_has_reported_its_keys_is_not_missed() {
    let mut node = start(1);
    let requests = "MULTI\nEVAL \"return redis.call('get', 'k')\" 0\nSET k 1\nEXEC";
    let keys = track(&mut node, (0, 0), "", requests);
    assert_eq!(*keys.borrow(), ["k"]);
}

#[test]
fn invalidations_come_in_the_order_of_the_keys() {
    let (read, change) = ("EXISTS a d m q z", "MSET z 1 a 1 q 1 d 1 m 1");
    for nodes in [1, 3, 5] {
        let mut cluster = start(nodes);
        let own = track(&mut cluster, (0, 0), "", &format!("{read}\n{change}"));
        assert_eq!(own.borrow().concat(), "zaqdm", "its own write on {nodes} nodes");
        // With more nodes, the keys have different replicas.
        if nodes <= 3 {
            let other = track(&mut cluster, (1, 0), "", read);
            write(&mut cluster, nodes, change);
            assert_eq!(other.borrow().concat(), "zaqdm", "another client's write on {nodes} nodes");
        }
    }
}

#[test]
fn a_source_is_invalidated_before_its_destination() {
    let mut node = start(1);
    write(&mut node, 1, "SET z 1\nSADD y member");
    let keys = track(&mut node, (0, 0), "", "EXISTS a b y z");
    write(&mut node, 1, "RENAME z a\nSMOVE y b member");
    assert_eq!(keys.borrow().concat(), "zayb");
}

#[test]
fn noloop_skips_only_its_own_deletes() {
    let mut node = start(1);
    write(&mut node, 1, "SET a 1\nRPUSH b x\nSET c 1");
    let keys = track(&mut node, (0, 0), " NOLOOP", "EXISTS a b c\nDEL a\nLPOP b");
    write(&mut node, 1, "DEL c");
    assert_eq!(*keys.borrow(), ["c"]);
}
