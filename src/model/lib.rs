//! Vector clocks, collections, ring, quorums, Paxos and membership, without IO.

#![cfg_attr(
    all(test, not(feature = "slow-tests")),
    allow(dead_code, unused_imports, reason = "the slow tests use them")
)]

pub mod causality;
pub mod collection;
pub mod membership;
pub mod paxos;
pub mod quorum;
pub mod ring;
