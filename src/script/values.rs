//! Conversion between RESP replies and Lua values.
//!
//! | reply | Lua | reply |
//! | --- | --- | --- |
//! | integer | number | integer, truncated |
//! | bulk | string | bulk |
//! | array | table indexed from 1 | array up to the first nil |
//! | status, error | `{ok=..}`, `{err=..}` | the same |
//! | null | `false`; with RESP3 nil | null |
//! | | `true` | 1; with RESP3 true |
//! | map, set, double, big number, verbatim | `{map=..}`, `{set=..}`, `{double=..}`, `{big_number=..}`, `{verbatim_string=..}` | the same |
//!
//! Source: Redis 7.0.15 `script_lua.c`.

use annulus_resp::{Digits, Protocol, Reply, parse_i64};
use mlua::{Lua, Table, Value};

use crate::guard::ScriptGuard;

/// Maximum nesting of tables, which also ends cycles.
const MAX_DEPTH: usize = 200;

/// Appends a value as a command argument. Returns `false` if it is neither a string nor a number.
pub(super) fn append_argument(value: &Value, digits: Digits, out: &mut Vec<u8>) -> bool {
    match value {
        Value::String(text) => out.extend_from_slice(&text.as_bytes()),
        Value::Integer(number) => digits.format_preferring_integer(*number as f64, out),
        // Redis 7.0 keeps the sign of zero.
        Value::Number(number) if digits == Digits::Seventeen && *number == 0.0 => digits.format(*number, out),
        Value::Number(number) => digits.format_preferring_integer(*number, out),
        _ => return false,
    }
    true
}

/// Decodes consecutive replies that this node has written.
pub(super) struct ReplyDecoder<'a>(pub(super) &'a [u8]);

impl<'a> ReplyDecoder<'a> {
    /// Consumes the next line and returns it without its CRLF.
    fn line(&mut self) -> &'a [u8] {
        let end = self.0.iter().position(|byte| *byte == b'\r').unwrap_or(self.0.len());
        let (line, rest) = self.0.split_at(end);
        self.0 = rest.get(2..).unwrap_or_default();
        line
    }

    fn bytes(&mut self, count: usize) -> &'a [u8] {
        let (bytes, rest) = self.0.split_at(count.min(self.0.len()));
        self.0 = rest.get(2..).unwrap_or_default();
        bytes
    }

    /// Converts the next reply to a Lua value.
    pub(super) fn next(&mut self, lua: &Lua) -> mlua::Result<Value> {
        let (kind, text) = self.line().split_first().unwrap_or((&b'_', &[]));
        let number = || parse_i64(text).unwrap_or_default();
        let one = |name: &str, value: Value| single_field_table(lua, name, value);
        Ok(match kind {
            b':' => Value::Integer(number()),
            b'$' | b'*' if text == b"-1" => Value::Boolean(false),
            b'$' => Value::String(lua.create_string(self.bytes(number() as usize))?),
            b'+' => one("ok", Value::String(lua.create_string(text)?))?,
            b'-' => error_table(lua, text)?,
            b'*' | b'>' => {
                let count = number() as usize;
                let table = lua.create_table_with_capacity(count, 0)?;
                for index in 1..=count {
                    table.raw_set(index, self.next(lua)?)?;
                }
                Value::Table(table)
            }
            b'%' => {
                let table = lua.create_table()?;
                for _ in 0..number() {
                    let key = self.next(lua)?;
                    table.raw_set(key, self.next(lua)?)?;
                }
                one("map", Value::Table(table))?
            }
            b'~' => {
                let table = lua.create_table()?;
                for _ in 0..number() {
                    table.raw_set(self.next(lua)?, true)?;
                }
                one("set", Value::Table(table))?
            }
            b'#' => Value::Boolean(text == b"t"),
            b',' => one("double", Value::Number(read_double(text)))?,
            b'(' => one("big_number", Value::String(lua.create_string(text)?))?,
            b'=' => {
                let (format, text) = self.bytes(number() as usize).split_at_checked(4).unwrap_or_default();
                let parts = lua.create_table()?;
                parts.raw_set("string", lua.create_string(text)?)?;
                parts.raw_set("format", lua.create_string(format.get(..3).unwrap_or_default())?)?;
                one("verbatim_string", Value::Table(parts))?
            }
            _ => Value::Nil,
        })
    }
}

