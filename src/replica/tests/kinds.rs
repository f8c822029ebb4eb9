//! Values that are no strings: who may look at them, and what becomes of them.

use crate::replica::tests::life::{APPEND, Life, PAIR_BYTES};
use crate::replica::{Action, Answer, Change, Effect, Failure, Operand, Outcome, Params};
use crate::types::Kind;

/// Adds the operand to the value.
const ADD: Change = |current, inputs, draft| {
    draft.value.extend_from_slice(current.map_or(b"", |current| current.value));
    draft.value.extend_from_slice(inputs.operand);
    Effect::Write
};

/// Leaves so many bytes of the value.
const CUT: Change = |current, inputs, draft| {
    let kept = inputs.operand.len();
    draft.value.extend_from_slice(current.and_then(|current| current.value.get(..kept)).unwrap_or_default());
    Effect::Write
};

fn on(kind: Option<Kind>, change: Change) -> Action {
    Action::Change(change, Params { kind, ..Params::default() })
}

#[test]
fn a_command_meets_only_the_kind_that_it_is_about() {
    let life = Life::first(1);
    let hash = Some(Kind::Hash);
    life.apply(0, "h", on(hash, ADD), b"abc");
    let is_refused = |action, operand| matches!(life.try_apply(0, "h", action, operand), Err(Failure::WrongKind));
    assert!(is_refused(Action::Read, b"") && is_refused(Action::Change(APPEND, Params::default()), b"x"));
    assert!(is_refused(on(Some(Kind::Set), ADD), b"x"));
    let (outcome, arena) = life.apply(0, "h", Action::ReadAny, b"");
    assert!(matches!(outcome, Outcome::Found(found) if found.kind == Kind::Hash && found.value.of(&arena) == b"abc"));
    let told: Change = |current, _, draft| {
        draft.answer = Answer::Integer(current.map_or(-1, |current| current.kind as i64));
        Effect::Touch
    };
    let (outcome, _) = life.apply(0, "h", on(None, told), b"");
    assert!(matches!(outcome, Outcome::Changed(Answer::Integer(3))), "{outcome:?}");
    let (outcome, _) = life.apply(0, "h", Action::Look, b"");
    assert!(matches!(outcome, Outcome::Found(found) if found.kind == Kind::Hash), "another expiry leaves the kind");
    // A SET takes the place of anything.
    life.set(0, "h", b"string");
    assert_eq!(life.get(0, "h"), Some((b"string".to_vec(), None)));
    let store = Action::Store { kind: Kind::Set, value: Operand::default(), expiry: None };
    life.apply(0, "h", store, b"m");
    assert!(is_refused(Action::Read, b"") && life.delete(0, "h"));
}

#[test]
fn a_collection_that_is_too_long_can_still_be_emptied() {
    let life = Life::first(1);
    // Nothing is split while other replicas may not know of that.
    life.join_others();
    let stream = Some(Kind::Stream);
    life.apply(0, "s", on(stream, ADD), &vec![b'x'; PAIR_BYTES - 1]);
    assert!(matches!(life.try_apply(0, "s", on(stream, ADD), b"y"), Err(Failure::PairTooLarge { .. })));
    life.machine.disk.set_capacity(Some(life.machine.disk.used_bytes() + (90 << 10)));
    life.replica.engine().freeze().expect("the reserve is for flushes too");
    assert!(matches!(life.try_apply(0, "s", on(stream, ADD), b""), Err(Failure::Storage(_))), "as long as before");
    life.apply(0, "s", on(stream, CUT), &[0; 10]);
    let (outcome, _) = life.apply(0, "s", Action::Look, b"");
    assert!(matches!(outcome, Outcome::Found(found) if found.value.len == 10));
}
