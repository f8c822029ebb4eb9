//! Errors that prevent a node from starting or make it stop, and their exit codes.

use std::io;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use annulus_base::types::NodeId;
use annulus_kv::ledger;
use annulus_kv::replica::Failure;
use annulus_kv::topology::{self, JoinError};
use annulus_storage as storage;

/// An error that prevents a node from starting or makes it stop.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// A setting is invalid.
    #[error(transparent)]
    Config(#[from] annulus_config::Error),
    /// The data directory is empty, and neither `--found` nor `--join` was given.
    #[error(
        "the data directory {path} is empty: pass --found to bootstrap a new cluster (--found 3 for three nodes), \
         --join HOST:PORT to join a cluster, or --data DIR with the directory of an existing node",
        path = path.display()
    )]
    Empty {
        /// The directory.
        path: PathBuf,
    },
    /// There is nothing to check or to salvage.
    #[error("{path} {holds}; pass --data DIR with the data directory of a node", path = path.display())]
    NoData {
        /// The directory.
        path: PathBuf,
        /// A description of its contents.
        holds: String,
    },
    /// The directory contains files that do not belong to a node.
    #[error(
        "{path} is not an Annulus data directory: it contains `{found}` but no ledger; pass --data DIR with an empty \
         directory, or that of a node",
        path = path.display()
    )]
    Foreign {
        /// The directory.
        path: PathBuf,
        /// The name of an unexpected entry.
        found: String,
    },
    /// The node could not join a cluster.
    #[error("cannot join the cluster: {0}")]
    Join(#[from] JoinError),
    /// The topology cannot be founded, read or adopted.
    #[error("topology: {0}")]
    Topology(#[from] topology::Error),
    /// A node of a local cluster failed to start.
    #[error("node-{number} exited ({how}): {said}; its log is {log}", log = log.display())]
    LocalNode {
        /// The node's number.
        number: u16,
        /// The exit status of its process.
        how: String,
        /// The last line of its log.
        said: String,
        /// The log.
        log: PathBuf,
    },
    /// An address cannot be bound.
    #[error("{setting}: {source}")]
    Listen {
        /// The setting that names the address.
        setting: &'static str,
        /// The operating system's error.
        source: io::Error,
    },
    /// The ledger cannot be used.
    #[error(transparent)]
    Ledger(#[from] ledger::Error),
    /// The ledger is lost, and `--new-ledger` was not given.
    #[error(
        "the ledger {path} cannot be salvaged: {what}; restore it from a backup, or pass --new-ledger to turn the \
         data into a new single-node cluster",
        path = path.display()
    )]
    LostLedger {
        /// The file.
        path: PathBuf,
        /// A description of the damage.
        what: String,
    },
    /// The ledger records that a store exists, but the store is missing.
    #[error(
        "the store in {path} is missing: is its disk mounted? If the data is lost, `annulus salvage --data {data} \
         --write` records the loss and lets the node start empty",
        path = path.display(), data = data.display()
    )]
    LostStore {
        /// The store's folder.
        path: PathBuf,
        /// The data directory.
        data: PathBuf,
    },
    /// An offline snapshot was requested of a directory that a running node has open.
    #[error("{path} is in use by another process; to back up a running node, send it SNAPSHOT", path = path.display())]
    Running {
        /// The directory.
        path: PathBuf,
    },
    /// The engine cannot be opened.
    #[error("store: {0}")]
    Storage(#[from] storage::Error),
    /// The store is corrupt.
    #[error("store: {source}; {}", salvage_hint(data))]
    Damaged {
        /// The corruption and its location.
        source: storage::Error,
        /// The data directory.
        data: PathBuf,
    },
    /// The store failed.
    #[error("{0}")]
    Replica(#[from] Failure),
    /// Another operating system call failed.
    #[error("{tried}: {source}")]
    Machine {
        /// A description of the failed operation.
        tried: &'static str,
        /// The operating system's error.
        source: io::Error,
    },
    /// A client sent SHUTDOWN while the node was starting.
    #[error("stopped by SHUTDOWN before it served clients")]
    Asked,
    /// The node has handed over its data and left its cluster.
    #[error(
        "this node has left its cluster, and its data has moved to other nodes: {path} can be deleted",
        path = path.display()
    )]
    Left {
        /// The data directory.
        path: PathBuf,
    },
    /// The node was removed from its cluster, and is not known to have handed over its data.
    #[error(
        "this node has left its cluster without a recorded handover, as when it is removed while down or cut off: writes \
         that only this node had exist nowhere else. Keep {path} until you know that none is missing",
        path = path.display()
    )]
    Removed {
        /// The data directory.
        path: PathBuf,
    },
    /// A surviving node recovered the cluster without this node.
    #[error(
        "the cluster was recovered without this node (`annulus recover`) and will never readmit it: writes that only \
         this node had exist nowhere else. To join as a new node, use an empty data directory; keep {path} to look \
         for lost writes",
        path = path.display()
    )]
    GivenUp {
        /// The data directory.
        path: PathBuf,
    },
    /// The cluster cannot be recovered from this directory, or needs no recovery.
    #[error("{0}")]
    NotRecovered(String),
    /// Another process is running with this node's id.
    #[error(
        "another process is running as node {node}, so this one is stopping: {path} was copied, or the system clock \
         went back. Keep one of the two; give the other an empty data directory",
        path = path.display()
    )]
    Twin {
        /// The id that both processes use.
        node: NodeId,
        /// This process's data directory.
        path: PathBuf,
    },
    /// The node was started on a copy of a running member's data.
    #[error(
        "{path} is a copy of a running node's data ({reason}). To restore or move that node, stop it first; to test a \
         backup, start it where it cannot reach the cluster",
        path = path.display()
    )]
    Duplicate {
        /// The data directory.
        path: PathBuf,
        /// Where the other process runs.
        reason: String,
    },
    /// The data has a protocol level at which this version does not serve, and the level cannot rise.
    #[error("{path} is unchanged: this version cannot serve at its protocol level, and {why}", path = path.display())]
    OldLevel {
        /// The data directory.
        path: PathBuf,
        /// What keeps the level from rising, and what to do.
        why: String,
    },
    /// A file cannot be imported.
    #[error("{path} {what}", path = path.display())]
    Dump {
        /// The file.
        path: PathBuf,
        /// A description of the problem.
        what: String,
    },
    /// The store failed while the node was running. The next start recovers all acknowledged writes.
    #[error("the store failed, so the node is stopping; acknowledged writes are recovered at the next start: {reason}")]
    Failed {
        /// The store's error message.
        reason: String,
    },
}

