//! Finds the script or the function that a command calls.

use std::sync::Arc;

use annulus_base::types::Args;
use annulus_resp::{Reply, parse_i64};
use annulus_script::{
    CalledFunction, CommandHost, FunctionCall, Interpreter, Invocation, Script, ScriptLimits, ScriptOrigin, ScriptSha,
    StopReason,
};

use crate::command::{CommandError, CommandFlags, CommandRole, Library, Services};
use crate::server::pipeline::command::ParsedCommand;
use crate::server::scripts::NO_SCRIPT;

/// FUNCTION STATS shows only the arguments that fit into this size.
const MAX_SHOWN_BYTES: usize = 64 << 10;

/// The library of the function that a command calls, and the function's index in it. `None` for a script, and for an
/// unknown function.
pub(super) type FoundFunction = Option<(Arc<Library>, usize)>;

/// What a script or a function is called with.
pub(super) struct ScriptInput<'a> {
    keys: Args<'a>,
    arguments: Args<'a>,
    seed: u64,
}

impl<'a> ScriptInput<'a> {
    /// Splits the arguments of an EVAL or FCALL that has `key_count` keys.
    pub(super) fn new(args: Args<'a>, key_count: usize, seed: u64) -> Self {
        ScriptInput { keys: args.from(3).first(key_count), arguments: args.from(3 + key_count), seed }
    }
}

/// What EVAL, FCALL and their variants run.
pub(super) enum Program {
    Script(Arc<Script>),
    /// The function with this index.
    Function(Arc<Library>, usize),
}

impl Program {
    /// Checks the call of a command's function, or looks up or compiles its script. Also returns its number of keys.
    pub(super) fn prepare(
        services: &Services,
        interpreter: &Interpreter,
        part: &ParsedCommand<'_>,
        function: FoundFunction,
    ) -> Result<(Program, usize), CommandError> {
        if !part.is_function() {
            return prepare_script(services, interpreter, part).map(|(script, keys)| (Program::Script(script), keys));
        }
        let (library, index) = function.ok_or(CommandError::text("ERR Function not found"))?;
        let keys = count_keys(part.args, CommandError::text("ERR Bad number of keys provided"))?;
        if part.resolved.command.flags.has(CommandFlags::READONLY) && !library.functions[index].is_read_only() {
            return Err(CommandError::text("ERR Can not execute a script with write flag using *_ro command."));
        }
        Ok((Program::Function(library, index), keys))
    }

    /// Whether it declares that it does not write.
    pub(super) fn is_read_only(&self) -> bool {
        match self {
            Program::Script(script) => script.is_read_only,
            Program::Function(library, index) => library.functions[*index].is_read_only(),
        }
    }

    pub(super) fn run(
        &self,
        interpreter: &Interpreter,
        input: ScriptInput<'_>,
        limits: ScriptLimits,
        host: &mut dyn CommandHost,
        reply: &mut Reply<'_>,
    ) -> Result<(), StopReason> {
        let ScriptInput { keys, arguments, seed } = input;
        match self {
            Program::Script(script) => {
                interpreter.run(&Invocation { script, keys, arguments, seed }, limits, host, reply)
            }
            Program::Function(library, index) => {
                let name = &library.functions[*index].name;
                let library = &library.source;
                interpreter.call(&FunctionCall { library, name, keys, arguments, seed }, limits, host, reply)
            }
        }
    }

    /// Discards what an aborted run has left in the interpreter. A function may have been stopped halfway through
    /// updating its library's variables, or have stored guessed replies in them.
    pub(super) fn discard_state(&self, interpreter: &Interpreter) {
        if let Program::Function(library, _) = self {
            interpreter.reset_library(&library.source);
        }
    }
}

/// Describes a call for FUNCTION STATS. Returns `None` for a script.
pub(super) fn called_function(function: &FoundFunction, part: &ParsedCommand<'_>) -> Option<CalledFunction> {
    let (library, index) = function.as_ref()?;
    let command = part.args.iter().scan(MAX_SHOWN_BYTES, |room, argument| {
        *room = room.checked_sub(argument.len() + 1)?;
        Some(argument.to_vec())
    });
    Some(CalledFunction { name: library.functions[*index].name.clone(), command: command.collect() })
}

impl ParsedCommand<'_> {
    /// Whether it is an EVAL or EVALSHA with a valid number of keys. Redis caches the script of no other call.
    pub(in crate::server) fn is_valid_script_call(&self) -> bool {
        self.is_script() && !self.is_function() && count_keys(self.args, NO_SCRIPT).is_ok()
    }
}

fn count_keys(args: Args<'_>, not_integer: CommandError) -> Result<usize, CommandError> {
    match usize::try_from(parse_i64(args.get(2)).ok_or(not_integer)?) {
        Err(_) => Err(CommandError::text("ERR Number of keys can't be negative")),
        Ok(keys) if keys > args.count() - 3 => {
            Err(CommandError::text("ERR Number of keys can't be greater than number of args"))
        }
        Ok(keys) => Ok(keys),
    }
}

fn prepare_script(
    services: &Services,
    interpreter: &Interpreter,
    part: &ParsedCommand<'_>,
) -> Result<(Arc<Script>, usize), CommandError> {
    let args = part.args;
    let is_by_digest = part.resolved.command.role == CommandRole::EvalSha;
    if is_by_digest && args.get(1).len() != 40 {
        return Err(NO_SCRIPT);
    }
    let keys = count_keys(args, CommandError::NOT_INTEGER)?;
    if is_by_digest {
        let script = ScriptSha::parse(args.get(1)).and_then(|digest| services.scripts.get(digest));
        return script.map(|script| (script, keys)).ok_or(NO_SCRIPT);
    }
    if let Some(script) = services.scripts.get(ScriptSha::compute(args.get(1))) {
        return Ok((script, keys));
    }
    let script = Arc::new(Script::new(args.get(1))?);
    interpreter.compile(&script)?;
    // If the cache is full the script still runs, but cannot be called by its SHA-1.
    services.scripts.insert(&script, ScriptOrigin::Eval);
    Ok((script, keys))
}
