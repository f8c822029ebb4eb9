//! Test helpers that build records, and property tests. `record(&[(actor, covered)], &[(actor, time)])` takes the
//! context, then the live versions.

use crate::causality::{Actor, Context, Dot, Record, RecordDraft, RecordView, Time, Version};

pub(super) fn dot(actor: u64, time: u64) -> Dot {
    Dot::new(Actor::from_bits(actor), Time(time))
}

pub(super) fn context_of(entries: &[(u64, u64)]) -> Context {
    let mut context = Context::new();
    for &(actor, time) in entries {
        context.insert(dot(actor, time)).expect("few actors");
    }
    context
}

/// Builds a record with these context entries and live versions. Each payload is derived from its version's dot.
pub(super) fn record(entries: &[(u64, u64)], live: &[(u64, u64)]) -> Record {
    let payloads: Vec<_> = live.iter().map(|(actor, time)| format!("v@{actor}:{time}")).collect();
    let version =
        |(&(actor, time), payload)| Version { dot: dot(actor, time), payload, expiry: None, ..Version::default() };
    let versions = live.iter().zip(payloads.iter().map(String::as_bytes)).map(version).collect();
    let record =
        RecordDraft { context: context_of(entries), versions, ..RecordDraft::from_record(&RecordView::default()) }
            .to_record();
    assert!(RecordView::decode(record.as_bytes()).is_ok(), "a record that cannot be: {entries:?} {live:?}");
    record
}

/// Checks a draft's context and live dots, and that its encoding decodes to the same.
pub(super) fn check_record(draft: &RecordDraft<'_>, entries: &[(u64, u64)], live: &[(u64, u64)]) {
    let dots = |pairs: &[(u64, u64)]| pairs.iter().map(|&(actor, time)| dot(actor, time)).collect::<Vec<_>>();
    assert_eq!(draft.context().iter().collect::<Vec<_>>(), dots(entries), "context");
    assert_eq!(draft.versions().iter().map(|version| version.dot).collect::<Vec<_>>(), dots(live), "live");
    let record = draft.to_record();
    assert_eq!(record.as_bytes().len(), draft.encoded_len(), "the length is known before");
    let view = record.view();
    assert!(view.entries().eq(draft.context().iter()), "bytes say the same context");
    assert!(view.versions().eq(draft.versions().iter().copied()), "bytes say the same versions");
}

mod properties {
    //! Random histories of one cell on three replicas, checked against a model that tracks the full set of writes
    //! behind each record. A record's compact context must cover exactly that set.

    use std::collections::BTreeSet;

    use annulus_base::types::{Incarnation, NodeNumber};
    use proptest::collection::vec;
    use proptest::prelude::{Just, ProptestConfig, Strategy, prop_assert, prop_assert_eq, prop_oneof, proptest};

    use crate::causality::{
        Actor, Context, Dot, DraftError, Hlc, PurgeBounds, Record, RecordDraft, RecordView, Time, Version, delete,
        merge, overwrite, remove_covered, replace_covered,
    };

    const REPLICAS: usize = 3;
    const OPEN: PurgeBounds = PurgeBounds { fence: Time::ZERO, floor: Time::ZERO };

    #[derive(Clone, Copy, Debug)]
    enum EventKind {
        Set,
        /// A replicated delete, which writes a delete marker.
        Delete,
        /// A delete without a marker, as on a standalone node or an older release.
        StandaloneDelete,
        SetCovered,
        DeleteCovered,
        Merge,
        Restart,
    }

    /// An event at replica `at`. The record of replica `from` supplies the context read, the token or the other side of
    /// a merge.
    #[derive(Clone, Copy, Debug)]
    struct Event {
        kind: EventKind,
        at: usize,
        from: usize,
    }

    struct Write {
        dot: Dot,
        has_version: bool,
        superseded: BTreeSet<usize>,
    }

    struct Replica {
        record: Record,
        hlc: Hlc,
        incarnation: u64,
        known: BTreeSet<usize>,
    }

    /// The replicas and the history of all writes.
    struct World {
        replicas: Vec<Replica>,
        writes: Vec<Write>,
        now_ms: u64,
        bounds: PurgeBounds,
    }

