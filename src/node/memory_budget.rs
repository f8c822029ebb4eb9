//! Fits the memory budgets into the process's memory limit.
//!
//! The default cache grows with spare memory, and default budgets shrink until they fit. Explicitly configured budgets
//! stay, with a warning if they do not fit. Components without a setting (transactions, the WAL buffer, hints) have
//! fixed limits, which count towards the total.
//!
//! Budgets are sized for the buffers of clients, but not for the rest of [`ClientMemory`]: the largest value follows from
//! the memtables, and must not shrink for a peak that few nodes meet. The warning counts all.
//!
//! If even the smallest budgets exceed the limit, the worst case cannot be made to fit. The memtables and the cache then
//! overlap with the budget for large transactions, which is rarely used, up to sizes at which they are efficient.

use std::path::Path;

use annulus_config::{Config, Origin, SMALL_PAIR_BYTES, Settings};
use annulus_env::Disk;
use annulus_env::os::MemoryLimit;
use annulus_kv::coordinator::ClientMemory;
use annulus_kv::peer;
use annulus_kv::replica::MAX_EDIT_LOG_BYTES;
use annulus_storage::STAGED_BYTES;

use crate::cache_mode::table_bytes;
use crate::wiring::repair::HINTS_FOLDER;

const MB: u64 = 1 << 20;
/// The most memtables that exist at once.
const MAX_MEMTABLES: u64 = 5;
/// Memory for the program, its threads, the allocator's caches, and small allocations outside any budget.
const PROGRAM: u64 = 32 * MB;
const WAL_BUFFER: u64 = 8 * MB;
/// Memory for hints on a cluster node.
const HINTS: u64 = 52 * MB;
/// The cache is never shrunk below this size automatically.
const MIN_CACHE: u64 = 8 * MB;
/// The largest value of `cache-bytes`.
const MAX_CACHE: u64 = 1 << 40;
/// Smaller memtables multiply the work of compaction.
const EFFICIENT_MEMTABLE: u64 = 12 * MB;
/// Room for the indexes and filters of a few gigabytes, and as much again for records.
const EFFICIENT_CACHE: u64 = 60 * MB;
/// The default cache takes one in this many spare bytes. The rest serves as page cache, which holds compressed blocks.
const SPARE_DIVISOR: u64 = 4;

/// Whether a node needs memory for replication.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Role {
    Standalone,
    Member,
}

impl Role {
    /// A member may restart without `join` or `found`, so its hint store counts too. A standalone node has none.
    pub(super) fn detect(settings: &Settings, disk: &dyn Disk) -> Role {
        let has_hints = disk.list(&Path::new(settings.text("data")).join(HINTS_FOLDER)).is_ok();
        let is_member = has_hints || !settings.join().is_empty() || settings.count("found") > 1;
        if is_member { Role::Member } else { Role::Standalone }
    }
}

/// Returns `config` with budgets that fit into `limit`. Logs a message if a budget changed or the total does not fit.
pub(super) fn fit(config: &Config, role: Role, limit: Option<MemoryLimit>) -> Config {
    let mut fitted = config.clone();
    let Some(limit) = limit else { return fitted };
    // Leave room for kernel memory charged to the process, and for allocator fragmentation.
    let bytes = limit.bytes() / 10 * 9;
    if sized_bytes(&config.settings, role) > bytes {
        shrink(&mut fitted.settings, role, bytes);
    } else {
        grow_cache(&mut fitted.settings, role, limit.bytes());
    }
    if sized_bytes(&fitted.settings, role) > limit.bytes() {
        overlap_transactions(&mut fitted.settings, role, bytes);
    }
    let total = total_bytes(&fitted.settings, role);
    let limit_mb = limit.bytes() / MB;
    let of = if matches!(limit, MemoryLimit::Group(_)) { "the container's limit is" } else { "the machine has" };
    let [memtable, cache, pair] =
        ["memtable-bytes", "cache-bytes", "max-pair-bytes"].map(|name| fitted.settings.value(name).to_string());
    let sizes = ["memtable-bytes", "cache-bytes"];
    let is_reduced = sizes.iter().any(|name| fitted.settings.bytes(name) < config.settings.bytes(name));
    if is_reduced {
        tracing::info!(
            "reduced memtable-bytes to {memtable} and cache-bytes to {cache}, because {of} {limit_mb} MB; \
             max-pair-bytes is {pair}"
        );
    }
    if total > bytes {
        tracing::warn!(
            "memory budgets total {} MB, of which clients may take {} MB, and {of} {limit_mb} MB: this node may be \
             OOM-killed under load; add memory, or lower connection-buffers-max, memtable-bytes ({memtable}) and \
             cache-bytes ({cache})",
            total / MB,
            client_bytes(&fitted.settings) / MB
        );
    }
    fitted
}

