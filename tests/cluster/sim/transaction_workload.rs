//! Random transactions, scripts and plain commands on a few keys, and their encoding as requests.
//!
//! Commands are written as `oracle/model.rs` reads them. Encoding adds a prefix to the keys and pads each
//! value that ends in `+`; decoding a reply removes the padding.

use std::cell::Cell;

use crate::checkers::linearizability::STRIDE;
use crate::oracle::history::{self, Form};
use crate::sim::faults::Rng;
use crate::sim::resp_value::{RespValue, encode_command};

/// Strings, a counter, small lists, large lists and sets.
pub(crate) const KEYS: [&str; 11] = ["s0", "s1", "s2", "n0", "l0", "l1", "b0", "b1", "t0", "t1", "t2"];
/// One padded element makes a list chunked, and four make a set chunked.
const PADDED_BYTES: usize = 1100;
const MEMBERS: [&str; 5] = ["1", "2+", "3+", "4+", "5+"];

/// Weighted templates. In a key, `A` and `B` are different digits. `#` is a fresh value and `@` one of a few members.
type Templates = &'static [(u64, &'static str)];

const SINGLE_KEY: Templates = &[
    (16, "GET sA"),
    (12, "SET sA #"),
    (5, "INCR sA"),
    (4, "DEL sA"),
    (1, "INCR n0"),
    (3, "RPUSH lA #"),
    (2, "LPOP lA"),
    (2, "LRANGE lA 0 -1"),
    (2, "RPUSH bA #+ #+"),
    (2, "LPOP bA"),
    (1, "LRANGE bA 0 -1"),
    (1, "LLEN bA"),
    (3, "SADD tA @"),
    (1, "SREM tA @"),
    (2, "SMEMBERS tA"),
];
const MULTI_KEY: Templates = &[
    (4, "RENAME sA sB"),
    (4, "MSETNX sA # sB #"),
    (2, "COPY sA sB REPLACE"),
    (4, "LMOVE lA lB LEFT RIGHT"),
    (4, "LMOVE bA bB LEFT RIGHT"),
    (1, "RENAME bA bB"),
    (3, "SUNIONSTORE tA tB t2"),
    (1, "RENAME tA tB"),
    (2, "SMOVE tA tB @"),
    (1, "SINTER tA tB"),
];
const TRANSACTIONS: Templates = &[
    (5, "GET sA; SET sB #"),
    (3, "GET sA; GET sB"),
    (2, "MGET s0 s1 s2"),
    (3, "MSET sA # sB #"),
    (2, "INCR sA; INCR sB"),
    (2, "DEL sA sB"),
    (1, "LRANGE l0 0 -1; LRANGE l1 0 -1; LLEN b0; LLEN b1"),
];
/// `$` stands for the previous reply.
const COMPUTED: Templates =
    &[(2, "EXISTS sA lA; SET s$ # GET"), (1, "DEL sA; GET s$; SET sB #"), (1, "SADD tA @; INCR s$")];

/// A kind of request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    /// A command on one key.
    Plain,
    /// A command on several keys.
    Command,
    Multi,
    /// MULTI after a WATCH and a read of one key.
    Watch,
    /// A script that declares its keys.
    Script,
    /// A script that declares no keys, and computes one from a reply.
    Computed,
}

/// Kinds and their weights.
const KINDS: &[(u64, Kind)] = &[
    (30, Kind::Plain),
    (8, Kind::Command),
    (9, Kind::Multi),
    (4, Kind::Watch),
    (6, Kind::Script),
    (3, Kind::Computed),
];

/// Commands that must take effect atomically, and how they are sent.
pub(crate) struct Request {
    pub(crate) kind: Kind,
    pub(crate) commands: Vec<String>,
}

/// Draws requests whose values are all different.
pub(crate) struct Generator {
    kinds: Vec<(u64, Kind)>,
    values: Cell<u64>,
}

fn pick<T: Copy>(rng: &mut Rng, choices: &[(u64, T)]) -> T {
    let mut drawn = rng.below(choices.iter().map(|(weight, _)| weight).sum());
    let is_drawn = |(weight, _): &&(u64, T)| drawn.checked_sub(*weight).map(|rest| drawn = rest).is_none();
    choices.iter().find(is_drawn).unwrap().1
}

impl Generator {
    /// Uses all kinds, or those that `ANNULUS_CLUSTER_KINDS` names.
    pub(crate) fn new() -> Generator {
        let named = std::env::var("ANNULUS_CLUSTER_KINDS").ok();
        let is_selected = |(_, kind): &(u64, Kind)| {
            named.as_ref().is_none_or(|named| named.split(' ').any(|name| name == format!("{kind:?}")))
        };
        Generator { kinds: KINDS.iter().copied().filter(is_selected).collect(), values: Cell::new(0) }
    }

    pub(crate) fn has(&self, kind: Kind) -> bool {
        self.kinds.iter().any(|(_, selected)| *selected == kind)
    }

    pub(crate) fn draw(&self, rng: &mut Rng) -> Request {
        let kind = pick(rng, &self.kinds);
        let tables: Vec<Templates> = match kind {
            Kind::Plain => vec![SINGLE_KEY],
            Kind::Command => vec![MULTI_KEY],
            Kind::Computed => vec![COMPUTED],
            _ if rng.below(2) == 0 => vec![TRANSACTIONS],
            _ => (0..=rng.below(4)).map(|_| pick(rng, &[(2, SINGLE_KEY), (1, MULTI_KEY)])).collect(),
        };
        let templates: Vec<&str> = tables.into_iter().map(|table| pick(rng, table)).collect();
        Request { kind, commands: templates.iter().flat_map(|template| self.fill(rng, template)).collect() }
    }

