//! A follower that takes steps with the BACKUP command, and keeps their result in memory.

use std::collections::BTreeMap;

use crate::sim::resp_value::RespValue;

/// Sends a command to some node. Returns `None` without a reply.
pub(crate) trait Call: AsyncFnMut(Vec<Vec<u8>>) -> Option<RespValue> {}

impl<F: AsyncFnMut(Vec<Vec<u8>>) -> Option<RespValue>> Call for F {}

/// A key with its RDB encoding.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Entry {
    pub(crate) database: i64,
    pub(crate) key: Vec<u8>,
    pub(crate) expiry: i64,
    pub(crate) value: Vec<u8>,
}

/// What a step has read.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Step {
    /// The listed keys, with repetitions.
    pub(crate) listed: usize,
    pub(crate) whole_slots: i64,
    pub(crate) flushed: Vec<i64>,
}

#[derive(Clone, Default)]
pub(crate) struct Follower {
    pub(crate) positions: Vec<u8>,
    /// By position.
    pub(crate) entries: BTreeMap<Vec<u8>, Entry>,
    /// The first and last slot of each range in which the last step may lack a write of its snapshot.
    pub(crate) untrusted: Vec<i64>,
}

async fn backup(call: &mut impl Call, words: &[&[u8]]) -> Result<RespValue, String> {
    match call([&b"BACKUP"[..]].iter().chain(words).map(|word| word.to_vec()).collect()).await {
        Some(RespValue::Error(text)) => Err(text),
        Some(reply) => Ok(reply),
        None => Err("no reply".to_owned()),
    }
}

fn integers(values: &[RespValue]) -> Vec<i64> {
    values.iter().map(|value| if let RespValue::Integer(it) = value { *it } else { panic!("{value:?}") }).collect()
}

impl Follower {
    /// Applies all pages of `command` from `cursor` on, and returns their number of keys.
    async fn read(&mut self, call: &mut impl Call, command: &[&[u8]], mut cursor: Vec<u8>) -> Result<usize, String> {
        use RespValue::{Array, Bulk, Integer};
        let mut keys = 0;
        loop {
            let reply = backup(call, &[command, &[&cursor[..]]].concat()).await?;
            let Array(page) = &reply else { panic!("{reply:?}") };
            let [Bulk(next), Array(items), _] = &page[..] else { panic!("{reply:?}") };
            for item in items {
                let Array(parts) = item else { panic!("{item:?}") };
                let [Bulk(position), Integer(database), Bulk(key), Integer(expiry), Integer(offset), _, Bulk(bytes)] =
                    &parts[..]
                else {
                    panic!("{item:?}")
                };
                keys += usize::from(*offset == 0);
                if *offset > 0 {
                    let value = &mut self.entries.get_mut(position).unwrap().value;
                    assert_eq!(value.len() as i64, *offset);
                    value.extend(bytes);
                } else if bytes.is_empty() {
                    self.entries.remove(position);
                } else {
                    let entry = Entry { database: *database, key: key.clone(), expiry: *expiry, value: bytes.clone() };
                    self.entries.insert(position.clone(), entry);
                }
            }
            if next.is_empty() {
                return Ok(keys);
            }
            cursor.clone_from(next);
        }
    }

    async fn apply(&mut self, call: &mut impl Call, token: &[u8], plan: &[RespValue]) -> Result<Step, String> {
        use RespValue::{Array, Bulk};
        let [Bulk(positions), _, Array(flushed), _, Array(whole), _, Bulk(cursor), _, Array(untrusted)] = plan else {
            panic!("{plan:?}")
        };
        let mut step = Step { flushed: integers(flushed), ..Step::default() };
        self.entries.retain(|_, entry| !step.flushed.contains(&entry.database));
        for &[first, last] in integers(whole).as_chunks().0 {
            let slot = |position: &[u8]| i64::from(u16::from_be_bytes([position[0], position[1]]));
            self.entries.retain(|position, _| !(first..=last).contains(&slot(position)));
            step.whole_slots += last - first + 1;
            let [first, last] = [first, last].map(|slot| slot.to_string());
            self.read(call, &[b"READ", token, first.as_bytes(), last.as_bytes()], Vec::new()).await?;
        }
        if !cursor.is_empty() {
            step.listed = self.read(call, &[b"CHANGES", token], cursor.clone()).await?;
        }
        self.positions.clone_from(positions);
        self.untrusted = integers(untrusted);
        Ok(step)
    }

    /// Takes a step, or changes nothing. If `is_compared`, its result must equal a full read of the same snapshot.
    pub(crate) async fn step(&mut self, call: &mut impl Call, is_compared: bool) -> Result<Step, String> {
        let words: [&[u8]; 3] = [b"STEP", &self.positions, b"READABLE"];
        let reply = backup(call, &words[..2 + usize::from(is_compared)]).await?;
        let RespValue::Array(fields) = &reply else { panic!("{reply:?}") };
        let RespValue::Bulk(token) = &fields[1] else { panic!("{reply:?}") };
        let mut next = self.clone();
        let mut step = next.apply(call, token, &fields[13..]).await;
        if step.is_ok() && is_compared {
            let mut full = Follower::default();
            step = full.read(call, &[b"READ", token, b"0", b"16383"], Vec::new()).await.and(step);
            let is_equal = step.is_err() || full.entries == next.entries;
            assert!(is_equal, "{} keys instead of {}, after {step:?}", next.entries.len(), full.entries.len());
        }
        drop(backup(call, &[b"END", token]).await);
        step.inspect(|_| *self = next)
    }
}
