//! What a seed tests: the cluster's size and settings, the kinds of requests, and the kinds of faults.

use std::collections::BTreeSet;

use crate::oracle::model::Evictable;
use crate::oracle::outage::{LONG_FAULTS, all_faults};
use crate::scenarios::random_registers::env_number;
use crate::sim::cluster::Overrides;
use crate::sim::faults::Rng;

const OFF_ON_ONE_NODE: &[Feature] = &[
    Feature::Cuts,
    Feature::SlowLinks,
    Feature::Joins,
    Feature::Restores,
    Feature::Stalls,
    Feature::SlowWriters,
    Feature::SlotOrdering,
    Feature::ClosedConnections,
    Feature::NarrowLinks,
    Feature::Damage,
    Feature::StrandedSets,
    Feature::Replacements,
    Feature::Decommissions,
    Feature::HeldLevel,
    Feature::Finalize,
    Feature::Regroups,
    Feature::GroupLeaders,
    Feature::FileDamage,
    Feature::Pairs,
    Feature::EarlyCommits,
];
/// The long events of a pair, repeated by their frequency. Here, a node that is killed or stopped stays down for a while.
fn paired_events() -> &'static [Feature] {
    use Feature::*;
    &[
        Damage,
        Damage,
        Damage,
        FileDamage,
        FileDamage,
        Restores,
        Restores,
        Restores,
        Joins,
        Joins,
        Replacements,
        Replacements,
        Decommissions,
        Decommissions,
        Kills,
        Kills,
        GracefulStops,
        Backups,
        Flushes,
        Regroups,
        Finalize,
    ]
}
/// The `max-data-bytes` of a cache: the keys of a round or two.
pub(crate) const CACHE_BYTES: u64 = 1024;
const HEALTHY_ROUNDS: usize = 12;
/// How often each short fault of a focused mix occurs.
const FOCUSED_REPEATS: usize = 4;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Feature {
    Lists,
    Hashes,
    Sets,
    SortedSets,
    Streams,
    /// Commands on keys of another type.
    MixedTypes,
    /// Rounds whose keys share a slot.
    HashTags,
    Ttls,
    Blocking,
    Flushes,
    /// KEYS inside transactions.
    Listing,
    Publish,
    /// The messages of a channel arrive in commit order, until the first fault.
    MessageOrder,
    Pipelines,
    /// The setting `ordering slot`.
    SlotOrdering,
    /// The setting `exactly-once-updates`.
    ExactlyOnce,
    /// MSET, MGET, DEL and EXISTS on several keys, outside transactions.
    MultiKey,
    Multi,
    Watch,
    Scripts,
    UndeclaredKeys,
    /// Scripts that compute a key from a random draw or a reply.
    RandomScripts,
    SlowScripts,
    /// Slow scripts that queue for longer than tombstone collection waits.
    Backlog,
    /// Tiny limits, and commands that exceed them.
    SizeLimits,
    /// Collections of a few elements are stored in chunks.
    Chunks,
    /// Tombstones are collected every second.
    Purges,
    /// Other writes fill the memtables, at times faster than they are flushed.
    FullMemtables,
    Kills,
    PowerLoss,
    Pauses,
    Cuts,
    SlowLinks,
    FullDisks,
    FailingDisks,
    ClockSteps,
    Joins,
    Restores,
    /// A leader's messages arrive after others have taken over.
    Stalls,
    /// Some nodes take long to fsync during faults, and one always, so that it is avoided.
    SlowDisks,
    /// In every round, some links are much slower than others.
    UnevenLinks,
    /// A client reads through other nodes as soon as it has a reply.
    ReadBack,
    /// A watched absent key is written and deleted.
    UndoneWrites,
    /// Another replica has missed the writes that a restore loses.
    LaggingReplica,
    /// With three, any two replicas that have a write are a majority.
    FiveReplicas,
    /// Writes reach a minority long before the rest, while clients read through one node after another.
    SlowWriters,
    /// Rounds with one flush and only single commands, which do not queue behind it as transactions and pipelines do.
    FlushRaces,
    /// Internal batches, messages and pages are tiny; see `thresholds.rs`.
    SmallThresholds,
    /// Memtables are flushed every few milliseconds, and no read is served from the page cache.
    ColdReads,
    /// TIME in transactions.
    Times,
    ConsumerGroups,
    FieldTtls,
    /// Cache mode, in which any key may be evicted.
    Eviction,
    /// Cache mode, in which only keys with a TTL may be evicted.
    VolatileEviction,
    /// CLIENT PAUSE, which is no fault: every command succeeds afterwards.
    ClientPauses,
    /// The cluster is held at the protocol level of the previous release.
    HeldLevel,
    /// RING FINALIZE while clients work.
    Finalize,
    /// Connections between live nodes are reset.
    ClosedConnections,
    /// Connections have little bandwidth.
    NarrowLinks,
    /// A bit flips anywhere in an SSTable.
    Damage,
    /// A node dies with SETs that only it stores, and returns after their keys have been overwritten.
    StrandedSets,
    GracefulStops,
    /// A node loses its disk, and a new one takes its name.
    Replacements,
    Decommissions,
    /// With `SizeLimits`: strings and fields above `max-pair-bytes`, and gaps in strings.
    Uploads,
    /// The cluster is founded with its partitions in groups.
    Groups,
    /// RING REGROUP while clients work.
    Regroups,
    /// A cluster-wide `cluster-mode no`, with which one node leads all partitions of a group.
    GroupLeaders,
    /// An early commit is interrupted.
    EarlyCommits,
    /// BITOP, whose sources are long with `Uploads`.
    Bitmaps,
    /// A bit flips in any other file than the store's SSTables.
    FileDamage,
    /// Commands must succeed during a fault too, while their keys have a sound, reachable majority.
    Availability,
    /// Two long events overlap.
    Pairs,
    /// A backup is open during the other event of a pair.
    Backups,
    /// The setting `redis-replies`.
    RedisReplies,
    Json,
    BloomFilters,
    /// A follower takes steps during a pair.
    Steps,
}

