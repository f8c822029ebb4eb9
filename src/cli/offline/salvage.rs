//! `annulus salvage`: repairs a damaged data directory and reports what is lost.
//!
//! Steps: inspect everything; link the files to be removed into a backup folder; mark the ledger and increment the
//! incarnation in one step, so that no dot is issued twice whatever the WAL has lost; rebuild the store; inspect again.
//! A corrupt hint store is not worth rebuilding. It is moved aside, and the node starts with an empty one.

use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use annulus_base::types::PartitionLayout;
use annulus_env::{Disk, Env, OpenMode};
use annulus_kv::ledger::{Facts, Ledger};
use annulus_kv::replica::{affected_collections, amend_collections, decode_key, inconsistent_collections, recount};
use annulus_model::ring::Topology;
use annulus_node::Error;
use annulus_node::wiring::repair::{HINTS_FOLDER as HINTS, move_files};
use annulus_storage::{
    Access, Durability, FOLDER, Inspection, LossKind, LostKeys, Options, SalvagePlan, Salvaged, infer_layout,
};

use crate::offline::check::{check_collections, check_files, display_key, read_ledger};

/// Whether a command changes anything.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SalvageMode {
    /// Dry run: only report what would be done.
    Tell,
    /// Apply the changes.
    Write,
}

/// What to do with a ledger that cannot be read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LostLedger {
    /// Fail, because the ledger contains the node's identity and its promises.
    Refuse,
    /// Create a new ledger. The data becomes a new one-node cluster, and unfinished database flushes are forgotten.
    Replace,
}

/// What a salvage did, or would do.
#[derive(Debug)]
pub struct Salvage {
    /// The findings before the salvage.
    pub before: Inspection,
    /// The data that is kept and lost, or `None` if the store is intact.
    pub store: Option<Salvaged>,
    /// Whether the store is missing, so that the node starts empty.
    pub lost_store: bool,
    /// Whether the hints are moved aside.
    pub lost_hints: bool,
    /// Whether the ledger is replaced.
    pub new_ledger: bool,
    /// The backup folder of the removed files and the findings afterwards, or `None` if nothing was changed.
    pub after: Option<(PathBuf, Inspection)>,
    /// All backup folders, including those of earlier salvages, each with its file counts by kind.
    pub copies: Vec<(String, String)>,
    /// The number of large collections that may be damaged, and are removed so that other replicas supply them again.
    pub refetched: usize,
    /// The large collections that may be damaged and have no other replica, each with its database.
    pub incomplete: Vec<String>,
}

/// Salvages the data directory `dir`, or reports what a salvage would do.
///
/// # Errors
/// Fails as [`crate::check`] does, with [`Error::LostLedger`] if the ledger is unreadable and may not be replaced, and on disk
/// errors.
pub fn salvage(env: &Env, dir: &Path, (mode, lost): (SalvageMode, LostLedger)) -> Result<Salvage, Error> {
    let before = check_files(&env.disk, dir)?;
    let mut collections = check_collections(&env.disk, dir, &before)?;
    let (ledger, damage) = read_ledger(&*env.disk, dir)?;
    if let (None, Some(damage)) = (&ledger, &damage)
        && lost == LostLedger::Refuse
    {
        return Err(Error::LostLedger { path: damage.path.clone(), what: damage.what.clone() });
    }
    let mut options = Options::new(dir.join(FOLDER), Durability::Sync);
    // The store does not open with a layout that contradicts its key counts.
    let known = ledger.as_ref().map(|ledger| ledger.facts.layout);
    let layout = known.or_else(|| infer_layout(env, &options)).unwrap_or_default();
    options.layout = layout;
    let is_damaged = |folder: &Path| before.damages().any(|finding| finding.path.starts_with(folder));
    let lost_store = before.damages().any(|finding| finding.path == options.dir);
    let mut store = None;
    if is_damaged(&options.dir) && !lost_store || !collections.is_empty() {
        let plan = SalvagePlan::new(env, &options, Access::Look)?;
        if mode == SalvageMode::Tell {
            collections.extend(affected_collections(&plan)?);
        }
        store = Some(plan.into_report());
    }
    let lost_hints = is_damaged(&dir.join(HINTS));
    let is_replicated = replicated_keys(ledger.as_ref().map(|ledger| &ledger.facts));
    let mut done = Salvage {
        before,
        store,
        lost_store,
        lost_hints,
        new_ledger: ledger.is_none(),
        after: None,
        copies: copies(env, dir),
        refetched: 0,
        incomplete: Vec::new(),
    };
    done.set_collections(&collections, &is_replicated);
    if mode == SalvageMode::Tell || done.has_nothing_to_do() {
        return Ok(done);
    }
    check_writable(&*env.disk, dir)?;
    let backup_dir = create_backup_dir(env, dir)?;
    drop(ledger);
    let ledger = match done.new_ledger {
        false => Ledger::open(Arc::clone(&env.disk), dir)?,
        true => replace_ledger(env, dir, (&backup_dir, layout))?,
    };
    if done.lost_store {
        ledger.mark_store_lost(env.clock.wall_ms())?;
    } else if done.store.is_some() || done.new_ledger {
        ledger.mark_salvaged(env.clock.wall_ms())?;
    }
    if done.lost_hints {
        // Make the next start run an anti-entropy round, as after an unclean shutdown.
        ledger.forget_end()?;
        move_hints_to_backup(env, dir, &backup_dir)?;
    }
    if done.store.is_some() {
        done.rebuild(env, &options, &backup_dir, &is_replicated)?;
    }
    drop(ledger);
    done.after = Some((backup_dir, check_files(&env.disk, dir)?));
    done.copies = copies(env, dir);
    Ok(done)
}

