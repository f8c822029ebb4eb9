//! The reply to SYNC: an RDB file of unknown length, which is made page by page as fast as the client reads.
//!
//! ```text
//! $EOF:mark CR LF | file | mark          the mark has 40 random characters
//! ```
//!
//! The version of the file is sent before any key is read. It is that of Redis 7.0, so that every server loads a file
//! without field TTLs. A hash that has one gets the type of Redis 7.4, which that release reads in a file of any version.
//!
//! Invariant: only a complete file is followed by its checksum and the mark.
//! Invariant: dropping the stream releases its snapshot.

use std::collections::VecDeque;
use std::io;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;

use annulus_base::types::{SLOTS, Slot};
use annulus_kv::coordinator::BackupToken;
use annulus_kv::replica::{Failure, Replica};
use annulus_kv::services::{BackupItem, BackupPage, BackupReadOptions, Backups};
use annulus_model::causality::ClockSlew;
use tokio::time::{Instant, sleep};

use crate::command::backup::encode_value;
use crate::command::context::Services;
use crate::command::keys::dump::pieces::encode_piece;
use crate::command::rdb::field_ttls::{FieldTtls, HashConverter, REDIS_HASH};
use crate::command::rdb::pieces::{PagePart, PageSequence, Piece};
use crate::command::rdb::unfinished_import::{checkpoint_slot, shows_import};
use crate::command::rdb::writer::{Exported, RdbOutput, RdbWriter, Savepoint, WriteError};
use crate::session::RdbContents;

/// How long a page is retried while too few replicas answer.
const RETRY_TIME: Duration = Duration::from_secs(120);
const RETRY_DELAY: Duration = Duration::from_millis(200);

/// An RDB file that is being sent.
pub(crate) struct RdbStream {
    source: Source,
    encoder: Box<Encoder>,
    failing_since: Option<Instant>,
}

struct Source {
    backups: Arc<Backups>,
    replica: Arc<Replica>,
    /// `None` if the file has no keys.
    token: Option<BackupToken>,
}

impl Drop for Source {
    fn drop(&mut self) {
        if let Some(token) = &self.token {
            self.backups.end_without_waiting(token);
        }
    }
}

impl RdbStream {
    /// Takes a snapshot, unless the file is to have no keys.
    pub(crate) async fn start(services: &Services, contents: RdbContents) -> Result<RdbStream, Failure> {
        let backups = &services.backups;
        let snapshot = if contents == RdbContents::All { Some(backups.start().await?) } else { None };
        let now_ms = snapshot.as_ref().map_or(0, |snapshot| snapshot.wall_ms);
        let token = snapshot.map(|snapshot| snapshot.token);
        let source =
            Source { backups: Arc::clone(backups), replica: Arc::clone(services.coordinator.replica()), token };
        let random = || services.coordinator.replica().next_random();
        let mark = format!("{:016x}{:016x}{:08x}", random(), random(), random() as u32);
        let catalog = services.libraries.catalog();
        let begin = move || {
            let mut encoder = Box::new(Encoder::new(mark, now_ms));
            if contents != RdbContents::Nothing {
                catalog.libraries.values().for_each(|library| encoder.writer.add_library(library.source.text()));
            }
            Ok(encoder)
        };
        let encoder = backups.in_background(begin).await?;
        Ok(RdbStream { source, encoder, failing_since: None })
    }

    /// Returns the next bytes of the reply, which may be none, and the rest of the stream if there is any.
    pub(crate) async fn next_page(mut self) -> Result<(Vec<u8>, Option<RdbStream>), Failure> {
        let read = self.read().await;
        if matches!(read, Err(Failure::Unavailable(_)))
            && self.failing_since.get_or_insert_with(Instant::now).elapsed() < RETRY_TIME
        {
            sleep(RETRY_DELAY).await;
            return Ok((Vec::new(), Some(self)));
        }
        let RdbStream { source, mut encoder, .. } = self;
        let backups = &source.backups;
        let Some(page) = read? else {
            let keys_with_siblings = encoder.keys_with_siblings;
            let finish = move || encoder.finish().map_err(|error| failure(error.into()));
            let (bytes, Exported { keys, libraries, highest_database, .. }) = backups.in_background(finish).await?;
            tracing::info!(keys, libraries, highest_database, keys_with_siblings, "finished an RDB file for SYNC");
            return Ok((bytes, None));
        };
        let slew = source.replica.clock().now().slew;
        let encode = move || {
            let parts = into_parts(page.items, slew)?;
            let bytes =
                encoder.accept(page.next.unwrap_or_default(), parts, page.keys_with_siblings).map_err(failure)?;
            Ok((bytes, encoder))
        };
        let (bytes, mut encoder) = backups.in_background(encode).await?;
        if !encoder.is_seeking_import
            && let (Some(token), Some(end)) = (&source.token, encoder.pages.next_release())
        {
            backups.release(token, Slot(0)..=Slot(end - 1)).await?;
        }
        Ok((bytes, Some(RdbStream { source, encoder, failing_since: None })))
    }

