//! Keeps keys and fields from expiring on the node while a live import runs.
//!
//! Only the source may decide that a key has expired: a command that is still on its way may extend or remove the TTL.
//! So each expiry is stored with a fixed offset, which moves it into a range of years that applications do not use. The
//! source sends a deletion for whatever expires, and the end of the import subtracts the offset again. Restoring needs
//! no other state, so it can be repeated, and it follows a TTL through RENAME, COPY and MOVE.

use std::io;

use annulus_base::types::{DATABASES, ValueKind};
use annulus_frontend::command::payload::{decode, encode};
use annulus_frontend::command::rdb::{defer, is_deferred, real};
use annulus_kv::replica::MAX_TXN_BYTES;
use annulus_model::causality::ClockSlew;
use annulus_model::collection::{Element, Hash};

use crate::client::ErrorReply;
use crate::import::connections::{Connections, error, first_cursor, into_bytes, into_integer, into_items, scan_page};
use crate::import::large::encode_request;
use crate::import::rdb::{RdbPair, RdbValue, has_field_ttls};

/// Expiries that one script restores.
const EXPIRIES_PER_SCRIPT: usize = 500;
/// Hashes that are scanned at the same time.
const HASHES_PER_ROUND: usize = 64;

/// Takes three arguments per key: the deferred expiry, the real one, and `=` with the name of a field or else nothing.
/// It leaves alone what a client has changed since it was read.
const RESTORE_SCRIPT: &str = "\
for i, key in ipairs(KEYS) do
  local deferred, real, field = tonumber(ARGV[3 * i - 2]), ARGV[3 * i - 1], ARGV[3 * i]
  if field == '' then
    if redis.call('PEXPIRETIME', key) == deferred then redis.call('PEXPIREAT', key, real) end
  elseif redis.pcall('HPEXPIRETIME', key, 'FIELDS', 1, field:sub(2))[1] == deferred then
    redis.call('HPEXPIREAT', key, real, 'FIELDS', 1, field:sub(2))
  end
end";

/// Defers the expiries of a key and its fields. Returns whether it has field TTLs.
pub(super) fn defer_pair(pair: &mut RdbPair) -> bool {
    pair.expiry = pair.expiry.map(defer);
    match &mut pair.value {
        RdbValue::Payload(payload) => defer_fields(payload).map(|deferred| *payload = deferred).is_some(),
        RdbValue::Large(large) => large.defer_fields(),
        RdbValue::Refused(_) => false,
    }
}

/// Rewrites the payload of a hash with field TTLs. Returns `None` for other values, and for invalid ones, which the node
/// will refuse.
pub(super) fn defer_fields(payload: &[u8]) -> Option<Vec<u8>> {
    payload.first().filter(|code| has_field_ttls(**code))?;
    let (_, value) = decode(payload, (MAX_TXN_BYTES, ClockSlew::default())).ok()?;
    let mut fields: Vec<Element<'_>> =
        Hash::decode_or_empty(Some(&value)).ok()?.elements().collect::<Result<_, _>>().ok()?;
    for field in &mut fields {
        field.expiry = field.expiry.map(|at| defer(at as i64) as u64);
    }
    let mut deferred = Vec::new();
    Hash::put_all(&mut deferred, &fields);
    encode(ValueKind::Hash, &deferred, ClockSlew::default()).ok()
}

/// A deferred expiry on the node.
struct Deferred<'a> {
    key: &'a [u8],
    field: Option<Vec<u8>>,
    stored_ms: i64,
}

/// Restores all deferred expiries, and returns their number. Clients may be writing. `report` gets the number so far.
pub(super) async fn restore_all(
    node: &mut Connections,
    has_field_ttls: bool,
    report: &mut dyn FnMut(u64),
) -> io::Result<u64> {
    let mut restored = 0;
    // A client may rename a key behind the scan, so only a pass that finds nothing is the last.
    loop {
        let before = restored;
        for database in 0..u64::from(DATABASES) {
            let mut cursor = first_cursor();
            while let Some(keys) = node.scan(database, &mut cursor).await? {
                restored += restore_keys(node, database, &keys).await?;
                if has_field_ttls {
                    restored += restore_fields(node, database, &keys).await?;
                }
                report(restored);
            }
        }
        if restored == before {
            return Ok(restored);
        }
    }
}

