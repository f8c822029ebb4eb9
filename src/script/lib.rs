//! Lua 5.1 scripting as in Redis 7.0: a script gets `KEYS` and `ARGV`, calls `redis.call`, and returns one reply.
//!
//! ```text
//! source       a script's text, SHA-1 and shebang
//! cache        the node's script cache, and the script that blocks writers
//! interpreter  one Lua state, which compiles scripts and runs them for a host
//! functions    function libraries
//! bytecode     detects assignments to globals
//! launcher     starts a script and fetches its result
//! guard        time and memory limits
//! bridge       calls from Lua to Rust
//! host_call    `redis.call`
//! values       conversion between replies and Lua values
//! library      the libraries available to scripts
//! ```
//!
//! A script's commands are executed by its [`CommandHost`]; this module knows nothing of commands or keys.
//!
//! Invariant: a script has no lasting effect except through its host. Tables shared by all scripts are read-only, and a
//! state that has grown nevertheless is discarded. Only a function library keeps its own variables between calls.
//! Invariant: a script that must stop does stop; see `guard`.
//! Invariant: strings are bytes, never text.
//!
//! # Security advisories
//!
//! The Lua advisories of Redis and Valkey up to September 2026. `src/build.rs` patches Lua; `tests/redis/scripts.rs`
//! has a script for
//! each row that does not say "no test".
//!
//! | CVE | flaw | here |
//! | --- | --- | --- |
//! | 2014-5461 | stack overflow in a vararg function with many parameters | fixed in `lua-src` |
//! | 2015-4335 | bytecode escapes the sandbox | only source text is loaded |
//! | 2015-8080, 2018-11219, 2020-14147 | integer overflows in `struct` | written in safe Rust |
//! | 2018-11218 | stack overflow in `cmsgpack` with many arguments | written in safe Rust |
//! | 2021-32626 | a deeply nested reply overflows Lua's stack | mlua checks the stack; replies nest 200 deep at most |
//! | 2021-32672 | over-read in the debugger | there is no debugger |
//! | 2022-0543 | `package` is reachable | `package`, `os`, `io` and `debug` are not loaded |
//! | 2022-24735, 2022-24736 | a script changes globals that later scripts or the server use | globals are read-only; Rust calls none by name |
//! | 2022-24834 | heap overflows in `cjson` and `cmsgpack` | written in safe Rust, bounded by the memory limit |
//! | 2024-31449 | `bit.tohex` with a width of -2^31 | written in safe Rust |
//! | 2024-46981 | finalizers use freed memory when the state closes | no `newproxy`, so no finalizers; the collector cannot be tuned |
//! | 2025-46817 | integer overflow in `unpack` | compiled with `-fwrapv`, which keeps Lua's own check |
//! | 2025-46818 | metatables of basic types and environments can be changed | the string metatable is hidden; no `getfenv` or `setfenv` |
//! | 2025-46819 | integer overflow in a long string's delimiter | patched |
//! | 2025-49844 | a reader of `load` has the chunk name collected | `load` reads all input before the parser starts |
//! | 2025-67733 | CR LF in an error forges replies | replaced by spaces |
//! | 2026-23631 | a full sync frees the state under a running script | no test: a state is borrowed while it runs, and only its thread drops it |
//!
//! Source: Redis 7.0.15 (behaviour, names, errors); the Lua 5.1 reference manual.

mod bridge;
mod bytecode;
mod cache;
mod error;
mod functions;
mod guard;
mod host_call;
mod interpreter;
mod launcher;
mod library;
mod source;
#[cfg(test)]
mod tests;
mod values;

use annulus_base::types::Args;
use annulus_resp::{Digits, Protocol};

pub use cache::{CalledFunction, RunningScript, ScriptCache, ScriptOrigin};
pub use error::SourceError;
pub use functions::{FunctionCall, FunctionInfo, LibrarySource};
pub use guard::{MemoryHook, ScriptLimits, StopReason};
pub use interpreter::{Interpreter, Invocation, Options, check_syntax};
pub use source::{Script, ScriptSha};

/// Executes the commands that a script calls.
pub trait CommandHost {
    /// Executes a command and appends its reply, which may be an error, to `reply` in `protocol`.
    ///
    /// # Errors
    /// The script must stop at once. The code that runs it knows the reason.
    fn call(&mut self, args: Args<'_>, protocol: Protocol, reply: &mut Vec<u8>) -> Result<(), Stopped>;

    /// Like [`CommandHost::call`], for a call that is a statement. The script sees the reply only if it is an error.
    ///
    /// # Errors
    /// As for [`CommandHost::call`].
    fn call_as_statement(&mut self, args: Args<'_>, protocol: Protocol, reply: &mut Vec<u8>) -> Result<(), Stopped> {
        self.call(args, protocol, reply)
    }

    /// How the script's doubles are written, in arguments and in its reply.
    fn digits(&self) -> Digits {
        Digits::default()
    }

    /// Whether the script's user may run a command; `None` if it is not a valid command.
    fn may_call(&self, _args: Args<'_>) -> Option<bool> {
        Some(true)
    }
}

/// A script was stopped.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Stopped;
