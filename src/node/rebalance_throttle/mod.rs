//! Adaptive throttling of backups, and of rebalancing when `move-bandwidth` is 0: both use the capacity that clients leave.
//!
//! Each node measures its client latency ([`LatencyGauge`]) and gossips the result, because a joining node, which sets
//! the rate of its own move, has no clients. The worst result of any member sets the local limit ([`AdaptiveRate`]).

mod latency;
mod rate;

use std::sync::atomic::Ordering;

use annulus_frontend::status::{CommandFamily, Stats};
use annulus_kv::services::Backups;
use annulus_model::membership::{Key, Liveness};

use crate::admin::NodeAdmin;
use crate::rebalance_throttle::latency::{ClientImpact, LatencyGauge};
use crate::rebalance_throttle::rate::AdaptiveRate;

/// Each family is measured separately, because writes that wait for the disk would hide a change in read latency.
const FAMILIES: [CommandFamily; 3] = [CommandFamily::Read, CommandFamily::Write, CommandFamily::Update];

/// Bytes per second, so that a backup of an overloaded cluster still ends.
const MIN_BACKUP_RATE: u64 = 4 << 20;

/// The throttle's state between updates.
#[derive(Default)]
pub(super) struct RebalanceThrottle {
    gauges: [LatencyGauge; FAMILIES.len()],
    published: ClientImpact,
    rate: AdaptiveRate,
    backup_rate: AdaptiveRate,
    moved_bytes: u64,
}

impl RebalanceThrottle {
    /// Measures latency and updates the limit. Must be called once a second.
    pub(super) fn update(&mut self, admin: &NodeAdmin, stats: &Stats, backups: &Backups) {
        let Some(anti_entropy) = admin.anti_entropy_stats() else { return };
        let total = anti_entropy.moved_bytes.load(Ordering::Relaxed);
        let moved = total - std::mem::replace(&mut self.moved_bytes, total);
        let (topology, view, waits) = (admin.agreement.current().topology(), admin.gossip.view(), stats.waits());
        let is_moving = moved > 0 || topology.is_moving();
        let is_backing_up = backups.stats().open > 0;
        let assess = |(gauge, family): (&mut LatencyGauge, CommandFamily)| {
            gauge.record(waits.iter().filter(|of| of.family == family).map(|of| &of.waits));
            if is_moving {
                gauge.assess()
            } else if is_backing_up {
                gauge.assess_if_active()
            } else {
                gauge.update_baseline()
            }
        };
        let own = self.gauges.iter_mut().zip(FAMILIES).map(assess).max().unwrap_or_default();
        if own != self.published && admin.gossip.set_value(Key::CLIENTS, &[own as u8]).is_ok() {
            self.published = own;
        }
        let up = topology.members().iter().filter(|member| matches!(view.liveness(member.id), Some(Liveness::Up)));
        let reports = up.filter_map(|member| admin.gossip.value(member.id, Key::CLIENTS));
        let worst = reports.map(|bytes| ClientImpact::decode(&bytes)).fold(own, ClientImpact::max);
        admin.pace_moves(|min| self.rate.limit(worst, moved, min));
        backups.set_read_limit(|bytes| self.backup_rate.limit(worst, bytes, MIN_BACKUP_RATE));
    }
}
