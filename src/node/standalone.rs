//! The start of a node without peers, whose data may come from a larger cluster.

use std::io::{self, ErrorKind};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use annulus_env::{Disk, Env};
use annulus_kv::coordinator::StoredLogs;
use annulus_kv::replica::{Failure, Replica};
use annulus_kv::topology::Agreement;
use annulus_model::ring::TopologyChange;
use tokio::time::Instant;

use crate::error::{Error, salvage_hint};
use crate::wiring::repair::HINTS_FOLDER;

/// How long the only voter may take to store a topology.
const PROPOSAL_TIMEOUT: Duration = Duration::from_secs(10);

/// On a standalone node, applies what the stored transaction logs show as committed, and removes all that could take effect
/// once other nodes join.
pub(super) async fn complete_transactions(
    env: &Env,
    dir: &Path,
    replica: &Arc<Replica>,
    agreement: &Agreement,
) -> Result<(), Error> {
    let topology = agreement.current().topology();
    if topology.is_multi_node() {
        return Ok(());
    }
    delete_hints(&*env.disk, dir).map_err(|source| Error::Machine { tried: "cannot delete the hints", source })?;
    let logs = match StoredLogs::read(replica) {
        Ok(logs) => logs,
        // No member has left, so the damage is in other data. A new ledger's first start has read all of it.
        Err(_) if topology.removed().next().is_none() => return Ok(()),
        Err(failure) => return Err(unreadable_store(&failure, dir)),
    };
    for (database, time) in logs.flushes() {
        agreement.propose(&TopologyChange::Flush(*database, time.0), Instant::now() + PROPOSAL_TIMEOUT).await?;
    }
    logs.complete(replica, Arc::clone(&env.pool))
        .await
        .map_err(|failure| with_salvage_hint("cannot apply the transaction logs", &failure, dir))
}

pub(super) fn unreadable_store(failure: &Failure, dir: &Path) -> Error {
    with_salvage_hint("cannot read the store", failure, dir)
}

fn with_salvage_hint(tried: &'static str, failure: &Failure, dir: &Path) -> Error {
    Error::Machine { tried, source: io::Error::other(format!("{failure}; {}", salvage_hint(dir))) }
}

/// Hints for former members would go to the next nodes that join, and some are old copies of a log.
fn delete_hints(disk: &dyn Disk, dir: &Path) -> io::Result<()> {
    let folder = dir.join(HINTS_FOLDER);
    let names = match disk.list(&folder) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(()),
        names => names?,
    };
    names.iter().try_for_each(|name| disk.remove(&folder.join(name)))?;
    disk.sync_dir(&folder)
}