/// The features by the percentage of seeds that have them.
fn frequencies() -> [(u64, &'static [Feature]); 21] {
    use Feature::*;
    [
        (100, &[MessageOrder, MultiKey]),
        (30, &[SlotOrdering, ExactlyOnce]),
        (75, &[Pipelines, Multi, Scripts, Chunks]),
        (
            50,
            &[
                Lists,
                Hashes,
                Sets,
                SortedSets,
                Streams,
                HashTags,
                Ttls,
                Blocking,
                Watch,
                UndeclaredKeys,
                RandomScripts,
                SlowScripts,
                Purges,
                Kills,
                PowerLoss,
            ],
        ),
        (30, &[MixedTypes, Flushes, Listing, Publish, SizeLimits, FullMemtables, Pauses, Cuts, SlowLinks]),
        (20, &[Backlog, FullDisks, FailingDisks, ClockSteps, Joins, Restores]),
        (30, &[Stalls, SlowDisks, UnevenLinks, ReadBack, UndoneWrites, LaggingReplica, FiveReplicas, SlowWriters]),
        (10, &[FlushRaces]),
        (100, &[SmallThresholds]),
        (50, &[ConsumerGroups, FieldTtls, Finalize]),
        (30, &[ColdReads, NarrowLinks, GracefulStops, ClientPauses]),
        (15, &[Replacements, Decommissions]),
        (8, &[Eviction, VolatileEviction]),
        (15, &[HeldLevel]),
        (30, &[Times, ClosedConnections, Damage, StrandedSets]),
        (70, &[Uploads]),
        (40, &[Groups, Regroups, GroupLeaders]),
        (50, &[Bitmaps, Pairs]),
        (20, &[FileDamage]),
        (100, &[Availability]),
        (0, &[Backups]),
    ]
}

/// Like [`frequencies`]. These have a generator of their own, so that a further one changes no other draw of a seed.
const LATER_FREQUENCIES: [(u64, Feature); 5] = [
    (20, Feature::RedisReplies),
    (50, Feature::EarlyCommits),
    (30, Feature::Json),
    (50, Feature::BloomFilters),
    (0, Feature::Steps),
];

/// The features that an environment variable names.
fn named_in(variable: &str) -> Vec<Feature> {
    let find = |name: &str| {
        let later = LATER_FREQUENCIES.iter().map(|(_, feature)| feature);
        let mut all = frequencies().into_iter().flat_map(|(_, features)| features).chain(later);
        *all.find(|feature| format!("{feature:?}") == name).unwrap_or_else(|| panic!("{variable}: no feature {name}"))
    };
    std::env::var(variable).unwrap_or_default().split_whitespace().map(find).collect()
}

/// Returns `None` if no two of `events` go together. Two replacements would need `annulus recover`.
fn draw_pair(events: &[Feature], rng: &mut Rng) -> Option<[Feature; 2]> {
    use Feature::*;
    let pairs = events.iter().flat_map(|first| events.iter().map(move |second| [*first, *second]));
    let pairs = Vec::from_iter(pairs.filter(|[first, second]| {
        first != second || matches!(first, Damage | FileDamage | Restores | Joins | Decommissions | Kills)
    }));
    (!pairs.is_empty()).then(|| rng.pick(&pairs))
}

#[derive(Clone, Debug)]
pub(crate) struct Mix {
    pub(crate) seed: u64,
    pub(crate) nodes: usize,
    features: BTreeSet<Feature>,
    pair: Option<[Feature; 2]>,
    repeats: usize,
}

impl Mix {
    pub(crate) fn draw(seed: u64) -> Mix {
        Mix::draw_among(seed, &[1, 1, 3, 3, 3, 5, 5, 7])
    }

    /// Draws a mix of `features` and random data types. It repeats the faults among them.
    pub(crate) fn focus(seed: u64, nodes: usize, features: &[Feature]) -> Mix {
        use Feature::*;
        let mut mix = Mix::draw_among(seed, &[nodes as u64]);
        mix.features.retain(|feature| matches!(feature, Lists | Hashes | Sets | SortedSets | Streams));
        mix.features.extend(features);
        Mix { pair: None, repeats: FOCUSED_REPEATS, ..mix }
    }

    /// Like [`Mix::focus`], with a pair of events.
    pub(crate) fn focus_on_pair(seed: u64, nodes: usize, pair: [Feature; 2], features: &[Feature]) -> Mix {
        Mix { pair: Some(pair), ..Mix::focus(seed, nodes, &[features, &[Feature::Pairs]].concat()) }
    }

    fn draw_among(seed: u64, sizes: &[u64]) -> Mix {
        let mut rng = Rng(seed ^ 0x006d_6978);
        let nodes = env_number("ANNULUS_CLUSTER_NODES", rng.pick(sizes)) as usize;
        let mut features = BTreeSet::new();
        for (percent, group) in frequencies() {
            features.extend(group.iter().copied().filter(|_| rng.below(100) < percent));
        }
        let mut later_rng = Rng(seed ^ 0x6c61_7465);
        for (percent, feature) in LATER_FREQUENCIES {
            if later_rng.below(100) < percent {
                features.insert(feature);
            }
        }
        let is_restricted = std::env::var("ANNULUS_CLUSTER_ONLY").is_ok();
        if is_restricted {
            features = named_in("ANNULUS_CLUSTER_ONLY").into_iter().collect();
        }
        features.extend(named_in("ANNULUS_CLUSTER_ON"));
        features.retain(|feature| nodes > 1 || !OFF_ON_ONE_NODE.contains(feature));
        let off = named_in("ANNULUS_CLUSTER_OFF");
        features.retain(|feature| !off.contains(feature));
        if !features.contains(&Feature::HeldLevel) {
            features.remove(&Feature::Finalize);
        }
        if features.contains(&Feature::Groups) {
            features.remove(&Feature::Regroups);
        }
        if !features.contains(&Feature::SizeLimits) {
            features.remove(&Feature::Uploads);
        }
        if features.contains(&Feature::HeldLevel) {
            features.retain(|feature| !matches!(feature, Feature::Json | Feature::BloomFilters | Feature::Steps));
        }
        // The model does not know the bytes of a filter, which string commands would see, nor its size.
        if features.contains(&Feature::MixedTypes) || features.contains(&Feature::SizeLimits) {
            features.remove(&Feature::BloomFilters);
        }
        // A pair may have events that the mix lacks, or rare ones would hardly ever meet.
        let is_allowed = |kind: &Feature| match kind {
            Feature::Regroups | Feature::Finalize => features.contains(kind),
            _ => features.contains(kind) || !is_restricted && !off.contains(kind),
        };
        let events = Vec::from_iter(paired_events().iter().copied().filter(is_allowed));
        let is_drawn = features.remove(&Feature::Pairs);
        let pair = match named_in("ANNULUS_CLUSTER_PAIR")[..] {
            [first, second] if nodes > 1 => Some([first, second]),
            [] if is_drawn => draw_pair(&events, &mut rng),
            [] | [_, _] => None,
            _ => panic!("ANNULUS_CLUSTER_PAIR has to name two events"),
        };
        features.extend(pair.map(|_| Feature::Pairs));
        Mix { seed, nodes, features, pair, repeats: 1 }
    }

    pub(crate) fn pair(&self) -> [Feature; 2] {
        self.pair.unwrap()
    }

    pub(crate) fn is_focused(&self) -> bool {
        self.repeats > 1
    }

    pub(crate) fn healthy_rounds(&self) -> usize {
        if self.is_focused() && !self.faults().is_empty() { 1 } else { HEALTHY_ROUNDS }
    }

    /// One entry for each round with faults.
    pub(crate) fn faults(&self) -> Vec<Feature> {
        let kinds = all_faults().into_iter().filter(|kind| self.has(*kind));
        kinds.flat_map(|kind| vec![kind; if LONG_FAULTS.contains(&kind) { 1 } else { self.repeats }]).collect()
    }

    pub(crate) fn has(&self, feature: Feature) -> bool {
        self.features.contains(&feature)
    }

    pub(crate) fn evictable(&self) -> Evictable {
        match (self.has(Feature::Eviction), self.has(Feature::VolatileEviction)) {
            (true, _) => Evictable::AllKeys,
            (false, true) => Evictable::KeysWithTtl,
            (false, false) => Evictable::Nothing,
        }
    }

    pub(crate) fn replicas(&self) -> usize {
        if self.nodes >= 5 && self.has(Feature::FiveReplicas) { 5 } else { 3 }
    }

    pub(crate) fn settings(&self, rng: &mut Rng) -> Overrides {
        let mut settings = vec![("memtable-bytes", "1MB"), ("cache-bytes", "1MB")];
        if self.has(Feature::SizeLimits) {
            settings.extend([("max-pair-bytes", "1KB"), ("keys-reply-max", rng.pick(&["1", "2", "3"]))]);
        } else {
            settings.extend([("max-pair-bytes", "256KB"), ("max-string-bytes", "512MB")]);
        }
        if self.has(Feature::Uploads) {
            settings.push(("max-string-bytes", "32KB"));
        }
        if self.has(Feature::Chunks) {
            settings.push(("collection-inline-max", rng.pick(&["64", "128"])));
        }
        if self.has(Feature::Purges) {
            settings.push(("purge-interval", "1s"));
        }
        if self.has(Feature::SlotOrdering) {
            settings.push(("ordering", "slot"));
        }
        if self.has(Feature::ExactlyOnce) {
            settings.push(("exactly-once-updates", "yes"));
        }
        if self.has(Feature::RedisReplies) {
            settings.push(("redis-replies", "yes"));
        }
        if self.nodes >= 5 {
            settings.push(("replicas", self.replicas().to_string().leak()));
        }
        if self.has(Feature::Groups) {
            settings.push(("placement", "groups"));
        }
        if self.has(Feature::HeldLevel) {
            settings.push(("upgrade-hold", "yes"));
        }
        let policies: &[&str] = match self.evictable() {
            Evictable::Nothing => &[],
            Evictable::KeysWithTtl => &["volatile-lru", "volatile-ttl", "volatile-random"],
            Evictable::AllKeys => &["allkeys-lru", "allkeys-lfu", "allkeys-random"],
        };
        if !policies.is_empty() {
            settings.push(("max-data-bytes", CACHE_BYTES.to_string().leak()));
            settings.push(("maxmemory-policy", rng.pick(policies)));
        }
        settings.leak()
    }
}