fn read_double(text: &[u8]) -> f64 {
    std::str::from_utf8(text).ok().and_then(|text| text.parse().ok()).unwrap_or(f64::NAN)
}

/// Creates the table `{name=value}`.
pub(super) fn single_field_table(lua: &Lua, name: &str, value: Value) -> mlua::Result<Value> {
    let table = lua.create_table_with_capacity(0, 1)?;
    table.raw_set(name, value)?;
    Ok(Value::Table(table))
}

/// Creates an error as scripts see it: `{err="CODE text"}`, with the code `ERR` if `line` is one word.
pub(super) fn error_table(lua: &Lua, line: &[u8]) -> mlua::Result<Value> {
    let text = match line.contains(&b' ') {
        true => lua.create_string(line)?,
        false => lua.create_string([b"ERR ", line].concat())?,
    };
    single_field_table(lua, "err", Value::String(text))
}

/// Writes a script's return value as a reply.
pub(super) struct ResultEncoder<'a, 'b> {
    pub(super) reply: &'a mut Reply<'b>,
    /// The script's protocol version, which determines how its booleans are written.
    pub(super) protocol: Protocol,
    pub(super) digits: Digits,
    pub(super) guard: &'a ScriptGuard,
}

impl ResultEncoder<'_, '_> {
    /// Writes a value as a reply.
    pub(super) fn write(&mut self, value: &Value, depth: usize) -> mlua::Result<()> {
        // A small table may reference one long string a million times.
        if self.guard.step(1).is_err() || self.guard.check_memory(self.reply.buffered_bytes()).is_err() {
            return Err(mlua::Error::MemoryError(String::new()));
        }
        match value {
            Value::String(text) => self.reply.bulk(&text.as_bytes()),
            Value::Boolean(truth) => match (self.protocol, truth) {
                (Protocol::Resp3, truth) => self.reply.boolean(*truth),
                (Protocol::Resp2, true) => self.reply.integer(1),
                (Protocol::Resp2, false) => self.reply.null(),
            },
            Value::Integer(number) => self.reply.integer(*number),
            Value::Number(number) => self.reply.integer(truncate_to_integer(*number)),
            Value::Table(_) if depth >= MAX_DEPTH => self.reply.error("ERR reached lua stack limit"),
            Value::Table(table) => self.write_table(table, depth + 1)?,
            _ => self.reply.null(),
        }
        Ok(())
    }

    fn write_table(&mut self, table: &Table, depth: usize) -> mlua::Result<()> {
        if let Value::String(text) = table.raw_get("err")? {
            self.reply.error(&*text.as_bytes());
        } else if let Value::String(text) = table.raw_get("ok")? {
            self.reply.raw(b"+");
            self.reply.raw(&single_line(&text.as_bytes()));
            self.reply.raw(b"\r\n");
        } else if let Some(number) = as_number(&table.raw_get("double")?) {
            self.reply.double(number, self.digits);
        } else if let Value::String(digits) = table.raw_get("big_number")? {
            self.reply.big_number(&String::from_utf8_lossy(&single_line(&digits.as_bytes())));
        } else if let Some(text) = verbatim(&table.raw_get("verbatim_string")?)? {
            self.reply.verbatim(&text);
        } else if let Value::Table(map) = table.raw_get("map")? {
            self.write_entries(&map, true, depth)?;
        } else if let Value::Table(set) = table.raw_get("set")? {
            self.write_entries(&set, false, depth)?;
        } else {
            self.write_array(table, depth)?;
        }
        Ok(())
    }

    /// Writes a table as a map, or its keys as a set.
    fn write_entries(&mut self, table: &Table, is_map: bool, depth: usize) -> mlua::Result<()> {
        let (count, mut written) = (table.pairs::<Value, Value>().count(), 0);
        match is_map {
            true => self.reply.map(count),
            false => self.reply.set(count),
        }
        for pair in table.pairs::<Value, Value>() {
            let (key, value) = pair?;
            self.write(&key, depth)?;
            if is_map {
                self.write(&value, depth)?;
            }
            written += 1;
        }
        // A reply shorter than its header would leave the client waiting.
        match written == count {
            true => Ok(()),
            false => Err(mlua::Error::runtime("entries of a weak table were collected while the reply was written")),
        }
    }

