//! What needs an operator's attention and what to do about it, for RING, `annulus status --json` and the status page.

use annulus_model::ring::Topology;
use serde::{Deserialize, Serialize};

use crate::status::{ClusterStatus, MemberHealth, NodeStatus};

const RESTORE_REPLICAS: &str =
    "start or reconnect the missing replicas; if they are lost for good, use `annulus recover`";
const AWAIT_REPAIR: &str =
    "keep all replicas running until anti-entropy completes; if it is slow, raise `repair-bandwidth`";
const SYNC_CLOCKS: &str = "check that NTP runs on every machine";
const SALVAGE: &str = "check the disk, then stop the node and run `annulus salvage`, or replace the node";
const READ_LOG: &str = "read the node's log, and look the message up in docs/troubleshooting.md";

/// A phrase of a refusal or warning, and its remedy. The first match counts.
const REMEDIES: &[(&str, &str)] = &[
    ("new values are refused", "free or add disk space, delete keys, or add a node"),
    ("% of the keys", RESTORE_REPLICAS),
    ("at their last known addresses", RESTORE_REPLICAS),
    ("handshake with", "give both nodes the same cluster secret, matching TLS settings and compatible releases"),
    ("cannot reload", "correct the file; it is read again without a restart"),
    ("the certificate", "replace the file; it is read again without a restart"),
    ("from RING CONFIG", "compare with `RING CONFIG DRIFT`, then change the value or use `RING CONFIG RESET`"),
    ("can never be met", "choose a lower consistency level, or raise the replication factor with `RING REPLICAS`"),
    ("no keys are evicted", "set `max-data-bytes` and `maxmemory-policy` together with `RING CONFIG SET`"),
    ("max-data-bytes", "raise `max-data-bytes`, or choose a `maxmemory-policy` that can evict these keys"),
    ("anti-entropy", AWAIT_REPAIR),
    ("clock", SYNC_CLOCKS),
];

/// A problem with its remedy.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Concern {
    pub text: String,
    pub remedy: String,
    /// Whether it makes commands fail.
    pub is_critical: bool,
}

impl Concern {
    fn warning(text: &str, remedy: &str) -> Concern {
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
        let refusals = self.refusals.iter().map(|text| Concern::critical(text, self.remedy(text)));
        let damage = self.store.damage.first().map(|text| Concern::critical(text, SALVAGE));
        let warnings = self.warnings.iter().map(|text| Concern::warning(text, self.remedy(text)));
        failure.chain(refusals).chain(damage).chain(warnings).collect()
    }

    fn remedy(&self, text: &str) -> &'static str {
        if self.scaling.notices.iter().any(|notice| notice == text) {
            return "see `RING SCALE` and `RING HOTKEYS`, then add nodes or change the autoscale settings";
        }
        let found = REMEDIES.iter().find(|(phrase, _)| text.contains(*phrase));
        debug_assert!(found.is_some(), "a warning has no remedy: {text}");
        found.map_or(READ_LOG, |(_, remedy)| *remedy)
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

#[cfg(test)]
mod tests {
    use crate::status::NodeStatus;

    #[test]
    fn each_warning_has_its_own_remedy() {
        for (warning, remedy) in [
            ("new values are refused: the disk is full", "disk space"),
            ("QUORUM needs 2 of 3 replicas, for 100 % of the keys", "missing replicas"),
            ("2 of 3 members are unreachable at their last known addresses", "missing replicas"),
            ("handshake with clock-1 failed: the certificate has expired", "cluster secret"),
            ("cannot reload the certificates, so the old ones stay in use", "correct the file"),
            ("the certificate \"a\" in a.crt expires on", "replace the file"),
            ("this node cannot apply max-data-bytes 1 from RING CONFIG", "DRIFT"),
            ("level TWO can never be met: the replication factor is 1", "RING REPLICAS"),
            ("no keys are evicted, because node b has not reported its settings", "RING CONFIG SET"),
            ("no keys are evicted, because node b has another max-data-bytes or maxmemory-policy", "RING CONFIG SET"),
            ("the data exceeds max-data-bytes, but maxmemory-policy allows no key to be evicted", "can evict"),
            ("anti-entropy has not confirmed 3 partitions in sync for more than 10 minutes", "repair-bandwidth"),
            ("or until RING UNQUARANTINE; anti-entropy starts when they are reachable", "repair-bandwidth"),
            ("no hints could be stored; anti-entropy pending with clock-1", "repair-bandwidth"),
            ("this machine's clock is 900 ms behind the other nodes", "NTP"),
            ("the clocks of two nodes are 900 ms apart", "NTP"),
            ("the nodes' clocks were set back", "NTP"),
        ] {
            let found = NodeStatus::default().remedy(warning);
            assert!(found.contains(remedy), "{warning}: {found}");
        }
    }
}
