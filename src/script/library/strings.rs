//! The functions of `string` that look for patterns or make long texts: Lua's own do not look at the clock.
//!
//! Invariant: what they make is no longer than scripts may hold, though it is put together outside of Lua's memory.

use std::rc::Rc;

use mlua::{Function, Lua, MultiValue, Table, Value};

use crate::script::bridge::{Fault, Given, bad_argument, function};
use crate::script::guard::Guard;
use crate::script::library::pattern::{Captured, Matcher};

/// What makes a text more than itself as a pattern.
const SPECIALS: &[u8] = b"^$*+?.([%-";

pub(super) fn open(lua: &Lua, guard: &Rc<Guard>) -> mlua::Result<Table> {
    let strings = lua.create_table()?;
    let watching = Rc::clone(guard);
    strings.set("find", function(lua, move |lua, given| look(lua, given, &watching, "find"))?)?;
    let watching = Rc::clone(guard);
    strings.set("match", function(lua, move |lua, given| look(lua, given, &watching, "match"))?)?;
    let watching = Rc::clone(guard);
    strings.set("seek", function(lua, move |lua, given| seek(lua, given, &watching))?)?;
    let (watching, catch) = (Rc::clone(guard), lua.globals().get::<Function>("pcall")?);
    strings.set("gsub", function(lua, move |lua, given| replace(lua, given, &watching, &catch))?)?;
    let watching = Rc::clone(guard);
    strings.set("rep", function(lua, move |lua, given| repeat(lua, given, &watching))?)?;
    Ok(strings)
}

fn captures(lua: &Lua, matcher: &Matcher<'_>, text: &[u8], found: (usize, usize)) -> Result<MultiValue, Fault> {
    let count = matcher.captured().max(1);
    (0..count).map(|index| value_of(lua, matcher.capture(index, found)?, text)).collect()
}

fn value_of(lua: &Lua, captured: Captured, text: &[u8]) -> Result<Value, Fault> {
    Ok(match captured {
        Captured::Text(start, end) => Value::String(lua.create_string(&text[start..end])?),
        Captured::Place(at) | Captured::Open(at) => Value::Integer(at as i64 + 1),
    })
}

/// `string.find` and `string.match`.
fn look(lua: &Lua, mut given: Given, guard: &Guard, name: &str) -> Result<MultiValue, Fault> {
    let (text, pattern) = (given.text(lua, 0, name)?, given.text(lua, 1, name)?);
    let (text, pattern) = (text.as_bytes(), pattern.as_bytes());
    let from = given.number_or(lua, (2, 1.0), name)?;
    let from = if from < 0.0 { (text.len() as f64 + from).max(0.0) } else { from - 1.0 };
    let from = (from.max(0.0) as usize).min(text.len());
    let is_find = name == "find";
    let is_plain = !matches!(given.take(3)?, Value::Nil | Value::Boolean(false));
    if is_find && (is_plain || !pattern.iter().any(|byte| SPECIALS.contains(byte))) {
        let found = find_plain(&text[from..], &pattern, guard)?.map(|at| at + from);
        let place = |at: usize| Value::Integer(at as i64);
        return Ok(found.map_or_else(
            || MultiValue::from_vec(vec![Value::Nil]),
            |at| MultiValue::from_vec(vec![place(at + 1), place(at + pattern.len())]),
        ));
    }
    let (is_bound, items) = pattern.strip_prefix(b"^").map_or((false, &*pattern), |items| (true, items));
    let mut matcher = Matcher::new(&text, items, guard);
    for start in from..=if is_bound { from } else { text.len() } {
        let Some(end) = matcher.match_at(start)? else { continue };
        if !is_find {
            return captures(lua, &matcher, &text, (start, end));
        }
        let mut results = match matcher.captured() {
            0 => MultiValue::new(),
            _ => captures(lua, &matcher, &text, (start, end))?,
        };
        results.push_front(Value::Integer(end as i64));
        results.push_front(Value::Integer(start as i64 + 1));
        return Ok(results);
    }
    Ok(MultiValue::from_vec(vec![Value::Nil]))
}

fn find_plain(text: &[u8], wanted: &[u8], guard: &Guard) -> Result<Option<usize>, Fault> {
    let Some((first, rest)) = wanted.split_first() else { return Ok(Some(0)) };
    let mut from = 0;
    while let Some(at) = text[from..].iter().position(|byte| byte == first) {
        guard.step(1 + (at + rest.len()) as u32 / 16)?;
        from += at + 1;
        if text[from..].starts_with(rest) {
            return Ok(Some(from - 1));
        }
    }
    Ok(None)
}

/// One step of `string.gmatch`: where the next one begins, and the captures; nothing if there is none.
fn seek(lua: &Lua, mut given: Given, guard: &Guard) -> Result<MultiValue, Fault> {
    let (text, pattern) = (given.text(lua, 0, "gmatch")?, given.text(lua, 1, "gmatch")?);
    let (text, from) = (text.as_bytes(), given.number(lua, 2, "gmatch")? as usize);
    let pattern = pattern.as_bytes();
    let mut matcher = Matcher::new(&text, &pattern, guard);
    for start in from..=text.len() {
        if let Some(end) = matcher.match_at(start)? {
            let mut results = captures(lua, &matcher, &text, (start, end))?;
            results.push_front(Value::Integer((end + usize::from(end == start)) as i64));
            return Ok(results);
        }
    }
    Ok(MultiValue::new())
}

