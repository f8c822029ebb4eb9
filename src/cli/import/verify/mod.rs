//! `annulus import --verify`: compares a running Redis or Valkey with Annulus.
//!
//! It scans the source and compares each key, then scans Annulus for keys that the source lacks. Both may be changing,
//! so a mismatch is only a suspicion. It counts as a difference once both sides have stayed as they are while a running
//! import has applied everything that the source had written before.

pub(super) mod summary;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::process::ExitCode;
use std::time::Duration;

use annulus_base::types::DATABASES;
use tokio::time::{Instant, sleep};

use crate::import::connections::{Connections, first_cursor, into_bytes, into_integer, into_items, is_unknown_command};
use crate::import::display_key;
use crate::import::error::{EXIT_UNFINISHED, LiveError};
use crate::import::large::encode_request;
use crate::import::live::checkpoint::{CHECKPOINT_KEY, Checkpoint, Phase};
use crate::import::live::console::Console;
use crate::import::resharding::stray_keys_error;
use crate::import::source::{Primary, Source, databases_with_keys, info_field, source_error};
use crate::import::verify::summary::{Side, Summary, map_field};

/// Mismatches that are kept before they are checked again.
const MAX_SUSPECTS: usize = 10_000;
const RECHECKS: usize = 6;
/// A mismatch is a difference after this many rechecks in a row without a change.
const STABLE_RECHECKS: usize = 2;
const RECHECK_DELAY: Duration = Duration::from_millis(100);
/// An import that makes no progress for this long counts as stopped.
const STALL_TIMEOUT: Duration = Duration::from_secs(10);

/// Compares the source with the node, prints the differences, and returns the exit code.
pub(super) async fn verify(source: &Source, node: Connections, console: &Console) -> Result<ExitCode, LiveError> {
    let mut servers = Vec::new();
    for primary in source.primaries().await? {
        let side = async { Side::new(Connections::open(&primary.address, &source.access).await?).await }.await;
        servers.push(Server { side: side.map_err(|error| source_error(&primary.address, &error))?, primary });
    }
    let target = Side::new(node).await?;
    let mut comparison = Comparison {
        servers,
        target,
        console,
        suspects: BTreeMap::new(),
        counts: Counts::default(),
        import_phase: None,
        is_import_stalled: false,
    };
    comparison.run().await?;
    let compared_slots = comparison.servers.iter().map(|server| &server.primary.slots);
    if !source.primaries().await?.iter().map(|primary| &primary.slots).eq(compared_slots) {
        return Err(LiveError::Failed("the source cluster has moved slots during the comparison".to_owned()));
    }
    let Counts { compared, different, changing } = comparison.counts;
    match comparison.import_phase {
        Some(Phase::Finishing) => console.warn(
            "some TTLs are not yet restored, and those keys do not expire. If the import is no longer running, run \
             `annulus import --finish`",
        ),
        Some(_) => {
            console.warn("the TTLs are not yet restored: imported keys do not expire until the import has finished")
        }
        None => {}
    }
    let undecided = if changing > 0 { format!(", {changing} kept changing") } else { String::new() };
    console.event(&format!("{compared} keys compared: {different} different{undecided}"));
    Ok(ExitCode::from(if different > 0 {
        1
    } else if changing > 0 || comparison.import_phase == Some(Phase::Finishing) {
        EXIT_UNFINISHED
    } else {
        0
    }))
}

/// Returns the code of each function library by name.
pub(crate) async fn libraries(server: &mut Connections) -> io::Result<BTreeMap<Vec<u8>, Vec<u8>>> {
    let listed = match server.call(0, &[b"FUNCTION", b"LIST", b"WITHCODE"]).await {
        Err(error) if is_unknown_command(&error) => return Ok(BTreeMap::new()),
        reply => into_items(reply?)?,
    };
    let entry = |library| {
        let library = into_items(library)?;
        Ok((map_field(&library, "library_name")?, map_field(&library, "library_code")?))
    };
    listed.into_iter().map(entry).collect()
}

/// A primary of the source.
struct Server {
    primary: Primary,
    side: Side,
}

impl Server {
    fn described<T>(&self, result: io::Result<T>) -> Result<T, LiveError> {
        result.map_err(|error| source_error(&self.primary.address, &error))
    }

    async fn info(&mut self, section: &str) -> Result<String, LiveError> {
        let reply = self.side.connections.call(0, &[b"INFO", section.as_bytes()]).await.and_then(into_bytes);
        Ok(String::from_utf8_lossy(&self.described(reply)?).into_owned())
    }

