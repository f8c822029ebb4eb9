//! `annulus snapshot`: makes a verified copy of a stopped node's data directory.

use std::path::Path;

use annulus_env::Env;
use annulus_kv::ledger::{self, Ledger};
use annulus_kv::replica::{Failure, write_snapshot};
use annulus_node::Error;
use annulus_node::data_dir::{check_store, is_inside};
use annulus_storage::{FOLDER, Inspection, Snapshot};

/// Copies the data directory `dir` to `to`, which must be empty or absent, and returns the inspection of the copy.
///
/// # Errors
/// Fails if a node has `dir` open, if `dir` is damaged, and on disk errors.
pub fn snapshot(env: &Env, dir: &Path, to: &Path) -> Result<Inspection, Error> {
    let ledger = Ledger::read(&*env.disk, dir).map_err(|error| match error {
        ledger::Error::Locked { .. } => Error::Running { path: dir.to_owned() },
        error => Error::from(error),
    })?;
    check_store(&*env.disk, dir, &ledger.facts)?;
    if is_inside(&*env.disk, to, dir) {
        let what = format!("{}: a snapshot cannot be written inside its own data directory", to.display());
        return Err(Failure::Refused(what.into()).into());
    }
    let snapshot = Snapshot::of_stopped(&env.disk, &dir.join(FOLDER))?;
    Ok(write_snapshot(&snapshot, &ledger.facts, env.clock.wall_ms(), to)?)
}
