//! Reduces keys to summaries that are equal on any server that has the same data.
//!
//! A value is read in pages, and the hashes of its elements are added up, so neither its size nor the order of a scan
//! matters. The pages of many keys share a pipeline.
//!
//! Of a consumer group, it covers what replication carries: the last delivered id, and the owner of each pending entry.

use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher, Hash};
use std::io;

use annulus_base::codec::continue_crc64_redis;
use annulus_env::Clock as _;
use annulus_env::os::OsClock;
use annulus_frontend::command::rdb::real;
use annulus_frontend::command::{FILTER_MARKER, VALKEY_FILTER_MARKER, payload};
use annulus_model::causality::ClockSlew;
use annulus_model::collection::string::MAX_STRING_BYTES;
use annulus_resp::parse_double;
use redis_protocol::resp2::types::OwnedFrame;

use crate::client::unexpected_reply;
use crate::import::connections::{
    Connections, Cursor, checked, error, into_bytes, into_integer, into_items, into_strings, is_unknown_command,
    scan_page,
};
use crate::import::deferred_expiry::field_expiries_request;
use crate::import::display_key;
use crate::import::large::encode_request;

/// Keys whose first page is read at the same time. Larger pages count as several of those.
const FIRST_PAGES: usize = 256;
const LATER_PAGE_WEIGHT: usize = 16;
const WHOLE_FILTER_WEIGHT: usize = 64;
const PAGE_ELEMENTS: usize = 100;
const FIRST_STRING_BYTES: usize = 64 << 10;
const LATER_STRING_BYTES: usize = 1 << 20;
/// The allowed difference between expiries, if one was worked out from a remaining time.
const RELATIVE_TOLERANCE_MS: i64 = 2000;
/// What TYPE says of a Bloom filter in Redis and in Valkey. In Annulus it is a string.
pub(crate) const FILTER_TYPES: [&[u8]; 2] = [FILTER_TYPE, VALKEY_FILTER_TYPE];
const FILTER_TYPE: &[u8] = b"MBbloom--";
const VALKEY_FILTER_TYPE: &[u8] = b"bloomfltr";
/// How the errors begin that show that a key has been replaced or deleted.
const REPLACED: [&str; 5] = ["WRONGTYPE ", "NOGROUP ", "ERR no such key", "ERR not found", "Existing key has wrong"];
const HYPERLOGLOG_HEADER_BYTES: usize = 16;
const HYPERLOGLOG_REGISTERS: usize = 16_384;

/// What a key holds. The default is a missing key.
#[derive(Clone, Debug, Default)]
pub(super) struct Summary {
    kind: Option<Vec<u8>>,
    expiry: Option<i64>,
    tolerance_ms: i64,
    value: u64,
    field_ttls: u64,
    groups: u64,
    /// Whether the key was replaced while it was read.
    pub(super) is_torn: bool,
}

impl Summary {
    /// Describes how `target` differs from this summary of the source.
    pub(super) fn difference(&self, target: &Summary) -> Option<String> {
        let tolerance = self.tolerance_ms.max(target.tolerance_ms);
        let is_same_expiry = match (self.expiry, target.expiry) {
            (Some(one), Some(other)) => (one - other).abs() <= tolerance,
            (one, other) => one == other,
        };
        let time = |expiry: Option<i64>| expiry.map_or("none".to_owned(), |at| at.to_string());
        Some(match (&self.kind, &target.kind) {
            _ if self.is_torn || target.is_torn => "changed while it was read".to_owned(),
            (None, None) => return None,
            (Some(_), None) => "only in the source".to_owned(),
            (None, Some(_)) => "only in Annulus".to_owned(),
            (Some(one), Some(other)) if one != other => {
                format!("type {} in the source, {} in Annulus", display_key(one), display_key(other))
            }
            _ if self.value != target.value => "different value".to_owned(),
            _ if self.field_ttls != target.field_ttls => "different field TTLs".to_owned(),
            _ if self.groups != target.groups => "different consumer groups".to_owned(),
            _ if !is_same_expiry => {
                format!("expiry {} in the source, {} in Annulus", time(self.expiry), time(target.expiry))
            }
            _ => return None,
        })
    }
}

/// One of the servers that are compared.
pub(super) struct Side {
    pub(super) connections: Connections,
    /// Whether an unfinished import has deferred its expiries.
    pub(super) defers_expiries: bool,
    has_absolute_ttls: bool,
    has_field_ttls: bool,
}

impl Side {
    pub(super) async fn new(mut connections: Connections) -> io::Result<Side> {
        // Without arguments, a command that exists is refused for its arity.
        let probes = [encode_request(&[b"PEXPIRETIME"]), encode_request(&[b"HPEXPIRETIME"])];
        let replies = connections.query(0, &probes).await?.into_iter();
        let known: Vec<bool> =
            replies.map(|reply| !checked(reply).is_err_and(|error| is_unknown_command(&error))).collect();
        Ok(Side { connections, defers_expiries: false, has_absolute_ttls: known[0], has_field_ttls: known[1] })
    }

