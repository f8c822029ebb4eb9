//! `annulus mirror`: copies a backup to Redis, Valkey or Annulus, and then applies each step.
//!
//! A step's edits need the value that they change, even if its TTL has passed on the target meanwhile. So a large value
//! gets its TTL only at the end. Until then, the first step after that time deletes it.

use std::cell::Cell;
use std::collections::BTreeSet;
use std::convert::Infallible;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use annulus_env::Random as _;
use annulus_env::os::OsRandom;
use tokio::time::sleep;

use crate::backup::chain::Chain;
use crate::backup::error::{BackupError, Result};
use crate::backup::key_filter::KeyFilter;
use crate::backup::key_reader::{KeyReader, StoredKey};
use crate::backup::manifest::{Base64, Manifest};
use crate::backup::mirror_target::{
    FAILURE_KEY, MirrorPosition, MirrorTarget, POSITION_CHANGED, POSITION_KEY, Phase, VERSIONS_KEY, position_changed,
};
use crate::backup::progress::{Progress, print, warn};
use crate::backup::spool::{Blob, Spool};
use crate::backup::step::{Edit, Step};
use crate::backup::step_reader::{Change, Effect, StepReader};
use crate::backup::time::{format_time, now_ms};
use crate::backup::value_requests::{DecodedValue, edited_filter_request, is_filter};
use crate::backup::value_versions::{ValueVersion, VersionMap, full_name};
use crate::backup::verify::verify;
use crate::import::{display_key, encode_request};

/// The most requests and bytes in a transaction. A larger step takes several.
const TRANSACTION_REQUESTS: usize = 10_000;
const TRANSACTION_BYTES: usize = 4 << 20;
/// The first copy needs no atomicity, so its transactions are this many times smaller.
const COPY_DIVISOR: usize = 8;
const RETRY_DELAY: Duration = Duration::from_millis(200);
const LAG_INTERVAL: Duration = Duration::from_secs(5);

#[derive(Clone, Copy)]
pub(super) struct MirrorOptions {
    pub(super) may_flush: bool,
    /// If it finishes, the number of steps that it applies beyond the last one so far.
    pub(super) further_steps: Option<u64>,
}

/// Returns only after an error that needs an operator, or when it has finished.
pub(super) async fn mirror(chain: Chain, target: MirrorTarget, options: MirrorOptions) -> Result<()> {
    if target.cluster.as_ref() == Some(&chain.cluster) {
        return Err(BackupError::Refused(format!(
            "{} belongs to the cluster that the steps come from",
            target.address
        )));
    }
    let mut final_step = None;
    if let Some(further) = options.further_steps {
        final_step = Some(chain.last_number(&chain.backups().await?).await?.unwrap_or(0) + further);
    }
    let reached = Cell::new(None);
    let promotes = options.further_steps == Some(0) && !options.may_flush;
    let run = OsRandom.next_u64();
    let mut mirror = Mirror { chain, target, may_flush: options.may_flush, promotes, run, last: None };
    let work = async {
        let mut failure = None;
        loop {
            match mirror.resume(final_step, &reached).await {
                Err(BackupError::Failed(why)) => {
                    // After a takeover, the next attempt either goes on or says why it stops.
                    if why != POSITION_CHANGED && failure.as_ref() != Some(&why) {
                        warn(&format!("{why}; trying again"));
                    }
                    failure = Some(why);
                    sleep(RETRY_DELAY).await;
                }
                ended => return ended,
            }
        }
    };
    tokio::select! {
        ended = Box::pin(work) => ended,
        never = report_lag(&reached, final_step) => match never {},
    }
}

/// The number and the time of the last step that is applied.
type Reached = Cell<Option<(u64, u64)>>;

async fn report_lag(reached: &Reached, final_step: Option<u64>) -> Infallible {
    let goal = final_step.map(|number| format!("; finishing after step {number}")).unwrap_or_default();
    loop {
        sleep(LAG_INTERVAL).await;
        if let Some((number, time_ms)) = reached.get() {
            let lag = Duration::from_millis(now_ms().saturating_sub(time_ms)).as_secs_f64();
            print(&format!("at step {number} of {}; lag {lag:.1} s{goal}", format_time(time_ms)));
        }
    }
}

