//! The reads of values of any type, and of objects: JSON.GET, RESP, TYPE, OBJKEYS, OBJLEN and DEBUG MEMORY.

use std::collections::BTreeSet;

use annulus_json::{Budget, Error, Indentation, Kind, MAX_DEPTH, Value, put_array, quote};
use annulus_kv::wire::ErrorKind;
use annulus_resp::{Protocol, Reply};

use crate::command::arguments::is_word;
use crate::command::error::{CommandError, Result};
use crate::command::json::call::{Call, PathArgument, reply_number};
use crate::command::limits::{MAX_REPLY_BYTES, REPLY_TOO_LARGE};

/// All paths of a JSON.GET are parsed first, and then take up to 80 times their size.
const MAX_PATHS_BYTES: usize = 256 << 10;
const PATHS_TOO_LONG: CommandError =
    CommandError::new(ErrorKind::Limit, "ERR the paths are longer than 256 KB in total");

const NOT_AN_OBJECT: &str = " or not an object";

pub(super) fn get(call: &mut Call<'_>) -> Result<()> {
    let mut indentation = Indentation::default();
    let mut paths = Vec::new();
    let mut words = call.words.iter().copied();
    while let Some(word) = words.next() {
        let option = match word {
            _ if is_word(word, "INDENT") => &mut indentation.indent,
            _ if is_word(word, "NEWLINE") => &mut indentation.newline,
            _ if is_word(word, "SPACE") => &mut indentation.space,
            _ if is_word(word, "NOESCAPE") => continue,
            _ => {
                paths.push(word);
                continue;
            }
        };
        *option = words.next().ok_or_else(|| CommandError::wrong_arity(None, "json.get"))?;
    }
    if call.document.is_none() {
        return call.reply_null();
    }
    let max_bytes = MAX_REPLY_BYTES.max(call.max_bytes + 2);
    let mut text = Vec::new();
    if paths.len() > 1 {
        put_by_path(call, &paths, max_bytes, &mut text)?;
    } else {
        let at = call.parse_path(paths.first().copied().unwrap_or(b"."))?;
        put_matches(call, &at, at.path.is_legacy(), &mut text)?;
    }
    if indentation != Indentation::default() {
        let explain = |error| if matches!(error, Error::TooLarge(_)) { REPLY_TOO_LARGE } else { error.into() };
        text = indentation.apply(&text, max_bytes, call.budget).map_err(explain)?;
    }
    call.reply.bulk(&text);
    Ok(())
}

/// Appends the first match, or an array of all.
fn put_matches(call: &Call<'_>, at: &PathArgument<'_>, is_single: bool, out: &mut Vec<u8>) -> Result<()> {
    if is_single {
        out.extend_from_slice(call.first_value(at)?.ok_or_else(|| at.missing(""))?.text());
    } else {
        put_array(call.values_to_return(at)?.iter().map(|value| value.text()), out);
    }
    Ok(())
}

/// Appends an object with a member for each path. One path in JSONPath makes all of them arrays.
fn put_by_path<'a>(call: &Call<'a>, paths: &[&'a [u8]], max_bytes: usize, out: &mut Vec<u8>) -> Result<()> {
    if paths.iter().map(|text| text.len()).sum::<usize>() > MAX_PATHS_BYTES {
        return Err(PATHS_TOO_LONG);
    }
    let mut seen = BTreeSet::new();
    let distinct = paths.iter().filter(|text| seen.insert(**text));
    let paths = distinct.map(|text| call.parse_path(text)).collect::<Result<Vec<_>>>()?;
    let is_legacy = paths.iter().all(|at| at.path.is_legacy());
    for (index, at) in paths.iter().enumerate() {
        out.push(if index == 0 { b'{' } else { b',' });
        quote(&String::from_utf8_lossy(at.text), out);
        out.push(b':');
        put_matches(call, at, is_legacy, out)?;
        if out.len() > max_bytes {
            return Err(REPLY_TOO_LARGE);
        }
    }
    out.push(b'}');
    Ok(())
}

