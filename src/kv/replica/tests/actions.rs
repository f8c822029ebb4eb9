//! Tests of each action on one key, of WATCH, and of groups of actions under locks.

use annulus_base::types::{Database, Lsn, slot_of};

use crate::replica::tests::harness::{APPEND, PAIR_BYTES, TestReplica, key_set};
use crate::replica::{
    Action, Answer, Change, Effect, Examine, Existed, Failure, Fingerprint, LockedKeys, Operand, Outcome, Params,
    WatchState, WatchedKey,
};

#[test]
fn reads_return_the_last_write() {
    let node = TestReplica::fresh(1);
    assert_eq!((node.get(0, "k"), node.delete(0, "k"), node.raw().len()), (None, false, 0));
    node.set(0, "k", b"one");
    node.set(1, "k", b"other");
    assert_eq!((node.get(0, "k"), node.get(1, "k")), (Some((b"one".into(), None)), Some((b"other".into(), None))));
    let (outcome, arena) = node.apply(0, "k", Action::Stat, b"");
    assert!(matches!(outcome, Outcome::Found(found) if found.value.len == 3) && arena.is_empty());
    let length: Examine = |current, inputs, _| {
        Answer::Integer(current.map_or(-1, |current| (current.value.len() + inputs.operand.len()) as i64))
    };
    for (key, answer) in [("k", 5), ("none", -1)] {
        let (outcome, _) = node.apply(0, key, Action::Examine(length, Params::default()), b"xx");
        assert!(
            matches!(outcome, Outcome::Examined(Answer::Integer(length), _) if length == answer),
            "{key}: {outcome:?}"
        );
    }
    assert!(node.delete(0, "k"));
    assert_eq!((node.get(0, "k"), node.delete(0, "k"), node.get(1, "k").is_some()), (None, false, true));
    for (database, count) in [(0, 0), (1, 1)] {
        let database = Database(database);
        assert_eq!(node.replica.count_in(slot_of(Database(0), b"k"), database), count);
        assert_eq!(node.replica.count(database), count);
    }
}

#[test]
fn updates_compute_from_the_current_value() {
    let node = TestReplica::fresh(1);
    let expiry = Some(node.now_ms() + 1000);
    for (operand, length) in [("ab", 2), ("c", 3)] {
        assert_eq!(node.change(0, "k", APPEND, operand.as_bytes()), Answer::Integer(length));
    }
    node.set_until(0, "k", b"v", expiry);
    node.change(0, "k", APPEND, b"w");
    assert_eq!(node.get(0, "k"), Some((b"vw".into(), expiry)), "a change keeps the expiry unless it says otherwise");
    let persist: Change = |_, _, draft| {
        draft.expiry = None;
        Effect::Touch
    };
    let keep: Change = |current, _, draft| {
        draft.answer_bytes(current.map_or(b"", |current| current.value));
        Effect::Keep
    };
    let remove: Change = |_, _, _| Effect::Remove;
    node.change(0, "k", persist, b"");
    assert_eq!(node.get(0, "k"), Some((b"vw".into(), None)));
    let before = node.replica.visible_lsn();
    node.change(0, "none", persist, b"");
    node.change(0, "none", remove, b"");
    let (outcome, position, arena) =
        node.try_apply(0, "k", Action::Change(keep, Params::default()), b"").expect("read");
    assert!(matches!(outcome, Outcome::Changed(Answer::Bytes(span)) if span.of(&arena) == b"vw"));
    assert_eq!(node.replica.visible_lsn(), before, "nothing was written");
    assert!(position > Lsn(0) && position <= before, "what is shown has to be durable, though nothing was written");
    node.change(0, "k", remove, b"");
    assert_eq!((node.get(0, "k"), node.count(0)), (None, 0));
}

#[test]
fn oversized_pair_is_rejected_without_effect() {
    let node = TestReplica::fresh(1);
    let long = vec![b'x'; PAIR_BYTES];
    let write = Action::Write { value: Operand::default(), expiry: None };
    assert!(matches!(node.try_apply(0, "k", write, &long), Err(Failure::PairTooLarge { .. })));
    node.set(0, "k", b"v");
    let append = Action::Change(APPEND, Params::default());
    assert!(matches!(node.try_apply(0, "k", append, &long[1..]), Err(Failure::PairTooLarge { .. })));
    assert_eq!(node.get(0, "k"), Some((b"v".into(), None)));
    node.set(0, "k", &long[1..]);
}

#[test]
fn full_disk_admits_only_writes_that_free_space() {
    check_full_disk(TestReplica::fresh(1));
    let member = TestReplica::fresh(1);
    member.join_cluster();
    check_full_disk(member);
}