    /// Returns the databases that have keys.
    async fn databases(&mut self) -> Result<Vec<u64>, LiveError> {
        Ok(databases_with_keys(&self.info("keyspace").await?))
    }
}

#[derive(Clone, Copy, Default)]
struct Counts {
    compared: u64,
    different: u64,
    changing: u64,
}

/// A key that did not match when it was last read.
struct Suspect {
    source: Summary,
    target: Summary,
    stable_rechecks: usize,
}

struct Comparison<'a> {
    servers: Vec<Server>,
    target: Side,
    console: &'a Console,
    /// The mismatches in the current database.
    suspects: BTreeMap<Vec<u8>, Suspect>,
    counts: Counts,
    /// The phase of an unfinished import, when it was last read.
    import_phase: Option<Phase>,
    is_import_stalled: bool,
}

impl Comparison<'_> {
    async fn run(&mut self) -> Result<(), LiveError> {
        self.wait_for_import().await?;
        let mut databases: BTreeSet<u64> = (0..u64::from(DATABASES)).collect();
        for server in &mut self.servers {
            databases.extend(server.databases().await?);
        }
        for database in databases {
            for index in 0..self.servers.len() {
                self.scan_source(index, database).await?;
            }
            if database < u64::from(DATABASES) {
                self.scan_target(database).await?;
            }
            self.recheck(database).await?;
        }
        self.compare_libraries().await
    }

    async fn scan_source(&mut self, index: usize, database: u64) -> Result<(), LiveError> {
        let mut cursor = first_cursor();
        if !self.servers[index].databases().await?.contains(&database) {
            return Ok(());
        }
        loop {
            let server = &mut self.servers[index];
            let page = server.side.connections.scan(database, &mut cursor).await;
            let Some(keys) = server.described(page)? else { return Ok(()) };
            if !keys.iter().all(|key| server.primary.slots.has_key(key)) {
                return server.described(Err(stray_keys_error()));
            }
            self.compare(database, keys).await?;
        }
    }

    async fn scan_target(&mut self, database: u64) -> Result<(), LiveError> {
        let mut cursor = first_cursor();
        while let Some(keys) = self.target.connections.scan(database, &mut cursor).await? {
            let mut extra: BTreeSet<&[u8]> = keys.iter().map(Vec::as_slice).collect();
            extra.retain(|key| (database != 0 || *key != CHECKPOINT_KEY) && !self.suspects.contains_key(*key));
            for server in &mut self.servers {
                let own: Vec<&[u8]> = extra.iter().copied().filter(|key| server.primary.slots.has_key(key)).collect();
                let requests: Vec<_> = own.iter().map(|key| encode_request(&[b"EXISTS", key])).collect();
                let replies = or_no_database(server.side.connections.query(database, &requests).await);
                for (key, reply) in own.into_iter().zip(server.described(replies)?) {
                    if server.described(into_integer(reply))? == 1 {
                        extra.remove(key);
                    }
                }
            }
            self.compare(database, extra.into_iter().map(<[u8]>::to_vec).collect()).await?;
        }
        Ok(())
    }

    async fn compare(&mut self, database: u64, keys: Vec<Vec<u8>>) -> Result<(), LiveError> {
        let found = self.read(database, &keys.iter().map(Vec::as_slice).collect::<Vec<_>>()).await?;
        self.counts.compared += keys.len() as u64;
        self.suspects
            .extend(keys.into_iter().zip(found).filter(|(_, key)| key.source.difference(&key.target).is_some()));
        self.console.status(|| format!("comparing database {database}: {} keys so far", self.counts.compared));
        if self.suspects.len() >= MAX_SUSPECTS { self.recheck(database).await } else { Ok(()) }
    }

    /// Reads keys on both sides. Annulus is first, or else a write between the two reads could make up for a lost one.
    async fn read(&mut self, database: u64, keys: &[&[u8]]) -> Result<Vec<Suspect>, LiveError> {
        let unread = || Suspect { source: Summary::default(), target: Summary::default(), stable_rechecks: 0 };
        let mut found: Vec<Suspect> = keys.iter().map(|_| unread()).collect();
        let summaries = or_no_database(self.target.summarize(database, keys).await)?;
        found.iter_mut().zip(summaries).for_each(|(place, summary)| place.target = summary);
        for server in &mut self.servers {
            let own = keys.iter().zip(&mut found).filter(|(key, _)| server.primary.slots.has_key(key));
            let (keys, places): (Vec<&[u8]>, Vec<&mut Suspect>) = own.map(|(key, place)| (*key, place)).unzip();
            let summaries = or_no_database(server.side.summarize(database, &keys).await);
            places.into_iter().zip(server.described(summaries)?).for_each(|(place, summary)| place.source = summary);
        }
        Ok(found)
    }

    /// Reads the suspects again until each matches, is a difference, or has used up its rechecks.
    async fn recheck(&mut self, database: u64) -> Result<(), LiveError> {
        for _ in 0..RECHECKS {
            if self.suspects.is_empty() {
                break;
            }
            self.wait_for_import().await?;
            let suspects = std::mem::take(&mut self.suspects);
            let found = self.read(database, &suspects.keys().map(Vec::as_slice).collect::<Vec<_>>()).await?;
            for ((key, before), mut now) in suspects.into_iter().zip(found) {
                let Some(what) = now.source.difference(&now.target) else { continue };
                if before.source.difference(&now.source).or(before.target.difference(&now.target)).is_none() {
                    now.stable_rechecks = before.stable_rechecks + 1;
                }
                if now.stable_rechecks < STABLE_RECHECKS {
                    self.suspects.insert(key, now);
                } else {
                    self.counts.different += 1;
                    self.console.event(&format!("different: {}: {what} [database {database}]", display_key(&key)));
                }
            }
        }
        for key in std::mem::take(&mut self.suspects).keys() {
            self.counts.changing += 1;
            self.console.event(&format!("changing: {} [database {database}]", display_key(key)));
        }
        Ok(())
    }

    /// If an import is running, waits until it has applied what the source has written so far.
    async fn wait_for_import(&mut self) -> Result<(), LiveError> {
        let mut wanted = Vec::new();
        for server in &mut self.servers {
            let info = server.info("replication").await?;
            wanted.push(info_field(&info, "master_repl_offset").and_then(|offset| offset.parse().ok()).unwrap_or(0));
        }
        let (mut applied, mut moved_at) = (Vec::new(), Instant::now());
        loop {
            sleep(RECHECK_DELAY).await;
            let checkpoint = Checkpoint::parse(&self.target.connections.call(0, &[b"GET", CHECKPOINT_KEY]).await?)?;
            self.target.defers_expiries = checkpoint.is_some();
            self.import_phase = checkpoint.as_ref().map(|found| found.phase);
            let Some(checkpoint) = checkpoint.filter(|found| found.phase != Phase::Finishing) else { return Ok(()) };
            if checkpoint.phase == Phase::Loading {
                return Err(LiveError::Refused("the import has not yet loaded its snapshot".to_owned()));
            }
            let offsets: Vec<u64> = checkpoint.positions.iter().map(|position| position.offset).collect();
            if self.is_import_stalled || offsets.iter().zip(&wanted).all(|(offset, wanted)| offset >= wanted) {
                return Ok(());
            }
            self.console.status(|| "waiting for the import to catch up".to_owned());
            if offsets != applied {
                (applied, moved_at) = (offsets, Instant::now());
            } else if moved_at.elapsed() >= STALL_TIMEOUT {
                self.is_import_stalled = true;
                self.console.warn("an import is unfinished and makes no progress, so recent writes are missing");
            }
        }
    }

    async fn compare_libraries(&mut self) -> Result<(), LiveError> {
        let mut expected = BTreeMap::new();
        for server in &mut self.servers {
            let found = libraries(&mut server.side.connections).await;
            expected.append(&mut server.described(found)?);
        }
        self.wait_for_import().await?;
        let found = libraries(&mut self.target.connections).await?;
        for name in expected.keys().chain(found.keys()).collect::<BTreeSet<_>>() {
            let what = match (expected.get(name), found.get(name)) {
                (Some(_), None) => "only in the source",
                (None, _) => "only in Annulus",
                (one, other) if one != other => "different code",
                _ => continue,
            };
            self.counts.different += 1;
            self.console.event(&format!("different: function library {}: {what}", display_key(name)));
        }
        Ok(())
    }
}

/// A server that lacks a database has no keys in it.
fn or_no_database<T>(result: io::Result<Vec<T>>) -> io::Result<Vec<T>> {
    match result {
        Err(error) if error.kind() == io::ErrorKind::InvalidInput && !error.to_string().contains("NOPERM") => {
            Ok(Vec::new())
        }
        result => result,
    }
}
