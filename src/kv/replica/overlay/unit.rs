//! What the running execution unit has used: a `MULTI` block, a script or a single command. An attempt at a pipeline has several.
//!
//! A `SET` that the attempt has not seen can be ordered between two units, but not inside one. A write may therefore hide it only
//! if its unit has learned nothing about the key. `tests/models/replacing_writes.rs` checks the rule.

use std::collections::BTreeMap;

use annulus_base::types::Database;
use annulus_model::causality::{Dot, RecordView};

use crate::replica::key::key_head;
use crate::replica::{Action, BaseRule, DatabaseSet};

/// The running unit of an attempt.
#[derive(Default)]
pub(super) struct ExecutionUnit {
    /// Counts the units of the attempt.
    pub(super) number: u32,
    /// The databases that it has used as a whole.
    pub(super) databases: DatabaseSet,
    /// The former bases of the keys that it has deleted without reading them.
    deleted: BTreeMap<Vec<u8>, Dot>,
}

impl ExecutionUnit {
    pub(super) fn next(&self) -> ExecutionUnit {
        ExecutionUnit { number: self.number + 1, ..ExecutionUnit::default() }
    }

    /// The base for `action` on `cell`, which the unit numbered `last_user` has used before.
    pub(super) fn base_rule(&self, cell: &[u8], last_user: Option<u32>, action: &Action) -> BaseRule {
        if last_user == Some(self.number) {
            // The delete's reply has shown that the key existed, which an unseen SET that has expired would contradict.
            return self.deleted.get(cell).map_or(BaseRule::Inherited, |base| BaseRule::Restored(*base));
        }
        let is_listed = || key_head(cell).is_some_and(|head| self.databases.includes(DatabaseSet::of([head.1])));
        match action {
            _ if !self.databases.is_empty() && is_listed() => BaseRule::Inherited,
            Action::Write { .. } | Action::Store { .. } => BaseRule::Own,
            Action::Delete => BaseRule::OwnIfLive,
            _ => BaseRule::Inherited,
        }
    }

    /// Records that a delete under [`BaseRule::OwnIfLive`] has removed a value with this `base`.
    pub(super) fn record_delete(&mut self, cell: &[u8], base: Dot) {
        self.deleted.insert(cell.to_vec(), base);
    }

    /// Forgets the bases that a flush of `databases` hides.
    pub(super) fn record_flush(&mut self, databases: &[Database]) {
        self.deleted.retain(|cell, _| key_head(cell).is_none_or(|head| !databases.contains(&head.1)));
    }
}

/// The base of the greatest version of `record`.
pub(super) fn base_of(record: &[u8]) -> Option<Dot> {
    Some(RecordView::decode(record).ok()?.greatest()?.base())
}