/// Returns a function that tells whether another node stores the record at an engine key.
fn replicated_keys(facts: Option<&Facts>) -> impl Fn(&[u8]) -> bool + use<> {
    let member = facts.and_then(|it| Some((it.node_number, Topology::decode(&it.topology.as_ref()?.bytes).ok()?)));
    move |cell: &[u8]| {
        member.as_ref().zip(decode_key(cell)).is_some_and(|((me, topology), key)| {
            let placement = topology.partition(topology.layout().partition_of(key.slot));
            placement.replicas.iter().any(|replica| replica.node != *me)
        })
    }
}

/// Lists the backup folders and their contents. Empty and unreadable folders are omitted, because nothing depends on
/// them.
fn copies(env: &Env, dir: &Path) -> Vec<(String, String)> {
    let names = env.disk.list(dir).unwrap_or_default().into_iter().filter(|name| name.starts_with("salvage-"));
    let contents = names.map(|name| (env.disk.list(&dir.join(&name)).unwrap_or_default(), name));
    contents.filter(|(files, _)| !files.is_empty()).map(|(files, name)| (name, count_by_kind(&files))).collect()
}

/// Describes how many files of each kind there are.
fn count_by_kind(files: &[String]) -> String {
    let (tables, others): (Vec<_>, Vec<_>) = files.iter().partition(|name| name.ends_with(".table"));
    let (segments, others): (Vec<_>, Vec<_>) = others.into_iter().partition(|name| name.starts_with("log-"));
    let counted = [(tables.len(), "SSTables"), (segments.len(), "WAL segments"), (others.len(), "other files")];
    let parts: Vec<_> =
        counted.iter().filter(|(count, _)| *count > 0).map(|(count, kind)| format!("{count} {kind}")).collect();
    parts.join(", ")
}

/// Finds missing permissions before the ledger is marked, which would quarantine the node.
fn check_writable(disk: &dyn Disk, dir: &Path) -> Result<(), Error> {
    let locks = [dir.join("ledger.lock"), dir.join(FOLDER).join("lock")];
    let opened = locks.map(|path| disk.open(&path, OpenMode::ReadWrite).map(drop));
    let created = [FOLDER, HINTS].map(|folder| {
        let probe = dir.join(folder).join("salvage.probe");
        // It is removed even if it was left by a crash.
        disk.open(&probe, OpenMode::CreateNew).map(drop).and(disk.remove(&probe))
    });
    let mut errors = opened.into_iter().chain(created).filter_map(Result::err);
    match errors.find(|error| error.kind() == ErrorKind::PermissionDenied) {
        Some(source) => Err(Error::Machine { tried: "cannot write to the data directory", source }),
        None => Ok(()),
    }
}

