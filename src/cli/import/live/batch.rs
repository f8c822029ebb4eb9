//! Builds the next transaction from the spooled replication streams.

use std::collections::BTreeMap;
use std::ops::Range;

use annulus_base::types::{Args, Span};
use annulus_env::Clock as _;
use annulus_env::os::OsClock;
use annulus_frontend::command::resolve;
use annulus_resp::{RequestLimits, Scanned, Scanner};

use crate::import::display_key;
use crate::import::error::LiveError;
use crate::import::large::encode_request;
use crate::import::live::checkpoint::{Checkpoint, Requests};
use crate::import::live::shard::Shard;
use crate::import::live::translate::{Translation, check_database, translate};

/// How much of a stream is read for one batch, unless its first command is longer. A batch takes no further stream once it
/// has this size.
const WINDOW_BYTES: usize = 2 << 20;
/// The longest command. A node queues no more than this for a transaction.
pub(super) const MAX_COMMAND_BYTES: usize = 32 << 20;
/// A longer DEL would hold up other transactions.
const MAX_DELETE_KEYS: usize = 250_000;
/// Part of a node's error for keys whose values do not fit into one transaction.
pub(super) const TOO_LARGE: &str = "too large to process atomically";

/// Identifies a command by the index of its shard and the offset at which it ends.
pub(super) type CommandId = (usize, u64);

/// A command of the source that is part of a batch.
pub(super) struct Origin {
    pub(super) id: CommandId,
    name: Vec<u8>,
    key: Option<Vec<u8>>,
    pub(super) database: u64,
    /// The number of requests in the batch after its own were added.
    requests_end: usize,
}

impl Origin {
    pub(super) fn is_delete(&self) -> bool {
        matches!(&self.name[..], b"DEL" | b"UNLINK")
    }

    /// Describes the command without its values.
    pub(super) fn describe(&self, why: &str) -> String {
        let key = self.key.as_ref().map_or_else(String::new, |key| format!(" {}", display_key(key)));
        format!("{}{key}: {why} [database {}]", display_key(&self.name), self.database)
    }
}

/// Work that has to be done outside the transaction, before the checkpoint passes its command.
pub(super) enum Prelude {
    Function(Vec<u8>),
    /// One primary of a cluster was flushed, so only the keys in its slots are deleted, in these databases.
    Flush(Range<u64>),
    /// The keys of a DEL whose values do not fit into one transaction, or take too long to lock.
    Delete(Vec<Vec<u8>>),
}

/// The commands of one transaction.
pub(super) struct Batch {
    pub(super) requests: Requests,
    pub(super) origins: Vec<Origin>,
    /// The checkpoint after these commands.
    pub(super) next: Checkpoint,
    /// If there is one, its command is the only one in the batch.
    pub(super) prelude: Option<Prelude>,
    /// The commands that are left out, each with its description.
    pub(super) skipped: Vec<(CommandId, String)>,
    pub(super) unneeded: Option<&'static str>,
    /// Whether there is a command that the source cannot have made itself, as it does to expire a key or field.
    pub(super) has_client_write: bool,
    is_closed: bool,
}

/// The limits of a batch.
pub(super) struct BatchRules<'a> {
    pub(super) max_commands: usize,
    /// A transaction of the source may exceed `max_commands` by this much, so that it is not split.
    pub(super) extra_commands: usize,
    /// Commands that the node has refused, each with the reason.
    pub(super) rejected: &'a BTreeMap<CommandId, String>,
    pub(super) skips_refused: bool,
}

/// Complete commands from a stream.
struct Window {
    bytes: Vec<u8>,
    spans: Vec<Span>,
    /// The spans of each command, and where it ends in `bytes`.
    commands: Vec<(Range<usize>, usize)>,
}

