//! Snapshots: copies of a node's data directory from which a node can start. Used by `annulus snapshot` and the
//! SNAPSHOT command.
//!
//! The store is copied and verified first. The ledger is written last, so a directory with a ledger is a complete copy,
//! and startup refuses one without. The ledger matches the moment of the snapshot: a flush decided earlier is in both
//! store and ledger, and a later one is in neither. The copy is the same node in an earlier state, and its ledger
//! records that. Like every start, its next start raises the incarnation above the wall clock, so no dot is issued
//! twice.
//!
//! A failed snapshot removes its files, which frees the space and the name for the next attempt.

use std::io::{self, ErrorKind};
use std::path::Path;

use annulus_env::Disk;
use annulus_storage::{FOLDER, Inspection, Snapshot, inspect};

use crate::clock::file;
use crate::ledger::{Facts, Ledger};
use crate::replica::{Failure, Replica};

impl Replica {
    /// Writes a snapshot of all acknowledged writes, and possibly some concurrent ones, to `to`, which must be empty or
    /// absent. Blocks on disk, so call it only on the blocking pool.
    ///
    /// # Errors
    /// Returns the reason why no snapshot was made.
    pub(crate) fn snapshot(&self, to: &Path) -> Result<Inspection, Failure> {
        let (facts, snapshot) = loop {
            let facts = self.ledger.facts();
            let snapshot = self.engine.snapshot()?;
            // A flush in between would be in only one of the two.
            if self.ledger.facts().flushes == facts.flushes {
                break (facts, snapshot);
            }
        };
        let copied = write_snapshot(&snapshot, &facts, self.clock.system_time_ms(), to);
        match &copied {
            Ok(Inspection { files, bytes, .. }) => {
                tracing::info!(to = %to.display(), files, bytes, "snapshot created and verified");
            }
            Err(failure) => tracing::warn!(to = %to.display(), %failure, "snapshot failed"),
        }
        copied
    }
}

/// Writes and verifies a copy, in `to`, of the data directory with the store `snapshot` and the ledger contents
/// `facts`. `now_ms` is the current wall clock time.
///
/// # Errors
/// Returns the reason why no snapshot was made. Any leftovers have no ledger, so they cannot be mistaken for one.
pub fn write_snapshot(snapshot: &Snapshot, facts: &Facts, now_ms: u64, to: &Path) -> Result<Inspection, Failure> {
    let disk = &**snapshot.disk();
    let is_new = match disk.list(to) {
        Ok(names) if names.is_empty() => false,
        Ok(names) => {
            // A killed process cannot have cleaned up.
            let hint = if names == [FOLDER] { "; it contains an unfinished snapshot: remove that" } else { "" };
            let to = to.display();
            let what = format!("{to}: the snapshot directory is not empty{hint}");
            return Err(Failure::Refused(what.into()));
        }
        Err(error) if error.kind() == ErrorKind::NotFound => true,
        Err(error) => return Err(storage_failure(error)),
    };
    let names = dirs_to_sync(disk, to);
    write(snapshot, facts, now_ms, to, &names).inspect_err(|_| {
        // The topmost directory already existed.
        let made = names.split_last().map_or(&[][..], |(_, made)| made);
        remove_partial(disk, to, if is_new { made } else { &[] });
    })
}

fn storage_failure(error: io::Error) -> Failure {
    Failure::Storage(error.to_string().into())
}

/// Writes and verifies the copy, and fsyncs the directories `names`.
fn write(snapshot: &Snapshot, facts: &Facts, now_ms: u64, to: &Path, names: &[&Path]) -> Result<Inspection, Failure> {
    let disk = &**snapshot.disk();
    let store = to.join(FOLDER);
    disk.make_dir(&store).map_err(storage_failure)?;
    snapshot.copy_to(&store)?;
    let found = inspect(disk, &store)?;
    if let Some(damage) = found.damages().next() {
        let to = to.display();
        let path = damage.path.display();
        let what = format!("{to}: the snapshot is damaged: {path} at {}: {}", damage.offset, damage.what);
        return Err(Failure::Storage(what.into()));
    }
    names.iter().try_for_each(|dir| disk.sync_dir(dir)).map_err(storage_failure)?;
    let data = snapshot.dir().parent().unwrap_or(Path::new("."));
    file::copy(disk, data, to).map_err(storage_failure)?;
    Ledger::write_copy(disk, to, facts, now_ms)?;
    Ok(found)
}

