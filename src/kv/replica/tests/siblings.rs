//! Tests of siblings: concurrent writes create them, reads return all of them, and a token supersedes those it covers.

use annulus_base::codec::Reader;
use annulus_model::causality::{Context, MAX_SIBLINGS, Record, RecordView};

use crate::replica::tests::harness::{PAIR_BYTES, TestReplica};
use crate::replica::{Action, Existed, Failure, Operand, Outcome};

const EMPTY_TOKEN: &[u8] = &[0];

fn record(node: &TestReplica, key: &str) -> Record {
    let (outcome, arena) = node.apply(0, key, Action::Versions, b"");
    let Outcome::Record(span) = outcome else { panic!("{outcome:?}") };
    Record::decode(span.of(&arena).to_vec()).expect("a record")
}

fn values(node: &TestReplica, key: &str) -> Vec<String> {
    let record = record(node, key);
    let mut values: Vec<_> =
        record.view().versions().map(|version| String::from_utf8_lossy(version.payload).into_owned()).collect();
    values.sort();
    values
}

fn token(record: &RecordView<'_>) -> Vec<u8> {
    let mut token = Vec::new();
    record.context().encode(&mut token);
    token
}

/// Runs a VSET and returns the number of remaining siblings and the new token.
fn replace(
    node: &TestReplica,
    key: &str,
    token: &[u8],
    value: &str,
    expiry: Option<u64>,
) -> Result<(usize, Option<Vec<u8>>), Failure> {
    let action = Action::ReplaceCovered { token: Operand::default(), value: Operand::default(), expiry };
    let operand = [&[token.len() as u8], token, value.as_bytes()].concat();
    let (outcome, _, arena) = node.try_apply(0, key, action, &operand)?;
    let Outcome::Replaced { versions, context: single } = outcome else { panic!("{outcome:?}") };
    Ok((versions, single.map(|span| span.of(&arena).to_vec())))
}

fn set(node: &TestReplica, key: &str, token: &[u8], value: &str) -> (usize, Option<Vec<u8>>) {
    replace(node, key, token, value, None).expect("few siblings")
}

fn remove(node: &TestReplica, key: &str, token: &[u8]) -> Existed {
    let action = Action::RemoveCovered { token: Operand::default(), signed: Operand::default() };
    match node.apply(0, key, action, token).0 {
        Outcome::Deleted(existed) => existed,
        other => panic!("{other:?}"),
    }
}

#[test]
fn concurrent_writes_become_siblings() {
    let node = TestReplica::fresh(1);
    assert_eq!(token(&record(&node, "k").view()), EMPTY_TOKEN);
    let (versions, first) = set(&node, "k", EMPTY_TOKEN, "a");
    assert_eq!((versions, values(&node, "k")), (1, vec!["a".to_owned()]));
    let first = first.expect("it stands alone");
    assert_eq!(set(&node, "k", &first, "b").0, 1, "it has seen a");
    assert_eq!(set(&node, "k", &first, "c"), (2, None), "it has not seen b");
    assert_eq!((values(&node, "k"), node.count(0)), (vec!["b".to_owned(), "c".to_owned()], 1));
    assert_eq!(node.get(0, "k"), Some((b"c".into(), None)), "the later one is shown");
    let all = token(&record(&node, "k").view());
    assert_eq!(set(&node, "k", &all, "d").0, 1);
    assert_eq!(values(&node, "k"), ["d"]);
    node.set(0, "k", b"e");
    assert_eq!((set(&node, "k", &all, "f").0, values(&node, "k")), (2, vec!["e".to_owned(), "f".to_owned()]));
    node.set(0, "k", b"g");
    assert_eq!(values(&node, "k"), ["g"], "a plain write covers what its replica has");
}

