//! Tests of quorum reads against replicas with random histories that respond in any order, fail, or ignore write-backs.

use annulus_base::types::{Epoch, NodeNumber};
use proptest::collection::vec;
use proptest::prelude::{
    Just, ProptestConfig, Strategy, TestCaseError, prop_assert, prop_assert_eq, prop_oneof, proptest,
};
use smallvec::SmallVec;

use crate::causality::{Context, Record, RecordDraft, Time};
use crate::quorum::tests::{blind_set, empty_record, list_members, lists, live, merged, node, nodes, set};
use crate::quorum::{
    CellDigest, ConsistencyLevel, QuorumAction, QuorumRequest, QuorumRequirement, QuorumStatus, ReadQuorum,
    RecordResponse, ResponseForm,
};

const NOW: Epoch = Epoch(3);

/// The replicas of a partition, with their records and the messages in flight.
struct Replicas {
    records: Vec<Record>,
    asks: Vec<QuorumRequest>,
    writes: Vec<NodeNumber>,
    done: Option<Vec<NodeNumber>>,
    gave_up: bool,
}

impl Replicas {
    fn new(records: Vec<Record>) -> Self {
        Replicas { records, asks: Vec::new(), writes: Vec::new(), done: None, gave_up: false }
    }

    fn apply(&mut self, action: QuorumAction) {
        match action {
            QuorumAction::Wait => {}
            QuorumAction::Ask(asks) => self.asks.extend(asks),
            QuorumAction::WriteBack(to) => self.writes.extend(to),
            QuorumAction::Done(behind) if self.done.is_none() => self.done = Some(behind.into_vec()),
            QuorumAction::Done(_) => {}
            QuorumAction::GiveUp => self.gave_up = true,
            QuorumAction::Fail(error) => panic!("{error}"),
        }
    }

    fn record(&mut self, at: NodeNumber) -> &mut Record {
        &mut self.records[usize::from(at.0) - 1]
    }

    fn answer(&mut self, read: &mut ReadQuorum, ask: QuorumRequest) {
        let hlc = Time(u64::from(ask.node.0));
        let record = self.record(ask.node).clone();
        let action = match ask.form {
            ResponseForm::Digest | ResponseForm::Context => {
                read.on_digest(ask.node, NOW, CellDigest::from_record(&record.view(), Time::ZERO, hlc))
            }
            ResponseForm::Record => read.on_record(ask.node, NOW, RecordResponse { record, floor: Time::ZERO, hlc }),
        };
        self.apply(action);
    }

    fn store(&mut self, read: &mut ReadQuorum, to: NodeNumber) {
        let merging = read.merged().expect("what is written was merged").clone();
        let record = self.record(to);
        *record = merged(record, &merging);
        let action = read.on_stored(to, NOW);
        self.apply(action);
    }

    /// Delivers all pending messages until the read ends.
    fn run(&mut self, read: &mut ReadQuorum) {
        while self.done.is_none() && !self.gave_up {
            if let Some(to) = self.writes.pop() {
                self.store(read, to);
            } else if !self.asks.is_empty() {
                let ask = self.asks.remove(0);
                self.answer(read, ask);
            } else {
                return;
            }
        }
    }
}

/// A write at one member that covers that member's record and reaches some of the others.
#[derive(Clone, Debug)]
struct PartialWrite {
    at: usize,
    reaches: Vec<bool>,
}

fn history() -> impl Strategy<Value = Vec<PartialWrite>> {
    vec((0..5_usize, vec(proptest::bool::ANY, 5)).prop_map(|(at, reaches)| PartialWrite { at, reaches }), 0..6)
}

fn play(history: &[PartialWrite]) -> Vec<Record> {
    let mut records = vec![empty_record(); 5];
    for (time, PartialWrite { at, reaches }) in history.iter().enumerate() {
        let written = blind_set(&records[*at], (*at as u64 + 1, time as u64 + 10));
        for (index, record) in records.iter_mut().enumerate() {
            if index == *at || reaches[index] {
                *record = merged(record, &written);
            }
        }
    }
    records
}

