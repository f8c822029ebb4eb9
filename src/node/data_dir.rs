//! Validates and archives the data directory, and begins a new incarnation of the node in it.
//!
//! Invariant: a cluster is never founded in a non-empty directory, and in an empty one only on request. Otherwise a
//! founder whose disk was replaced would restart as an empty cluster on a known address.
//! Invariant: a node that had a store never starts without one.
//! Invariant: the incarnation is incremented durably before any dot can be generated.

use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use annulus_base::types::{Incarnation, NodeId};
use annulus_config::Settings;
use annulus_env::{Disk, Env};
use annulus_kv::ledger::{FILES as CANDIDATE_FILES, Facts, Ledger, Running, SuspectData};
use annulus_model::causality::{Actor, Hlc};
use annulus_storage::{FOLDER, has_store, release_reserve};

use crate::error::Error;
use crate::handover;
use crate::wiring::repair::HINTS_FOLDER as HINTS;

/// The entry that filesystems create in an otherwise empty directory.
const LOST_AND_FOUND: &str = "lost+found";
/// Name prefix of the folder that [`archive`] creates. The old node id follows it.
const ARCHIVE_PREFIX: &str = "left-";
/// File names of the ledger's two copies and of its lock.
const LEDGER_COPIES: [&str; 2] = ["ledger", "ledger.copy"];
const LEDGER_LOCK: &str = "ledger.lock";

/// What to do with an empty data directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum StartMode {
    /// `--found`: create a new cluster with this many nodes.
    Found(u16),
    /// `--join`: join an existing cluster.
    Join,
    /// Neither flag: a ledger must already exist.
    Reopen,
}

impl StartMode {
    pub(super) fn from_settings(settings: &Settings) -> StartMode {
        match settings.count("found") {
            0 if settings.join().is_empty() => StartMode::Reopen,
            0 => StartMode::Join,
            wanted => StartMode::Found(wanted as u16),
        }
    }
}

/// The identity and clock of the node in its current incarnation.
pub(super) struct StartedIncarnation {
    /// Durable node metadata.
    pub(super) ledger: Ledger,
    /// The actor recorded in this incarnation's writes.
    pub(super) actor: Actor,
    /// The hybrid logical clock.
    pub(super) hlc: Arc<Hlc>,
    /// The incarnation that last used the data.
    pub(super) previous: Incarnation,
    /// Whether that incarnation ended without a clean shutdown.
    pub(super) was_unclean: bool,
}

/// Checks, without writing, that `dir` is usable. Returns `true` if it has a ledger, and `false` if it must be
/// initialised.
pub(super) fn check(disk: &dyn Disk, dir: &Path, mode: StartMode) -> Result<bool, Error> {
    if Ledger::exists(disk, dir)? {
        return Ok(true);
    }
    let names = match disk.list(dir) {
        Ok(names) => names,
        Err(error) if error.kind() == ErrorKind::NotFound => Vec::new(),
        Err(source) => return Err(Error::Machine { tried: "cannot read the data directory", source }),
    };
    let is_expected = |name: &str| name == LOST_AND_FOUND || CANDIDATE_FILES.contains(&name) || is_archive(name);
    if let Some(found) = names.into_iter().find(|name| !is_expected(name)) {
        return Err(Error::Foreign { path: dir.to_owned(), found });
    }
    match mode {
        StartMode::Found(_) | StartMode::Join => Ok(false),
        StartMode::Reopen => Err(Error::Empty { path: dir.to_owned() }),
    }
}

