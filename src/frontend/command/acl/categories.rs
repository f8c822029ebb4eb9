//! ACL categories, and the categories of each command.
//!
//! Those of a data command follow from its flags and its group. All others are listed in [`EXCEPTIONS`].
//!
//! Invariant: a server or cluster command that is not listed is `@admin` and `@dangerous`, so a new one is never granted
//! by accident.

use std::sync::LazyLock;

use crate::command::lookup::all_commands;
use crate::command::table::{Command, CommandFlags, CommandGroup};

/// The categories, in Redis's order.
pub(super) const CATEGORIES: [&str; 23] = [
    "keyspace",
    "read",
    "write",
    "set",
    "sortedset",
    "list",
    "hash",
    "string",
    "bitmap",
    "hyperloglog",
    "geo",
    "stream",
    "pubsub",
    "admin",
    "fast",
    "slow",
    "blocking",
    "dangerous",
    "connection",
    "transaction",
    "scripting",
    "json",
    "bloom",
];

const ADMIN: &str = "admin dangerous";

/// Categories other than `@fast` and `@slow`, and the commands that have exactly those.
const EXCEPTIONS: &[(&str, &str)] = &[
    ("", "acl acl|cat acl|genpass acl|help acl|whoami config config|help slowlog slowlog|help time"),
    ("", "client function memory memory|doctor memory|help memory|purge memory|stats"),
    ("", "latency latency|help"),
    ("", "object pubsub pubsub|help script xgroup xinfo"),
    ("", "cluster cluster|countkeysinslot cluster|getkeysinslot cluster|help cluster|info cluster|keyslot"),
    ("", "cluster|myid cluster|nodes cluster|shards cluster|slot-stats cluster|slots"),
    ("", "ring ring|help ring|key ring|moves ring|nodes ring|plan ring|scale"),
    ("connection", "asking readonly readwrite wait waitaof command command|count command|docs command|getkeys"),
    ("connection", "command|getkeysandflags command|help command|info command|list"),
    ("", "memory|malloc-stats module module|help"),
    ("read", "lolwut"),
    ("dangerous", "info"),
    ("keyspace", "object|help"),
    ("keyspace read", "dbsize"),
    ("keyspace read dangerous", "keys"),
    ("keyspace write dangerous", "flushall flushdb restore swapdb"),
    ("read", "memory|usage"),
    ("read string", "siblings vget"),
    ("write string", "vdel vset"),
    ("read set sortedset list dangerous", "sort_ro"),
    ("write set sortedset list dangerous", "sort"),
    ("scripting", "eval_ro evalsha_ro fcall_ro"),
];

/// The commands, with their subcommands, that can return the value of any key.
const READS_ALL_KEYS: [&str; 3] = ["backup", "ring|slowlog", "sync"];

/// A command or subcommand, as rules see it.
pub(in crate::command) struct CommandEntry {
    /// Its full name, such as `config|get`.
    pub name: String,
    /// Whether the user must be allowed to read every key.
    pub(super) reads_all_keys: bool,
    /// A command that the user must be allowed too, because this one reveals the same.
    pub(super) also_needs: Option<&'static str>,
    /// One bit per entry of [`CATEGORIES`].
    categories: u32,
}

impl CommandEntry {
    fn new(container: Option<&str>, command: &Command) -> CommandEntry {
        let name = container.map_or_else(|| command.name.to_owned(), |above| format!("{above}|{}", command.name));
        let reads_all_keys = READS_ALL_KEYS.into_iter().any(|listed| name == listed || container == Some(listed));
        let listed = EXCEPTIONS.iter().find(|(_, names)| names.split(' ').any(|listed| listed == name));
        let mut names = match listed {
            _ if reads_all_keys => vec![ADMIN],
            Some((categories, _)) => vec![*categories],
            None => derived_categories(command),
        };
        names.push(if command.flags.has(CommandFlags::FAST) { "fast" } else { "slow" });
        let indexes = names.iter().flat_map(|names| names.split(' ')).filter_map(|name| find_category(name.as_bytes()));
        let also_needs = (name == "backup|users").then_some("acl|list");
        CommandEntry { name, reads_all_keys, also_needs, categories: indexes.fold(0, |bits, index| bits | 1 << index) }
    }

    /// Whether it is in the category with this index.
    pub(in crate::command) fn is_in(&self, category: usize) -> bool {
        self.categories & 1 << category != 0
    }