/// The next event. The number selects the pending message it applies to.
#[derive(Clone, Copy, Debug)]
enum Event {
    Answer(usize),
    Store(usize),
    Lose(usize),
    Ignore(usize),
    Hedge(usize),
    Stray(usize),
}

fn event() -> impl Strategy<Value = Event> {
    let any = 0..8_usize;
    prop_oneof![
        6 => any.clone().prop_map(Event::Answer),
        6 => any.clone().prop_map(Event::Store),
        1 => any.clone().prop_map(Event::Lose),
        1 => any.clone().prop_map(Event::Ignore),
        1 => any.clone().prop_map(Event::Hedge),
        1 => any.prop_map(Event::Stray),
    ]
}

fn apply_event(replicas: &mut Replicas, read: &mut ReadQuorum, event: Event) {
    let pick = |count: usize, at: usize| (count > 0).then(|| at % count);
    match event {
        Event::Answer(at) => {
            if let Some(index) = pick(replicas.asks.len(), at) {
                let ask = replicas.asks.remove(index);
                replicas.answer(read, ask);
            }
        }
        Event::Store(at) => {
            if let Some(index) = pick(replicas.writes.len(), at) {
                let to = replicas.writes.remove(index);
                replicas.store(read, to);
            }
        }
        Event::Lose(at) => {
            if let Some(index) = pick(replicas.asks.len(), at) {
                let ask = replicas.asks.remove(index);
                replicas.apply(read.failed(ask.node));
            }
        }
        Event::Ignore(at) => {
            if let Some(index) = pick(replicas.writes.len(), at) {
                let to = replicas.writes.remove(index);
                replicas.apply(read.failed(to));
            }
        }
        Event::Hedge(at) => replicas.apply(read.hedge(node(at as u16 + 1))),
        // A duplicate, a message from another epoch, and one from a non-member.
        Event::Stray(at) => {
            let from = node(at as u16 + 1);
            replicas.apply(read.on_stored(from, Epoch(2)));
            replicas.apply(read.on_digest(from, Epoch(4), CellDigest::default()));
            replicas.apply(read.failed(node(99)));
        }
    }
}

fn check(
    replicas: &Replicas,
    read: &ReadQuorum,
    start: &[Record],
    requirement: &QuorumRequirement,
) -> Result<(), TestCaseError> {
    if replicas.done.is_none() {
        return Ok(());
    }
    let answer = read.merged().expect("a read that is done has an answer");
    let holds = |record: &Record| merged(record, answer).as_bytes() == record.as_bytes();
    let holders = (1..=5).map(node).filter(|at| holds(&replicas.records[usize::from(at.0) - 1]));
    let none = requirement.set_of([]);
    prop_assert_eq!(requirement.status(requirement.set_of(holders), none), QuorumStatus::Met, "not held by enough");
    // The result includes everything that a majority of each list stored at the start.
    for (at, record) in start.iter().enumerate() {
        let others = start.iter().enumerate().filter(|(_, other)| merged(other, record).as_bytes() == other.as_bytes());
        let held = requirement.set_of(others.map(|(index, _)| node(index as u16 + 1)));
        if requirement.status(held, none) == QuorumStatus::Met {
            prop_assert!(merged(answer, record).as_bytes() == answer.as_bytes(), "{at} had what a majority held");
        }
    }
    Ok(())
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(600))]

    #[cfg(feature = "slow-tests")]
    #[test]
    fn what_a_read_answers_is_held_by_enough_and_has_what_was_acknowledged(
        history in history(),
        moves in proptest::bool::ANY,
        order in Just(nodes(&[1, 2, 3, 4, 5])).prop_shuffle(),
        events in vec(event(), 0..40),
    ) {
        let (now, next) = (list_members(&[1, 2, 3]), list_members(&[2, 4, 5]));
        let requirement = QuorumRequirement::new(ConsistencyLevel::Quorum, lists(&now, moves.then_some(&next)));
        let start = play(&history);
        let mut replicas = Replicas::new(start.clone());
        let mut read = ReadQuorum::new(requirement.clone(), NOW, &order);
        replicas.apply(read.begin());
        for happening in events {
            if replicas.gave_up {
                break;
            }
            apply_event(&mut replicas, &mut read, happening);
            check(&replicas, &read, &start, &requirement)?;
        }
        let failed_before = replicas.gave_up;
        replicas.run(&mut read);
        check(&replicas, &read, &start, &requirement)?;
        prop_assert!(failed_before || replicas.gave_up || replicas.done.is_some(), "it neither waits for anything nor ends");
    }

    #[test]
    fn without_failures_every_read_ends_and_says_the_merge_of_all_it_asked(
        history in history(),
        level in (0..ConsistencyLevel::NAMED.len()).prop_map(|index| ConsistencyLevel::NAMED[index]),
        order in Just(nodes(&[1, 2, 3])).prop_shuffle(),
    ) {
        let now = list_members(&[1, 2, 3]);
        let requirement = QuorumRequirement::new(level, lists(&now, None));
        let mut replicas = Replicas::new(play(&history));
        let mut read = ReadQuorum::new(requirement.clone(), NOW, &order);
        let first = read.begin();
        let QuorumAction::Ask(asks) = &first else { panic!("{first:?}") };
        let together = asks.iter().fold(empty_record(), |all, ask| merged(&all, replicas.record(ask.node)));
        prop_assert_eq!((asks[0].form, asks.iter().filter(|ask| ask.form == ResponseForm::Record).count()), (ResponseForm::Record, 1));
        replicas.apply(first);
        replicas.run(&mut read);
        prop_assert!(replicas.done.is_some());
        let answer = read.merged().expect("an answer");
        prop_assert_eq!(live(answer), live(&together));
        prop_assert_eq!(merged(answer, &together), together);
    }
}

