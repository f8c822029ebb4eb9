//! Turns a command of the replication stream into requests with the same effect on Annulus.
//!
//! Most commands pass unchanged. Expiries are deferred, and commands and options of newer servers are expressed in
//! those that Annulus has. The source sends a command only if it changed something, so a condition on the whole command,
//! such as NX or IFEQ, has held and is dropped.

use annulus_base::types::DATABASES;
use annulus_frontend::command::rdb::defer;
use annulus_resp::parse_i64;

use crate::import::deferred_expiry::defer_fields;
use crate::import::large::encode_request;

const XNACK_SCRIPT: &str = include_str!("xnack.lua");

/// What a command of the stream means for the node.
pub(super) enum Translation {
    /// It changes no data.
    Nothing,
    /// It concerns something that Annulus does not keep, as described.
    Unneeded(&'static str),
    Select(u64),
    Write(Write),
    /// FLUSHALL or FLUSHDB.
    Flush,
    /// An idempotent FUNCTION request, which cannot be part of a transaction.
    Function(Vec<u8>),
    /// It cannot be applied, for this reason.
    Refused(String),
}

/// The requests for a command on keys.
pub(super) struct Write {
    pub(super) requests: Vec<Vec<u8>>,
    pub(super) has_field_ttls: bool,
}

impl Write {
    fn of(words: &[&[u8]]) -> Write {
        Write { requests: vec![encode_request(words)], has_field_ttls: false }
    }
}

/// Translates a command. `name` is its first word in upper case, and `now_ms` the origin of relative TTLs, which only
/// servers before Redis 7.0 send.
pub(super) fn translate(name: &[u8], words: &[&[u8]], now_ms: i64) -> Translation {
    let write = match (name, words) {
        (b"PING" | b"REPLCONF" | b"MULTI" | b"EXEC" | b"SCRIPT" | b"PFCOUNT", _) => return Translation::Nothing,
        (b"PUBLISH" | b"SPUBLISH", _) => return Translation::Nothing,
        (b"XCFGSET" | b"XIDMPRECORD", _) => return Translation::Unneeded("the settings and message ids of XADD IDMP"),
        (b"SELECT", [_, number]) => match parse_i64(number).and_then(|number| u64::try_from(number).ok()) {
            Some(number) => return Translation::Select(number),
            None => None,
        },
        (b"FLUSHALL" | b"FLUSHDB", _) => return Translation::Flush,
        (b"SWAPDB", _) => return Translation::Refused("Annulus cannot swap databases".to_owned()),
        (b"FUNCTION", _) => return Translation::Function(function(words)),
        (b"EVAL" | b"EVALSHA", _) => {
            return Translation::Refused("the source sends scripts; set lua-replicate-commands to yes".to_owned());
        }
        (b"SET", [_, key, value, options @ ..]) => set(&[key, value], options, now_ms),
        (b"SETEX", [_, key, ttl, value]) => set(&[key, value], &[b"EX", ttl], now_ms),
        (b"PSETEX", [_, key, ttl, value]) => set(&[key, value], &[b"PX", ttl], now_ms),
        (b"MSETEX", [_, rest @ ..]) => counted(rest, 2).and_then(|(pairs, options)| set(pairs, options, now_ms)),
        (b"DELEX" | b"DELIFEQ", [_, key, ..]) => Some(Write::of(&[b"DEL", key])),
        (b"EXPIRE" | b"PEXPIRE" | b"EXPIREAT" | b"PEXPIREAT", [_, key, time, ..]) => {
            deferred(expiry_form(name), time, now_ms).map(|at| Write::of(&[b"PEXPIREAT", key, &at]))
        }
        (b"RESTORE" | b"RESTORE-ASKING", [_, key, ttl, payload, options @ ..]) => {
            restore((key, ttl, payload), options, now_ms)
        }
        (b"HEXPIRE" | b"HPEXPIRE" | b"HEXPIREAT" | b"HPEXPIREAT", [_, key, time, rest @ ..]) => {
            deferred(expiry_form(&name[1..]), time, now_ms).and_then(|at| expire_fields(key, &at, rest))
        }
        (b"HSETEX", [_, key, rest @ ..]) => set_fields(key, rest, now_ms),
        (b"XADD" | b"XTRIM", [_, _, ..]) => add_or_trim(words),
        (b"XCLAIM", _) => Some(claim(words)),
        (b"XNACK", [_, key, group, rest @ ..]) => release(key, group, rest),
        _ => Some(Write::of(words)),
    };
    write.map_or_else(|| Translation::Refused("Annulus does not support its options".to_owned()), Translation::Write)
}

/// Returns the reason why a database cannot be written to.
pub(super) fn check_database(database: u64) -> Option<String> {
    (database >= u64::from(DATABASES)).then(|| format!("Annulus has only {DATABASES} databases"))
}

fn is(word: &[u8], name: &str) -> bool {
    word.eq_ignore_ascii_case(name.as_bytes())
}

fn is_any(word: &[u8], names: &[&str]) -> bool {
    names.iter().any(|name| is(word, name))
}

/// Returns the option of SET that counts time as this variant of EXPIRE does.
fn expiry_form(name: &[u8]) -> &'static [u8] {
    match name {
        b"EXPIRE" => b"EX",
        b"PEXPIRE" => b"PX",
        b"EXPIREAT" => b"EXAT",
        _ => b"PXAT",
    }
}

