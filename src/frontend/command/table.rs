//! The command table: its entry types, and the list of all command families.

use std::ops::Range;

use annulus_base::types::Args;
use annulus_resp::parse_i64;

use crate::command::arguments::is_word;
use crate::command::cluster::{self, consistency, ring, versions};
use crate::command::connection::{self, client, scripting, transactions};
use crate::command::context::{FinishContext, FinishResult, PlanContext};
use crate::command::error::Result;
use crate::command::geo::{self, search};
use crate::command::hashes::{self, expiry as hash_expiry, get_set_ex, numbers as hash_numbers, scan as hash_walks};
use crate::command::keys::{self, dump, expire, object, rename, scan, sort, wait};
use crate::command::lists::{self, blocking, index, moves};
use crate::command::role::CommandRole;
use crate::command::server::{self, config, info, introspection, latency, slowlog};
use crate::command::sets::{self, combine, moves as set_moves};
use crate::command::strings::{self, bitfield, bitmap, bitop, compare, increx, lcs, multi, numbers, ranges};
use crate::command::{
    acl, backup, bloom, functions, hyperloglog, inert, json, pubsub, replication, sentinel, sorted, streams,
};

/// Plans a command's operations; an error becomes its reply.
pub(crate) type PlanFn = fn(&mut PlanContext<'_>, Args<'_>) -> Result<()>;

/// Writes a command's reply from the outcomes, or plans more operations.
pub(crate) type FinishFn = fn(&mut FinishContext<'_>) -> FinishResult;

/// One command, or one subcommand of a container command.
pub struct Command {
    /// Name in lower case; a subcommand's own name.
    pub name: &'static str,
    /// Its arguments, in the notation described in `syntax.rs`.
    pub syntax: &'static str,
    /// Number of arguments, including the name (both names for a subcommand). A negative value is a minimum.
    pub arity: i16,
    /// Properties used by routing and `COMMAND`.
    pub flags: CommandFlags,
    /// What it is to the server.
    pub role: CommandRole,
    /// Which arguments are keys.
    pub keys: KeyRange,
    /// The index of the `numkeys` argument, or 0 if there is none. The keys it counts follow it, and come after those
    /// of `keys`.
    pub numkeys_index: u8,
    /// The distance between the keys that `numkeys` counts.
    pub numkeys_step: u8,
    /// Optional words that are followed by another key, such as `STORE`.
    pub key_options: &'static [&'static str],
    /// Redis's key specification flags for the first key, the second and so on; the last entry covers all remaining
    /// keys. If empty, they are derived from `flags`.
    pub key_flags: &'static [&'static str],
    /// Family, as `COMMAND DOCS` shows it.
    pub group: CommandGroup,
    /// Redis version that first had it ("annulus" for our own).
    pub since: &'static str,
    /// One line of help.
    pub summary: &'static str,
    /// Turns arguments into operations.
    pub plan: PlanFn,
    /// Turns outcomes into the reply.
    pub finish: FinishFn,
    /// Subcommands of a container command.
    pub subcommands: &'static [Command],
}

/// Maximum number of keys that one command handles in one step. With more, only a transaction makes it atomic.
pub(super) const MAX_ATOMIC_KEYS: usize = 4096;

/// A set of command properties.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CommandFlags(pub u64);

