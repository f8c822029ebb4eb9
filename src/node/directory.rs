//! The data directory: usable or refused; and the life of the node that begins with it.
//!
//! Invariant: a directory that holds anything is never founded over, and an empty one never by itself: a founder whose disk
//! was replaced would restart as an empty cluster on a known address.
//! Invariant: a node that had a store never starts without one.
//! Invariant: the incarnation is raised durably before anything can draw a dot.

use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use crate::causality::{Actor, Hlc};
use crate::config::{self, Settings};
use crate::env::{Disk, Env};
use crate::ledger::{FILES as CANDIDATE_FILES, Facts, Ledger, Running, Setback};
use crate::node::error::Error;
use crate::node::keeping::FOLDER as HINTS;
use crate::storage::{FOLDER, has_store};
use crate::types::{Incarnation, NodeId};

/// What filesystems put into an empty directory.
const LOST_AND_FOUND: &str = "lost+found";
/// Prefix of the folder that [`set_aside`] makes; the old node id follows.
const ASIDE: &str = "left-";
/// The two copies of the ledger, and its lock.
const LEDGER_COPIES: [&str; 2] = ["ledger", "ledger.copy"];
const LEDGER_LOCK: &str = "ledger.lock";

/// What the user wants of an empty data directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Intent {
    /// `--found`: a new cluster of so many nodes.
    Found(u16),
    /// `--join`: a place in a cluster.
    Join,
    /// Neither: there has to be a ledger.
    Reopen,
}

impl Intent {
    /// What the settings say.
    pub(super) fn of(settings: &Settings) -> Intent {
        match settings.count("found") {
            0 if settings.join().is_empty() => Intent::Reopen,
            0 => Intent::Join,
            wanted => Intent::Found(wanted as u16),
        }
    }
}

/// Who the node is in this life.
pub(super) struct Life {
    /// Its durable facts.
    pub(super) ledger: Ledger,
    /// The name it writes under.
    pub(super) actor: Actor,
    /// Its clock.
    pub(super) hlc: Arc<Hlc>,
    /// The life that the data was left by.
    pub(super) last: Incarnation,
    /// Whether that one did not end orderly.
    pub(super) was_cut: bool,
}

/// Whether `dir` can be used, looking only: `true` if it has a ledger, `false` if it has to be founded.
pub(super) fn check(disk: &dyn Disk, dir: &Path, intent: Intent) -> Result<bool, Error> {
    if Ledger::exists(disk, dir)? {
        return Ok(true);
    }
    let names = match disk.list(dir) {
        Ok(names) => names,
        Err(error) if error.kind() == ErrorKind::NotFound => Vec::new(),
        Err(source) => return Err(Error::Machine { tried: "the data directory cannot be read", source }),
    };
    let is_expected = |name: &str| name == LOST_AND_FOUND || CANDIDATE_FILES.contains(&name) || is_aside(name);
    if let Some(found) = names.into_iter().find(|name| !is_expected(name)) {
        return Err(Error::Foreign { path: dir.to_owned(), found });
    }
    match intent {
        Intent::Found(_) | Intent::Join => Ok(false),
        Intent::Reopen => Err(Error::Empty { path: dir.to_owned() }),
    }
}

/// Moves the files of a node that has left into a folder of its data directory, so that a new node can start there, and returns
/// that folder. The folder of an earlier node is deleted. The data directory itself stays, because it may be a mount point.
///
/// Fails before it changes anything if the store or the hints are kept elsewhere.
pub(super) fn set_aside(ledger: &Ledger) -> Result<PathBuf, Error> {
    let (disk, dir, facts) = (&**ledger.place().0, ledger.place().1, ledger.facts());
    let failed = |source| Error::Machine { tried: "the data of the node that has left cannot be moved aside", source };
    let own = format!("{ASIDE}{}", facts.node_id);
    let aside = dir.join(&own);
    let names = disk.list(dir).map_err(failed)?;
    let mut folders = names.iter().filter(|name| [FOLDER, HINTS].contains(&name.as_str()));
    folders.try_for_each(|name| check_movable(disk, dir, name, &own)).map_err(failed)?;
    let mut earlier = names.iter().filter(|name| is_aside(name) && **name != own);
    earlier.try_for_each(|name| remove_tree(disk, &dir.join(name))).map_err(failed)?;
    // The ledger moves last, so a start after a crash comes here again. That start must not insist on the store.
    if facts.has_store {
        ledger.mark_store_lost(facts.incarnation.0)?;
    }
    let moving = names.iter().filter(|name| !is_aside(name) && ![LOST_AND_FOUND, LEDGER_LOCK].contains(&name.as_str()));
    let (copies, data): (Vec<&String>, Vec<&String>) = moving.partition(|name| LEDGER_COPIES.contains(&name.as_str()));
    disk.make_dir(&aside).and_then(|()| disk.sync_dir(dir)).map_err(failed)?;
    for names in [data, copies] {
        names.into_iter().try_for_each(|name| move_tree(disk, &dir.join(name), &aside.join(name))).map_err(failed)?;
        disk.sync_dir(&aside).and_then(|()| disk.sync_dir(dir)).map_err(failed)?;
    }
    Ok(aside)
}

