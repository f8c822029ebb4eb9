//! Rereads a large value from the dump: as one payload if it fits a RESTORE, otherwise as ordinary commands, one part
//! at a time.
//!
//! A part is a run of the collection's items preceded by a count, so the RESTORE decoder reads it like a small
//! collection.

use std::io;
use std::ops::RangeInclusive;
use std::sync::Arc;

use annulus_base::codec::varint_len;
use annulus_base::types::ValueKind;
use annulus_frontend::command::payload::{
    PayloadError, TYPE_MODULE, decode_part, kind_of, put_length, verify_footer, with_footer,
};
use annulus_frontend::command::rdb::defer;
use annulus_kv::replica::MAX_TXN_BYTES;
use annulus_model::collection::list::List;
use annulus_model::collection::sorted::SortedSet;
use annulus_model::collection::stream::{self, Stream};
use annulus_model::collection::{Element, Hash, Set, Unreadable, bucket_bytes};
use annulus_resp::{Protocol, Reply};

use crate::import::error::RdbError;
use crate::import::rdb::{RdbValue, has_field_ttls, has_items, is_stream, prefix_bytes, skip_element};
use crate::import::reader::{RdbReader, ReadAt};
use crate::import::stream_groups::{StreamGroups, id_text};

/// The maximum size in the file, including the type, of a collection that is sent in one RESTORE.
const RESTORE_BYTES: usize = 16 << 20;
/// Allowance for the header of a collection, which a node counts with the elements.
const HEADER_BYTES: usize = 32 << 10;
/// Allowance for the lengths and the expiry that a node counts with a field against `max-pair-bytes`.
pub(super) const FIELD_OVERHEAD_BYTES: usize = 64;
/// A part ends after this many uncompressed bytes.
const PART_BYTES: u64 = 256 << 10;
/// Elements in one command.
const COMMAND_ELEMENTS: usize = 1000;
/// The maximum size of one element or listpack, unless the limits of the node allow more.
pub(super) const PIECE_BYTES: usize = 32 << 20;

/// Commands that change a value after it is built.
pub(crate) trait LaterEdits: Send + Sync {
    /// Returns the requests of a batch as they apply to `key`, or `None` after the last batch.
    fn requests(&self, batch: usize, key: &[u8]) -> io::Result<Option<Vec<Vec<u8>>>>;
}

/// The location of a large value in the file.
pub(crate) struct LargeValue {
    start: RdbReader,
    file_bytes: u64,
    code: u8,
    version: u16,
    /// Whether the expiries of fields are [deferred](crate::import::deferred_expiry).
    defers_fields: bool,
    /// Whether it is known to have a field that is too long for RESTORE.
    has_long_field: bool,
    pub(super) edits: Option<Box<dyn LaterEdits>>,
}

/// A large value that one request carries.
pub(super) enum WholeValue {
    /// For SET, which takes more than RESTORE. A Bloom filter is sent as the string in which it is stored.
    String(Vec<u8>),
    /// For RESTORE.
    Payload(Vec<u8>),
}

/// The target node's size limits.
#[derive(Clone, Copy)]
pub(super) struct NodeLimits {
    pub(super) pair_bytes: usize,
    /// The maximum size of a string, or of a value in a hash, if that is more than `pair_bytes`.
    pub(super) string_bytes: Option<usize>,
    /// The maximum size of a collection, in a cluster with a member of an older release.
    pub(super) collection_bytes: Option<usize>,
}

impl NodeLimits {
    /// Returns the maximum size of a string, and the setting that it comes from.
    fn of_strings(self) -> (usize, &'static str) {
        self.string_bytes.map_or((self.pair_bytes, "max-pair-bytes"), |bytes| (bytes, "max-string-bytes"))
    }

