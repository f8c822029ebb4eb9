//! Fuzz tests: random input for every parser of untrusted bytes, and random output checked by an independent parser.
//!
//! The properties use proptest, so a failure prints the smallest failing input. `PROPTEST_CASES=100000` runs more
//! cases, and `PROPTEST_RNG_SEED=n` repeats a run.

mod messages;
mod numbers;
mod records;
mod replies;
mod requests;
mod scripts;

use proptest::prelude::ProptestConfig;

/// The configuration for all properties: `cases` cases, or a twentieth in a quick run, unless the environment overrides it, and no
/// failure files on disk.
fn config(cases: u32) -> ProptestConfig {
    let cases = if cfg!(feature = "slow-tests") { cases } else { cases / 20 };
    let defaults = ProptestConfig::default();
    let asked = std::env::var_os("PROPTEST_CASES").is_some();
    ProptestConfig { cases: if asked { defaults.cases } else { cases }, failure_persistence: None, ..defaults }
}