    /// Returns the page that the encoder needs next, if any.
    async fn read(&self) -> Result<Option<BackupPage>, Failure> {
        let (Some(token), Some((slots, cursor))) = (&self.source.token, self.encoder.next_read()) else {
            return Ok(None);
        };
        let options = BackupReadOptions::default();
        Box::pin(self.source.backups.read(token, slots, cursor, options, encode_piece)).await.map(Some)
    }
}

fn failure(error: WriteError) -> Failure {
    Failure::Refused(error.to_string().into())
}

fn into_parts(items: Vec<BackupItem>, slew: ClockSlew) -> Result<Vec<PagePart>, Failure> {
    let (mut parts, mut buffer) = (Vec::with_capacity(items.len()), Vec::new());
    for BackupItem { position, database, key, expiry, value, .. } in items {
        let (offset, is_last, bytes) = encode_value(&value, slew, &mut buffer)?;
        parts.push(PagePart::Piece(Piece {
            position: position.to_vec(),
            database: u64::from(database.0),
            key,
            expiry: expiry.unwrap_or(0).min(i64::MAX as u64),
            offset,
            is_last,
            bytes: bytes.to_vec(),
        }));
    }
    Ok(parts)
}

/// Turns pages into the bytes of the reply. It does no IO.
struct Encoder {
    writer: RdbWriter<SentBytes>,
    /// When the snapshot was taken.
    now_ms: u64,
    /// Whether `pages` are still those that show whether an import is unfinished.
    is_seeking_import: bool,
    pages: PageSequence,
    /// The pieces that wait for `look_ahead`.
    pending: VecDeque<Piece>,
    look_ahead: Option<LookAhead>,
    keys_with_siblings: usize,
}

/// Reads a large hash ahead, up to its first live field with a TTL. Such a hash may keep the type of Redis 7.4 after its last TTL
/// is removed or has passed, and older servers would then refuse the file for nothing.
struct LookAhead {
    pages: PageSequence,
    hash: HashConverter,
}

impl Encoder {
    fn new(mark: String, now_ms: u64) -> Encoder {
        let output = SentBytes { page: format!("$EOF:{mark}\r\n").into_bytes(), mark, sent: Savepoint::empty() };
        Encoder {
            writer: RdbWriter::new(output, None),
            now_ms,
            is_seeking_import: true,
            pages: PageSequence::new(false),
            pending: VecDeque::new(),
            look_ahead: None,
            keys_with_siblings: 0,
        }
    }

    /// Returns the slots and the cursor of the next page, or `None` if all keys are written.
    fn next_read(&self) -> Option<(RangeInclusive<Slot>, &[u8])> {
        let slots =
            if self.is_seeking_import { checkpoint_slot()..=checkpoint_slot() } else { Slot(0)..=Slot(SLOTS - 1) };
        Some((slots, self.look_ahead.as_ref().map_or(&self.pages, |ahead| &ahead.pages).cursor()?))
    }

