//! Compares how the source and Annulus present themselves to clients. Some clients choose their key names by that.

use crate::client::pairs;
use crate::import::live::Session;
use crate::import::source::Slots;

impl Session<'_> {
    /// Prints the command that makes `cluster-mode` match the source, if it does not. `slots` are those of any of the
    /// source's primaries, if one is known.
    pub(super) async fn compare_cluster_mode(&mut self, slots: Option<&Slots>) {
        let Some(slots) = slots else { return };
        // Unlike INFO and CONFIG, HELLO needs no permission.
        match self.node.call(0, &[b"HELLO"]).await {
            Ok(hello) => {
                if let Some(text) = advice(slots.is_cluster(), pairs(hello)["mode"].as_str() == Some("cluster")) {
                    self.console.event(text);
                }
            }
            Err(error) => self.console.warn(&format!("cannot compare cluster-mode with the source's mode: {error}")),
        }
    }

    /// Recommends `redis-replies` if the node has it switched off.
    pub(super) async fn recommend_redis_replies(&mut self) {
        // A user without CONFIG can import too.
        let Ok(setting) = self.node.call(0, &[b"CONFIG", b"GET", b"redis-replies"]).await else { return };
        if pairs(setting)["redis-replies"].as_str() == Some("no") {
            self.console.event(
                "during an outage, Annulus replies with errors that clients written for Redis do not retry. To have them \
                 reconnect instead, run this on any node:\n  RING CONFIG SET redis-replies yes",
            );
        }
    }
}

fn advice(is_source_cluster: bool, is_target_cluster: bool) -> Option<&'static str> {
    match (is_source_cluster, is_target_cluster) {
        (false, true) => Some(
            "the source is a standalone server, but Annulus presents itself as a cluster. Clients that detect this, such as \
             JuiceFS, then use other key names or fewer features. Unless you move them to cluster mode, first run this on \
             any node:\n  RING CONFIG SET cluster-mode no",
        ),
        (true, false) => Some(
            "the source is a cluster, but Annulus presents itself as a standalone server, so cluster clients cannot connect. \
             First run this on any node:\n  RING CONFIG SET cluster-mode yes",
        ),
        (false, false) | (true, true) => None,
    }
}

#[cfg(test)]
mod tests {
    use super::advice;

    #[test]
    fn advice_names_the_mode_of_the_source() {
        assert!(advice(false, true).is_some_and(|text| text.ends_with("\n  RING CONFIG SET cluster-mode no")));
        assert!(advice(true, false).is_some_and(|text| text.ends_with("\n  RING CONFIG SET cluster-mode yes")));
        assert_eq!([advice(false, false), advice(true, true)], [None, None]);
    }
}