/// Creates a new backup folder.
fn create_backup_dir(env: &Env, dir: &Path) -> Result<PathBuf, Error> {
    let machine = |source| Error::Machine { tried: "cannot create the backup directory for removed files", source };
    let names = env.disk.list(dir).map_err(machine)?;
    let free = (1u32..).find(|number| !names.contains(&format!("salvage-{number}"))).unwrap_or(u32::MAX);
    let backup_dir = dir.join(format!("salvage-{free}"));
    env.disk.make_dir(&backup_dir).and_then(|()| env.disk.sync_dir(dir)).map_err(machine)?;
    Ok(backup_dir)
}

/// Moves the remaining hint files to the backup folder.
fn move_hints_to_backup(env: &Env, dir: &Path, backup_dir: &Path) -> Result<(), Error> {
    let (from, to) = (dir.join(HINTS), backup_dir.join(HINTS));
    move_files(&*env.disk, &from, &to).map_err(|source| Error::Machine { tried: "cannot move the hints aside", source })
}

fn replace_ledger(env: &Env, dir: &Path, (backup_dir, layout): (&Path, PartitionLayout)) -> Result<Ledger, Error> {
    let machine = |source| Error::Machine { tried: "cannot move the damaged ledger aside", source };
    let names = env.disk.list(dir).map_err(machine)?;
    for name in ["ledger", "ledger.copy"].into_iter().filter(|name| names.iter().any(|found| found == name)) {
        let moved = env.disk.rename(&dir.join(name), &backup_dir.join(name));
        moved.and_then(|()| env.disk.sync_dir(backup_dir)).map_err(machine)?;
    }
    Ok(Ledger::found(Arc::clone(&env.disk), &*env.random, dir, layout)?)
}

impl Salvage {
    /// Rebuilds the store, in which no collection that other replicas can supply refers to lost chunks.
    fn rebuild(
        &mut self,
        env: &Env,
        options: &Options,
        backup_dir: &Path,
        is_replicated: &dyn Fn(&[u8]) -> bool,
    ) -> Result<(), Error> {
        let plan = SalvagePlan::new(env, options, Access::Change)?;
        let mut collections = affected_collections(&plan)?;
        self.store = Some(plan.apply(backup_dir, &|_, value| recount(value), &mut |contents| {
            // A lost delete brings back a record whose chunks compaction may have dropped.
            collections.extend(inconsistent_collections(contents)?);
            amend_collections(contents, &collections, is_replicated)
        })?);
        self.set_collections(&collections, is_replicated);
        Ok(())
    }

    fn set_collections(&mut self, damaged: &BTreeSet<Vec<u8>>, is_replicated: &dyn Fn(&[u8]) -> bool) {
        self.incomplete = damaged.iter().filter(|cell| !is_replicated(cell)).map(|cell| display_key(cell)).collect();
        self.refetched = damaged.len() - self.incomplete.len();
    }

    fn collection_lines(&self) -> impl Iterator<Item = String> {
        let refetched = (self.refetched > 0).then(|| {
            let count = self.refetched;
            format!("lost: {count} large collections that may be damaged: the other replicas will supply them again")
        });
        refetched.into_iter().chain(self.incomplete.iter().map(|key| {
            format!("incomplete: {key} may lack elements or show older ones, and has no other replica; restore it")
        }))
    }

    fn has_nothing_to_do(&self) -> bool {
        self.store.is_none() && !self.lost_store && !self.lost_hints && !self.new_ledger
    }

    /// Returns whether the data directory is now intact.
    #[must_use]
    pub fn is_sound(&self) -> bool {
        match &self.after {
            Some((_, after)) => after.damages().next().is_none(),
            None => self.has_nothing_to_do(),
        }
    }

