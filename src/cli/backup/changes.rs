//! `annulus changes`: prints steps as lines of JSON.

use std::io::{self, Write};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Value, json};

use crate::backup::chain::Chain;
use crate::backup::error::{BackupError, Result};
use crate::backup::key_filter::KeyFilter;
use crate::backup::spool::{Blob, Spool};
use crate::backup::step::{Edit, Step, StepId};
use crate::backup::step_reader::{Change, Effect, StepReader};
use crate::backup::time::format_time;
use crate::backup::value_requests::{DecodedValue, kind, words_of};

/// The commands of a large value are divided into lines of about this size.
const LINE_BYTES: usize = 256 << 10;

pub(super) struct ChangePrinter<'a, Out> {
    pub(super) chain: &'a Chain,
    pub(super) filter: KeyFilter,
    pub(super) out: Out,
}

impl<Out: Write> ChangePrinter<'_, Out> {
    /// Prints the steps after `after`, or else after the oldest backup that the last step continues.
    pub(super) async fn run(&mut self, after: Option<u64>, follows: bool) -> Result<()> {
        let mut reached = self.start(after).await?;
        loop {
            let step = match self.chain.find_after(reached.number).await? {
                Some(step) => step,
                None if follows => break,
                None => return Ok(()),
            };
            reached = self.print_step(&reached, &step).await?;
        }
        loop {
            let step = self.chain.wait_after(reached.number).await?;
            reached = self.print_step(&reached, &step).await?;
        }
    }

    async fn start(&self, after: Option<u64>) -> Result<StepId> {
        let chain = self.chain;
        let Some(number) = after else {
            let backups = chain.backups().await?;
            let base = chain.load(chain.last_number(&backups).await?.unwrap_or(1)).await?.header.base;
            let oldest = backups.iter().map(|backup| backup.step.number).find(|number| *number >= base);
            return Ok(chain.load(oldest.unwrap_or(base)).await?.id());
        };
        if let Some(step) = chain.find(number).await? {
            return Ok(step.id());
        }
        let location = &chain.location;
        Err(BackupError::Refused(match chain.numbers_after(number).await?.first() {
            Some(next) => format!("{location} no longer has step {number}; the next one that it has is {next}"),
            None => format!("{location} has no step {number} yet"),
        }))
    }

    async fn print_step(&mut self, previous: &StepId, step: &Step) -> Result<StepId> {
        self.chain.check_link(previous, step)?;
        StepReader::verify(self.chain, step).await?;
        let number = step.header.number;
        for database in &step.header.flushed {
            if self.filter.selects_database(*database) {
                self.print(&json!({ "step": number, "op": "flush", "db": database }))?;
            }
        }
        let mut reader = StepReader::new(self.chain, step);
        loop {
            let mut spool = Spool::default();
            let change = reader.next(&mut spool, |record| Ok(self.filter.selects(record.database, record.key))).await?;
            let Some(change) = change else { break };
            self.print_change(number, change, &spool)?;
        }
        self.print(&json!({ "step": number, "op": "end", "time": format_time(step.header.time_ms) }))?;
        self.out.flush().map_err(output_failed)?;
        Ok(step.id())
    }

    fn print_change(&mut self, step: u64, change: Change, spool: &Spool) -> Result<()> {
        let mut line = json!({ "step": step, "db": change.database, "key": text(&change.key) });
        if !matches!(change.effect, Effect::Delete) {
            line["expires_ms"] = if change.expiry > 0 { change.expiry.into() } else { Value::Null };
        }
        match change.effect {
            Effect::Delete => line["op"] = "delete".into(),
            Effect::Edit { edits, .. } => {
                let edits = Edit::read_all(&edits).unwrap_or_default();
                line["op"] = "edit".into();
                line["commands"] =
                    edits.iter().map(|edit| Value::from_iter(edit.words.iter().copied().map(text))).collect();
            }
            Effect::Set(value) => return self.print_value(line, &change.key, value.into_blob(spool)),
        }
        self.print(&line)
    }

    /// Prints a `set`, and as many `edit`s as its commands need.
    fn print_value(&mut self, line: Value, key: &[u8], value: Blob) -> Result<()> {
        let kind = kind(&value)?;
        let value = DecodedValue::new(value)?;
        let mut next = line.clone();
        next["op"] = "set".into();
        next["type"] = if matches!(value, DecodedValue::Payload(_)) { "other" } else { kind.name() }.into();
        if let Some(string) = value.as_text()? {
            next["value"] = text(&string);
            return self.print(&next);
        }
        let mut commands = Vec::new();
        let mut size = 0;
        for request in value.requests(key)? {
            let request = request?;
            if size >= LINE_BYTES {
                next["commands"] = std::mem::take(&mut commands).into();
                self.print(&next)?;
                next = line.clone();
                next["op"] = "edit".into();
                size = 0;
            }
            size += request.len();
            commands.push(Value::from_iter(words_of(&request).iter().map(|word| text(word))));
        }
        next["commands"] = commands.into();
        self.print(&next)
    }

    fn print(&mut self, line: &Value) -> Result<()> {
        writeln!(self.out, "{line}").map_err(output_failed)
    }
}

fn output_failed(error: io::Error) -> BackupError {
    if error.kind() == io::ErrorKind::BrokenPipe {
        return BackupError::Interrupted;
    }
    BackupError::Failed(format!("cannot write to standard output: {error}"))
}

/// Returns a string for UTF-8, and an object with base64 for other bytes.
fn text(bytes: &[u8]) -> Value {
    str::from_utf8(bytes).map_or_else(|_| json!({ "base64": STANDARD.encode(bytes) }), Value::from)
}