    fn write_array(&mut self, table: &Table, depth: usize) -> mlua::Result<()> {
        let mut count = 0;
        while !table.raw_get::<Value>(count + 1)?.is_nil() {
            count += 1;
        }
        self.reply.array(count);
        for index in 1..=count {
            self.write(&table.raw_get(index)?, depth)?;
        }
        Ok(())
    }
}

/// Converts a double to an integer as the processors that Redis runs on do.
fn truncate_to_integer(number: f64) -> i64 {
    const LIMIT: f64 = 9_223_372_036_854_775_808.0;
    if (-LIMIT..LIMIT).contains(&number) { number as i64 } else { i64::MIN }
}

fn as_number(value: &Value) -> Option<f64> {
    match value {
        Value::Integer(number) => Some(*number as f64),
        Value::Number(number) => Some(*number),
        _ => None,
    }
}

fn verbatim(value: &Value) -> mlua::Result<Option<String>> {
    let Value::Table(parts) = value else { return Ok(None) };
    match (parts.raw_get("format")?, parts.raw_get("string")?) {
        (Value::String(_), Value::String(text)) => Ok(Some(text.to_string_lossy())),
        _ => Ok(None),
    }
}

/// Replaces CR and LF in `text` with spaces.
fn single_line(text: &[u8]) -> Vec<u8> {
    text.iter().map(|byte| if matches!(byte, b'\r' | b'\n') { b' ' } else { *byte }).collect()
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use annulus_env::os::OsClock;
    use annulus_resp::{Digits, Protocol, Reply};
    use mlua::{Lua, Value};

    use super::{MAX_DEPTH, ReplyDecoder, ResultEncoder, append_argument};
    use crate::guard::ScriptGuard;

    fn guard() -> ScriptGuard {
        ScriptGuard::new(Arc::new(OsClock::default()), 1 << 20)
    }

    /// Asserts the reply for `expression`, given the protocol versions of the script and of the client.
    fn check_reply(expression: &str, (script, client): (Protocol, Protocol), expected: &str) {
        let lua = Lua::new();
        let value: Value = lua.load(expression).eval().expect("an expression");
        let mut out = Vec::new();
        let mut reply = Reply::new(&mut out, client);
        ResultEncoder { reply: &mut reply, protocol: script, guard: &guard(), digits: Digits::Seventeen }
            .write(&value, 0)
            .expect("room");
        assert_eq!(String::from_utf8_lossy(&out), expected, "{expression}");
    }

    #[test]
    fn values_become_replies() {
        const RESP2: (Protocol, Protocol) = (Protocol::Resp2, Protocol::Resp2);
        const RESP3: (Protocol, Protocol) = (Protocol::Resp3, Protocol::Resp3);
        for (expression, expected) in [
            ("3.99", ":3\r\n"),
            ("-3.99", ":-3\r\n"),
            ("1e300", ":-9223372036854775808\r\n"),
            ("0/0", ":-9223372036854775808\r\n"),
            ("'a\\0b'", "$3\r\na\0b\r\n"),
            ("true", ":1\r\n"),
            ("false", "$-1\r\n"),
            ("nil", "$-1\r\n"),
            ("print", "$-1\r\n"),
            ("{1,2,nil,4}", "*2\r\n:1\r\n:2\r\n"),
            ("{1,{'x',{}}}", "*2\r\n:1\r\n*2\r\n$1\r\nx\r\n*0\r\n"),
            ("{ok='a\\r\\nb'}", "+a  b\r\n"),
            ("{err='MY fault'}", "-MY fault\r\n"),
            ("{err=1}", "*0\r\n"),
            ("{double=0.5}", "$3\r\n0.5\r\n"),
            ("{map={a=1}}", "*2\r\n$1\r\na\r\n:1\r\n"),
            ("{set={a=true}}", "*1\r\n$1\r\na\r\n"),
            ("{big_number='12'}", "$2\r\n12\r\n"),
            ("{verbatim_string={format='txt',string='x'}}", "$1\r\nx\r\n"),
        ] {
            check_reply(expression, RESP2, expected);
        }
        for (expression, expected) in [
            ("true", "#t\r\n"),
            ("false", "#f\r\n"),
            ("nil", "_\r\n"),
            ("{double=0.5}", ",0.5\r\n"),
            ("{map={a=1}}", "%1\r\n$1\r\na\r\n:1\r\n"),
            ("{set={a=true}}", "~1\r\n$1\r\na\r\n"),
            ("{big_number='12'}", "(12\r\n"),
            ("{verbatim_string={format='txt',string='x'}}", "=5\r\ntxt:x\r\n"),
        ] {
            check_reply(expression, RESP3, expected);
        }
        check_reply("false", (Protocol::Resp2, Protocol::Resp3), "_\r\n");
    }

    #[test]
    fn cyclic_table_hits_the_depth_limit() {
        let expected = "*1\r\n".repeat(MAX_DEPTH) + "-ERR reached lua stack limit\r\n";
        let (lua, mut out) = (Lua::new(), Vec::new());
        let value: Value = lua.load("local t = {} t[1] = t return t").eval().expect("a table");
        let mut reply = Reply::new(&mut out, Protocol::Resp2);
        ResultEncoder { reply: &mut reply, protocol: Protocol::Resp2, guard: &guard(), digits: Digits::Seventeen }
            .write(&value, 0)
            .expect("room");
        assert_eq!(String::from_utf8_lossy(&out), expected);
    }

    #[test]
    fn replies_become_values() {
        for (reply, test) in [
            (":-7\r\n", "r == -7"),
            ("$3\r\na\0b\r\n", "r == 'a\\0b'"),
            ("$0\r\n\r\n", "r == ''"),
            ("$-1\r\n", "r == false"),
            ("*-1\r\n", "r == false"),
            ("_\r\n", "r == nil"),
            ("+OK\r\n", "r.ok == 'OK'"),
            ("-ERR no way\r\n", "r.err == 'ERR no way'"),
            ("-BAD\r\n", "r.err == 'ERR BAD'"),
            ("*3\r\n:1\r\n$-1\r\n*1\r\n+x\r\n", "#r == 3 and r[1] == 1 and r[2] == false and r[3][1].ok == 'x'"),
            ("%1\r\n$1\r\na\r\n:1\r\n", "r.map.a == 1"),
            ("~1\r\n$1\r\na\r\n", "r.set.a == true"),
            ("#t\r\n", "r == true"),
            (",0.5\r\n", "r.double == 0.5"),
            ("(99\r\n", "r.big_number == '99'"),
            ("=5\r\ntxt:x\r\n", "r.verbatim_string.string == 'x' and r.verbatim_string.format == 'txt'"),
        ] {
            let lua = Lua::new();
            let value = ReplyDecoder(reply.as_bytes()).next(&lua).expect("room");
            lua.globals().set("r", value).expect("room");
            assert_eq!(lua.load(test).eval::<bool>().ok(), Some(true), "{reply:?} {test}");
        }
    }

    #[test]
    fn numbers_are_written_with_all_their_digits() {
        for (expression, expected) in [
            ("0.1", "0.10000000000000001"),
            ("1e20", "1e+20"),
            ("1e17", "100000000000000000"),
            ("-2^62", "-4611686018427387904"),
            ("99999999999999984", "99999999999999984"),
            ("-0.0", "-0"),
            ("-5", "-5"),
            ("'x\\255'", "x\u{fffd}"),
        ] {
            let (lua, mut text) = (Lua::new(), Vec::new());
            let value = lua.load(expression).eval().expect("a value");
            assert!(append_argument(&value, Digits::Seventeen, &mut text));
            assert_eq!(String::from_utf8_lossy(&text), expected, "{expression}");
        }
        assert!(!append_argument(&Value::Boolean(true), Digits::Seventeen, &mut Vec::new()));
    }
}
