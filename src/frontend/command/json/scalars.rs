//! The commands on strings, booleans and numbers in a document.

use annulus_json::{Kind, Operator, Value, put_array};
use annulus_resp::Protocol;

use crate::command::error::{CommandError, Result};
use crate::command::json::call::{Call, Edited, reply_number, wrong_type};

/// As in Redis, a length counts the bytes of UTF-8.
fn string_len(string: Value<'_>) -> i64 {
    string.string().map_or(0, |string| string.len() as i64)
}

pub(super) fn len(call: &mut Call<'_>) -> Result<()> {
    call.allow_words(1)?;
    let at = call.path()?;
    if at.path.is_legacy() && call.document.is_none() {
        return call.reply_null();
    }
    let values = call.values(&at)?;
    call.budget.charge(values.iter().filter(|it| it.kind() == Kind::String).map(|it| it.text().len()).sum())?;
    call.reply_each(&at, &values, Some(Kind::String), |string, reply| reply.integer(string_len(string)))
}

pub(super) fn append(call: &mut Call<'_>) -> Result<()> {
    call.allow_words(2)?;
    let at = if call.words.len() == 2 { call.path()? } else { call.parse_path(b".")? };
    let suffix = call.json(call.words.len().saturating_sub(1))?;
    let suffix = Value::new(&suffix);
    let results = call.edit_each(&at, Kind::String, |old, out| {
        if suffix.kind() != Kind::String {
            return Err(wrong_type(Kind::String, suffix.text()));
        }
        [b"\"", old.inner(), suffix.inner(), b"\""].iter().for_each(|part| out.extend_from_slice(part));
        Ok(Edited::Integer(string_len(old) + string_len(suffix)))
    })?;
    call.reply_edited(&at, &results, " or not a string")
}

pub(super) fn toggle(call: &mut Call<'_>) -> Result<()> {
    let at = call.path()?;
    let results = call.edit_each(&at, Kind::Boolean, |old, out| {
        let new = old.text() != b"true";
        let text = new.to_string().into_bytes();
        out.extend_from_slice(&text);
        Ok(if at.path.is_legacy() { Edited::Text(text) } else { Edited::Integer(i64::from(new)) })
    })?;
    call.reply_edited(&at, &results, " or not a bool")
}

pub(super) fn add(call: &mut Call<'_>) -> Result<()> {
    calculate(call, Operator::Add)
}

pub(super) fn multiply(call: &mut Call<'_>) -> Result<()> {
    calculate(call, Operator::Multiply)
}

pub(super) fn power(call: &mut Call<'_>) -> Result<()> {
    calculate(call, Operator::Power)
}

fn calculate(call: &mut Call<'_>, operator: Operator) -> Result<()> {
    let at = call.path()?;
    let operand = Value::new(&call.json(1)?).number();
    let results = call.edit_each(&at, Kind::Number, |old, out| {
        let (old, operand) = old.number().zip(operand).ok_or(CommandError::text("ERR bad input number"))?;
        let mut text = Vec::new();
        old.apply(operator, operand)?.put(&mut text);
        out.extend_from_slice(&text);
        Ok(Edited::Text(text))
    })?;
    let texts = results.iter().map(|result| if let Some(Edited::Text(text)) = result { &text[..] } else { b"null" });
    if call.reply.protocol() == Protocol::Resp3 {
        call.reply.array(results.len());
        for text in texts {
            match Value::new(text).number() {
                Some(number) => reply_number(&mut call.reply, number),
                None => call.reply.null(),
            }
        }
    } else if at.path.is_legacy() {
        call.reply_edited(&at, &results, " or does not contains a number")?;
    } else {
        let mut array = Vec::new();
        put_array(texts, &mut array);
        call.reply.bulk(&array);
    }
    Ok(())
}