/// Returns the sum of all budgets.
fn total_bytes(settings: &Settings, role: Role) -> u64 {
    sized_bytes(settings, role) - settings.bytes("connection-buffers-max") + client_bytes(settings)
}

fn client_bytes(settings: &Settings) -> u64 {
    ClientMemory::new(settings.bytes("connection-buffers-max") as usize).total_limit() as u64
}

/// Returns the sum of the budgets for which the defaults make room.
fn sized_bytes(settings: &Settings, role: Role) -> u64 {
    fixed_bytes(settings, role) + memtable_budgets(settings, role) + cache_budgets(settings)
}

/// Returns the sum of the budgets that `cache-bytes` determines.
fn cache_budgets(settings: &Settings) -> u64 {
    settings.bytes("cache-bytes") + table_bytes(settings)
}

/// Returns the sum of the budgets that `memtable-bytes` determines: the memtables, on a cluster node the edit log, and
/// the buffers that the default `max-pair-bytes` enlarges.
fn memtable_budgets(settings: &Settings, role: Role) -> u64 {
    let memtable = settings.bytes("memtable-bytes");
    let edit_log = if role == Role::Standalone { 0 } else { memtable.min(MAX_EDIT_LOG_BYTES as u64) };
    let large_values = if settings.has_default_pair_limit() { large_value_bytes(settings, role) } else { 0 };
    MAX_MEMTABLES * memtable + edit_log + large_values
}

/// Returns what large values add to the WAL buffer and to the buffers for peers. The number of peers is not known yet,
/// and they are rarely all full at once, so one is counted.
fn large_value_bytes(settings: &Settings, role: Role) -> u64 {
    let peer = if role == Role::Standalone { 0 } else { peer_options(settings).large_value_bytes() as u64 };
    (2 * settings.max_value_bytes()).saturating_sub(WAL_BUFFER) + peer
}

/// Returns the options of the connections to other nodes, whose buffers grow with the largest value.
pub(super) fn peer_options(settings: &Settings) -> peer::Options {
    peer::Options { value_bytes: settings.max_value_bytes() as usize, ..peer::Options::default() }
}

fn fixed_bytes(settings: &Settings, role: Role) -> u64 {
    let large_values = if settings.has_default_pair_limit() { 0 } else { large_value_bytes(settings, role) };
    let hints = if role == Role::Standalone { 0 } else { HINTS };
    PROGRAM + WAL_BUFFER + large_values + hints + 2 * STAGED_BYTES as u64 + settings.bytes("connection-buffers-max")
}

/// Raises the default cache to its part of what the other budgets leave of this node's share of `bytes`.
fn grow_cache(settings: &mut Settings, role: Role, bytes: u64) {
    let others = sized_bytes(settings, role) - cache_budgets(settings);
    let spare = (bytes / settings.count("nodes-per-machine")).saturating_sub(others);
    let megabytes = (spare / SPARE_DIVISOR / MB).min(MAX_CACHE / MB);
    if *settings.place("cache-bytes") == Origin::Default && megabytes * MB > settings.bytes("cache-bytes") {
        // Cannot fail: the value lies between the default and the maximum.
        let _ = settings.set("cache-bytes", &format!("{megabytes}MB"), Origin::Default);
    }
}

/// Shrinks the memtables and the cache proportionally, unless they were set explicitly.
fn shrink(settings: &mut Settings, role: Role, bytes: u64) {
    let is_default = |name: &str| *settings.place(name) == Origin::Default;
    let (memtable, cache) = (settings.bytes("memtable-bytes"), settings.bytes("cache-bytes"));
    let (can_shrink_memtables, can_shrink_cache) = (is_default("memtable-bytes"), is_default("cache-bytes"));
    let kept =
        [(!can_shrink_memtables, memtable_budgets(settings, role)), (!can_shrink_cache, cache_budgets(settings))];
    let kept: u64 = kept.iter().filter(|(is_kept, _)| *is_kept).map(|(_, bytes)| bytes).sum();
    let all = memtable_budgets(settings, role) + cache_budgets(settings);
    let left = bytes.saturating_sub(fixed_bytes(settings, role) + kept);
    let share = |of: u64| (u128::from(left) * u128::from(of) / u128::from((all - kept).max(1))) as u64;
    // A memtable must fit several values of the maximum size, whose default shrinks with it.
    let value = if settings.has_default_pair_limit() { SMALL_PAIR_BYTES } else { settings.max_value_bytes() };
    let min_memtable = (4 * value).next_multiple_of(MB);
    if can_shrink_memtables {
        lower(settings, "memtable-bytes", share(memtable).max(min_memtable));
    }
    if can_shrink_cache {
        lower(settings, "cache-bytes", share(cache).max(MIN_CACHE));
    }
}

