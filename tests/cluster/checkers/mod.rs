//! A linearizability checker for the history of one key.
//!
//! The oracle's search is exponential in the writes of unknown outcome, so its clients limit them. This checker treats
//! equivalent ones as interchangeable, which lets clients keep writing one key through a long series of faults.

pub(crate) mod history;
pub(crate) mod key_model;
pub(crate) mod linearizability;
