//! Copies a source that accepts no replicas, with SCAN and DUMP.
//!
//! Such a copy misses writes that are made meanwhile, so it succeeds only if a comparison then finds both sides equal.
//! No stream follows it, so expiries are not deferred.

use std::collections::VecDeque;
use std::io;
use std::process::ExitCode;

use annulus_base::types::DATABASES;
use annulus_env::Clock as _;
use annulus_env::os::OsClock;
use redis_protocol::resp2::types::OwnedFrame;

use crate::Access;
use crate::client::ErrorReply;
use crate::import::connections::{Connections, Cursor, first_cursor, into_bytes, into_integer, is_unknown_command};
use crate::import::error::LiveError;
use crate::import::large::encode_request;
use crate::import::live::Session;
use crate::import::live::checkpoint::Requests;
use crate::import::rdb::{RdbItem, RdbParser};
use crate::import::resharding::stray_keys_error;
use crate::import::source::{Primary, Source, databases_with_keys, info_field, source_error};
use crate::import::verify::{libraries, verify};
use crate::import::{Imported, KeySender, display_key};

/// The size of the values that are requested at once. Both the source and this process hold them in memory.
const BATCH_BYTES: u64 = 8 << 20;
/// The size assumed for a value if the source refuses MEMORY USAGE.
const ASSUMED_VALUE_BYTES: u64 = BATCH_BYTES / 32;

impl Session<'_> {
    /// Copies all keys and function libraries once, and compares both sides.
    pub(super) async fn copy_by_scan(&mut self, source: &Source, why: &str) -> Result<ExitCode, LiveError> {
        self.tasks.shutdown().await;
        self.shards.clear();
        self.console.warn(&format!(
            "{why}, so the import copies with SCAN and DUMP. Writes to the source must stop: it cannot follow them"
        ));
        let primaries = source.primaries().await?;
        // Nothing is flushed for a source that cannot be read this way either.
        for primary in &primaries {
            let probe = async { KeyScanner::open(primary, &source.access).await?.next().await };
            probe.await.map_err(|error| scan_error(primary, &error))?;
        }
        self.check_loading()?;
        let mut sender = self.start_loading().await?;
        let mut imported = Imported::default();
        for primary in &primaries {
            self.copy_primary(primary, &source.access, &mut sender, &mut imported).await?;
        }
        imported.refused = sender.finish().await?;
        self.console.event(imported.text().trim_end());
        loop {
            self.target.begin_as_owner().await?;
            if self.target.try_commit(&Requests::default(), None).await? || self.target.begin().await?.is_none() {
                break;
            }
        }
        self.is_loading = false;
        self.compare_cluster_mode(primaries.first().map(|primary| &primary.slots)).await;
        self.compare_copy(source, imported.is_whole()).await
    }

    async fn copy_primary(
        &mut self,
        primary: &Primary,
        access: &Access,
        sender: &mut KeySender,
        imported: &mut Imported,
    ) -> Result<(), LiveError> {
        let failed = |error: io::Error| scan_error(primary, &error);
        self.console.event(&format!("copying the keys of {}", primary.address));
        let mut scanner = KeyScanner::open(primary, access).await.map_err(failed)?;
        for code in std::mem::take(&mut scanner.libraries) {
            self.load_item(RdbItem::Library(code), sender, imported).await?;
        }
        while let Some(items) = scanner.next().await.map_err(failed)? {
            for item in items {
                self.load_item(item, sender, imported).await?;
            }
            self.console.status(|| format!("copying the keys of {}: {} so far", primary.address, imported.keys));
        }
        Ok(())
    }

    async fn compare_copy(&self, source: &Source, is_whole: bool) -> Result<ExitCode, LiveError> {
        self.console.event("comparing both sides, to find writes that the copy has missed");
        let comparison = Box::pin(verify(source, self.node.duplicate(), &self.console));
        let why = match self.stop.run_until_cancelled(comparison).await {
            Some(Ok(_)) if !is_whole => {
                "Annulus lacks what it has refused, and whatever else is listed as different".to_owned()
            }
            Some(Ok(code)) if code == ExitCode::SUCCESS => {
                self.console.event("both sides are equal: if writes have stopped, it is safe to switch clients now");
                return Ok(code);
            }
            Some(Ok(_)) => {
                "the copy differs from the source. Do not switch clients; stop the writes to the source, and \
                            run the command again with --allow-flush"
                    .to_owned()
            }
            Some(Err(error)) => {
                format!("the keys are copied, but not compared ({error}); use --verify before you switch")
            }
            None => "the keys are copied, but not compared; use --verify before you switch".to_owned(),
        };
        Err(LiveError::Failed(why))
    }
}

