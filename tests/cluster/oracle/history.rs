//! What clients have observed: their requests, the replies, and the times of both.

use std::collections::BTreeSet;
use std::fmt;

use crate::sim::resp_value::RespValue;

/// The return time of a request that may still take effect.
pub(crate) const NEVER: i64 = i64::MAX / 4;
/// The character that makes values long. Reports omit it.
pub(crate) const PADDING: &str = "~";

const REFUSALS: [&str; 5] = ["UNAVAILABLE ", "LOADING ", "BUSY ", "EXECABORT ", "MISCONF no space left"];
const LIMITS: [&str; 3] = ["max-pair-bytes", "max-string-bytes", "keys-reply-max"];
const INTERRUPTIONS: [&str; 3] = ["TIMEOUT ", "MISCONF ", "ERR the server is shutting down"];
const READS: &str = "GET MGET STRLEN EXISTS TYPE PTTL KEYS LRANGE LLEN LINDEX HGET HGETALL HLEN SMEMBERS SISMEMBER SCARD \
                     SINTER ZRANGE ZSCORE ZCARD XRANGE XREAD XLEN XPENDING HPTTL TIME RANDOM SPIN JSON.GET JSON.MGET \
                     BF.EXISTS BF.CARD";

/// A Redis command, or one of these:
///
/// - `RANDOM` in a script returns 0 or 1, and `SPIN` takes a long time and returns 0.
/// - `$` in a script stands for the previous reply, or for 0 if that is neither a number nor a string.
/// - `RECEIVE channel message` is the arrival of a message at the subscriber.
#[derive(Clone, Debug)]
pub(crate) struct Command {
    pub(crate) words: Vec<String>,
    /// Whether it is sent as a script of its own, which has the same reply. Its text then starts with `LUA`.
    pub(crate) is_script: bool,
}

impl Command {
    pub(crate) fn parse(text: &str) -> Command {
        let words = text.trim_start_matches("LUA ").split(' ').map(str::to_owned).collect();
        Command { words, is_script: text.starts_with("LUA ") }
    }

    pub(crate) fn name(&self) -> &str {
        &self.words[0]
    }

    /// The keys or the channel that it names.
    pub(crate) fn keys(&self) -> Vec<&str> {
        let arguments = self.words[1..].iter().map(String::as_str);
        match self.name() {
            "KEYS" => Vec::new(),
            "XGROUP" => arguments.skip(1).take(1).collect(),
            "BITOP" => arguments.skip(1).collect(),
            "XREAD" | "XREADGROUP" => arguments.rev().skip(1).take(1).collect(),
            "MGET" | "DEL" | "EXISTS" | "SINTER" | "SUNIONSTORE" => arguments.collect(),
            "MSET" | "MSETNX" => arguments.step_by(2).collect(),
            "JSON.MSET" => arguments.step_by(3).collect(),
            "JSON.MGET" => arguments.take(self.words.len() - 2).collect(),
            "RENAME" | "COPY" | "LMOVE" | "BLMOVE" | "SMOVE" => arguments.take(2).collect(),
            _ => arguments.take(1).collect(),
        }
    }

    pub(crate) fn is_flush(&self) -> bool {
        self.name().starts_with("FLUSH")
    }

    fn is_read(&self) -> bool {
        READS.split(' ').any(|name| name == self.name())
    }

    /// Whether it may read keys that it does not name.
    pub(crate) fn reads_any_key(&self) -> bool {
        self.name() == "KEYS" || self.words.iter().any(|word| word.contains('$'))
    }
}

/// How the commands of a request are sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Form {
    Plain,
    Multi,
    /// MULTI after a WATCH on the same connection.
    Watched,
    /// A script that uses `redis.call`, and so ends at the first error.
    Call,
    /// A script that uses `redis.pcall`.
    Pcall,
}

/// Commands that take effect at one instant.
#[derive(Clone, Debug)]
pub(crate) struct Request {
    pub(crate) form: Form,
    pub(crate) commands: Vec<Command>,
}

impl Request {
    /// Parses commands that are separated by semicolons.
    pub(crate) fn parse(form: Form, text: &str) -> Request {
        Request { form, commands: text.split("; ").map(Command::parse).collect() }
    }

    pub(crate) fn is_read_only(&self) -> bool {
        self.form != Form::Watched && self.commands.iter().all(Command::is_read)
    }

    pub(crate) fn has_write(&self) -> bool {
        self.commands.iter().any(|command| !command.is_read() && command.name() != "WATCH")
    }

    /// The hash tag or key that decides the slot of a plain command on one key.
    pub(crate) fn slot(&self) -> Option<&str> {
        let [command] = &self.commands[..] else { return None };
        let keys = command.keys();
        let [key] = keys[..] else { return None };
        let is_plain = self.form == Form::Plain && !matches!(command.name(), "WATCH" | "PUBLISH" | "RECEIVE");
        key.split('}').next().filter(|_| is_plain)
    }

    /// The keys and channels that it uses, or `None` if it may use any.
    pub(crate) fn keys(&self) -> Option<BTreeSet<&str>> {
        let uses_any = self.commands.iter().any(|command| command.is_flush() || command.reads_any_key());
        (!uses_any && self.form != Form::Watched).then(|| self.commands.iter().flat_map(Command::keys).collect())
    }
}