impl CommandFlags {
    /// None.
    pub(crate) const NONE: CommandFlags = CommandFlags(0);
    /// May change data.
    pub(crate) const WRITE: CommandFlags = CommandFlags(1);
    /// Reads data and changes none.
    pub(crate) const READONLY: CommandFlags = CommandFlags(1 << 1);
    /// Refused by Redis when it is out of memory. Not enforced here.
    pub(crate) const DENYOOM: CommandFlags = CommandFlags(1 << 2);
    /// An administrative command.
    pub(crate) const ADMIN: CommandFlags = CommandFlags(1 << 3);
    /// Constant or logarithmic time.
    pub(crate) const FAST: CommandFlags = CommandFlags(1 << 4);
    /// Allowed before authentication.
    pub(crate) const NO_AUTH: CommandFlags = CommandFlags(1 << 5);
    /// Allowed while data is loading (shown only).
    pub(crate) const LOADING: CommandFlags = CommandFlags(1 << 6);
    /// Allowed on a stale replica (shown only).
    pub(crate) const STALE: CommandFlags = CommandFlags(1 << 7);
    /// Not allowed in scripts.
    pub(crate) const NOSCRIPT: CommandFlags = CommandFlags(1 << 8);
    /// Publish and subscribe.
    pub(crate) const PUBSUB: CommandFlags = CommandFlags(1 << 9);
    /// Planned on its own, after all earlier commands have been executed, because it changes the connection or may be
    /// slow.
    pub(crate) const UNBATCHED: CommandFlags = CommandFlags(1 << 10);
    /// All its keys are locked together while it runs. Implies `ALONE`.
    pub(crate) const ATOMIC: CommandFlags = CommandFlags(1 << 11);
    /// Runs at once inside MULTI instead of being queued (EXEC, DISCARD, MULTI, WATCH, QUIT, RESET).
    pub(crate) const NOT_QUEUED: CommandFlags = CommandFlags(1 << 12);
    /// Refused inside MULTI (shown as `no_multi`).
    pub(crate) const NO_MULTI: CommandFlags = CommandFlags(1 << 13);
    /// Works on whole databases or counts their keys. Key locks cannot cover it, so an EXEC that contains it takes the
    /// exclusive lock.
    pub(crate) const GLOBAL: CommandFlags = CommandFlags(1 << 14);
    /// Blocks its client if no element is available.
    pub(crate) const BLOCKING: CommandFlags = CommandFlags(1 << 15);
    /// Hidden from MONITOR and SLOWLOG, because it carries secrets.
    pub(crate) const SECRET: CommandFlags = CommandFlags(1 << 16);

    /// Runs the queued commands of a transaction: `EXEC`.
    pub(crate) const RUNS_QUEUE: CommandFlags = CommandFlags(1 << 17);
    /// May access its keys in any database: `COPY`.
    pub(crate) const ANY_DATABASE: CommandFlags = CommandFlags(1 << 18);
    /// Processes a long list of keys in parts, and is then planned on its own.
    pub(crate) const CHUNKED: CommandFlags = CommandFlags(1 << 19);

    /// Pops from its first non-empty key. Used with `ATOMIC`.
    pub(crate) const FIRST_NON_EMPTY: CommandFlags = CommandFlags(1 << 25);

    /// In a cluster, queries all members and forms a batch of its own.
    pub(crate) const BROADCAST: CommandFlags = CommandFlags(1 << 26);
    /// Refused in read-only scripts although it writes nothing here, because Redis propagates it to its replicas.
    pub(crate) const REPLICATES: CommandFlags = CommandFlags(1 << 28);

    /// Changes the function libraries. It waits for the cluster, so it cannot run under key locks.
    pub(crate) const CHANGES_LIBRARIES: CommandFlags = CommandFlags(1 << 29);

    /// Its keys follow `STREAMS`, and are followed by the same number of IDs.
    pub(crate) const STREAMS: CommandFlags = CommandFlags(1 << 27);

    /// Also writes its key in the database that its second argument names: `MOVE`.
    pub(crate) const CHANGES_DATABASE: CommandFlags = CommandFlags(1 << 30);

    /// Runs a script: `EVAL`, `FCALL` and their variants.
    pub(crate) const RUNS_SCRIPT: CommandFlags = CommandFlags(1 << 24);
    /// Is logged with its user and client address.
    pub(crate) const AUDITED: CommandFlags = CommandFlags(1 << 31);

    /// Allowed on a subscribed RESP2 connection, where replies and messages look the same.
    pub(crate) const ALLOW_SUBSCRIBED: CommandFlags = CommandFlags(1 << 32);
    /// Runs while others get `BUSY`, as do all with `NO_AUTH` or `ADMIN`.
    pub(crate) const ALLOW_BUSY: CommandFlags = CommandFlags(1 << 33);
    /// Runs during `CLIENT PAUSE ALL`, as do all with `NO_AUTH`.
    pub(crate) const ALLOW_PAUSED: CommandFlags = CommandFlags(1 << 34);
    /// Only inspects its keys, which does not count as an access for eviction.
    pub(crate) const NO_TOUCH: CommandFlags = CommandFlags(1 << 35);
    /// Its reply is the same whenever it runs.
    pub(crate) const CONSTANT: CommandFlags = CommandFlags(1 << 36);
    /// Does the same to each of its keys, so it can run key by key. So can all with `CHUNKED`.
    pub(crate) const INDEPENDENT_KEYS: CommandFlags = CommandFlags(1 << 37);
    /// Never depends on the old value, so it needs no leader.
    pub(crate) const PLAIN_WRITE: CommandFlags = CommandFlags(1 << 38);
    /// Rarely or never needs the old value of a string, so its transaction does not ask the replicas for that in advance.
    pub(crate) const IGNORES_VALUES: CommandFlags = CommandFlags(1 << 39);