/// Moves the files of a node that has left into a subfolder of its data directory, so that a new node can start there,
/// and returns that subfolder. Deletes the subfolders of earlier nodes that have handed over their data. The data directory itself stays, because it
/// may be a mount point.
///
/// Fails before changing anything if the store or the hints are located elsewhere.
pub(super) fn archive(ledger: &Ledger) -> Result<PathBuf, Error> {
    let (disk, dir, facts) = (&**ledger.place().0, ledger.place().1, ledger.facts());
    let failed = |source| Error::Machine { tried: "cannot move the decommissioned node's data aside", source };
    let own = format!("{ARCHIVE_PREFIX}{}", facts.node_id);
    let archive_dir = dir.join(&own);
    let names = disk.list(dir).map_err(failed)?;
    let mut folders = names.iter().filter(|name| [FOLDER, HINTS].contains(&name.as_str()));
    folders.try_for_each(|name| check_movable(disk, dir, name, &own)).map_err(failed)?;
    let earlier = names.iter().filter(|name| is_archive(name) && **name != own).map(|name| dir.join(name));
    for folder in earlier.filter(|folder| handover::is_recorded(disk, folder)) {
        remove_tree(disk, &folder).map_err(failed)?;
    }
    // The ledger moves last, so a start after a crash repeats this step. That start must not require the store.
    if facts.has_store {
        ledger.mark_store_lost(facts.incarnation.0)?;
    }
    let moving =
        names.iter().filter(|name| !is_archive(name) && ![LOST_AND_FOUND, LEDGER_LOCK].contains(&name.as_str()));
    let (copies, data): (Vec<&String>, Vec<&String>) = moving.partition(|name| LEDGER_COPIES.contains(&name.as_str()));
    disk.make_dir(&archive_dir).and_then(|()| disk.sync_dir(dir)).map_err(failed)?;
    for names in [data, copies] {
        names
            .into_iter()
            .try_for_each(|name| move_tree(disk, &dir.join(name), &archive_dir.join(name)))
            .map_err(failed)?;
        disk.sync_dir(&archive_dir).and_then(|()| disk.sync_dir(dir)).map_err(failed)?;
    }
    Ok(archive_dir)
}

/// Refuses the folder `name` of `dir` if it is a symbolic link or a mount point. `absent` must not exist in that
/// folder.
///
/// Moving a link would leave the data behind, and put the new node's data on a disk that the operator did not choose.
fn check_movable(disk: &dyn Disk, dir: &Path, name: &str, absent: &str) -> io::Result<()> {
    let path = dir.join(name);
    let is_link = match disk.resolve(&path) {
        Ok(target) => target != disk.resolve(dir)?.join(name),
        // It is listed, so it is a dangling link.
        Err(error) if error.kind() == ErrorKind::NotFound => true,
        Err(error) => return Err(error),
    };
    // Linux compares the mounts of a rename before it looks for the file, so this finds bind mounts too and moves nothing.
    let crosses_mounts = |error: io::Error| error.kind() == ErrorKind::CrossesDevices;
    let what = if is_link {
        "a symbolic link"
    } else if disk.rename(&path.join(absent), &dir.join(absent)).is_err_and(crosses_mounts) {
        "a mount point"
    } else {
        return Ok(());
    };
    let path = path.display();
    Err(io::Error::other(format!("{path} is {what}; to join as a new node, start with an empty data directory")))
}

fn is_archive(name: &str) -> bool {
    let is_id = |id: &str| id.len() == 2 * size_of::<NodeId>() && id.bytes().all(|digit| digit.is_ascii_hexdigit());
    name.strip_prefix(ARCHIVE_PREFIX).is_some_and(is_id)
}

/// Moves a file or directory. A directory that cannot be renamed is moved entry by entry.
fn move_tree(disk: &dyn Disk, from: &Path, to: &Path) -> io::Result<()> {
    let Err(error) = disk.rename(from, to) else { return Ok(()) };
    let Ok(names) = disk.list(from) else {
        return if error.kind() == ErrorKind::NotFound { Ok(()) } else { Err(error) };
    };
    disk.make_dir(to)?;
    // Otherwise a power loss could take the new directory, with the files that have durably moved into it.
    disk.sync_dir(to.parent().unwrap_or(to))?;
    names.iter().try_for_each(|name| move_tree(disk, &from.join(name), &to.join(name)))?;
    disk.sync_dir(to)?;
    disk.sync_dir(from)?;
    disk.remove_dir(from)
}

/// Deletes a file or a directory. A symbolic link is deleted, not followed.
fn remove_tree(disk: &dyn Disk, path: &Path) -> io::Result<()> {
    let Err(error) = disk.remove(path) else { return Ok(()) };
    let (Some(parent), Some(name)) = (path.parent(), path.file_name()) else { return Err(error) };
    let is_link = disk.resolve(path)? != disk.resolve(parent)?.join(name);
    let Some(names) = disk.list(path).ok().filter(|_| !is_link) else { return Err(error) };
    names.iter().try_for_each(|name| remove_tree(disk, &path.join(name)))?;
    disk.remove_dir(path)
}