/// Reads all keys of one primary.
struct KeyScanner<'a> {
    primary: &'a Primary,
    server: Connections,
    /// The code of its function libraries.
    libraries: Vec<Vec<u8>>,
    /// Whether it has PEXPIRETIME, as Redis does since 7.0.
    has_absolute_ttls: bool,
    /// The databases that remain. The last one is being scanned.
    databases: Vec<u64>,
    cursor: Cursor,
    /// Keys that are listed but not yet read, with the approximate sizes of their values.
    listed: VecDeque<(Vec<u8>, u64)>,
}

impl<'a> KeyScanner<'a> {
    async fn open(primary: &'a Primary, access: &Access) -> io::Result<KeyScanner<'a>> {
        let mut server = Connections::open(&primary.address, access).await?;
        let info = String::from_utf8_lossy(&into_bytes(server.call(0, &[b"INFO"]).await?)?).into_owned();
        if info_field(&info, "role") == Some("slave") {
            return Err(io::Error::other("it is a replica and may lack writes; name its primary in --from"));
        }
        let databases = databases_with_keys(&info);
        if let Some(number) = databases.iter().find(|number| **number >= u64::from(DATABASES)) {
            let why = format!("it has keys in database {number}, but Annulus has only {DATABASES} databases");
            return Err(io::Error::other(why));
        }
        let libraries = libraries(&mut server).await?.into_values().collect();
        let has_absolute_ttls = !server.call(0, &[b"PEXPIRETIME"]).await.is_err_and(|error| is_unknown_command(&error));
        Ok(KeyScanner {
            primary,
            server,
            libraries,
            has_absolute_ttls,
            databases,
            cursor: first_cursor(),
            listed: VecDeque::new(),
        })
    }

    /// Returns a database followed by some of its keys, or `None` at the end.
    async fn next(&mut self) -> io::Result<Option<Vec<RdbItem>>> {
        while let Some(&database) = self.databases.last() {
            if !self.listed.is_empty() {
                return self.read_batch(database).await.map(Some);
            }
            let Some(keys) = self.server.scan(database, &mut self.cursor).await? else {
                self.databases.pop();
                self.cursor = first_cursor();
                continue;
            };
            if !keys.iter().all(|key| self.primary.slots.has_key(key)) {
                return Err(stray_keys_error());
            }
            let requests: Vec<_> = keys.iter().map(|key| encode_request(&[b"MEMORY", b"USAGE", key])).collect();
            let replies = self.server.query(database, &requests).await?.into_iter();
            let sizes = replies.map(|reply| into_integer(reply).map_or(ASSUMED_VALUE_BYTES, i64::unsigned_abs));
            self.listed.extend(keys.into_iter().zip(sizes));
        }
        Ok(None)
    }

    async fn read_batch(&mut self, database: u64) -> io::Result<Vec<RdbItem>> {
        let mut keys: Vec<Vec<u8>> = Vec::new();
        let mut bytes = 0;
        while bytes < BATCH_BYTES
            && let Some((key, size)) = self.listed.pop_front()
        {
            keys.push(key);
            bytes += size;
        }
        let for_each_key =
            |name: &str| -> Vec<Vec<u8>> { keys.iter().map(|key| encode_request(&[name.as_bytes(), key])).collect() };
        let payloads = self.server.query(database, &for_each_key("DUMP")).await?;
        let (name, base_ms) =
            if self.has_absolute_ttls { ("PEXPIRETIME", 0) } else { ("PTTL", OsClock::new().wall_ms()) };
        let ttls = self.server.query(database, &for_each_key(name)).await?;
        let mut items = vec![RdbItem::Database(database)];
        for ((key, payload), ttl) in keys.iter().zip(payloads).zip(ttls) {
            let ttl = into_integer(ttl)?;
            let is_gone = payload == OwnedFrame::Null || ttl == -2;
            if !is_gone {
                let expiry = (ttl >= 0).then_some(ttl.saturating_add_unsigned(base_ms));
                let item = RdbParser::parse_payload(key.clone(), expiry, into_bytes(payload)?);
                items.push(
                    item.map_err(|error| io::Error::other(format!("the DUMP of `{}` {error}", display_key(key))))?,
                );
            }
        }
        Ok(items)
    }
}

fn scan_error(primary: &Primary, error: &io::Error) -> LiveError {
    let advice = match ErrorReply::text_of(error).and_then(|why| why.split(' ').next()) {
        Some("NOPERM") => ". Grant the user `+psync +replconf`, or `~* +@read +select +function|list`",
        Some("MOVED" | "ASK") => ". The cluster has moved a slot or failed over; start over with --allow-flush",
        _ if is_unknown_command(error) => ". Export an RDB file from the source, and import that",
        _ => "",
    };
    LiveError::Failed(format!("{}{advice}", source_error(&primary.address, error)))
}
