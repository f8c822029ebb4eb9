//! Tests of the write and query state machines: acknowledgements, failures, duplicates, non-members and other epochs in
//! any order.

use std::collections::BTreeSet;

use annulus_base::types::Epoch;
use proptest::collection::vec;
use proptest::prelude::{ProptestConfig, Strategy, prop_assert, prop_assert_eq, prop_oneof, proptest};
use smallvec::SmallVec;

use crate::causality::{Context, Time};
use crate::quorum::tests::{blind_set, empty_record, list_members, lists, node, nodes, set};
use crate::quorum::{
    CellDigest, ConsistencyLevel, QueryQuorum, QuorumAction, QuorumRequest, QuorumRequirement, QuorumStatus,
    ResponseForm, WriteAction, WriteQuorum,
};

const NOW: Epoch = Epoch(7);

#[derive(Clone, Copy, Debug)]
enum Event {
    Ack(u16, u64),
    Fail(u16),
    Hint,
}

fn event() -> impl Strategy<Value = Event> {
    prop_oneof![
        4 => (1..7_u16, 6..9_u64).prop_map(|(from, epoch)| Event::Ack(from, epoch)),
        2 => (1..7_u16).prop_map(Event::Fail),
        1 => proptest::prelude::Just(Event::Hint),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(2000))]

    #[test]
    fn write_is_acknowledged_once_and_missed_replicas_get_hints(
        level in (0..ConsistencyLevel::NAMED.len()).prop_map(|index| ConsistencyLevel::NAMED[index]),
        moves in proptest::bool::ANY,
        events in vec(event(), 0..20),
    ) {
        let (now, next) = (list_members(&[1, 2, 3]), list_members(&[2, 4, 5]));
        let requirement = QuorumRequirement::new(level, lists(&now, moves.then_some(&next)));
        let members: BTreeSet<u16> = requirement.nodes().iter().map(|node| node.0).collect();
        let mut write = WriteQuorum::new(requirement.clone(), NOW);
        let (mut acked, mut failed, mut hinted) = (BTreeSet::new(), BTreeSet::new(), BTreeSet::new());
        let (mut replied, mut gave_up) = (0, 0);
        for event in events {
            let action = match event {
                Event::Ack(from, epoch) => {
                    let counts = members.contains(&from) && Epoch(epoch) == NOW && acked.insert(from);
                    let action = write.acknowledged(node(from), Epoch(epoch));
                    let drops = counts && hinted.remove(&from);
                    prop_assert_eq!(action == WriteAction::DropHint(node(from)), drops);
                    action
                }
                Event::Fail(from) => {
                    if members.contains(&from) && !acked.contains(&from) {
                        failed.insert(from);
                    }
                    write.failed(node(from))
                }
                Event::Hint => {
                    let new: BTreeSet<u16> = write.take_hint_targets().iter().map(|node| node.0).collect();
                    prop_assert!(new.is_disjoint(&hinted), "no hint twice");
                    hinted.extend(new);
                    let missing: BTreeSet<u16> = members.difference(&acked).copied().collect();
                    prop_assert_eq!(&hinted, &missing);
                    WriteAction::Wait
                }
            };
            replied += u32::from(action == WriteAction::Reply);
            gave_up += u32::from(action == WriteAction::GiveUp);
            let set = |numbers: &BTreeSet<u16>| requirement.set_of(numbers.iter().copied().map(node));
            prop_assert_eq!(write.status(), requirement.status(set(&acked), set(&failed)));
        }
        prop_assert!(replied + gave_up <= 1, "one answer");
        prop_assert!(replied == 0 || write.status() == QuorumStatus::Met);
    }
}

#[test]
fn each_acknowledgement_is_counted_in_its_own_epoch() {
    let (old, new) = (list_members(&[1, 2, 3]), list_members(&[2, 3, 4]));
    let quorum = |placements| QuorumRequirement::new(ConsistencyLevel::Quorum, lists(placements, None));
    let mut write = WriteQuorum::new(quorum(&old), NOW);
    assert_eq!(write.acknowledged(node(2), NOW), WriteAction::Wait);
    write.restart(quorum(&new), Epoch(8));
    assert_eq!(write.acknowledged(node(3), Epoch(8)), WriteAction::Wait, "one of each epoch are not two");
    assert_eq!(write.acknowledged(node(2), NOW), WriteAction::Wait, "nor is what was late in the old one");
    assert_eq!(write.take_hint_targets(), nodes(&[2, 4]), "nobody knows what 2 kept of it");
    assert_eq!(write.acknowledged(node(2), Epoch(8)), WriteAction::DropHint(node(2)));
    assert_eq!(write.status(), QuorumStatus::Met);
}

