//! Tests that SETs which share a replication round keep the database, level and WAIT of their own connection.

use std::time::{Duration, Instant};

use rustix::process::Signal;

use crate::bootstrap::cluster_info;
use crate::everywhere::connected_cluster;
use crate::server::{Connection, Server};

const OK: &str = "+OK\r\n";
const FLAGS: &[&str] = &["--reactors", "1"];
const LEVELS: [&str; 3] = ["ONE", "QUORUM", "ALL"];
const DATABASES: [u8; 3] = [0, 1, 20];
const WRITERS: usize = 45;
const TIMEOUT: Duration = Duration::from_secs(120);

/// A connection with one write. Each key is written in every database, with different values.
struct Writer {
    client: Connection,
    level: &'static str,
    database: u8,
    key: String,
    value: String,
}

impl Writer {
    fn new(node: &Server, prefix: &str, number: usize) -> Writer {
        let (level, database) = (LEVELS[number % 3], DATABASES[number / 3 % 3]);
        let mut client = node.connect();
        client.check(&[(&format!("SELECT {database}"), OK), (&format!("CONSISTENCY WRITE {level}"), OK)]);
        Writer { client, level, database, key: format!("{prefix}{}{level}", number / 9), value: number.to_string() }
    }

    #[track_caller]
    fn assert_stored_on(&self, node: &Server) {
        node.connect().check(&[
            (&format!("SELECT {}", self.database), OK),
            ("CONSISTENCY READ ONE", OK),
            (&format!("GET {}", self.key), &format!("${}\r\n{}\r\n", self.value.len(), self.value)),
        ]);
    }
}

fn shared_writes(node: &Server) -> usize {
    cluster_info(node, "coordinated_shared_writes").parse().expect("a number")
}

/// Sends all SETs at once, and returns the writers that succeeded: all but those at `failing_level`. On a busy machine
/// a SET may run alone or time out, so this repeats until most have shared a round and no other has failed.
fn write_together(node: &Server, prefix: &str, failing_level: Option<&str>) -> Vec<Writer> {
    let deadline = Instant::now() + TIMEOUT;
    let mut writers: Vec<Writer> = (0..WRITERS).map(|number| Writer::new(node, prefix, number)).collect();
    loop {
        let (before, mut errors) = (shared_writes(node), Vec::new());
        for writer in &mut writers {
            writer.client.send(&[b"SET", writer.key.as_bytes(), writer.value.as_bytes()]);
        }
        for writer in &mut writers {
            let reply = String::from_utf8_lossy(&writer.client.reply()).into_owned();
            let must_fail = failing_level == Some(writer.level);
            if reply.starts_with("-UNAVAILABLE") || reply.starts_with("-TIMEOUT") {
                errors.extend((!must_fail).then_some((writer.level, reply)));
            } else {
                assert!(reply == OK && !must_fail, "SET at {}: {reply}", writer.level);
            }
        }
        let shared = shared_writes(node) - before;
        if errors.is_empty() && shared > WRITERS / 2 {
            writers.retain(|writer| failing_level != Some(writer.level));
            return writers;
        }
        assert!(Instant::now() < deadline, "{shared} writes shared a round; errors: {errors:?}");
    }
}

#[test]
fn shared_writes_keep_their_database_level_and_wait() {
    let mut nodes = connected_cluster(FLAGS);
    for mut writer in write_together(&nodes[0], "up", None) {
        writer.client.check(&[("WAIT 2 0", ":2\r\n")]);
        nodes.iter().for_each(|node| writer.assert_stored_on(node));
    }

    nodes[2].signal(Signal::KILL);
    nodes[2].wait_until_it_ends();
    let mut writers = write_together(&nodes[0], "down", Some("ALL"));
    for writer in &mut writers {
        writer.client.check(&[("WAIT 1 0", ":1\r\n"), ("WAIT 2 1", ":1\r\n")]);
        writer.assert_stored_on(&nodes[1]);
        writer.client.send(&[b"WAIT", b"2", b"0"]);
    }
    nodes[2].start_again(FLAGS);
    for writer in &mut writers {
        assert_eq!(writer.client.reply(), b":2\r\n", "{}", writer.key);
        writer.assert_stored_on(&nodes[2]);
    }
}
