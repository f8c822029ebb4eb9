//! Forwards scripts with their source where needed, because each node has its own script cache. All nodes have the function
//! libraries.

use std::collections::BTreeMap;
use std::sync::Arc;

use annulus_script::{Script, ScriptCache, ScriptOrigin, ScriptSha, check_syntax};

use crate::command::{CommandError, CommandFlags, CommandRole, OwnedArgs, Services};
use crate::server::pipeline::command::ParsedCommand;
use crate::server::scripts::NO_SCRIPT;

/// The call of a script as an EVAL. The source of an EVAL is cached here too: the client may use its SHA-1 next.
///
/// # Errors
/// The SHA-1 is unknown, or the source does not compile.
pub(super) fn for_forwarding(part: &ParsedCommand<'_>, services: &Services) -> Result<OwnedArgs, CommandError> {
    let argument = part.args.get(1);
    let cache = &services.scripts;
    if is_evalsha(part) {
        let script = ScriptSha::parse(argument).and_then(|digest| cache.get(digest)).ok_or(NO_SCRIPT)?;
        return Ok(as_eval(part, script.text()));
    }
    if cache.get(ScriptSha::compute(argument)).is_none() {
        let script = Script::new(argument).and_then(|script| check_syntax(&script).map(|()| script));
        cache.insert(&Arc::new(script?), ScriptOrigin::Eval);
    }
    Ok(as_eval(part, argument))
}

/// For each EVALSHA among `commands` whose script is not cached, an EVAL with the source from an earlier EVAL among them. That earlier
/// call may fail before it caches the script, or find the cache full.
pub(super) fn inline_sources(commands: &[ParsedCommand<'_>], cache: &ScriptCache) -> Vec<Option<OwnedArgs>> {
    let mut sources = BTreeMap::new();
    let inline = |part: &ParsedCommand<'_>| {
        let argument = (part.is_script() && !part.is_function()).then(|| part.args.get(1))?;
        if !is_evalsha(part) {
            sources.insert(ScriptSha::compute(argument), argument.to_vec());
            return None;
        }
        Some(as_eval(part, sources.get(&ScriptSha::parse(argument).filter(|digest| !cache.contains(*digest))?)?))
    };
    commands.iter().map(inline).collect()
}

/// Whether `cache` has the script of an EVALSHA. `None` for other commands, and for a malformed SHA-1.
pub(super) fn is_cached(part: &ParsedCommand<'_>, cache: &ScriptCache) -> Option<bool> {
    let digest = ScriptSha::parse(is_evalsha(part).then(|| part.args.get(1))?)?;
    // Unlike `contains`, this makes the script the last to be evicted.
    Some(cache.get(digest).is_some())
}

/// Names the script or function that `part` calls, in characters that are safe in an error line.
pub(super) fn describe_script(part: &ParsedCommand<'_>) -> Option<String> {
    const MAX_NAME_BYTES: usize = 64;
    let argument = part.is_script().then(|| part.args.get(1))?;
    if part.is_function() {
        let name = argument.iter().take(MAX_NAME_BYTES).filter(|byte| byte.is_ascii_alphanumeric() || **byte == b'_');
        return Some(format!("function {}", name.copied().map(char::from).collect::<String>()));
    }
    let digest = if is_evalsha(part) { ScriptSha::parse(argument)? } else { ScriptSha::compute(argument) };
    Some(format!("script {digest}"))
}

pub(super) fn is_evalsha(part: &ParsedCommand<'_>) -> bool {
    part.resolved.command.role == CommandRole::EvalSha
}

fn as_eval(part: &ParsedCommand<'_>, source: &[u8]) -> OwnedArgs {
    let name = if part.resolved.command.flags.has(CommandFlags::READONLY) { "eval_ro" } else { "eval" };
    [name.as_bytes(), source].into_iter().chain(part.args.from(2).iter()).collect()
}
