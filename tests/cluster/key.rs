//! One key of a server that is alone, as a value: what each command answers, and what it leaves.
//!
//! A command is a line without the key's name. Of collections the answers are in order; expiries lie so far ahead that none passes.
//! `STORE set a b` and `STORE list a b` stand for any command that replaces the key with a collection, such as RENAME or SUNIONSTORE.

use std::collections::BTreeMap;

use crate::answers::Answer;

/// What a key holds.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct Key {
    held: Held,
    expires: bool,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
enum Held {
    #[default]
    Nothing,
    Text(String),
    List(Vec<String>),
    /// Members of a set, or fields of a hash or members of a sorted set with their numbers.
    Members(BTreeMap<String, i64>),
}

impl Key {
    /// What is left of it by `command`, and what that answers.
    pub(crate) fn after(&self, command: &str) -> (Key, Answer) {
        let words: Vec<&str> = command.split(' ').collect();
        if self.has_wrong_type_for(words[0]) {
            return (self.clone(), wrong_type());
        }
        match words[..] {
            ["STORE", kind, ref elements @ ..] => {
                let elements = elements.iter().map(|element| (*element).to_owned());
                let held = match kind {
                    "list" => Held::List(elements.collect()),
                    _ => Held::Members(elements.map(|member| (member, 0)).collect()),
                };
                (Key { held, expires: false }, Answer::Line("OK".into()))
            }
            ["SET", value, ref options @ ..] => self.set(value, options),
            ["DEL"] => (Key::default(), self.is_there()),
            ["GETDEL"] => (Key::default(), self.shown()),
            ["INCR"] => {
                let number = self.text().parse::<i64>().unwrap_or_default() + 1;
                (self.with(Held::Text(number.to_string())), Answer::Number(number))
            }
            ["APPEND", piece] => {
                let text = self.text().to_owned() + piece;
                let length = Answer::Number(text.len() as i64);
                (self.with(Held::Text(text)), length)
            }
            ["EXPIRE", "-1"] => (Key::default(), self.is_there()),
            ["EXPIRE", _] => (Key { expires: self.held != Held::Nothing, ..self.clone() }, self.is_there()),
            ["PERSIST"] => (Key { expires: false, ..self.clone() }, Answer::Number(self.expires.into())),
            ["SADD", member] => {
                let mut members = self.members();
                let is_new = members.insert(member.into(), 0).is_none();
                (self.with(Held::Members(members)), Answer::Number(is_new.into()))
            }
            ["SREM", member] => {
                let mut members = self.members();
                let was_there = members.remove(member).is_some();
                let left = if members.is_empty() { Key::default() } else { self.with(Held::Members(members)) };
                (left, Answer::Number(was_there.into()))
            }
            ["HINCRBY", field, by] => {
                let mut fields = self.members();
                let number = fields.entry(field.into()).or_default();
                *number += by.parse::<i64>().unwrap();
                let answer = Answer::Number(*number);
                (self.with(Held::Members(fields)), answer)
            }
            ["SMEMBERS"] => (self.clone(), Answer::List(self.members().keys().map(|name| bytes(name)).collect())),
            ["HGETALL"] => {
                let pairs = self.members().into_iter().flat_map(|(name, number)| [name, number.to_string()]);
                (self.clone(), Answer::List(pairs.map(|word| bytes(&word)).collect()))
            }
            ["GET"] => (self.clone(), self.shown()),
            _ => self.after_ordered(&words),
        }
    }

    /// The same for lists and sorted sets.
    fn after_ordered(&self, words: &[&str]) -> (Key, Answer) {
        let mut list = if let Held::List(list) = &self.held { list.clone() } else { Vec::new() };
        let mut members = self.members();
        let answer = match words {
            ["LLEN"] | ["ZCARD"] => Answer::Number((list.len() + members.len()) as i64),
            ["LRANGE", "0", "-1"] => Answer::List(list.iter().map(|element| bytes(element)).collect()),
            ["ZRANGE", "0", "-1", "WITHSCORES"] => {
                let mut ranked: Vec<_> = members.iter().collect();
                ranked.sort_by_key(|(_, score)| **score);
                Answer::List(ranked.iter().flat_map(|(name, score)| [bytes(name), bytes(&score.to_string())]).collect())
            }
            ["RPUSH", element] => {
                list.push((*element).into());
                Answer::Number(list.len() as i64)
            }
            ["LPOP"] if list.is_empty() => Answer::Nothing,
            ["LPOP"] => bytes(&list.remove(0)),
            ["RPOP"] => list.pop().map_or(Answer::Nothing, |element| bytes(&element)),
            ["ZINCRBY", by, member] => {
                let score = members.entry((*member).into()).or_default();
                *score += by.parse::<i64>().unwrap();
                bytes(&score.to_string())
            }
            ["ZPOPMIN"] => {
                let least = members.iter().min_by_key(|(_, score)| **score).map(|(name, _)| name.clone());
                let least = least.and_then(|name| members.remove_entry(&name)).into_iter();
                Answer::List(least.flat_map(|(name, score)| [bytes(&name), bytes(&score.to_string())]).collect())
            }
            _ => panic!("{words:?} is not known here"),
        };
        let left = match (list.is_empty(), members.is_empty()) {
            (true, true) => Key::default(),
            (true, false) => self.with(Held::Members(members)),
            (false, _) => self.with(Held::List(list)),
        };
        (left, answer)
    }

