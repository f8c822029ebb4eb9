//! Redis's settings that Annulus does not have under the same name: aliases, settings without effect, and settings that
//! are refused because ignoring them would promise something that does not hold. `CONFIG` and the configuration share
//! this table.
//!
//! Source: `CONFIG GET *` of Redis 7.0.15, for names and defaults. The `set-max-listpack` pair came later.

use annulus_resp::parse_i64;

use crate::command::keys::encoding::EncodingLimits;

/// The command that starts cache mode, for messages.
pub const START_CACHE_MODE: &str = "RING CONFIG SET max-data-bytes SIZE maxmemory-policy POLICY";

/// Settings that `CONFIG SET` may not change, because one node would then delete the data of all.
pub const CACHE_MODE_SETTINGS: [&str; 2] = ["max-data-bytes", "maxmemory-policy"];

/// Pairs of Annulus and Redis log levels. When translating, the first match is used.
pub(super) const LOG_LEVELS: &[(&str, &str)] =
    &[("trace", "debug"), ("debug", "verbose"), ("info", "notice"), ("warn", "warning"), ("error", "warning")];

/// Redis's name and Annulus's name of the same setting.
pub(super) const ALIASES: &[(&str, &str)] = &[
    ("cluster-enabled", "cluster-mode"),
    ("dir", "data"),
    ("lua-time-limit", "busy-reply-threshold"),
    ("maxclients", "max-clients"),
];

