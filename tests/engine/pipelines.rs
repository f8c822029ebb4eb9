//! Pipeline tests, mainly of allocations per command from the request bytes to the reply bytes.
//!
//! The client, the node and the network all run on the test's thread, whose allocations are counted.
//!
//! A GET does not allocate, nor does an MGET or EXISTS of a few keys. A SET allocates once, for the entry (key and
//! record together) that replaces the old one in the memtable. Each batch adds one allocation, and the simulated disk
//! adds one because it copies each WAL write. The 40 KB of a SET pipeline arrive in three batches here.

use allocation_counter::measure;

use crate::test_node::Served;

/// Commands per pipeline.
const COMMANDS: usize = 500;
/// Number of pipelines measured.
const PIPELINES: usize = 100;
const VALUE: &str = "0123456789012345678901234567890123456789";

/// Returns the allocations per command, after all buffers have reached their final size.
fn allocations(served: &mut Served, request: impl Fn(usize) -> String, reply: &str) -> f64 {
    let requests: String = (0..COMMANDS).map(request).collect();
    let replies = reply.repeat(COMMANDS);
    let mut buffer = vec![0; replies.len()];
    (0..3).for_each(|_| served.ask(0, (&requests, &replies), &mut buffer));
    let counted = measure(|| (0..PIPELINES).for_each(|_| served.ask(0, (&requests, &replies), &mut buffer)));
    counted.count_total as f64 / (COMMANDS * PIPELINES) as f64
}

#[test]
fn pipelined_command_allocates_only_its_entry() {
    let mut served = Served::new(1);
    let set = |index| format!("*3\r\n$3\r\nSET\r\n$7\r\nkey{index:04}\r\n${}\r\n{VALUE}\r\n", VALUE.len());
    let get = |index| format!("*2\r\n$3\r\nGET\r\n$7\r\nkey{index:04}\r\n");
    let written = allocations(&mut served, set, "+OK\r\n");
    let read = allocations(&mut served, get, &format!("${}\r\n{VALUE}\r\n", VALUE.len()));
    let (name, none) = (|index| format!("$7\r\nkey{index:04}\r\n"), "$4\r\nnone\r\n");
    let exists = |index| format!("*3\r\n$6\r\nEXISTS\r\n{}{none}", name(index));
    let mget = |index| format!("*3\r\n$4\r\nMGET\r\n{}{none}", name(index));
    let found = allocations(&mut served, exists, ":1\r\n");
    let several = allocations(&mut served, mget, &format!("*2\r\n${}\r\n{VALUE}\r\n$-1\r\n", VALUE.len()));
    println!("allocations: {written:.4} for each SET, {read:.4} for each GET");
    assert!(written <= 1.02, "{written} allocations for a SET");
    assert!(read <= 0.005, "{read} allocations for a GET");
    assert!(found <= 0.01, "{found} allocations for an EXISTS of two keys");
    assert!(several <= 0.01, "{several} allocations for an MGET of two keys");
}

#[test]
fn scripts_share_wal_writes_while_a_client_blocks() {
    let mut served = Served::new(2);
    served.ask(1, ("PING\r\nBLPOP jobs 0\r\n", "+PONG\r\n"), &mut [0; 7]);
    let (script, before) =
        ("EVAL \"redis.call('incr', KEYS[1])\" 1 count\r\nSET k v\r\n", served.machine.disk.changes());
    served.ask(0, (&script.repeat(100), &"$-1\r\n+OK\r\n".repeat(100)), &mut [0; 1000]);
    let writes = served.machine.disk.changes() - before;
    assert!(writes < 10, "{writes} changes of the disk");
}

#[test]
fn blocked_client_is_served_right_after_a_push() {
    let push = "EVAL \"return redis.call('rpush', KEYS[1], 1)\" 1 jobs\r\n";
    let held = "EVAL \"redis.call('dbsize') return redis.call('rpush', KEYS[1], 1)\" 1 jobs\r\nSINTER jobs\r\n";
    // SINTER would fail if the list still existed.
    let pushes = [
        ("RPUSH jobs 1\r\nSINTER jobs\r\n", ":1\r\n*0\r\n"),
        (&push.repeat(2), ":1\r\n:1\r\n"),
        (held, ":1\r\n*0\r\n"),
    ];
    for (requests, replies) in pushes {
        let mut served = Served::new(2);
        served.ask(1, ("PING\r\nBLPOP jobs 0\r\n", "+PONG\r\n"), &mut [0; 7]);
        served.ask(0, (requests, replies), &mut [0; 8]);
    }
}

#[test]
fn large_reply_in_pipeline_is_sent_in_chunks() {
    let (mut served, value) = (Served::new(1), format!("$100000\r\n{}\r\n", "v".repeat(100_000)));
    // An atomic MGET has to buffer its reply.
    served.ask(0, ("CONSISTENCY ORDERING SLOT\r\n", "+OK\r\n"), &mut [0; 5]);
    for key in ["j", "k"] {
        served.ask(0, (&format!("*3\r\n$3\r\nSET\r\n$1\r\n{key}\r\n{value}"), "+OK\r\n"), &mut [0; 5]);
    }
    let (requests, replies) =
        (format!("PING\r\nMGET{}\r\n", " j k".repeat(200)), format!("+PONG\r\n*400\r\n{}", value.repeat(400)));
    let mut buffer = vec![0; replies.len()];
    let held = measure(|| served.ask(0, (&requests, &replies), &mut buffer));
    assert!(held.bytes_max < replies.len() as u64 / 3, "{held:?}");
}