    /// Sets, hashes and sorted sets are not told apart.
    fn has_wrong_type_for(&self, name: &str) -> bool {
        match (name, &self.held) {
            (_, Held::Nothing) | ("SET" | "DEL" | "STORE" | "EXPIRE" | "PERSIST", _) => false,
            ("GET" | "GETDEL" | "INCR" | "APPEND", held) => !matches!(held, Held::Text(_)),
            ("LLEN" | "LRANGE" | "RPUSH" | "LPOP" | "RPOP", held) => !matches!(held, Held::List(_)),
            (_, held) => !matches!(held, Held::Members(_)),
        }
    }

    fn set(&self, value: &str, options: &[&str]) -> (Key, Answer) {
        let is_done = match (options.contains(&"NX"), options.contains(&"XX")) {
            (true, _) => self.held == Held::Nothing,
            (_, true) => self.held != Held::Nothing,
            _ => true,
        };
        let answer = match is_done {
            _ if options.contains(&"GET") => self.shown(),
            true => Answer::Line("OK".into()),
            false => Answer::Nothing,
        };
        let after = if is_done { Key { held: Held::Text(value.into()), expires: false } } else { self.clone() };
        (after, answer)
    }

    fn with(&self, held: Held) -> Key {
        Key { held, expires: self.expires }
    }

    fn text(&self) -> &str {
        match &self.held {
            Held::Text(text) => text,
            _ => "",
        }
    }

    fn members(&self) -> BTreeMap<String, i64> {
        match &self.held {
            Held::Members(members) => members.clone(),
            _ => BTreeMap::new(),
        }
    }

    fn is_there(&self) -> Answer {
        Answer::Number((self.held != Held::Nothing).into())
    }

    fn shown(&self) -> Answer {
        match &self.held {
            Held::Text(text) => bytes(text),
            _ => Answer::Nothing,
        }
    }
}

fn bytes(text: &str) -> Answer {
    Answer::Bytes(text.into())
}

pub(crate) fn wrong_type() -> Answer {
    Answer::Error("WRONGTYPE".into())
}

/// An answer to `command` with what it lists in order.
pub(crate) fn in_order(command: &str, answer: Answer) -> Answer {
    if command.starts_with("LRANGE") || command.starts_with("ZRANGE") {
        return answer;
    }
    let Answer::List(mut list) = answer else { return answer };
    let mut groups: Vec<Vec<Answer>> = Vec::new();
    while !list.is_empty() {
        let rest = list.split_off(if ["HGETALL", "ZPOPMIN"].contains(&command) { 2 } else { 1 });
        groups.push(std::mem::replace(&mut list, rest));
    }
    groups.sort();
    Answer::List(groups.into_iter().flatten().collect())
}

#[test]
fn a_key_answers_as_redis_does() {
    let told = [
        ("INCR", "1"),
        ("SET 7 NX", "nothing"),
        ("SET 7 XX GET", r#""1""#),
        ("EXPIRE 9", "1"),
        ("INCR", "8"),
        ("PERSIST", "1"),
        ("PERSIST", "0"),
        ("GETDEL", r#""8""#),
        ("EXPIRE 9", "0"),
        ("INCR", "1"),
        ("EXPIRE -1", "1"),
        ("SET 7 XX GET", "nothing"),
        ("GET", "nothing"),
        ("SET 7 NX GET", "nothing"),
        ("SET 8 NX GET", r#""7""#),
        ("APPEND ab", "3"),
        ("SET 9", "OK"),
        ("DEL", "1"),
        ("DEL", "0"),
        ("SADD b", "1"),
        ("SADD a", "1"),
        ("SADD a", "0"),
        ("SMEMBERS", r#"["a", "b"]"#),
        ("SREM a", "1"),
        ("SREM b", "1"),
        ("SREM b", "0"),
        ("GET", "nothing"),
        ("HINCRBY f 1", "1"),
        ("HINCRBY f 1", "2"),
        ("HINCRBY e 1", "1"),
        ("HGETALL", r#"["e", "1", "f", "2"]"#),
        ("ZINCRBY 2 e", r#""3""#),
        ("ZPOPMIN", r#"["f", "2"]"#),
        ("ZCARD", "1"),
        ("DEL", "1"),
        ("RPUSH b", "1"),
        ("RPUSH a", "2"),
        ("LPOP", r#""b""#),
        ("LLEN", "1"),
        ("SADD a", "-WRONGTYPE"),
        ("STORE set b a", "OK"),
        ("RPOP", "-WRONGTYPE"),
        ("SMEMBERS", r#"["a", "b"]"#),
        ("STORE list a b", "OK"),
        ("RPOP", r#""b""#),
        ("INCR", "-WRONGTYPE"),
    ];
    let mut key = Key::default();
    for (command, expected) in told {
        let (after, answer) = key.after(command);
        assert_eq!(format!("{answer:?}"), expected, "{command} on {key:?}");
        key = after;
    }
    let listed = in_order("HGETALL", Answer::List(["f", "1", "e", "2"].map(bytes).into()));
    assert_eq!(listed, Answer::List(["e", "2", "f", "1"].map(bytes).into()));
}