fn start(records: Vec<Record>, level: ConsistencyLevel) -> (Replicas, ReadQuorum) {
    let three = list_members(&[1, 2, 3]);
    let requirement = QuorumRequirement::new(level, lists(&three, None));
    let mut read = ReadQuorum::new(requirement, NOW, &nodes(&[1, 2, 3]));
    let mut replicas = Replicas::new(records);
    let first = read.begin();
    replicas.apply(first);
    (replicas, read)
}

#[test]
fn outline_is_the_result_only_of_equal_responses_to_a_read_that_needs_no_value() {
    let old = blind_set(&empty_record(), (1, 5));
    let new = blind_set(&old, (1, 6));
    let mut outline = RecordDraft::from_record(&new.view());
    outline.replace_payload(new.view().greatest().expect("a value").dot, b"outline");
    let outline = outline.to_record();
    for (needs_value, second, expected) in [(false, &new, &outline), (true, &new, &new), (false, &old, &new)] {
        let (mut replicas, mut read) = start(vec![new.clone(), second.clone(), old.clone()], ConsistencyLevel::Quorum);
        if !needs_value {
            read.accept_outline();
        }
        let first = replicas.asks.remove(0);
        let response = RecordResponse { record: outline.clone(), floor: Time::ZERO, hlc: Time::ZERO };
        replicas.apply(read.on_outline(first.node, NOW, response));
        replicas.run(&mut read);
        assert_eq!((read.merged(), &replicas.records[1]), (Some(expected), &new));
        let late = read.on_digest(node(3), NOW, CellDigest::from_record(&old.view(), Time::ZERO, Time::ZERO));
        assert_eq!(matches!(late, QuorumAction::Done(_)), *expected == new, "only a whole record repairs");
    }
}

#[test]
fn matching_responses_finish_in_one_round() {
    let record = blind_set(&empty_record(), (1, 5));
    let (mut replicas, mut read) =
        start(vec![record.clone(), record.clone(), empty_record()], ConsistencyLevel::Quorum);
    assert_eq!(replicas.asks.len(), 2);
    replicas.run(&mut read);
    assert_eq!((replicas.done.as_deref(), replicas.writes.len()), (Some(&[][..]), 0));
    assert_eq!((read.merged(), read.expiry_time(Time(1))), (Some(&record), Time(2)), "the greatest of the clocks");
}

