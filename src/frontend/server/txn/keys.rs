//! Which keys a command or a transaction names.

use annulus_base::types::{Args, DATABASES, Database};
use annulus_resp::parse_i64;

use crate::command::{Command, CommandFlags, CommandRole, KeyRange};
use crate::server::pipeline::command::ParsedCommand;
use crate::session::Watched;

/// A key with its database.
pub(in crate::server) type KeyRef<'a> = (Database, &'a [u8]);
/// An owned [`KeyRef`].
pub(in crate::server) type OwnedKey = (Database, Vec<u8>);

/// The keys of a command that is issued in `database`. The destination of COPY or MOVE may be in another database.
pub(super) fn command_keys<'a>(
    database: Database,
    command: &Command,
    args: Args<'a>,
) -> impl Iterator<Item = KeyRef<'a>> {
    let has_db_option = command.flags.has(CommandFlags::ANY_DATABASE);
    // The last DB option counts.
    let option = (4..args.count()).rfind(|index| has_db_option && args.get(index - 1).eq_ignore_ascii_case(b"DB"));
    let destination = option.and_then(|index| parse_database(args.get(index))).unwrap_or(database);
    let keys = command.key_indexes(args).map(move |key| args.get(key));
    let moved_to = command.flags.has(CommandFlags::CHANGES_DATABASE).then(|| parse_database(args.get(2))).flatten();
    let keys = keys.enumerate().map(move |(index, key)| (if index == 0 { database } else { destination }, key));
    keys.chain(moved_to.map(|destination| (destination, args.get(1))))
}

/// The declared and the watched keys of a transaction that starts in `database`.
pub(super) fn txn_keys<'a>(
    mut database: Database,
    commands: &[ParsedCommand<'a>],
    watched: &'a [Watched],
) -> Vec<KeyRef<'a>> {
    let mut keys = Vec::with_capacity(commands.len() + watched.len());
    for part in commands {
        database = selected_database(part).unwrap_or(database);
        if touches_keys(part) {
            keys.extend(command_keys(database, part.resolved.command, part.args));
        }
    }
    keys.extend(watched.iter().map(|watched| (watched.database, &*watched.key)));
    keys
}

/// The declared keys of a transaction that starts in `database`, each with the name of its command.
pub(super) fn keys_by_command<'a>(
    mut database: Database,
    commands: &[ParsedCommand<'a>],
) -> Vec<(&'a [u8], KeyRef<'a>)> {
    let mut keys = Vec::new();
    for part in commands {
        database = selected_database(part).unwrap_or(database);
        keys.extend(txn_keys(database, std::slice::from_ref(part), &[]).into_iter().map(|key| (part.args.get(0), key)));
    }
    keys
}

/// The database that a valid `SELECT` switches to.
pub(super) fn selected_database(part: &ParsedCommand<'_>) -> Option<Database> {
    (part.resolved.command.role == CommandRole::Select).then(|| parse_database(part.args.get(1)))?
}

fn parse_database(argument: &[u8]) -> Option<Database> {
    u8::try_from(parse_i64(argument)?).ok().filter(|number| *number < DATABASES).map(Database)
}

/// Whether a command may need keys that its arguments do not name. SORT does only with a pattern or with GET.
pub(in crate::server) fn needs_whole_store(part: &ParsedCommand<'_>) -> bool {
    let command = part.resolved.command;
    let args = part.args;
    let refers_to_keys = |argument: &[u8]| argument.contains(&b'*') || argument.eq_ignore_ascii_case(b"GET");
    command.flags.has(CommandFlags::GLOBAL)
        && (command.keys == KeyRange::NONE || (2..args.count()).any(|index| refers_to_keys(args.get(index))))
}

/// Whether a command lists, counts, deletes or swaps the keys of whole databases.
pub(super) fn uses_databases(part: &ParsedCommand<'_>) -> bool {
    let Command { role, flags, keys, .. } = part.resolved.command;
    (flags.has(CommandFlags::GLOBAL) || *role == CommandRole::SwapDb)
        && *keys == KeyRange::NONE
        && (flags.has(CommandFlags::READONLY) || flags.has(CommandFlags::WRITE))
}

/// Whether a command that is not atomic by its flags has to be a transaction in a cluster, because it combines the values of several
/// keys. For MGET that depends on the connection's ordering.
pub(in crate::server) fn is_multi_key_read_txn(command: &Command) -> bool {
    let has = |flag| command.flags.has(flag);
    let has_keys = command.keys != KeyRange::NONE || command.numkeys_index > 0;
    has(CommandFlags::READONLY) && has(CommandFlags::UNBATCHED) && has_keys && !has(CommandFlags::INDEPENDENT_KEYS)
}

/// Whether a command is likely to need the values of its keys.
pub(super) fn reads_values(part: &ParsedCommand<'_>) -> bool {
    !part.resolved.command.flags.has(CommandFlags::IGNORES_VALUES) && touches_keys(part)
}

/// A channel does not count as a key.
pub(in crate::server) fn touches_keys(part: &ParsedCommand<'_>) -> bool {
    let command = part.resolved.command;
    part.is_script() || !command.flags.has(CommandFlags::PUBSUB) && command.key_indexes(part.args).next().is_some()
}

#[cfg(test)]
mod tests {
    use annulus_base::types::{Database, slot_of};
    use annulus_kv::replica::Fingerprint;
    use annulus_model::causality::Time;

    use super::{needs_whole_store, txn_keys};
    use crate::command::{OwnedArgs, resolve};
    use crate::server::pipeline::command::ParsedCommand;
    use crate::session::Watched;

    #[test]
    fn an_exec_is_known_to_be_atomic_within_one_slot() {
        for (line, watched_key, expected) in [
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
        ] {
            let commands = ["SET {t}a 1", line, "GET {t}a", "SCRIPT FLUSH"];
            let commands = commands.map(|line| line.split(' ').map(str::as_bytes).collect::<OwnedArgs>());
            let parts = commands.each_ref().map(OwnedArgs::args);
            let parts = parts.map(|args| ParsedCommand { resolved: resolve(args).expect("a command"), args });
            let seen = Fingerprint { hash: 7, newest: Time(9) };
            let watched =
                [Watched { database: Database(3), key: watched_key.into(), fingerprint: seen, checked_until: None }];
            let slots =
                txn_keys(Database(3), &parts, &watched).into_iter().map(|(database, key)| slot_of(database, key));
            let slots = Vec::from_iter(slots);
            let is_in_one_slot = slots.iter().all(|slot| *slot == slots[0]) && !parts.iter().any(needs_whole_store);
            assert_eq!(is_in_one_slot, expected, "{line}");
        }
    }
}