    fn events() -> impl Strategy<Value = Vec<Event>> {
        let kind = prop_oneof![
            3 => Just(EventKind::Set), 2 => Just(EventKind::Delete), 1 => Just(EventKind::StandaloneDelete), 3 => Just(EventKind::SetCovered),
            2 => Just(EventKind::DeleteCovered),
            4 => Just(EventKind::Merge), 1 => Just(EventKind::Restart),
        ];
        vec((kind, 0..REPLICAS, 0..REPLICAS).prop_map(|(kind, at, from)| Event { kind, at, from }), 1..24)
    }

    impl World {
        fn new() -> Self {
            let empty = || RecordDraft::from_record(&RecordView::default()).to_record();
            let replica =
                |_| Replica { record: empty(), hlc: Hlc::new(Time::ZERO), incarnation: 1, known: BTreeSet::new() };
            World { replicas: (0..REPLICAS).map(replica).collect(), writes: vec![], now_ms: 100, bounds: OPEN }
        }

        fn run(&mut self, events: &[Event]) {
            for &event in events {
                self.now_ms += 1;
                match event.kind {
                    EventKind::Merge => self.merge(event),
                    EventKind::Restart => self.replicas[event.at].incarnation += 1,
                    _ => self.write(event),
                }
            }
        }

        fn merge(&mut self, Event { at, from, .. }: Event) {
            let (mine, theirs) = (self.replicas[at].record.view(), self.replicas[from].record.view());
            let merged = merge(&mine, &theirs, self.bounds).expect("few actors").plan.to_record();
            let known = self.replicas[from].known.clone();
            self.replicas[at].record = merged;
            self.replicas[at].known.extend(known);
        }

        fn write(&mut self, Event { kind, at, from }: Event) {
            let floor = self.bounds.floor;
            let mut covered = self.replicas[from].record.view().context();
            let is_plain = matches!(kind, EventKind::Set | EventKind::Delete | EventKind::StandaloneDelete);
            if is_plain {
                covered.retain(|entry| entry.time > floor);
            }
            let known = self.replicas[from].known.clone();
            let replica = &mut self.replicas[at];
            let old = replica.record.view();
            // Skewed clocks: replica 0 lags, and replica 2 runs ahead.
            let after = old.newest_time().max(covered.newest_time()).max(floor);
            let time = replica.hlc.next(self.now_ms + 20 * at as u64, after);
            let actor = Actor::new(NodeNumber(at as u16 + 1), Incarnation(replica.incarnation));
            let dot = Dot::new(actor, time);
            let value = Version { dot, payload: b"payload", expiry: None, ..Version::default() };
            let version = if matches!(kind, EventKind::Delete) { Version::delete_marker(dot) } else { value };
            let written = match write(kind, &old, &covered, (floor, version)) {
                Err(DraftError::Siblings { .. }) => return,
                draft => {
                    let mut draft = draft.expect("few actors");
                    draft.mark_prunable(&old);
                    draft.to_record()
                }
            };
            let mut superseded = known.clone();
            if is_plain {
                superseded.extend(replica.known.iter().copied());
            }
            replica.record = written;
            replica.known.extend(known);
            replica.known.insert(self.writes.len());
            let has_version = matches!(kind, EventKind::Set | EventKind::Delete | EventKind::SetCovered);
            self.writes.push(Write { dot, has_version, superseded });
        }

        /// Returns the live dots of replica `at` according to the model.
        fn live(&self, at: usize) -> Vec<Dot> {
            let known = &self.replicas[at].known;
            let gone: BTreeSet<_> = known.iter().flat_map(|&write| &self.writes[write].superseded).collect();
            let live = known.iter().filter(|&write| !gone.contains(write) && self.writes[*write].has_version);
            let mut live: Vec<_> = live.map(|&write| self.writes[write].dot).collect();
            live.sort_unstable();
            live
        }

        /// Returns the dot of the version that GET sees.
        fn visible(&self, at: usize) -> Option<Dot> {
            self.replicas[at].record.view().winner(0).map(|version| version.dot)
        }

        fn live_in_record(&self, at: usize) -> Vec<Dot> {
            self.replicas[at].record.view().versions().map(|version| version.dot).collect()
        }

        /// Returns the context entries above the floor, which are the ones that a record hash covers.
        fn above(&self, at: usize, floor: Time) -> Vec<Dot> {
            self.replicas[at].record.view().entries().filter(|entry| entry.time > floor).collect()
        }
    }