    pub(super) async fn summarize(&mut self, database: u64, keys: &[&[u8]]) -> io::Result<Vec<Summary>> {
        let mut summaries = Vec::with_capacity(keys.len());
        for keys in keys.chunks(FIRST_PAGES) {
            let mut readings = self.start(database, keys).await?;
            loop {
                let (mut active, mut requests, mut weight) = (Vec::new(), Vec::new(), 0);
                for reading in &mut readings {
                    if weight < FIRST_PAGES
                        && let Some(request) = reading.request()
                    {
                        weight += reading.weight();
                        requests.push(request);
                        active.push(reading);
                    }
                }
                if active.is_empty() {
                    break;
                }
                for (reading, reply) in active.into_iter().zip(self.connections.query(database, &requests).await?) {
                    reading.absorb(reply, self)?;
                }
            }
            summaries.extend(readings.into_iter().map(|reading| reading.summary));
        }
        Ok(summaries)
    }

    /// Reads the types and expiries.
    async fn start<'a>(&mut self, database: u64, keys: &[&'a [u8]]) -> io::Result<Vec<Reading<'a>>> {
        let ttl: &[u8] = if self.has_absolute_ttls { b"PEXPIRETIME" } else { b"PTTL" };
        let requests: Vec<_> =
            [b"TYPE", ttl].iter().flat_map(|name| keys.iter().map(move |key| encode_request(&[name, key]))).collect();
        let mut kinds = self.connections.query(database, &requests).await?;
        let expiries = kinds.split_off(keys.len());
        let (origin_ms, tolerance_ms) = match self.has_absolute_ttls {
            true => (0, 0),
            false => (OsClock::new().wall_ms() as i64, RELATIVE_TOLERANCE_MS),
        };
        let mut readings = Vec::new();
        for ((key, kind), expiry) in keys.iter().zip(kinds).zip(expiries) {
            let kind = Some(into_bytes(kind)?).filter(|kind| kind != b"none");
            let step = match kind.as_deref().unwrap_or_default() {
                b"string" => Step::String,
                b"list" => Step::List,
                b"zset" => Step::SortedSet,
                b"set" => Step::Set(b"0".to_vec()),
                b"hash" => Step::Hash(b"0".to_vec()),
                b"stream" => Step::StreamInfo,
                b"ReJSON-RL" => Step::Json,
                FILTER_TYPE => Step::Filter(0),
                VALKEY_FILTER_TYPE => Step::ValkeyFilter,
                _ => Step::Done,
            };
            let expiry =
                Some(into_integer(expiry)?).filter(|at| *at >= 0).map(|at| self.real(at.saturating_add(origin_ms)));
            readings.push(Reading {
                key,
                step,
                position: 0,
                is_first_page: true,
                summary: Summary { kind, expiry, tolerance_ms, ..Summary::default() },
            });
        }
        Ok(readings)
    }

    fn real(&self, stored_ms: i64) -> i64 {
        if self.defers_expiries { real(stored_ms) } else { stored_ms }
    }
}

/// The next page of a key.
enum Step {
    String,
    List,
    SortedSet,
    Set(Vec<u8>),
    Hash(Vec<u8>),
    /// The fields of the last page, and the cursor after it.
    FieldTtls(Vec<Vec<u8>>, Cursor),
    Json,
    /// The iterator of BF.SCANDUMP.
    Filter(i64),
    /// Valkey has no BF.SCANDUMP.
    ValkeyFilter,
    StreamInfo,
    /// The start of the range.
    Entries(Vec<u8>),
    Groups,
    /// The groups that remain, and the start of the range in the last of them.
    Pending(Vec<Vec<u8>>, Vec<u8>),
    Done,
}

/// A key that is being read.
struct Reading<'a> {
    key: &'a [u8],
    step: Step,
    /// The bytes or elements so far, if they are ordered.
    position: usize,
    is_first_page: bool,
    summary: Summary,
}