impl Window {
    /// Reads the commands from `offset` on. It ends between two of the source's transactions, unless the first is too large.
    fn read(shard: &Shard, offset: u64, max_commands: usize, extra_commands: usize) -> Result<Window, LiveError> {
        let mut limit = WINDOW_BYTES;
        loop {
            let bytes = shard.state.lock().spool.as_ref().map_or(Ok(Vec::new()), |spool| spool.read(offset, limit))?;
            let mut window = Window { bytes, spans: Vec::new(), commands: Vec::new() };
            let whole = window.scan(max_commands, extra_commands).map_err(|what| {
                LiveError::Failed(format!("the stream of {} is invalid after offset {offset}: {what}", shard.address()))
            })?;
            let has_more = window.bytes.len() == limit || window.commands.len() == max_commands + extra_commands;
            if whole > 0 || !has_more {
                window.commands.truncate(whole);
                return Ok(window);
            } else if !window.commands.is_empty() {
                return Ok(window);
            } else if limit >= MAX_COMMAND_BYTES {
                return Err(LiveError::NeedsSnapshot(format!(
                    "{} has sent a command of more than 32 MB",
                    shard.address()
                )));
            }
            limit *= 4;
        }
    }

    /// Finds the commands, and returns how many of them precede an unfinished transaction.
    fn scan(&mut self, max_commands: usize, extra_commands: usize) -> Result<usize, String> {
        let mut scanner = Scanner::new(RequestLimits { argument_bytes: 1 << 30, request_bytes: 1 << 30 });
        let (mut whole, mut is_in_transaction) = (0, false);
        while self.commands.len() < max_commands + if is_in_transaction { extra_commands } else { 0 } {
            let found = scanner.next(&mut self.bytes, &mut self.spans).map_err(|error| format!("{error:?}"))?;
            let Scanned::Request(spans) = found else { break };
            let name = self.spans[spans.start].of(&self.bytes);
            is_in_transaction =
                name.eq_ignore_ascii_case(b"MULTI") || is_in_transaction && !name.eq_ignore_ascii_case(b"EXEC");
            self.commands.push((spans, scanner.consumed()));
            if !is_in_transaction {
                whole = self.commands.len();
            }
        }
        Ok(whole)
    }
}

impl Batch {
    pub(super) fn new(checkpoint: Checkpoint) -> Batch {
        Batch {
            requests: Requests::default(),
            origins: Vec::new(),
            next: checkpoint,
            prelude: None,
            skipped: Vec::new(),
            unneeded: None,
            has_client_write: false,
            is_closed: false,
        }
    }

    /// Returns the command that the request with this index belongs to.
    pub(super) fn origin_of(&self, request: usize) -> Option<&Origin> {
        self.origins.get(self.origins.partition_point(|origin| origin.requests_end <= request))
    }

    /// Adds commands of the shard with this index.
    pub(super) fn fill(&mut self, index: usize, shard: &Shard, rules: &BatchRules<'_>) -> Result<(), LiveError> {
        if self.is_closed || self.origins.len() >= rules.max_commands || self.requests.bytes.len() >= WINDOW_BYTES {
            return Ok(());
        }
        let start = self.next.positions[index].offset;
        let window = Window::read(shard, start, rules.max_commands - self.origins.len(), rules.extra_commands)?;
        let now_ms = OsClock::new().wall_ms() as i64;
        for (spans, end) in &window.commands {
            let (args, id) = (Args::new(&window.bytes, &window.spans[spans.clone()]), (index, start + *end as u64));
            // A command that is longer than the usual window gets a batch of its own, so that it fits the node's queue.
            let is_full = self.is_closed || (*end > WINDOW_BYTES && !self.origins.is_empty());
            if is_full || !self.add(args, (id, shard), rules, now_ms)? {
                break;
            }
            self.next.positions[index].offset = id.1;
        }
        self.next.positions[index].id.clone_from(&shard.state.lock().id);
        Ok(())
    }

