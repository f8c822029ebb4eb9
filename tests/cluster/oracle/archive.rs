//! The keys that are written before a pair of events, and used until both have ended.
//!
//! The keys of other rounds are new, so they are neither in an old snapshot nor in a damaged SSTable.

use std::rc::Rc;

use crate::oracle::clients::Round;
use crate::oracle::history::{Form, PADDING, Request};
use crate::sim::faults::Rng;

const STRINGS: usize = 24;
const DELETED_STRINGS: usize = 16;
const HASHES: usize = 4;
/// A hash then has several chunks, and fills several blocks of an SSTable.
const FIELDS: u64 = 40;
const FIELD_BYTES: usize = 300;

pub(crate) struct Archive {
    pub(crate) round: Rc<Round>,
    /// Their values are numbers.
    pub(crate) strings: Vec<String>,
    pub(crate) hashes: Vec<String>,
    counter: String,
    values: u64,
}

impl Archive {
    pub(crate) fn new(round: Rc<Round>) -> Archive {
        let mut workload = round.workload.borrow_mut();
        workload.spread_keys();
        let mut strings = workload.add_strings(STRINGS + 1);
        let counter = strings.pop().unwrap();
        let hashes = workload.add_hashes(HASHES);
        drop(workload);
        Archive { round, strings, hashes, counter, values: 0 }
    }

    fn next_value(&mut self) -> u64 {
        self.values += 1;
        self.values
    }

    fn set_fields(&mut self, hash: usize, fields: impl Iterator<Item = u64>) -> String {
        let value = format!("{}{}", self.next_value(), PADDING.repeat(FIELD_BYTES));
        let pairs: String = fields.map(|field| format!(" f{field} {value}")).collect();
        format!("HSET {}{pairs}", self.hashes[hash])
    }

    pub(crate) fn write_strings(&mut self) -> Vec<Request> {
        let value = self.next_value();
        self.strings.iter().map(|key| Request::parse(Form::Plain, &format!("SET {key} {value}"))).collect()
    }

    pub(crate) fn write_hashes(&mut self) -> Vec<Request> {
        (0..HASHES).map(|hash| Request::parse(Form::Plain, &self.set_fields(hash, 0..FIELDS))).collect()
    }

    /// Deletes most strings, and overwrites the others.
    pub(crate) fn outdate_strings(&mut self) -> Vec<Request> {
        let mut requests = self.write_strings();
        for (request, key) in requests.iter_mut().zip(&self.strings[..DELETED_STRINGS]) {
            *request = Request::parse(Form::Plain, &format!("DEL {key}"));
        }
        requests
    }

    /// A read, an update or a transaction. None creates a deleted key again.
    pub(crate) fn next_request(&mut self, rng: &mut Rng) -> Request {
        let [one, two, three] = [(); 3].map(|()| self.strings[rng.below(STRINGS as u64) as usize].clone());
        let hash = rng.below(HASHES as u64) as usize;
        let first_field = rng.below(FIELDS / 4);
        let set_fields = self.set_fields(hash, (first_field..FIELDS).step_by(FIELDS as usize / 4));
        let transaction = rng.pick(&[Form::Multi, Form::Call]);
        let (form, text) = match rng.below(10) {
            0 => (Form::Plain, format!("GET {one}")),
            1 => (Form::Plain, format!("SET {one} {} XX", self.next_value())),
            2 => (Form::Plain, format!("HGETALL {}", self.hashes[hash])),
            3 => (Form::Plain, set_fields),
            4 => (transaction, format!("GET {one}")),
            5 | 6 => (transaction, format!("{set_fields}; INCR {}", self.counter)),
            _ => (transaction, format!("MGET {one} {two} {three}; INCR {}", self.counter)),
        };
        Request::parse(form, &text)
    }
}
