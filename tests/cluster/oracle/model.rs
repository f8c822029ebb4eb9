//! A sequential model of one Redis database. It shares no code with the product.
//!
//! A request can have several results, because SPOP and scripts draw random numbers, and because clients know only a
//! range for the time at which a key expires. A key expires before the first use that a request makes of it, and so never
//! inside a transaction. The model has no empty strings or streams.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;
use std::rc::Rc;

use crate::oracle::history::{Form, Operation};
use crate::oracle::values::{CommandResult, Expected, NIL, Value, WRONG_TYPE, bulk, integer, status, unordered};
use crate::sim::resp_value::RespValue;

/// The ways in which a history may differ from that of one Redis. The default allows none.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Tolerance {
    /// By how much a key may expire early or late.
    pub(crate) clock_ms: i64,
    /// Whether a connection's plain commands on different slots may overtake each other.
    pub(crate) slot_order: bool,
    /// Whether PUBLISH may fail to count the subscriber.
    pub(crate) subscriber_count: bool,
    /// Whether the messages of a channel may overtake each other.
    pub(crate) message_order: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Entry {
    value: Value,
    expiry_ms: Option<RangeInclusive<i64>>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct State {
    keys: BTreeMap<String, Rc<Entry>>,
    /// The key that each connection watches, for as long as that key is unchanged.
    watches: BTreeMap<usize, String>,
    /// The messages of each channel that are on their way to its one subscriber.
    messages: BTreeMap<String, Vec<String>>,
}

impl State {
    /// Returns every reply that `operation` can get, each with the state that follows.
    pub(crate) fn results(&self, operation: &Operation, tolerance: Tolerance) -> Vec<(Expected, State)> {
        let mut results = Vec::new();
        let mut untried = vec![Vec::new()];
        while let Some(path) = untried.pop() {
            let choices = Choices { path, used: 0, untried: &mut untried };
            let mut execution = Execution { state: self.clone(), operation, tolerance, choices, used: BTreeSet::new() };
            let reply = execution.request();
            let mut next = execution.state;
            let is_watch = operation.request.commands[0].name() == "WATCH";
            next.watches.retain(|connection, key| {
                (is_watch && *connection == operation.connection) || self.keys.get(key) == next.keys.get(key)
            });
            results.push((reply, next));
        }
        results
    }
}

/// One path through the tree of a request's choices. The branches that it passes are noted for later executions.
struct Choices<'a> {
    path: Vec<usize>,
    used: usize,
    untried: &'a mut Vec<Vec<usize>>,
}

impl Choices<'_> {
    fn below(&mut self, count: usize) -> usize {
        if self.used == self.path.len() {
            self.untried.extend((1..count).map(|other| [&self.path[..], &[other]].concat()));
            self.path.push(0);
        }
        self.used += 1;
        self.path[self.used - 1]
    }
}

struct Execution<'a> {
    state: State,
    operation: &'a Operation,
    tolerance: Tolerance,
    choices: Choices<'a>,
    /// The keys that can no longer expire during this request.
    used: BTreeSet<String>,
}