/// Refuses the folder `name` of `dir` if it is a symbolic link or a mount point. The folder has no entry called `absent`.
///
/// Moving a link would leave the data behind, and put the new node's data on another disk than the operator chose.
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

fn is_aside(name: &str) -> bool {
    let is_id = |id: &str| id.len() == 2 * size_of::<NodeId>() && id.bytes().all(|digit| digit.is_ascii_hexdigit());
    name.strip_prefix(ASIDE).is_some_and(is_id)
}

/// Moves a file, or a directory: entry by entry where it cannot be renamed as a whole.
fn move_tree(disk: &dyn Disk, from: &Path, to: &Path) -> io::Result<()> {
    let Err(error) = disk.rename(from, to) else { return Ok(()) };
    let Ok(names) = disk.list(from) else {
        return if error.kind() == ErrorKind::NotFound { Ok(()) } else { Err(error) };
    };
    disk.make_dir(to)?;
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

/// Looks at who else may come near the data directory `dir`: copies never go into one, where their names could be those of the
/// node's own files; and if every user may write to it, that is told.
pub(super) fn guard(disk: &dyn Disk, settings: &Settings, dir: &Path) -> Result<(), Error> {
    let copies = Path::new(settings.text("snapshot-dir"));
    if !copies.as_os_str().is_empty() && (is_inside(disk, copies, dir) || Ledger::exists(disk, copies).unwrap_or(false))
    {
        let what = "copies cannot go into the data directory of a node: name a directory beside it".to_owned();
        let place = settings.place("snapshot-dir").clone();
        return Err(config::Error::Unfit { place, name: "snapshot-dir", what }.into());
    }
    if disk.is_open_to_all(dir).unwrap_or(false) {
        let data = dir.display();
        tracing::warn!(
            "every user of this machine can write to the data directory {data}; `chmod o-w {data}` ends that"
        );
    }
    Ok(())
}

/// Whether `place` is the data directory `dir`, or lies in it.
pub(super) fn is_inside(disk: &dyn Disk, place: &Path, dir: &Path) -> bool {
    let place = whole(disk, place);
    // Each of the folders may be a link to another disk.
    [dir, &dir.join(FOLDER), &dir.join(HINTS)].into_iter().any(|own| place.starts_with(whole(disk, own)))
}

/// Where `path` is, without links, as far as it can be found.
fn whole(disk: &dyn Disk, path: &Path) -> PathBuf {
    let found = path.ancestors().find_map(|above| {
        let shown = if above.as_os_str().is_empty() { Path::new(".") } else { above };
        Some(disk.resolve(shown).ok()?.join(path.strip_prefix(above).ok()?))
    });
    found.unwrap_or_else(|| path.to_owned())
}

/// Refuses the node with these `facts` in `dir` if it had a store that is not there: it would begin anew, empty, and what it does
/// not know would count as an answer.
pub(super) fn check_store(disk: &dyn Disk, dir: &Path, facts: &Facts) -> Result<(), Error> {
    let path = dir.join(FOLDER);
    if facts.has_store && !has_store(disk, &path)? {
        return Err(Error::LostStore { path, data: dir.to_owned() });
    }
    Ok(())
}

/// Begins a new life of the node whose ledger this is. What it acknowledges may be lost with the power if `may_lose`.
pub(super) fn begin(env: &Env, ledger: Ledger, may_lose: bool) -> Result<Life, Error> {
    let (now_ms, facts) = (env.clock.wall_ms(), ledger.facts());
    let actor = ledger.begin(now_ms, Running { boot: env.clock.boot(), may_lose })?;
    if let Some(Setback { cause, wall_ms }) = ledger.facts().setback {
        let (word, told) = (cause.word(), cause.told());
        tracing::warn!(cause = word, wall_ms, "this node may lack writes that it once acknowledged: its data {told}");
    }
    let hlc = Arc::new(Hlc::new(ledger.facts().hlc_floor));
    Ok(Life { ledger, actor, hlc, last: facts.incarnation, was_cut: facts.running.is_some() })
}

#[cfg(test)]
mod tests {
    use super::{Intent, begin, check, check_store, guard};
    use crate::config::{Place, Settings};
    use crate::env::memory::MemoryMachine;
    use crate::env::{Env, OpenMode};
    use crate::ledger::Ledger;
    use crate::node::error::Error;
    use crate::types::ArcLayout;
    use std::path::Path;
    use std::sync::Arc;

    fn look(env: &Env, dir: &str, intent: Intent) -> Result<bool, Error> {
        check(&*env.disk, Path::new(dir), intent)
    }

    #[test]
    fn an_empty_directory_is_used_only_when_asked() {
        let env = MemoryMachine::new(1).env();
        assert!(matches!(look(&env, "/data", Intent::Reopen), Err(Error::Empty { .. })));
        for intent in [Intent::Found(1), Intent::Found(3), Intent::Join] {
            assert!(matches!(look(&env, "/data", intent), Ok(false)));
        }
        let disk = Arc::clone(&env.disk);
        let ledger = Ledger::found(disk, &*env.random, Path::new("/data"), ArcLayout::default()).expect("a new node");
        assert!(matches!(look(&env, "/data", Intent::Reopen), Ok(true)));
        let first = begin(&env, ledger.clone(), false).expect("a sound disk");
        let second = begin(&env, ledger, false).expect("a sound disk");
        assert_ne!(second.actor, first.actor);
    }

    #[test]
    fn copies_never_go_into_the_data_directory() {
        let env = MemoryMachine::new(1).env();
        env.disk.make_dir(Path::new("/srv/data")).expect("a memory disk makes directories");
        let refused = |data: &str, copies: &str| {
            let mut settings = Settings::new();
            settings.set("snapshot-dir", copies, Place::Default).expect("any text");
            guard(&*env.disk, &settings, Path::new(data)).err().map(|error| error.to_string())
        };
        for copies in ["/srv/data", "/srv/data/copies", "srv/data/a/b", "/srv/./data/store"] {
            let error = refused("/srv/data", copies).expect("it is inside");
            assert!(error.contains("`snapshot-dir`") && error.contains("name a directory beside it"), "{error}");
        }
        for copies in ["", "/srv", "/srv/data-copies", "/srv/copies/data"] {
            assert_eq!(refused("/srv/data", copies), None, "{copies}");
        }
        assert!(refused("/srv/new", "/srv/new/copies").is_some(), "neither is there yet");
        let (disk, other) = (Arc::clone(&env.disk), Path::new("/srv/other"));
        drop(Ledger::found(disk, &*env.random, other, ArcLayout::default()).expect("a new node"));
        assert!(refused("/srv/data", "/srv/other").is_some(), "another node's");
    }

    #[test]
    fn a_node_that_had_a_store_does_not_start_without_one() {
        let (env, dir) = (MemoryMachine::new(1).env(), Path::new("/data"));
        let ledger = Ledger::found(Arc::clone(&env.disk), &*env.random, dir, ArcLayout::default()).expect("a new node");
        check_store(&*env.disk, dir, &ledger.facts()).expect("it never had one");
        ledger.note_store().expect("a sound disk");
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
    fn what_a_candidate_left_is_no_obstacle() {
        let env = MemoryMachine::new(1).env();
        let mut candidacy = crate::ledger::Candidacy::begin(Arc::clone(&env.disk), &*env.random, Path::new("/data"))
            .expect("a new node");
        candidacy.keep().expect("a sound disk");
        drop(candidacy);
        assert!(matches!(look(&env, "/data", Intent::Join), Ok(false)));
        assert!(matches!(look(&env, "/data", Intent::Reopen), Err(Error::Empty { .. })));
    }

    #[test]
    fn a_directory_of_something_else_is_left_alone() {
        let env = MemoryMachine::new(1).env();
        let dir = Path::new("/home");
        env.disk.make_dir(dir).expect("a memory disk makes directories");
        env.disk.open(&dir.join("letter.txt"), OpenMode::CreateNew).expect("a memory disk makes files");
        for intent in [Intent::Found(1), Intent::Join, Intent::Reopen] {
            assert!(matches!(look(&env, "/home", intent), Err(Error::Foreign { found, .. }) if found == "letter.txt"));
        }
    }
}
