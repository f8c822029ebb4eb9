//! A sequential model of one Redis database. It shares no code with the product.
//!
//! A request can have several results, because SPOP and scripts draw random numbers, and because clients know only a
//! range for the time at which a key expires. A key expires before the first use that a request makes of it, and so never
//! inside a transaction. The model has no empty strings, and no empty streams without a group.
//!
//! A hash field expires in the same way, but HLEN and the commands on whole keys may still count it afterwards.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;
use std::rc::Rc;

use crate::oracle::history::{Form, Operation};
use crate::oracle::values::{
    CommandResult, Expected, NIL, Value, WRONG_TYPE, bulk, integer, microseconds_in, status, unordered,
};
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
    /// Whether TIME may stand still or go back.
    pub(crate) time_order: bool,
    pub(crate) evictable: Evictable,
}

/// The keys that may vanish between any two requests.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Evictable {
    #[default]
    Nothing,
    KeysWithTtl,
    AllKeys,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Entry {
    value: Value,
    expiry_ms: Option<RangeInclusive<i64>>,
    /// The fields with a TTL. Those that the hash lacks have expired, and may still be counted.
    field_expiry_ms: BTreeMap<String, RangeInclusive<i64>>,
}

impl Entry {
    fn new(value: Value) -> Entry {
        Entry { value, expiry_ms: None, field_expiry_ms: BTreeMap::new() }
    }

    fn has_field(&self, field: &str) -> bool {
        matches!(&self.value, Value::Hash(hash) if hash.contains_key(field))
    }

    fn hide_field(&mut self, field: &str) {
        if let Value::Hash(hash) = &mut self.value {
            hash.remove(field);
        }
    }

