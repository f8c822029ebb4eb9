//! `annulus import`: brings what a dump file of Redis holds to a running node.
//!
//! The file is read twice. First whole, to know that it is sound, so that nothing is written of one that is cut short; then key by key,
//! each of which replaces what the node has: in one RESTORE if possible, else in parts. So an import can be repeated.
//!
//! Invariant: memory holds one RESTORE or one part, and one batch of requests, however large the file and its collections are.
//! Only the pending entries of a stream are held all at once.

mod bytes;
mod dump;
mod flaw;
mod groups;
mod large;
mod sender;

use std::path::PathBuf;
use std::time::Duration;

use tokio::runtime::Builder;
use tokio::time::Instant;

use crate::env::os::OsDisk;
use crate::node::error::Error;
use crate::node::import::dump::{Dump, Part};
use crate::node::import::flaw::Flaw;
use crate::node::import::sender::{Refused, Sender};
use crate::types::plain;

/// Larger values are not kept while the file is scanned, but read again.
const VALUE_BYTES: usize = 1 << 20;
/// Refused keys that are held for the summary. When there are more, they are printed at once.
const HELD_REFUSALS: usize = 10_000;
/// Bytes of a key that are shown.
const SHOWN: usize = 1000;
/// How often it is said how far it is.
const REPORT: Duration = Duration::from_secs(5);

/// A file that is to be imported.
#[derive(Clone, Debug)]
pub struct Import {
    /// The file.
    pub dump: PathBuf,
    /// Where clients of a node connect (`HOST:PORT`).
    pub place: String,
    /// The password that clients have to give, if there is one.
    pub password: String,
}

/// What came of an import.
#[derive(Debug, Default)]
pub struct Imported {
    keys: u64,
    refused: Refused,
    left_out: Vec<String>,
}

/// Says now and then how far it is.
struct Meter<'a> {
    say: &'a mut dyn FnMut(&str),
    told: Instant,
}

impl Meter<'_> {
    fn tell(&mut self, line: impl FnOnce() -> String) {
        if self.told.elapsed() >= REPORT {
            self.told = Instant::now();
            (self.say)(&line());
        }
    }
}

impl Import {
    /// Imports the file; `say` is told how far it is, a line at a time.
    ///
    /// # Errors
    /// The file is no dump, or not whole, or holds a value that cannot be skipped; then nothing was sent. Or the node cannot be asked.
    pub fn run(&self, say: &mut dyn FnMut(&str)) -> Result<Imported, Error> {
        let flawed = |flaw: Flaw| Error::Dump { path: self.dump.clone(), what: flaw.to_string() };
        let failed = |source| Error::Machine { tried: "the import ended", source };
        let runtime = Builder::new_current_thread().enable_all().build().map_err(failed)?;
        runtime.block_on(async {
            let mut meter = Meter { say, told: Instant::now() };
            let mut imported = Imported { left_out: self.verify(&mut meter).map_err(flawed)?, ..Imported::default() };
            let mut sender = Sender::connect(&self.place, &self.password).await.map_err(failed)?;
            let mut dump = Dump::open(&OsDisk, &self.dump, VALUE_BYTES).map_err(flawed)?;
            loop {
                match dump.next().map_err(flawed)? {
                    Part::Pair(pair) => {
                        imported.keys += 1;
                        sender.restore(pair, &mut meter).await.map_err(failed)?;
                    }
                    Part::Database(number) => sender.select(number).await.map_err(failed)?,
                    Part::LeftOut(_) => {}
                    Part::End => break,
                }
                if sender.refused.lines.len() >= HELD_REFUSALS {
                    sender.refused.lines.drain(..).for_each(|line| (meter.say)(&format!("refused: {line}")));
                }
                meter.tell(|| format!("{} % sent, {} keys", dump.percent(), imported.keys));
            }
            imported.refused = sender.finish().await.map_err(failed)?;
            Ok(imported)
        })
    }

    /// Reads the whole file; what of it is not imported.
    fn verify(&self, meter: &mut Meter<'_>) -> Result<Vec<String>, Flaw> {
        let (mut dump, mut left_out) = (Dump::open(&OsDisk, &self.dump, 0)?, Vec::new());
        loop {
            match dump.next()? {
                Part::LeftOut(what) if !left_out.contains(&what) => left_out.push(what),
                Part::End => return Ok(left_out),
                _ => {}
            }
            meter.tell(|| format!("{} % checked", dump.percent()));
        }
    }
}

impl Imported {
    /// Whether the node took every key.
    #[must_use]
    pub fn is_whole(&self) -> bool {
        self.refused.count == 0
    }

    /// What came of it, for people.
    #[must_use]
    pub fn text(&self) -> String {
        let keys = |count| if count == 1 { "1 key".to_owned() } else { format!("{count} keys") };
        let mut text = format!("{} imported\n", keys(self.keys - self.refused.count));
        self.left_out.iter().for_each(|what| text.push_str(&format!("left out: {what}\n")));
        if self.refused.count > 0 {
            text.push_str(&format!("{} refused:\n", keys(self.refused.count)));
            let printed = self.refused.count - self.refused.lines.len() as u64;
            if printed > 0 {
                text.push_str(&format!("  ({printed} of them are listed above)\n"));
            }
            self.refused.lines.iter().for_each(|line| text.push_str(&format!("  {line}\n")));
        }
        text
    }
}

/// The start of a key as one printable line.
fn shown(key: &[u8]) -> String {
    let mut text = String::new();
    for chunk in key.get(..SHOWN).unwrap_or(key).utf8_chunks() {
        text.push_str(&plain(chunk.valid()));
        text.extend(chunk.invalid().escape_ascii().map(char::from));
    }
    if key.len() > SHOWN {
        text.push_str("..");
    }
    text
}
