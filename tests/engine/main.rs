//! Storage engine integration tests: random workloads checked against a model, power loss at every disk write, failing,
//! full and corrupt disks, and racing threads. Most run on the simulated machine and are reproducible from a seed.

#![expect(clippy::unwrap_used, reason = "what fails here fails the test")]

mod allocations;
mod backpressure;
mod check;
mod corruption;
mod crash;
mod disk_faults;
mod history;
mod ingest;
mod interleaving;
mod model;
mod overwrites;
mod pending_replies;
mod pipelines;
mod read_views;
mod restart;
mod salvage;
mod snapshot;
mod store;
mod test_node;
mod threads;