/// `string.gsub`.
fn replace(lua: &Lua, mut given: Given, guard: &Guard, catch: &Function) -> Result<(mlua::LuaString, i64), Fault> {
    let (text, pattern) = (given.text(lua, 0, "gsub")?, given.text(lua, 1, "gsub")?);
    let (text, pattern) = (text.as_bytes(), pattern.as_bytes());
    let replacement = match given.take(2)? {
        number @ (Value::Integer(_) | Value::Number(_)) => lua.coerce_string(number)?.map_or(Value::Nil, Value::String),
        replacement @ (Value::String(_) | Value::Table(_) | Value::Function(_)) => replacement,
        _ => return Err(bad_argument(2, "gsub", "string/function/table expected")),
    };
    let most = given.number_or(lua, (3, f64::INFINITY), "gsub")?;
    let (is_bound, items) = pattern.strip_prefix(b"^").map_or((false, &*pattern), |items| (true, items));
    let mut matcher = Matcher::new(&text, items, guard);
    // The function that is called may do all this again: what is not needed would add up.
    drop(given);
    let mut growing = guard.growing();
    let (mut made, mut at, mut count) = (Vec::new(), 0, 0);
    while (count as f64) < most {
        let found = matcher.match_at(at)?;
        if let Some(end) = found {
            count += 1;
            let put = Replacing { lua, guard, matcher: &matcher, text: &text, found: (at, end), catch };
            put.append(&replacement, &mut made)?;
            growing.reach(made.capacity())?;
        }
        match found {
            Some(end) if end > at => at = end,
            _ if at < text.len() => {
                made.push(text[at]);
                at += 1;
            }
            _ => break,
        }
        if is_bound {
            break;
        }
    }
    made.extend_from_slice(&text[at..]);
    guard.fit(made.len())?;
    Ok((lua.create_string(made)?, count))
}

/// What comes into the place of a match.
struct Replacing<'a> {
    lua: &'a Lua,
    guard: &'a Guard,
    matcher: &'a Matcher<'a>,
    text: &'a [u8],
    found: (usize, usize),
    catch: &'a Function,
}

impl Replacing<'_> {
    fn append(&self, replacement: &Value, made: &mut Vec<u8>) -> Result<(), Fault> {
        let first = || value_of(self.lua, self.matcher.capture(0, self.found)?, self.text);
        let value = match replacement {
            Value::String(template) => return self.fill(&template.as_bytes(), made),
            Value::Table(table) => table.get::<Value>(first()?)?,
            Value::Function(function) => {
                let mut arguments = captures(self.lua, self.matcher, self.text, self.found)?;
                arguments.push_front(Value::Function(function.clone()));
                // Called by Rust, an error would come back with all that was going on.
                let (is_done, value): (bool, Value) = self.catch.call(arguments)?;
                if !is_done {
                    return Err(Fault::Value(value));
                }
                value
            }
            _ => Value::Nil,
        };
        let kind = value.type_name();
        match value {
            Value::Nil | Value::Boolean(false) => made.extend_from_slice(&self.text[self.found.0..self.found.1]),
            Value::String(text) => made.extend_from_slice(&text.as_bytes()),
            number @ (Value::Integer(_) | Value::Number(_)) => {
                if let Some(text) = self.lua.coerce_string(number)? {
                    made.extend_from_slice(&text.as_bytes());
                }
            }
            _ => return Err(format!("invalid replacement value (a {kind})").into()),
        }
        Ok(())
    }

    /// Appends a text, with captures in the place of `%0` to `%9`.
    fn fill(&self, template: &[u8], made: &mut Vec<u8>) -> Result<(), Fault> {
        self.guard.step((template.len() / 16) as u32)?;
        let mut bytes = template.iter();
        while let Some(byte) = bytes.next() {
            match byte {
                b'%' => match bytes.next() {
                    Some(b'0') => made.extend_from_slice(&self.text[self.found.0..self.found.1]),
                    Some(digit @ b'1'..=b'9') => match self.matcher.capture(usize::from(digit - b'1'), self.found)? {
                        Captured::Text(start, end) => made.extend_from_slice(&self.text[start..end]),
                        Captured::Place(at) | Captured::Open(at) => {
                            made.extend_from_slice((at + 1).to_string().as_bytes());
                        }
                    },
                    // What stands behind the last byte is a zero for Lua.
                    byte => made.push(byte.copied().unwrap_or(0)),
                },
                byte => made.push(*byte),
            }
            self.guard.fit(made.len())?;
        }
        Ok(())
    }
}

/// `string.rep`.
fn repeat(lua: &Lua, mut given: Given, guard: &Guard) -> Result<mlua::LuaString, Fault> {
    let text = given.text(lua, 0, "rep")?;
    let (text, count) = (text.as_bytes(), given.number(lua, 1, "rep")?.max(0.0));
    let bytes = text.len() as f64 * count.trunc();
    guard.fit(bytes as usize)?;
    guard.step(bytes as u32 / 64)?;
    Ok(lua.create_string(if text.is_empty() { Vec::new() } else { text.repeat(count as usize) })?)
}
