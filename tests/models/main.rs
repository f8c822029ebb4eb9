//! Exhaustive checks of protocol rules on small abstract models. They use none of the product's code.
//!
//! Change a rule here before changing it in `src`. Each rejected alternative must keep failing, which shows that the check can.

mod early_commits;
mod images;
mod incremental_sync;
mod purged_deletes;
mod replacing_writes;
mod salvage;
mod search;
mod staged_versions;
mod steps;
mod unmerged_records;
mod uploads;
