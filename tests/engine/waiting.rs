//! Replies that wait, for the log or for other connections.

use allocation_counter::measure;
use annulus::env::memory::{Fault, Operation, OperationKind};

use crate::served::Served;

const CLIENTS: usize = 200;

#[test]
fn short_replies_wait_without_their_buffers_and_each_reaches_its_own_client() {
    let mut served = Served::new(CLIENTS);
    served.ask_all(|_| String::new(), 0);
    let counts = |factor: usize| (0..CLIENTS).map(|client| format!(":{}\r\n", factor * client)).collect::<Vec<_>>();
    let held = measure(|| {
        assert_eq!(served.ask_all(|client| format!("INCRBY n{client} {client}\r\n"), 1), counts(1));
        assert_eq!(served.ask_all(|client| format!("INCRBY n{client} {client}\r\n"), 1), counts(2));
        let echoed = served.ask_all(|client| format!("ECHO {client:03}\r\nPING\r\n"), 3);
        assert!((0..).zip(echoed).all(|(client, replies)| replies == format!("$3\r\n{client:03}\r\n+PONG\r\n")));
    });
    // A set of buffers has more than 16 KB.
    assert!(held.bytes_max < CLIENTS as u64 * (8 << 10), "{held:?}");
}

#[test]
fn each_reply_to_what_the_log_has_no_space_for_says_so() {
    for commands in [1, 3, 100] {
        let mut served = Served::new(2);
        served.ask_all(|_| "SET key value\r\n".into(), 1);
        let is_logged =
            |call: &Operation<'_>| call.kind == OperationKind::Write && call.path.to_string_lossy().contains("/log-");
        served.machine.disk.fail_where(move |call| is_logged(call).then_some(Fault::Full));
        for replies in served.ask_all(|_| "INCR count\r\n".repeat(commands), commands) {
            let is_told = |line: &&str| line.starts_with("-MISCONF") && line.ends_with("is not saved yet");
            assert_eq!(replies.lines().filter(is_told).count(), commands, "{replies}");
        }
    }
}
