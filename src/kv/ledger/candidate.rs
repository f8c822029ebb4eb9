//! The durable id of a node that is not a member yet.
//!
//! A bootstrap counts its candidates by id and puts them into the first topology. A candidate that is killed before it
//! learns this must return with the same id, or the cluster would wait for it forever. The id is therefore made
//! durable, in a file of its own, before it is announced. The file is obsolete once the ledger exists.
//!
//! ```text
//! candidate   claim, 64 hexadecimal digits | "\n"        node id   the first 20 bytes of SHA-256 of the claim
//! ```
//!
//! The cluster's secret is given to any node that has the id of a bootstrap member, and ids are public: every
//! connection reveals them. An id is therefore the hash of a secret claim, which the node reveals only once, to become
//! a member.
//!
//! Invariant: only one process uses the directory at a time, without a gap: the lock taken here becomes the ledger's.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use annulus_base::types::NodeId;
use annulus_env::{Disk, FileLock, OpenMode, Random};
use sha2::{Digest as _, Sha256};

use crate::ledger::copies::{NAMES, NEXT_NAMES};
use crate::ledger::{Error, Facts, LOCK_NAME, Ledger, Membership, make_dir, take_lock};

/// The file's name in the data directory.
const CANDIDATE_NAME: &str = "candidate";
/// The temporary file that is renamed to it.
const NEXT_CANDIDATE_NAME: &str = "candidate.next";
/// The error text for a damaged file.
const NO_CLAIM: &str = "is not a valid candidate file; if it is removed, the node gets a new id, and a bootstrap that \
                        waits for the old id must be restarted";
/// The file's length.
const BYTES: usize = 65;

/// The files that a node's data directory may contain before the node is a member.
pub const FILES: [&str; 5] = [LOCK_NAME, NEXT_NAMES[0], NEXT_NAMES[1], CANDIDATE_NAME, NEXT_CANDIDATE_NAME];

/// The secret from which a node's id is derived. Knowing it proves the node's identity.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct Claim(pub [u8; 32]);

impl Claim {
    /// The id derived from this claim.
    #[must_use]
    pub(crate) fn id(&self) -> NodeId {
        let hash: [u8; 32] = Sha256::digest(self.0).into();
        NodeId(std::array::from_fn(|index| hash[index]))
    }
}

/// A data directory without a ledger, and the id of its future node.
pub struct Candidacy {
    disk: Arc<dyn Disk>,
    dir: PathBuf,
    lock: Box<dyn FileLock>,
    claim: Claim,
    is_kept: bool,
}

impl Candidacy {
    /// Creates `dir` if necessary and assigns it an id, reusing the persisted one if there is one.
    ///
    /// # Errors
    /// [`Error::Exists`] if there is a ledger, [`Error::Locked`], [`Error::Corrupt`] or [`Error::Io`].
    pub fn begin(disk: Arc<dyn Disk>, random: &dyn Random, dir: &Path) -> Result<Self, Error> {
        make_dir(&*disk, dir)?;
        let lock = take_lock(&*disk, dir)?;
        if Ledger::exists(&*disk, dir)? {
            return Err(Error::Exists { path: dir.join(NAMES[0]) });
        }
        let kept = read(&*disk, &dir.join(CANDIDATE_NAME))?;
        let claim = kept.unwrap_or_else(|| {
            let mut claim = Claim([0; 32]);
            random.fill(&mut claim.0);
            claim
        });
        Ok(Candidacy { disk, dir: dir.to_owned(), lock, claim, is_kept: kept.is_some() })
    }

    /// The node's id.
    #[must_use]
    pub fn id(&self) -> NodeId {
        self.claim.id()
    }

    /// The proof that the id belongs to this node. Send it only to the node that admits this one.
    #[must_use]
    pub fn claim(&self) -> Claim {
        self.claim
    }

    /// Makes the id durable. Must be called before the id is announced.
    ///
    /// # Errors
    /// [`Error::Io`].
    pub fn keep(&mut self) -> Result<(), Error> {
        let name = self.dir.join(CANDIDATE_NAME);
        let next = self.dir.join(NEXT_CANDIDATE_NAME);
        // Rewrite even an existing file: its writer may have been killed, or hit a device error, before it was durable.
        remove(&*self.disk, &next)?;
        let file = self.disk.open(&next, OpenMode::CreateNew)?;
        let digits: String = self.claim.0.iter().map(|byte| format!("{byte:02x}")).collect();
        file.write_at(format!("{digits}\n").as_bytes(), 0)?;
        file.sync()?;
        self.disk.rename(&next, &name)?;
        self.disk.sync_dir(&self.dir)?;
        self.is_kept = true;
        Ok(())
    }

