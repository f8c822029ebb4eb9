//! The channels of Sentinel's events, on which clients may not publish.
//!
//! Libraries trust these messages, because a real Sentinel accepts none from clients: Jedis sends its commands and its
//! password to whichever server `+switch-master` names. That also holds for events that Annulus never announces.

/// The events that name a server to use or to avoid, or that make a library look for one.
const CHANNELS: &[&str] = &[
    "+switch-master",
    "+redirect-to-master",
    "+reset-master",
    "+reboot",
    "+sdown",
    "-sdown",
    "+odown",
    "-odown",
    "+slave",
    "+sentinel",
    "-dup-sentinel",
    "+sentinel-address-switch",
    "+sentinel-address-update",
    "+monitor",
    "-monitor",
    "+role-change",
    "-role-change",
    "+convert-to-slave",
    "+fix-slave-config",
    "+try-failover",
    "+elected-leader",
    "+selected-slave",
    "+promoted-slave",
    "+slave-reconf-sent",
    "+slave-reconf-inprog",
    "+slave-reconf-done",
    "+replica-reconf-done",
    "+failover-end",
    "+failover-end-for-timeout",
];

/// Whether only the node itself may publish on `channel`.
pub(in crate::command) fn is_sentinel_channel(channel: &[u8]) -> bool {
    matches!(channel, [b'+' | b'-', ..]) && CHANNELS.iter().any(|name| name.as_bytes().eq_ignore_ascii_case(channel))
}
