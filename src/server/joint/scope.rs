//! What the commands of a transaction are about: keys, which one member locks together, or the connection and its node.

use crate::command::Flags;
use crate::server::atomic::{chosen_database, needs_all};
use crate::server::run::Part;
use crate::server::united::{Place, places};
use crate::session::Watched;
use crate::types::{Database, slot_of};

/// Where a command of a transaction runs.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Role {
    /// Under the locks of the transaction's keys.
    Goes,
    /// At the client's node, once those have taken effect.
    Stays,
    /// At both: `SELECT`.
    Both,
}

/// Each of `parts` with its role. Scripts may publish too: beside one all messages go out from the same node, and so in their order.
pub(super) fn roles<'p, 'a>(parts: &'p [Part<'a>]) -> impl Iterator<Item = (&'p Part<'a>, Role)> {
    let has_script = parts.iter().any(Part::is_script);
    parts.iter().map(move |part| match part.resolved.command.name {
        "select" => (part, Role::Both),
        "publish" | "spublish" if has_script => (part, Role::Goes),
        _ => (part, if part.touches_keys() { Role::Goes } else { Role::Stays }),
    })
}

impl Part<'_> {
    /// A channel is no key.
    fn touches_keys(&self) -> bool {
        let command = self.resolved.command;
        self.is_script() || !command.flags.has(Flags::PUBSUB) && command.keys_among(self.args).next().is_some()
    }

    /// Whether commands behind it may do or answer something else because of it, so that it cannot be put off.
    fn bears_on_others(&self) -> bool {
        let is_called = |name: &&str| self.args.get(0).eq_ignore_ascii_case(name.as_bytes());
        ["script", "hello", "consistency"].iter().any(is_called) || self.resolved.command.name == "reply"
    }
}

/// The keys that `parts` name if the first is given in `database`, and those that are watched.
pub(super) fn keys_of<'a>(mut database: Database, parts: &[Part<'a>], watched: &'a [Watched]) -> Vec<Place<'a>> {
    let mut keys = Vec::with_capacity(parts.len() + watched.len());
    for part in parts {
        database = chosen_database(part).unwrap_or(database);
        if part.touches_keys() {
            keys.extend(places(database, part.resolved.command, part.args));
        }
    }
    keys.extend(watched.iter().map(|watched| (watched.database, &*watched.key)));
    keys
}

/// A key by which a transaction is one of a single slot; `None` if it is not, has no command on keys, or cannot run as one for another reason.
pub(super) fn common_key<'a>(database: Database, parts: &[Part<'a>], watched: &'a [Watched]) -> Option<Place<'a>> {
    let others = &parts[..parts.iter().rposition(Part::touches_keys)?];
    if parts.iter().any(needs_all) || others.iter().any(Part::bears_on_others) {
        return None;
    }
    let keys = keys_of(database, parts, watched);
    let first = *keys.first()?;
    are_beside(first, keys).then_some(first)
}

/// Whether all of `keys` are of the slot of `first`.
pub(super) fn are_beside<'a>(first: Place<'_>, keys: impl IntoIterator<Item = Place<'a>>) -> bool {
    let slot = slot_of(first.0, first.1);
    keys.into_iter().all(|(database, key)| slot_of(database, key) == slot)
}

#[cfg(test)]
mod tests {
    use super::common_key;
    use crate::causality::Time;
    use crate::command::{Made, resolve};
    use crate::replica::Fingerprint;
    use crate::server::run::Part;
    use crate::session::Watched;
    use crate::types::Database;

    #[test]
    fn a_transaction_runs_as_one_if_all_its_keys_are_of_one_slot() {
        for (line, other, expected) in [
            ("INCR {t}b", "t", true),
            ("INCR {t}b", "u", false),
            ("INCR u", "t", false),
            ("PING", "t", true),
            ("SPUBLISH u x", "t", true),
            ("EVAL x 1 {t}b u", "t", true),
            ("EVAL x 1 u", "t", false),
            ("BLPOP {t}b {t}c 0", "t", true),
            ("XREAD STREAMS {t}b 0", "t", true),
            ("COPY {t}a {t}b DB 4", "t", true),
            ("COPY {t}a {t}b DB 17", "t", false),
            ("SELECT 4", "t", true),
            ("SELECT 17", "t", false),
            ("SORT {t}b STORE {t}c", "t", true),
            ("SORT {t}b BY w*", "t", false),
            ("FLUSHALL", "t", false),
            ("SCRIPT LOAD x", "t", false),
            ("HELLO 3", "t", false),
            ("CONSISTENCY WRITE ALL", "t", false),
            ("CLIENT REPLY OFF", "t", false),
        ] {
            let commands = ["SET {t}a 1", line, "GET {t}a", "SCRIPT FLUSH"];
            let commands = commands.map(|line| line.split(' ').map(str::as_bytes).collect::<Made>());
            let parts = commands.each_ref().map(Made::args);
            let parts = parts.map(|args| Part { resolved: resolve(args).expect("a command"), args });
            let seen = Fingerprint { hash: 7, newest: Time(9) };
            let watched = [Watched { database: Database(3), key: other.into(), seen }];
            assert_eq!(common_key(Database(3), &parts, &watched).is_some(), expected, "{line}");
        }
    }
}