    /// Creates the ledger atomically, which makes the node a member.
    ///
    /// # Errors
    /// [`Error::TooLarge`], [`Error::Undecided`] or [`Error::Io`].
    ///
    /// # Panics
    /// If the membership belongs to another node.
    pub fn become_member(self, membership: Membership) -> Result<Ledger, Error> {
        assert_eq!(membership.node_id, self.id(), "the membership belongs to another node");
        let ledger = Ledger::with(Arc::clone(&self.disk), &self.dir, self.lock, Facts::new(membership), 0);
        let mut writer = ledger.inner.writer.lock();
        ledger.inner.replace(&mut writer, &ledger.facts())?;
        drop(writer);
        if self.is_kept {
            // A leftover file is harmless, because it is never read once a ledger exists.
            drop(remove(&*self.disk, &self.dir.join(CANDIDATE_NAME)));
        }
        Ok(ledger)
    }
}

fn remove(disk: &dyn Disk, path: &Path) -> Result<(), Error> {
    match disk.remove(path) {
        Err(error) if error.kind() != ErrorKind::NotFound => Err(error.into()),
        _ => Ok(()),
    }
}

fn read(disk: &dyn Disk, path: &Path) -> Result<Option<Claim>, Error> {
    let file = match disk.open(path, OpenMode::Read) {
        Ok(file) => file,
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(error.into()),
    };
    let mut bytes = [0; BYTES];
    let is_whole = file.len()? == BYTES as u64;
    if is_whole {
        file.read_at(&mut bytes, 0)?;
    }
    let text = str::from_utf8(&bytes).ok().and_then(|text| text.strip_suffix('\n'));
    let claim = if is_whole { text.and_then(parse) } else { None };
    claim.map(Some).ok_or_else(|| Error::Corrupt { path: path.to_owned(), offset: 0, what: NO_CLAIM.into() })
}

fn parse(text: &str) -> Option<Claim> {
    let mut claim = [0; 32];
    for (byte, pair) in claim.iter_mut().zip(text.as_bytes().chunks(2)) {
        *byte = u8::from_str_radix(str::from_utf8(pair).ok()?, 16).ok()?;
    }
    Some(Claim(claim))
}

#[cfg(test)]
mod tests {
    use std::path::Path;
    use std::sync::Arc;

    use annulus_base::types::{ClusterId, Epoch, NodeId, NodeNumber, PartitionLayout};
    use annulus_env::sim::{SeededRandom, SimDisk};
    use annulus_env::{Disk, OpenMode};

    use super::{CANDIDATE_NAME, Candidacy, NO_CLAIM};
    use crate::ledger::{Error, Ledger, Membership, Secret, TopologyValue};

    const DIR: &str = "srv/data";

    fn begin(disk: &SimDisk, seed: u64) -> Result<Candidacy, Error> {
        Candidacy::begin(Arc::new(disk.clone()), &SeededRandom::new(seed), Path::new(DIR))
    }

    fn membership(node_id: NodeId) -> Membership {
        Membership {
            formats: 0,
            node_id,
            node_number: NodeNumber(3),
            cluster_id: ClusterId([2; 20]),
            secret: Secret([3; 32]),
            layout: PartitionLayout::default(),
            topology: Some(TopologyValue { epoch: Epoch(1), bytes: b"ring".to_vec() }),
        }
    }

    #[test]
    fn persisted_id_survives_power_loss() {
        let disk = SimDisk::new(1);
        let mut first = begin(&disk, 1).expect("an empty disk");
        assert!(matches!(begin(&disk, 2), Err(Error::Locked { .. })));
        first.keep().expect("a sound disk");
        let next = disk.crash();
        let second = begin(&next, 3).expect("the same directory");
        assert_eq!(second.id(), first.id());
        let ledger = second.become_member(membership(first.id())).expect("a sound disk");
        assert_eq!((ledger.facts().node_number, ledger.facts().epoch()), (NodeNumber(3), Epoch(1)));
        assert!(matches!(begin(&next, 4), Err(Error::Exists { .. } | Error::Locked { .. })));
        drop(ledger);
        assert!(matches!(begin(&next, 4), Err(Error::Exists { .. })));
        assert_eq!(next.list(Path::new(DIR)).expect("it is there"), ["ledger", "ledger.copy", "ledger.lock"]);
        let opened = Ledger::open(Arc::new(next), Path::new(DIR)).expect("a ledger");
        assert_eq!(opened.facts().secret, Secret([3; 32]));
    }

    #[test]
    fn persisting_the_id_is_crash_safe() {
        for change in 0..12 {
            let disk = SimDisk::new(change);
            disk.crash_at(change);
            let kept = begin(&disk, 1).and_then(|mut candidacy| candidacy.keep().map(|()| candidacy.id())).ok();
            let again = begin(&disk.crash(), 2).expect("a directory without a ledger");
            assert!(kept.is_none_or(|kept| kept == again.id()), "change {change}");
        }
    }

    #[test]
    fn damaged_candidate_file_is_reported() {
        let disk = SimDisk::new(1);
        disk.make_dir(Path::new(DIR)).expect("a memory disk makes directories");
        let file = disk.open(&Path::new(DIR).join(CANDIDATE_NAME), OpenMode::CreateNew).expect("a new file");
        file.write_at(b"me\n", 0).expect("a memory disk takes bytes");
        let error = begin(&disk, 1).err().expect("no id").to_string();
        assert_eq!(error, format!("ledger srv/data/candidate is damaged at offset 0: {NO_CLAIM}"));
    }
}