struct Mirror {
    chain: Chain,
    target: MirrorTarget,
    may_flush: bool,
    /// Whether it finishes at the last whole step if the next one cannot be read.
    promotes: bool,
    run: u64,
    /// The last position that this process is known to have stored.
    last: Option<MirrorPosition>,
}

impl Mirror {
    /// Claims the target, and goes on from its position.
    async fn resume(&mut self, final_step: Option<u64>, reached: &Reached) -> Result<()> {
        let found = self.target.read_position().await?;
        let position = match (found, &self.last) {
            (None, Some(last)) if last.phase == Phase::Finishing => {
                self.report_end();
                return Ok(());
            }
            (found, Some(_)) => found.filter(|found| found.run == self.run).ok_or_else(|| {
                let why = "another `annulus mirror` has taken over, or the target was flushed; this one has stopped";
                BackupError::Refused(why.to_owned())
            })?,
            (found, None) => self.first_position(found, final_step.is_some()).await?,
        };
        // Writing it also aborts any transaction that is still on its way.
        self.target.commit(Some(&position)).await?;
        self.last = Some(position.clone());
        if let Some(why) = self.target.find_failure().await? {
            return Err(self.target.give_up(&why).await);
        }
        let mut writer = MirrorWriter::new(&self.chain, &mut self.target, position).await?;
        if let Phase::Copying { backup, after } = writer.position.phase.clone() {
            writer.copy(&backup, &after.0).await?;
        }
        while writer.position.phase != Phase::Finishing {
            let number = writer.position.step.number;
            reached.set(Some((number, writer.position.time_ms)));
            if final_step.is_some_and(|last| number >= last)
                && writer.position.phase == (Phase::Following { applied: 0 })
            {
                writer.position.phase = Phase::Finishing;
            } else if self.promotes
                && writer.position.phase == (Phase::Following { applied: 0 })
                && let Some(why) = dead_end(&self.chain, &writer.position).await?
            {
                warn(&format!("{why}; finishing at step {number}, without the later changes"));
                writer.position.phase = Phase::Finishing;
            } else {
                writer.apply(&self.chain.wait_after(number).await?).await?;
            }
        }
        writer.commit().await?;
        self.last = Some(writer.position.clone());
        writer.finish().await?;
        self.report_end();
        Ok(())
    }

    fn report_end(&self) {
        let time = format_time(self.last.as_ref().map_or(0, |last| last.time_ms));
        print(&format!("finished: {} has the state of {time}, and clients may write to it", self.target.address));
    }

    /// Returns the position that was `found` if the steps continue it, and otherwise prepares a new copy.
    async fn first_position(&mut self, found: Option<MirrorPosition>, finishes: bool) -> Result<MirrorPosition> {
        let obstacle = match found {
            Some(found) => match self.obstacle(&found).await? {
                None if found.phase == Phase::Finishing && !finishes => {
                    let why = "the mirror was interrupted while it finished; run the command again with --finish";
                    return Err(BackupError::Refused(why.to_owned()));
                }
                None => {
                    // A running mirror may have advanced meanwhile.
                    let latest = self.target.read_position().await?.filter(|latest| latest.run == found.run);
                    let found = latest.ok_or_else(position_changed)?;
                    print(&format!("resuming at step {}", found.step.number));
                    return Ok(MirrorPosition { run: self.run, ..found });
                }
                Some(why) => Some(format!("has a mirror that cannot go on, because {why}")),
            },
            None => self
                .target
                .find_data()
                .await?
                .map(|data| format!("has other data: {data}, perhaps from a finished mirror")),
        };
        if let (Some(why), false) = (&obstacle, self.may_flush) {
            let address = &self.target.address;
            let why = format!("{address} {why}. To delete all its keys and libraries first, pass --allow-flush");
            return Err(BackupError::Refused(why));
        }
        let location = &self.chain.location;
        let no_backup = || BackupError::Refused(format!("{location} has no complete backup that its steps start from"));
        let backup = self.chain.backups().await?.pop().ok_or_else(no_backup)?;
        verify(location, &Manifest::load(location, &backup.id).await?).await?;
        if obstacle.is_some() {
            self.target.queue(0, &encode_request(&[b"FLUSHALL"]));
        }
        Ok(MirrorPosition {
            cluster: self.chain.cluster.clone(),
            step: backup.step,
            time_ms: backup.time_ms,
            run: self.run,
            phase: Phase::Copying { backup: backup.id, after: Base64::default() },
        })
    }