    /// Formats the report for the user.
    #[must_use]
    pub fn text(&self) -> String {
        let mut lines = Vec::new();
        for finding in self.before.damages() {
            lines.push(format!("damage: {} at {}: {}", finding.path.display(), finding.offset, finding.what));
        }
        if self.new_ledger {
            lines.push(
                "lost: the ledger: the data becomes a new single-node cluster; an unfinished FLUSHALL is not resumed"
                    .to_owned(),
            );
            lines.push("lost: writes that only other members had; a transaction may remain in part".to_owned());
            lines.push("lost: the times of flushes and deletes; keys in a transaction log may reappear".to_owned());
        }
        if self.lost_store {
            lines.push(
                "lost: the whole store: the node restarts empty; in a cluster, its keys are repaired from the other \
                 replicas"
                    .to_owned(),
            );
        }
        if self.lost_hints {
            lines.push("lost: hints for members that were down: anti-entropy will deliver those writes".to_owned());
        }
        if let Some(store) = &self.store {
            lines.extend(
                store.losses.iter().map(|loss| format!("lost: {}: {}", loss.path.display(), describe_loss(&loss.what))),
            );
            lines.extend(self.collection_lines());
            let Salvaged { kept, sound_tables, removed, .. } = store;
            lines.push(format!(
                "kept: {sound_tables} intact SSTables, {kept} entries from damaged SSTables and the WAL; replaced: {} \
                 files",
                removed.len()
            ));
        }
        for (folder, kinds) in &self.copies {
            lines.push(format!("backup: {folder} contains {kinds} from before a salvage; the node never reads it"));
        }
        lines.push(match &self.after {
            None if self.is_sound() => "nothing is damaged, nothing was changed".to_owned(),
            None => "nothing was changed; pass --write to apply".to_owned(),
            Some((backup_dir, _))
                if self.is_sound() && !self.copies.iter().any(|(name, _)| backup_dir.ends_with(name)) =>
            {
                "salvaged; nothing had to be removed".to_owned()
            }
            Some((backup_dir, _)) if self.is_sound() => {
                format!("salvaged; removed files are backed up in {}", backup_dir.display())
            }
            Some((backup_dir, after)) => {
                format!(
                    "{} errors remain; removed files are backed up in {}",
                    after.damages().count(),
                    backup_dir.display()
                )
            }
        });
        lines.join("\n") + "\n"
    }
}

fn describe_loss(what: &LossKind) -> String {
    match what {
        LossKind::Entries { count, keys } => {
            let mut out = count.map_or_else(|| "entries".to_owned(), |count| format!("{count} entries"));
            for LostKeys { after, before } in keys {
                let line = write!(
                    out,
                    ", between {} and {}",
                    display_bound(after.as_deref()),
                    display_bound(before.as_deref())
                );
                line.expect("writing to a String cannot fail");
            }
            out + "; older values of these keys, and deleted keys, may reappear"
        }
        LossKind::Writes { bytes: Some(bytes) } => {
            format!("{bytes} bytes of writes and deletes; later ones are kept, so older values may reappear")
        }
        LossKind::Writes { bytes: None } => {
            "all later writes and deletes in this file; older values may reappear".to_owned()
        }
        LossKind::Manifest => {
            "the list of live SSTables, now inferred from their age; older values and deleted keys may reappear"
                .to_owned()
        }
        LossKind::Counters => "the key counts, which will be rebuilt".to_owned(),
    }
}

fn display_bound(key: Option<&[u8]>) -> String {
    key.map_or_else(|| "the end of the SSTable".to_owned(), display_key)
}

#[cfg(test)]
mod tests {
    use std::path::{Path, PathBuf};
    use std::sync::Arc;

    use annulus_base::types::{Database, PartitionLayout};
    use annulus_env::Env;
    use annulus_env::sim::SimMachine;
    use annulus_kv::ledger::{Cause, Ledger};
    use annulus_kv::replica::{PurgeFloors, Replica};
    use annulus_node::Error;
    use annulus_storage::{Durability, Engine, FOLDER, Options, Update, Verdict};

    use super::{HINTS, LostLedger, SalvageMode, salvage};
    use crate::offline::check;

    const DIR: &str = "/data";

