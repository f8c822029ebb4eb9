//! The `client-output-buffer-limit` setting, in Redis syntax: how much output may be buffered for each class of client
//! before it is disconnected.
//!
//! ```text
//! normal 0 0 0 pubsub 32mb 8mb 60      class, hard limit, soft limit, seconds above the soft limit; 0: no limit
//! ```
//!
//! Classes that are not named keep their defaults. Annulus has no Redis-style replica connections, so that class is
//! accepted but never applies.

use std::fmt;

use crate::value::parse_size;

/// The limits of one client class: hard limit in bytes, soft limit in bytes, and seconds allowed above the soft limit.
pub type OutputClass = [u64; 3];

/// The output buffer limits of all client classes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct OutputLimits {
    /// Clients that receive only replies.
    pub normal: OutputClass,
    replica: OutputClass,
    /// Pub/sub subscribers.
    pub pubsub: OutputClass,
}

impl Default for OutputLimits {
    fn default() -> Self {
        OutputLimits { normal: [0; 3], replica: [256 << 20, 64 << 20, 60], pubsub: [32 << 20, 8 << 20, 60] }
    }
}

impl OutputLimits {
    pub(super) fn parse(text: &str) -> Option<OutputLimits> {
        let words: Vec<&str> = text.split_whitespace().collect();
        let mut limits = OutputLimits::default();
        for class in words.chunks(4) {
            let [name, hard, soft, seconds] = class else { return None };
            let target = match name.to_ascii_lowercase().as_str() {
                "normal" => &mut limits.normal,
                "replica" | "slave" => &mut limits.replica,
                "pubsub" => &mut limits.pubsub,
                _ => return None,
            };
            *target = [parse_size(hard)?, parse_size(soft)?, seconds.parse().ok()?];
        }
        Some(limits)
    }
}

impl fmt::Display for OutputLimits {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let OutputLimits { normal, replica, pubsub } = self;
        let class = |name: &str, [hard, soft, seconds]: &OutputClass| format!("{name} {hard} {soft} {seconds}");
        write!(f, "{} {} {}", class("normal", normal), class("slave", replica), class("pubsub", pubsub))
    }
}

#[cfg(test)]
mod tests {
    use super::OutputLimits;

    #[test]
    fn limits_round_trip_in_redis_syntax() {
        let shown = |text: &str| OutputLimits::parse(text).map(|limits| limits.to_string());
        let default = "normal 0 0 0 slave 268435456 67108864 60 pubsub 33554432 8388608 60";
        assert_eq!((shown(""), shown(default)), (Some(default.into()), Some(default.into())));
        let other = "normal 1048576 0 0 slave 268435456 67108864 60 pubsub 1024 512 5";
        assert_eq!(shown("pubsub 1kb 512 5 Normal 1mb 0 0"), Some(other.into()));
        for wrong in ["pubsub", "pubsub 1 2", "nobody 1 2 3", "pubsub x 2 3", "pubsub 1 2 -3"] {
            assert_eq!(shown(wrong), None, "{wrong}");
        }
    }
}