    /// Returns the union of both sets.
    #[must_use]
    pub(crate) const fn with(self, other: CommandFlags) -> CommandFlags {
        CommandFlags(self.0 | other.0)
    }

    /// Whether all of `other` is in this set.
    #[inline]
    #[must_use]
    pub(crate) const fn has(self, other: CommandFlags) -> bool {
        self.0 & other.0 == other.0
    }
}

/// Key positions: the first, the last (negative: counted from the end) and the step, 0 for no keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct KeyRange {
    /// Index of the first key.
    pub first: i16,
    /// Index of the last key.
    pub last: i16,
    /// Distance between keys.
    pub step: i16,
}

impl KeyRange {
    /// No keys.
    pub(crate) const NONE: KeyRange = KeyRange { first: 0, last: 0, step: 0 };
    /// Argument 1.
    pub(crate) const ONE: KeyRange = KeyRange { first: 1, last: 1, step: 1 };
    /// Argument 1 to the last.
    pub(crate) const ALL: KeyRange = KeyRange { first: 1, last: -1, step: 1 };

    /// Returns the indexes of the keys among `count` arguments.
    pub(crate) fn indexes(self, count: usize) -> impl Iterator<Item = usize> {
        let last = if self.last < 0 { count as i64 + i64::from(self.last) } else { i64::from(self.last) };
        let end = if self.first == 0 { 0 } else { (last + 1).clamp(0, count as i64) as usize };
        (self.first.max(0) as usize..end).step_by(self.step.max(1) as usize)
    }
}

/// A command's group, as `COMMAND DOCS` names it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CommandGroup {
    /// Strings.
    String,
    /// Bit operations.
    Bitmap,
    /// Lists.
    List,
    /// Sets.
    Set,
    /// Hashes.
    Hash,
    /// Sorted sets.
    SortedSet,
    /// Geospatial indexes.
    Geo,
    /// HyperLogLogs.
    HyperLogLog,
    /// Streams.
    Stream,
    /// JSON documents.
    Json,
    /// Bloom filters.
    Bloom,
    /// Keys of any type.
    Generic,
    /// The connection.
    Connection,
    /// The server.
    Server,
    /// Cluster.
    Cluster,
    /// Transactions.
    Transactions,
    /// Scripts and functions.
    Scripting,
    /// Pub/sub.
    PubSub,
}

impl CommandGroup {
    /// Returns the name that Redis uses.
    #[must_use]
    pub(crate) fn name(self) -> &'static str {
        match self {
            CommandGroup::String => "string",
            CommandGroup::Bitmap => "bitmap",
            CommandGroup::List => "list",
            CommandGroup::Set => "set",
            CommandGroup::Hash => "hash",
            CommandGroup::SortedSet => "sorted-set",
            CommandGroup::Geo => "geo",
            CommandGroup::Stream => "stream",
            CommandGroup::HyperLogLog => "hyperloglog",
            CommandGroup::Json => "json",
            CommandGroup::Bloom => "bloom",
            CommandGroup::Generic => "generic",
            CommandGroup::Connection => "connection",
            CommandGroup::Server => "server",
            CommandGroup::Cluster => "cluster",
            CommandGroup::Transactions => "transactions",
            CommandGroup::Scripting => "scripting",
            CommandGroup::PubSub => "pubsub",
        }
    }
}

impl Command {
    /// Whether the command is planned on its own when it has this many `arguments`, including its name.
    #[inline]
    #[must_use]
    pub(crate) fn is_unbatched(&self, arguments: usize, is_cluster: impl FnOnce() -> bool) -> bool {
        const MAYBE_UNBATCHED: u64 = CommandFlags::UNBATCHED.0 | CommandFlags::CHUNKED.0 | CommandFlags::BROADCAST.0;
        self.flags.0 & MAYBE_UNBATCHED != 0
            && (self.flags.has(CommandFlags::UNBATCHED)
                || arguments > MAX_ATOMIC_KEYS + 1 && self.flags.has(CommandFlags::CHUNKED)
                || self.flags.has(CommandFlags::BROADCAST) && is_cluster())
    }

    /// Whether the first argument is the only key of every call.
    #[inline]
    pub(crate) fn has_only_first_key(&self) -> bool {
        self.keys.first == 1 && self.keys.last == 1 && self.numkeys_index == 0 && self.key_options.is_empty()
    }

