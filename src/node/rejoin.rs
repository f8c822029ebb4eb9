//! Rejoining of a node that has left its cluster and is restarted with `--join`, such as a StatefulSet pod on its
//! retained volume.
//!
//! The node waits until the cluster wants more nodes, moves its old data aside, and joins as a new node. Joining at
//! once would undo every scale-down, because Kubernetes restarts the pod that has just left before the scaler removes
//! it.
//!
//! The node polls with a join request that proves the cluster's secret under the removed id. The reply is
//! [`JoinResponse::Waiting`] with the actual and the desired node count. Older releases refuse the request, which
//! counts as "not wanted".

use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use annulus_kv::gossip::Gossip;
use annulus_kv::ledger::{Facts, Ledger};
use annulus_kv::peer::{Options, PeerParts};
use annulus_kv::topology::{self, JoinRequest, JoinResponse, JoinState};
use annulus_model::ring::{Candidate, Topology};
use tokio::task::LocalSet;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use crate::bootstrap::BootstrapInputs;
use crate::error::Error;
use crate::{autoscale, data_dir};

/// Delay after a member has refused the request.
const RETRY_DELAY: Duration = Duration::from_secs(2);

/// Like [`BootstrapInputs::open_ledger`], except that a node that has left and has `--join` gets a new ledger once the
/// cluster wants another node.
pub(super) async fn open_ledger(bootstrap: &BootstrapInputs<'_>) -> Result<Ledger, Error> {
    let BootstrapInputs { env, settings, dir, progress, .. } = *bootstrap;
    let left = match bootstrap.open_ledger().await {
        Err(left @ (Error::Left { .. } | Error::Removed { .. })) if !settings.join().is_empty() => left,
        opened => return opened,
    };
    let old = Ledger::open(Arc::clone(&env.disk), dir)?;
    let facts = old.facts();
    let candidate = bootstrap.candidate(facts.node_id);
    if is_name_taken(&facts, &candidate.name) {
        // The node was replaced, and could not join under this name.
        return Err(left);
    }
    let clear = if matches!(left, Error::Removed { .. }) {
        tracing::warn!("{left}");
        "move away the contents of"
    } else {
        "empty"
    };
    let waiting = format!(
        "this node has left its cluster, and will join as a new node when autoscaling needs one in {}; to add it now, \
         {clear} {} and restart it",
        candidate.dc,
        dir.display()
    );
    tracing::info!("{waiting}");
    progress.set_waiting_for(waiting);
    loop {
        LocalSet::new().run_until(until_wanted(bootstrap, &facts, candidate.clone())).await;
        match bootstrap.has_successor(&facts).await? {
            // Joining would replace that member if it is down.
            Some(true) => return Err(left),
            Some(false) => break,
            None => sleep(RETRY_DELAY).await,
        }
    }
    let aside = data_dir::archive(&old)?;
    drop(old);
    tracing::info!(aside = %aside.display(), "autoscaling needs a node: moved the old data aside");
    bootstrap.open_ledger().await
}

/// Returns a member's reply to a former member in the data centre `dc`.
pub(super) fn answer_former_member(gossip: &Gossip, topology: &Topology, dc: &str) -> JoinResponse {
    let scaling = autoscale::status(gossip, topology);
    let found = scaling.dcs(topology).find(|(name, ..)| *name == dc);
    let (present, wanted) = found.map_or((0, 0), |(_, present, wanted, _)| (present, wanted));
    let [present, wanted] = [present, wanted].map(|nodes| u16::try_from(nodes).unwrap_or(u16::MAX));
    JoinResponse::Waiting { present, wanted }
}

fn is_name_taken(facts: &Facts, name: &str) -> bool {
    let topology = facts.topology.as_ref().and_then(|value| Topology::decode(&value.bytes).ok());
    topology.is_some_and(|topology| topology.members().iter().any(|member| member.name == name))
}

async fn until_wanted(bootstrap: &BootstrapInputs<'_>, facts: &Facts, candidate: Candidate) {
    let BootstrapInputs { env, settings, .. } = *bootstrap;
    let parts = PeerParts {
        net: Arc::clone(&env.net),
        random: Arc::clone(&env.random),
        local: Arc::new(bootstrap.local_identity(facts.node_id, Some((facts.cluster_id, facts.secret)))),
        options: Options::default(),
        observer: Arc::new(|_| ()),
    };
    let application = || JoinRequest { candidate: candidate.clone(), wall_ms: env.clock.wall_ms(), claim: [0; 32] };
    let is_wanted = CancellationToken::new();
    let changed = |state: &JoinState| match state {
        JoinState::Waiting { present, wanted } if wanted > present => is_wanted.cancel(),
        JoinState::Unreachable(why) => tracing::warn!(why, "no seed node is reachable yet"),
        JoinState::Waiting { .. } | JoinState::Later(_) => {}
    };
    let asking = async {
        let mut logged = String::new();
        while let Err(refusal) = topology::join(parts.clone(), settings.join(), false, &application, &changed).await {
            if logged != refusal.text {
                tracing::warn!(%refusal, "cannot find out whether the cluster needs a node");
                logged = refusal.text;
            }
            sleep(RETRY_DELAY).await;
        }
        // A removed id is never admitted.
        pending::<()>().await;
    };
    tokio::select! {
        biased;
        () = is_wanted.cancelled() => {}
        () = asking => {}
    }
}