    fn write<'a>(
        kind: EventKind,
        old: &RecordView<'a>,
        covered: &Context,
        (floor, version): (Time, Version<'a>),
    ) -> Result<RecordDraft<'a>, DraftError> {
        match kind {
            EventKind::Set | EventKind::Delete => overwrite(old, covered, floor, version),
            EventKind::StandaloneDelete => delete(old, covered, floor, version.dot),
            EventKind::SetCovered => replace_covered(old, covered, floor, version),
            _ => remove_covered(old, covered, floor, version.dot),
        }
    }

    fn merged(left: &Record, right: &Record) -> Record {
        merge(&left.view(), &right.view(), OPEN).expect("few actors").plan.to_record()
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(400))]

        #[test]
        fn a_context_covers_exactly_what_went_into_the_record(events in events()) {
            let mut world = World::new();
            for event in events {
                world.run(&[event]);
                for at in 0..REPLICAS {
                    prop_assert_eq!(world.live_in_record(at), world.live(at), "live versions of replica {}", at);
                    let replica = &world.replicas[at];
                    for (index, write) in world.writes.iter().enumerate() {
                        let covered = replica.record.view().covers(write.dot);
                        prop_assert_eq!(covered, replica.known.contains(&index), "I1: {} at replica {}", write.dot, at);
                    }
                }
            }
        }

        #[test]
        fn merging_commutes_associates_and_repeats_without_effect(events in events()) {
            let mut world = World::new();
            world.run(&events);
            let [a, b, c] = [0, 1, 2].map(|at| world.replicas[at].record.clone());
            prop_assert_eq!(merged(&a, &b), merged(&b, &a));
            prop_assert_eq!(merged(&merged(&a, &b), &c), merged(&a, &merged(&b, &c)));
            prop_assert_eq!(merged(&a, &a), a.clone());
            let both = merged(&a, &b);
            prop_assert_eq!(merged(&both, &a), both.clone());
            let draft = merge(&a.view(), &b.view(), OPEN).expect("few actors").plan;
            // A difference in the prunable entries does not require an update.
            let says = |record: &Record| format!("{:?} {:?}", record.view().context(), record.view().versions().collect::<Vec<_>>());
            prop_assert_eq!(draft.adds_to(&a.view()), says(&both) != says(&a));
        }

        #[test]
        fn cutting_contexts_never_shows(before in events(), after in events()) {
            let [mut whole, mut cut] = [World::new(), World::new()];
            for world in [&mut whole, &mut cut] {
                world.run(&before);
                // The precondition for declaring a floor: every member has all writes up to it.
                for _ in 0..2 {
                    for (at, from) in [(0, 1), (1, 2), (2, 0), (0, 1)] {
                        world.merge(Event { kind: EventKind::Merge, at, from });
                    }
                }
                let floor = world.replicas[0].record.view().newest_time();
                prop_assert!(world.replicas.iter().all(|replica| replica.record == world.replicas[0].record));
                world.replicas.iter().for_each(|replica| replica.hlc.raise_floor(floor));
            }
            let floor = cut.replicas[0].record.view().newest_time();
            cut.bounds = PurgeBounds { fence: floor, floor };
            for event in after {
                whole.run(&[event]);
                cut.run(&[event]);
                for at in 0..REPLICAS {
                    prop_assert_eq!(cut.visible(at), whole.visible(at), "shown by replica {}", at);
                    prop_assert_eq!(cut.above(at, floor), whole.above(at, floor), "seen at replica {}", at);
                }
            }
        }
    }
}

#[test]
fn record_of_a_chunked_string_matches_the_golden_file() {
    let golden = include_str!("../../../tests/data/chunked-string-1.txt");
    let hex = golden.lines().find_map(|line| line.strip_prefix("record ")).unwrap();
    let stored = Vec::from_iter((0..hex.len()).step_by(2).map(|at| u8::from_str_radix(&hex[at..at + 2], 16).unwrap()));
    let record = RecordView::decode(&stored).unwrap();
    assert_eq!(record.greatest().unwrap().kind, annulus_base::types::ValueKind::ChunkedString);
    assert_eq!(RecordDraft::from_record(&record).to_record().into_bytes(), stored);
}
