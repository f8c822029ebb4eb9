//! `annulus import`: loads a Redis RDB dump into a running node. `live` does the same with the snapshot of a running
//! server and then follows its writes, and `verify` compares that server with the node.
//!
//! The file is read twice. The first pass verifies all of it, so that nothing is written from a truncated file. The
//! second sends it key by key, and each key replaces the node's value: in one SET or RESTORE if possible, otherwise in parts.
//! An import can therefore be repeated.
//!
//! Invariant: memory use is bounded by one RESTORE or one part, plus one batch of requests, however large the file and
//! its collections are. Only the pending entries of a stream are loaded all at once.

mod collection_requests;
mod connections;
mod deferred_expiry;
mod error;
mod fence;
mod flags;
#[cfg(test)]
#[cfg(feature = "slow-tests")]
mod fuzz;
mod large;
mod live;
mod origin;
mod rdb;
mod reader;
mod resharding;
mod sender;
mod source;
mod stream_groups;
mod templates;
mod verify;

use std::io;
use std::path::PathBuf;
use std::time::Duration;

use annulus_base::types::plain;
use annulus_env::Clock as _;
use annulus_env::os::{OsClock, OsDisk, is_special_file};
use annulus_node::Error;
use tokio::runtime::Builder;
use tokio::time::Instant;

use crate::Access;
use crate::import::error::RdbError;
use crate::import::live::checkpoint::CHECKPOINT_KEY;
use crate::import::origin::DumpOrigin;
use crate::import::rdb::{RdbItem, RdbParser};
use crate::import::reader::RdbReader;
use crate::import::sender::RefusedKeys;

pub use flags::live_import_flags;
pub use live::LiveImport;

pub(super) use collection_requests::CollectionRequests;
pub(super) use connections::{Connections, error, first_cursor, into_bytes, is_transient, scan_page};
pub(super) use fence::{Fence, TAKEOVER_DELAY};
pub(super) use large::{LargeValue, LaterEdits, encode_request};
pub(super) use rdb::RdbPair;
pub(super) use reader::{ReadAt, temporary_file};
pub(super) use sender::{KeySender, STAGING_PREFIX, WriteMode, key_id};
pub(super) use source::info_field;
pub(super) use verify::libraries;
pub(super) use verify::summary::FILTER_TYPES;

/// Larger values are not buffered while the file is scanned, but read again later.
const VALUE_BYTES: usize = 1 << 20;
/// Refused keys that are buffered for the summary. When there are more, they are printed at once.
const MAX_BUFFERED_REFUSALS: usize = 10_000;
const MAX_SHOWN_KEY_BYTES: usize = 1000;
const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);

/// A request to import a dump file.
#[derive(Clone, Debug)]
pub struct Import {
    /// The path of the dump file, or `-` for standard input.
    pub dump: PathBuf,
    /// The client address of a node (`HOST:PORT`).
    pub place: String,
    /// The client password, or empty if there is none.
    pub password: String,
}

/// The result of an import.
#[derive(Debug, Default)]
pub struct Imported {
    keys: u64,
    refused: RefusedKeys,
    libraries: u64,
    refused_libraries: Vec<String>,
    left_out: Vec<String>,
    may_be_partial: bool,
}

/// A rate-limited progress reporter.
struct ImportProgress<'a> {
    print: &'a mut dyn FnMut(&str),
    last_report: Instant,
}

impl ImportProgress<'_> {
    fn report(&mut self, line: impl FnOnce() -> String) {
        if self.last_report.elapsed() >= PROGRESS_INTERVAL {
            self.last_report = Instant::now();
            (self.print)(&line());
        }
    }
}

impl Import {
    /// Imports the file. Reports progress to the callback, one line at a time.
    ///
    /// # Errors
    /// Fails without sending anything if the file is not a dump, is incomplete, or contains a value that cannot be
    /// skipped. Also fails if the node is unreachable.
    pub fn run(&self, print: &mut dyn FnMut(&str)) -> Result<Imported, Error> {
        self.run_with(&Access::with_password(&self.password), print)
    }