    /// Adds a command. Returns `false` if it has to wait for the next batch.
    fn add(
        &mut self,
        args: Args<'_>,
        (id, shard): (CommandId, &Shard),
        rules: &BatchRules<'_>,
        now_ms: i64,
    ) -> Result<bool, LiveError> {
        let (name, words) = (args.get(0).to_ascii_uppercase(), args.iter().collect::<Vec<_>>());
        let (database, is_first) = (self.next.positions[id.0].database, self.origins.is_empty());
        let translation = match translate(&name, &words, now_ms) {
            Translation::Nothing => return Ok(true),
            Translation::Unneeded(what) => {
                self.unneeded = Some(what);
                return Ok(true);
            }
            Translation::Select(number) => {
                self.next.positions[id.0].database = number;
                return Ok(true);
            }
            translation => {
                let is_in_database = !matches!(name.as_slice(), b"FUNCTION" | b"FLUSHALL");
                let refusal =
                    rules.rejected.get(&id).cloned().or_else(|| check_database(database).filter(|_| is_in_database));
                refusal.map_or(translation, Translation::Refused)
            }
        };
        let key = first_key(&name, args);
        let is_migration = matches!(name.as_slice(), b"CLUSTER" | b"TRIMSLOTS") && !is_slot_flush(args);
        if is_migration || key.is_some_and(|key| !shard.slots.has_key(key)) {
            return Err(LiveError::slots_moved());
        }
        let mut origin = Origin { id, name, key: key.map(<[u8]>::to_vec), database, requests_end: 0 };
        let is_too_large = match &translation {
            Translation::Refused(why) => why.contains(TOO_LARGE),
            _ => args.count() - 1 > MAX_DELETE_KEYS,
        };
        match translation {
            _ if is_too_large && origin.is_delete() => {
                if !is_first {
                    return Ok(false);
                }
                self.prelude = Some(Prelude::Delete(args.from(1).iter().map(<[u8]>::to_vec).collect()));
                self.is_closed = true;
            }
            Translation::Write(write) => {
                write.requests.iter().for_each(|request| self.requests.push(database, request));
                self.next.has_field_ttls |= write.has_field_ttls;
            }
            Translation::Refused(why) if rules.skips_refused => {
                self.skipped.push((id, origin.describe(&why)));
                return Ok(true);
            }
            _ if !is_first => return Ok(false),
            Translation::Refused(why) => {
                return Err(LiveError::Failed(format!(
                    "cannot apply {}. Remove the cause and run the command again, or pass --skip-refused to leave it out",
                    origin.describe(&why)
                )));
            }
            Translation::Function(request) => (self.prelude, self.is_closed) = (Some(Prelude::Function(request)), true),
            _ => self.add_flush(&origin, shard),
        }
        self.has_client_write |= !matches!(origin.name.as_slice(), b"DEL" | b"UNLINK" | b"HDEL");
        origin.requests_end = self.requests.count;
        self.origins.push(origin);
        Ok(true)
    }

    fn add_flush(&mut self, origin: &Origin, shard: &Shard) {
        let is_all = origin.name == b"FLUSHALL";
        self.is_closed = true;
        if shard.slots.is_cluster() {
            self.prelude =
                Some(Prelude::Flush(if is_all { 0..u64::MAX } else { origin.database..origin.database + 1 }));
        } else {
            // It deletes the checkpoint too, which the same transaction stores again.
            self.requests.push(if is_all { 0 } else { origin.database }, &encode_request(&[&origin.name]));
        }
    }
}

fn is_slot_flush(args: Args<'_>) -> bool {
    args.get(1).eq_ignore_ascii_case(b"FLUSHSLOT")
}

/// Returns the first key of a command. Of those that Annulus lacks, it knows the ones that are translated.
fn first_key<'a>(name: &[u8], args: Args<'a>) -> Option<&'a [u8]> {
    match name {
        b"RESTORE-ASKING" | b"XNACK" => Some(args.get(1)),
        _ => resolve(args).ok()?.command.key_indexes(args).next().map(|index| args.get(index)),
    }
}
