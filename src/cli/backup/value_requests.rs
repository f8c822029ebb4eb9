//! Turns a stored value into requests that create it on any Redis-compatible server.

use std::borrow::Cow;
use std::io;

use annulus_base::codec::Reader;
use annulus_base::types::ValueKind;
use annulus_frontend::command::payload::{self, TYPE_MODULE, kind_of, read_len, read_string, with_footer};
use annulus_frontend::command::rdb::REDIS_HASH;
use annulus_kv::services::BackupSibling;
use annulus_model::causality::ClockSlew;
use annulus_model::collection::string::MAX_STRING_BYTES;
use annulus_resp::parse_i64;
use redis_protocol::resp2::decode::decode;
use redis_protocol::resp2::types::OwnedFrame;

use crate::backup::record::RDB_VERSION;
use crate::backup::snapshot::bytes;
use crate::backup::spool::Blob;
use crate::backup::step::Edit;
use crate::import::{CollectionRequests, encode_request};

const STRING_TYPE: u8 = 0;
/// Redis 7.0 has this RDB version, and all types of a snapshot but the hash with field TTLs.
const OLDEST_RDB_VERSION: u16 = 10;
/// A longer value is sent in parts.
const REQUEST_BYTES: u64 = 1 << 20;
/// The most bytes before the contents of a value: its type, and the length of a string or the id of a module.
const HEADER_BYTES: u64 = 10;

/// A stored value, as far as its type is known.
pub(super) enum DecodedValue {
    /// The bytes from this offset on.
    String {
        bytes: Blob,
        offset: u64,
    },
    /// The text of a document.
    Json(Vec<u8>),
    Collection(CollectionRequests),
    /// The payload of a RESTORE.
    Payload(Vec<u8>),
}

impl DecodedValue {
    /// Of concurrent strings, it keeps the one that GET returns. A Bloom filter becomes the string in which nodes store it.
    pub(super) fn new(value: Blob) -> io::Result<DecodedValue> {
        let string = |bytes: &[u8]| DecodedValue::String { bytes: Blob::Memory(bytes.to_vec().into()), offset: 0 };
        match value.type_code()? {
            BackupSibling::TYPE => {
                let bytes = value.read_all()?;
                Ok(string(BackupSibling::decode_all(&bytes).and_then(|mut all| all.pop()).ok_or_else(malformed)?.value))
            }
            STRING_TYPE if value.size() <= REQUEST_BYTES => {
                let bytes = value.read_all()?;
                Ok(string(&read_string(&mut Reader::new(&bytes[1..]), 0).map_err(|_| malformed())?))
            }
            STRING_TYPE => {
                let header = value.read(1, HEADER_BYTES)?.into_owned();
                let mut reader = Reader::new(&header);
                let length = read_len(&mut reader).map_err(|_| malformed())?;
                let offset = 1 + reader.offset() as u64;
                if length == value.size() - offset {
                    Ok(DecodedValue::String { bytes: value, offset })
                } else {
                    Err(malformed())
                }
            }
            TYPE_MODULE => match payload::decode_part(&value.read_all()?, RDB_VERSION, MAX_STRING_BYTES) {
                Ok((ValueKind::Json, text)) => Ok(DecodedValue::Json(text.into_owned())),
                Ok((_, filter)) => Ok(string(&filter)),
                Err(_) => Err(malformed()),
            },
            code if CollectionRequests::supports(code) => {
                let size = value.size();
                Ok(DecodedValue::Collection(CollectionRequests::new(value.into_source(), size, code, RDB_VERSION)))
            }
            _ => DecodedValue::payload(&value),
        }
    }

    /// Like [`DecodedValue::new`], but leaves a value as it is if the server should get it in one RESTORE.
    pub(super) fn for_server(value: Blob, is_annulus: bool) -> io::Result<DecodedValue> {
        let needs_decoding = match value.type_code()? {
            TYPE_MODULE => is_annulus || !is_filter(&value)?,
            STRING_TYPE | BackupSibling::TYPE | REDIS_HASH => true,
            // There, HSET takes longer fields than RESTORE.
            code if is_annulus && kind_of(&[code]) == ValueKind::Hash => true,
            _ => value.size() > REQUEST_BYTES,
        };
        if needs_decoding { DecodedValue::new(value) } else { DecodedValue::payload(&value) }
    }