    /// Takes that page, and returns the next bytes of the reply.
    fn accept(&mut self, next_cursor: Vec<u8>, parts: Vec<PagePart>, siblings: usize) -> Result<Vec<u8>, WriteError> {
        let pages = self.look_ahead.as_mut().map_or(&mut self.pages, |ahead| &mut ahead.pages);
        let pieces = PagePart::into_pieces(pages.accept(next_cursor, parts)?)?;
        if self.is_seeking_import {
            let has_import = shows_import(&pieces);
            if has_import.is_some() || self.pages.cursor().is_none() {
                (self.is_seeking_import, self.pages) = (false, PageSequence::new(has_import == Some(true)));
            }
            return Ok(Vec::new());
        }
        if let Some(ahead) = &mut self.look_ahead {
            let Some(form) = find_form(&mut ahead.hash, &pieces, self.now_ms) else { return Ok(Vec::new()) };
            self.look_ahead = None;
            self.write_pending(Some(form))?;
        } else {
            self.keys_with_siblings += siblings;
            self.pending.extend(pieces);
            self.write_pending(None)?;
        }
        Ok(std::mem::take(&mut self.writer.flushed_output()?.page))
    }

    /// Writes the pending pieces, up to a hash that must be read ahead. `known` is the result of that for the first.
    fn write_pending(&mut self, mut known: Option<Form>) -> Result<(), WriteError> {
        while let Some(piece) = self.pending.front() {
            if piece.offset == 0 {
                let mut hash = HashConverter::for_finding_ttls(self.now_ms);
                let Some(form) = known.take().or_else(|| find_form(&mut hash, &self.pending, self.now_ms)) else {
                    self.look_ahead = Some(LookAhead { pages: self.pages.clone(), hash });
                    return Ok(());
                };
                match form {
                    Form::WithTtls => self.writer.set_field_ttls(Some(FieldTtls::Redis), None),
                    Form::Plain { live_fields } => self.writer.set_field_ttls(None, live_fields),
                }
            }
            self.writer.push(piece, self.now_ms)?;
            self.pending.pop_front();
        }
        Ok(())
    }

    /// Returns the last bytes of the reply, and the summary of the file.
    fn finish(&mut self) -> io::Result<(Vec<u8>, Exported)> {
        let exported = self.writer.finish()?;
        Ok((std::mem::take(&mut self.writer.flushed_output()?.page), exported))
    }
}

/// How a value is written.
#[derive(Clone, Copy)]
enum Form {
    /// As it is, including expired fields, because it is a hash in which a live field has a TTL.
    WithTtls,
    /// With a type that every server reads. If expired fields are left out, the number of the others is given.
    Plain { live_fields: Option<u64> },
}

/// Returns the form of the value of the first of `pieces`, or `None` if later pieces decide that.
fn find_form<'a>(hash: &mut HashConverter, pieces: impl IntoIterator<Item = &'a Piece>, now_ms: u64) -> Option<Form> {
    for piece in pieces {
        let mut bytes = piece.bytes.as_slice();
        if piece.offset == 0 {
            let Some(fields) = bytes.strip_prefix(&[REDIS_HASH]) else {
                return Some(Form::Plain { live_fields: None });
            };
            *hash = HashConverter::for_finding_ttls(now_ms);
            bytes = fields;
        }
        hash.push(bytes, &mut Vec::new());
        if hash.has_live_ttl() {
            return Some(Form::WithTtls);
        }
        if piece.is_last {
            return Some(Form::Plain { live_fields: hash.corrected_count() });
        }
    }
    None
}

/// An output that cannot take bytes back. A large value that starts again from another replica has the same encoding, so the
/// bytes that were sent are only compared, by their checksum.
struct SentBytes {
    mark: String,
    /// The bytes that have not been handed to the connection yet.
    page: Vec<u8>,
    /// The file up to the end of `page`.
    sent: Savepoint,
}

impl SentBytes {
    fn check(&self, written: &Savepoint) -> io::Result<()> {
        if written.has_same_bytes(&self.sent) {
            return Ok(());
        }
        Err(io::Error::other("a replica has failed in the middle of a large value, and the next one has another value"))
    }
}

impl RdbOutput for SentBytes {
    fn append(&mut self, written: &mut Savepoint, bytes: &[u8]) -> io::Result<()> {
        let repeated_bytes = self.sent.length.saturating_sub(written.length).min(bytes.len() as u64);
        let (repeated, fresh) = bytes.split_at(repeated_bytes as usize);
        written.advance(repeated);
        if !fresh.is_empty() {
            self.check(written)?;
            written.advance(fresh);
            self.page.extend_from_slice(fresh);
            self.sent = written.clone();
        }
        Ok(())
    }