/// The values that a setting without effect accepts.
#[derive(Clone, Copy)]
enum Allowed {
    YesOrNo,
    /// An integer from this one to `i32::MAX`.
    From(i64),
    /// A size with one of Redis's units.
    Memory,
    Text,
    /// The value that is always in force.
    Only(&'static str),
}

/// Settings without effect, with their defaults.
const IGNORED: &[(&str, Allowed, &str)] = &[
    ("active-defrag-cycle-max", Allowed::From(1), "25"),
    ("active-defrag-cycle-min", Allowed::From(1), "1"),
    ("active-defrag-ignore-bytes", Allowed::Memory, "104857600"),
    ("active-defrag-max-scan-fields", Allowed::From(1), "1000"),
    ("active-defrag-threshold-lower", Allowed::From(0), "10"),
    ("active-defrag-threshold-upper", Allowed::From(0), "100"),
    ("active-expire-effort", Allowed::From(1), "1"),
    ("activedefrag", Allowed::YesOrNo, "no"),
    ("activerehashing", Allowed::YesOrNo, "yes"),
    ("always-show-logo", Allowed::YesOrNo, "no"),
    ("aof-rewrite-incremental-fsync", Allowed::YesOrNo, "yes"),
    ("aof-use-rdb-preamble", Allowed::YesOrNo, "yes"),
    ("auto-aof-rewrite-min-size", Allowed::Memory, "67108864"),
    ("auto-aof-rewrite-percentage", Allowed::From(0), "100"),
    ("crash-log-enabled", Allowed::YesOrNo, "yes"),
    ("crash-memcheck-enabled", Allowed::YesOrNo, "yes"),
    ("disable-thp", Allowed::YesOrNo, "yes"),
    ("dynamic-hz", Allowed::YesOrNo, "yes"),
    ("hll-sparse-max-bytes", Allowed::Memory, "3000"),
    ("hz", Allowed::From(0), "10"),
    ("io-threads", Allowed::From(1), "1"),
    ("io-threads-do-reads", Allowed::YesOrNo, "no"),
    ("jemalloc-bg-thread", Allowed::YesOrNo, "yes"),
    ("lazyfree-lazy-eviction", Allowed::YesOrNo, "no"),
    ("lazyfree-lazy-expire", Allowed::YesOrNo, "no"),
    ("lazyfree-lazy-server-del", Allowed::YesOrNo, "no"),
    ("lazyfree-lazy-user-del", Allowed::YesOrNo, "no"),
    ("lazyfree-lazy-user-flush", Allowed::YesOrNo, "no"),
    ("lfu-decay-time", Allowed::From(0), "1"),
    ("lfu-log-factor", Allowed::From(0), "10"),
    ("list-compress-depth", Allowed::From(0), "0"),
    ("maxmemory-eviction-tenacity", Allowed::From(0), "10"),
    ("maxmemory-samples", Allowed::From(1), "5"),
    ("no-appendfsync-on-rewrite", Allowed::YesOrNo, "no"),
    ("proc-title-template", Allowed::Text, "{title} {listen-addr} {server-mode}"),
    ("rdb-save-incremental-fsync", Allowed::YesOrNo, "yes"),
    ("rdbchecksum", Allowed::YesOrNo, "yes"),
    ("rdbcompression", Allowed::YesOrNo, "yes"),
    ("repl-backlog-size", Allowed::Memory, "1048576"),
    ("repl-backlog-ttl", Allowed::From(0), "3600"),
    ("repl-disable-tcp-nodelay", Allowed::YesOrNo, "no"),
    ("repl-diskless-load", Allowed::Text, "disabled"),
    ("repl-diskless-sync", Allowed::YesOrNo, "yes"),
    ("repl-diskless-sync-delay", Allowed::From(0), "5"),
    ("repl-diskless-sync-max-replicas", Allowed::From(0), "0"),
    ("repl-ping-replica-period", Allowed::From(1), "10"),
    ("repl-timeout", Allowed::From(1), "60"),
    ("replica-ignore-maxmemory", Allowed::YesOrNo, "yes"),
    ("replica-lazy-flush", Allowed::YesOrNo, "no"),
    ("set-max-listpack-entries", Allowed::From(0), "128"),
    ("set-max-listpack-value", Allowed::Memory, "64"),
    ("set-proc-title", Allowed::YesOrNo, "yes"),
    ("stream-node-max-bytes", Allowed::Memory, "4096"),
    ("stream-node-max-entries", Allowed::From(0), "100"),
    ("tcp-backlog", Allowed::From(0), "511"),
    ("tcp-keepalive", Allowed::Only("300"), "300"),
];

/// Redis's older names of settings in [`IGNORED`].
const OLDER_NAMES: &[(&str, &str)] = &[
    ("repl-ping-slave-period", "repl-ping-replica-period"),
    ("slave-ignore-maxmemory", "replica-ignore-maxmemory"),
    ("slave-lazy-flush", "replica-lazy-flush"),
];

/// Settings that are refused, separated by spaces, with the reason.
const REFUSED: &[(&str, &str)] = &[
    (
        "appendonly appendfsync",
        "every write goes to the write-ahead log, and the setting durability says when it is fsynced",
    ),
    (
        "save dbfilename appendfilename appenddirname stop-writes-on-bgsave-error",
        "there are no RDB or AOF files; take backups with annulus backup",
    ),
    ("aof-load-truncated", "a torn end of the write-ahead log is always dropped, and other damage stops the start"),
    (
        "min-replicas-to-write min-slaves-to-write min-replicas-max-lag min-slaves-max-lag",
        "the setting write-consistency says how many replicas must store a write",
    ),
    (
        "replica-serve-stale-data slave-serve-stale-data cluster-allow-reads-when-down",
        "the setting read-consistency says how many replicas must answer a read",
    ),
    (
        "replicaof slaveof masterauth masteruser replica-read-only slave-read-only replica-priority slave-priority",
        "there are no primaries, and every node accepts writes; nodes form a cluster with the setting join",
    ),
    ("cluster-node-timeout", "the setting request-timeout says how long a command waits for other nodes"),
    ("bind port", "the setting listen has the addresses for clients"),
    ("protected-mode", "a node that other machines can reach needs a password or the setting allow-open"),
    ("rename-command", "restrict commands with ACL SETUSER"),
    ("tls-replication", "the setting tls-cluster encrypts all connections between nodes"),
    ("tls-ciphers tls-ciphersuites", "the cipher suites are fixed; the setting tls-protocols selects TLS versions"),
    ("proto-max-bulk-len", "the settings max-string-bytes and max-pair-bytes limit the size of a value"),
    ("client-query-buffer-limit", "the setting query-buffer-max limits the requests of a connection"),
    ("maxmemory-clients", "the setting connection-buffers-max limits the memory of all connections"),
];

/// What a name and a value from Redis mean.
pub enum RedisSetting {
    /// Annulus's setting with this name gets this value.
    Alias(&'static str, String),
    /// The setting with this name keeps this value, for `CONFIG GET` and at most `OBJECT ENCODING`.
    Kept(&'static str, String),
    /// `maxmemory`, and whether it sets a limit.
    MaxMemory(bool),
    /// The value is invalid, for this reason.
    Invalid(String),
    /// The setting is refused, for this reason.
    Refused(&'static str),
}

impl RedisSetting {
    /// Returns `None` if Redis has no setting `name`, or Annulus has it too.
    pub fn parse(name: &str, text: &str) -> Option<RedisSetting> {
        let name = OLDER_NAMES.iter().find(|(older, _)| *older == name).map_or(name, |(_, current)| current);
        let parsed = if let Some((_, setting)) = ALIASES.iter().find(|(alias, _)| *alias == name) {
            Ok(RedisSetting::Alias(setting, text.to_owned()))
        } else if name == "loglevel" {
            let level = LOG_LEVELS.iter().find(|(_, theirs)| text.eq_ignore_ascii_case(theirs));
            let level = level.ok_or("argument(s) must be one of the following: debug, verbose, notice, warning".into());
            level.map(|(ours, _)| RedisSetting::Alias("log-level", (*ours).to_owned()))
        } else if name == "maxmemory" {
            Allowed::Memory.parse(text).map(|bytes| RedisSetting::MaxMemory(bytes != "0"))
        } else if let Some((name, allowed, _)) = IGNORED.iter().find(|(ignored, ..)| *ignored == name) {
            allowed.parse(text).map(|value| RedisSetting::Kept(name, value))
        } else if let Some(limit) = EncodingLimits::parse(name, text) {
            let name = EncodingLimits::default().all().map(|(name, _)| name).find(|known| *known == name)?;
            limit.map(|(_, value)| RedisSetting::Kept(name, value.to_string()))
        } else {
            let (_, reason) = REFUSED.iter().find(|(names, _)| names.split(' ').any(|refused| refused == name))?;
            Ok(RedisSetting::Refused(reason))
        };
        Some(parsed.unwrap_or_else(RedisSetting::Invalid))
    }

    /// Returns every name that [`RedisSetting::parse`] knows.
    pub fn names() -> Vec<&'static str> {
        let mut names = vec!["loglevel", "maxmemory"];
        names.extend(ALIASES.iter().chain(OLDER_NAMES).map(|(name, _)| *name));
        names.extend(IGNORED.iter().map(|(name, ..)| *name));
        names.extend(EncodingLimits::default().all().map(|(name, _)| name));
        names.extend(REFUSED.iter().flat_map(|(names, _)| names.split(' ')));
        names
    }

    /// Returns each name of a setting without effect, with the name under which its value is kept and its default.
    pub fn ignored() -> impl Iterator<Item = (&'static str, &'static str, &'static str)> {
        IGNORED.iter().flat_map(|(current, _, default)| {
            let older = OLDER_NAMES.iter().filter(move |(_, name)| name == current).map(|(older, _)| *older);
            std::iter::once(*current).chain(older).map(|name| (name, *current, *default))
        })
    }
}

impl Allowed {
    /// Returns the value as `CONFIG GET` shows it, or Redis's description of the error.
    fn parse(self, text: &str) -> Result<String, String> {
        let lower = text.to_ascii_lowercase();
        match self {
            Allowed::YesOrNo if lower == "yes" || lower == "no" => Ok(lower),
            Allowed::YesOrNo => Err("argument must be 'yes' or 'no'".into()),
            Allowed::From(min) => match parse_i64(text.as_bytes()) {
                Some(number) if (min..=i64::from(i32::MAX)).contains(&number) => Ok(number.to_string()),
                Some(_) => Err(format!("argument must be between {min} and {} inclusive", i32::MAX)),
                None => Err("argument couldn't be parsed into an integer".into()),
            },
            Allowed::Memory => {
                parse_memory(&lower).map(|bytes| bytes.to_string()).ok_or("argument must be a memory value".into())
            }
            Allowed::Text if text.len() <= 256 => Ok(text.to_owned()),
            Allowed::Text => Err("argument must have at most 256 bytes".into()),
            Allowed::Only(value) if text == value => Ok(lower),
            Allowed::Only(value) => Err(format!("this setting is fixed at {value}")),
        }
    }
}

fn parse_memory(text: &str) -> Option<u64> {
    let (number, unit) = text.split_at(text.bytes().take_while(u8::is_ascii_digit).count());
    let factor = match unit {
        "" | "b" => 1,
        "k" => 1_000,
        "m" => 1_000_000,
        "g" => 1_000_000_000,
        "kb" => 1 << 10,
        "mb" => 1 << 20,
        "gb" => 1 << 30,
        _ => return None,
    };
    number.parse::<u64>().ok()?.checked_mul(factor)
}