/// What a client knows about its request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Outcome {
    /// It took effect, and Redis must be able to give this reply.
    Replied(RespValue),
    /// EXEC returned nil, which a cluster may do even if no watched key has changed.
    Discarded,
    /// This error says that it had no effect.
    Refused(String),
    /// It takes effect entirely at any time after its call, or never.
    Unknown(String),
    /// A SET of unknown outcome that has had its timestamp since its return time. It cannot take effect after a command
    /// that was called later and has overwritten its key.
    Stranded,
}

impl Outcome {
    pub(crate) fn of(form: Form, reply: RespValue) -> Outcome {
        let failure = match (&reply, form) {
            (RespValue::Nil, Form::Watched) => Some(Outcome::Discarded),
            // An EXEC that fails as a whole may repeat its error for each command.
            (RespValue::Array(replies), Form::Multi | Form::Watched) => {
                replies.first().filter(|first| replies.iter().all(|other| other == *first)).and_then(Outcome::failure)
            }
            _ => Outcome::failure(&reply),
        };
        failure.unwrap_or(Outcome::Replied(reply))
    }

    fn failure(reply: &RespValue) -> Option<Outcome> {
        let RespValue::Error(text) = reply else { return None };
        if REFUSALS.iter().any(|code| text.starts_with(code)) || text.contains("not executed") || is_limit(text) {
            return Some(Outcome::Refused(text.clone()));
        }
        INTERRUPTIONS.iter().any(|code| text.starts_with(code)).then(|| Outcome::Unknown(text.clone()))
    }

    /// Whether only a fault or an overload can excuse it.
    pub(crate) fn is_failure(&self) -> bool {
        match self {
            Outcome::Replied(_) | Outcome::Discarded => false,
            Outcome::Refused(text) => !is_limit(text),
            Outcome::Unknown(_) | Outcome::Stranded => true,
        }
    }
}

fn is_limit(error: &str) -> bool {
    LIMITS.iter().any(|setting| error.contains(setting))
}

/// One request and its outcome. A history lists those of each connection in the order in which they were sent.
#[derive(Clone, Debug)]
pub(crate) struct Operation {
    pub(crate) connection: usize,
    pub(crate) node: &'static str,
    pub(crate) request: Request,
    pub(crate) outcome: Outcome,
    pub(crate) call_ms: i64,
    pub(crate) return_ms: i64,
}

impl Operation {
    pub(crate) fn reply(&self) -> Option<&RespValue> {
        if let Outcome::Replied(reply) = &self.outcome { Some(reply) } else { None }
    }

    pub(crate) fn is_unknown_write(&self) -> bool {
        matches!(self.outcome, Outcome::Unknown(_) | Outcome::Stranded) && !self.request.is_read_only()
    }

    /// Whether it is a SET or an update of one key, whose outcome is lost with the node that runs it.
    pub(crate) fn is_unknown_update(&self) -> bool {
        let is_transaction = matches!(self.request.commands[0].name(), "DEL" | "XREADGROUP");
        self.is_unknown_write() && self.request.slot().is_some() && !is_transaction
    }

    /// Whether it has replaced or deleted the value of `key`, and has not used it otherwise.
    fn has_overwritten(&self, key: &str) -> bool {
        let replies = match (self.request.form, self.reply()) {
            (Form::Plain, Some(reply)) => std::slice::from_ref(reply),
            (Form::Multi, Some(RespValue::Array(replies))) => replies,
            _ => return false,
        };
        let uses = self.request.commands.iter().zip(replies).filter(|(command, _)| command.keys().contains(&key));
        let [(command, reply)] = Vec::from_iter(uses)[..] else { return false };
        match command.name() {
            "SET" => command.words.len() == 3,
            // A DEL that has not found a key leaves room for a SET to arrive later.
            "DEL" => *reply == RespValue::Integer(command.keys().len() as i64),
            name => name == "MSET",
        }
    }

    /// Whether it is a stranded SET that cannot take effect after `later`.
    pub(crate) fn is_superseded_by(&self, later: &Operation) -> bool {
        self.outcome == Outcome::Stranded
            && later.call_ms >= self.return_ms
            && later.has_overwritten(self.request.commands[0].keys()[0])
    }

    /// The time before which it has taken effect.
    pub(crate) fn latest_ms(&self) -> i64 {
        if self.reply().is_some() { self.return_ms } else { NEVER }
    }
}

impl fmt::Display for Operation {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let text =
            |command: &Command| if command.is_script { "LUA " } else { "" }.to_owned() + &command.words.join(" ");
        let commands = Vec::from_iter(self.request.commands.iter().map(text)).join("; ");
        let end = if self.return_ms == NEVER { String::new() } else { self.return_ms.to_string() };
        write!(out, "{:>6}..{end:<6} c{:<3} {:<5} ", self.call_ms, self.connection, self.node)?;
        match self.request.form {
            Form::Plain => write!(out, "{commands} -> ")?,
            form => write!(out, "{form:?}({commands}) -> ")?,
        }
        match &self.outcome {
            Outcome::Replied(reply) => write!(out, "{reply:?}"),
            other => write!(out, "{other:?}"),
        }
    }
}