/// Checks that nothing else writes to the data directory `dir`. Refuses a snapshot directory inside any data directory,
/// where snapshot names could collide with the node's own files. Warns if `dir` is world-writable.
pub(super) fn check_isolation(disk: &dyn Disk, settings: &Settings, dir: &Path) -> Result<(), Error> {
    let copies = Path::new(settings.text("snapshot-dir"));
    if !copies.as_os_str().is_empty() && (is_inside(disk, copies, dir) || Ledger::exists(disk, copies).unwrap_or(false))
    {
        let what =
            "snapshots cannot be written inside a node's data directory: choose a directory outside it".to_owned();
        let location = settings.place("snapshot-dir").clone();
        return Err(annulus_config::Error::Unfit { place: location, name: "snapshot-dir", what }.into());
    }
    if disk.is_open_to_all(dir).unwrap_or(false) {
        let data = dir.display();
        tracing::warn!("the data directory {data} is world-writable; fix it with `chmod o-w {data}`");
    }
    Ok(())
}

/// Refuses a Unix socket in the data directory `dir`, where [`check`] would reject it and [`archive`] would move it.
pub(super) fn check_socket(disk: &dyn Disk, settings: &Settings, dir: &Path) -> Result<(), Error> {
    if settings.unix_socket().is_some_and(|path| is_inside(disk, Path::new(path), dir)) {
        let what = "the socket cannot be inside the data directory: choose a path outside it".to_owned();
        let place = settings.place("unixsocket").clone();
        return Err(annulus_config::Error::Unfit { place, name: "unixsocket", what }.into());
    }
    Ok(())
}

/// Returns whether a path is the data directory `dir` or lies inside it.
pub fn is_inside(disk: &dyn Disk, location: &Path, dir: &Path) -> bool {
    let location = canonicalize(disk, location);
    // Each folder may be a link to another disk.
    [dir, &dir.join(FOLDER), &dir.join(HINTS)].into_iter().any(|own| location.starts_with(canonicalize(disk, own)))
}

/// Resolves the symbolic links in the part of `path` that exists.
fn canonicalize(disk: &dyn Disk, path: &Path) -> PathBuf {
    let found = path.ancestors().find_map(|above| {
        let shown = if above.as_os_str().is_empty() { Path::new(".") } else { above };
        Some(disk.resolve(shown).ok()?.join(path.strip_prefix(above).ok()?))
    });
    found.unwrap_or_else(|| path.to_owned())
}

/// Fails if `facts` say that the node had a store but `dir` has none. The node would start empty, and its "not found"
/// replies would count towards quorums.
pub fn check_store(disk: &dyn Disk, dir: &Path, facts: &Facts) -> Result<(), Error> {
    let path = dir.join(FOLDER);
    if facts.has_store && !has_store(disk, &path)? {
        return Err(Error::LostStore { path, data: dir.to_owned() });
    }
    Ok(())
}

/// Releases the reserved space of the store, so that `ledger` can be written on a full disk before the store opens.
pub(super) fn make_room_for(ledger: &Ledger) {
    let (disk, dir) = ledger.place();
    release_reserve(&**disk, &dir.join(FOLDER));
}

/// Begins a new incarnation of the node that owns `ledger`. `may_lose` means that a power failure may lose acknowledged
/// writes.
pub(super) fn begin_incarnation(env: &Env, ledger: Ledger, may_lose: bool) -> Result<StartedIncarnation, Error> {
    make_room_for(&ledger);
    let (now_ms, facts) = (env.clock.wall_ms(), ledger.facts());
    let actor = ledger.begin(now_ms, Running { boot: env.clock.boot(), may_lose })?;
    if let Some(SuspectData { cause, wall_ms }) = ledger.facts().suspect_data {
        let (word, description) = (cause.word(), cause.description());
        tracing::warn!(cause = word, wall_ms, "this node may be missing acknowledged writes: its data {description}");
    }
    let hlc = Arc::new(Hlc::new(ledger.facts().hlc_floor));
    Ok(StartedIncarnation { ledger, actor, hlc, previous: facts.incarnation, was_unclean: facts.running.is_some() })
}

#[cfg(test)]
mod tests {
    use std::path::Path;
    use std::sync::Arc;

    use annulus_base::types::PartitionLayout;
    use annulus_config::{Origin, Settings};
    use annulus_env::sim::SimMachine;
    use annulus_env::{Env, OpenMode};
    use annulus_kv::ledger::Ledger;

    use super::{StartMode, begin_incarnation, check, check_isolation, check_store};
    use crate::error::Error;

    fn check_dir(env: &Env, dir: &str, mode: StartMode) -> Result<bool, Error> {
        check(&*env.disk, Path::new(dir), mode)
    }