async fn restore_keys(node: &mut Connections, database: u64, keys: &[Vec<u8>]) -> io::Result<u64> {
    let requests: Vec<_> = keys.iter().map(|key| encode_request(&[b"PEXPIRETIME", key])).collect();
    let mut found = Vec::new();
    for (key, reply) in keys.iter().zip(node.query(database, &requests).await?) {
        found.push(Deferred { key, field: None, stored_ms: into_integer(reply)? });
    }
    restore(node, database, found).await
}

async fn restore_fields(node: &mut Connections, database: u64, keys: &[Vec<u8>]) -> io::Result<u64> {
    let requests: Vec<_> = keys.iter().map(|key| encode_request(&[b"TYPE", key])).collect();
    let (mut scans, mut restored) = (Vec::new(), 0);
    for (key, kind) in keys.iter().zip(node.query(database, &requests).await?) {
        if into_bytes(kind)? == b"hash" {
            scans.push((key, b"0".to_vec()));
        }
    }
    // A client may replace a hash at any time.
    let is_hash = |reply: &_| !error(reply).is_some_and(|why| why.starts_with("WRONGTYPE "));
    while !scans.is_empty() {
        let round = scans.split_off(scans.len().saturating_sub(HASHES_PER_ROUND));
        let requests: Vec<_> =
            round.iter().map(|(key, at)| encode_request(&[b"HSCAN", key, at, b"COUNT", b"200"])).collect();
        let mut pages = Vec::new();
        for ((key, _), reply) in
            round.into_iter().zip(node.query(database, &requests).await?).filter(|(_, reply)| is_hash(reply))
        {
            let (cursor, items) = scan_page(reply)?;
            scans.extend(cursor.map(|cursor| (key, cursor)));
            if !items.is_empty() {
                pages.push((key, items.into_iter().step_by(2).collect::<Vec<_>>()));
            }
        }
        let requests: Vec<_> = pages.iter().map(|(key, fields)| field_expiries_request(key, fields)).collect();
        let mut found = Vec::new();
        for ((key, fields), reply) in
            pages.into_iter().zip(node.query(database, &requests).await?).filter(|(_, reply)| is_hash(reply))
        {
            for (field, expiry) in fields.into_iter().zip(into_items(reply)?) {
                found.push(Deferred { key, field: Some(field), stored_ms: into_integer(expiry)? });
            }
        }
        restored += restore(node, database, found).await?;
    }
    Ok(restored)
}

/// Builds the HPEXPIRETIME of these fields.
pub(super) fn field_expiries_request(key: &[u8], fields: &[Vec<u8>]) -> Vec<u8> {
    let count = fields.len().to_string();
    let mut words = vec![&b"HPEXPIRETIME"[..], key, b"FIELDS", count.as_bytes()];
    words.extend(fields.iter().map(Vec::as_slice));
    encode_request(&words)
}

async fn restore(node: &mut Connections, database: u64, mut found: Vec<Deferred<'_>>) -> io::Result<u64> {
    found.retain(|expiry| is_deferred(expiry.stored_ms));
    let mut parts: Vec<_> = found.chunks(EXPIRIES_PER_SCRIPT).collect();
    while let Some(part) = parts.pop() {
        let mut arguments = Vec::new();
        for Deferred { field, stored_ms, .. } in part {
            arguments.extend([*stored_ms, real(*stored_ms)].map(|at| at.to_string().into_bytes()));
            arguments.push(field.as_ref().map_or_else(Vec::new, |field| [b"=", &field[..]].concat()));
        }
        let count = part.len().to_string();
        let mut words = vec![&b"EVAL"[..], RESTORE_SCRIPT.as_bytes(), count.as_bytes()];
        words.extend(part.iter().map(|expiry| expiry.key).chain(arguments.iter().map(Vec::as_slice)));
        match node.call(database, &words).await {
            // Together, the values may be too large for one transaction.
            Err(error) if part.len() > 1 && ErrorReply::text_of(&error).is_some_and(|why| why.starts_with("ERR ")) => {
                parts.extend(part.chunks(part.len().div_ceil(2)));
            }
            reply => drop(reply?),
        }
    }
    Ok(found.len() as u64)
}