#[test]
fn only_the_dominating_record_is_fetched() {
    let old = blind_set(&empty_record(), (1, 5));
    let new = blind_set(&old, (2, 9));
    let (mut replicas, mut read) = start(vec![old, new.clone(), empty_record()], ConsistencyLevel::Quorum);
    let ask = replicas.asks.remove(0);
    replicas.answer(&mut read, ask);
    let ask = replicas.asks.remove(0);
    replicas.answer(&mut read, ask);
    assert_eq!(replicas.asks, [QuorumRequest { node: node(2), form: ResponseForm::Record }]);
    let ask = replicas.asks.remove(0);
    replicas.answer(&mut read, ask);
    assert_eq!((replicas.writes.clone(), read.merged()), (nodes(&[1]), Some(&new)));
    assert_eq!(read.timeout(7).to_string(), "read repair reached 1 of 2 replicas in 7 ms");
    replicas.run(&mut read);
    assert!(replicas.done.is_some());
}

#[test]
fn ignored_write_back_goes_to_another_member() {
    let (one, other) = (blind_set(&empty_record(), (1, 5)), blind_set(&empty_record(), (2, 6)));
    let (mut replicas, mut read) = start(vec![one, other, empty_record()], ConsistencyLevel::Quorum);
    while replicas.writes.is_empty() {
        let ask = replicas.asks.remove(0);
        replicas.answer(&mut read, ask);
    }
    assert_eq!(std::mem::take(&mut replicas.writes), nodes(&[1, 2]), "neither has both siblings");
    replicas.apply(read.on_stored(node(1), NOW));
    assert_eq!(replicas.done, None);
    replicas.apply(read.failed(node(2)));
    assert_eq!((replicas.writes.clone(), replicas.done.clone()), (nodes(&[3]), None));
    let mut lost = read.clone();
    assert_eq!(lost.failed(node(3)), QuorumAction::GiveUp);
    replicas.apply(read.on_stored(node(3), NOW));
    assert_eq!(replicas.done, Some(vec![]));
}

#[test]
fn member_that_fails_twice_is_replaced() {
    let old = blind_set(&empty_record(), (1, 5));
    let new = blind_set(&old, (2, 9));
    let three = list_members(&[1, 2, 3]);
    let requirement = QuorumRequirement::new(ConsistencyLevel::Quorum, lists(&three, None));
    let mut read = ReadQuorum::new(requirement, NOW, &nodes(&[1, 2, 3]));
    let mut replicas = Replicas::new(vec![old, new.clone(), new.clone()]);
    let _ = read.begin();
    replicas.answer(&mut read, QuorumRequest { node: node(1), form: ResponseForm::Record });
    replicas.apply(read.failed(node(2)));
    replicas.answer(&mut read, QuorumRequest { node: node(2), form: ResponseForm::Digest });
    assert_eq!(replicas.asks.pop(), Some(QuorumRequest { node: node(2), form: ResponseForm::Record }));
    replicas.apply(read.failed(node(2)));
    replicas.run(&mut read);
    assert_eq!((replicas.done.is_some(), read.merged()), (true, Some(&new)));
}

#[test]
fn slow_member_is_hedged_and_later_repaired() {
    let record = blind_set(&empty_record(), (1, 5));
    let (mut replicas, mut read) =
        start(vec![empty_record(), record.clone(), record.clone()], ConsistencyLevel::Quorum);
    let ask = replicas.asks.remove(1);
    replicas.answer(&mut read, ask);
    assert_eq!(
        read.hedge(node(1)),
        QuorumAction::Ask(SmallVec::from([QuorumRequest { node: node(3), form: ResponseForm::Digest }]))
    );
    assert_eq!(read.hedge(node(1)), QuorumAction::Wait, "nobody is left");
    replicas.answer(&mut read, QuorumRequest { node: node(3), form: ResponseForm::Digest });
    assert_eq!(
        replicas.asks,
        [
            QuorumRequest { node: node(1), form: ResponseForm::Record },
            QuorumRequest { node: node(2), form: ResponseForm::Record }
        ]
    );
    let mut other = read.clone();
    let matching = QuorumRequest { node: node(3), form: ResponseForm::Record };
    assert_eq!(other.hedge(node(2)), QuorumAction::Ask(SmallVec::from([matching])), "it has said the same");
    replicas.answer(&mut read, QuorumRequest { node: node(2), form: ResponseForm::Record });
    assert_eq!((replicas.done.as_deref(), read.merged()), (Some(&[][..]), Some(&record)));
    let late = RecordResponse { record: empty_record(), floor: Time::ZERO, hlc: Time(1) };
    assert_eq!(
        read.on_record(node(1), NOW, late),
        QuorumAction::Done(SmallVec::from([node(1)])),
        "it lacks what was read"
    );
}