    #[test]
    fn empty_directory_needs_found_or_join() {
        let env = SimMachine::new(1).env();
        assert!(matches!(check_dir(&env, "/data", StartMode::Reopen), Err(Error::Empty { .. })));
        for mode in [StartMode::Found(1), StartMode::Found(3), StartMode::Join] {
            assert!(matches!(check_dir(&env, "/data", mode), Ok(false)));
        }
        let disk = Arc::clone(&env.disk);
        let ledger =
            Ledger::found(disk, &*env.random, Path::new("/data"), PartitionLayout::default()).expect("a new node");
        assert!(matches!(check_dir(&env, "/data", StartMode::Reopen), Ok(true)));
        let first = begin_incarnation(&env, ledger.clone(), false).expect("a sound disk");
        let second = begin_incarnation(&env, ledger, false).expect("a sound disk");
        assert_ne!(second.actor, first.actor);
    }

    #[test]
    fn snapshot_dir_must_be_outside_data_dir() {
        let env = SimMachine::new(1).env();
        env.disk.make_dir(Path::new("/srv/data")).expect("a memory disk makes directories");
        let refused = |data: &str, copies: &str| {
            let mut settings = Settings::new();
            settings.set("snapshot-dir", copies, Origin::Default).expect("any text");
            check_isolation(&*env.disk, &settings, Path::new(data)).err().map(|error| error.to_string())
        };
        for copies in ["/srv/data", "/srv/data/copies", "srv/data/a/b", "/srv/./data/store"] {
            let error = refused("/srv/data", copies).expect("it is inside");
            assert!(error.contains("`snapshot-dir`") && error.contains("choose a directory outside it"), "{error}");
        }
        for copies in ["", "/srv", "/srv/data-copies", "/srv/copies/data"] {
            assert_eq!(refused("/srv/data", copies), None, "{copies}");
        }
        assert!(refused("/srv/new", "/srv/new/copies").is_some(), "neither is there yet");
        let (disk, other) = (Arc::clone(&env.disk), Path::new("/srv/other"));
        drop(Ledger::found(disk, &*env.random, other, PartitionLayout::default()).expect("a new node"));
        assert!(refused("/srv/data", "/srv/other").is_some(), "another node's");
    }

    #[test]
    fn missing_store_prevents_start() {
        let (env, dir) = (SimMachine::new(1).env(), Path::new("/data"));
        let ledger =
            Ledger::found(Arc::clone(&env.disk), &*env.random, dir, PartitionLayout::default()).expect("a new node");
        check_store(&*env.disk, dir, &ledger.facts()).expect("it never had one");
        ledger.record_store().expect("a sound disk");
        let refused = || check_store(&*env.disk, dir, &ledger.facts()).expect_err("it is gone").to_string();
        assert!(
            refused().contains("is its disk mounted?") && refused().contains("annulus salvage --data /data --write")
        );
        env.disk.make_dir(&dir.join("store/lost+found")).expect("a memory disk makes directories");
        refused();
        env.disk.open(&dir.join("store/CURRENT"), OpenMode::CreateNew).expect("a memory disk makes files");
        check_store(&*env.disk, dir, &ledger.facts()).expect("it is back");
    }

    #[test]
    fn candidate_files_do_not_prevent_start() {
        let env = SimMachine::new(1).env();
        let mut candidacy =
            annulus_kv::ledger::Candidacy::begin(Arc::clone(&env.disk), &*env.random, Path::new("/data"))
                .expect("a new node");
        candidacy.keep().expect("a sound disk");
        drop(candidacy);
        assert!(matches!(check_dir(&env, "/data", StartMode::Join), Ok(false)));
        assert!(matches!(check_dir(&env, "/data", StartMode::Reopen), Err(Error::Empty { .. })));
    }

    #[test]
    fn foreign_directory_is_refused() {
        let env = SimMachine::new(1).env();
        let dir = Path::new("/home");
        env.disk.make_dir(dir).expect("a memory disk makes directories");
        env.disk.open(&dir.join("letter.txt"), OpenMode::CreateNew).expect("a memory disk makes files");
        for mode in [StartMode::Found(1), StartMode::Join, StartMode::Reopen] {
            assert!(
                matches!(check_dir(&env, "/home", mode), Err(Error::Foreign { found, .. }) if found == "letter.txt")
            );
        }
    }
}