    fn roll_back(&mut self, _: &Savepoint) -> io::Result<()> {
        Ok(())
    }

    fn overwrite(&mut self, _: &Savepoint, _: u64, _: &[u8]) -> io::Result<Savepoint> {
        Err(io::Error::other("bytes that were sent cannot be replaced"))
    }

    fn publish(&mut self, written: &Savepoint) -> io::Result<()> {
        self.check(written)?;
        self.page.extend_from_slice(self.mark.as_bytes());
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use annulus_base::codec::crc64_redis;

    use super::Encoder;
    use crate::command::rdb::{PagePart, Piece, WriteError};

    /// Returns the reply for a snapshot with the single key `k`, and the number of pages read. Each page is one piece with its offset.
    /// The time of the snapshot is 5.
    fn encode(pages: &[(u64, &str)]) -> Result<(Vec<u8>, usize), WriteError> {
        let mut encoder = Encoder::new("mark".to_owned(), 5);
        let (mut reply, mut reads) = (encoder.accept(Vec::new(), Vec::new(), 0)?, 0);
        while let Some(index) = encoder.next_read().map(|(_, cursor)| cursor.first().copied().unwrap_or(0)) {
            let ((offset, bytes), is_last) = (pages[usize::from(index)], usize::from(index) + 1 == pages.len());
            let (key, bytes) = (b"k".to_vec(), bytes.as_bytes().to_vec());
            let piece = Piece { position: vec![1], database: 0, key, expiry: 0, offset, is_last, bytes };
            let next_cursor = if is_last { Vec::new() } else { vec![index + 1] };
            reply.extend(encoder.accept(next_cursor, vec![PagePart::Piece(piece)], 0)?);
            reads += 1;
        }
        reply.extend(encoder.finish()?.0);
        Ok((reply, reads))
    }

    fn reply_with(entry: &[u8]) -> Vec<u8> {
        let file = [&b"REDIS0010\xfe\0"[..], entry, &b"\xff"[..]].concat();
        [&b"$EOF:mark\r\n"[..], &file[..], &crc64_redis(&file).to_le_bytes()[..], &b"mark"[..]].concat()
    }

    #[test]
    fn value_that_starts_again_is_sent_once_if_it_is_the_same() {
        let (reply, _) = encode(&[(0, "\0\x04ab"), (4, "c"), (0, "\0\x04a"), (3, "bcd")]).unwrap();
        assert_eq!(reply, reply_with(b"\0\x01k\x04abcd"));
        assert!(encode(&[(0, "\0\x04ab"), (0, "\0\x04xbcd")]).is_err());
        assert!(encode(&[(0, "\0\x3fabcdefghijklmnop"), (0, "\0\x01a")]).is_err());
    }

    #[test]
    fn large_hash_has_the_newer_type_only_if_a_field_has_a_ttl() {
        let (start, last) = ("\x18\x01\0\0\0\0\0\0\0\x03\0\x01a\x01x", "\0\x01c\x01z");
        let plain = reply_with(b"\x04\x01k\x81\0\0\0\0\0\0\0\x03\x01a\x01x\x01b\x01y\x01c\x01z");
        assert_eq!(encode(&[(0, start), (15, "\0\x01b\x01y"), (20, last)]).unwrap(), (plain, 5));
        let newer = reply_with(b"\x18\x01k\x01\0\0\0\0\0\0\0\x03\0\x01a\x01x\x07\x01b\x01y\0\x01c\x01z");
        assert_eq!(encode(&[(0, start), (15, "\x07\x01b\x01y"), (20, last)]).unwrap(), (newer, 4));
    }

    #[test]
    fn expired_fields_do_not_need_the_newer_type() {
        let (start, expired) = ("\x18\x01\0\0\0\0\0\0\0\x02\x03\x01a\x01x", "\x05\x01b\x01y");
        let plain = reply_with(b"\x04\x01k\x81\0\0\0\0\0\0\0\x01\x01b\x01y");
        for (last, expected) in [("\0\x01b\x01y", plain), (expired, reply_with(b""))] {
            assert_eq!(encode(&[(0, start), (15, last)]).unwrap().0, expected);
            assert_eq!(encode(&[(0, [start, last].concat().as_str())]).unwrap().0, expected);
        }
    }
}
