//! The model's streams. An entry has the one field `f`, and a stream has at most the one consumer group `g`.

use std::collections::BTreeMap;

use crate::oracle::values::{CommandResult, Expected, NIL, bulk, integer, status};

const NO_GROUP: &str = "NOGROUP";
/// Less than any id that a server chooses, and greater than any that a client does.
const LEAST_CHOSEN_ID: (u64, u64) = (1 << 40, 0);

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct Stream {
    /// All entries that were ever added: the id, or `*` if no reply has shown it, and the value.
    entries: Vec<(String, String)>,
    /// How many of them have been trimmed.
    trimmed: usize,
    group: Option<Group>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
struct Group {
    /// The index after the last delivered entry.
    delivered: usize,
    /// The consumer of each pending entry, by index.
    pending: BTreeMap<usize, String>,
}

fn parse_id(text: &str) -> (u64, u64) {
    text.split_once('-').map_or(LEAST_CHOSEN_ID, |(ms, sequence)| (ms.parse().unwrap(), sequence.parse().unwrap()))
}

impl Stream {
    /// Runs a command, given without its key.
    pub(crate) fn apply(&mut self, words: &[&str]) -> CommandResult {
        Ok(match *words {
            ["XADD", id, ..] if id != "*" && self.entries.iter().any(|(old, _)| parse_id(old) >= parse_id(id)) => {
                return Err("ERR The ID specified in XADD is equal or smaller");
            }
            ["XADD", id, "f", value] => {
                self.entries.push((id.to_owned(), value.to_owned()));
                self.id(self.entries.len() - 1)
            }
            ["XTRIM", "MAXLEN", length] => {
                let excess = (self.entries.len() - self.trimmed).saturating_sub(length.parse().unwrap());
                self.trimmed += excess;
                integer(excess)
            }
            ["XLEN"] => integer(self.entries.len() - self.trimmed),
            ["XREAD"] if self.trimmed == self.entries.len() => NIL,
            ["XREAD"] | ["XRANGE", "-", "+"] => self.list(self.trimmed..self.entries.len()),
            ["XGROUP", ..] if self.group.is_some() => return Err("BUSYGROUP"),
            ["XGROUP", "g", "0", "MKSTREAM"] => {
                self.group = Some(Group::default());
                status("OK")
            }
            ["XACK", ..] if self.group.is_none() => integer(0),
            _ => self.group_command(words)?,
        })
    }

    fn group_command(&mut self, words: &[&str]) -> CommandResult {
        let index_of = |id: &str| self.entries.iter().position(|(one, _)| one == id).unwrap_or(usize::MAX);
        let group = self.group.as_mut().ok_or(NO_GROUP)?;
        Ok(match *words {
            ["XREADGROUP", consumer, count, ">"] => {
                let first = group.delivered.max(self.trimmed);
                let new = first..self.entries.len().min(first + count.parse::<usize>().unwrap());
                if new.is_empty() {
                    return Ok(NIL);
                }
                group.delivered = new.end;
                group.pending.extend(new.clone().map(|index| (index, consumer.to_owned())));
                self.list(new)
            }
            ["XREADGROUP", consumer, count, "0"] => {
                let own = group.pending.iter().filter(|(_, owner)| *owner == consumer).map(|(index, _)| *index);
                let own = Vec::from_iter(own.take(count.parse().unwrap()));
                self.list(own)
            }
            ["XACK", "g", id] => integer(group.pending.remove(&index_of(id)).is_some()),
            ["XCLAIM", "g", consumer, "0", id, "JUSTID"] => {
                let index = index_of(id);
                if group.pending.remove(&index).is_none() || index < self.trimmed {
                    return Ok(Expected::Array(Vec::new()));
                }
                group.pending.insert(index, consumer.to_owned());
                Expected::Array(vec![bulk(id)])
            }
            ["XPENDING", "g"] => {
                let pending = group.pending.clone();
                self.summary(&pending)
            }
            _ => panic!("the model has no {words:?}"),
        })
    }

    fn id(&self, index: usize) -> Expected {
        if self.entries[index].0 == "*" { Expected::StreamId } else { bulk(&self.entries[index].0) }
    }

    fn list(&self, indexes: impl IntoIterator<Item = usize>) -> Expected {
        let entry = |index: usize| {
            let fields = Expected::Array(vec![bulk("f"), bulk(&self.entries[index].1)]);
            Expected::Array(vec![self.id(index), if index < self.trimmed { NIL } else { fields }])
        };
        Expected::Array(indexes.into_iter().map(entry).collect())
    }

    fn summary(&self, pending: &BTreeMap<usize, String>) -> Expected {
        let Some((first, last)) = pending.keys().next().zip(pending.keys().next_back()) else {
            return Expected::Array(vec![integer(0), NIL, NIL, NIL]);
        };
        let mut counts: BTreeMap<&str, usize> = BTreeMap::new();
        pending.values().for_each(|consumer| *counts.entry(consumer).or_default() += 1);
        let counts = counts.into_iter().map(|(consumer, count)| Expected::Array(vec![bulk(consumer), bulk(count)]));
        Expected::Array(vec![
            integer(pending.len()),
            self.id(*first),
            self.id(*last),
            Expected::Array(counts.collect()),
        ])
    }
}