    /// Returns a machine whose data directory has a corrupt WAL.
    fn damaged() -> SimMachine {
        let (machine, dir) = (SimMachine::new(1), Path::new(DIR));
        let env = machine.env();
        let ledger =
            Ledger::found(Arc::clone(&env.disk), &*env.random, dir, PartitionLayout::default()).expect("a new node");
        ledger.raise(env.clock.wall_ms()).expect("a sound disk");
        let mut options = Options::new(dir.join(FOLDER), Durability::Sync);
        (options.memtable_bytes, options.segment_bytes) = (16 << 10, 16 << 10);
        let engine = Engine::open(&env, options, PurgeFloors::new(&ledger.facts())).expect("a sound disk");
        for number in 0..20 {
            let key = Replica::cell(Database(0), format!("key {number}").as_bytes());
            let done = engine.update(&key, None, &mut |_, draft| {
                draft.value(3).extend_from_slice(b"abc");
                Verdict::Put
            });
            assert!(matches!(done, Ok(Update::Done(_))));
            engine.sync_to(engine.appended()).expect("a sound disk");
        }
        env.disk.sync_dir(dir).expect("a sound disk");
        drop((engine, ledger));
        let store = PathBuf::from(DIR).join(FOLDER);
        let names = env.disk.list(&store).expect("it is there");
        let log = names.into_iter().find(|name| name.starts_with("log-")).expect("there is a log");
        let machine = machine.kill();
        machine.disk.flip_bit(&store.join(log), 8 * 200);
        machine
    }

    fn write(machine: &SimMachine) -> bool {
        salvage(&machine.env(), Path::new(DIR), (SalvageMode::Write, LostLedger::Refuse)).is_ok()
    }

    #[test]
    fn corrupt_hints_are_found_and_moved_aside() {
        let (machine, dir) = (SimMachine::new(1), Path::new(DIR));
        let env = machine.env();
        let ledger =
            Ledger::found(Arc::clone(&env.disk), &*env.random, dir, PartitionLayout::default()).expect("a new node");
        let hints = dir.join(HINTS);
        let open = |env: &Env| {
            let options = Options::new(hints.clone(), Durability::Sync);
            Engine::open(env, options, PurgeFloors::new(&ledger.facts()))
                .map_err(|error| Error::from_storage(error, dir))
        };
        open(&env).expect("an empty disk").close().expect("a sound disk");
        drop(env);
        let machine = machine.kill();
        machine.disk.flip_bit(&hints.join("CURRENT"), 5);
        let refused = open(&machine.env()).map(drop).expect_err("it is damaged").to_string();
        assert!(refused.contains("CURRENT") && refused.contains("`annulus salvage --data /data`"), "{refused}");
        let found = check(&machine.env().disk, dir).expect("it can be read");
        assert!(found.damages().any(|damage| damage.path == hints.join("CURRENT")), "{found:?}");
        let salvaged = salvage(&machine.env(), dir, (SalvageMode::Write, LostLedger::Refuse)).expect("a sound disk");
        assert!(salvaged.is_sound() && salvaged.text().contains("lost: hints"), "{}", salvaged.text());
        let facts = Ledger::open(machine.env().disk, dir).expect("it is sound").facts();
        assert!(salvaged.text().contains("backup: salvage-1 contains 1 other files"), "{}", salvaged.text());
        assert_eq!(facts.suspect_data, None, "the node lacks nothing of its own");
        assert!(machine.env().disk.list(&dir.join("salvage-1/hints")).is_ok_and(|names| !names.is_empty()));
        open(&machine.env()).expect("nothing is left of it").close().expect("a sound disk");
    }

    #[test]
    fn interrupted_salvage_never_leaves_loss_unmarked() {
        let before = Ledger::open(damaged().env().disk, Path::new(DIR)).expect("it is sound").facts().incarnation;
        let mut salvaged = 0;
        for at in 0.. {
            let machine = damaged();
            machine.disk.crash_at(machine.disk.changes() + at);
            write(&machine);
            let is_over = !machine.disk.is_dead();
            let machine = machine.crash();
            let found = check(&machine.env().disk, Path::new(DIR)).expect("it can be read");
            let facts = Ledger::open(machine.env().disk, Path::new(DIR)).expect("it is sound").facts();
            if found.damages().next().is_none() {
                salvaged += 1;
                assert_eq!(
                    facts.suspect_data.map(|suspect_data| suspect_data.cause),
                    Some(Cause::Salvaged),
                    "crash at change {at}"
                );
                assert!(facts.incarnation > before, "crash at change {at}");
            }
            if is_over {
                break;
            }
        }
        assert!(salvaged > 1, "{salvaged}");
    }
}
