//! Translates settings into engine options, and engine statistics into the figures that users see.

use std::path::Path;

use annulus_base::types::PartitionLayout;
use annulus_config::Settings;
use annulus_frontend::server::SpillOptions;
use annulus_frontend::status::MemoryBudget;
use annulus_storage::{Durability, Engine, FOLDER, LevelStats, Options, STAGED_BYTES, Stats};

/// Returns the options of the spill file, which shares the disk with `store`.
pub(super) fn spill_options(settings: &Settings, store: &Options) -> SpillOptions {
    SpillOptions {
        dir: settings.text("data").into(),
        max_bytes: settings.bytes("connection-spill-max"),
        reserve_bytes: store.reserved_disk_bytes(),
    }
}

/// Returns the engine's options for the data directory `dir`.
pub(super) fn options(settings: &Settings, dir: &Path, layout: PartitionLayout) -> Options {
    let defaults = Options::new(dir.join(FOLDER), durability(settings));
    Options {
        layout,
        memtable_bytes: settings.bytes("memtable-bytes"),
        cache_bytes: settings.bytes("cache-bytes"),
        // The buffer must fit one pair, plus whatever is appended while that pair is being written.
        log_buffer_bytes: defaults.log_buffer_bytes.max(settings.max_value_bytes() as usize * 2),
        ..defaults
    }
}

/// Returns the configured durability mode.
pub(super) fn durability(settings: &Settings) -> Durability {
    match settings.text("durability") {
        "none" => Durability::None,
        "everysec" => Durability::EverySec,
        _ => Durability::Sync,
    }
}

/// Returns the name of the configured durability mode.
pub(super) fn durability_name(settings: &Settings) -> &'static str {
    match durability(settings) {
        Durability::None => "none",
        Durability::EverySec => "everysec",
        Durability::Sync => "sync",
    }
}

/// Returns the engine's memory usage against its budgets. A transaction is applied atomically whatever its size, so
/// usage above the WAL buffer and memtable limits counts towards the transactions budget, as uncommitted data does. A
/// transaction may be in memory twice: once staged and once on its way to the WAL.
pub(super) fn budgets(stats: &Stats, options: &Options) -> Vec<MemoryBudget> {
    let (memtables, memtables_limit) = (stats.memtables_bytes(), options.memtables_limit());
    let (log, log_limit) = (stats.log_buffer_bytes as u64, options.log_buffer_bytes as u64);
    let excess = memtables.saturating_sub(memtables_limit) + log.saturating_sub(log_limit);
    let budget = |name, used, limit| MemoryBudget { name, used, limit };
    vec![
        budget("memtables", memtables.min(memtables_limit), memtables_limit),
        budget("block_cache", stats.cache_bytes, stats.cache_limit_bytes),
        budget("log_buffer", log.min(log_limit), log_limit),
        budget("transactions", stats.staged_bytes as u64 + excess, 2 * STAGED_BYTES as u64),
    ]
}

/// Returns the engine's remaining statistics by name.
pub(super) fn info_fields(stats: &Stats, engine: &Engine) -> Vec<(&'static str, u64)> {
    let filters = engine.filter_memory();
    let sum = |of: fn(&LevelStats) -> u64| stats.levels.iter().map(of).sum();
    let runs = |level: usize| stats.levels.get(level).map_or(0, |level| level.runs as u64);
    vec![
        ("memtable_active_bytes", stats.memtable_bytes),
        ("memtables_frozen", stats.frozen_memtables as u64),
        ("memtables_frozen_bytes", stats.frozen_bytes),
        ("memtable_kept_bytes", stats.kept_bytes),
        ("log_segments", stats.log_segments as u64),
        ("log_syncs", stats.syncs.count()),
        ("write_stalls", stats.stalls),
        ("write_slow_downs", stats.slow_downs),
        ("background_debt_percent", stats.debt_percent),
        ("compaction_waiting_bytes", stats.compaction_bytes),
        ("tables", sum(|level| level.tables as u64)),
        ("tables_open", stats.open_tables as u64),
        ("tables_open_limit", engine.open_tables_limit() as u64),
        ("tables_damaged", stats.damage.len() as u64),
        ("table_bytes", sum(|level| level.bytes)),
        ("table_keys", sum(|level| level.keys)),
        ("table_filter_bytes", filters.needed_bytes),
        ("table_filter_limit_bytes", filters.limit_bytes),
        ("level0_runs", runs(0)),
        ("level1_runs", runs(1)),
    ]
}
