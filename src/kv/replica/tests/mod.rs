//! Tests of the replica over a real engine on a simulated machine.

mod actions;
#[cfg(feature = "slow-tests")]
mod clock_agreement;
mod clock_steps;
#[cfg(feature = "slow-tests")]
mod copies;
mod damage;
mod delete_markers;
mod deltas;
mod eviction;
mod expiry_index;
mod expiry_timer;
#[cfg(feature = "slow-tests")]
mod flush_db;
mod harness;
mod large_hashes;
mod large_lists;
mod large_sorted_sets;
mod large_streams;
mod leader;
#[cfg(feature = "slow-tests")]
mod model;
mod power_loss;
mod purge;
mod purge_rounds;
mod reaper;
mod replication;
mod siblings;
#[cfg(feature = "slow-tests")]
mod space;
mod value_types;
mod whole_collections;
