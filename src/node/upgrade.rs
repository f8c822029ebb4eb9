//! Raises the protocol level: automatically once all members are upgraded, or on an operator's command if one of them has
//! `upgrade-hold`.
//!
//! Invariant: a level is in the ledger, and older peers are refused, before this node uses or publishes it.
//! Invariant: the first node to rise is connected to all members. One that is down may be in the middle of a rollback.

use std::sync::Arc;
use std::time::Duration;

use annulus_config::Settings;
use annulus_frontend::status::UpgradeStatus;
use annulus_kv::gossip::{Gossip, UpgradeReadiness};
use annulus_kv::peer::{LocalIdentity, Peers};
use annulus_kv::replica::{Failure, Replica};
use annulus_kv::topology::{self, Agreement};
use annulus_model::membership::ProtocolLevel;
use tokio::sync::Mutex;
use tokio::time::{Instant, sleep};

const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// The pause after a failed write of the ledger.
const RETRY_INTERVAL: Duration = Duration::from_secs(10);
/// How long `RING FINALIZE` waits for the members' reports, and then for the members to follow.
const GOSSIP_TIMEOUT: Duration = Duration::from_secs(4);

pub(super) fn is_held(settings: &Settings) -> bool {
    settings.text("upgrade-hold") == "yes"
}

fn allow_formats(replica: &Replica, level: ProtocolLevel) {
    if level >= ProtocolLevel::CHUNKED_STRINGS {
        replica.large_store().allow_chunked_strings();
    }
    if level >= ProtocolLevel::LONG_VALUES {
        replica.large_store().allow_long_values();
    }
}

/// Owns this node's protocol level.
pub(crate) struct Upgrade {
    agreement: Arc<Agreement>,
    gossip: Arc<Gossip>,
    peers: Arc<Peers>,
    local: Arc<LocalIdentity>,
    replica: Arc<Replica>,
    is_held: bool,
    /// The formats in the ledger. Locked while the level rises.
    stored: Mutex<u64>,
}

impl Upgrade {
    /// Applies the stored level and the hold. Call it before gossip publishes anything.
    pub(super) fn new(
        agreement: &Arc<Agreement>,
        gossip: &Arc<Gossip>,
        peers: &Arc<Peers>,
        local: &Arc<LocalIdentity>,
        replica: Arc<Replica>,
        stored: u64,
        settings: &Settings,
    ) -> Arc<Upgrade> {
        local.require_level(ProtocolLevel::from_formats(stored));
        allow_formats(&replica, ProtocolLevel::from_formats(stored));
        let is_held = is_held(settings);
        if is_held {
            gossip.hold_upgrade();
        }
        Arc::new(Upgrade {
            agreement: Arc::clone(agreement),
            gossip: Arc::clone(gossip),
            peers: Arc::clone(peers),
            local: Arc::clone(local),
            replica,
            is_held,
            stored: Mutex::new(stored),
        })
    }

    /// Returns the level, and the members that keep it from rising.
    pub(super) fn status(&self) -> UpgradeStatus {
        let level = self.gossip.protocol_level();
        let mut status = UpgradeStatus { level: level.0, ..UpgradeStatus::default() };
        if level == ProtocolLevel::LATEST {
            return status;
        }
        let topology = self.agreement.current().topology();
        let me = self.local.identity().node;
        for member in topology.members() {
            let readiness = match self.peers.get(&member.id).and_then(|peer| peer.remote()) {
                Some(remote) => self.gossip.upgrade_readiness(remote, topology.epoch()),
                None if member.id != me => UpgradeReadiness::Unknown,
                None if self.is_held => UpgradeReadiness::Holding,
                None => UpgradeReadiness::Ready,
            };
            match readiness {
                UpgradeReadiness::Ready => {}
                UpgradeReadiness::Holding => status.holding.push(member.name.clone()),
                UpgradeReadiness::Old => status.old.push(member.name.clone()),
                UpgradeReadiness::Unknown => status.unknown.push(member.name.clone()),
            }
        }
        status
    }

    /// Runs until this node has reached the level of its release.
    pub(super) async fn run(&self) {
        tracing::info!(
            protocol_level = self.gossip.protocol_level().0,
            hold = self.is_held,
            "using the stored protocol level"
        );
        let mut was_held = false;
        while self.gossip.protocol_level() < ProtocolLevel::LATEST {
            sleep(POLL_INTERVAL).await;
            if let Err(error) = self.advance().await {
                tracing::warn!(%error, "cannot store the protocol level");
                sleep(RETRY_INTERVAL).await;
            }
            let status = self.status();
            let is_held = status.is_held() && status.obstacles().is_empty();
            if is_held && !was_held {
                tracing::info!(
                    protocol_level = status.level,
                    "all members are upgraded; {}",
                    status.lines().join("; ")
                );
            }
            was_held = is_held;
        }
    }

    /// Rises if another member has, or if all are ready.
    pub(super) async fn advance(&self) -> Result<(), topology::Error> {
        let status = self.status();
        let reached = self.gossip.member_levels().into_iter().max().unwrap_or(ProtocolLevel::OLDEST);
        if !status.is_held() && status.obstacles().is_empty() {
            self.raise(ProtocolLevel::LATEST).await
        } else if reached > ProtocolLevel::OLDEST || status.unknown.is_empty() {
            self.raise(reached).await
        } else {
            // An unknown member may run 0.1.0. This node then has to run 0.2.0 next, which would refuse
            // that member if it found the first level in the ledger.
            Ok(())
        }
    }

    /// Rises in spite of any hold, and waits a limited time for the other members. Those that fail meanwhile follow when
    /// they are back.
    pub(super) async fn finalize(self: Arc<Self>) -> Result<(), Failure> {
        if self.gossip.protocol_level() == ProtocolLevel::LATEST {
            return Ok(());
        }
        wait_for_gossip(|| self.status().unknown.is_empty()).await;
        let status = self.status();
        let obstacles = status.obstacles().join("; ");
        if !obstacles.is_empty() {
            let level = status.level;
            let text = format!(
                "the cluster stays at protocol level {level}; {obstacles}; upgrade, start or remove them first"
            );
            return Err(Failure::Unavailable(text.into()));
        }
        self.raise(ProtocolLevel::LATEST).await?;
        wait_for_gossip(|| self.gossip.member_levels().iter().all(|level| *level == ProtocolLevel::LATEST)).await;
        Ok(())
    }

    async fn raise(&self, level: ProtocolLevel) -> Result<(), topology::Error> {
        let mut stored = self.stored.lock().await;
        if level.formats() & !*stored == 0 {
            return Ok(());
        }
        self.agreement.persist_formats(level.formats()).await?;
        *stored |= level.formats();
        let before = self.gossip.protocol_level();
        self.local.require_level(level);
        allow_formats(&self.replica, level);
        self.gossip.raise_level(level);
        if level > before {
            tracing::info!(
                protocol_level = level.0,
                "the protocol level has risen; older releases are refused from now on"
            );
        }
        Ok(())
    }
}

async fn wait_for_gossip(is_done: impl Fn() -> bool) {
    let deadline = Instant::now() + GOSSIP_TIMEOUT;
    while !is_done() && Instant::now() < deadline {
        sleep(POLL_INTERVAL).await;
    }
}
