//! What needs an operator's attention and what to do about it, for RING, `annulus status --json` and the status page.

use annulus_env::tls::format_time;
use annulus_model::ring::Topology;
use serde::{Deserialize, Serialize};

use crate::session::{ClientRegistry, PauseMode};
use crate::status::{ClusterStatus, MemberHealth, NodeStatus};

const SALVAGE: &str = "check the disk; with three or more replicas the node repairs itself or says what it waits for, and \
                       otherwise stop it and run `annulus salvage`";

/// What an operator does about a [`Warning`].
#[derive(Clone, Copy, Debug)]
pub enum Remedy {
    FreeDisk,
    CheckDisk,
    EnlargeBlockCache,
    RestoreReplicas,
    MatchPeers,
    CorrectFile,
    RenewCertificate,
    ResolveDrift,
    LowerLevel,
    AgreeOnCacheMode,
    RaiseCacheLimit,
    AwaitRepair,
    SyncClocks,
    Scale,
    KillScript,
    Unpause,
    RaiseClientLimit,
    AddReplicas,
    RaiseFactor,
}

impl Remedy {
    /// Returns a warning with this remedy for each of `texts`.
    pub fn warnings(self, texts: impl IntoIterator<Item = String>) -> Vec<Warning> {
        texts.into_iter().map(|text| Warning { text, remedy: self }).collect()
    }

    fn text(self) -> &'static str {
        match self {
            Remedy::FreeDisk => "free or add disk space, delete keys, or add a node",
            Remedy::CheckDisk => "look for a failing, throttled or shared device; other replicas lead meanwhile",
            Remedy::EnlargeBlockCache => "raise `cache-bytes` or add memory, then restart the node; or add a node",
            Remedy::RestoreReplicas => {
                "start or reconnect the missing replicas; if they are lost for good, use `annulus recover`"
            }
            Remedy::MatchPeers => {
                "give both nodes the same cluster secret, matching TLS settings and compatible releases"
            }
            Remedy::CorrectFile => "correct the file; it is read again without a restart",
            Remedy::RenewCertificate => "replace the file; it is read again without a restart",
            Remedy::ResolveDrift => {
                "compare with `RING CONFIG DRIFT`, then change the value or use `RING CONFIG RESET`"
            }
            Remedy::LowerLevel => {
                "choose a lower consistency level, or raise the replication factor with `RING REPLICAS`"
            }
            Remedy::AgreeOnCacheMode => "set `max-data-bytes` and `maxmemory-policy` together with `RING CONFIG SET`",
            Remedy::RaiseCacheLimit => {
                "raise `max-data-bytes`, or choose a `maxmemory-policy` that can evict these keys"
            }
            Remedy::AwaitRepair => {
                "keep all replicas running until anti-entropy completes; if it is slow, raise `repair-bandwidth`"
            }
            Remedy::SyncClocks => "check that NTP runs on every machine",
            Remedy::Scale => "see `RING SCALE` and `RING HOTKEYS`, then add nodes or change the autoscale settings",
            Remedy::KillScript => "wait for it to end, or kill it through any node, which discards its changes",
            Remedy::Unpause => "wait for it to end, or send `CLIENT UNPAUSE` to any node",
            Remedy::RaiseClientLimit => {
                "look for leaked connections with `CLIENT LIST`, or raise `max-clients` with `RING CONFIG SET`"
            }
            Remedy::AddReplicas => {
                "wait for a rebalancing to end; otherwise add nodes, or lower the factor with `RING REPLICAS`"
            }
            Remedy::RaiseFactor => "raise the replication factor with `RING REPLICAS`",
        }
    }
}

/// A condition that a node reports about itself.
#[derive(Clone, Debug)]
pub struct Warning {
    pub text: String,
    pub remedy: Remedy,
}

impl Warning {
    /// Returns a warning if `CLIENT PAUSE` is in effect at `now_ms`.
    #[must_use]
    pub fn of_pause(registry: &ClientRegistry, now_ms: u64) -> Option<Warning> {
        let (mode, left_ms) = registry.pause.state().at(now_ms)?;
        let held = if mode == PauseMode::All { "all commands" } else { "writes" };
        let end = format_time(((now_ms + left_ms) / 1000).cast_signed());
        Some(Warning { text: format!("CLIENT PAUSE holds {held} until {end}"), remedy: Remedy::Unpause })
    }
}

/// A problem with its remedy.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Concern {
    pub text: String,
    pub remedy: String,
    /// Whether it makes commands fail.
    pub is_critical: bool,
}

impl Concern {
    pub(crate) fn warning(text: &str, remedy: &str) -> Concern {
        Concern { text: text.to_owned(), remedy: remedy.to_owned(), is_critical: false }
    }

    fn critical(text: &str, remedy: &str) -> Concern {
        Concern { is_critical: true, ..Concern::warning(text, remedy) }
    }
}

impl NodeStatus {
    /// Returns this node's own problems, most important first.
    pub(crate) fn concerns(&self) -> Vec<Concern> {
        let failure = self.failure.iter().map(|text| Concern::critical(text, "fix the disk, then restart the node"));
        let refusals = self.refusals.iter().map(|it| Concern::critical(&it.text, it.remedy.text()));
        let damage = self.store.damage.first().map(|text| Concern::critical(text, SALVAGE));
        let warnings =
            self.warnings.iter().chain(&self.advisories).map(|it| Concern::warning(&it.text, it.remedy.text()));
        failure.chain(refusals).chain(damage).chain(warnings).collect()
    }
}

impl ClusterStatus {
    /// Returns one concern for each state other than `up` that members are in.
    pub(crate) fn concerns(&self, topology: &Topology) -> Vec<Concern> {
        let remedies = [
            (MemberHealth::Down, "start the node again; if it is lost for good, replace it or use `RING REMOVE`"),
            (MemberHealth::Suspected, "check that the node runs, and look at its load and its network"),
            (MemberHealth::Unreachable, "check that the node runs, and that its peer port can be reached"),
        ];
        let mut concerns = Vec::new();
        for (health, remedy) in remedies {
            let members = topology.members().iter().filter(|member| self.state(member.id) == health);
            let mut names: Vec<&str> = members.map(|member| member.name.as_str()).collect();
            names.sort_unstable();
            if !names.is_empty() && topology.is_multi_node() {
                let verb = if names.len() == 1 { "is" } else { "are" };
                concerns.push(Concern::warning(&format!("{} {verb} {}", names.join(", "), health.name()), remedy));
            }
        }
        concerns
    }
}
