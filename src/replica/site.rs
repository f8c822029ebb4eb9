//! One cell under operation: its engine key, its arc, and the steps that read and rewrite its record.
//!
//! Invariant: whatever a step finds out leaves through its result; a step that meets [`Applied::Cold`] or
//! [`Applied::Busy`] has changed nothing, not even the arena.

use std::sync::atomic::Ordering;

use crate::causality::{
    Context, Dot, Plan, PurgeBounds, RecordView, Time, Version, bury_covered, delete, has_kinds, overwrite, reap,
    replace_greatest, replace_winner, retime,
};
use crate::collection::{element_bytes, has_chunks, is_fleeting, seal};
use crate::quorum::{Digest, LiveDot};
use crate::replica::answer::{
    Start, are_long_siblings, copied, examined, fingerprint, fingerprint_of, found, found_string, is_elsewhere,
    measured, starting_from,
};
use crate::replica::apply::{Applied, Call};
use crate::replica::cells::Cells;
use crate::replica::elements::BESIDE_BYTES;
use crate::replica::elements::reference::put_written;
use crate::replica::fields::{has_to_be_swept, shortened};
use crate::replica::key::key_head;
use crate::replica::lead::Lead;
use crate::replica::member::{Replication, put_record};
use crate::replica::operation::{Answer, Current, Draft, Effect, Examine, Existed, Inputs, Outcome, Reach};
use crate::replica::{Failure, Moment, Replica, bucket_of};
use crate::storage::{self, Note, Read, Update, Verdict};
use crate::types::{ArcId, Database, Kind, Stamp};

/// One cell under operation.
pub(super) struct Site<'a, C> {
    replica: &'a Replica,
    cells: &'a mut C,
    key: &'a [u8],
    arc: ArcId,
    database: Database,
    now: Moment,
    replication: Option<Replication<'a>>,
    lead: Option<Lead<'a>>,
}

type Step = Result<Applied, Failure>;

impl<'a, C: Cells> Site<'a, C> {
    /// The cell of the engine key `key`.
    #[inline]
    pub(super) fn new(replica: &'a Replica, cells: &'a mut C, key: &'a [u8], now: Moment) -> Self {
        let (slot, database) = key_head(key).unwrap_or_default();
        let arc = replica.options.layout.arc_of(slot);
        Site { replica, cells, key, arc, database, now, replication: None, lead: None }
    }

    /// With what a write that goes to other replicas too needs.
    #[inline]
    pub(super) fn replicated(self, replication: Option<Replication<'a>>) -> Self {
        Site { replication, ..self }
    }

    /// By the right to compute from what is there.
    #[inline]
    pub(super) fn led(self, lead: Option<Lead<'a>>) -> Self {
        Site { lead, ..self }
    }

    /// Where the cell lies, and its key.
    pub(super) fn scene(&mut self) -> (&mut C, &'a [u8]) {
        (self.cells, self.key)
    }

    /// Puts together what others hold and what lies here, and writes it so that all take it unless a majority holds it.
    pub(super) fn join(&mut self) -> Step {
        self.alter(|_, _, _| Ok((Outcome::Absent, Verdict::Keep)))
    }

    /// Reads the winning string into the arena.
    #[inline]
    pub(super) fn read(&mut self, arena: &mut Vec<u8>) -> Step {
        let now = self.judged();
        self.examine_record(|record| found_string(record, now, arena))
    }

    /// Reads the winning value into the arena, whatever kind it is of.
    pub(super) fn read_any(&mut self, arena: &mut Vec<u8>) -> Step {
        let now = self.judged();
        self.examine_record(|record| {
            if is_elsewhere(record, now) {
                return Err(Failure::Long);
            }
            Ok(found(record, now, &mut |version| copied(version, arena)))
        })
    }

    /// Looks at the winning value without copying it.
    pub(super) fn look(&mut self) -> Step {
        let now = self.judged();
        self.see(|record| found(record, now, &mut measured))
    }