/// Removes the files of a failed snapshot from `to`, and the directories `made` for it, innermost first.
fn remove_partial(disk: &dyn Disk, to: &Path, made: &[&Path]) {
    let gone = |removed: io::Result<()>| match removed {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        other => other,
    };
    let store = to.join(FOLDER);
    let removed = [&*store, to].into_iter().try_for_each(|dir| {
        let names = disk.list(dir).unwrap_or_default();
        names.iter().filter(|name| *name != FOLDER).try_for_each(|name| gone(disk.remove(&dir.join(name))))
    });
    let removed = removed.and_then(|()| [&*store].iter().chain(made).try_for_each(|dir| gone(disk.remove_dir(dir))));
    if let Err(error) = removed {
        tracing::warn!(%error, to = %to.display(), "a failed snapshot left files behind: remove them");
    }
}

/// Returns the directories to fsync so that a copy in `to` is reachable: `to` and its ancestors, up to the first one
/// that already exists.
fn dirs_to_sync<'a>(disk: &dyn Disk, to: &'a Path) -> Vec<&'a Path> {
    let is_new = |dir: &Path| matches!(disk.list(dir), Err(error) if error.kind() == ErrorKind::NotFound);
    let above = to.ancestors().skip(1).map(|dir| if dir.as_os_str().is_empty() { Path::new(".") } else { dir });
    let mut names = vec![to];
    for dir in above {
        names.push(dir);
        if !is_new(dir) {
            break;
        }
    }
    names
}

#[cfg(test)]
mod tests {
    use std::path::Path;
    use std::sync::Arc;

    use annulus_base::types::PartitionLayout;
    use annulus_env::Disk as _;
    use annulus_env::sim::{Fault, SimMachine, Survival};
    use annulus_storage::{Durability, Engine, Options, Snapshot};

    use super::write_snapshot;
    use crate::ledger::Ledger;
    use crate::replica::{Failure, PurgeFloors};

    /// Returns a stopped node and a snapshot of its store.
    fn stopped() -> (SimMachine, Ledger, Snapshot) {
        let machine = SimMachine::new(1);
        let data = Path::new("/data");
        let env = machine.env();
        let ledger =
            Ledger::found(Arc::clone(&env.disk), &*env.random, data, PartitionLayout::default()).expect("a new node");
        let options = Options::new(data.join("store"), Durability::Sync);
        let engine = Engine::open(&env, options, PurgeFloors::new(&ledger.facts())).expect("a sound disk");
        engine.close().expect("a sound disk");
        let snapshot = Snapshot::of_stopped(&env.disk, &data.join("store")).expect("it is closed");
        (machine, ledger, snapshot)
    }

    #[cfg(feature = "slow-tests")]
    #[test]
    fn failed_snapshot_leaves_nothing_behind() {
        for is_there in [false, true] {
            let mut failures = 0;
            for at in 0.. {
                let (machine, ledger, snapshot) = stopped();
                let to = Path::new("/some/place");
                if is_there {
                    machine.disk.make_dir(to).expect("a sound disk");
                }
                let before = machine.disk.files();
                let first = machine.disk.operations();
                machine.disk.fail_at(first + at, Fault::Full);
                let copied = write_snapshot(&snapshot, &ledger.facts(), 1, to);
                machine.disk.heal();
                if copied.is_err() {
                    failures += 1;
                    assert_eq!(machine.disk.files(), before, "operation {at}");
                    assert_eq!(machine.disk.list(to).is_ok(), is_there, "operation {at}");
                    write_snapshot(&snapshot, &ledger.facts(), 1, to).expect("there is room again");
                } else if machine.disk.operations() <= first + at {
                    break;
                }
            }
            assert!(failures > 20, "{failures}");
        }
    }

    #[test]
    fn snapshot_in_new_directories_survives_power_loss() {
        let (machine, ledger, snapshot) = stopped();
        let to = Path::new("/some/new/place");
        write_snapshot(&snapshot, &ledger.facts(), 1, to).expect("an empty place");
        let again = write_snapshot(&snapshot, &ledger.facts(), 1, to);
        assert!(matches!(again, Err(Failure::Refused(_))), "the store is sound");
        let disk = machine.disk.crash_with(Survival::Nothing);
        assert!(disk.list(to).expect("the names are durable").contains(&"ledger".to_owned()));
    }
}