    /// Returns the names of its categories.
    pub(in crate::command) fn categories(&self) -> impl Iterator<Item = &'static str> {
        CATEGORIES.into_iter().enumerate().filter(|(index, _)| self.is_in(*index)).map(|(_, name)| name)
    }
}

fn derived_categories(command: &Command) -> Vec<&'static str> {
    let has = |flag| command.flags.has(flag);
    let group = match command.group {
        CommandGroup::Connection if has(CommandFlags::ADMIN) => return vec![ADMIN, "connection"],
        _ if has(CommandFlags::ADMIN) => return vec![ADMIN],
        CommandGroup::Generic if has(CommandFlags::READONLY) || has(CommandFlags::WRITE) => "keyspace",
        CommandGroup::Generic | CommandGroup::Server | CommandGroup::Cluster => return vec![ADMIN],
        CommandGroup::SortedSet => "sortedset",
        CommandGroup::Transactions => "transaction",
        group => group.name(),
    };
    let flags =
        [(CommandFlags::READONLY, "read"), (CommandFlags::WRITE, "write"), (CommandFlags::BLOCKING, "blocking")];
    flags.into_iter().filter(|(flag, _)| has(*flag)).map(|(_, name)| name).chain([group]).collect()
}

/// Every command and subcommand, by command index.
pub(in crate::command) static ENTRIES: LazyLock<Vec<CommandEntry>> =
    LazyLock::new(|| all_commands().map(|(container, command)| CommandEntry::new(container, command)).collect());

/// Returns the index of a category, ignoring case.
pub(in crate::command) fn find_category(name: &[u8]) -> Option<usize> {
    CATEGORIES.iter().position(|category| category.as_bytes().eq_ignore_ascii_case(name))
}

/// Returns the index of the command with this full name, ignoring case.
pub(in crate::command) fn find_entry(name: &[u8]) -> Option<usize> {
    ENTRIES.iter().position(|entry| entry.name.as_bytes().eq_ignore_ascii_case(name))
}

#[cfg(test)]
mod tests {
    use super::{CommandEntry, ENTRIES, EXCEPTIONS, find_category, find_entry};
    use crate::command::context::{finish_ok, plan_nothing};
    use crate::command::table::{Command, CommandFlags, CommandGroup};

    fn categories(entry: &CommandEntry) -> String {
        entry.categories().collect::<Vec<_>>().join(" ")
    }

    #[test]
    fn exceptions_name_known_categories_and_commands() {
        for (categories, names) in EXCEPTIONS {
            categories.split_whitespace().for_each(|name| assert!(find_category(name.as_bytes()).is_some(), "{name}"));
            names.split(' ').for_each(|name| assert!(find_entry(name.as_bytes()).is_some(), "{name}"));
        }
    }

    #[test]
    fn own_commands_have_categories() {
        let expected = [
            ("ring", "slow"),
            ("ring|nodes", "slow"),
            ("ring|finalize", "admin slow dangerous"),
            ("ring|hotkeys", "admin slow dangerous"),
            ("ring|regroup", "admin slow dangerous"),
            ("ring|remove", "admin slow dangerous"),
            ("ring|unquarantine", "admin slow dangerous"),
            ("ring|weight", "admin slow dangerous"),
            ("snapshot", "admin slow dangerous"),
            ("vget", "read string fast"),
            ("vset", "write string fast"),
            ("consistency|read", "fast connection"),
        ];
        for (name, expected) in expected {
            assert_eq!(categories(&ENTRIES[find_entry(name.as_bytes()).expect("a command")]), expected, "{name}");
        }
    }

    #[test]
    fn unlisted_server_commands_are_administrative() {
        let command = |flags, group| Command::new("new", 2, flags, (plan_nothing, finish_ok)).docs(group, "", "");
        let cases = [
            ("ring", command(CommandFlags::NONE, CommandGroup::Cluster)),
            ("other", command(CommandFlags::READONLY, CommandGroup::Server)),
            ("other", command(CommandFlags::NONE, CommandGroup::Generic)),
            ("backup", command(CommandFlags::READONLY, CommandGroup::Generic)),
        ];
        for (container, command) in cases {
            let entry = CommandEntry::new(Some(container), &command);
            assert_eq!(categories(&entry), "admin slow dangerous", "{container}");
            assert_eq!(entry.reads_all_keys, container == "backup");
        }
    }
}