/// Returns the deferred expiry for an option such as `EX 10`.
fn deferred(form: &[u8], time: &[u8], now_ms: i64) -> Option<Vec<u8>> {
    let forms = [("EX", 1000, now_ms), ("PX", 1, now_ms), ("EXAT", 1000, 0), ("PXAT", 1, 0)];
    let (_, unit_ms, origin_ms) = forms.into_iter().find(|(name, ..)| is(form, name))?;
    Some(defer(parse_i64(time)?.saturating_mul(unit_ms).saturating_add(origin_ms)).to_string().into_bytes())
}

type Words<'a> = &'a [&'a [u8]];

/// Splits a count, followed by that many items of `width` words, from the rest.
fn counted(words: Words<'_>, width: usize) -> Option<(Words<'_>, Words<'_>)> {
    let (count, rest) = words.split_first()?;
    rest.split_at_checked(usize::try_from(parse_i64(count)?).ok()?.checked_mul(width)?)
}

/// Splits off a list such as `FIELDS 2 a b`, and returns its items and the options on both sides of it.
fn list<'a>(words: Words<'a>, name: &str, width: usize) -> Option<(Words<'a>, Vec<&'a [u8]>)> {
    let at = words.iter().position(|word| is(word, name))?;
    let (items, after) = counted(&words[at + 1..], width)?;
    Some((items, [&words[..at], after].concat()))
}

/// Reduces the options of SET, MSETEX or HSETEX to those about the TTL.
fn ttl_options(options: &[&[u8]], now_ms: i64) -> Option<Vec<Vec<u8>>> {
    let (mut options, mut kept) = (options.iter(), Vec::new());
    while let Some(option) = options.next() {
        if is(option, "KEEPTTL") {
            kept = vec![option.to_vec()];
        } else if is_any(option, &["IFEQ", "IFNE", "IFDEQ", "IFDNE"]) {
            options.next()?;
        } else if !is_any(option, &["NX", "XX", "FNX", "FXX", "GET"]) {
            kept = vec![b"PXAT".to_vec(), deferred(option, options.next()?, now_ms)?];
        }
    }
    Some(kept)
}

fn set(pairs: &[&[u8]], options: &[&[u8]], now_ms: i64) -> Option<Write> {
    let options = ttl_options(options, now_ms)?;
    let options: Vec<&[u8]> = options.iter().map(Vec::as_slice).collect();
    let requests = pairs.chunks(2).map(|pair| encode_request(&[&[&b"SET"[..]], pair, &options].concat()));
    Some(Write { requests: requests.collect(), has_field_ttls: false })
}

fn restore((key, ttl, payload): (&[u8], &[u8], &[u8]), options: &[&[u8]], now_ms: i64) -> Option<Write> {
    let form: &[u8] = if options.iter().any(|option| is(option, "ABSTTL")) { b"PXAT" } else { b"PX" };
    let expiry = if ttl == b"0" { ttl.to_vec() } else { deferred(form, ttl, now_ms)? };
    let rewritten = defer_fields(payload);
    let write = Write::of(&[b"RESTORE", key, &expiry, rewritten.as_deref().unwrap_or(payload), b"REPLACE", b"ABSTTL"]);
    Some(Write { has_field_ttls: rewritten.is_some(), ..write })
}