    /// A request of one command on one key. It is wrapped in MULTI if plain commands are not selected.
    pub(crate) fn single(&self, command: String) -> Request {
        Request { kind: if self.has(Kind::Plain) { Kind::Plain } else { Kind::Multi }, commands: vec![command] }
    }

    /// A command that writes to `key`.
    pub(crate) fn write_command(&self, key: &str) -> String {
        match &key[..1] {
            "l" => format!("RPUSH {key} {}", self.fresh_value()),
            "b" => format!("RPUSH {key} {}+", self.fresh_value()),
            "t" => format!("SADD {key} {}", self.fresh_value()),
            _ => format!("SET {key} {}", self.fresh_value()),
        }
    }

    fn fresh_value(&self) -> u64 {
        self.values.set(self.values.get() + 1);
        self.values.get() * STRIDE
    }

    fn fill(&self, rng: &mut Rng, template: &str) -> Vec<String> {
        let keys = if template.contains(" lA") || template.contains(" bA") { 2 } else { 3 };
        let first = rng.below(keys);
        let second = (first + 1 + rng.below(keys - 1)) % keys;
        let mut word = |word: &str| match word.as_bytes() {
            [b'#', ..] => word.replace('#', &self.fresh_value().to_string()),
            b"@" => MEMBERS[rng.below(MEMBERS.len() as u64) as usize].to_owned(),
            [family, b'A'] => format!("{}{first}", char::from(*family)),
            [family, b'B'] => format!("{}{second}", char::from(*family)),
            _ => word.to_owned(),
        };
        template.split("; ").map(|command| command.split(' ').map(&mut word).collect::<Vec<_>>().join(" ")).collect()
    }
}

/// A command that reads all of `key`.
pub(crate) fn read_command(key: &str) -> String {
    match &key[..1] {
        "l" | "b" => format!("LRANGE {key} 0 -1"),
        "t" => format!("SMEMBERS {key}"),
        _ => format!("GET {key}"),
    }
}

fn encode_word(prefix: &str, word: &str) -> String {
    match word {
        _ if KEYS.contains(&word) => format!("{prefix}{word}"),
        _ if word.ends_with('+') => word.to_owned() + &"+".repeat(PADDED_BYTES),
        _ => word.to_owned(),
    }
}

/// Encodes one command.
pub(crate) fn encode_line(prefix: &str, command: &str) -> Vec<u8> {
    encode_command(&command.split(' ').map(|word| encode_word(prefix, word).into_bytes()).collect::<Vec<_>>())
}

impl Request {
    /// Returns the bytes to send and the number of replies to expect.
    pub(crate) fn encode(&self, prefix: &str) -> (Vec<u8>, usize) {
        let lines: Vec<&str> = self.commands.iter().map(String::as_str).collect();
        let lines = match self.kind {
            Kind::Plain | Kind::Command => lines,
            Kind::Multi | Kind::Watch => [&["MULTI"], &lines[..], &["EXEC"]].concat(),
            Kind::Script | Kind::Computed => return (self.encode_script(prefix), 1),
        };
        (lines.iter().flat_map(|line| encode_line(prefix, line)).collect(), lines.len())
    }

    /// The request as the oracle's model reads it.
    pub(crate) fn modelled(&self) -> history::Request {
        let form = match self.kind {
            Kind::Plain | Kind::Command => Form::Plain,
            Kind::Multi => Form::Multi,
            Kind::Watch => Form::Watched,
            Kind::Script | Kind::Computed => Form::Pcall,
        };
        history::Request::parse(form, &self.commands.join("; "))
    }

    /// An EVAL that runs the commands and returns their replies, like EXEC.
    fn encode_script(&self, prefix: &str) -> Vec<u8> {
        let (mut keys, mut arguments, mut script) = (Vec::new(), Vec::new(), "local r = {}".to_owned());
        for command in &self.commands {
            let mut expression = |word: &str| {
                if let Some(family) = word.strip_suffix('$') {
                    return format!("'{prefix}{family}' .. r[#r]");
                }
                let is_declared = self.kind == Kind::Script && KEYS.contains(&word);
                let (name, list) = if is_declared { ("KEYS", &mut keys) } else { ("ARGV", &mut arguments) };
                list.push(encode_word(prefix, word));
                format!("{name}[{}]", list.len())
            };
            let call = if command.starts_with("RENAME") { "pcall" } else { "call" };
            let expressions: Vec<String> = command.split(' ').map(&mut expression).collect();
            script = format!("{script} r[#r + 1] = redis.{call}({})", expressions.join(", "));
        }
        let head = ["EVAL".to_owned(), script + " return r", keys.len().to_string()];
        encode_command(&head.into_iter().chain(keys).chain(arguments).map(String::into_bytes).collect::<Vec<_>>())
    }
}

/// Removes padding. Truncated padding stays and fails the check.
pub(crate) fn decode(reply: RespValue) -> RespValue {
    match reply {
        RespValue::Array(list) => RespValue::Array(list.into_iter().map(decode).collect()),
        RespValue::Bulk(bytes) => RespValue::Bulk(bytes.strip_suffix(&[b'+'; PADDED_BYTES]).unwrap_or(&bytes).to_vec()),
        other => other,
    }
}