fn check_full_disk(mut node: TestReplica) {
    let expiry = node.now_ms() + 1_000;
    let remove: Change = |_, _, _| Effect::Remove;
    let persist: Change = |_, _, draft| {
        draft.expiry = None;
        Effect::Touch
    };
    for key in ["kept", "gone", "taken"] {
        node.set(0, key, b"v");
    }
    node.set_until(0, "due", b"v", Some(expiry));
    node.set_until(0, "timed", b"v", Some(expiry));
    node.machine.disk.set_capacity(Some(node.machine.disk.used_bytes() + (90 << 10)));
    node.replica.engine().freeze().expect("the reserve is for flushes too");
    let write = Action::Write { value: Operand::default(), expiry: None };
    let persist = Action::Change(persist, Params::default());
    let append = Action::Change(APPEND, Params::default());
    // Changing the expiry rewrites the value.
    for (key, action) in [("new", write), ("kept", write), ("kept", append), ("timed", persist)] {
        assert!(matches!(node.try_apply(0, key, action, b"w"), Err(Failure::Storage(_))), "{key} {action:?}");
    }
    assert!(node.delete(0, "gone"));
    node.change(0, "taken", remove, b"");
    node.advance(11_001);
    node.reap();
    assert_eq!((node.count(0), node.replica.expiry().reaped()), (1, 2));
    assert!(node.refill(&[(0, "new")], b"w").is_err(), "what is refused in part is refused as a whole");
    assert_eq!((node.get(0, "kept"), node.get(0, "new")), (Some((b"v".into(), None)), None));
    node.flush(&[0]).expect("a flush of the database needs little");
    node.machine.disk.set_capacity(None);
    node.replica.engine().freeze().expect("there is room");
    node.set(0, "new", b"v");
}

#[test]
fn expired_key_is_hidden_but_counted_until_reaped() {
    let mut node = TestReplica::fresh(1);
    let expiry = node.now_ms() + 5;
    node.set_until(0, "k", b"v", Some(expiry));
    node.advance(4);
    assert!(node.get(0, "k").is_some());
    node.advance(1);
    assert_eq!((node.get(0, "k"), node.count(0)), (None, 1));
    assert_eq!(node.change(0, "k", APPEND, b"w"), Answer::Integer(1), "an expired value is no value");
    node.set_until(0, "k", b"v", Some(expiry + 1));
    node.advance(10_000);
    node.reap();
    assert_eq!(node.count(0), 1, "not before the grace is over");
    node.advance(1);
    node.reap();
    assert_eq!((node.count(0), node.replica.expiry().reaped()), (0, 1));
    assert_eq!((node.raw()[0].entries, node.raw()[0].versions), (1, 0), "its dot stays");
}

#[test]
fn a_wall_clock_that_is_set_back_neither_revives_nor_expires() {
    let node = TestReplica::fresh(1);
    let now_ms = node.now_ms();
    node.set_until(0, "gone", b"v", Some(now_ms + 1));
    node.set_until(0, "there", b"v", Some(now_ms + 10_000));
    node.advance(1);
    node.set(0, "other", b"v");
    node.machine.clock.set_wall_ms(now_ms - 3_600_000);
    assert_eq!((node.get(0, "gone"), node.get(0, "there").is_some()), (None, true));
    let in_five_seconds = node.now_ms() + 5000;
    node.set_until(0, "new", b"v", Some(in_five_seconds));
    assert!(node.get(0, "new").is_some(), "an expiry counts from the time it is judged at");
}

fn fingerprint(node: &TestReplica, key: &str) -> Fingerprint {
    match node.apply(0, key, Action::Fingerprint, b"").0 {
        Outcome::Fingerprint(seen) => seen,
        other => panic!("{other:?}"),
    }
}

fn has_changed(node: &TestReplica, key: &str, seen: Fingerprint) -> bool {
    let keys = key_set(&[key]);
    let mut locked = node.lock(&keys);
    let watched = WatchedKey { database: Database(0), key: key.as_bytes(), fingerprint: seen };
    node.replica.check_watched(&mut locked, watched, node.now_ms().into()) != WatchState::Unchanged
}

#[test]
fn a_watched_key_changes_with_every_write_and_with_nothing_else() {
    let mut node = TestReplica::fresh(1);
    let expiry = node.now_ms() + 1000;
    node.set(0, "there", b"v");
    node.set(0, "deleted", b"v");
    node.delete(0, "deleted");
    node.set_until(0, "expiring", b"v", Some(expiry));
    node.set_until(0, "expired", b"v", Some(expiry - 999));
    node.advance(1);
    let keys = ["there", "deleted", "expiring", "expired", "none"];
    let seen = keys.map(|key| (key, fingerprint(&node, key)));
    let changed = |node: &TestReplica| -> Vec<&str> {
        seen.iter().filter(|(key, seen)| has_changed(node, key, *seen)).map(|(key, _)| *key).collect()
    };
    node.delete(0, "none");
    node.delete(0, "deleted");
    assert_eq!(changed(&node), Vec::<&str>::new(), "a delete of nothing is no change");
    node.advance(100_000);
    assert_eq!(changed(&node), ["expiring"]);
    node.reap();
    node.purge();
    node.compact_all();
    assert_eq!(node.raw().len(), 1, "all but one are purged");
    assert_eq!(changed(&node), ["expiring"], "reaping and purging are no changes");
    node.set(0, "there", b"v");
    node.set(0, "none", b"v");
    node.delete(0, "none");
    node.set(0, "expired", b"v");
    assert_eq!(changed(&node), ["there", "expiring", "expired", "none"]);
    let seen = fingerprint(&node, "there");
    node.flush(&[0]).expect("a sound disk");
    assert!(has_changed(&node, "there", seen));
}

