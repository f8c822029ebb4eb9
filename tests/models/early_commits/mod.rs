//! Early commits: the executor runs a batch on its own grants, and sends one message with the lock request, a hash of those grants
//! and the log's entry (`src/kv/coordinator/locking/early.rs`). The property is strict serializability beside `GET`, `SET` and `INCR`.
//!
//! - **E1** The keys have three replicas, which also store the log. The executor leads the keys, and is not quarantined.
//! - **E2** A replica stores the entry only while it holds the batch's locks, if its records and promises are the executor's, and
//!   if it is not quarantined.
//! - **E3** The executor stores the entry only after another replica has. Any two copies commit it.
//! - **E4** The entry lists all three as lock holders. Later heads may list only the executor and a replica that has agreed.
//! - **E5** To give a batch up, the executor first writes the log without it to a majority.
//! - **E6** The executor fsyncs a *mark* instead of its locks. A restart turns that into a lock on all keys, which only a message of
//!   a later ballot ends. The executor removes its mark only after it has merged all committed records.
//! - **E7** The executor grants only records that are durable, or that the log keeps for it. The log keeps them until an fsync.
//! - **E8** The batch's dots are later than the times that purge rounds have closed on both nodes. Purge floors may differ.
//! - **E9** A replica refuses the entry if a key has expired since the batch ran.
//! - **E10** A replica refuses the entry if it knows of a later incarnation of the executor.
//! - **E11** The head of a partition's log never becomes a hint, and a copy that a repair has brought is no agreement. The executor
//!   appends its own copy at the first agreement, and gives the batch up unless that is then the key's greatest version.
//!
//! The model has two keys in one partition, one log, one clock and batches of one transaction. It has no siblings, deltas or stored
//! replies. An entry with new pieces is written in an ordinary round, after a replica has agreed.

mod acceptor;
mod checks;
mod clients;
mod events;
mod executor;
mod history;
mod locks;
mod log;
mod purges;
mod reduction;
mod replica;
mod scope;
mod small_set;
mod state;
mod syncs;
mod version;
