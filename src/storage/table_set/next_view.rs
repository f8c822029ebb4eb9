//! Derives a view from the manifest state. It shares with the previous view every table and run that did not change.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;

use crate::error::Error;
use crate::manifest::ManifestState;
use crate::run::Run;
use crate::table::{Table, TableContext, TableFile};
use crate::view::{LEVELS, TableView};

/// The tables that were added, removed, moved or given other bounds since the previous view.
pub(super) struct ChangedTables<'a> {
    pub(super) numbers: &'a BTreeSet<u64>,
    /// The handles that some of them have already.
    pub(super) files: &'a HashMap<u64, Arc<TableFile>>,
}

/// Builds the first view of a store.
pub(crate) fn build_view(state: &ManifestState, context: &Arc<TableContext>) -> Result<TableView, Error> {
    let numbers = state.tables.keys().copied().collect();
    next_view(&TableView::default(), state, context, &ChangedTables { numbers: &numbers, files: &HashMap::new() })
}

/// Builds the view of `state`, which differs from `old` only in its drops and in the `changed` tables.
pub(super) fn next_view(
    old: &TableView,
    state: &ManifestState,
    context: &Arc<TableContext>,
    changed: &ChangedTables<'_>,
) -> Result<TableView, Error> {
    let mut rebuilt: BTreeMap<(usize, u64), Vec<Arc<Table>>> = BTreeMap::new();
    for placed in changed.numbers.iter().filter_map(|number| state.tables.get(number)) {
        let info = placed.info.clone();
        let file = changed.files.get(&info.number).map(Arc::clone);
        let file = file.unwrap_or_else(|| Arc::new(TableFile::new(context, info.number, info.bytes)));
        rebuilt.entry((usize::from(placed.level), placed.run)).or_default().push(Arc::new(Table { info, file }));
    }
    let is_unchanged = |table: &Arc<Table>| !changed.numbers.contains(&table.info.number);
    let mut runs = BTreeMap::new();
    for (level, old_runs) in old.levels.iter().enumerate() {
        for run in old_runs {
            let place = (level, run.number());
            if !rebuilt.contains_key(&place) && run.tables().iter().all(is_unchanged) {
                runs.insert(place, run.clone());
            } else {
                rebuilt.entry(place).or_default().extend(run.tables().iter().filter(|it| is_unchanged(it)).cloned());
            }
        }
    }
    for ((level, number), tables) in rebuilt.into_iter().filter(|(_, tables)| !tables.is_empty()) {
        runs.insert((level, number), sorted_run(number, tables)?);
    }
    let mut levels: [Vec<Run>; LEVELS] = Default::default();
    // Descending run numbers, so newest first.
    for ((level, _), run) in runs.into_iter().rev() {
        if let Some(level) = levels.get_mut(level) {
            level.push(run);
        }
    }
    let drops = if *old.drops == state.drops { Arc::clone(&old.drops) } else { Arc::new(state.drops.clone()) };
    let view = TableView { id: old.id + 1, levels, drops };
    context.cache.expect_filters(view.filter_bytes());
    Ok(view)
}

fn sorted_run(number: u64, mut tables: Vec<Arc<Table>>) -> Result<Run, Error> {
    // The stable sort takes linear time when most tables are in order.
    tables.sort_by(|a, b| a.info.first.cmp(&b.info.first));
    match tables.windows(2).find(|pair| pair[0].info.last >= pair[1].info.first) {
        Some(pair) => Err(Error::corrupt(pair[1].file.path(), 0, "the SSTable overlaps another in its run")),
        None => Ok(Run::new(number, &tables)),
    }
}