/// Returns advice for dealing with corruption in the data directory `data`.
pub(super) fn salvage_hint(data: &Path) -> String {
    let data = data.display();
    format!("with the node stopped, run `annulus salvage --data {data}` to see what can be recovered")
}

impl Error {
    /// Classifies a failure to open the engine in the data directory `data`.
    pub fn from_storage(source: storage::Error, data: &Path) -> Self {
        let is_damaged = match &source {
            storage::Error::Corrupt { .. } => true,
            // A file that is missing or too short.
            storage::Error::Io { source, .. } => {
                matches!(source.kind(), io::ErrorKind::NotFound | io::ErrorKind::UnexpectedEof)
            }
            _ => false,
        };
        if is_damaged { Error::Damaged { source, data: data.to_owned() } } else { Error::Storage(source) }
    }

    /// Returns the exit code: 0 for an orderly end, 2 if the user must change the input, and 1 if the machine or the
    /// data is at fault.
    pub fn exit_code(&self) -> ExitCode {
        match self {
            Error::Asked | Error::Left { .. } => ExitCode::SUCCESS,
            Error::Config(_)
            | Error::Empty { .. }
            | Error::NoData { .. }
            | Error::Foreign { .. }
            | Error::Dump { .. }
            | Error::Duplicate { .. }
            | Error::Join(_)
            | Error::GivenUp { .. }
            | Error::NotRecovered(_)
            | Error::OldLevel { .. }
            | Error::Twin { .. } => ExitCode::from(2),
            _ => ExitCode::FAILURE,
        }
    }
}
