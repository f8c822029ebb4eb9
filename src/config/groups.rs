//! The headings under which `annulus serve --help` and `annulus config --print` group the settings.
//!
//! Invariant: a group starts at the setting that it names and follows the table's order, so a new setting belongs to
//! the group in which it is placed.

use crate::table::{SPECS, Spec};

/// Heading and first setting of each group.
const GROUPS: &[(&str, &str)] = &[
    ("Addresses", "listen"),
    ("Data and cluster", "data"),
    ("Durability", "durability"),
    ("Client access", "requirepass"),
    ("TLS", "tls-port"),
    ("Consistency", "read-consistency"),
    ("Clocks, repair and rebalancing", "max-clock-skew"),
    ("Autoscaling", "autoscale"),
    ("Timeouts, snapshots and maintenance", "timeout"),
    ("Cache mode", "max-data-bytes"),
    ("Request and reply limits", "max-pair-bytes"),
    ("Memory and threads", "memtable-bytes"),
    ("Notifications", "notify-keyspace-events"),
    ("Logging", "slowlog-log-slower-than"),
];

/// Returns the heading of the setting's group.
#[must_use]
pub fn heading(spec: &Spec) -> &'static str {
    let position = |name: &str| SPECS.iter().position(|one| one.name == name);
    let begun = GROUPS.iter().take_while(|(_, first)| position(first) <= position(spec.name));
    begun.last().map_or("Settings", |(heading, _)| heading)
}

#[cfg(test)]
mod tests {
    use super::{GROUPS, heading};
    use crate::table::SPECS;

    #[test]
    fn groups_follow_table_order() {
        let mut headings: Vec<&str> = SPECS.iter().map(heading).collect();
        headings.dedup();
        assert!(headings.iter().eq(GROUPS.iter().map(|(heading, _)| heading)), "{headings:?}");
    }
}
