//! Stores the set or sorted set that a command has computed, and replies with its number of members.

use annulus_base::types::ValueKind;
use annulus_kv::replica::{Action, Found, Operand, Outcome};
use annulus_model::collection::sorted::SortedSet;
use annulus_model::collection::{Set, large_count};

use crate::command::context::{FinishContext, FinishResult};

/// Plans writing `value` to the key at argument `target`, or deleting that key if the value is empty.
pub(in crate::command) fn plan_store_result(
    finishing: &mut FinishContext<'_>,
    target: usize,
    (kind, value): (ValueKind, &[u8]),
) -> FinishResult {
    let count = large_count(kind, value).unwrap_or_else(|| match kind {
        ValueKind::Set => Set::decode_or_empty(Some(value)).map_or(0, |set| set.len()),
        _ => SortedSet::read(value).map_or(0, |set| set.len()),
    });
    let action = match count {
        0 => Action::Delete,
        _ => Action::Store { kind, value: finishing.batch.store(value), expiry: None },
    };
    finishing.batch.phase_state().number = count;
    finishing.batch.push(finishing.session.database, Operand::Input(finishing.args.span(target)), action);
    FinishResult::More
}

/// Like [`plan_store_result`], for what a build has found for the first key.
pub(in crate::command) fn plan_store_built(finishing: &mut FinishContext<'_>, built: Found) -> FinishResult {
    let header = finishing.batch.bytes(built.value).to_vec();
    plan_store_result(finishing, 1, (built.kind, &header))
}

/// Whether the write that [`plan_store_result`] planned has been executed.
pub(in crate::command) fn is_stored(finishing: &FinishContext<'_>) -> bool {
    matches!(finishing.batch.outcome(finishing.end - 1), Outcome::Written | Outcome::Deleted(_))
}

/// Replies with the number of members that [`plan_store_result`] wrote.
pub(in crate::command) fn finish_stored(finishing: &mut FinishContext<'_>) -> FinishResult {
    let count = finishing.batch.phase_state().number;
    finishing.reply.integer(count as i64);
    FinishResult::Done
}