    fn has_only_expired_fields(&self) -> bool {
        matches!(&self.value, Value::Hash(hash) if hash.is_empty())
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct State {
    keys: BTreeMap<String, Rc<Entry>>,
    /// The key that each connection watches, for as long as that key is unchanged.
    watches: BTreeMap<usize, String>,
    /// The messages of each channel that are on their way to its one subscriber.
    messages: BTreeMap<String, Vec<String>>,
    /// The last TIME of a transaction that has changed each key, in microseconds.
    times: BTreeMap<String, u64>,
}

impl State {
    /// Returns every reply that `operation` can get, each with the state that follows.
    pub(crate) fn results(&self, operation: &Operation, tolerance: Tolerance) -> Vec<(Expected, State)> {
        let mut results = Vec::new();
        let mut untried = vec![Vec::new()];
        while let Some(path) = untried.pop() {
            let choices = Choices { path, used: 0, untried: &mut untried };
            let mut execution =
                Execution { state: self.clone(), operation, tolerance, choices, found: BTreeMap::new() };
            let mut reply = execution.request();
            if !execution.record_time() {
                reply = Expected::Error("a later time");
            }
            let is_watch = operation.request.commands[0].name() == "WATCH";
            let Execution { state: mut next, found, .. } = execution;
            next.watches.retain(|connection, key| {
                // The expiry of a field aborts a WATCH only once the field is removed, which no client sees.
                let before = found.get(key).and_then(Option::as_ref).or(self.keys.get(key));
                let has_only_expired =
                    !next.keys.contains_key(key) && before.is_some_and(|old| old.has_only_expired_fields());
                (is_watch && *connection == operation.connection) || before == next.keys.get(key) || has_only_expired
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
    /// The keys that can no longer expire during this request, each as its first use found it.
    found: BTreeMap<String, Option<Rc<Entry>>>,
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
            if let ("XADD", Some(RespValue::Bulk(id))) = (command.name(), self.actual_reply(replies.len()))
                && words[2] == "*"
            {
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

    /// Returns whether the request's TIME, if any, is later than those of the earlier transactions that changed the same keys.
    fn record_time(&mut self) -> bool {
        let index = self.operation.request.commands.iter().position(|command| command.name() == "TIME");
        let time = index.and_then(|index| self.actual_reply(index)).and_then(microseconds_in);
        let Some(time) = time.filter(|_| !self.tolerance.time_order) else { return true };
        let State { keys, times, .. } = &mut self.state;
        let mut changed =
            self.found.iter().filter(|(key, old)| keys.get(*key).is_some_and(|new| Some(new) != old.as_ref()));
        changed.all(|(key, _)| times.insert(key.clone(), time).is_none_or(|earlier| earlier < time))
    }

    /// Decides whether something has expired by the time of this request.
    fn has_passed(&mut self, expiry: &RangeInclusive<i64>) -> bool {
        *expiry.start() <= self.operation.latest_ms()
            && (*expiry.end() < self.operation.call_ms || self.choices.below(2) == 1)
    }

    /// Decides whether a key has expired or been evicted since the last request, and removes it if so.
    fn expire(&mut self, key: &str) -> bool {
        if !self.found.contains_key(key) {
            let entry = self.state.keys.remove(key);
            let has_existed = entry.is_some();
            let survivor = entry.and_then(|entry| self.survivor(entry));
            self.found.insert(key.to_owned(), survivor.clone());
            let Some(survivor) = survivor else { return has_existed };
            self.state.keys.insert(key.to_owned(), survivor);
        }
        let is_spent = self.state.keys.get(key).is_some_and(|entry| entry.has_only_expired_fields());
        is_spent && self.choices.below(2) == 0 && self.state.keys.remove(key).is_some()
    }

    /// What expiry and eviction leave of an entry.
    fn survivor(&mut self, mut entry: Rc<Entry>) -> Option<Rc<Entry>> {
        let is_evictable = match self.tolerance.evictable {
            Evictable::Nothing => false,
            Evictable::KeysWithTtl => entry.expiry_ms.is_some(),
            Evictable::AllKeys => true,
        };
        if entry.expiry_ms.as_ref().is_some_and(|expiry| self.has_passed(expiry))
            || (is_evictable && self.choices.below(2) == 1)
        {
            return None;
        }
        for (field, expiry) in entry.field_expiry_ms.clone() {
            if entry.has_field(&field) && self.has_passed(&expiry) {
                Rc::make_mut(&mut entry).hide_field(&field);
            }
        }
        Some(entry)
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
        self.found.entry(key.to_owned()).or_default();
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

    fn time_left(&self, expiry: &RangeInclusive<i64>) -> Expected {
        let least = (expiry.start() - self.operation.latest_ms()).max(0);
        Expected::Between(least..=expiry.end() - self.operation.call_ms)
    }

    fn command(&mut self, words: &[&str]) -> CommandResult {
        Ok(match *words {
            ["RANDOM"] => integer(self.choices.below(2)),
            ["SPIN"] => integer(0),
            ["TIME"] => Expected::Time,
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
                Some(Some(expiry)) => self.time_left(&expiry),
            },
            ["PEXPIRE" | "PERSIST", key, ref ttl @ ..] => {
                let Some(old) = self.get(key) else { return Ok(integer(0)) };
                self.put(key, Entry { expiry_ms: ttl.first().map(|ttl| self.expiry_after(ttl)), ..old.clone() });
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
                self.put(key, Entry { expiry_ms, ..Entry::new(Value::String(text.to_owned())) });
                reply
            }
            ["MSETNX", ref pairs @ ..] if pairs.chunks(2).any(|pair| self.get(pair[0]).is_some()) => integer(0),
            [name @ ("MSET" | "MSETNX"), ref pairs @ ..] => {
                for pair in pairs.chunks(2) {
                    self.string_command(&["SET", pair[0], pair[1]])?;
                }
                if name == "MSET" { status("OK") } else { integer(1) }
            }
            ["BITOP", "OR", to, ref sources @ ..] => self.store_bitwise_or(to, sources)?,
            _ => self.collection_command(words)?,
        })
    }

    /// All strings are ASCII, and so is the result.
    fn store_bitwise_or(&mut self, to: &str, sources: &[&str]) -> CommandResult {
        let mut bytes: Vec<u8> = Vec::new();
        for source in sources {
            let text = text_of(&self.string(source)?).unwrap_or_default();
            bytes.resize(bytes.len().max(text.len()), 0);
            bytes.iter_mut().zip(text.bytes()).for_each(|(byte, other)| *byte |= other);
        }
        let length = bytes.len();
        self.remove(to);
        if length > 0 {
            self.put(to, Entry::new(Value::String(String::from_utf8(bytes).unwrap())));
        }
        Ok(integer(length))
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
            ["SINTER", key] => unordered(&self.members(key)?),
            ["SINTER", one, other] => unordered(self.members(one)?.intersection(&self.members(other)?)),
            ["SUNIONSTORE", to, one, other] => {
                let union = &self.members(one)? | &self.members(other)?;
                self.remove(to);
                self.update(to, &Vec::from_iter(["SADD"].into_iter().chain(union.iter().map(String::as_str))))?
            }
            ["JSON.MGET", ref keys @ .., "."] => {
                Expected::Array(keys.iter().map(|key| self.update(key, &["JSON.GET"]).unwrap_or(NIL)).collect())
            }
            ["JSON.MSET", one, ".", first, other, ".", second] => {
                self.update(other, &["JSON.GET"])?;
                self.update(one, &["JSON.SET", ".", first])?;
                self.update(other, &["JSON.SET", ".", second])?
            }
            ["XGROUP", "CREATE", key, ref rest @ ..] => self.update(key, &[&words[..1], rest].concat())?,
            ["XREAD", "STREAMS", key, "0"] => stream_reply(key, self.update(key, &["XREAD"])?),
            ["XREADGROUP", "GROUP", "g", consumer, "COUNT", count, "STREAMS", key, id] => {
                stream_reply(key, self.update(key, &["XREADGROUP", consumer, count, id])?)
            }
            [name, key, ref ttl @ .., "FIELDS", "1", field] => {
                Expected::Array(vec![self.field_command(name, key, field, ttl.first().copied())?])
            }
            _ => self.update(words[1], &[&words[..1], &words[2..]].concat())?,
        })
    }

    /// Runs HPEXPIRE, HPERSIST or HPTTL on one field.
    fn field_command(&mut self, name: &str, key: &str, field: &str, ttl_ms: Option<&str>) -> CommandResult {
        self.update(key, &["HLEN"])?;
        let Some(mut entry) = self.get(key).filter(|entry| entry.has_field(field)) else { return Ok(integer(-2)) };
        let reply = match (ttl_ms, entry.field_expiry_ms.remove(field)) {
            (None, None) => return Ok(integer(-1)),
            (None, Some(expiry)) if name == "HPTTL" => return Ok(self.time_left(&expiry)),
            (None, Some(_)) => integer(1),
            (Some(ttl_ms), _) => {
                let expiry = self.expiry_after(ttl_ms);
                // In a cluster, the TTL can end while the command runs.
                if self.has_passed(&expiry) {
                    self.update(key, &["HDEL", field])?;
                    return Ok(integer(2));
                }
                entry.field_expiry_ms.insert(field.to_owned(), expiry);
                integer(1)
            }
        };
        self.put(key, entry);
        Ok(reply)
    }

    /// Runs a command on the value of `key`, which keeps its TTL unless it becomes empty.
    fn update(&mut self, key: &str, words: &[&str]) -> CommandResult {
        let empty = Value::empty_for(words[0]);
        let old = self.get(key).unwrap_or_else(|| Entry::new(empty.clone()));
        if old.value.type_name() != empty.type_name() {
            return Err(WRONG_TYPE);
        }
        let mut entry = old.clone();
        let mut reply = entry.value.apply(words)?;
        let is_set = |field: &str| words[0] == "HSET" && words.contains(&field);
        let mut expiries = std::mem::take(&mut entry.field_expiry_ms);
        expiries.retain(|field, _| old.has_field(field) == entry.has_field(field) && !is_set(field));
        let expired = expiries.keys().filter(|field| !entry.has_field(field)).count() as i64;
        entry.field_expiry_ms = expiries;
        if let (["HLEN"], Expected::Exactly(RespValue::Integer(live))) = (words, &reply) {
            reply = Expected::Between(*live..=live + expired);
        }
        if entry.value == empty && expired == 0 {
            self.remove(key);
        } else {
            self.put(key, entry);
        }
        Ok(reply)
    }
}

fn stream_reply(key: &str, found: Expected) -> Expected {
    match found {
        entries @ Expected::Array(_) => Expected::Array(vec![Expected::Array(vec![bulk(key), entries])]),
        nothing => nothing,
    }
}

fn text_of(reply: &Expected) -> Option<String> {
    match reply {
        Expected::Exactly(RespValue::Integer(number)) => Some(number.to_string()),
        Expected::Exactly(RespValue::Bulk(bytes)) => String::from_utf8(bytes.clone()).ok(),
        _ => None,
    }
}
