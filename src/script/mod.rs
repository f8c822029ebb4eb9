//! Scripts in Lua 5.1, as Redis 7.0 runs them: `KEYS` and `ARGV` in, one reply out, `redis.call` in between.
//!
//! ```text
//! source       a script's text, its SHA-1, and what its first line says of it
//! shelf        the scripts that a node knows, and the one that keeps others waiting
//! interpreter  one state of Lua: compiles scripts and runs them for a host
//! bytecode     whether a script assigns to a global
//! launcher     how a script is begun, and what it ends with
//! guard        how long, and with how much memory
//! bridge       how Lua calls functions in Rust
//! desk         what `redis.call` does
//! values       replies as values of Lua, and values of Lua as replies
//! library      what scripts find there beside Lua's own functions
//! ```
//!
//! What a script asks for is done by its [`Host`]: this module knows no commands, and no keys.
//!
//! Invariant: nothing that a script does outlives it but through its host. Tables that all scripts see cannot be written to, and a
//! state that has grown all the same is thrown away.
//! Invariant: a script that has to stop does stop: see `guard`.
//! Invariant: strings are bytes, never text.
//!
//! Source: Redis 7.0.15 (behaviour, names, errors); the Lua 5.1 reference manual.

mod bridge;
mod bytecode;
mod desk;
mod guard;
mod interpreter;
mod launcher;
mod library;
mod shelf;
mod source;
#[cfg(test)]
mod tests;
mod values;

use crate::resp::Protocol;
use crate::types::Args;

pub use guard::{Limits, Stop};
pub use interpreter::{Interpreter, Invocation, Options, check};
pub use shelf::{Origin, Running, Shelf};
pub use source::{Digest, Script};

/// Does what a script asks for.
pub trait Host {
    /// Carries out a command and appends its reply, errors included, in `protocol` to `reply`.
    ///
    /// # Errors
    /// The script is to stop at once: whoever runs it knows why.
    fn call(&mut self, args: Args<'_>, protocol: Protocol, reply: &mut Vec<u8>) -> Result<(), Stopped>;
}

/// A script was stopped.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Stopped;
