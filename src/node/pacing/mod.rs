//! Has moves take what clients leave, where `move-bandwidth` is 0.
//!
//! Each node finds out how its clients fare ([`Gauge`]) and tells it by gossip, since a newcomer, which sets the pace of its move, has
//! none. The worst that any member tells sets the limit here ([`Pace`]).

mod gauge;
mod pace;

use std::sync::atomic::Ordering;

use crate::membership::{Key, Standing};
use crate::node::admin::NodeAdmin;
use crate::node::pacing::gauge::{Clients, Gauge};
use crate::node::pacing::pace::Pace;
use crate::status::{Family, Stats};

/// Each by itself: writes that wait for a disk would hide what happens to reads.
const FAMILIES: [Family; 3] = [Family::Read, Family::Write, Family::Update];

/// What a node remembers between two looks.
#[derive(Default)]
pub(super) struct Pacing {
    gauges: [Gauge; FAMILIES.len()],
    told: Clients,
    pace: Pace,
    moved_bytes: u64,
}

impl Pacing {
    /// To be called once a second.
    pub(super) fn look(&mut self, admin: &NodeAdmin, stats: &Stats) {
        let Some(compared) = admin.compared() else { return };
        let total = compared.moved_bytes.load(Ordering::Relaxed);
        let moved = total - std::mem::replace(&mut self.moved_bytes, total);
        let (topology, view, waits) = (admin.agreement.current().topology(), admin.gossip.view(), stats.waits());
        let is_moving = moved > 0 || topology.is_moving();
        let fare = |(gauge, family): (&mut Gauge, Family)| {
            gauge.read(waits.iter().filter(|of| of.family == family).map(|of| &of.waits));
            if is_moving { gauge.judge() } else { gauge.learn() }
        };
        let own = self.gauges.iter_mut().zip(FAMILIES).map(fare).max().unwrap_or_default();
        if own != self.told && admin.gossip.tell(Key::CLIENTS, &[own as u8]).is_ok() {
            self.told = own;
        }
        let up = topology.members().iter().filter(|member| matches!(view.standing(member.id), Some(Standing::Up)));
        let told = up.filter_map(|member| admin.gossip.value(member.id, Key::CLIENTS));
        let worst = told.map(|bytes| Clients::decode(&bytes)).fold(own, Clients::max);
        admin.pace_moves(|least| self.pace.limit(worst, moved, least));
    }
}