    /// Returns why the mirror cannot go on from a position, if it cannot.
    async fn obstacle(&mut self, position: &MirrorPosition) -> Result<Option<String>> {
        let number = position.step.number;
        if position.cluster != self.chain.cluster {
            return Ok(Some("it follows another cluster".to_owned()));
        }
        if let Some(why) = self.target.find_failure().await? {
            return Ok(Some(why));
        }
        match &position.phase {
            Phase::Finishing => return Ok(None),
            Phase::Following { applied: 0 } if self.promotes && dead_end(&self.chain, position).await?.is_some() => {
                return Ok(None);
            }
            Phase::Copying { backup, .. } if !Manifest::list(&self.chain.location).await?.contains(backup) => {
                return Ok(Some("the backup that it was copying is deleted".to_owned()));
            }
            Phase::Copying { .. } | Phase::Following { .. } => {}
        }
        let checked = match self.chain.find_after(number).await {
            Ok(Some(next)) => self.chain.check_link(&position.step, &next),
            Ok(None) => self.chain.load(number).await.map(drop),
            Err(error) => Err(error),
        };
        match checked {
            Err(error @ (BackupError::Damaged { .. } | BackupError::Refused(_))) => Ok(Some(error.to_string())),
            checked => checked.map(|()| None),
        }
    }
}

/// Returns why the step after a position can never be applied, if no later backup leads past it either.
async fn dead_end(chain: &Chain, position: &MirrorPosition) -> Result<Option<String>> {
    let checked = async {
        let step = chain.load(position.step.number + 1).await?;
        chain.check_link(&position.step, &step)?;
        StepReader::verify(chain, &step).await
    };
    match checked.await {
        Err(error @ (BackupError::Damaged { .. } | BackupError::Refused(_))) => {
            let is_last = chain.backups().await?.iter().all(|backup| backup.step.number <= position.step.number);
            Ok(is_last.then(|| error.to_string()))
        }
        checked => checked.map(|_| None),
    }
}

/// Writes to the target on one connection. Its fields include the effect of the queued requests.
struct MirrorWriter<'a> {
    chain: &'a Chain,
    target: &'a mut MirrorTarget,
    position: MirrorPosition,
    /// Those in [`VERSIONS_KEY`].
    versions: VersionMap,
    /// The expiries that those values lack, with their full names.
    expiries: BTreeSet<(u64, Vec<u8>)>,
    /// The number of changes of the current step so far.
    count: u64,
}

impl<'a> MirrorWriter<'a> {
    async fn new(chain: &'a Chain, target: &'a mut MirrorTarget, position: MirrorPosition) -> Result<Self> {
        let versions = target.read_versions().await?;
        let expiring = versions.0.iter().filter(|(_, value)| value.expiry > 0);
        let expiries = expiring.map(|(name, value)| (value.expiry, name.clone())).collect();
        Ok(MirrorWriter { chain, target, position, versions, expiries, count: 0 })
    }

    /// Copies the keys of a backup that lie after a position.
    async fn copy(&mut self, backup: &str, after: &[u8]) -> Result<()> {
        let location = &self.chain.location;
        let manifest = Manifest::load(location, backup).await?;
        let versions = VersionMap::load(self.chain, &self.position.step, manifest.versions.as_ref()).await?;
        print(&format!("copying backup {backup}"));
        self.target.set_libraries(&manifest.libraries).await?;
        let progress = Progress::new("copying", manifest.keys());
        for range in &manifest.ranges {
            let mut reader = KeyReader::open(location, range, &Arc::default()).await?;
            while let Some(StoredKey { position, database, key, expiry, value, .. }) = reader.next().await? {
                progress.advance(1, value.size());
                if position[..] > *after && is_mirrored(database, &key) {
                    let version = versions.get(database, &key).map(|known| known.version.clone()).unwrap_or_default();
                    self.set(database, &key, value).await?;
                    self.set_expiry(database, &key, expiry, version);
                    self.position.phase = Phase::Copying { backup: backup.to_owned(), after: Base64(position.into()) };
                }
            }
        }
        progress.clear();
        self.position.phase = Phase::Following { applied: 0 };
        self.commit().await?;
        print(&manifest.summary("copied"));
        Ok(())
    }

