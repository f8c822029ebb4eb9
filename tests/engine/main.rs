//! Storage engine integration tests: random workloads checked against a model, power loss at every disk write, failing,
//! full and corrupt disks, and racing threads. Most run on the simulated machine and are reproducible from a seed.

mod allocations;
mod background_io;
mod backpressure;
mod check;
mod commit_thread;
mod corruption;
mod crash;
mod disk_faults;
mod history;
mod images;
mod ingest;
mod interleaving;
mod model;
mod overwrites;
mod pending_replies;
mod pipelines;
mod range_hashes;
mod read_views;
mod restart;
mod salvage;
mod snapshot;
mod store;
mod test_node;
mod threads;
mod wal_keys;