#[test]
fn late_response_replaces_a_member_whose_record_is_overdue() {
    let old = blind_set(&empty_record(), (1, 5));
    let new = blind_set(&old, (2, 9));
    for is_hedged_first in [false, true] {
        let (mut replicas, mut read) = start(vec![old.clone(), new.clone(), new.clone()], ConsistencyLevel::Quorum);
        replicas.answer(&mut read, QuorumRequest { node: node(1), form: ResponseForm::Record });
        replicas.apply(read.hedge(node(2)));
        replicas.answer(&mut read, QuorumRequest { node: node(2), form: ResponseForm::Digest });
        assert_eq!(replicas.asks.pop(), Some(QuorumRequest { node: node(2), form: ResponseForm::Record }));
        replicas.asks = vec![QuorumRequest { node: node(3), form: ResponseForm::Digest }];
        if !is_hedged_first {
            replicas.run(&mut read);
        }
        replicas.apply(read.hedge(node(2)));
        replicas.run(&mut read);
        assert_eq!((replicas.done.is_some(), read.merged()), (true, Some(&new)));
    }
}

#[test]
fn member_that_hangs_mid_read_is_hedged() {
    let old = blind_set(&empty_record(), (1, 5));
    let new = blind_set(&old, (2, 9));
    let (mut replicas, mut read) = start(vec![old.clone(), new.clone(), new.clone()], ConsistencyLevel::Quorum);
    for _ in 0..2 {
        let ask = replicas.asks.remove(0);
        replicas.answer(&mut read, ask);
    }
    assert_eq!(
        replicas.asks,
        [QuorumRequest { node: node(2), form: ResponseForm::Record }],
        "what it has is not known yet"
    );
    assert_eq!(
        read.hedge(node(2)),
        QuorumAction::Ask(SmallVec::from([QuorumRequest { node: node(3), form: ResponseForm::Digest }]))
    );
    replicas.asks = vec![
        QuorumRequest { node: node(3), form: ResponseForm::Digest },
        QuorumRequest { node: node(3), form: ResponseForm::Record },
    ];
    replicas.run(&mut read);
    assert_eq!((replicas.done.is_some(), read.merged()), (true, Some(&new)));
    let (mut replicas, mut read) =
        start(vec![old.clone(), blind_set(&empty_record(), (2, 6)), old], ConsistencyLevel::Quorum);
    while replicas.writes.is_empty() {
        let ask = replicas.asks.remove(0);
        replicas.answer(&mut read, ask);
    }
    assert_eq!(read.hedge(node(2)), QuorumAction::WriteBack(SmallVec::from([node(3)])), "neither has both siblings");
    assert_eq!(read.hedge(node(2)), QuorumAction::Wait, "nobody is left");
}

#[test]
fn digests_are_compared_above_the_greater_floor() {
    let old = blind_set(&empty_record(), (1, 5));
    let kept = set(&old, &Context::new(), (2, 9));
    // One replica has purged the entry of actor 1, the other has not yet.
    let full = CellDigest::from_record(&kept.view(), Time::ZERO, Time::ZERO);
    let cut = CellDigest::from_record(&kept.view(), Time(6), Time::ZERO);
    assert!(full != cut && full.matches(&cut) && cut.matches(&full) && cut.includes(&full));
    let older = CellDigest::from_record(&old.view(), Time::ZERO, Time::ZERO);
    assert!(full.includes(&older) && !older.includes(&full) && !older.matches(&full));
}