    /// Applies the rest of the next step.
    async fn apply(&mut self, step: &Step) -> Result<()> {
        self.chain.check_link(&self.position.step, step)?;
        StepReader::verify(self.chain, step).await?;
        if let Some(metadata) = &step.header.metadata {
            self.target.set_libraries(&metadata.libraries).await?;
        }
        self.count = 0;
        if self.is_due(1) {
            self.flush(&step.header.flushed);
        }
        self.advance(1);
        let mut reader = StepReader::new(self.chain, step);
        loop {
            let mut spool = Spool::default();
            let change = reader.next(&mut spool, |record| Ok(is_mirrored(record.database, record.key))).await?;
            let Some(change) = change else { break };
            self.apply_change(change, &spool).await?;
        }
        while let Some((_, name)) = self.expiries.first().filter(|(at, _)| *at <= step.header.time_ms).cloned() {
            self.commit_if_full().await?;
            self.delete(name[0].into(), &name[1..]);
            self.set_version(name, None);
        }
        self.position.step = step.id();
        self.position.time_ms = step.header.time_ms;
        self.position.phase = Phase::Following { applied: 0 };
        self.commit().await
    }

    async fn apply_change(&mut self, change: Change, spool: &Spool) -> Result<()> {
        let Change { database, key, expiry, version, effect, .. } = change;
        if let Effect::Edit { edits, base } = &effect {
            self.edit(database, &key, base, &Edit::read_all(edits).unwrap_or_default()).await?;
        }
        if self.is_due(1) {
            match effect {
                Effect::Delete => {
                    self.commit_if_full().await?;
                    self.delete(database, &key);
                }
                Effect::Set(value) => self.set(database, &key, value.into_blob(spool)).await?,
                Effect::Edit { .. } => {}
            }
            self.set_expiry(database, &key, expiry, version);
        }
        self.advance(1);
        Ok(())
    }

