//! Tests of lists on three nodes: each element goes to exactly one client, blocked or not, through any node.

use std::collections::BTreeSet;
use std::time::Duration;

use crate::sim::client::PendingReply;
use crate::sim::trio::Trio;

#[test]
fn blocked_pop_gets_push_through_another_node() {
    let mut trio = Trio::found(91);
    // Keys in three slots, possibly each with a different leader.
    let waiting: Vec<PendingReply> = (0..3).map(|node| trio.send(node, "BLPOP urgent jobs later 0")).collect();
    trio.world.advance(Duration::from_millis(200));
    assert!(waiting.iter().all(|asked| !asked.is_answered()));
    assert_eq!(trio.ask(1, "RPUSH jobs a b"), ":2\r\n");
    assert_eq!(trio.ask(2, "RPUSH later c"), ":1\r\n");
    let answers: BTreeSet<String> = waiting.iter().map(|asked| trio.await_reply(asked).expect("an element")).collect();
    let expected =
        ["*2\r\n$4\r\njobs\r\n$1\r\na\r\n", "*2\r\n$4\r\njobs\r\n$1\r\nb\r\n", "*2\r\n$5\r\nlater\r\n$1\r\nc\r\n"];
    assert_eq!(answers, expected.map(String::from).into(), "{}", trio.world.events.text());
    assert_eq!(trio.ask(0, "EXISTS jobs later"), ":0\r\n");
    assert_eq!(trio.ask(0, "BLPOP jobs 0.1"), "*-1\r\n");
}

#[test]
fn moves_across_slots_work_through_any_node() {
    let mut trio = Trio::found(97);
    let moves = [
        ("RPUSH list a b c d\nSADD set x\nXADD stream 1 f v", ":4\r\n:1\r\n$3\r\n1-0\r\n"),
        ("XGROUP CREATE stream g 0\nXGROUP CREATE other g 0 MKSTREAM", "+OK\r\n+OK\r\n"),
        ("LMOVE list to LEFT LEFT", "$1\r\na\r\n"),
        ("RPOPLPUSH list to", "$1\r\nd\r\n"),
        ("BLMOVE list to LEFT LEFT 0", "$1\r\nb\r\n"),
        ("BRPOPLPUSH list to 0", "$1\r\nc\r\n"),
        ("BLMOVE list to LEFT LEFT 0.1", "*-1\r\n"),
        ("SMOVE set moved x", ":1\r\n"),
        (
            "XREADGROUP GROUP g c STREAMS stream other > >",
            "*1\r\n*2\r\n$6\r\nstream\r\n*1\r\n*2\r\n$3\r\n1-0\r\n*2\r\n$1\r\nf\r\n$1\r\nv\r\n",
        ),
        ("LLEN to\nSCARD moved\nDEL list set to moved stream other", ":4\r\n:1\r\n:4\r\n"),
    ];
    for (node, (command, reply)) in (0..3).flat_map(|node| moves.map(|step| (node, step))) {
        assert_eq!(trio.ask(node, command), reply, "{command} at {node}");
    }
}

#[test]
fn lmove_hands_each_element_out_once() {
    let mut trio = Trio::found(92);
    let mut taken = BTreeSet::new();
    for round in 0..30 {
        let push = trio.send(round % 3, &format!("RPUSH todo{{q}} {round}"));
        trio.world.advance(Duration::from_millis(round as u64 % 5));
        let takes = [1, 2].map(|next| trio.send((round + next) % 3, "LMOVE todo{q} done{q} LEFT RIGHT"));
        for take in &takes {
            let element = trio.await_reply(take).expect("an answer");
            assert!(element == "$-1\r\n" || taken.insert(element.clone()), "{element:?} came twice");
        }
        assert!(trio.await_reply(&push).expect("an answer").starts_with(':'));
    }
    while let Some(element) =
        Some(trio.ask(1, "LMOVE todo{q} done{q} LEFT RIGHT")).filter(|element| element != "$-1\r\n")
    {
        assert!(taken.insert(element));
    }
    assert_eq!((taken.len(), trio.ask(2, "LLEN done{q}")), (30, ":30\r\n".to_owned()));
    assert_eq!(trio.ask(0, "LMPOP 2 none done{q} RIGHT"), "*2\r\n$7\r\ndone{q}\r\n*1\r\n$2\r\n29\r\n");
}

#[test]
fn lmpop_without_replies_pops_first_nonempty_list() {
    let mut trio = Trio::found(93);
    for node in 0..3 {
        assert_eq!((trio.ask(0, "RPUSH jobs a"), trio.ask(0, "RPUSH later b")), (":1\r\n".into(), ":1\r\n".into()));
        let _unanswered = trio.send(node, "CLIENT REPLY OFF\r\nLMPOP 3 urgent jobs later LEFT");
        trio.world.advance(Duration::from_secs(1));
        assert_eq!((trio.ask(0, "DEL jobs"), trio.ask(0, "DEL later")), (":0\r\n".into(), ":1\r\n".into()), "{node}");
    }
}
