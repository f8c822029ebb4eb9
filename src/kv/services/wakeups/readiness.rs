//! Decides from the local replica alone whether a key has something for its blocked clients.

use annulus_base::types::{Database, ValueKind};
use annulus_model::causality::Time;
use annulus_model::collection::Unreadable;
use annulus_model::collection::stream::{StreamId, StreamView, entries};

use crate::coordinator::{Batch, Coordinator};
use crate::replica::{Action, Answer, Awaited, Current, Examine, Inputs, Interest, Outcome, Params, Reach, Replica};
use crate::services::wakeups::Wakeups;

/// Whether this node stores all `keys`, and none is locked here or has a value that was written at `since` or later.
pub async fn are_untouched(coordinator: &Coordinator, database: Database, keys: &[&[u8]], since: Time) -> bool {
    let mut batch = Batch::default();
    batch.clear(coordinator.replica().clock().now());
    for &key in keys {
        // The locks come first, because a transaction's records are stored before it is unlocked.
        let is_locked = coordinator.replica().locks().blockers(&Replica::cell(database, key), true).is_some();
        if is_locked || !coordinator.coordinates_key(database, key) {
            return false;
        }
        let key = batch.store(key);
        batch.push(database, key, Action::Stat);
    }
    coordinator.execute_local(&mut batch, &[], keys.len()).await;
    (0..keys.len()).all(|index| match batch.outcome(index) {
        Outcome::Found(found) => found.written < since,
        outcome => matches!(outcome, Outcome::Absent),
    })
}

impl Wakeups<'_> {
    /// For each interest, whether a client that tried now would get a reply. It comes with the ID after which its XREAD
    /// clients read, and the number of a group's consumers that are about to take an entry. The answer is no for a key
    /// that this node does not store or cannot read.
    pub(super) async fn are_ready(self, interests: &[(&Interest, StreamId, usize)]) -> Vec<bool> {
        let mut batch = Batch::default();
        batch.clear(self.coordinator.replica().clock().now());
        for (interest, after, trying) in interests {
            let (database, key) = interest.key();
            let key = batch.store(key);
            let operand = batch.store(interest.awaited.group().unwrap_or_default());
            let numbers = [after.ms.cast_signed(), after.seq.cast_signed(), *trying as i64];
            let examine = |examine: Examine| {
                Action::Examine(
                    examine,
                    Params { kind: None, numbers, operand, reach: Reach::StreamSeek, has_uploads: false },
                )
            };
            let action = match interest.awaited {
                Awaited::List | Awaited::SortedSet => Action::Stat,
                Awaited::Entries => examine(is_ready_for_reader),
                Awaited::Group(_) => examine(is_ready_for_group),
            };
            batch.push(database, key, action);
        }
        self.coordinator.execute_local(&mut batch, &[], interests.len()).await;
        let view = self.cluster.view();
        let is_ready = |(index, (interest, ..)): (usize, &(&Interest, StreamId, usize))| {
            let placement = view.placement(self.coordinator.replica().partition_of_cell(&interest.cell));
            let has_something = match batch.outcome(index) {
                // An empty list or sorted set does not exist.
                Outcome::Found(found) => found.kind == interest.awaited.kind(),
                Outcome::Examined(answer, _) => answer == Answer::Ok,
                _ => false,
            };
            has_something && placement.includes(self.cluster.me()) && !placement.is_pending(self.cluster.me())
        };
        interests.iter().enumerate().map(is_ready).collect()
    }
}

/// Answers `Ok` if a stream has an entry after the ID in the first two numbers.
fn is_ready_for_reader(current: Option<Current<'_>>, inputs: &Inputs<'_>, _: &mut Vec<u8>) -> Answer {
    let after = StreamId { ms: inputs.numbers[0].cast_unsigned(), seq: inputs.numbers[1].cast_unsigned() };
    open_stream(current, inputs)
        .map_or(Answer::Nil, |stream| to_answer(stream.and_then(|view| has_entries(&view, after, 1))))
}

/// Answers `Ok` if a stream has more new entries than the third number for the group in the operand, or if the stream or
/// the group is gone, which ends the wait with an error.
fn is_ready_for_group(current: Option<Current<'_>>, inputs: &Inputs<'_>, _: &mut Vec<u8>) -> Answer {
    let needed = inputs.numbers[2] as usize + 1;
    let is_ready = |view: StreamView<'_>| {
        view.group(inputs.operand)?.map_or(Ok(true), |group| has_entries(&view, group.last, needed))
    };
    open_stream(current, inputs).map_or(Answer::Ok, |stream| to_answer(stream.and_then(is_ready)))
}

fn open_stream<'a>(current: Option<Current<'a>>, inputs: &Inputs<'a>) -> Option<Result<StreamView<'a>, Unreadable>> {
    let current = current.filter(|current| current.kind == ValueKind::Stream)?;
    Some(StreamView::new(current.value, inputs.rows.map(|rows| (rows, current.before))))
}

/// The last ID alone does not tell, because its entry may have been deleted.
fn has_entries(stream: &StreamView<'_>, after: StreamId, count: usize) -> Result<bool, Unreadable> {
    Ok(stream.last() > after && entries(&stream.after(after, count)?).count() == count)
}

fn to_answer(is_ready: Result<bool, Unreadable>) -> Answer {
    is_ready.map_or(Answer::UNREADABLE, |is_ready| if is_ready { Answer::Ok } else { Answer::Nil })
}