    /// Answers from the winning value.
    pub(super) fn examine(
        &mut self,
        (examine, kind): (Examine, (Option<Kind>, Reach)),
        inputs: &Inputs<'_>,
        arena: &mut Vec<u8>,
    ) -> Step {
        let (replica, arc, now) = (self.replica, self.arc, self.judged());
        self.examine_record(|record| {
            replica.await_fields(arc, record.versions());
            examined(record, now, (examine, kind, inputs), arena)
        })
    }

    /// The record's fingerprint.
    pub(super) fn fingerprint(&mut self) -> Step {
        let at_ms = self.at_ms();
        // Read before the record is: a flush in between shows at the next look.
        let flushed = self.replica.flush_time(self.database);
        self.see(|record| fingerprint(record, at_ms, flushed))
    }

    /// The moment at which this operation judges expiry.
    #[inline]
    fn judged(&self) -> Moment {
        self.replica.judged(self.now)
    }

    /// The same, in the time that expiries are kept in.
    #[inline]
    pub(super) fn at_ms(&self) -> u64 {
        self.judged().own_ms()
    }

    /// An expiry that was asked for, in the time that it is kept in.
    #[inline]
    pub(super) fn kept(&self, expiry: Option<u64>) -> Option<u64> {
        expiry.map(|expiry| self.now.course.own_at(expiry))
    }

