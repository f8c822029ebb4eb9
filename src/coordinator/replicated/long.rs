//! Reads of collections whose elements lie in cells of their own. They are answered from the copy here, and while others write that is
//! seldom just the version which a majority was found to hold.
//!
//! ```text
//! it is that version      the answer counts
//! it has come further     the answer is kept, and the members are asked again: it counts if a majority has come as far by then
//! ```
//!
//! Invariant: an answer is of a version between two that a majority held while the read was under way, all three computed by one lead
//! from one base. Such versions follow from each other, so it was the value at some moment in between.

use crate::causality::{RecordView, Version};
use crate::coordinator::replicated::{Replicating, Turn};
use crate::quorum::LiveDot;
use crate::replica::{Applied, Failure, Outcome, Replica, Shown};

/// An answer from a version that no majority was known to hold.
pub(super) struct Early {
    /// Of the operation.
    index: usize,
    version: LiveDot,
    outcome: Outcome,
}

/// Whether `later` is `earlier`, or was computed from it step by step.
fn follows(later: Option<LiveDot>, earlier: Option<LiveDot>) -> bool {
    later.zip(earlier).is_some_and(|(later, earlier)| {
        let is_one_line = later.source.is_some() && later.source == earlier.source;
        is_one_line && later.dot.actor == earlier.dot.actor && later.dot.time >= earlier.dot.time
    })
}

impl Replicating<'_> {
    /// Answers from the copy here, if `held` is the version that a majority holds; [`Failure::Moved`] if they have to be asked again.
    pub(super) async fn answer_here(&mut self, turn: Turn, held: Option<Version<'_>>) -> Result<Outcome, Failure> {
        let (replica, held) = (&self.coordinator.replica, held.as_ref().map(LiveDot::of));
        if let Some(early) = self.early.take().filter(|early| early.index == turn.index)
            && follows(held, Some(early.version))
        {
            return Ok(early.outcome);
        }
        let cell = Replica::cell(turn.operation.database, self.batch.operand(turn.operation.key, self.input));
        while !self.is_late() {
            let mut own = None;
            let see = &mut |record: &RecordView<'_>| own = record.greatest().as_ref().map(LiveDot::of);
            if matches!(replica.show(&cell, &self.batch.fetched, see)?, Shown::Cold) {
                self.warm_from(turn.index).await?;
                continue;
            }
            let (dot, kept) = (own.map(|own| own.dot), self.batch.arena_bytes());
            let is_held = dot == held.map(|held| held.dot);
            if !is_held && !follows(own, held) {
                return Err(Failure::Moved);
            }
            match replica.apply_at_version(&turn.operation, (&cell, dot), self.batch.parts(self.input)) {
                Some(Applied::Done { outcome, position }) => {
                    self.batch.raise_position(position);
                    self.early = own.filter(|_| !is_held).map(|version| Early { index: turn.index, version, outcome });
                    return if is_held { Ok(outcome) } else { Err(Failure::Moved) };
                }
                Some(Applied::Failed { failure, position }) => {
                    self.batch.raise_position(position);
                    return Err(if is_held { failure } else { Failure::Moved });
                }
                Some(Applied::Cold | Applied::Busy) => self.warm_from(turn.index).await?,
                // Another reactor has written meanwhile.
                None => {
                    self.batch.truncate_arena(kept);
                    return Err(Failure::Moved);
                }
            }
        }
        Err(self.too_late())
    }
}

#[cfg(test)]
mod tests {
    use super::follows;
    use crate::causality::{Actor, Ballot, Dot, Source, Time};
    use crate::quorum::LiveDot;

    #[test]
    fn only_what_one_lead_computes_from_one_base_is_one_line() {
        let dot = |actor, time| Dot::new(Actor::from_bits(actor), Time(time));
        let source = Source { base: dot(1, 1), ballot: Ballot::of_words([1, 1]).expect("of an epoch") };
        let version = |dot, source| Some(LiveDot { dot, expiry: None, source });
        let earlier = version(dot(2, 5), Some(source));
        assert!(follows(earlier, earlier) && follows(version(dot(2, 6), Some(source)), earlier));
        let other_base = Source { base: dot(1, 2), ..source };
        for (later, source) in [(dot(2, 4), source), (dot(3, 6), source), (dot(2, 6), other_base)] {
            assert!(!follows(version(later, Some(source)), earlier), "{later:?} {source:?}");
        }
        assert!(!follows(version(dot(2, 6), None), version(dot(2, 5), None)) && !follows(None, None));
    }
}