    fn check_elements(self, key: &[u8], part: &PartRequests) -> Result<(), SendError> {
        let (longest, limit) = match self.string_bytes {
            Some(limit) if part.longest_value > limit => {
                let bytes = part.longest_value;
                return Err(SendError::Refused(format!("a value of {bytes} bytes exceeds max-string-bytes ({limit})")));
            }
            Some(_) => (key.len() + part.longest_name, self.pair_bytes),
            None => (key.len() + part.longest, self.pair_bytes),
        };
        if longest > limit {
            return Err(SendError::Refused(format!(
                "key and element of {longest} bytes exceed max-pair-bytes ({limit})"
            )));
        }
        Ok(())
    }

    fn check_size(self, stored_bytes: usize) -> Result<(), SendError> {
        match self.collection_bytes {
            Some(limit) if stored_bytes > limit => {
                Err(SendError::Refused(format!("it exceeds a cluster's limit for one collection ({limit})")))
            }
            _ => Ok(()),
        }
    }
}

/// The reason why a value was not sent completely.
pub(super) enum SendError {
    /// The key is refused for this reason; the import continues.
    Refused(String),
    /// The whole import fails.
    Failed(io::Error),
}

impl From<RdbError> for SendError {
    fn from(error: RdbError) -> SendError {
        SendError::Failed(io::Error::other(format!("the file {error}")))
    }
}

impl From<Unreadable> for SendError {
    fn from(_: Unreadable) -> SendError {
        SendError::Refused("its value is damaged".to_owned())
    }
}

/// The requests sent before and after the parts of a collection.
pub(super) struct SendPlan {
    /// The request before the first part, which removes the old value.
    pub(super) first: Vec<u8>,
    /// Requests after the last part.
    pub(super) after: Vec<Vec<u8>>,
    /// The request that sets the TTL, which comes last.
    pub(super) expire: Option<Vec<u8>>,
    /// The command that counts the elements, and the range of acceptable results, since fields can expire meanwhile.
    pub(super) count: (&'static str, RangeInclusive<i64>),
}

impl LargeValue {
    pub(super) fn new(start: RdbReader, file_bytes: u64, code: u8, version: u16) -> LargeValue {
        LargeValue { start, file_bytes, code, version, defers_fields: false, has_long_field: false, edits: None }
    }

    /// `source` has `size` bytes, of which the first is the type `code`.
    pub(crate) fn of_source(source: Arc<dyn ReadAt>, size: u64, code: u8, version: u16) -> LargeValue {
        LargeValue::new(RdbReader::new(source, size, 1), size - 1, code, version)
    }

    /// With edits, even a string or a small collection is built in parts.
    pub(crate) fn with_edits(self, edits: Box<dyn LaterEdits>) -> LargeValue {
        LargeValue { edits: Some(edits), ..self }
    }

    /// Returns `hash` for sending in parts, if it would go in one RESTORE but has a field that is too long for that.
    /// Damage is left to be found when the value is sent.
    pub(super) fn with_long_field(hash: &RdbValue, key: &[u8], limits: NodeLimits) -> Option<LargeValue> {
        let hash = match hash {
            RdbValue::Payload(payload) => {
                let (body, version) = verify_footer(payload)?;
                let (code, size) = (*body.first()?, body.len() as u64);
                LargeValue::new(RdbReader::new(Arc::new(body.to_vec()), size, 1), size - 1, code, version)
            }
            RdbValue::Large(large) if !large.needs_parts() => {
                LargeValue::new(large.start.at(large.start.offset()), large.file_bytes, large.code, large.version)
            }
            RdbValue::Large(_) | RdbValue::Refused(_) => return None,
        };
        let mut parts = hash.parts(key, limits).ok()?;
        let has_long_field = std::iter::from_fn(|| parts.next().ok().flatten())
            .any(|part| key.len() + part.longest + FIELD_OVERHEAD_BYTES > limits.pair_bytes);
        has_long_field.then_some(LargeValue { has_long_field, ..hash })
    }

    fn needs_parts(&self) -> bool {
        self.file_bytes >= RESTORE_BYTES as u64 || self.defers_fields || self.has_long_field || self.edits.is_some()
    }

