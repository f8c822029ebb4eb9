//! Tests with a replica whose SSTables are corrupt.

use std::path::Path;

use annulus_env::{Disk as _, OpenMode};
use annulus_model::quorum::ConsistencyLevel;

use super::TestCluster;

impl TestCluster {
    /// Flushes all data of member 1 to SSTables and corrupts them.
    fn corrupt_tables(&self) {
        let member = &self.members[0];
        for key in ["other", "another"] {
            member.coordinator.replica().engine().freeze().expect("a sound disk");
            member.machine.pool.run_until_idle();
            self.set(1, key, "v", ConsistencyLevel::Quorum).expect("all are there");
        }
        let disk = &member.machine.disk;
        let dir = Path::new("data");
        let tables = disk.list(dir).expect("it is there").into_iter().filter(|name| name.ends_with(".table"));
        let damaged = tables.map(|name| {
            let file = disk.open(&dir.join(name), OpenMode::ReadWrite).expect("it is there");
            file.write_at(&[0xEE; 40], 0).expect("a sound disk");
        });
        assert!(damaged.count() > 0);
    }
}

#[test]
fn other_replicas_serve_keys_in_corrupt_table() {
    let trio = TestCluster::new();
    trio.set(1, "k", "one", ConsistencyLevel::Quorum).expect("all are there");
    trio.quiesce();
    trio.corrupt_tables();
    assert!(trio.get(1, "k", ConsistencyLevel::One).is_ok(), "another one is asked");
    assert_eq!(trio.get(1, "k", ConsistencyLevel::Quorum).expect("two are enough").as_deref(), Some("one"));
    trio.set(1, "k", "two", ConsistencyLevel::Quorum).expect("another one writes it");
    trio.isolate(1);
    let refused = trio.get(1, "k", ConsistencyLevel::One).expect_err("nobody else can be asked").to_string();
    assert!(refused.contains("damaged") || refused.contains("checksum"), "{refused}");
}
