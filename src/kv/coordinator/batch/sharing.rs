//! Copies operations into the batch of a shared round, and their outcomes back.

use annulus_base::types::Span;

use crate::coordinator::Batch;
use crate::replica::{Action, Answer, AnswerError, Failure, Operation, Outcome, Retry};

impl Batch {
    /// Marks each planned operation as that of another client. One that would make the others wait fails with [`Retry::Alone`].
    pub fn mark_operations_independent(&mut self) {
        self.callers = (0..self.len()).collect();
    }

    #[inline]
    pub(in crate::coordinator) fn has_several_callers(&self) -> bool {
        !self.callers.is_empty()
    }

    /// Fails the next operation, and the later ones of its caller, with [`Retry::Alone`].
    pub(in crate::coordinator) fn skip_caller(&mut self) {
        let end = self.callers.iter().copied().find(|first| *first > self.done()).unwrap_or(self.len());
        self.fail_until(end, Failure::Retry(Retry::Alone));
    }

    /// An empty batch with the same levels, for the operations of several callers.
    pub(in crate::coordinator) fn for_sharing(&self) -> Batch {
        let mut shared = Batch::default();
        shared.clear(self.now());
        shared.set_levels(self.levels(0));
        shared.allow_rerouting();
        shared.mark_shared();
        shared.use_client_memory();
        shared.limit_work(true);
        shared.commit_queue.clone_from(&self.commit_queue);
        shared
    }

    /// Appends the operations of `other`. Both batches then have the later of their times.
    pub(in crate::coordinator) fn append(&mut self, other: &mut Batch, input: &[u8]) {
        other.advance_time(self.now(), 0);
        self.advance_time(other.now(), 0);
        let first = self.len();
        self.callers.push(first);
        self.callers.extend(other.callers.iter().skip(1).map(|index| first + index));
        for index in 0..other.len() {
            let Operation { database, key, mut action } = other.cell(index).expect("only keys share rounds");
            let key = self.store(other.operand(key, input));
            match &mut action {
                Action::Read | Action::Stat => {}
                Action::Write { value, .. } => *value = self.store(other.operand(*value, input)),
                Action::Examine(_, params) | Action::Change(_, params) => {
                    params.operand = self.store(other.operand(params.operand, input));
                }
                _ => unreachable!("{action:?} shares no round"),
            }
            if other.has_relative_ttl(index) {
                self.begin_ttl();
            }
            self.push(database, key, action);
        }
    }

    /// Takes the outcomes that `shared` has for this batch, whose operations start there at `first`.
    pub(in crate::coordinator) fn take_outcomes(&mut self, shared: &mut Batch, first: usize) {
        for (own, index) in (first..shared.done()).take(self.len()).enumerate() {
            let outcome = match shared.failure(index, index + 1) {
                Some(Failure::Retry(Retry::Alone)) if self.has_several_callers() => Err(Failure::Retry(Retry::Alone)),
                Some(Failure::Retry(Retry::Alone)) => return,
                // It has ended the round without effect. What it may wait for depends on its caller.
                Some(Failure::NotFirst | Failure::Retry(_)) if index + 1 == shared.done() => return,
                Some(failure) => Err(failure.clone()),
                None => Ok(self.copy_outcome(shared, index)),
            };
            self.push_outcome(outcome);
            self.raise_position(shared.position());
            self.traces().adopt(own, shared.traces(), index);
        }
    }

    fn copy_outcome(&mut self, shared: &Batch, index: usize) -> Outcome {
        let mut outcome = shared.outcome(index);
        let is_stat = matches!(shared.cell(index), Some(Operation { action: Action::Stat, .. }));
        let span = match &mut outcome {
            Outcome::Found(found) if !is_stat => &mut found.value,
            Outcome::Changed(
                Answer::Bytes(span) | Answer::List(span) | Answer::Error(AnswerError::Stored(_, span)),
            )
            | Outcome::Examined(
                Answer::Bytes(span) | Answer::List(span) | Answer::Error(AnswerError::Stored(_, span)),
                _,
            ) => span,
            _ => return outcome,
        };
        let bytes = shared.bytes(*span);
        *span = Span::new(self.arena_bytes(), bytes.len());
        self.arena.extend_from_slice(bytes);
        outcome
    }
}
