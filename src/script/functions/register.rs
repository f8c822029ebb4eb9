//! `redis.register_function`, which a library calls while it loads.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;

use mlua::{Function, Lua, RegistryKey, Table, Value};

use crate::bridge::{LuaArgs, NativeError, native_function};
use crate::functions::source::{INVALID_NAME, valid_name};
use crate::source::{FLAGS, MAX_SCRIPT_BYTES};
use crate::values::error_table;

/// What a library declares about one of its functions.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FunctionInfo {
    /// Its name, which is not case-sensitive.
    pub name: String,
    /// Its description.
    pub description: Option<Vec<u8>>,
    /// One bit for each flag, in Redis's order. Nodes store this value.
    pub flags: u8,
}

impl FunctionInfo {
    /// Whether it has the flag `no-writes`.
    #[must_use]
    pub fn is_read_only(&self) -> bool {
        self.flags & 1 != 0
    }

    /// Returns the names of its flags.
    pub fn flag_names(&self) -> impl Iterator<Item = &'static str> {
        FLAGS.into_iter().enumerate().filter(|(bit, _)| self.flags & 1 << bit != 0).map(|(_, name)| name)
    }
}

/// The functions that a library has registered.
#[derive(Default)]
pub(super) struct Registered {
    pub(super) functions: Vec<FunctionInfo>,
    /// By name, in lower case.
    pub(super) callbacks: BTreeMap<String, RegistryKey>,
    /// The size of the names and descriptions, which Lua's memory limit does not cover.
    bytes: usize,
}

/// Why a call is refused.
enum Refusal {
    Invalid(&'static str),
    Lua(mlua::Error),
}

impl From<mlua::Error> for Refusal {
    fn from(error: mlua::Error) -> Refusal {
        Refusal::Lua(error)
    }
}

impl From<&'static str> for Refusal {
    fn from(line: &'static str) -> Refusal {
        Refusal::Invalid(line)
    }
}

/// The arguments of one call.
struct Declaration {
    name: Vec<u8>,
    callback: Function,
    description: Option<Vec<u8>>,
    flags: u8,
}

/// Creates a `redis.register_function` that adds to `registered`, and fails once that has been taken.
pub(super) fn function(lua: &Lua, registered: &Rc<RefCell<Option<Registered>>>) -> mlua::Result<Function> {
    let registered = Rc::clone(registered);
    native_function(lua, move |lua, args| {
        let added = match &mut *registered.borrow_mut() {
            Some(registered) => parse(lua, args).and_then(|declaration| registered.add(lua, declaration)),
            None => Err("ERR redis.register_function can only be called on FUNCTION LOAD command".into()),
        };
        match added {
            Ok(()) => Ok(()),
            Err(Refusal::Invalid(line)) => Err(NativeError::Value(error_table(lua, line.as_bytes())?)),
            Err(Refusal::Lua(error)) => Err(NativeError::Lua(error)),
        }
    })
}

impl Registered {
    pub(super) fn is_too_large(&self) -> bool {
        self.bytes > MAX_SCRIPT_BYTES
    }

    fn add(&mut self, lua: &Lua, declaration: Declaration) -> Result<(), Refusal> {
        let Declaration { name, callback, description, flags } = declaration;
        let name = valid_name(&name).ok_or(INVALID_NAME)?;
        if self.callbacks.contains_key(&name.to_ascii_lowercase()) {
            return Err("ERR Function already exists in the library".into());
        }
        self.bytes += size_of::<FunctionInfo>() + name.len() + description.as_ref().map_or(0, Vec::len);
        if self.is_too_large() {
            return Err("ERR too many functions, or their names and descriptions are too long".into());
        }
        self.callbacks.insert(name.to_ascii_lowercase(), lua.create_registry_value(callback)?);
        self.functions.push(FunctionInfo { name, description, flags });
        Ok(())
    }
}

fn parse(lua: &Lua, mut args: LuaArgs) -> Result<Declaration, Refusal> {
    match (args.count(), args.take(0)?, args.take(1)?) {
        (1, Value::Table(named), _) => parse_named(lua, &named),
        (1, ..) => Err("ERR calling redis.register_function with a single argument is only applicable to Lua table \
                        (representing named arguments)."
            .into()),
        (2, name, callback) => {
            let name = text(lua, name)?.ok_or("ERR first argument to redis.register_function must be a string")?;
            let Value::Function(callback) = callback else {
                return Err("ERR second argument to redis.register_function must be a function".into());
            };
            Ok(Declaration { name, callback, description: None, flags: 0 })
        }
        _ => Err("ERR wrong number of arguments to redis.register_function".into()),
    }
}

fn parse_named(lua: &Lua, named: &Table) -> Result<Declaration, Refusal> {
    let (mut name, mut callback, mut description, mut flags) = (None, None, None, 0);
    for pair in named.pairs::<Value, Value>() {
        let (key, value) = pair?;
        let key = text(lua, key)?.ok_or("ERR named argument key given to redis.register_function is not a string")?;
        match (&key.to_ascii_lowercase()[..], value) {
            (b"function_name", value) => {
                let invalid = "ERR function_name argument given to redis.register_function must be a string";
                name = Some(text(lua, value)?.ok_or(invalid)?);
            }
            (b"description", value) => {
                let invalid = "ERR description argument given to redis.register_function must be a string";
                description = Some(text(lua, value)?.ok_or(invalid)?);
            }
            (b"callback", Value::Function(function)) => callback = Some(function),
            (b"callback", _) => {
                return Err("ERR callback argument given to redis.register_function must be a function".into());
            }
            (b"flags", Value::Table(names)) => flags = parse_flags(lua, &names)?,
            (b"flags", _) => {
                return Err(
                    "ERR flags argument to redis.register_function must be a table representing function flags".into(),
                );
            }
            _ => return Err("ERR unknown argument given to redis.register_function".into()),
        }
    }
    let name = name.ok_or("ERR redis.register_function must get a function name argument")?;
    let callback = callback.ok_or("ERR redis.register_function must get a callback argument")?;
    Ok(Declaration { name, callback, description, flags })
}

fn parse_flags(lua: &Lua, names: &Table) -> Result<u8, Refusal> {
    names.sequence_values::<Value>().try_fold(0, |flags, name| {
        let name = text(lua, name?)?.unwrap_or_default();
        let bit = FLAGS.iter().position(|flag| flag.as_bytes().eq_ignore_ascii_case(&name));
        Ok(flags | 1 << bit.ok_or("ERR unknown flag given")?)
    })
}

/// Returns a string, or the text of a number.
fn text(lua: &Lua, value: Value) -> mlua::Result<Option<Vec<u8>>> {
    Ok(lua.coerce_string(value)?.map(|text| text.as_bytes().to_vec()))
}
