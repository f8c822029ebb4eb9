//! A sequential model of a database with strings, lists and sets: the replies to a transaction, and the resulting state.
//!
//! Each key keeps one type, and strings are numbers. Unordered replies are sorted. Two forms are not Redis commands:
//!
//! - `WATCHED key value` stops the transaction unless the key has that value, or is absent for `-`. It has no reply.
//! - A `$` at the end of a word stands for the previous reply modulo [`COMPUTED_KEYS`], as in a script that computes a
//!   key name.

use std::collections::BTreeMap;
use std::fmt;
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::rc::Rc;

use crate::sim::resp_value::RespValue;

/// The number of keys that a `$` can stand for.
pub(crate) const COMPUTED_KEYS: i64 = 3;
/// The only error that the model returns.
pub(crate) const NO_SUCH_KEY: &str = "ERR no such key";

/// A string as one element, a list, or the sorted members of a set.
type Elements = Vec<Rc<str>>;

/// The state of a database. Clones share their values.
#[derive(Clone, Default)]
pub(crate) struct KeyspaceModel {
    /// Each key's elements, and a hash of the key and the elements.
    keys: BTreeMap<Rc<str>, (Rc<Elements>, u64)>,
}

impl fmt::Debug for KeyspaceModel {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let entries: Vec<_> = self.keys.iter().map(|(key, (value, _))| format!("{key}={}", value.join(","))).collect();
        write!(out, "{}", entries.join(" "))
    }
}

impl KeyspaceModel {
    /// A hash of the whole state.
    pub(crate) fn digest(&self) -> u64 {
        self.keys.values().fold(0, |digest, (_, hash)| digest ^ hash)
    }

    /// Returns the state after the commands and their replies, or `None` if a watched key has changed.
    pub(crate) fn apply(&self, commands: &[Vec<&str>]) -> Option<(KeyspaceModel, Vec<RespValue>)> {
        let (mut state, mut replies) = (self.clone(), Vec::new());
        for words in commands {
            match (&words[..], replies.last()) {
                (["WATCHED", key, value], _) => {
                    if state.elements(key).first().map_or("-", |stored| stored) != *value {
                        return None;
                    }
                }
                ([name, key, rest @ ..], Some(RespValue::Integer(number))) if key.ends_with('$') => {
                    let key = key.replace('$', &(number % COMPUTED_KEYS).to_string());
                    replies.push(state.execute(&[&[*name, &key], rest].concat()));
                }
                _ => replies.push(state.execute(words)),
            }
        }
        Some((state, replies))
    }

    fn execute(&mut self, words: &[&str]) -> RespValue {
        match *words {
            ["GET", key] => self.get(key),
            ["MGET", ref keys @ ..] => RespValue::Array(keys.iter().map(|key| self.get(key)).collect()),
            ["SET" | "MSET", ref pairs @ ..] => {
                pairs.chunks(2).for_each(|pair| self.store(pair[0], vec![pair[1].into()]));
                ok()
            }
            ["GETSET", key, value] => {
                let old = self.get(key);
                self.store(key, vec![value.into()]);
                old
            }
            ["MSETNX", ref pairs @ ..] => {
                let is_free = pairs.chunks(2).all(|pair| !self.keys.contains_key(pair[0]));
                pairs.chunks(2).filter(|_| is_free).for_each(|pair| self.store(pair[0], vec![pair[1].into()]));
                RespValue::Integer(is_free.into())
            }
            ["INCR", key] => {
                let number = self.elements(key).first().map_or(0, |text| text.parse::<i64>().unwrap()) + 1;
                self.store(key, vec![number.to_string().into()]);
                RespValue::Integer(number)
            }
            ["DEL", ref keys @ ..] => count(keys.iter().filter(|key| self.keys.remove(**key).is_some()).count()),
            ["RENAME", from, to] => match self.keys.remove(from) {
                Some((value, _)) => {
                    self.store(to, value.to_vec());
                    ok()
                }
                None => RespValue::Error(NO_SUCH_KEY.into()),
            },
            ["COPY", from, to, "REPLACE"] => {
                let exists = self.keys.contains_key(from);
                if exists {
                    self.store(to, self.elements(from).to_vec());
                }
                RespValue::Integer(exists.into())
            }
            ["KEYS", "*"] => array(self.keys.keys()),
            ["FLUSHDB" | "FLUSHALL"] => {
                self.keys.clear();
                ok()
            }
            [name, ..] if name.starts_with('S') => self.execute_on_sets(words),
            _ => self.execute_on_lists(words),
        }
    }

