//! Sibling operations: reads of all versions of a cell, and writes that supersede exactly the versions that a client
//! has seen.
//!
//! A token is the causal context that a client received with those versions. A version that the token does not cover
//! was written concurrently and is kept.
//!
//! Invariant: a record's new context covers only the token, the old context and the dot of the write.

use annulus_base::types::Span;
use annulus_model::causality::{
    Context, Dot, RecordView, Time, Version, delete_covered, remove_covered, replace_covered,
};
use annulus_storage::Verdict;

use crate::replica::Failure;
use crate::replica::apply::Applied;
use crate::replica::cell_op::CellOp;
use crate::replica::cells::Cells;
use crate::replica::operation::{Existed, Outcome};
use crate::replica::read::versions;
use crate::replica::write::WriteContext;

impl<C: Cells> CellOp<'_, C> {
    /// Copies the record to the arena, without values that are expired or flushed.
    pub(super) fn versions(&mut self, arena: &mut Vec<u8>) -> Result<Applied, Failure> {
        let at_ms = self.at_ms();
        self.try_inspect(|record| versions(record, at_ms, arena))
    }

    /// Writes a value that supersedes the versions that `token` covers.
    pub(super) fn replace_covered(
        &mut self,
        token: &Context,
        payload: &[u8],
        expiry: Option<u64>,
        arena: &mut Vec<u8>,
    ) -> Result<Applied, Failure> {
        let at_ms = self.at_ms();
        let expiry = self.to_own_time(expiry);
        self.update(|write, old, draft| {
            let dot = dot_after(write, old, token);
            let floor = write.purge_floor();
            let plan = if expiry.is_some_and(|expiry| expiry <= at_ms) {
                let end = if write.replica.is_clustered() { delete_covered } else { remove_covered };
                end(old, token, floor, dot)?
            } else {
                replace_covered(old, token, floor, Version { dot, payload, expiry, ..Version::default() })?
            };
            write.store(&plan, draft);
            let live = || plan.versions().iter().filter(|version| !version.is_expired(at_ms));
            let versions = live().count();
            // A token covers the whole record, so none is returned if a version remains that the client has not seen.
            let is_only_version = versions == 1 && live().all(|version| version.dot == dot);
            let single = is_only_version.then(|| append(arena, |arena| plan.context().encode(arena)));
            Ok((Outcome::Replaced { versions, context: single }, Verdict::Put))
        })
    }

    /// Deletes the versions that `token` covers. Writes nothing if the token covers no value and adds nothing to the
    /// context, so a token alone never undoes a delete.
    pub(super) fn remove_covered(&mut self, token: &Context) -> Result<Applied, Failure> {
        let at_ms = self.at_ms();
        self.update(|write, old, draft| {
            // VGET also returns values that a delete marker hides.
            let existed = if old.unexpired(at_ms).next().is_some() { Existed::Yes } else { Existed::No };
            let outcome = Outcome::Deleted(existed);
            let removes = old.values().any(|version| token.covers(version.dot));
            if !removes && token.iter().all(|entry| old.covers(entry)) {
                return Ok((outcome, Verdict::Keep));
            }
            let floor = write.purge_floor();
            let dot = dot_after(write, old, token);
            write.store_written(remove_covered(old, token, floor, dot)?, draft);
            Ok((outcome, Verdict::Put))
        })
    }
}

/// Allocates a dot that is later than everything in the record and in `token`.
fn dot_after(write: &WriteContext<'_>, old: &RecordView<'_>, token: &Context) -> Dot {
    let covered: Time = old.newest_time().max(token.newest_time());
    write.next_dot_after(covered)
}

/// Returns the span that `write` appends to the arena.
fn append(arena: &mut Vec<u8>, write: impl FnOnce(&mut Vec<u8>)) -> Span {
    let start = arena.len();
    write(arena);
    Span::new(start, arena.len() - start)
}
