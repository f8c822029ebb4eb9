//! Decides whether this node evicts keys.
//!
//! Invariant: eviction is the choice of the whole cluster. Either `RING CONFIG` has set both `max-data-bytes` and
//! `maxmemory-policy`, or every member has gossiped the same pair. *Breaks otherwise:* one node that is started with
//! the wrong file deletes the data of all.

use std::time::Duration;

use annulus_config::{Origin, Settings};
use annulus_frontend::command::{CACHE_MODE_SETTINGS, START_CACHE_MODE};
use annulus_frontend::status::{Remedy, Warning};
use annulus_kv::replica::{CacheLimit, EvictionOrder};
use annulus_model::membership::Key;
use annulus_model::ring::Member;

use crate::admin::NodeAdmin;

/// The table of accesses gets this fraction of `cache-bytes`, in addition to it.
const TABLE_DIVISOR: u64 = 8;
/// The most that the table gets of a default cache. It is zeroed at once, on a reactor.
const MAX_DEFAULT_TABLE_BYTES: u64 = 128 << 20;
/// How long after the start the settings of other members may be unknown without a warning.
const GOSSIP_GRACE: Duration = Duration::from_secs(10);

/// Returns the size of the table of accesses if `settings` need one, and otherwise zero.
pub(super) fn table_bytes(settings: &Settings) -> u64 {
    let has_table = limit_of(settings).is_some_and(|it| matches!(it.order, EvictionOrder::Lru | EvictionOrder::Lfu));
    let limit = if *settings.place("cache-bytes") == Origin::Default { MAX_DEFAULT_TABLE_BYTES } else { u64::MAX };
    if has_table { limit.min(settings.bytes("cache-bytes") / TABLE_DIVISOR) } else { 0 }
}

/// Cache mode as this node last applied it.
#[derive(Default)]
pub(super) struct CacheMode {
    /// The values of the two settings.
    choice: Option<[String; 2]>,
    limit: Option<CacheLimit>,
    /// Why nothing is evicted although this node's settings ask for it.
    obstacle: Option<String>,
}

impl CacheMode {
    /// Applies the settings in effect. `is_stored` says whether both come from `RING CONFIG`.
    pub(super) fn apply(&mut self, admin: &NodeAdmin, settings: &Settings, is_stored: bool) {
        let choice = CACHE_MODE_SETTINGS.map(|name| settings.value(name).to_string());
        let (wanted, published) = (limit_of(settings), choice.join(" "));
        if self.choice.as_ref() != Some(&choice) {
            // Only a pair that was published needs to be retracted.
            if (wanted.is_some() || self.limit.is_some())
                && let Err(error) = admin.gossip.set_value(Key::CACHE_MODE, published.as_bytes())
            {
                tracing::warn!(%error, "cannot gossip this node's cache mode");
            }
            if wanted.is_none() && choice != ["0", "noeviction"] {
                let [bytes, policy] = &choice;
                tracing::warn!(
                    "no keys are evicted with max-data-bytes {bytes} and maxmemory-policy {policy}; cache mode needs \
                     both a size and an evicting policy: {START_CACHE_MODE}"
                );
            }
            self.choice = Some(choice);
        }
        let agreement = if wanted.is_none() || is_stored { Ok(()) } else { check_members(admin, published.as_bytes()) };
        let limit = wanted.map(|wanted| CacheLimit { is_agreed: agreement.is_ok(), ..wanted });
        self.obstacle = agreement.err().flatten();
        if limit == self.limit {
            return;
        }
        admin.replica.set_cache_limit(limit, table_bytes(settings) as usize);
        if limit.is_some_and(|limit| limit.is_agreed) {
            let [bytes, policy] = CACHE_MODE_SETTINGS.map(|name| settings.value(name));
            tracing::info!("cache mode is on: keys are evicted by {policy} once a node has more than {bytes} of data");
        } else if self.limit.is_some_and(|limit| limit.is_agreed) {
            tracing::info!("cache mode is off: no keys are evicted");
        }
        self.limit = limit;
    }

    /// Returns why the data may exceed the limit, if it may.
    pub(super) fn warning(&self, admin: &NodeAdmin) -> Option<Warning> {
        if let Some(text) = self.obstacle.clone() {
            return Some(Warning { text, remedy: Remedy::AgreeOnCacheMode });
        }
        let no_candidates = "the data exceeds max-data-bytes, but maxmemory-policy allows no key to be evicted";
        let stats = admin.replica.eviction().stats();
        stats.has_no_candidates.then(|| Warning { text: no_candidates.into(), remedy: Remedy::RaiseCacheLimit })
    }
}

fn limit_of(settings: &Settings) -> Option<CacheLimit> {
    let (keys, order) = settings.text("maxmemory-policy").split_once('-')?;
    let order = match order {
        "lru" => EvictionOrder::Lru,
        "lfu" => EvictionOrder::Lfu,
        "ttl" => EvictionOrder::Ttl,
        _ => EvictionOrder::Random,
    };
    let max_bytes = Some(settings.bytes("max-data-bytes")).filter(|bytes| *bytes > 0)?;
    Some(CacheLimit { max_bytes, order, is_volatile: keys == "volatile", is_agreed: false })
}

/// Checks that the other members have gossiped `choice`.
///
/// # Errors
/// The warning, unless it is too early for one.
fn check_members(admin: &NodeAdmin, choice: &[u8]) -> Result<(), Option<String>> {
    let (topology, gossip) = (admin.agreement.current().topology(), &admin.gossip);
    let is_starting = admin.env.clock.monotonic().saturating_sub(admin.started) < GOSSIP_GRACE;
    // A joining node has no say until it stores data.
    let has_say = |member: &&Member| {
        member.id != admin.identity.node_id && topology.partitions_of(member.number).next().is_some()
    };
    for member in topology.members().iter().filter(has_say) {
        if gossip.value(member.id, Key::CACHE_MODE).as_deref() == Some(choice) {
            continue;
        }
        let name = &member.name;
        let reason = match gossip.has_state_of(member.id) {
            false if is_starting => return Err(None),
            false => format!("node {name} has not reported its settings"),
            true => format!(
                "node {name} has another max-data-bytes or maxmemory-policy; start all nodes with the same values, or \
                 use {START_CACHE_MODE}"
            ),
        };
        return Err(Some(format!("no keys are evicted, because {reason}")));
    }
    Ok(())
}