#[test]
fn absent_watched_key_detects_valueless_writes_and_flushes() {
    let node = TestReplica::fresh(1);
    let past = node.now_ms() - 1;
    let seen = fingerprint(&node, "k");
    node.set_until(0, "k", b"v", Some(past));
    assert!(has_changed(&node, "k", seen) && node.get(0, "k").is_none());
    assert_eq!(node.replica.count(Database(0)), 0, "it never was a key");
    let seen = fingerprint(&node, "k");
    node.flush(&[1]).expect("a sound disk");
    assert!(!has_changed(&node, "k", seen), "another database");
    node.flush(&[0]).expect("a sound disk");
    assert!(has_changed(&node, "k", seen), "it may have been made before");
    assert!(!has_changed(&node, "k", fingerprint(&node, "k")));
}

#[test]
fn changed_watched_key_reports_its_lsn() {
    let node = TestReplica::fresh(1);
    let seen = fingerprint(&node, "k");
    node.set(0, "k", b"v");
    let watched = WatchedKey { database: Database(0), key: b"k", fingerprint: seen };
    let compared = node.replica.check_watched(&mut node.lock(&key_set(&["k"])), watched, node.now_ms().into());
    assert_eq!(compared, WatchState::Changed(node.replica.visible_lsn()));
}

fn write(node: &TestReplica, locked: &mut LockedKeys<'_>, key: &str, value: &[u8]) {
    let write = Action::Write { value: Operand::default(), expiry: None };
    assert!(matches!(node.apply_locked(locked, key, write, value), Outcome::Written));
}

#[test]
fn locked_group_commits_atomically() {
    let mut node = TestReplica::fresh(1);
    node.set(0, "a", b"old");
    for commits in [false, true] {
        let keys = key_set(&["b", "a"]);
        let mut locked = node.lock(&keys);
        write(&node, &mut locked, "a", b"1");
        write(&node, &mut locked, "b", b"2");
        let action = Action::Change(APPEND, Params::default());
        let outcome = node.apply_locked(&mut locked, "a", action, b"x");
        assert!(matches!(outcome, Outcome::Changed(Answer::Integer(2))), "a group sees its own writes: {outcome:?}");
        if commits {
            assert_eq!(locked.commit().expect("a sound store"), node.replica.visible_lsn());
        } else {
            drop(locked);
            assert_eq!((node.get(0, "a"), node.get(0, "b")), (Some((b"old".into(), None)), None));
        }
    }
    assert_eq!((node.get(0, "a"), node.get(0, "b")), (Some((b"1x".into(), None)), Some((b"2".into(), None))));
    node.compact_all();
    node = node.restart();
    let keys = key_set(&["a", "b", "c"]);
    let mut locked = node.lock(&keys);
    write(&node, &mut locked, "c", b"3");
    assert!(matches!(node.apply_locked(&mut locked, "b", Action::Delete, b""), Outcome::Deleted(_)));
    locked.commit().expect("a sound store");
    assert_eq!((node.get(0, "b"), node.get(0, "c"), node.count(0)), (None, Some((b"3".into(), None)), 2));
}

#[test]
fn locked_deletes_write_only_keys_that_exist() {
    let node = TestReplica::fresh(1);
    node.set(0, "old", b"v");
    node.set(0, "gone", b"v");
    assert!(node.delete(0, "gone"));
    let deletes = |locked: &mut LockedKeys<'_>, key: &str| {
        let outcome = node.apply_locked(locked, key, Action::Delete, b"");
        matches!(outcome, Outcome::Deleted(Existed::Yes))
    };
    let before = node.replica.visible_lsn();
    let names = ["never", "gone"];
    let keys = key_set(&names);
    let mut locked = node.lock(&keys);
    assert_eq!(names.map(|key| deletes(&mut locked, key)), [false, false]);
    assert_eq!(locked.commit().expect("a sound store"), before, "the reply waits for the earlier delete");
    assert_eq!(node.replica.visible_lsn(), before);

    let keys = key_set(&["gone", "never", "old", "old", "gone", "gone"]);
    let mut locked = node.lock(&keys);
    write(&node, &mut locked, "gone", b"again");
    let found = ["never", "old", "old", "gone", "gone"].map(|key| deletes(&mut locked, key));
    assert_eq!(found, [false, true, false, true, false]);
    locked.commit().expect("a sound store");
    assert_eq!((node.get(0, "old"), node.get(0, "gone"), node.count(0)), (None, None, 0));
}