    /// Defers the expiries of a hash's fields, and returns whether it has any.
    pub(super) fn defer_fields(&mut self) -> bool {
        self.defers_fields = has_field_ttls(self.code);
        self.defers_fields
    }

    /// Whether it is a string, a JSON document or a Bloom filter, which are never sent in parts.
    pub(super) fn is_whole(&self) -> bool {
        matches!(self.code, 0 | TYPE_MODULE)
    }

    pub(super) fn is_hash(&self) -> bool {
        kind_of(&[self.code]) == ValueKind::Hash
    }

    /// Reads a value that [is whole](LargeValue::is_whole).
    pub(super) fn whole(&self, limits: NodeLimits) -> Result<WholeValue, SendError> {
        let (limit, setting) = limits.of_strings();
        let too_large = |what| SendError::Refused(format!("the {what} exceeds {setting} ({limit})"));
        let mut bytes = self.start.at(self.start.offset());
        if self.code != TYPE_MODULE {
            return bytes.read_string(limit as u64)?.map(WholeValue::String).ok_or_else(|| too_large("string"));
        }
        bytes.start_capture(&[self.code], limit + HEADER_BYTES);
        bytes.skip(self.file_bytes)?;
        let body = bytes.captured().ok_or_else(|| too_large("value"))?;
        if kind_of(&body) == ValueKind::Json {
            let pair_bytes = limits.pair_bytes;
            if body.len() > pair_bytes + HEADER_BYTES {
                return Err(SendError::Refused(format!("the document exceeds max-pair-bytes ({pair_bytes})")));
            }
            return Ok(WholeValue::Payload(with_footer(body, self.version)));
        }
        match decode_part(&body, self.version, limit) {
            Ok((_, string)) => Ok(WholeValue::String(string.into_owned())),
            Err(PayloadError::TooLarge { .. }) => Err(too_large("filter")),
            Err(_) => Err(Unreadable.into()),
        }
    }

    /// Returns the payload of a collection, or `None` if it is too large for one RESTORE or has to be rewritten.
    pub(super) fn single_payload(&self) -> Result<Option<Vec<u8>>, SendError> {
        if self.needs_parts() {
            return Ok(None);
        }
        let mut bytes = self.start.at(self.start.offset());
        bytes.start_capture(&[self.code], RESTORE_BYTES);
        bytes.skip(self.file_bytes)?;
        Ok(bytes.captured().map(|body| with_footer(body, self.version)))
    }

    /// Starts reading a collection from its first element.
    pub(super) fn parts<'a>(&'a self, key: &'a [u8], limits: NodeLimits) -> Result<PartReader<'a>, SendError> {
        let mut bytes = self.start.at(self.start.offset());
        bytes.start_capture(&[self.code], usize::MAX);
        bytes.skip(prefix_bytes(self.code))?;
        let head = bytes.captured().unwrap_or_default();
        let left = if has_items(self.code) { bytes.read_length()? } else { u64::from(!self.is_whole()) };
        let limit = PIECE_BYTES.max(limits.pair_bytes + limits.of_strings().0);
        Ok(PartReader { value: self, key, bytes, head, left, limit })
    }