#[test]
fn delete_removes_only_covered_versions() {
    let node = TestReplica::fresh(1);
    assert_eq!((remove(&node, "k", EMPTY_TOKEN), node.raw().len()), (Existed::No, 0));
    let first = set(&node, "k", EMPTY_TOKEN, "a").1.expect("it stands alone");
    set(&node, "k", EMPTY_TOKEN, "b");
    let before = node.replica.visible_lsn();
    assert_eq!(
        (remove(&node, "k", EMPTY_TOKEN), node.replica.visible_lsn()),
        (Existed::Yes, before),
        "it has seen nothing"
    );
    assert_eq!((remove(&node, "k", &first), values(&node, "k")), (Existed::Yes, vec!["b".to_owned()]));
    let rest = token(&record(&node, "k").view());
    assert_eq!((remove(&node, "k", &rest), node.count(0)), (Existed::Yes, 0));
    assert_eq!(remove(&node, "k", &rest), Existed::No);
    assert_eq!(set(&node, "k", &first, "c").0, 1, "what is deleted does not come back");
}

#[test]
fn a_key_has_at_most_sixteen_siblings() {
    let node = TestReplica::fresh(1);
    for count in 1..=MAX_SIBLINGS {
        assert_eq!(set(&node, "k", EMPTY_TOKEN, &format!("v{count}")).0, count);
    }
    let before = node.replica.visible_lsn();
    assert!(matches!(replace(&node, "k", EMPTY_TOKEN, "more", None), Err(Failure::Siblings { count: MAX_SIBLINGS })));
    assert_eq!(node.replica.visible_lsn(), before);
    let all = token(&record(&node, "k").view());
    assert_eq!(set(&node, "k", &all, "one").0, 1);
}

#[test]
fn expired_sibling_is_not_counted() {
    let node = TestReplica::fresh(1);
    let soon = Some(node.now_ms() + 10);
    assert_eq!(replace(&node, "k", EMPTY_TOKEN, "a", soon).expect("room").0, 1);
    assert_eq!(replace(&node, "k", EMPTY_TOKEN, "b", None).expect("room").0, 2);
    let late = replace(&node, "k", EMPTY_TOKEN, "late", Some(1)).expect("nothing is added");
    assert_eq!(late, (2, None), "it has expired already");
    node.advance(10);
    assert_eq!(values(&node, "k"), ["b"]);
    let late = replace(&node, "k", EMPTY_TOKEN, "late", Some(1)).expect("nothing is added");
    assert_eq!(late, (1, None), "no token for a version that the client has not seen");
    assert_eq!(remove(&node, "none", EMPTY_TOKEN), Existed::No);
}

#[test]
fn write_dot_is_later_than_a_future_token() {
    let node = TestReplica::fresh(1);
    let ahead = annulus_model::causality::Time::from_ms(node.now_ms() + 400);
    let mut context = Context::new();
    context
        .insert(annulus_model::causality::Dot::new(annulus_model::causality::Actor::from_bits(9), ahead))
        .expect("few actors");
    let mut bytes = Vec::new();
    context.encode(&mut bytes);
    let new = set(&node, "k", &bytes, "a").1.expect("it stands alone");
    let new = Context::decode(&mut Reader::new(&new)).expect("a context");
    assert!(new.newest_time() > ahead && new.len() == 2);
}

#[test]
fn siblings_survive_a_restart_and_a_pair_too_large_is_refused() {
    let node = TestReplica::fresh(1);
    set(&node, "k", EMPTY_TOKEN, "a");
    set(&node, "k", EMPTY_TOKEN, "b");
    let long = "x".repeat(PAIR_BYTES);
    assert!(matches!(replace(&node, "k", EMPTY_TOKEN, &long, None), Err(Failure::PairTooLarge { .. })));
    node.compact_all();
    let node = node.restart();
    assert_eq!((values(&node, "k"), node.count(0)), (vec!["a".to_owned(), "b".to_owned()], 1));
    node.flush(&[0]).expect("a sound disk");
    assert_eq!(values(&node, "k"), Vec::<String>::new());
}