    fn execute_on_lists(&mut self, words: &[&str]) -> RespValue {
        let key = words[1];
        let mut list = self.elements(key).to_vec();
        let reply = match (words[0], &words[2..]) {
            ("LLEN", []) => return count(list.len()),
            ("LRANGE", ["0", "-1"]) => return array(list.iter()),
            ("LPOP" | "LMOVE", _) if list.is_empty() => return RespValue::Nil,
            ("LPOP", []) => bulk(&list.remove(0)),
            ("RPUSH", elements) => {
                list.extend(elements.iter().map(|element| Rc::from(*element)));
                count(list.len())
            }
            ("LMOVE", [to, "LEFT", "RIGHT"]) => {
                let element = list.remove(0);
                self.store(key, list);
                self.execute_on_lists(&["RPUSH", to, &element]);
                return bulk(&element);
            }
            _ => panic!("the model has no command {words:?}"),
        };
        self.store(key, list);
        reply
    }

    fn execute_on_sets(&mut self, words: &[&str]) -> RespValue {
        match *words {
            ["SMEMBERS" | "SUNION", ref keys @ ..] => array(self.union(keys).iter()),
            ["SUNIONSTORE", to, ref keys @ ..] => {
                self.store(to, self.union(keys));
                count(self.elements(to).len())
            }
            ["SADD", key, member] => RespValue::Integer(self.set_membership(key, member, true).into()),
            ["SREM", key, member] => RespValue::Integer(self.set_membership(key, member, false).into()),
            ["SMOVE", from, to, member] => {
                let was_member = self.set_membership(from, member, false);
                if was_member {
                    self.set_membership(to, member, true);
                }
                RespValue::Integer(was_member.into())
            }
            _ => panic!("the model has no command {words:?}"),
        }
    }

    /// Adds or removes a member, and returns whether that changed the set.
    fn set_membership(&mut self, key: &str, member: &str, is_member: bool) -> bool {
        let mut members = self.elements(key).to_vec();
        match (members.binary_search(&member.into()), is_member) {
            (Err(at), true) => members.insert(at, member.into()),
            (Ok(at), false) => drop(members.remove(at)),
            _ => return false,
        }
        self.store(key, members);
        true
    }

    fn union(&self, keys: &[&str]) -> Elements {
        let mut members: Elements = keys.iter().flat_map(|key| self.elements(key)).cloned().collect();
        members.sort();
        members.dedup();
        members
    }

    fn get(&self, key: &str) -> RespValue {
        self.elements(key).first().map_or(RespValue::Nil, |text| bulk(text))
    }

    fn elements(&self, key: &str) -> &[Rc<str>] {
        self.keys.get(key).map_or(&[], |(value, _)| value)
    }

    fn store(&mut self, key: &str, value: Elements) {
        if value.is_empty() {
            self.keys.remove(key);
            return;
        }
        let mut hasher = DefaultHasher::new();
        (key, &value).hash(&mut hasher);
        self.keys.insert(key.into(), (Rc::new(value), hasher.finish()));
    }
}

/// Whether a command never changes anything.
pub(crate) fn is_read_only(command: &str) -> bool {
    let name = command.split(' ').next().unwrap_or_default();
    ["GET", "MGET", "LLEN", "LRANGE", "SMEMBERS", "SUNION", "KEYS", "WATCHED"].contains(&name)
}

/// Splits commands into words.
pub(crate) fn split(commands: &[String]) -> Vec<Vec<&str>> {
    commands.iter().map(|command| command.split(' ').collect()).collect()
}

fn ok() -> RespValue {
    RespValue::Simple("OK".into())
}

fn count(number: usize) -> RespValue {
    RespValue::Integer(number as i64)
}

fn bulk(text: &str) -> RespValue {
    RespValue::Bulk(text.into())
}

fn array<'a>(elements: impl Iterator<Item = &'a Rc<str>>) -> RespValue {
    RespValue::Array(elements.map(|element| bulk(element)).collect())
}
