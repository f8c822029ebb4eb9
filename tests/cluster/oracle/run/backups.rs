//! A backup that stays open during another event. Its contents enter the archive's history as reads at the time of its start.
//! So do those of a follower, which takes steps throughout a pair of events.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::rc::Rc;

use crate::oracle::history::{Form, Operation, Outcome, Request};
use crate::oracle::mix::Feature;
use crate::oracle::run::{RECOVERY_LIMIT, Run};
use crate::sim::faults::node_name;
use crate::sim::resp_value::RespValue;

pub(super) struct Backup {
    token: Vec<u8>,
    /// From the call of BACKUP START until its return.
    start_ms: RangeInclusive<i64>,
}

/// Decodes the RDB encoding of a small number, as the reply to GET.
fn number_in(encoded: &[u8]) -> RespValue {
    let number = match *encoded {
        [0, 0xC0, byte] => i16::from(byte.cast_signed()),
        [0, 0xC1, low, high] => i16::from_le_bytes([low, high]),
        _ => return RespValue::Bulk(encoded.to_vec()),
    };
    RespValue::Bulk(number.to_string().into())
}

impl Run {
    /// Repeats a command until it succeeds, as the tool does.
    fn ask_for_backup(&mut self, words: &[&[u8]]) -> RespValue {
        let deadline = self.now() + RECOVERY_LIMIT;
        let words = Vec::from_iter(words.iter().map(|word| word.to_vec()));
        loop {
            let node = node_name(self.bystander());
            let asking = Rc::clone(&self.rounds[0]).ask_once(node, words.clone());
            match self.await_client(asking) {
                Some(reply) if !reply.has_error(|_| true) => return reply,
                reply if self.now() > deadline => self.fail(&format!("the backup fails: {reply:?}")),
                _ => self.advance(200),
            }
        }
    }

    pub(super) fn start_backup(&mut self) -> Backup {
        self.cluster.world.log("BACKUP START");
        let call_ms = self.now().as_millis() as i64;
        let reply = self.ask_for_backup(&[b"BACKUP", b"START"]);
        let RespValue::Array(fields) = &reply else { panic!("{reply:?}") };
        let RespValue::Bulk(token) = &fields[1] else { panic!("{reply:?}") };
        Backup { token: token.clone(), start_ms: call_ms..=self.now().as_millis() as i64 }
    }

    /// Takes a step if the mix has that feature. It may fail during an event.
    pub(super) fn try_step(&mut self) -> Result<(), String> {
        if !self.mix.has(Feature::Steps) {
            return Ok(());
        }
        let call_ms = self.now().as_millis() as i64;
        let node = node_name(self.bystander());
        let round = Rc::clone(&self.rounds[0]);
        let mut follower = self.overlap.as_ref().unwrap().follower.clone();
        let stepping = async move {
            let step = follower.step(&mut async |words| Rc::clone(&round).ask_once(node, words).await, false).await;
            Some((follower, step))
        };
        let (follower, step) = self.await_client(stepping).unwrap();
        self.cluster.world.log(&format!("BACKUP STEP: {step:?}"));
        step?;
        let entries = follower.entries.values().map(|entry| (entry.key.clone(), entry.value.clone()));
        self.record_snapshot(&entries.collect(), &(call_ms..=self.now().as_millis() as i64));
        self.overlap.as_mut().unwrap().follower = follower;
        Ok(())
    }

    pub(super) fn take_step(&mut self) {
        let deadline = self.now() + RECOVERY_LIMIT;
        while let Err(error) = self.try_step() {
            if self.now() > deadline {
                self.fail(&format!("the step fails: {error}"));
            }
            self.advance(200);
        }
    }

    /// Returns each key with the last piece of its value.
    fn read_backup(&mut self, backup: &Backup) -> BTreeMap<Vec<u8>, Vec<u8>> {
        let mut values = BTreeMap::new();
        let mut cursor: Vec<u8> = Vec::new();
        loop {
            let reply = self.ask_for_backup(&[b"BACKUP", b"READ", &backup.token, b"0", b"16383", &cursor]);
            let RespValue::Array(page) = &reply else { panic!("{reply:?}") };
            let [RespValue::Bulk(next), RespValue::Array(items), ..] = &page[..] else { panic!("{reply:?}") };
            for item in items {
                let RespValue::Array(parts) = item else { panic!("{item:?}") };
                let [_, _, RespValue::Bulk(key), .., RespValue::Bulk(piece)] = &parts[..] else { panic!("{item:?}") };
                values.insert(key.clone(), piece.clone());
            }
            if next.is_empty() {
                return values;
            }
            cursor.clone_from(next);
        }
    }

    pub(super) fn finish_backup(&mut self, backup: &Backup) {
        let values = self.read_backup(backup);
        self.ask_for_backup(&[b"BACKUP", b"END", &backup.token]);
        self.cluster.world.log(&format!("the backup has {} keys", values.len()));
        self.record_snapshot(&values, &backup.start_ms);
    }

    fn record_snapshot(&self, values: &BTreeMap<Vec<u8>, Vec<u8>>, taken_ms: &RangeInclusive<i64>) {
        let archive = &self.overlap.as_ref().unwrap().archive;
        let strings = archive.strings.iter().map(|key| {
            (format!("GET {key}"), values.get(key.as_bytes()).map_or(RespValue::Nil, |value| number_in(value)))
        });
        let hashes = archive
            .hashes
            .iter()
            .map(|key| (format!("EXISTS {key}"), RespValue::Integer(values.contains_key(key.as_bytes()).into())));
        let connection = archive.round.next_connection();
        archive.round.history.borrow_mut().extend(strings.chain(hashes).map(|(read, reply)| Operation {
            connection,
            node: "backup",
            request: Request::parse(Form::Plain, &read),
            outcome: Outcome::Replied(reply),
            call_ms: *taken_ms.start(),
            return_ms: *taken_ms.end(),
        }));
    }
}