impl Execution<'_> {
    fn request(&mut self) -> Expected {
        let Operation { request, connection, .. } = self.operation;
        if request.form == Form::Watched && self.state.watches.remove(connection).is_none_or(|key| self.expire(&key)) {
            return NIL;
        }
        let mut replies = Vec::new();
        for command in &request.commands {
            let previous = replies.last().and_then(text_of).unwrap_or_else(|| "0".to_owned());
            let mut words = Vec::from_iter(command.words.iter().map(|word| word.replace('$', &previous)));
            // The server chooses stream ids. The model checks that they grow, which also rules out most orders early.
            if let ("XADD", Some(RespValue::Bulk(id))) = (command.name(), self.actual_reply(replies.len())) {
                words[2] = String::from_utf8_lossy(id).into_owned();
            }
            match self.command(&Vec::from_iter(words.iter().map(String::as_str))) {
                Err(error) if request.form == Form::Call => return Expected::Error(error),
                result => replies.push(result.unwrap_or_else(Expected::Error)),
            }
        }
        match request.form {
            Form::Plain => replies.remove(0),
            _ => Expected::Array(replies),
        }
    }

    /// The reply that the client got to the command at `index` of the request.
    fn actual_reply(&self, index: usize) -> Option<&RespValue> {
        match self.operation.reply()? {
            RespValue::Array(replies) if self.operation.request.form != Form::Plain => replies.get(index),
            reply => Some(reply),
        }
    }

    /// Decides whether a key has expired since the last request, and removes it if so.
    fn expire(&mut self, key: &str) -> bool {
        let is_first_use = self.used.insert(key.to_owned());
        let Some(expiry) = self.state.keys.get(key).and_then(|entry| entry.expiry_ms.as_ref()) else { return false };
        let may_expire = is_first_use && *expiry.start() <= self.operation.latest_ms();
        let has_expired = may_expire && (*expiry.end() < self.operation.call_ms || self.choices.below(2) == 1);
        has_expired && self.state.keys.remove(key).is_some()
    }

    fn get(&mut self, key: &str) -> Option<Entry> {
        self.expire(key);
        self.state.keys.get(key).map(|entry| Entry::clone(entry))
    }

    fn remove(&mut self, key: &str) -> bool {
        self.expire(key);
        self.state.keys.remove(key).is_some()
    }

    fn put(&mut self, key: &str, entry: Entry) {
        self.used.insert(key.to_owned());
        self.state.keys.insert(key.to_owned(), Rc::new(entry));
    }

    fn string(&mut self, key: &str) -> CommandResult {
        match self.get(key).map(|entry| entry.value) {
            None => Ok(NIL),
            Some(Value::String(text)) => Ok(bulk(text)),
            Some(_) => Err(WRONG_TYPE),
        }
    }

    fn members(&mut self, key: &str) -> Result<BTreeSet<String>, &'static str> {
        match self.get(key).map(|entry| entry.value) {
            None => Ok(BTreeSet::new()),
            Some(Value::Set(members)) => Ok(members),
            Some(_) => Err(WRONG_TYPE),
        }
    }

    fn expiry_after(&self, ttl_ms: &str) -> RangeInclusive<i64> {
        let ttl_ms: i64 = ttl_ms.parse().unwrap();
        // After a clock step, a TTL keeps its length only to within 1 %.
        let error_ms = self.tolerance.clock_ms + ttl_ms / 99;
        self.operation.call_ms + ttl_ms - error_ms..=self.operation.latest_ms() + ttl_ms + error_ms
    }

    fn command(&mut self, words: &[&str]) -> CommandResult {
        Ok(match *words {
            ["RANDOM"] => integer(self.choices.below(2)),
            ["SPIN"] => integer(0),
            ["WATCH", key] => {
                self.expire(key);
                self.state.watches.insert(self.operation.connection, key.to_owned());
                status("OK")
            }
            ["FLUSHDB" | "FLUSHALL"] => {
                self.state.keys.clear();
                status("OK")
            }
            ["KEYS", pattern] => {
                let mut keys = Vec::from_iter(self.state.keys.keys().cloned());
                keys.retain(|key| key.ends_with(pattern.trim_start_matches('*')) && !self.expire(key));
                unordered(&keys)
            }
            ["PUBLISH", channel, message] => {
                let queue = self.state.messages.entry(channel.to_owned()).or_default();
                queue.push(message.to_owned());
                if self.tolerance.message_order {
                    queue.sort();
                }
                Expected::Between(i64::from(!self.tolerance.subscriber_count)..=1)
            }
            ["RECEIVE", channel, message] => {
                let queue = self.state.messages.entry(channel.to_owned()).or_default();
                let index = queue.iter().position(|queued| queued == message).ok_or("no such message")?;
                // Delivery is at most once, so the messages before it may be lost.
                queue.drain(if self.tolerance.message_order { index } else { 0 }..=index);
                status("OK")
            }
            _ => self.key_command(words)?,
        })
    }

    fn key_command(&mut self, words: &[&str]) -> CommandResult {
        Ok(match *words {
            ["DEL", ref keys @ ..] => integer(keys.iter().filter(|key| self.remove(key)).count()),
            ["EXISTS", ref keys @ ..] => integer(keys.iter().filter(|key| self.get(key).is_some()).count()),
            ["TYPE", key] => status(self.get(key).map_or("none", |entry| entry.value.type_name())),
            ["PTTL", key] => match self.get(key).map(|entry| entry.expiry_ms) {
                None => integer(-2),
                Some(None) => integer(-1),
                Some(Some(expiry)) => {
                    let least = (expiry.start() - self.operation.latest_ms()).max(0);
                    Expected::Between(least..=expiry.end() - self.operation.call_ms)
                }
            },
            ["PEXPIRE" | "PERSIST", key, ref ttl @ ..] => {
                let Some(old) = self.get(key) else { return Ok(integer(0)) };
                self.put(key, Entry { value: old.value, expiry_ms: ttl.first().map(|ttl| self.expiry_after(ttl)) });
                integer(!ttl.is_empty() || old.expiry_ms.is_some())
            }
            ["RENAME", from, to] => {
                let entry = self.get(from).ok_or("ERR no such key")?;
                self.remove(from);
                self.put(to, entry);
                status("OK")
            }
            ["COPY", from, to, "REPLACE"] => {
                let Some(entry) = self.get(from) else { return Ok(integer(0)) };
                self.put(to, entry);
                integer(1)
            }
            _ => self.string_command(words)?,
        })
    }

    fn string_command(&mut self, words: &[&str]) -> CommandResult {
        Ok(match *words {
            ["GET", key] => self.string(key)?,
            ["MGET", ref keys @ ..] => {
                Expected::Array(keys.iter().map(|key| self.string(key).unwrap_or(NIL)).collect())
            }
            ["GETDEL", key] => {
                let old = self.string(key)?;
                self.remove(key);
                old
            }
            ["SET", key, .., "NX"] if self.get(key).is_some() => NIL,
            ["SET", key, .., "XX"] if self.get(key).is_none() => NIL,
            ["SET", key, text, ref options @ ..] => {
                let reply = if options == ["GET"] { self.string(key)? } else { status("OK") };
                let expiry_ms = match *options {
                    ["PX", ttl, ..] => Some(self.expiry_after(ttl)),
                    ["KEEPTTL"] => self.get(key).and_then(|old| old.expiry_ms),
                    _ => None,
                };
                self.put(key, Entry { value: Value::String(text.to_owned()), expiry_ms });
                reply
            }
            ["MSETNX", ref pairs @ ..] if pairs.chunks(2).any(|pair| self.get(pair[0]).is_some()) => integer(0),
            [name @ ("MSET" | "MSETNX"), ref pairs @ ..] => {
                for pair in pairs.chunks(2) {
                    self.string_command(&["SET", pair[0], pair[1]])?;
                }
                if name == "MSET" { status("OK") } else { integer(1) }
            }
            _ => self.collection_command(words)?,
        })
    }

    /// A blocking command pops at some instant of its wait, or finds its key empty at one.
    fn collection_command(&mut self, words: &[&str]) -> CommandResult {
        Ok(match *words {
            ["BLPOP", key, _] => text_of(&self.update(key, &["LPOP"])?)
                .map_or(NIL, |element| Expected::Array(vec![bulk(key), bulk(element)])),
            ["BZPOPMIN", key, _] => match self.update(key, &["ZPOPMIN"])? {
                Expected::Array(popped) if !popped.is_empty() => Expected::Array([vec![bulk(key)], popped].concat()),
                _ => NIL,
            },
            ["LMOVE" | "BLMOVE", from, to, "LEFT", "RIGHT", ..] => {
                let Some(element) = text_of(&self.update(from, &["LINDEX", "0"])?) else { return Ok(NIL) };
                self.update(to, &["RPUSH", &element])?;
                self.update(from, &["LPOP"])?
            }
            ["SPOP", key] => {
                let members = self.members(key)?;
                let Some(member) = members.iter().nth(self.choices.below(members.len())) else { return Ok(NIL) };
                self.update(key, &["SREM", member])?;
                bulk(member)
            }
            ["SMOVE", from, ..] if self.get(from).is_none() => integer(0),
            ["SMOVE", from, to, member] => {
                self.members(to)?;
                if self.members(from)?.contains(member) {
                    self.update(to, &["SADD", member])?;
                }
                self.update(from, &["SREM", member])?
            }
            ["SINTER", one, other] => unordered(self.members(one)?.intersection(&self.members(other)?)),
            ["SUNIONSTORE", to, one, other] => {
                let union = &self.members(one)? | &self.members(other)?;
                self.remove(to);
                self.update(to, &Vec::from_iter(["SADD"].into_iter().chain(union.iter().map(String::as_str))))?
            }
            _ => self.update(words[1], &[&words[..1], &words[2..]].concat())?,
        })
    }

    /// Runs a command on the value of `key`, which keeps its TTL unless it becomes empty.
    fn update(&mut self, key: &str, words: &[&str]) -> CommandResult {
        let empty = Value::empty_for(words[0]);
        let mut entry = self.get(key).unwrap_or_else(|| Entry { value: empty.clone(), expiry_ms: None });
        if entry.value.type_name() != empty.type_name() {
            return Err(WRONG_TYPE);
        }
        let reply = entry.value.apply(words)?;
        if entry.value == empty {
            self.remove(key);
        } else {
            self.put(key, entry);
        }
        Ok(reply)
    }
}

fn text_of(reply: &Expected) -> Option<String> {
    match reply {
        Expected::Exactly(RespValue::Integer(number)) => Some(number.to_string()),
        Expected::Exactly(RespValue::Bulk(bytes)) => String::from_utf8(bytes.clone()).ok(),
        _ => None,
    }
}
