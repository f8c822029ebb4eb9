//! Tests that EXEC stays atomic with commands that change the connection, the scripts or the libraries, and after a failed WATCH.

use std::time::Duration;

use crate::scenarios::key_locks_cluster::LockCluster;
use crate::sim::faults::Fault;
use crate::sim::machine::CrashKind;
use crate::sim::trio::Trio;

const SECOND: Duration = Duration::from_secs(1);
/// The SHA-1 of `return 1`.
const DIGEST: &str = "e0e1f9fabfc9d4800c877a703b823ac0578ff8db";

fn load_library(version: u32) -> String {
    format!("FUNCTION LOAD REPLACE \"#!lua name=l\\nredis.register_function('f', function() return {version} end)\"")
}

fn found(seed: u64) -> Trio {
    let mut trio = Trio::found(seed);
    trio.world.advance(2 * SECOND);
    trio
}

/// The reply to an EXEC of `lines`, with spaces for line ends.
fn exec(trio: &mut Trio, node: usize, lines: &str) -> String {
    let replies = trio.ask(node, &format!("MULTI\n{lines}\nEXEC"));
    replies.rsplit("+QUEUED\r\n").next().unwrap().trim_end().replace("\r\n", " ")
}

#[test]
fn concurrent_transactions_do_not_interleave() {
    let mut trio = found(5201);
    let call = format!("{}\nFCALL f 0", load_library(1));
    for between in ["SCRIPT LOAD return", "HELLO 2", "CLIENT REPLY ON", "CONSISTENCY WRITE ALL", &call] {
        let lines = format!("MULTI\nINCR a\n{between}\nINCR b\nDECR a\nEXEC");
        for pending in [0, 1, 2].map(|node| trio.send(node, &lines)) {
            let replies = trio.await_reply(&pending).unwrap();
            assert!(replies.ends_with(":0\r\n") && !replies.contains("\n-"), "{between}: {replies}");
        }
    }
}

#[test]
fn changes_of_scripts_and_libraries_apply_to_the_later_commands() {
    let mut trio = found(5202);
    for node in 0..3 {
        let call = format!("SCRIPT EXISTS {DIGEST}\nEVALSHA {DIGEST} 2 a b");
        let unknown = "*1 :0 -NOSCRIPT No matching script. Please use EVAL.";
        let replies = exec(&mut trio, node, &format!("{call}\nSCRIPT LOAD \"return 1\"\n{call}\nSCRIPT FLUSH\n{call}"));
        assert_eq!(replies, format!("*8 {unknown} $40 {DIGEST} *1 :1 :1 +OK {unknown}"));
        let call = "FCALL f 2 a b";
        let unknown = "-ERR Function not found";
        let lines = [call, &load_library(1), call, &load_library(2), call, "FUNCTION FLUSH", call].join("\n");
        assert_eq!(exec(&mut trio, node, &lines), format!("*7 {unknown} $1 l :1 $1 l :2 +OK {unknown}"));
        let replies = trio.ask(node, &format!("WATCH a\nSET a 1\nMULTI\n{}\n{call}\nEXEC\n{call}", load_library(3)));
        assert!(replies.ends_with(&format!("*-1\r\n{unknown}\r\n")), "{replies}");
    }
}

#[test]
fn transaction_changes_both_libraries_and_keys() {
    let mut trio = found(5206);
    for (node, version) in [(0, 1), (1, 2), (2, 3)] {
        let replies = exec(&mut trio, node, &format!("INCR a\n{}", load_library(version)));
        assert_eq!(replies, format!("*2 :{version} $1 l"));
        assert_eq!(trio.ask((node + 1) % 3, "FCALL f 0"), format!(":{version}\r\n"));
    }
}

#[test]
fn strongest_level_applies_to_the_whole_transaction() {
    let mut trio = found(5203);
    trio.inject(Fault::Die(2, CrashKind::Kill));
    trio.world.advance(SECOND);
    for node in [0, 1] {
        let replies = exec(&mut trio, node, "SET a 1\nCONSISTENCY NEXT WRITE ALL\nSET b 1\nSET c 1");
        assert_eq!(replies.matches("-UNAVAILABLE write needs 3").count(), 4, "{replies}");
        assert_eq!(exec(&mut trio, node, "EXISTS a b c\nCONSISTENCY WRITE ALL"), "*2 :0 +OK");
    }
}

#[test]
fn exec_after_a_failed_watch_is_refused() {
    let mut trio = found(5204);
    trio.inject(Fault::Die(2, CrashKind::Kill));
    trio.world.advance(SECOND);
    let failed = "CONSISTENCY READ ALL\nWATCH n\nCONSISTENCY DEFAULT";
    let increment = "MULTI\nINCR n\nEXEC";
    let replies = trio.ask(0, &format!("{failed}\nWATCH other\n{increment}\n{increment}"));
    assert!(replies.contains("an earlier WATCH has failed") && replies.ends_with("*1\r\n:1\r\n"), "{replies}");
    assert!(trio.ask(0, &format!("{failed}\nUNWATCH\n{increment}")).ends_with("*1\r\n:2\r\n"));
}

#[test]
fn no_key_changes_if_too_few_voters_answer_for_a_library() {
    let mut test = LockCluster::found(&[]);
    let ([a, b, _], x) = (test.replicas, test.x.clone());
    test.cluster.nodes().into_iter().filter(|node| ![a, b].contains(node)).for_each(|node| test.kill(node));
    test.advance(SECOND);
    let replies = test.cluster.ask(a, &format!("MULTI\nINCR {x}\n{}\nEXEC", load_library(1)));
    assert_eq!(replies.matches("\n-").count(), 2, "{replies}");
    assert_eq!(test.cluster.ask(a, &format!("INCR {x}")), ":2\r\n");
}

#[test]
fn no_key_changes_if_the_libraries_would_be_too_large() {
    let mut trio = found(5205);
    let function = "{function_name='f', callback=function() end, description=('d'):rep(2^21)}";
    let replies =
        exec(&mut trio, 0, &format!("SET a 1\nFUNCTION LOAD \"#!lua name=l\\nredis.register_function{function}\""));
    assert_eq!(replies.matches("-ERR all function libraries would take").count(), 2, "{replies}");
    assert_eq!(trio.get(0, "a"), None);
}
