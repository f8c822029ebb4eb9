//! The model's data types, and the commands that work on one value.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::RangeInclusive;

use crate::oracle::streams::Stream;
use crate::sim::resp_value::RespValue;

pub(crate) const WRONG_TYPE: &str = "WRONGTYPE";
pub(crate) const NIL: Expected = Expected::Exactly(RespValue::Nil);

/// The replies that Redis may give.
#[derive(Clone, Debug)]
pub(crate) enum Expected {
    Exactly(RespValue),
    /// An error with this prefix.
    Error(&'static str),
    Between(RangeInclusive<i64>),
    StreamId,
    /// Seconds and microseconds.
    Time,
    Array(Vec<Expected>),
    /// An array that consists of these groups of equal length, in any order.
    Unordered(Vec<Vec<RespValue>>),
}

/// A reply, or the prefix of an error.
pub(crate) type CommandResult = Result<Expected, &'static str>;

impl Expected {
    pub(crate) fn matches(&self, reply: &RespValue) -> bool {
        match (self, reply) {
            (Expected::Exactly(expected), _) => expected == reply,
            (Expected::Error(prefix), RespValue::Error(text)) => text.starts_with(prefix),
            (Expected::Between(range), RespValue::Integer(number)) => range.contains(number),
            (Expected::StreamId, RespValue::Bulk(id)) => id.contains(&b'-'),
            (Expected::Time, _) => microseconds_in(reply).is_some(),
            (Expected::Array(expected), RespValue::Array(replies)) => {
                expected.len() == replies.len() && expected.iter().zip(replies).all(|(one, reply)| one.matches(reply))
            }
            (Expected::Unordered(groups), RespValue::Array(replies)) => {
                groups.iter().map(Vec::len).sum::<usize>() == replies.len()
                    && groups.iter().all(|group| replies.chunks(group.len()).any(|chunk| chunk == group))
            }
            _ => false,
        }
    }
}

/// Parses a reply to TIME.
pub(crate) fn microseconds_in(reply: &RespValue) -> Option<u64> {
    let RespValue::Array(parts) = reply else { return None };
    let [RespValue::Bulk(seconds), RespValue::Bulk(micros)] = &parts[..] else { return None };
    let [seconds, micros] = [seconds, micros].map(|text| str::from_utf8(text).ok()?.parse::<u64>().ok());
    Some(seconds? * 1_000_000 + micros.filter(|micros| *micros < 1_000_000)?)
}

pub(crate) fn status(text: &str) -> Expected {
    Expected::Exactly(RespValue::Simple(text.to_owned()))
}

pub(crate) fn integer(number: impl TryInto<i64>) -> Expected {
    Expected::Exactly(RespValue::Integer(number.try_into().ok().unwrap()))
}

pub(crate) fn bulk(text: impl ToString) -> Expected {
    Expected::Exactly(raw_bulk(&text.to_string()))
}

pub(crate) fn unordered<'a>(members: impl IntoIterator<Item = &'a String>) -> Expected {
    Expected::Unordered(members.into_iter().map(|member| vec![raw_bulk(member)]).collect())
}

fn raw_bulk(text: &str) -> RespValue {
    RespValue::Bulk(text.into())
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Value {
    String(String),
    List(VecDeque<String>),
    Hash(BTreeMap<String, String>),
    Set(BTreeSet<String>),
    SortedSet(BTreeMap<String, i64>),
    Stream(Stream),
    /// A document that is one number, or an absent one.
    Json(Option<i64>),
    BloomFilter(BTreeSet<String>),
}

impl Value {
    /// The value that a command starts from if its key is absent.
    pub(crate) fn empty_for(command: &str) -> Value {
        match command.as_bytes() {
            b"INCR" | b"APPEND" | b"STRLEN" | b"SETRANGE" => Value::String(String::new()),
            [b'J', ..] => Value::Json(None),
            [b'B', b'F', ..] => Value::BloomFilter(BTreeSet::new()),
            [b'L' | b'R', ..] => Value::List(VecDeque::new()),
            [b'H', ..] => Value::Hash(BTreeMap::new()),
            [b'S', ..] => Value::Set(BTreeSet::new()),
            [b'Z', ..] => Value::SortedSet(BTreeMap::new()),
            [b'X', ..] => Value::Stream(Stream::default()),
            _ => panic!("the model has no {command}"),
        }
    }

    pub(crate) fn type_name(&self) -> &'static str {
        match self {
            Value::String(_) | Value::BloomFilter(_) => "string",
            Value::Json(_) => "ReJSON-RL",
            Value::List(_) => "list",
            Value::Hash(_) => "hash",
            Value::Set(_) => "set",
            Value::SortedSet(_) => "zset",
            Value::Stream(_) => "stream",
        }
    }

    /// Runs a command of this type, given without its key.
    pub(crate) fn apply(&mut self, words: &[&str]) -> CommandResult {
        Ok(match self {
            Value::String(text) => on_string(text, words)?,
            Value::List(list) => on_list(list, words),
            Value::Hash(hash) => on_hash(hash, words)?,
            Value::Set(set) => on_set(set, words),
            Value::SortedSet(scores) => on_sorted_set(scores, words),
            Value::Stream(stream) => stream.apply(words)?,
            Value::Json(number) => on_json(number, words)?,
            Value::BloomFilter(items) => on_filter(items, words),
        })
    }
}