/// Raises default memtables and cache towards their efficient sizes, as far as they fit without the transactions' budget.
fn overlap_transactions(settings: &mut Settings, role: Role, bytes: u64) {
    const STEPS: u64 = 12;
    let sizes = [("memtable-bytes", EFFICIENT_MEMTABLE), ("cache-bytes", EFFICIENT_CACHE)];
    if sizes.iter().any(|(name, _)| *settings.place(name) != Origin::Default) {
        return;
    }
    for step in 1..=STEPS {
        let mut raised = settings.clone();
        for (name, efficient) in sizes {
            let megabytes = (efficient * step / STEPS).max(settings.bytes(name)) / MB;
            // Cannot fail: the value lies between the minimum and the default.
            let _ = raised.set(name, &format!("{megabytes}MB"), Origin::Default);
        }
        if sized_bytes(&raised, role) > bytes + 2 * STAGED_BYTES as u64 {
            return;
        }
        *settings = raised;
    }
}

fn lower(settings: &mut Settings, name: &str, bytes: u64) {
    let megabytes = (bytes / MB).min(settings.bytes(name) / MB);
    // Cannot fail: the value lies between the minimum and the default.
    let _ = settings.set(name, &format!("{megabytes}MB"), Origin::Default);
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use annulus_config::{Config, Origin, Settings};
    use annulus_env::Disk;
    use annulus_env::os::MemoryLimit;
    use annulus_env::sim::SimDisk;

    use super::{HINTS_FOLDER, MB, Role, fit, sized_bytes, total_bytes};

    /// Returns the resulting memtable and cache sizes in megabytes, and whether the sized budgets fit.
    fn fitted(limit: u64, set: &[(&str, &str)]) -> (u64, u64, bool) {
        let mut settings = Settings::new();
        set.iter().for_each(|(name, text)| settings.set(name, text, Origin::Flag((*name).to_owned())).unwrap());
        let config = Config { settings, file: None };
        let role = Role::detect(&config.settings, &SimDisk::new(1));
        let fitted = fit(&config, role, Some(MemoryLimit::Group(limit * MB))).settings;
        fitted.check().unwrap();
        let bytes = |name| fitted.bytes(name) / MB;
        (bytes("memtable-bytes"), bytes("cache-bytes"), sized_bytes(&fitted, role) <= limit * MB)
    }

    #[test]
    fn default_cache_grows_with_the_share_of_memory() {
        assert_eq!(fitted(4096, &[]), (64, 880, true));
        assert_eq!(fitted(40_960, &[]), (64, 10_096, true));
        assert_eq!(fitted(40_960, &[("nodes-per-machine", "10")]), (64, 880, true));
        assert_eq!(fitted(4096, &[("nodes-per-machine", "10")]), (64, 128, true));
        assert_eq!(fitted(40_960, &[("cache-bytes", "128MB")]), (64, 128, true));
        assert_eq!(fitted(8 << 20, &[]), (64, 1 << 20, true));
    }

    #[test]
    fn default_budgets_shrink_to_fit() {
        assert_eq!(fitted(512, &[]), (31, 62, true));
        assert_eq!(fitted(384, &[]), (15, 30, true));
        assert_eq!(fitted(256, &[]), (12, 60, false), "large transactions do not fit");
        assert_eq!(fitted(192, &[]), (6, 30, false));
        assert_eq!(fitted(128, &[]), (4, 8, false), "there is a least");
    }

    #[test]
    fn budgets_fit_every_limit_that_the_smallest_ones_fit() {
        let cluster: &[(&str, &str)] = &[("found", "3")];
        for (set, smallest_total) in [(&cluster[..0], 260), (cluster, 316)] {
            let mut previous = (0, 0);
            for limit in 64..=1280 {
                let (memtable, cache, fits) = fitted(limit, set);
                assert_eq!(fits, limit >= smallest_total, "{limit} MB with {set:?}");
                // The overlap with the transactions' budget ends at `smallest_total`.
                let is_monotonic = memtable >= previous.0 && cache >= previous.1;
                assert!(is_monotonic || limit == smallest_total, "{limit} MB with {set:?}");
                previous = (memtable, cache);
            }
        }
    }

    /// What 0.4.0 has derived, in megabytes: the machine's memory, and then `memtable-bytes` and `cache-bytes` of a single node and
    /// of a member.
    const RELEASED: &[(u64, [(u64, u64); 2])] = &[
        (64, [(4, 8), (4, 8)]),
        (128, [(4, 8), (4, 8)]),
        (160, [(4, 20), (4, 8)]),
        (192, [(6, 30), (4, 8)]),
        (224, [(9, 45), (4, 20)]),
        (256, [(12, 60), (6, 30)]),
        (260, [(4, 8), (7, 35)]),
        (288, [(4, 8), (9, 45)]),
        (316, [(7, 14), (4, 8)]),
        (384, [(15, 30), (5, 11)]),
        (448, [(23, 46), (10, 21)]),
        (512, [(31, 62), (16, 32)]),
        (640, [(46, 93), (26, 53)]),
        (768, [(62, 124), (37, 74)]),
        (896, [(64, 128), (48, 96)]),
        (1024, [(64, 128), (58, 117)]),
        (1280, [(64, 176), (64, 128)]),
        (1536, [(64, 240), (64, 171)]),
        (2048, [(64, 368), (64, 299)]),
        (3072, [(64, 624), (64, 555)]),
        (4096, [(64, 880), (64, 811)]),
        (8192, [(64, 1904), (64, 1835)]),
        (16384, [(64, 3952), (64, 3883)]),
        (32768, [(64, 8048), (64, 7979)]),
        (65536, [(64, 16240), (64, 16171)]),
    ];

    #[test]
    fn no_limit_is_below_that_of_the_last_release() {
        for limit in (64..4096).chain((4096..=65_536).step_by(61)) {
            // Sizes grew with the memory, except where the overlap with transactions ends.
            let (_, released) = RELEASED.iter().rfind(|(from, _)| *from <= limit).unwrap();
            for (role, (memtable, cache)) in [Role::Standalone, Role::Member].into_iter().zip(*released) {
                let config = Config { settings: Settings::new(), file: None };
                let fitted = fit(&config, role, Some(MemoryLimit::Group(limit * MB))).settings;
                let least = [
                    ("memtable-bytes", memtable * MB),
                    ("cache-bytes", cache * MB),
                    ("max-pair-bytes", memtable * MB / 4),
                    ("max-string-bytes", 512 * MB),
                    ("query-buffer-max", 32 * MB),
                    ("connection-buffers-max", 64 * MB),
                ];
                for (name, bytes) in least {
                    assert!(fitted.bytes(name) >= bytes, "{name} of a {role:?} with {limit} MB");
                }
            }
        }
    }

    #[test]
    fn total_counts_all_memory_for_clients() {
        let settings = Settings::new();
        assert_eq!((total_bytes(&settings, Role::Member) - sized_bytes(&settings, Role::Member)) / MB, 592 - 64);
        for (role, least) in [(Role::Standalone, 1477), (Role::Member, 1795)] {
            let fits = |limit: &u64| {
                let config = Config { settings: Settings::new(), file: None };
                total_bytes(&fit(&config, role, Some(MemoryLimit::Group(limit * MB))).settings, role)
                    <= limit * MB / 10 * 9
            };
            assert_eq!((64..4096).find(fits), Some(least), "{role:?}");
        }
    }

    #[test]
    fn explicit_budgets_are_kept() {
        assert_eq!(fitted(512, &[("memtable-bytes", "64MB")]), (64, 8, false));
        assert_eq!(fitted(512, &[("memtable-bytes", "16MB")]), (16, 128, true));
        assert_eq!(fitted(512, &[("cache-bytes", "100MB")]), (23, 100, true));
        assert_eq!(fitted(512, &[("memtable-bytes", "64MB"), ("cache-bytes", "128MB")]), (64, 128, false));
    }

    #[test]
    fn peer_buffers_and_access_table_are_counted() {
        assert_eq!(fitted(1024, &[]), (64, 128, true));
        let (memtable, _, fits) = fitted(1024, &[("found", "3")]);
        assert!(memtable < 64 && fits);
        let (_, cache, fits) = fitted(512, &[("max-data-bytes", "1GB"), ("maxmemory-policy", "allkeys-lru")]);
        assert!(cache < fitted(512, &[]).1 && fits);
    }

    #[test]
    fn member_that_restarts_without_flags_is_sized_as_a_member() {
        let (settings, disk) = (Settings::new(), SimDisk::new(1));
        let data = Path::new(settings.text("data"));
        disk.make_dir(data).unwrap();
        assert_eq!(Role::detect(&settings, &disk), Role::Standalone);
        disk.make_dir(&data.join(HINTS_FOLDER)).unwrap();
        assert_eq!(Role::detect(&settings, &disk), Role::Member);
    }

    #[test]
    fn unknown_limit_changes_nothing() {
        let config = Config { settings: Settings::new(), file: None };
        assert_eq!(fit(&config, Role::Member, None).settings.bytes("memtable-bytes"), 64 * MB);
    }
}