/// The condition is kept, because it may have held for only some of the fields.
fn expire_fields(key: &[u8], at: &[u8], rest: &[&[u8]]) -> Option<Write> {
    let (fields, condition) = list(rest, "FIELDS", 1)?;
    let count = fields.len().to_string();
    let words = [&[b"HPEXPIREAT", key, at][..], &condition, &[b"FIELDS", count.as_bytes()], fields].concat();
    Some(Write { has_field_ttls: true, ..Write::of(&words) })
}

fn set_fields(key: &[u8], rest: &[&[u8]], now_ms: i64) -> Option<Write> {
    let (pairs, options) = list(rest, "FIELDS", 2)?;
    let (options, count) = (ttl_options(&options, now_ms)?, (pairs.len() / 2).to_string());
    let options: Vec<&[u8]> = options.iter().map(Vec::as_slice).collect();
    let words = [&[b"HSETEX", key][..], &options, &[b"FIELDS", count.as_bytes()], pairs].concat();
    Some(Write { has_field_ttls: options.len() == 2, ..Write::of(&words) })
}

/// The source has made an approximate trim exact, but has left its LIMIT, which replicas ignore.
fn add_or_trim(words: &[&[u8]]) -> Option<Write> {
    let (mut kept, mut rest) = (words[..2].to_vec(), &words[2..]);
    while let Some(option) = rest.first() {
        let (count, is_kept) = match option.to_ascii_uppercase().as_slice() {
            b"MAXLEN" | b"MINID" => (if is_any(rest.get(1)?, &["=", "~"]) { 3 } else { 2 }, true),
            b"DELREF" | b"ACKED" => (1, true),
            b"NOMKSTREAM" | b"KEEPREF" => (1, false),
            b"LIMIT" | b"IDMPAUTO" => (2, false),
            b"IDMP" => (3, false),
            _ => (rest.len(), true),
        };
        let taken;
        (taken, rest) = rest.split_at_checked(count)?;
        if is_kept {
            kept.extend_from_slice(taken);
        }
    }
    Some(Write::of(&kept))
}

/// Redis 7.0 sends a first delivery without the group's count of entries read, which would then stay too low for good.
/// XGROUP SETID makes the node work it out again.
fn claim(words: &[&[u8]]) -> Write {
    let mut write = Write::of(words);
    if let [_, key, group, _, _, id, _, _, b"RETRYCOUNT", b"1", b"FORCE", b"JUSTID", b"LASTID", last] = words
        && id == last
    {
        write.requests.push(encode_request(&[b"XGROUP", b"SETID", key, group, last]));
    }
    write
}

fn release(key: &[u8], group: &[u8], rest: &[&[u8]]) -> Option<Write> {
    let (ids, options) = list(rest, "IDS", 1)?;
    let (mut options, mut mode, mut deliveries, mut force) = (options.into_iter(), Vec::new(), &b""[..], &b""[..]);
    while let Some(option) = options.next() {
        match option.to_ascii_uppercase().as_slice() {
            word @ (b"SILENT" | b"FAIL" | b"FATAL") => mode = word.to_vec(),
            b"RETRYCOUNT" => deliveries = options.next()?,
            b"FORCE" => force = option,
            _ => return None,
        }
    }
    let head = [b"EVAL", XNACK_SCRIPT.as_bytes(), b"1", key, group, &mode, deliveries, force];
    Some(Write::of(&[&head, ids].concat()))
}

/// The request may be repeated after a failure, and every primary of a cluster sends the same libraries.
fn function(words: &[&[u8]]) -> Vec<u8> {
    match words {
        [name, load, .., code] if is(load, "LOAD") => encode_request(&[name, load, b"REPLACE", code]),
        [name, restore, payload, policy @ ..]
            if is(restore, "RESTORE") && !policy.iter().any(|word| is(word, "FLUSH")) =>
        {
            encode_request(&[name, restore, payload, b"REPLACE"])
        }
        _ => encode_request(words),
    }
}