#[test]
fn client_gets_one_reply_despite_late_responses() {
    let three = list_members(&[1, 2, 3]);
    let mut write = WriteQuorum::new(QuorumRequirement::new(ConsistencyLevel::Quorum, lists(&three, None)), NOW);
    write.acknowledged(node(1), NOW);
    assert_eq!(write.silent().collect::<Vec<_>>(), nodes(&[2, 3]));
    assert_eq!(write.failed(node(3)), WriteAction::Wait);
    assert_eq!(write.failed(node(2)), WriteAction::GiveUp);
    assert_eq!(write.timeout(3).to_string(), "write got 1 of 2 acknowledgements in 3 ms; it may still take effect");
    assert_eq!(write.acknowledged(node(3), NOW), WriteAction::Wait, "the client was answered");
    assert_eq!((write.status(), write.take_hint_targets()), (QuorumStatus::Met, nodes(&[2])));
}

fn digest(record: &crate::causality::Record) -> CellDigest {
    CellDigest::from_record(&record.view(), Time::ZERO, Time::ZERO)
}

#[test]
fn query_joins_the_contexts_of_a_majority() {
    let three = list_members(&[1, 2, 3]);
    let requirement = QuorumRequirement::new(ConsistencyLevel::Quorum, lists(&three, None));
    let mut query = QueryQuorum::new(requirement, NOW, &nodes(&[2, 1, 3]));
    query.ask_for_versions();
    let ask = |number| QuorumRequest { node: node(number), form: ResponseForm::Digest };
    assert_eq!(query.begin(), QuorumAction::Ask(SmallVec::from([ask(1), ask(2)])));
    let (at_1, at_2) = (blind_set(&empty_record(), (1, 5)), blind_set(&empty_record(), (2, 7)));
    assert_eq!(query.on_digest(node(2), NOW, &digest(&at_2)), QuorumAction::Wait);
    assert_eq!(query.on_digest(node(2), NOW, &digest(&at_2)), QuorumAction::Wait, "once");
    assert_eq!(query.on_digest(node(9), NOW, &digest(&at_1)), QuorumAction::Wait, "a stranger");
    assert_eq!(query.on_digest(node(1), Epoch(6), &digest(&at_1)), QuorumAction::Wait, "another epoch");
    assert_eq!(query.failed(node(3)), QuorumAction::Wait);
    assert_eq!(query.failed(node(2)), QuorumAction::Wait, "it has answered");
    let mut lost = query.clone();
    assert_eq!(lost.failed(node(1)), QuorumAction::GiveUp);
    assert_eq!(lost.timeout(9).to_string(), "write got 1 of 2 contexts in 9 ms; it was not executed");
    assert_eq!(query.on_digest(node(1), NOW, &digest(&at_1)), QuorumAction::Done(SmallVec::new()));
    let contexts = query.result();
    assert_eq!((contexts.context.len(), contexts.merged.live.len(), contexts.is_already_deleted), (2, 2, false));
    let next = set(&at_1, contexts.context, (1, 8));
    assert!(next.view().covers(crate::quorum::tests::dot(2, 7)));
}

/// `old` after a DEL in a replicated cluster.
fn with_delete_marker(old: &crate::causality::Record, (actor, time): (u64, u64)) -> crate::causality::Record {
    let marker = crate::causality::Version::delete_marker(crate::quorum::tests::dot(actor, time));
    let deleted = crate::causality::overwrite(&old.view(), &Context::new(), Time::ZERO, marker);
    deleted.expect("few actors").to_record()
}

#[test]
fn delete_sees_the_versions_live_after_merging() {
    let three = list_members(&[1, 2, 3]);
    let quorum = QuorumRequirement::new(ConsistencyLevel::Quorum, lists(&three, None));
    let value = blind_set(&empty_record(), (1, 5));
    let gone = crate::causality::delete(&value.view(), &Context::new(), Time::ZERO, crate::quorum::tests::dot(2, 6));
    let gone = gone.expect("few actors").to_record();
    let check = |answers: [&crate::causality::Record; 2], live: usize, is_already_deleted: bool| {
        let mut query = QueryQuorum::new(quorum.clone(), NOW, &nodes(&[1, 2]));
        query.ask_for_versions();
        query.on_digest(node(1), NOW, &digest(answers[0]));
        assert_eq!(query.on_digest(node(2), NOW, &digest(answers[1])), QuorumAction::Done(SmallVec::new()));
        let contexts = query.result();
        assert_eq!((contexts.merged.live.len(), contexts.is_already_deleted), (live, is_already_deleted));
    };
    // A delete that only some replicas have may be missed by the next quorum.
    check([&value, &gone], 0, false);
    check([&gone, &empty_record()], 0, false);
    check([&value, &value], 1, false);
    check([&gone, &gone], 0, true);
    // With several replicas, a delete leaves a delete marker.
    let marked = with_delete_marker(&value, (2, 6));
    check([&value, &marked], 1, false);
    check([&marked, &empty_record()], 1, false);
    check([&marked, &marked], 1, true);
    check([&empty_record(), &empty_record()], 0, true);
}
