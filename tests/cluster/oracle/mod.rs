//! Checks that the history of all connections is one that a single Redis could have produced, that commands succeed
//! while their keys have a sound majority (`impairments.rs`), and that repairs and moves end.
//!
//! A seed draws a cluster size and a set of features (`mix.rs`), and runs many short rounds (`run/`). In each round a few
//! clients (`clients.rs`) send random requests (`workload.rs`) on a few new keys, in some rounds under faults
//! (`outage.rs`) or during long events (`run/events.rs`, `run/pairs.rs`). Then `search.rs` looks for an order in which the
//! model (`model.rs`) gives the same replies.
//!
//! | variable | effect |
//! | --- | --- |
//! | `ANNULUS_CLUSTER_SEED`, `ANNULUS_CLUSTER_SEEDS` | the first seed (0) and the number of seeds (1), instead of the fixed ones |
//! | `ANNULUS_CLUSTER_NODES` | runs on this many nodes |
//! | `ANNULUS_CLUSTER_OFF`, `ANNULUS_CLUSTER_ON` | switch features off or on, such as `Ttls Kills`; see `mix.rs` |
//! | `ANNULUS_CLUSTER_ONLY` | switches off all features but these |
//! | `ANNULUS_CLUSTER_PAIR` | the two events that overlap, such as `Restores Joins` |
//! | `ANNULUS_CLUSTER_THRESHOLDS` | shrinks only these of the seed's thresholds, such as `FrameBytes RunKeys` |
//! | `ANNULUS_CLUSTER_BUG` | the bugs that `planted.rs` has to catch, or `all` |

mod archive;
mod clients;
pub(crate) mod history;
mod impairments;
mod mix;
pub(crate) mod model;
mod outage;
#[cfg(debug_assertions)]
mod planted;
mod report;
mod run;
pub(crate) mod search;
mod streams;
mod tests;
#[cfg(debug_assertions)]
pub(crate) mod thresholds;
mod values;
mod workload;

use crate::oracle::mix::{Feature, Mix};
use crate::oracle::run::Run;
use crate::scenarios::random_registers::env_number;

/// They cover all cluster sizes and features in about a minute.
const FIXED_SEEDS: &[u64] = &[9, 74, 105, 124, 134, 138, 185, 200, 202, 227, 249, 269];

#[test]
fn histories_are_those_of_a_single_redis() {
    let first = env_number("ANNULUS_CLUSTER_SEED", 0);
    let is_chosen = ["ANNULUS_CLUSTER_SEED", "ANNULUS_CLUSTER_SEEDS"].iter().any(|name| std::env::var(name).is_ok());
    let chosen = first..first + env_number("ANNULUS_CLUSTER_SEEDS", 1);
    for seed in if is_chosen { Vec::from_iter(chosen) } else { FIXED_SEEDS.to_vec() } {
        let mix = Mix::draw(seed);
        println!("{mix:?}");
        Run::start(mix).complete();
    }
}

#[test]
fn histories_with_uploads_are_those_of_a_single_redis() {
    use Feature::*;
    let common = [SizeLimits, Uploads, Hashes, Chunks, Ttls, FieldTtls, Multi, Pipelines, Scripts, SmallThresholds];
    for (seed, nodes, fault) in [(1, 1, PowerLoss), (2, 3, Kills), (3, 5, Cuts)] {
        Run::start(Mix::focus(seed, nodes, &[&common[..], &[fault]].concat())).complete();
    }
}

#[test]
fn moves_with_images_lose_nothing() {
    use Feature::*;
    for (seed, pair) in [(3, [Joins, Kills]), (4, [Replacements, Damage])] {
        Run::start(Mix::focus_on_pair(seed, 3, pair, &[SmallThresholds, Multi, Scripts])).complete();
    }
}

#[test]
fn pairs_of_events_lose_nothing() {
    use Feature::*;
    for (seed, pair) in [(1, [Backups, Kills]), (1, [Restores, Joins]), (2, [Replacements, Damage])] {
        Run::start(Mix::focus_on_pair(seed, 3, pair, &[Availability, Multi, Scripts])).complete();
    }
}

#[test]
fn steps_agree_with_the_history_during_pairs_of_events() {
    use Feature::*;
    for (seed, pair) in [(1, [Joins, Kills]), (1, [Restores, Flushes]), (2, [Replacements, Damage])] {
        Run::start(Mix::focus_on_pair(seed, 3, pair, &[Steps, Multi, Scripts])).complete();
    }
}