    fn payload(value: &Blob) -> io::Result<DecodedValue> {
        Ok(DecodedValue::Payload(with_footer(value.read_all()?.into_owned(), OLDEST_RDB_VERSION)))
    }

    /// Returns the whole value, if it is a string or a document.
    pub(super) fn as_text(&self) -> io::Result<Option<Cow<'_, [u8]>>> {
        match self {
            DecodedValue::String { bytes, offset } => bytes.read(*offset, u64::MAX).map(Some),
            DecodedValue::Json(text) => Ok(Some(text.into())),
            DecodedValue::Collection(_) | DecodedValue::Payload(_) => Ok(None),
        }
    }

    /// Returns the requests that replace `key` with this value, without a TTL. They are made while they are taken.
    pub(super) fn requests<'a>(
        &'a self,
        key: &'a [u8],
    ) -> io::Result<Box<dyn Iterator<Item = io::Result<Vec<u8>>> + 'a>> {
        Ok(match self {
            DecodedValue::String { bytes, offset } => {
                let starts = (*offset..bytes.size().max(offset + 1)).step_by(REQUEST_BYTES as usize);
                Box::new(starts.map(move |start| {
                    let name = if start == *offset { "SET" } else { "APPEND" };
                    Ok(encode_request(&[name.as_bytes(), key, &bytes.read(start, REQUEST_BYTES)?]))
                }))
            }
            DecodedValue::Json(text) => {
                let requests = [encode_request(&[b"DEL", key]), encode_request(&[b"JSON.SET", key, b"$", text])];
                Box::new(requests.into_iter().map(Ok))
            }
            DecodedValue::Collection(collection) => Box::new(collection.requests(key)?),
            DecodedValue::Payload(payload) => Box::new(std::iter::once(Ok(restore_request(key, payload)))),
        })
    }
}

fn malformed() -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, "its value is malformed")
}

fn restore_request(key: &[u8], payload: &[u8]) -> Vec<u8> {
    encode_request(&[b"RESTORE", key, b"0", payload, b"REPLACE"])
}

/// Returns the type of a value. That of a Bloom filter is string.
pub(super) fn kind(value: &Blob) -> io::Result<ValueKind> {
    Ok(kind_of(&value.read(0, HEADER_BYTES)?))
}

pub(super) fn is_filter(value: &Blob) -> io::Result<bool> {
    Ok(value.type_code()? == TYPE_MODULE && kind(value)? == ValueKind::String)
}

/// Returns the request that replaces a Bloom filter, given its DUMP and the edits of the string in which nodes store it.
pub(super) fn edited_filter_request(key: &[u8], dump: &[u8], edits: &[Edit<'_>]) -> io::Result<Vec<u8>> {
    let slew = ClockSlew::default();
    let mut string = payload::decode(dump, (MAX_STRING_BYTES, slew)).map_err(|_| malformed())?.1.into_owned();
    for edit in edits {
        let [b"SETRANGE", _, offset, bytes] = edit.words[..] else { return Err(malformed()) };
        let offset = parse_i64(offset).and_then(|offset| usize::try_from(offset).ok());
        let offset = offset.filter(|offset| *offset <= MAX_STRING_BYTES).ok_or_else(malformed)?;
        string.resize(string.len().max(offset + bytes.len()), 0);
        string[offset..][..bytes.len()].copy_from_slice(bytes);
    }
    Ok(restore_request(key, &payload::encode(ValueKind::String, &string, slew).map_err(|_| malformed())?))
}

/// The reverse of [`encode_request`].
pub(super) fn words_of(request: &[u8]) -> Vec<Vec<u8>> {
    let Ok(Some((OwnedFrame::Array(words), _))) = decode(request) else { unreachable!("a request is an array") };
    words.into_iter().filter_map(bytes).collect()
}
