//! Plans the build of a large result (`kv/replica/large/build`). Only a command on a thread of its own may ask for one. If the
//! replica declines, the command computes its result in memory.

use annulus_base::codec::put_item;
use annulus_base::types::Database;
use annulus_kv::coordinator::BatchPlan;
use annulus_kv::replica::{Action, Operand, Params, Recipe};

/// A build for a key.
pub(super) struct Build<'a, K> {
    pub(super) target: (Database, Operand),
    pub(super) recipe: Recipe,
    /// What the recipe needs besides the keys.
    pub(super) argument: &'a [u8],
    pub(super) params: Params,
    pub(super) sources: (Database, K),
}

impl<'a, K: Iterator<Item = &'a [u8]>> Build<'a, K> {
    pub(super) fn plan(self, batch: &mut BatchPlan) {
        let (Build { target, recipe, argument, mut params, sources: (database, keys) }, mut operand) =
            (self, Vec::new());
        std::iter::once(argument).chain(keys).for_each(|item| put_item(&mut operand, item));
        (params.operand, params.numbers[0]) = (batch.store(&operand), i64::from(database.0));
        batch.push(target.0, target.1, Action::Build(recipe, params));
    }
}