impl Reading<'_> {
    fn page_size(&self) -> usize {
        match self.step {
            Step::String if self.position == 0 => FIRST_STRING_BYTES,
            Step::String => LATER_STRING_BYTES,
            _ => PAGE_ELEMENTS,
        }
    }

    fn weight(&self) -> usize {
        match self.step {
            Step::ValkeyFilter => WHOLE_FILTER_WEIGHT,
            Step::Json => LATER_PAGE_WEIGHT,
            _ if self.is_first_page => 1,
            _ => LATER_PAGE_WEIGHT,
        }
    }

    fn request(&self) -> Option<Vec<u8>> {
        let (key, size) = (self.key, self.page_size());
        let [first, last, count] =
            &[self.position, self.position + size - 1, size].map(|number| number.to_string().into_bytes());
        Some(match &self.step {
            Step::String => encode_request(&[b"GETRANGE", key, first, last]),
            Step::List => encode_request(&[b"LRANGE", key, first, last]),
            Step::SortedSet => encode_request(&[b"ZRANGE", key, first, last, b"WITHSCORES"]),
            Step::Set(cursor) => encode_request(&[b"SSCAN", key, cursor, b"COUNT", count]),
            Step::Hash(cursor) => encode_request(&[b"HSCAN", key, cursor, b"COUNT", count]),
            Step::FieldTtls(fields, _) => field_expiries_request(key, fields),
            Step::Json => encode_request(&[b"JSON.GET", key]),
            Step::Filter(iterator) => encode_request(&[b"BF.SCANDUMP", key, iterator.to_string().as_bytes()]),
            Step::ValkeyFilter => encode_request(&[b"DUMP", key]),
            Step::StreamInfo => encode_request(&[b"XINFO", b"STREAM", key]),
            Step::Entries(start) => encode_request(&[b"XRANGE", key, start, b"+", b"COUNT", count]),
            Step::Groups => encode_request(&[b"XINFO", b"GROUPS", key]),
            Step::Pending(groups, start) => encode_request(&[b"XPENDING", key, groups.last()?, start, b"+", count]),
            Step::Done => return None,
        })
    }

    fn absorb(&mut self, reply: OwnedFrame, side: &Side) -> io::Result<()> {
        let (size, step) = (self.page_size(), std::mem::replace(&mut self.step, Step::Done));
        self.is_first_page = false;
        if reply == OwnedFrame::Null
            || error(&reply).is_some_and(|why| REPLACED.iter().any(|start| why.starts_with(start)))
        {
            self.summary.is_torn = true;
            return Ok(());
        }
        let (start, value) = (self.position, &mut self.summary.value);
        let has_marker = |marker| start == 0 && matches!(&reply, OwnedFrame::BulkString(it) if it.starts_with(marker));
        self.step = match step {
            Step::String if has_marker(FILTER_MARKER) => {
                self.summary.kind = Some(FILTER_TYPE.to_vec());
                Step::Filter(0)
            }
            Step::String if has_marker(VALKEY_FILTER_MARKER) => {
                self.summary.kind = Some(VALKEY_FILTER_TYPE.to_vec());
                Step::ValkeyFilter
            }
            Step::ValkeyFilter => add_valkey_filter(value, &into_bytes(reply)?),
            Step::Json => add_document(value, &into_bytes(reply)?),
            Step::Filter(_) => add_filter_part(value, reply)?,
            Step::String => {
                let bytes = into_bytes(reply)?;
                let registers = hyperloglog_registers(&bytes).filter(|_| start == 0 && bytes.len() < size);
                add(value, (start, registers.is_some(), registers.as_ref().unwrap_or(&bytes)));
                self.advance(bytes.len(), size, step)
            }
            Step::List => {
                let elements = into_strings(reply)?;
                add(value, (start, &elements));
                self.advance(elements.len(), size, step)
            }
            Step::SortedSet => {
                let words = into_strings(reply)?;
                for pair in words.as_chunks::<2>().0 {
                    // Servers format scores differently, and the addition turns -0 into 0.
                    add(value, (&pair[0], parse_double(&pair[1]).map(|score| (score + 0.0).to_bits())));
                }
                self.advance(words.len() / 2, size, step)
            }
            Step::Set(_) => {
                let (cursor, members) = scan_page(reply)?;
                members.iter().for_each(|member| add(value, member));
                cursor.map_or(Step::Done, Step::Set)
            }
            Step::Hash(_) => {
                let (cursor, words) = scan_page(reply)?;
                words.chunks(2).for_each(|pair| add(value, pair));
                match side.has_field_ttls && !words.is_empty() {
                    true => Step::FieldTtls(words.into_iter().step_by(2).collect(), cursor),
                    false => cursor.map_or(Step::Done, Step::Hash),
                }
            }
            Step::FieldTtls(fields, cursor) => {
                for (field, expiry) in fields.iter().zip(into_items(reply)?) {
                    if let at @ 0.. = into_integer(expiry)? {
                        add(&mut self.summary.field_ttls, (field, side.real(at)));
                    }
                }
                cursor.map_or(Step::Done, Step::Hash)
            }
            step => self.absorb_stream(step, into_items(reply)?)?,
        };
        Ok(())
    }

    fn advance(&mut self, count: usize, size: usize, step: Step) -> Step {
        self.position += count;
        if count < size { Step::Done } else { step }
    }

    fn absorb_stream(&mut self, step: Step, items: Vec<OwnedFrame>) -> io::Result<Step> {
        let (is_last_page, mut next_start) = (items.len() < PAGE_ELEMENTS, Vec::new());
        let first_two = |item| {
            let mut parts = into_items(item)?.into_iter();
            parts.next().zip(parts.next()).ok_or_else(unexpected_reply)
        };
        Ok(match step {
            Step::StreamInfo => {
                add(&mut self.summary.value, map_field(&items, "last-generated-id")?);
                Step::Entries(b"-".to_vec())
            }
            Step::Entries(_) => {
                for item in items {
                    let (id, fields) = first_two(item)?;
                    next_start = [b"(", &into_bytes(id)?[..]].concat();
                    add(&mut self.summary.value, (&next_start, into_strings(fields)?));
                }
                if is_last_page { Step::Groups } else { Step::Entries(next_start) }
            }
            Step::Groups => {
                let mut names = Vec::new();
                for group in items {
                    let group = into_items(group)?;
                    names.push(map_field(&group, "name")?);
                    add(&mut self.summary.groups, (names.last(), map_field(&group, "last-delivered-id")?));
                }
                Step::Pending(names, b"-".to_vec())
            }
            Step::Pending(mut groups, _) => {
                for item in items {
                    let (id, owner) = first_two(item)?;
                    next_start = [b"(", &into_bytes(id)?[..]].concat();
                    add(&mut self.summary.groups, (groups.last(), &next_start, into_bytes(owner)?));
                }
                if is_last_page {
                    groups.pop();
                    next_start = b"-".to_vec();
                }
                Step::Pending(groups, next_start)
            }
            _ => Step::Done,
        })
    }
}