fn on_string(text: &mut String, words: &[&str]) -> CommandResult {
    match *words {
        ["INCR"] => {
            let old = if text.is_empty() { Ok(0) } else { text.parse::<i64>() };
            let new = old.map_err(|_| "ERR value is not an integer")? + 1;
            *text = new.to_string();
            return Ok(integer(new));
        }
        ["APPEND", suffix] => text.push_str(suffix),
        ["SETRANGE", offset, part] => {
            let start: usize = offset.parse().unwrap();
            let end = start + part.len();
            text.push_str(&"\0".repeat(end.saturating_sub(text.len())));
            text.replace_range(start..end, part);
        }
        ["STRLEN"] => {}
        _ => panic!("the model has no {words:?}"),
    }
    Ok(integer(text.len()))
}

fn on_json(number: &mut Option<i64>, words: &[&str]) -> CommandResult {
    Ok(match *words {
        ["JSON.GET"] => number.map_or(NIL, bulk),
        ["JSON.DEL"] => integer(number.take().is_some()),
        ["JSON.SET", ".", _, condition] if number.is_some() == (condition == "NX") => NIL,
        ["JSON.SET", ".", new, ..] => {
            *number = Some(new.parse().unwrap());
            status("OK")
        }
        ["JSON.NUMINCRBY", ".", "1"] => {
            let number = number.as_mut().ok_or("ERR could not perform this operation")?;
            *number += 1;
            bulk(number)
        }
        _ => panic!("the model has no {words:?}"),
    })
}

fn on_filter(items: &mut BTreeSet<String>, words: &[&str]) -> Expected {
    match *words {
        ["BF.CARD"] => integer(items.len()),
        ["BF.EXISTS", item] => integer(items.contains(item)),
        ["BF.INSERT", _, _, _, _, "ITEMS", ref new @ ..] => {
            Expected::Array(new.iter().map(|item| integer(items.insert((*item).to_owned()))).collect())
        }
        _ => panic!("the model has no {words:?}"),
    }
}

fn on_list(list: &mut VecDeque<String>, words: &[&str]) -> Expected {
    match *words {
        ["LPUSH", element] => list.push_front(element.to_owned()),
        ["RPUSH", ref elements @ ..] => list.extend(elements.iter().map(|element| (*element).to_owned())),
        ["LLEN"] => {}
        ["LPOP"] => return list.pop_front().map_or(NIL, bulk),
        ["RPOP"] => return list.pop_back().map_or(NIL, bulk),
        ["LINDEX", index] => return list.get(index.parse().unwrap()).map_or(NIL, bulk),
        ["LRANGE", "0", "-1"] => return Expected::Array(list.iter().map(bulk).collect()),
        ["LTRIM", "0", last] => {
            list.truncate(last.parse::<usize>().unwrap() + 1);
            return status("OK");
        }
        _ => panic!("the model has no {words:?}"),
    }
    integer(list.len())
}

fn on_hash(hash: &mut BTreeMap<String, String>, words: &[&str]) -> CommandResult {
    Ok(match *words {
        ["HSETNX", field, _] if hash.contains_key(field) => integer(0),
        ["HSET" | "HSETNX", ref pairs @ ..] => {
            integer(pairs.chunks(2).filter(|pair| hash.insert(pair[0].into(), pair[1].into()).is_none()).count())
        }
        ["HINCRBY", field, "1"] => {
            let old = hash.get(field).map_or(Ok(0), |old| old.parse::<i64>());
            let new = old.map_err(|_| "ERR hash value is not an integer")? + 1;
            hash.insert(field.to_owned(), new.to_string());
            integer(new)
        }
        ["HDEL", field] => integer(hash.remove(field).is_some()),
        ["HGET", field] => hash.get(field).map_or(NIL, bulk),
        ["HLEN"] => integer(hash.len()),
        ["HGETALL"] => {
            Expected::Unordered(hash.iter().map(|(field, value)| vec![raw_bulk(field), raw_bulk(value)]).collect())
        }
        _ => panic!("the model has no {words:?}"),
    })
}

fn on_set(set: &mut BTreeSet<String>, words: &[&str]) -> Expected {
    match *words {
        ["SADD", ref members @ ..] => integer(members.iter().filter(|member| set.insert((**member).into())).count()),
        ["SREM", member] => integer(set.remove(member)),
        ["SISMEMBER", member] => integer(set.contains(member)),
        ["SCARD"] => integer(set.len()),
        ["SMEMBERS"] => unordered(set.iter()),
        _ => panic!("the model has no {words:?}"),
    }
}

fn on_sorted_set(scores: &mut BTreeMap<String, i64>, words: &[&str]) -> Expected {
    let ranked: BTreeSet<(i64, String)> = scores.iter().map(|(member, score)| (*score, member.clone())).collect();
    let with_scores = ranked.iter().flat_map(|(score, member)| [bulk(member), bulk(score)]);
    match *words {
        ["ZADD", ref pairs @ ..] => {
            let replaced = pairs.chunks(2).map(|pair| scores.insert(pair[1].into(), pair[0].parse().unwrap()));
            integer(replaced.filter(Option::is_none).count())
        }
        ["ZINCRBY", "1", member] => bulk(scores.entry(member.to_owned()).and_modify(|score| *score += 1).or_insert(1)),
        ["ZREM", member] => integer(scores.remove(member).is_some()),
        ["ZPOPMIN"] => {
            if let Some((_, member)) = ranked.first() {
                scores.remove(member);
            }
            Expected::Array(with_scores.take(2).collect())
        }
        ["ZSCORE", member] => scores.get(member).map_or(NIL, bulk),
        ["ZCARD"] => integer(scores.len()),
        ["ZRANGE", "0", "-1", "WITHSCORES"] => Expected::Array(with_scores.collect()),
        _ => panic!("the model has no {words:?}"),
    }
}
