//! The simulated clusters that plain `cargo test` runs: a few modules of `main.rs`, which has them all.

#![allow(dead_code, unused_imports, reason = "the other scenarios use the rest of the simulator")]

pub(crate) mod checkers;
pub(crate) mod sim;

mod oracle {
    pub(crate) mod history;
}

mod scenarios {
    mod lists;
    mod power_loss;
    mod txn_log;
}