    /// Returns the indexes of the arguments that are keys.
    #[inline]
    pub fn key_indexes(&self, args: Args<'_>) -> impl Iterator<Item = usize> {
        self.keys
            .indexes(args.count())
            .chain(self.counted_key_indexes(args).step_by(usize::from(self.numkeys_step)))
            .chain(self.option_key_indexes(args))
            .chain(self.stream_key_indexes(args))
    }

    /// Returns the flags of its key specifications, with at least one entry.
    pub(super) fn declared_key_flags(&self) -> &'static [&'static str] {
        match self.key_flags {
            [] if self.flags.has(CommandFlags::WRITE) => &["RW access update"],
            [] => &["RO access"],
            flags => flags,
        }
    }

    /// Returns the index and the flags of each key of a call. For SET and BITFIELD the flags depend on the options.
    pub(super) fn keys_with_flags(&self, args: Args<'_>) -> impl Iterator<Item = (usize, &'static str)> {
        let has = |first: usize, word: &str| args.iter().skip(first).any(|argument| is_word(argument, word));
        let flags: &[&str] = match self.name {
            "set" if !has(3, "GET") => &["OW update"],
            "bitfield" if !has(2, "SET") && !has(2, "INCRBY") => &["RO access"],
            "set" | "bitfield" => &["RW access update"],
            _ => self.declared_key_flags(),
        };
        self.key_indexes(args).zip(flags.iter().chain(flags.last().into_iter().cycle()).copied())
    }

    /// Returns the indexes of the stream keys, which are followed by as many IDs.
    fn stream_key_indexes(&self, args: Args<'_>) -> Range<usize> {
        if !self.flags.has(CommandFlags::STREAMS) {
            return 0..0;
        }
        // A group or a consumer may be named "streams" too.
        let mut index = 1;
        while index < args.count() && !is_word(args.get(index), "STREAMS") {
            index += if is_word(args.get(index), "GROUP") { 3 } else { 1 };
        }
        let first = index + 1;
        first..first + args.count().saturating_sub(first) / 2
    }

    /// Returns the indexes of the keys or pairs that `numkeys` counts, or none if there are too few arguments.
    pub(super) fn counted_key_indexes(&self, args: Args<'_>) -> Range<usize> {
        let first = usize::from(self.numkeys_index) + 1;
        let counted = if self.numkeys_index > 0 { parse_i64(args.get(first - 1)).unwrap_or(0) } else { 0 };
        let counted = counted.saturating_mul(i64::from(self.numkeys_step));
        let counted = usize::try_from(counted).ok().filter(|counted| *counted <= args.count().saturating_sub(first));
        first..first + counted.unwrap_or(0)
    }

    /// Returns the indexes of keys that follow option words. If an option is repeated, the command decides which one
    /// counts.
    fn option_key_indexes<'a>(&self, args: Args<'a>) -> impl Iterator<Item = usize> + use<'a> {
        let first = usize::from(self.arity.unsigned_abs()) + 1;
        let words = self.key_options;
        let places = args.count().saturating_sub(first);
        // A `flat_map` would double the size of the iterator, which every command builds and moves.
        (0..words.len() * places).filter_map(move |index| {
            let key = first + index % places;
            is_word(args.get(key - 1), words[index / places]).then_some(key)
        })
    }

    /// Creates a generic command without keys or subcommands. `usage` is its name, followed by a space and its syntax.
    /// Builder methods such as `keys`, `docs` and `subcommands` set the rest.
    #[must_use]
    pub(crate) const fn new(usage: &'static str, arity: i16, flags: CommandFlags, run: (PlanFn, FinishFn)) -> Command {
        let (name, syntax) = name_and_syntax(usage);
        let (plan, finish) = run;
        Command {
            name,
            syntax,
            arity,
            flags,
            role: CommandRole::Ordinary,
            keys: KeyRange::NONE,
            numkeys_index: 0,
            numkeys_step: 1,
            key_options: &[],
            key_flags: &[],
            group: CommandGroup::Generic,
            since: "1.0.0",
            summary: "",
            plan,
            finish,
            subcommands: &[],
        }
    }

    /// Adds flags to those that it shares with its family.
    #[must_use]
    pub(crate) const fn also(self, flags: CommandFlags) -> Command {
        Command { flags: self.flags.with(flags), ..self }
    }

    /// Sets what it is to the server.
    #[must_use]
    pub(crate) const fn role(self, role: CommandRole) -> Command {
        Command { role, ..self }
    }

    /// Sets the key positions.
    #[must_use]
    pub(crate) const fn keys(self, keys: KeyRange) -> Command {
        Command { keys, ..self }
    }

    /// Sets the index of the `numkeys` argument.
    #[must_use]
    pub(crate) const fn numkeys_at(self, numkeys_index: u8) -> Command {
        Command { numkeys_index, ..self }
    }

    /// Sets the index of a `numkeys` argument that counts pairs of a key and a value.
    #[must_use]
    pub(crate) const fn counted_pairs_at(self, numkeys_index: u8) -> Command {
        Command { numkeys_index, numkeys_step: 2, ..self }
    }

    /// Sets the option words that are followed by a key, such as `STORE`.
    #[must_use]
    pub(crate) const fn key_options(self, named: &'static [&'static str]) -> Command {
        Command { key_options: named, ..self }
    }

    /// Sets the key specification flags.
    #[must_use]
    pub(crate) const fn key_flags(self, uses: &'static [&'static str]) -> Command {
        Command { key_flags: uses, ..self }
    }

    /// Sets the fields that `COMMAND DOCS` shows.
    #[must_use]
    pub(crate) const fn docs(self, group: CommandGroup, since: &'static str, summary: &'static str) -> Command {
        Command { group, since, summary, ..self }
    }

    /// Sets the subcommands.
    #[must_use]
    pub(crate) const fn subcommands(self, subcommands: &'static [Command]) -> Command {
        Command { subcommands, ..self }
    }

    /// Whether `count` arguments satisfy the arity.
    #[inline]
    #[must_use]
    pub(crate) fn accepts(&self, count: usize) -> bool {
        let arity = usize::from(self.arity.unsigned_abs());
        if self.arity < 0 { count >= arity } else { count == arity }
    }
}