    /// Applies the `edits` that the target lacks. The key has the version `base` until the change after them.
    async fn edit(&mut self, database: u64, key: &[u8], base: &[u8], edits: &[Edit<'_>]) -> Result<()> {
        let count = edits.len() as u64;
        if self.is_due(count + 1)
            && let Err(what) = self.versions.check_base(database, key, base)
        {
            return Err(self.target.give_up(&format!("step {} {what}", self.position.step.number + 1)).await);
        }
        if self.is_due(1)
            && edits.first().is_some_and(|edit| edit.words[0] == b"SETRANGE")
            && let Some(dump) = self.target.dump_filter(database, key).await?
        {
            let request = edited_filter_request(key, &dump, edits).map_err(|error| unreadable(key, &error))?;
            self.commit_if_full().await?;
            self.target.queue_checked(database, key, &request)?;
            self.advance(count);
            return Ok(());
        }
        for edit in edits {
            if self.is_due(1) {
                self.commit_if_full().await?;
                self.target.queue_checked(database, key, &encode_request(&edit.words))?;
            }
            self.advance(1);
        }
        Ok(())
    }

    /// Whether the target lacks any of so many further changes of the step.
    fn is_due(&self, changes: u64) -> bool {
        matches!(self.position.phase, Phase::Following { applied } if applied < self.count + changes)
    }

    /// Counts changes of the step that are queued or were applied earlier.
    fn advance(&mut self, changes: u64) {
        self.count += changes;
        if let Phase::Following { applied } = &mut self.position.phase {
            *applied = self.count.max(*applied);
        }
    }

    fn flush(&mut self, databases: &BTreeSet<u64>) {
        if databases.is_empty() {
            return;
        }
        for database in databases.range(..self.target.databases) {
            self.target.queue(*database, &encode_request(&[b"FLUSHDB"]));
        }
        self.versions.flush(databases);
        self.expiries.retain(|(_, name)| self.versions.0.contains_key(name));
        self.target.queue(0, &encode_request(&[b"DEL", VERSIONS_KEY]));
        for (name, version) in &self.versions.0 {
            self.target.queue_version(name, Some(version));
        }
    }

    /// Replaces a key. That can be repeated, so it may span transactions without advancing the position.
    async fn set(&mut self, database: u64, key: &[u8], value: Blob) -> Result<()> {
        if database >= self.target.databases {
            let why = format!("{} has no database {database}; start it with `--databases 32`", self.target.address);
            return Err(BackupError::Refused(why));
        }
        let unreadable = |error: io::Error| unreadable(key, &error);
        if is_filter(&value)? {
            self.target.require(b"BF.ADD", key)?;
        }
        let value = DecodedValue::for_server(value, self.target.cluster.is_some()).map_err(unreadable)?;
        for request in value.requests(key).map_err(unreadable)? {
            self.commit_if_full().await?;
            self.target.queue_checked(database, key, &request.map_err(unreadable)?)?;
        }
        Ok(())
    }

    fn delete(&mut self, database: u64, key: &[u8]) {
        if database < self.target.databases {
            self.target.queue(database, &encode_request(&[b"DEL", key]));
        }
    }

    /// Sets the expiry of a key that has just changed, or records it if the key has a `version`.
    fn set_expiry(&mut self, database: u64, key: &[u8], expiry: u64, version: Vec<u8>) {
        if expiry > 0 && version.is_empty() {
            self.target.queue(database, &encode_request(&[b"PEXPIREAT", key, expiry.to_string().as_bytes()]));
        }
        self.set_version(full_name(database, key), (!version.is_empty()).then_some(ValueVersion { expiry, version }));
    }

    fn set_version(&mut self, name: Vec<u8>, version: Option<ValueVersion>) {
        let old = self.versions.0.remove(&name);
        if old != version {
            self.target.queue_version(&name, version.as_ref());
        }
        if let Some(old) = old {
            self.expiries.remove(&(old.expiry, name.clone()));
        }
        if let Some(version) = version {
            self.expiries.extend((version.expiry > 0).then(|| (version.expiry, name.clone())));
            self.versions.0.insert(name, version);
        }
    }

    /// Sets the deferred expiries, which can be repeated, and removes the mirror's own keys.
    async fn finish(&mut self) -> Result<()> {
        while let Some((expiry, name)) = self.expiries.pop_first() {
            self.commit_if_full().await?;
            let request = encode_request(&[b"PEXPIREAT", &name[1..], expiry.to_string().as_bytes()]);
            self.target.queue(name[0].into(), &request);
        }
        self.target.queue(0, &encode_request(&[b"DEL", VERSIONS_KEY]));
        self.target.commit(None).await
    }

    async fn commit_if_full(&mut self) -> Result<()> {
        let divisor = if matches!(self.position.phase, Phase::Following { .. }) { 1 } else { COPY_DIVISOR };
        let divisor = divisor << self.target.halvings;
        let (requests, bytes) = self.target.queued();
        if requests >= TRANSACTION_REQUESTS / divisor || bytes >= TRANSACTION_BYTES / divisor {
            self.commit().await?;
        }
        Ok(())
    }

    async fn commit(&mut self) -> Result<()> {
        self.target.commit(Some(&self.position)).await
    }
}

/// Returns the error for a value that cannot be turned into commands. Another attempt helps only if a read has failed.
fn unreadable(key: &[u8], error: &io::Error) -> BackupError {
    if error.kind() != io::ErrorKind::InvalidData {
        return BackupError::Failed(error.to_string());
    }
    BackupError::Damaged {
        object: format!("the key `{}`", display_key(key)),
        what: format!("cannot be copied: {error}"),
    }
}

/// The cluster may itself be the target of a mirror.
fn is_mirrored(database: u64, key: &[u8]) -> bool {
    let is_own = key == FAILURE_KEY || (database == 0 && [POSITION_KEY, VERSIONS_KEY].contains(&key));
    KeyFilter::default().selects(database, key) && !is_own
}
