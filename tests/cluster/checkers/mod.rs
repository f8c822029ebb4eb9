//! Linearizability checkers for the histories that clients observe.

pub(crate) mod history;
pub(crate) mod key_model;
pub(crate) mod keyspace_model;
pub(crate) mod linearizability;
pub(crate) mod serializability;