const fn name_and_syntax(usage: &'static str) -> (&'static str, &'static str) {
    let mut end = 0;
    while end < usage.len() && usage.as_bytes()[end] != b' ' {
        end += 1;
    }
    let (name, rest) = usage.split_at(end);
    if rest.is_empty() { (name, rest) } else { (name, rest.split_at(1).1) }
}

/// Every family's commands.
static FAMILIES: &[&[Command]] = &[
    strings::COMMANDS,
    compare::COMMANDS,
    numbers::COMMANDS,
    increx::COMMANDS,
    ranges::COMMANDS,
    multi::COMMANDS,
    lcs::COMMANDS,
    bitmap::COMMANDS,
    bitfield::COMMANDS,
    bitop::COMMANDS,
    keys::COMMANDS,
    wait::COMMANDS,
    expire::COMMANDS,
    scan::COMMANDS,
    dump::COMMANDS,
    rename::COMMANDS,
    object::COMMANDS,
    sort::COMMANDS,
    inert::COMMANDS,
    connection::COMMANDS,
    client::COMMANDS,
    transactions::COMMANDS,
    server::COMMANDS,
    backup::COMMANDS,
    replication::COMMANDS,
    acl::COMMANDS,
    slowlog::COMMANDS,
    latency::COMMANDS,
    sentinel::COMMANDS,
    config::COMMANDS,
    info::COMMANDS,
    introspection::COMMANDS,
    cluster::COMMANDS,
    versions::COMMANDS,
    consistency::COMMANDS,
    ring::COMMANDS,
    scripting::COMMANDS,
    functions::COMMANDS,
    pubsub::COMMANDS,
    lists::COMMANDS,
    index::COMMANDS,
    moves::COMMANDS,
    blocking::COMMANDS,
    streams::COMMANDS,
    streams::read::COMMANDS,
    streams::groups::COMMANDS,
    streams::claims::COMMANDS,
    streams::references::COMMANDS,
    streams::info::COMMANDS,
    hashes::COMMANDS,
    hash_numbers::COMMANDS,
    hash_walks::COMMANDS,
    hash_expiry::COMMANDS,
    get_set_ex::COMMANDS,
    sets::COMMANDS,
    combine::COMMANDS,
    set_moves::COMMANDS,
    sorted::add::COMMANDS,
    sorted::remove::COMMANDS,
    sorted::pop::COMMANDS,
    sorted::blocking::COMMANDS,
    sorted::range::COMMANDS,
    sorted::read::COMMANDS,
    sorted::combine::COMMANDS,
    geo::COMMANDS,
    search::COMMANDS,
    hyperloglog::COMMANDS,
    json::COMMANDS,
    bloom::COMMANDS,
];

/// Returns every command, in the order of the families.
pub(crate) fn commands() -> impl Iterator<Item = &'static Command> {
    FAMILIES.iter().flat_map(|family| family.iter())
}
