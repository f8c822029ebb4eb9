//! Tests of the replica over a real engine on a simulated machine.

mod actions;
mod clock_agreement;
mod clock_steps;
mod copies;
mod delete_markers;
mod deltas;
mod eviction;
mod expiry_index;
mod expiry_timer;
mod flush_db;
mod harness;
mod large_hashes;
mod large_lists;
mod large_sorted_sets;
mod large_streams;
mod leader;
mod model;
mod power_loss;
mod purge;
mod purge_rounds;
mod reaper;
mod replication;
mod siblings;
mod space;
mod value_types;
mod whole_collections;
