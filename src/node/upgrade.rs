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
use annulus_kv::replica::Failure;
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

/// Owns this node's protocol level.
pub(crate) struct Upgrade {
    agreement: Arc<Agreement>,
    gossip: Arc<Gossip>,
    peers: Arc<Peers>,
    local: Arc<LocalIdentity>,
    is_held: bool,
    /// Locked while the level rises.
    rising: Mutex<()>,
}

impl Upgrade {
    /// Applies the stored level and the hold. Call it before gossip publishes anything.
    pub(super) fn new(
        agreement: &Arc<Agreement>,
        gossip: &Arc<Gossip>,
        peers: &Arc<Peers>,
        local: &Arc<LocalIdentity>,
        settings: &Settings,
    ) -> Arc<Upgrade> {
        local.require_level(gossip.protocol_level());
        let is_held = is_held(settings);
        if is_held {
            gossip.hold_upgrade();
        }
        Arc::new(Upgrade {
            agreement: Arc::clone(agreement),
            gossip: Arc::clone(gossip),
            peers: Arc::clone(peers),
            local: Arc::clone(local),
            is_held,
            rising: Mutex::default(),
        })
    }

    pub(super) fn level(&self) -> ProtocolLevel {
        self.gossip.protocol_level()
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
        } else {
            self.raise(reached).await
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
        let _rising = self.rising.lock().await;
        if level <= self.gossip.protocol_level() {
            return Ok(());
        }
        self.agreement.persist_formats(level.formats()).await?;
        self.local.require_level(level);
        self.gossip.raise_level(level);
        log_rise(level);
        Ok(())
    }
}

pub(super) fn log_rise(level: ProtocolLevel) {
    tracing::info!(protocol_level = level.0, "the protocol level has risen; older releases are refused from now on");
}

async fn wait_for_gossip(is_done: impl Fn() -> bool) {
    let deadline = Instant::now() + GOSSIP_TIMEOUT;
    while !is_done() && Instant::now() < deadline {
        sleep(POLL_INTERVAL).await;
    }
}
