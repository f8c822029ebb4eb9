//! The commands on arrays in a document.

use annulus_json::{Budget, Kind, Value, put_array};

use crate::command::error::{CommandError, Result};
use crate::command::json::call::{Call, Edited};

const NOT_AN_ARRAY: &str = " or not an array";

fn count(array: Value<'_>, budget: &Budget) -> i64 {
    array.children(budget).count() as i64
}

fn elements<'a>(array: Value<'a>, budget: &Budget) -> impl Iterator<Item = &'a [u8]> {
    array.children(budget).map(|child| child.value.text())
}

/// Returns the element nearest to `index`, which counts from the end if it is negative. An empty array gives 0.
fn nearest(index: i64, len: i64) -> usize {
    (if index < 0 { index + len } else { index.min(len - 1) }).max(0) as usize
}

pub(super) fn len(call: &mut Call<'_>) -> Result<()> {
    call.allow_words(1)?;
    let at = call.path()?;
    if at.path.is_legacy() && call.document.is_none() {
        return call.reply_null();
    }
    let values = call.values(&at)?;
    let budget = call.budget;
    call.reply_each(&at, &values, Some(Kind::Array), |array, reply| reply.integer(count(array, budget)))
}

pub(super) fn index_of(call: &mut Call<'_>) -> Result<()> {
    call.allow_words(4)?;
    let at = call.path()?;
    let wanted = call.json(1)?;
    let start = call.integer(2)?.unwrap_or(0);
    let stop = call.integer(3)?.unwrap_or(0);
    if call.document.is_none() {
        return Err(at.missing(""));
    }
    let values = call.values(&at)?;
    let budget = call.budget;
    call.reply_each(&at, &values, Some(Kind::Array), |array, reply| {
        let len = count(array, budget);
        // `stop` is exclusive, and 0 stands for the end.
        let end = (if stop <= 0 { stop + len } else { stop }).max(0) as usize;
        let mut candidates = array.children(budget).enumerate().take(end).skip(nearest(start, len));
        let found = candidates.find(|(_, child)| child.value.equals(Value::new(&wanted), budget));
        reply.integer(found.map_or(-1, |(index, _)| index as i64));
    })
}

pub(super) fn append(call: &mut Call<'_>) -> Result<()> {
    insert_words(call, 1, None)
}

pub(super) fn insert(call: &mut Call<'_>) -> Result<()> {
    let index = call.integer(1)?;
    insert_words(call, 2, index)
}

/// Inserts the arguments from `first` on before `index`, or at the end.
fn insert_words(call: &mut Call<'_>, first: usize, index: Option<i64>) -> Result<()> {
    let at = call.path()?;
    let new = (first..call.words.len()).map(|word| call.json(word)).collect::<Result<Vec<_>>>()?;
    let budget = call.budget;
    let results = call.edit_each(&at, Kind::Array, |array, out| {
        let len = count(array, budget);
        let index = index.map_or(len, |index| if index < 0 { index + len } else { index });
        if !(0..=len).contains(&index) {
            return Err(CommandError::text("ERR index out of bounds"));
        }
        let before = elements(array, budget).take(index as usize);
        let after = elements(array, budget).skip(index as usize);
        put_array(before.chain(new.iter().map(Vec::as_slice)).chain(after), out);
        Ok(Edited::Integer(len + new.len() as i64))
    })?;
    if new.iter().any(|text| Value::new(text).is_container()) {
        call.check_depth()?;
    }
    call.reply_edited(&at, &results, NOT_AN_ARRAY)
}

pub(super) fn pop(call: &mut Call<'_>) -> Result<()> {
    call.allow_words(2)?;
    let at = call.path()?;
    let index = call.integer(1)?.unwrap_or(-1);
    let budget = call.budget;
    let results = call.edit_each(&at, Kind::Array, |array, out| {
        let index = nearest(index, count(array, budget));
        let Some(popped) = elements(array, budget).nth(index) else { return Ok(Edited::Nothing) };
        let others = elements(array, budget).enumerate().filter(|(position, _)| *position != index);
        put_array(others.map(|(_, text)| text), out);
        Ok(Edited::Text(popped.to_vec()))
    })?;
    call.reply_edited(&at, &results, NOT_AN_ARRAY)
}

pub(super) fn trim(call: &mut Call<'_>) -> Result<()> {
    let at = call.path()?;
    let start = call.integer(1)?.unwrap_or(0);
    let stop = call.integer(2)?.unwrap_or(-1);
    let budget = call.budget;
    let results = call.edit_each(&at, Kind::Array, |array, out| {
        let len = count(array, budget);
        let kept = if len == 0 || start >= len { 0..0 } else { nearest(start, len)..nearest(stop, len) + 1 };
        put_array(elements(array, budget).take(kept.end).skip(kept.start), out);
        Ok(Edited::Integer(kept.len() as i64))
    })?;
    call.reply_edited(&at, &results, NOT_AN_ARRAY)
}
