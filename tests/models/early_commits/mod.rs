//! Early commits.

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
