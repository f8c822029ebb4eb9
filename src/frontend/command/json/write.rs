//! The writes of values of any type: JSON.SET, MERGE, DEL and CLEAR.

use annulus_json::{Condition, Error, Value};
use annulus_kv::replica::Effect;

use crate::command::arguments::is_word;
use crate::command::error::{CommandError, Result};
use crate::command::json::call::{Call, NO_KEY, PathArgument};

const NOT_AT_ROOT: CommandError = CommandError::text("ERR new objects must be created at the root");

pub(super) fn set(call: &mut Call<'_>) -> Result<()> {
    let condition = match call.words.get(2..).unwrap_or_default() {
        [] => Condition::Always,
        [word] if is_word(word, "NX") => Condition::IfAbsent,
        [word] if is_word(word, "XX") => Condition::IfPresent,
        _ => return Err(CommandError::SYNTAX),
    };
    let at = call.path()?;
    let edited = after_set(call, call.document, &at, call.json(1)?, condition)?;
    store_or_null(call, edited);
    // Like SET, a new root supersedes all siblings. The key keeps its expiry.
    if at.path.is_root() && call.effect == Effect::Write {
        call.effect = Effect::Replace;
    }
    Ok(())
}

/// One key of JSON.MSET, with a path and a value for each time that it is named.
pub(super) fn set_all(call: &mut Call<'_>) -> Result<()> {
    let mut edited: Option<Vec<u8>> = None;
    let mut has_new_root = false;
    for (index, path) in call.words.iter().enumerate().step_by(2) {
        call.budget.forget_paths();
        let at = call.parse_path(path)?;
        has_new_root |= at.path.is_root();
        let document = edited.as_deref().map(Value::new).or(call.document);
        edited = after_set(call, document, &at, call.json(index + 1)?, Condition::Always)?.or(edited);
    }
    call.store(edited);
    if has_new_root {
        call.effect = Effect::Replace;
    }
    Ok(())
}

fn after_set(
    call: &Call<'_>,
    document: Option<Value<'_>>,
    at: &PathArgument<'_>,
    new: Vec<u8>,
    condition: Condition,
) -> Result<Option<Vec<u8>>> {
    match (document, condition) {
        (Some(document), _) if !at.path.is_root() => {
            Ok(annulus_json::set(document, &at.path, Value::new(&new), condition, call.max_bytes, call.budget)?)
        }
        (Some(_), Condition::IfAbsent) | (None, Condition::IfPresent) => Ok(None),
        _ if !at.path.is_root() => Err(NOT_AT_ROOT),
        _ if new.len() > call.max_bytes => Err(Error::TooLarge(call.max_bytes).into()),
        _ => Ok(Some(new)),
    }
}

fn store_or_null(call: &mut Call<'_>, edited: Option<Vec<u8>>) {
    if edited.is_some() {
        call.reply.ok()
    } else {
        call.reply.null()
    }
    call.store(edited);
}

pub(super) fn merge(call: &mut Call<'_>) -> Result<()> {
    let at = call.path()?;
    let patch = call.json(1)?;
    let edited = match call.document {
        Some(document) => annulus_json::merge(document, &at.path, Value::new(&patch), call.max_bytes, call.budget)?,
        None => after_set(call, None, &at, patch, Condition::Always)?,
    };
    store_or_null(call, edited);
    Ok(())
}

pub(super) fn delete(call: &mut Call<'_>) -> Result<()> {
    call.allow_words(1)?;
    let path = call.path()?.path;
    let count = match call.document {
        None => 0,
        Some(_) if path.is_root() => {
            call.effect = Effect::Remove;
            1
        }
        Some(document) => {
            let (count, edited) = annulus_json::delete(document, path.select(document, call.budget)?, call.budget)?;
            call.store(edited);
            count
        }
    };
    call.reply.integer(count as i64);
    Ok(())
}

pub(super) fn clear(call: &mut Call<'_>) -> Result<()> {
    call.allow_words(1)?;
    let path = call.path()?.path;
    let document = call.document.ok_or(NO_KEY)?;
    let (count, edited) = annulus_json::clear(document, path.select(document, call.budget)?, call.budget)?;
    call.store(edited);
    call.reply.integer(count as i64);
    Ok(())
}