    /// Like [`Import::run`], but connects as `access` says and ignores `password`.
    ///
    /// # Errors
    /// As for [`Import::run`].
    pub fn run_with(&self, access: &Access, print: &mut dyn FnMut(&str)) -> Result<Imported, Error> {
        let is_piped = ["-", "/dev/stdin", "/dev/fd/0"].iter().any(|name| self.dump.as_os_str() == *name);
        if !is_piped && is_special_file(&self.dump) {
            let what = "is not a regular file; pass a pipe as standard input, with `annulus import - < PIPE`";
            return Err(Error::Dump { path: self.dump.clone(), what: what.to_owned() });
        }
        let path = if is_piped { PathBuf::from("standard input") } else { self.dump.clone() };
        let bad_dump = |error: RdbError| Error::Dump { path: path.clone(), what: error.to_string() };
        let file = if is_piped { RdbReader::spool(&mut io::stdin()) } else { RdbReader::open(&OsDisk, &self.dump) };
        let file = file.map_err(bad_dump)?;
        let failed = |source| Error::Machine { tried: "import failed", source };
        let runtime = Builder::new_current_thread().enable_all().build().map_err(failed)?;
        runtime.block_on(async {
            let mut progress = ImportProgress { print, last_report: Instant::now() };
            let origin = verify_dump(&file, &mut progress).map_err(bad_dump)?;
            (progress.print)(&origin.describe(OsClock::new().wall_ms()));
            let warnings = origin.warnings();
            warnings.iter().for_each(|warning| (progress.print)(&format!("warning: {warning}")));
            let mut imported = Imported { may_be_partial: !warnings.is_empty(), ..Imported::default() };
            let mut sender = KeySender::connect(&self.place, access).await.map_err(failed)?;
            if sender.has_key(CHECKPOINT_KEY).await.map_err(failed)? {
                (progress.print)(
                    "warning: a live import is unfinished, and the keys that it copied do not expire. End it with \
                     `annulus import --finish`",
                );
            }
            let mut dump = RdbParser::new(file, VALUE_BYTES).map_err(bad_dump)?;
            loop {
                let mut reporter = |line: &str| progress.report(|| line.to_owned());
                match dump.next().map_err(bad_dump)? {
                    RdbItem::End => break,
                    item => imported.send(item, &mut sender, &mut reporter).await.map_err(failed)?,
                }
                if sender.refused.lines.len() >= MAX_BUFFERED_REFUSALS {
                    sender.refused.lines.drain(..).for_each(|line| (progress.print)(&format!("refused: {line}")));
                }
                progress.report(|| format!("{} % sent, {} keys", dump.percent(), imported.keys));
            }
            imported.refused = sender.finish().await.map_err(failed)?;
            Ok(imported)
        })
    }
}

/// Verifies the whole file, and returns what it says about itself.
fn verify_dump(file: &RdbReader, progress: &mut ImportProgress<'_>) -> Result<DumpOrigin, RdbError> {
    let mut dump = RdbParser::new(file.at(0), 0)?;
    loop {
        match dump.next()? {
            RdbItem::End => return Ok(dump.origin),
            RdbItem::Database(number) => dump.origin.note_database(number),
            RdbItem::Pair(pair) => dump.origin.note_key(&pair.key),
            RdbItem::Library(_) | RdbItem::Skipped(_) => {}
        }
        progress.report(|| format!("{} % checked", dump.percent()));
    }
}

impl Imported {
    /// Sends one item of a dump, and counts it. `reporter` hears of each part of a large collection.
    async fn send(&mut self, item: RdbItem, sender: &mut KeySender, reporter: &mut dyn FnMut(&str)) -> io::Result<()> {
        match item {
            RdbItem::Pair(pair) => {
                self.keys += 1;
                sender.restore(pair, reporter).await?;
            }
            RdbItem::Library(code) => match sender.load_library(&code).await? {
                None => self.libraries += 1,
                Some(why) => {
                    let first_line = code.split(|byte| *byte == b'\n').next().unwrap_or_default();
                    self.refused_libraries.push(format!("`{}`: {why}", display_key(first_line)));
                }
            },
            RdbItem::Database(number) => sender.select(number),
            RdbItem::Skipped(what) if !self.left_out.contains(&what) => self.left_out.push(what),
            RdbItem::Skipped(_) | RdbItem::End => {}
        }
        Ok(())
    }

    /// Returns whether the node accepted every key and function library.
    #[must_use]
    pub fn is_whole(&self) -> bool {
        self.refused.count == 0 && self.refused_libraries.is_empty()
    }

    /// Formats the result as a summary for the user.
    #[must_use]
    pub fn text(&self) -> String {
        let keys = |count| if count == 1 { "1 key".to_owned() } else { format!("{count} keys") };
        let mut text = format!("{} imported\n", keys(self.keys - self.refused.count));
        match self.libraries {
            0 => {}
            1 => text.push_str("1 function library imported\n"),
            count => text.push_str(&format!("{count} function libraries imported\n")),
        }
        self.refused_libraries.iter().for_each(|line| text.push_str(&format!("refused: function library {line}\n")));
        self.left_out.iter().for_each(|what| text.push_str(&format!("skipped: {what}\n")));
        if self.refused.count > 0 {
            text.push_str(&format!("{} refused:\n", keys(self.refused.count)));
            let printed = self.refused.count - self.refused.lines.len() as u64;
            if printed > 0 {
                text.push_str(&format!("  ({printed} of them are listed above)\n"));
            }
            self.refused.lines.iter().for_each(|line| text.push_str(&format!("  {line}\n")));
        }
        if self.may_be_partial {
            text.push_str("the dump may have only a part of the data; see the warning above\n");
        }
        text
    }
}

/// Formats the start of a key as one printable line.
pub(super) fn display_key(key: &[u8]) -> String {
    let mut text = String::new();
    for chunk in key.get(..MAX_SHOWN_KEY_BYTES).unwrap_or(key).utf8_chunks() {
        text.push_str(&plain(chunk.valid()));
        text.extend(chunk.invalid().escape_ascii().map(char::from));
    }
    if key.len() > MAX_SHOWN_KEY_BYTES {
        text.push_str("..");
    }
    text
}
