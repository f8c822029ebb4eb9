//! Tests of type checks and size limits for values that are not strings.

use annulus_base::types::ValueKind;

use crate::replica::tests::harness::{APPEND, PAIR_BYTES, TestReplica};
use crate::replica::{Action, Answer, Change, Effect, Failure, Operand, Outcome, Params};

/// Appends the operand to the value.
const ADD: Change = |current, inputs, draft| {
    draft.value.extend_from_slice(current.map_or(b"", |current| current.value));
    draft.value.extend_from_slice(inputs.operand);
    Effect::Write
};

/// Truncates the value to the operand's length.
const CUT: Change = |current, inputs, draft| {
    let kept = inputs.operand.len();
    draft.value.extend_from_slice(current.and_then(|current| current.value.get(..kept)).unwrap_or_default());
    Effect::Write
};

fn on(kind: Option<ValueKind>, change: Change) -> Action {
    Action::Change(change, Params { kind, ..Params::default() })
}

#[test]
fn command_rejects_values_of_another_type() {
    let node = TestReplica::fresh(1);
    let hash = Some(ValueKind::Hash);
    node.apply(0, "h", on(hash, ADD), b"abc");
    let is_refused = |action, operand| matches!(node.try_apply(0, "h", action, operand), Err(Failure::WrongKind));
    assert!(is_refused(Action::Read, b"") && is_refused(Action::Change(APPEND, Params::default()), b"x"));
    assert!(is_refused(on(Some(ValueKind::Set), ADD), b"x"));
    let (outcome, arena) = node.apply(0, "h", Action::ReadAny, b"");
    assert!(
        matches!(outcome, Outcome::Found(found) if found.kind == ValueKind::Hash && found.value.of(&arena) == b"abc")
    );
    let report_kind: Change = |current, _, draft| {
        draft.answer = Answer::Integer(current.map_or(-1, |current| current.kind as i64));
        Effect::Touch
    };
    let (outcome, _) = node.apply(0, "h", on(None, report_kind), b"");
    assert!(matches!(outcome, Outcome::Changed(Answer::Integer(3))), "{outcome:?}");
    let (outcome, _) = node.apply(0, "h", Action::Stat, b"");
    assert!(
        matches!(outcome, Outcome::Found(found) if found.kind == ValueKind::Hash),
        "another expiry leaves the kind"
    );
    // SET replaces a value of any type.
    node.set(0, "h", b"string");
    assert_eq!(node.get(0, "h"), Some((b"string".to_vec(), None)));
    let store = Action::Store { kind: ValueKind::Set, value: Operand::default(), expiry: None };
    node.apply(0, "h", store, b"m");
    assert!(is_refused(Action::Read, b"") && node.delete(0, "h"));
}

#[test]
fn inline_collection_can_shrink_on_a_full_disk() {
    let node = TestReplica::fresh(1);
    node.join_cluster();
    let stream = Some(ValueKind::Stream);
    node.apply(0, "s", on(stream, ADD), &[b'x'; PAIR_BYTES / 4]);
    node.machine.disk.set_capacity(Some(node.machine.disk.used_bytes() + (90 << 10)));
    node.replica.engine().freeze().expect("the reserve is for flushes too");
    assert!(matches!(node.try_apply(0, "s", on(stream, ADD), b""), Err(Failure::Storage(_))), "as long as before");
    node.apply(0, "s", on(stream, CUT), &[0; 10]);
    let (outcome, _) = node.apply(0, "s", Action::Stat, b"");
    assert!(matches!(outcome, Outcome::Found(found) if found.value.len == 10));
}
