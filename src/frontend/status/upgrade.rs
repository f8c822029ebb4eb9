//! The state of an upgrade.

/// The protocol level, and the names of the members that keep it below that of this release.
#[derive(Clone, Debug, Default)]
pub struct UpgradeStatus {
    /// The level in use.
    pub level: u8,
    /// Members that have `upgrade-hold`.
    pub holding: Vec<String>,
    /// Members that run an older release.
    pub old: Vec<String>,
    /// Members whose release is unknown.
    pub unknown: Vec<String>,
}

impl UpgradeStatus {
    /// Whether the level rises only on an operator's command.
    pub fn is_held(&self) -> bool {
        !self.holding.is_empty()
    }

    /// The reasons why not even that command can raise it.
    pub fn obstacles(&self) -> Vec<String> {
        let groups = [
            ("members on an older release", &self.old),
            ("members that are unreachable or have not reported", &self.unknown),
        ];
        let present = groups.into_iter().filter(|(_, names)| !names.is_empty());
        present.map(|(what, names)| format!("{what}: {}", names.join(", "))).collect()
    }

    /// Everything that the upgrade waits for.
    pub fn lines(&self) -> Vec<String> {
        let mut lines = self.obstacles();
        if self.is_held() {
            lines.push(format!("held until RING FINALIZE by upgrade-hold on: {}", self.holding.join(", ")));
        }
        lines
    }
}

#[cfg(test)]
mod tests {
    use super::UpgradeStatus;

    #[test]
    fn old_and_unknown_members_are_obstacles_and_a_hold_is_not() {
        let held = UpgradeStatus { holding: vec!["a".into()], ..UpgradeStatus::default() };
        assert!(held.obstacles().is_empty());
        let mixed = UpgradeStatus { old: vec!["b".into(), "c".into()], unknown: vec!["d".into()], ..held };
        assert_eq!(
            mixed.obstacles(),
            ["members on an older release: b, c", "members that are unreachable or have not reported: d"]
        );
    }
}