/// One key of JSON.MGET, which has null for a legacy path without a match.
pub(super) fn get_or_null(call: &mut Call<'_>) -> Result<()> {
    let at = call.path()?;
    if call.document.is_none() || at.path.is_legacy() && call.values(&at)?.is_empty() {
        return call.reply_null();
    }
    let mut text = Vec::new();
    put_matches(call, &at, at.path.is_legacy(), &mut text)?;
    call.reply.bulk(&text);
    Ok(())
}

pub(super) fn resp(call: &mut Call<'_>) -> Result<()> {
    call.allow_words(1)?;
    let at = call.path()?;
    if call.document.is_none() {
        return call.reply_null();
    }
    let values = if at.path.is_legacy() { Vec::from_iter(call.first_value(&at)?) } else { call.values_to_return(&at)? };
    let budget = call.budget;
    call.reply_each(&at, &values, None, |value, reply| put_nested(value, MAX_DEPTH, budget, reply))
}

fn put_nested(value: Value<'_>, depth: usize, budget: &Budget, reply: &mut Reply<'_>) {
    match (value.kind(), value.number()) {
        (_, Some(number)) => reply_number(reply, number),
        (Kind::Boolean, _) => reply.simple(if value.text() == b"true" { "true" } else { "false" }),
        (Kind::String, _) => put_string(value, reply),
        (kind @ (Kind::Array | Kind::Object), _) if depth > 0 => {
            let is_object = kind == Kind::Object;
            reply.array(1 + value.children(budget).count() * if is_object { 2 } else { 1 });
            reply.simple(if is_object { "{" } else { "[" });
            for child in value.children(budget) {
                if is_object {
                    put_string(child.name, reply);
                }
                put_nested(child.value, depth - 1, budget, reply);
            }
        }
        _ => reply.null(),
    }
}

fn put_string(string: Value<'_>, reply: &mut Reply<'_>) {
    reply.bulk(string.string().unwrap_or_default().as_bytes());
}

pub(super) fn type_name(call: &mut Call<'_>) -> Result<()> {
    call.allow_words(1)?;
    let at = call.path()?;
    if call.reply.protocol() == Protocol::Resp3 {
        call.reply.array(1);
    }
    if call.document.is_none() {
        return call.reply_null();
    }
    let values = call.values(&at)?;
    if at.path.is_legacy() && values.is_empty() {
        return call.reply_null();
    }
    call.reply_each(&at, &values, None, |value, reply| reply.bulk(value.type_name().as_bytes()))
}

pub(super) fn names(call: &mut Call<'_>) -> Result<()> {
    call.allow_words(1)?;
    let at = call.path()?;
    if at.path.is_legacy() && call.document.is_none() {
        return call.reply_null();
    }
    let values = if at.path.is_legacy() { Vec::from_iter(call.first_value(&at)?) } else { call.values_to_return(&at)? };
    match values.first() {
        None if at.path.is_legacy() => return call.reply_null(),
        Some(first) if at.path.is_legacy() && first.kind() != Kind::Object => return Err(at.missing(NOT_AN_OBJECT)),
        _ => {}
    }
    let budget = call.budget;
    call.reply_each(&at, &values, Some(Kind::Object), |object, reply| {
        reply.array(object.children(budget).count());
        object.children(budget).for_each(|member| put_string(member.name, reply));
    })
}

pub(super) fn object_len(call: &mut Call<'_>) -> Result<()> {
    call.allow_words(1)?;
    let at = call.path()?;
    let values = match call.document {
        Some(_) => call.values(&at)?,
        None if at.path.is_legacy() => Vec::new(),
        None => return Err(at.missing(NOT_AN_OBJECT)),
    };
    if at.path.is_legacy() && values.is_empty() {
        return call.reply_null();
    }
    let budget = call.budget;
    call.reply_each(&at, &values, Some(Kind::Object), |it, reply| reply.integer(it.children(budget).count() as i64))
}

pub(super) fn memory(call: &mut Call<'_>) -> Result<()> {
    if call.words.len() > 1 {
        return Err(CommandError::wrong_arity(Some("json.debug"), "memory"));
    }
    let at = call.path()?;
    let values = match call.document {
        Some(_) => call.values(&at)?,
        None if at.path.is_legacy() => vec![Value::new(b"")],
        None => Vec::new(),
    };
    call.reply_each(&at, &values, None, |value, reply| reply.integer(value.text().len() as i64))
}