    /// Reads the whole collection once, so that a corrupt or oversized one is refused before the old value is deleted.
    pub(super) fn check(&self, key: &[u8], limits: NodeLimits) -> Result<SendPlan, SendError> {
        if self.is_whole() {
            let first = match self.whole(limits)? {
                WholeValue::String(string) => encode_request(&[b"SET", key, &string]),
                WholeValue::Payload(payload) => encode_request(&[b"RESTORE", key, b"0", &payload, b"REPLACE"]),
            };
            return Ok(SendPlan { first, after: Vec::new(), expire: None, count: ("EXISTS", 1..=1) });
        }
        let mut parts = self.parts(key, limits)?;
        let mut groups = if is_stream(self.code) { Some(self.parts(key, limits)?.groups()?) } else { None };
        let (mut counter, mut elements, mut expiring, mut total) = ("XLEN", 0, 0, HEADER_BYTES);
        while let Some(part) = parts.next()? {
            total += part.bytes;
            limits.check_elements(key, &part)?;
            limits.check_size(total)?;
            (counter, elements, expiring) = (part.counter, elements + part.elements, expiring + part.expiring);
            if let Some(groups) = &mut groups {
                part.ids.into_iter().for_each(|id| groups.mark_found(id));
            }
        }
        let count = (counter, elements - expiring..=elements);
        let mut plan = SendPlan { first: encode_request(&[b"DEL", key]), after: Vec::new(), expire: None, count };
        if let Some(groups) = groups {
            let restored = groups.add_to(key, &mut plan)?;
            // XADD has the lower limit, and precedes the pending entries that are claimed.
            limits.check_size(total + restored)?;
            // A server with a limit lets consumer groups exceed it by half.
            limits.check_size((total + groups.stored_bytes()?) / 3 * 2)?;
        }
        Ok(plan)
    }
}

/// Reads a collection one part at a time.
pub(super) struct PartReader<'a> {
    value: &'a LargeValue,
    key: &'a [u8],
    bytes: RdbReader,
    /// The type byte and any other bytes before the count.
    head: Vec<u8>,
    /// Items that are still to be read.
    left: u64,
    limit: usize,
}

impl PartReader<'_> {
    /// Returns the requests for the next part, if there is one.
    pub(super) fn next(&mut self) -> Result<Option<PartRequests>, SendError> {
        if self.left == 0 {
            return Ok(None);
        }
        let (LargeValue { code, version, .. }, bytes, limit) = (self.value, &mut self.bytes, self.limit);
        let (start, mut count, mut part) = (bytes.uncompressed_offset(), 0, self.head.clone());
        bytes.start_capture(&[], limit);
        while count < self.left && bytes.uncompressed_offset() - start < PART_BYTES {
            if has_items(*code) {
                skip_element(bytes, *code, *version)?
            } else {
                bytes.skip_string()?
            }
            count += 1;
        }
        self.left -= count;
        let too_large = |limit| SendError::Refused(format!("an element or listpack exceeds the read limit ({limit})"));
        if has_items(*code) {
            put_length(count, &mut part);
        }
        part.append(&mut bytes.captured().ok_or_else(|| too_large(limit))?);
        match decode_part(&part, *version, MAX_TXN_BYTES.max(limit)) {
            Ok((kind, value)) => Ok(Some(PartRequests::new(self.key, kind, &value, self.value.defers_fields)?)),
            Err(PayloadError::TooLarge { .. }) => Err(too_large(MAX_TXN_BYTES.max(limit))),
            Err(_) => Err(Unreadable.into()),
        }
    }

    /// Skips the nodes of a stream and reads what follows them.
    fn groups(mut self) -> Result<StreamGroups, SendError> {
        let (code, version) = (self.value.code, self.value.version);
        (0..self.left).try_for_each(|_| skip_element(&mut self.bytes, code, version))?;
        StreamGroups::read(&mut self.bytes, code, version)
    }
}

/// The requests that add one part to a collection.
#[derive(Default)]
pub(super) struct PartRequests {
    pub(super) requests: Vec<Vec<u8>>,
    /// The command that returns the size of such a collection.
    counter: &'static str,
    elements: i64,
    /// Fields with a TTL.
    expiring: i64,
    /// Ids of stream entries.
    ids: Vec<stream::StreamId>,
    /// The size that a node counts for the part against a cluster's limit.
    bytes: usize,
    /// Bytes of the longest element.
    longest: usize,
    /// The same without the values of a hash.
    longest_name: usize,
    longest_value: usize,
}