    #[inline]
    pub(super) fn see(&mut self, mut look: impl FnMut(&RecordView<'_>) -> Outcome) -> Step {
        self.examine_record(|record| Ok(look(record)))
    }

    #[inline]
    fn examine_record(&mut self, mut look: impl FnMut(&RecordView<'_>) -> Result<Outcome, Failure>) -> Step {
        let flushed = self.replica.flush_time(self.database);
        let mut outcome = Ok(Outcome::Absent);
        let read =
            self.cells.read(self.key, &mut |bytes| outcome = view(bytes, flushed).and_then(|record| look(&record)))?;
        Ok(match read {
            Read::Done(position) => applied(outcome, position),
            Read::Cold => Applied::Cold,
        })
    }

    /// A plain SET.
    #[inline]
    pub(super) fn write(&mut self, kind: Kind, value: &[u8], expiry: Option<u64>) -> Step {
        let (at_ms, expiry) = (self.at_ms(), self.kept(expiry));
        let step = self.alter(|site, old, draft| {
            let verdict = site.store_version((kind, value, expiry), at_ms, old, draft)?;
            Ok((Outcome::Written, verdict))
        });
        if kind != Kind::String {
            self.replica.waiting.call(self.key, kind);
        }
        step
    }

    /// The same with a value of any kind.
    pub(super) fn store_kind(&mut self, kind: Kind, value: &[u8], expiry: Option<u64>) -> Step {
        if kind != Kind::Hash || !is_fleeting(value) {
            return self.write(kind, value, expiry);
        }
        let mut value = value.to_vec();
        let over = seal(&mut value, self.kept(expiry));
        self.write(kind, &value, over.map(|over| self.now.course.wall_at(over)))
    }

    /// A plain DEL.
    pub(super) fn delete(&mut self) -> Step {
        let at_ms = self.at_ms();
        self.alter(|site, old, draft| {
            let outcome = Outcome::Deleted(site.existed(old, at_ms));
            let verdict = site.store_tombstone(old, draft)?;
            Ok((outcome, verdict))
        })
    }

    /// A read-modify-write.
    pub(super) fn change(&mut self, call: Call<'_>, key_bytes: usize) -> Step {
        let now = self.judged();
        let (at_ms, course) = (now.own_ms(), now.course);
        let Call { change, params, operand, value, arena } = call;
        let mut written = Kind::String;
        let step = self.alter(|site, old, draft| {
            let site = &site.following();
            if old.is_list() && old.winner(at_ms).is_some_and(|winner| are_long_siblings(old, &winner, now)) {
                return Err(Failure::Long);
            }
            let start = starting_from(old, now, (params.kind, params.reach, params.numbers))?;
            let current = start.as_ref().map(Start::current);
            value.clear();
            let kept = arena.len();
            let inputs = Inputs::at(now, params.numbers, operand);
            let expiry = current.and_then(|current| current.expiry);
            let kind = params.kind.unwrap_or_default();
            let mut next = Draft { value: &mut *value, kind, expiry, answer: Answer::Nil, arena: &mut *arena };
            let effect = change(current, &inputs, &mut next);
            let (kind, answer, expiry) = (next.kind, next.answer, next.expiry.map(|expiry| course.own_at(expiry)));
            let was_made = start.as_ref().is_some_and(Start::was_made);
            let is_led = site.lead.is_some();
            let (effect, kind, expiry) = sealed((effect, kind, expiry), (current, was_made, is_led), value);
            let fits = site.fitting(start.as_ref(), (effect, kind), value, key_bytes);
            let effect = fits.inspect_err(|_| arena.truncate(kept))?;
            let effect = if current.is_none() && effect == Effect::Touch { Effect::Keep } else { effect };
            let is_emptied = current.is_some_and(|current| current.kind != Kind::String);
            let verdict = site.store_effect((effect, is_emptied), ((kind, value, expiry), at_ms), old, draft)?;
            if matches!(effect, Effect::Write | Effect::Replace) {
                written = kind;
            }
            Ok((Outcome::Changed(answer), verdict))
        });
        if written != Kind::String {
            self.replica.waiting.call(self.key, written);
        }
        step
    }

    /// Writes what a change has left of a long collection, or in its place; whether it has fewer elements then.
    pub(super) fn conclude(
        &mut self,
        (effect, is_less): (Effect, bool),
        (kind, value, expiry): (Kind, &[u8], Option<u64>),
        answer: Answer,
    ) -> Step {
        let (at_ms, mut value, expiry) = (self.at_ms(), value.to_vec(), self.kept(expiry));
        let (effect, kind, expiry) = sealed((effect, kind, expiry), (None, false, false), &mut value);
        if matches!(effect, Effect::Write | Effect::Replace) && !is_less {
            let beside = if has_chunks(kind, &value) { BESIDE_BYTES } else { 0 };
            self.replica.check_pair((self.key.len() + value.len()).saturating_sub(beside))?;
        }
        let step = self.alter(|site, old, draft| {
            let site = &site.following();
            let verdict = site.store_effect((effect, true), ((kind, &value, expiry), at_ms), old, draft)?;
            Ok((Outcome::Changed(answer), if is_less && verdict == Verdict::Put { Verdict::Relieve } else { verdict }))
        });
        if matches!(effect, Effect::Write | Effect::Replace) && kind != Kind::String {
            self.replica.waiting.call(self.key, kind);
        }
        step
    }

    /// Has a hash hold what is left of it without expired fields, or end if that is nothing. Each of several replicas does that by itself:
    /// it is the same version, and shows the same.
    pub(super) fn sweep(&mut self, (effect, value): (Effect, &[u8]), answer: Answer) -> Step {
        let at_ms = self.at_ms();
        self.alter(|site, old, draft| {
            let Some(winner) = old.winner(at_ms).filter(|_| effect != Effect::Keep) else {
                return Ok((Outcome::Changed(answer), Verdict::Keep));
            };
            // Of one that lies in several cells the version expires with the key.
            let mut value = value.to_vec();
            seal(&mut value, winner.expiry);
            let mut plan = Plan::unchanged(old);
            match effect {
                Effect::Remove => plan.bury(winner.dot),
                _ => plan.shorten(winner.dot, &value),
            }
            site.store(&plan, draft);
            Ok((Outcome::Changed(answer), Verdict::Put))
        })
    }

    /// Takes values out of the record, and fields out of hashes, that expired by `until_ms` or were flushed. That is refused as too
    /// long where fields lie in cells of their own: see [`Replica::sweep_fields`].
    pub(super) fn settle(&mut self, until_ms: u64) -> Step {
        self.alter(|site, old, draft| {
            let is_flushed = old.versions().count() < site.raw.versions().count();
            let shorter = shortened(old, until_ms);
            let mut plan = match reap(old, until_ms) {
                Some(plan) if site.replica.digs_graves() => plan,
                Some(plan) => plan.without_graves(),
                None if is_flushed || !shorter.is_empty() => Plan::unchanged(old),
                None if has_to_be_swept(old, until_ms) => return Err(Failure::Long),
                None => return Ok((Outcome::Absent, Verdict::Keep)),
            };
            shorter.iter().for_each(|(dot, value)| plan.shorten(*dot, value));
            site.store(&plan, draft);
            Ok((Outcome::Written, Verdict::Put))
        })
    }

    #[inline]
    pub(super) fn alter(
        &mut self,
        mut decide: impl FnMut(&Steady<'_>, &RecordView<'_>, &mut storage::Draft<'_>) -> Result<(Outcome, Verdict), Failure>,
    ) -> Step {
        let (replica, arc, now, database) = (self.replica, self.arc, self.now, self.database);
        let nothing = Context::new();
        let mut others = self.replication.as_mut();
        let seen = others.as_ref().map_or(&nothing, |others| others.seen);
        let told = others.as_ref().and_then(|others| others.told);
        let before = others.as_ref().map_or(0, |others| others.record.len());
        let expected = others.as_ref().and_then(|others| others.expected);
        let planned = others.as_ref().map(|others| others.epoch);
        let (at_ms, lead) = (replica.judged(now).own_ms(), self.lead);
        let mut decided = Ok(Outcome::Pending);
        let updated = self.cells.update(self.key, &mut |bytes, draft| {
            // Under the key's lock: a flush chooses its time while no change runs, so this one has it or comes before it.
            let flushed = replica.flush_time(database);
            if let Some(others) = &mut others {
                others.record.truncate(before);
            }
            if planned.is_some_and(|epoch| replica.has_moved(arc, epoch)) {
                decided = Err(Failure::Moved);
                return Verdict::Keep;
            }
            let attempt = raw_view(bytes).and_then(|raw| {
                let follows = lead.is_some();
                let steady = Steady { replica, arc, now, raw, seen, told, flushed, follows, lead };
                let mut old = raw.after_flush(flushed);
                let gather = |lead| steady.gather(lead, &old, (draft.key(), planned.is_some()));
                let together = lead.as_ref().map_or(Ok(None), gather)?;
                if let Some(record) = &together {
                    old = record.view();
                }
                if expected.is_some_and(|seen| fingerprint_of(&old, at_ms, flushed).has_changed_since(seen)) {
                    return Err(Failure::Changed);
                }
                let mut decided = match &lead {
                    None => decide(&steady, &old, draft).map(|(outcome, verdict)| (Ok(outcome), verdict))?,
                    Some(lead) => steady.settle(lead, &old, decide(&steady, &old, draft), draft)?,
                };
                if decided.1 == Verdict::Put && draft.only_relief() && gives_back(database, &old, draft.record()) {
                    decided.1 = Verdict::Relieve;
                }
                if let Some(others) = &mut others {
                    match decided.1 {
                        Verdict::Put | Verdict::Relieve if has_kinds(draft.record()) => {
                            put_written(&old, &raw_view(Some(draft.record()))?, others.record);
                        }
                        Verdict::Put | Verdict::Relieve => others.record.extend_from_slice(draft.record()),
                        Verdict::Keep if lead.is_some() => {}
                        Verdict::Keep if old.entries().all(|entry| others.held.covers(entry)) => {}
                        Verdict::Keep => put_record(&old, others.record),
                    }
                }
                Ok(decided)
            });
            let (outcome, verdict) = attempt.unwrap_or_else(|failure| (Err(failure), Verdict::Keep));
            decided = outcome;
            verdict
        });
        if let (Err(_), Some(others)) = (&updated, &mut self.replication) {
            // What was refused goes to nobody.
            others.record.truncate(before);
        }
        Ok(match updated? {
            Update::Done(position) => applied(decided, position),
            Update::Cold => Applied::Cold,
            Update::Stalled => Applied::Busy,
        })
    }
}

/// What becomes of a change that leaves `value`, if that is a hash whose fields expire: it keeps when its key expires, and may be over
/// before. So another expiry is another value, also where fields have expired and the hash `was_made` of the others: the record still
/// has all of them, and the old expiry. One that leads writes all collections as one whenever it writes.
fn sealed(
    (effect, kind, expiry): (Effect, Kind, Option<u64>),
    (current, was_made, is_led): (Option<Current<'_>>, bool, bool),
    value: &mut Vec<u8>,
) -> (Effect, Kind, Option<u64>) {
    match (effect, current) {
        (Effect::Write | Effect::Replace, _) if kind == Kind::Hash => (effect, kind, seal(value, expiry)),
        (Effect::Touch, Some(current)) if current.kind == Kind::Hash && (was_made || is_fleeting(current.value)) => {
            value.clear();
            value.extend_from_slice(current.value);
            (Effect::Write, Kind::Hash, seal(value, expiry))
        }
        (Effect::Touch, Some(current)) if was_made && is_led => {
            value.clear();
            value.extend_from_slice(current.value);
            (Effect::Write, current.kind, expiry)
        }
        _ => (effect, kind, expiry),
    }
}

/// What was decided from a record at `position`.
#[inline]
pub(super) fn applied(decided: Result<Outcome, Failure>, position: Stamp) -> Applied {
    match decided {
        Ok(outcome) => Applied::Done { outcome, position },
        Err(failure) => Applied::Failed { failure, position },
    }
}

/// What stays the same while the engine calls back.
pub(super) struct Steady<'a> {
    pub(super) replica: &'a Replica,
    pub(super) arc: ArcId,
    now: Moment,
    // The record as it lies there, flushed versions included: what the counters count.
    raw: RecordView<'a>,
    // What a majority has seen: covered by what is written.
    seen: &'a Context,
    told: Option<&'a Digest>,
    // When its database was flushed.
    pub(super) flushed: Time,
    // Whether the time of what is written depends on what was read.
    follows: bool,
    // By what right it is computed.
    pub(super) lead: Option<Lead<'a>>,
}

/// What others began so long before a command counts as begun beside it. What is closed for new versions lies before that.
const MEANWHILE_MS: u64 = 5_000;

impl Steady<'_> {
    /// The name of a new write that covers all of `old` and what a majority has seen; called under the key's lock.
    #[inline]
    pub(super) fn next_dot(&self, old: &RecordView<'_>) -> Dot {
        self.next_dot_after(old.newest_time().max(self.seen.newest_time()))
    }

    /// The name of a new write that covers times up to `covered`; called under the key's lock.
    #[inline]
    pub(super) fn next_dot_after(&self, covered: Time) -> Dot {
        let time = self.replica.hlc.next(self.now.own_ms(), covered);
        self.raise_newest(time);
        let time = if self.follows { self.right_after(covered) } else { time };
        Dot { actor: self.replica.actor(), time }
    }

    /// Whether `old` and what others have told make an unexpired value together: what one of them knows to be gone is none.
    fn existed(&self, old: &RecordView<'_>, at_ms: u64) -> Existed {
        let here = || Digest::of(old, self.purge_floor(), Time::ZERO);
        let Some(together) = self.told.and_then(|told| here().joined(told)) else { return existed(old, at_ms) };
        let shows = LiveDot::greatest(&together.live).is_some_and(|live| !live.is_expired(at_ms));
        if shows { Existed::Yes } else { Existed::No }
    }

    /// The same cell for a write that depends on what was read.
    fn following(&self) -> Steady<'_> {
        Steady { follows: self.replica.has_others(), ..*self }
    }

    /// The time of a write that depends on what was read. What somebody else writes meanwhile, which nobody has read here, is greater:
    /// it is neither hidden nor deleted. One that leads has its place by what it was computed from, whatever its time is.
    fn right_after(&self, covered: Time) -> Time {
        if let Some(lead) = &self.lead {
            let time = self.replica.hlc.next(self.now.own_ms(), covered.max(self.gone_until(lead).after()));
            self.raise_newest(time);
            return time;
        }
        let before = Time::from_ms(self.now.own_ms().saturating_sub(MEANWHILE_MS));
        before.max(covered.after()).max(self.flushed.after()).max(self.purge_floor().after())
    }

    /// Counts `time` among those that the arc holds.
    #[inline]
    pub(super) fn raise_newest(&self, time: Time) {
        if let Some(newest) = self.replica.newest.get(usize::from(self.arc.0)) {
            // The lock of the arc's shard keeps other writers away.
            if newest.load(Ordering::Relaxed) < time.0 {
                newest.store(time.0, Ordering::Release);
            }
        }
    }

    /// The bounds that a record is merged by whose sender has `fence`.
    pub(super) fn bounds(&self, fence: Time) -> PurgeBounds {
        let own = self.replica.floors.fence_of(self.arc);
        PurgeBounds { fence: if fence >= own { Time::ZERO } else { own }, floor: self.purge_floor() }
    }

    #[inline]
    pub(super) fn purge_floor(&self) -> Time {
        self.replica.floors.of(self.arc)
    }

    /// Encodes the new record and notes what it changes in the counters.
    #[inline]
    pub(super) fn store(&self, plan: &Plan<'_>, draft: &mut storage::Draft<'_>) {
        if self.replica.has_others() && self.replica.watched_until(self.arc) > Time::ZERO {
            // What was merged has asked before.
            let _ = self.replica.lets_learn(self.arc, &self.raw, plan);
        }
        let change = plan.change_from(&self.raw);
        if let Some(expiry) = change.before.expiry
            && change.after.expiry != change.before.expiry
            && expiry.at_ms <= self.replica.judged(self.now).own_ms()
        {
            self.replica.expired.fetch_add(1, Ordering::Relaxed);
        }
        if plan.versions().len() > 1 || self.raw.is_list() {
            self.note_siblings(plan.values() > 1);
        }
        let actors = plan.context().len() as u64;
        // Nearly always it is no news, and then no other core has to hear of it.
        if actors > self.replica.actors.load(Ordering::Relaxed) {
            self.replica.actors.fetch_max(actors, Ordering::Relaxed);
        }
        if let Some(expiry) = change.after.expiry {
            self.replica.due_times.lower(self.arc, expiry.at_ms);
        }
        self.replica.await_fields(self.arc, plan.versions().iter().copied());
        draft.note = Note {
            keys: change.keys(),
            expiry_out: bucket_of(change.before.expiry),
            expiry_in: bucket_of(change.after.expiry),
            sum: self.replica.sum_of_change(draft.key(), &self.raw, plan),
        };
        plan.encode(draft.value(plan.encoded_len()));
    }

    /// The same for what a write has made of the record.
    #[inline]
    pub(super) fn store_written(&self, mut plan: Plan<'_>, draft: &mut storage::Draft<'_>) {
        if plan.is_crowded() && self.replica.lets_fade() {
            plan.fade(&self.raw);
        }
        self.store(&plan, draft);
    }

    /// Counts that the cell gets siblings, or has none any more.
    #[cold]
    fn note_siblings(&self, will_have: bool) {
        match (self.raw.values().nth(1).is_some(), will_have) {
            (false, true) => self.replica.siblings.fetch_add(1, Ordering::Relaxed),
            (true, false) => self.replica.siblings_resolved.fetch_add(1, Ordering::Relaxed),
            _ => return,
        };
    }

    /// A new value with its expiry in the place of all of `old`. One that has expired already is a delete, which leaves its dot
    /// even where nothing was: who watches the key has to notice.
    #[inline]
    fn store_version(
        &self,
        (kind, payload, expiry): (Kind, &[u8], Option<u64>),
        at_ms: u64,
        old: &RecordView<'_>,
        draft: &mut storage::Draft<'_>,
    ) -> Result<Verdict, Failure> {
        if expiry.is_some_and(|expiry| expiry <= at_ms) {
            return self.store_delete(old, draft);
        }
        let version = Version { dot: self.next_dot(old), kind, payload, expiry, source: self.source(old) };
        self.store_written(overwrite(old, self.seen, self.purge_floor(), version)?, draft);
        Ok(Verdict::Put)
    }

    /// The end of all that there is.
    fn store_delete(&self, old: &RecordView<'_>, draft: &mut storage::Draft<'_>) -> Result<Verdict, Failure> {
        let (dot, floor) = (self.next_dot(old), self.purge_floor());
        let plan = if self.replica.digs_graves() {
            overwrite(old, self.seen, floor, Version { source: self.source(old), ..Version::grave(dot) })?
        } else {
            delete(old, self.seen, floor, dot)?
        };
        self.store_written(plan, draft);
        Ok(Verdict::Put)
    }

    /// A new value in the place of the one that a read shows, from which it was computed.
    fn store_computed(
        &self,
        (kind, payload, expiry): (Kind, &[u8], Option<u64>),
        at_ms: u64,
        old: &RecordView<'_>,
        draft: &mut storage::Draft<'_>,
    ) -> Result<Verdict, Failure> {
        let version = Version { dot: self.next_dot(old), kind, payload, expiry, source: self.source(old) };
        self.store_written(replace_winner(old, at_ms, self.purge_floor(), version)?, draft);
        Ok(Verdict::Put)
    }

    /// What becomes of a change that leaves `value` in the place of that which it started from.
    ///
    /// # Errors
    /// It takes more than this cell, or is longer than allowed.
    #[inline]
    fn fitting(
        &self,
        start: Option<&Start<'_>>,
        (effect, kind): (Effect, Kind),
        value: &mut Vec<u8>,
        key_bytes: usize,
    ) -> Result<Effect, Failure> {
        // Others are told which elements went and which came.
        let is_shared = self.replica.has_others() && matches!(effect, Effect::Write | Effect::Remove);
        if is_shared && start.is_some_and(Start::is_edge) {
            return Err(Failure::Long);
        }
        if let Some(enclosed) = start.and_then(|start| start.enclose(effect, self.replica.piece_of(Kind::List), value))
        {
            return enclosed;
        }
        if !matches!(effect, Effect::Write | Effect::Replace) {
            return Ok(effect);
        }
        if self.replica.is_split(kind, value.len()) {
            return Err(Failure::Long);
        }
        // What takes elements away goes on, however long the rest is.
        let is_less = |current: Current<'_>| current.kind == kind && current.value.len() >= value.len();
        if kind == Kind::String || !start.map(Start::current).is_some_and(is_less) {
            self.replica.check_pair(key_bytes + value.len())?;
        }
        Ok(effect)
    }

    /// Does to the cell what a change has decided on; `is_emptied` if what is removed was a collection.
    fn store_effect(
        &self,
        (effect, is_emptied): (Effect, bool),
        (value, at_ms): ((Kind, &[u8], Option<u64>), u64),
        old: &RecordView<'_>,
        draft: &mut storage::Draft<'_>,
    ) -> Result<Verdict, Failure> {
        match effect {
            Effect::Keep => Ok(Verdict::Keep),
            Effect::Touch => self.store_expiry(value.2, at_ms, old, draft),
            Effect::Write => self.store_computed(value, at_ms, old, draft),
            Effect::Replace => self.store_version(value, at_ms, old, draft),
            Effect::Remove if is_emptied => self.store_emptied(old, draft),
            Effect::Remove => self.store_tombstone(old, draft),
        }
    }

    /// Another expiry for every value.
    fn store_expiry(
        &self,
        expiry: Option<u64>,
        at_ms: u64,
        old: &RecordView<'_>,
        draft: &mut storage::Draft<'_>,
    ) -> Result<Verdict, Failure> {
        if let Some(greatest) = old.greatest().filter(|_| self.lead.is_some()) {
            let version = Version { dot: self.next_dot(old), expiry, source: self.source(old), ..greatest };
            self.store_written(replace_greatest(old, self.purge_floor(), version)?, draft);
            return Ok(Verdict::Put);
        }
        let plan = retime(old, at_ms, self.purge_floor(), expiry, |covered| self.next_dot_after(covered))?;
        self.store_written(plan, draft);
        Ok(Verdict::Put)
    }

    /// A delete; a record that shows nothing at any time needs none, unless a majority has seen something else.
    fn store_tombstone(&self, old: &RecordView<'_>, draft: &mut storage::Draft<'_>) -> Result<Verdict, Failure> {
        if old.is_tombstone() && self.seen.is_empty() {
            return Ok(Verdict::Keep);
        }
        self.store_delete(old, draft)
    }

    /// A collection without its last element. That is no delete: it hides only what it was computed from, and nothing that another
    /// member adds beside it.
    fn store_emptied(&self, old: &RecordView<'_>, draft: &mut storage::Draft<'_>) -> Result<Verdict, Failure> {
        if !self.replica.digs_graves() || self.lead.is_some() {
            return self.store_delete(old, draft);
        }
        let (dot, floor) = (self.next_dot(old), self.purge_floor());
        self.store_written(bury_covered(old, &old.context(), floor, dot)?, draft);
        Ok(Verdict::Put)
    }
}

/// Whether the record `new` has fewer values than `old`, or none, and no other, or a shorter collection in the place of one: those are
/// deletes, and their copies from other replicas. They go on while the disk is full, as Redis lets them in beyond `maxmemory`. Another
/// expiry writes the value once more: many of those would use up what is kept for deletes. A journal goes on too: deletes may lie in it.
#[cold]
fn gives_back(database: Database, old: &RecordView<'_>, new: &[u8]) -> bool {
    if database == Database::JOURNALS {
        return true;
    }
    let Ok(new) = raw_view(Some(new)) else { return false };
    let is_old = |version: Version<'_>| old.values().any(|other| other.has_value_of(&version));
    let is_shorter = |version: Version<'_>| {
        let mut alike = old.values().filter(|other| other.kind == version.kind);
        let bytes = |version: Version<'_>| element_bytes(version.kind, version.payload);
        version.kind != Kind::String && alike.any(|other| bytes(other) > bytes(version))
    };
    let (left, before) = (new.values().count(), old.values().count());
    left == 0
        || left < before && new.values().all(is_old)
        || left <= before
            && new.values().all(|version| is_old(version) || is_shorter(version))
            && new.values().any(is_shorter)
}

/// The record in the engine's bytes, without what was flushed.
#[inline]
pub(super) fn view(bytes: Option<&[u8]>, flushed: Time) -> Result<RecordView<'_>, Failure> {
    raw_view(bytes).map(|record| record.after_flush(flushed))
}

#[inline]
pub(super) fn raw_view(bytes: Option<&[u8]>) -> Result<RecordView<'_>, Failure> {
    let unreadable = |error| Failure::Storage(format!("a stored record cannot be read: {error}").into());
    RecordView::of(bytes).map_err(unreadable)
}

pub(super) fn existed(record: &RecordView<'_>, at_ms: u64) -> Existed {
    if record.winner(at_ms).is_some() { Existed::Yes } else { Existed::No }
}
