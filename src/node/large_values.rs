//! Enables large values once all members support them.
//!
//! An older release refuses collection elements above its own `max-pair-bytes` even from other replicas, so it could
//! never be repaired. Until all members are upgraded, the default therefore stays what it was. This release stores
//! whatever another replica has accepted, so its members may have different limits.

use annulus_model::membership::WireFormat;

use crate::config::{SMALL_PAIR_BYTES, Settings};
use crate::node::admin::NodeAdmin;
use crate::node::wiring::members::all_support;

/// The limits on a key plus its value.
pub(super) struct LargeValues {
    pair_bytes: usize,
    pair_bytes_during_upgrade: usize,
}

impl LargeValues {
    pub(super) fn new(settings: &Settings) -> Self {
        let configured = settings.bytes("max-pair-bytes");
        let during_upgrade = if settings.has_default_pair_limit() { SMALL_PAIR_BYTES } else { configured };
        LargeValues { pair_bytes: configured as usize, pair_bytes_during_upgrade: during_upgrade as usize }
    }

    /// Applies what is known of the members' releases.
    pub(super) fn refresh(&self, admin: &NodeAdmin) {
        let topology = admin.agreement.current().topology();
        let is_supported = !topology.is_multi_node()
            || admin.gossip.is_agreed(WireFormat::LARGE_VALUES)
            || all_support(&admin.gossip, &topology, WireFormat::LARGE_VALUES);
        let limit = if is_supported { self.pair_bytes } else { self.pair_bytes_during_upgrade };
        admin.replica.large_store().set_pair_limit(limit);
    }
}