impl PartRequests {
    fn new(key: &[u8], kind: ValueKind, value: &[u8], defers_fields: bool) -> Result<PartRequests, Unreadable> {
        let mut commands = PartRequests { bytes: value.len(), ..PartRequests::default() };
        let (mut words, mut scores) = (Vec::new(), Vec::new());
        let (name, width, counter) = match kind {
            ValueKind::String | ValueKind::ChunkedString | ValueKind::Json => return Err(Unreadable),
            ValueKind::Stream => return commands.with_entries(key, value),
            ValueKind::List => {
                for element in List::read(value)?.elements() {
                    words.push(commands.count(element?));
                }
                ("RPUSH", 1, "LLEN")
            }
            ValueKind::Set => {
                for element in Set::decode_or_empty(Some(value))?.elements() {
                    words.push(commands.count(element?.name));
                }
                ("SADD", 1, "SCARD")
            }
            ValueKind::Hash => {
                for element in Hash::decode_or_empty(Some(value))?.elements() {
                    let Element { name, value, expiry, .. } = element?;
                    commands.add(name.len(), value.len());
                    commands.expiring += i64::from(expiry.is_some());
                    match expiry.map(|at| if defers_fields { defer(at as i64) } else { at as i64 }) {
                        Some(at) => commands.requests.push(expiring_field_request(key, (name, value), at)),
                        None => words.extend([name, value]),
                    }
                }
                ("HSET", 2, "HLEN")
            }
            ValueKind::SortedSet => {
                for element in SortedSet::read(value)?.elements() {
                    let element = element?;
                    scores.push((format!("{:e}", element.score), commands.count(element.member)));
                }
                words.extend(scores.iter().flat_map(|(score, member)| [score.as_bytes(), *member]));
                // A bucket stores a member's length, the member, and eight bytes for the score.
                commands.bytes =
                    scores.iter().map(|(_, member)| varint_len(member.len() as u64) + member.len() + 8).sum();
                ("ZADD", 2, "ZCARD")
            }
        };
        if kind != ValueKind::List {
            commands.bytes += bucket_bytes(commands.bytes, commands.elements as usize, commands.expiring as usize);
        }
        for arguments in words.chunks(COMMAND_ELEMENTS * width) {
            commands.requests.push(encode_request(&[&[name.as_bytes(), key][..], arguments].concat()));
        }
        Ok(PartRequests { counter, ..commands })
    }

    fn with_entries(mut self, key: &[u8], entries: &[u8]) -> Result<PartRequests, Unreadable> {
        for entry in stream::entries(entries) {
            let entry = entry?;
            let id = id_text(entry.id);
            self.ids.push(entry.id);
            let mut words = vec![&b"XADD"[..], key, id.as_bytes()];
            for word in entry.fields_and_values() {
                words.push(word);
            }
            self.add(entry.fields_and_values().map(|word| varint_len(word.len() as u64) + word.len()).sum(), 0);
            self.requests.push(encode_request(&words));
        }
        let bytes = stream::stored_bytes(&Stream { entries, ..Stream::default() })?;
        Ok(PartRequests { counter: "XLEN", bytes, ..self })
    }

    fn count<'a>(&mut self, element: &'a [u8]) -> &'a [u8] {
        self.add(element.len(), 0);
        element
    }

    fn add(&mut self, name_bytes: usize, value_bytes: usize) {
        self.elements += 1;
        self.longest = self.longest.max(name_bytes + value_bytes);
        self.longest_name = self.longest_name.max(name_bytes);
        self.longest_value = self.longest_value.max(value_bytes);
    }
}

fn expiring_field_request(key: &[u8], (name, value): (&[u8], &[u8]), at: i64) -> Vec<u8> {
    encode_request(&[b"HSETEX", key, b"PXAT", at.to_string().as_bytes(), b"FIELDS", b"1", name, value])
}

/// Encodes a command in RESP.
pub(crate) fn encode_request(words: &[&[u8]]) -> Vec<u8> {
    // With room for the framing, so that the buffer need not grow.
    let mut out = Vec::with_capacity(words.iter().map(|word| word.len() + 16).sum::<usize>() + 64);
    let mut request = Reply::new(&mut out, Protocol::Resp2);
    request.array(words.len());
    words.iter().for_each(|word| request.bulk(word));
    out
}