fn add(sum: &mut u64, item: impl Hash) {
    *sum = sum.wrapping_add(BuildHasherDefault::<DefaultHasher>::default().hash_one(item));
}

fn add_valkey_filter(sum: &mut u64, dump: &[u8]) -> Step {
    let filter = payload::decode(dump, (MAX_STRING_BYTES, ClockSlew::default()));
    add(sum, filter.as_ref().map_or(dump, |(_, string)| string));
    Step::Done
}

/// The order of members does not count, because it may depend on the version of a server.
fn add_document(sum: &mut u64, text: &[u8]) -> Step {
    let sorted = serde_json::from_slice::<serde_json::Value>(text).map(|document| document.to_string());
    add(sum, sorted.as_ref().map_or(text, String::as_bytes));
    Step::Done
}

/// Servers cut a filter into parts of different sizes, which a running checksum does not show.
fn add_filter_part(checksum: &mut u64, reply: OwnedFrame) -> io::Result<Step> {
    let [iterator, part] = <[OwnedFrame; 2]>::try_from(into_items(reply)?).map_err(|_| unexpected_reply())?;
    let iterator = into_integer(iterator)?;
    if iterator == 0 {
        return Ok(Step::Done);
    }
    *checksum = continue_crc64_redis(*checksum, &into_bytes(part)?);
    Ok(Step::Filter(iterator))
}

/// Returns a string from a flat list of names and values.
pub(super) fn map_field(map: &[OwnedFrame], name: &str) -> io::Result<Vec<u8>> {
    let is_name = |frame: &OwnedFrame| matches!(frame, OwnedFrame::BulkString(found) | OwnedFrame::SimpleString(found) if found == name.as_bytes());
    into_bytes(map.as_chunks::<2>().0.iter().find(|pair| is_name(&pair[0])).ok_or_else(unexpected_reply)?[1].clone())
}

/// Decodes a HyperLogLog. Equal ones may differ in their encoding and in the count that they cache.
fn hyperloglog_registers(bytes: &[u8]) -> Option<Vec<u8>> {
    let (header, body) = bytes.split_at_checked(HYPERLOGLOG_HEADER_BYTES)?;
    let mut registers = Vec::new();
    match header.strip_prefix(b"HYLL")?.first()? {
        0 if body.len() == HYPERLOGLOG_REGISTERS / 4 * 3 => {
            for three in body.as_chunks::<3>().0 {
                let bits = u32::from_le_bytes([three[0], three[1], three[2], 0]);
                registers.extend([0, 6, 12, 18].map(|shift| (bits >> shift & 0x3F) as u8));
            }
        }
        1 => {
            let mut codes = body.iter().map(|code| usize::from(*code));
            while let Some(code) = codes.next() {
                let (value, run) = match code >> 6 {
                    0 => (0, code),
                    1 => (0, (code & 0x3F) << 8 | codes.next()?),
                    _ => ((code >> 2 & 0x1F) + 1, code & 3),
                };
                let end = Some(registers.len() + run + 1).filter(|end| *end <= HYPERLOGLOG_REGISTERS)?;
                registers.resize(end, value as u8);
            }
        }
        _ => {}
    }
    (registers.len() == HYPERLOGLOG_REGISTERS).then_some(registers)
}
