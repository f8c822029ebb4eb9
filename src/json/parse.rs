//! Turns JSON into canonical text: no white space, one spelling of each string and number, and no duplicate names.

use std::fmt;

use serde::de::{self, DeserializeSeed, Deserializer, MapAccess, SeqAccess, Visitor};

use crate::budget::Budget;
use crate::error::Error;
use crate::number::Number;
use crate::object::Object;
use crate::value::{Value, string_len};

/// How deep arrays and objects may be nested.
pub const MAX_DEPTH: usize = 128;
const STEPS_PER_BYTE: usize = 8;

/// Returns the canonical text of a document. Of members with the same name, the last value takes the place of the first.
///
/// # Errors
/// [`Error::Syntax`] or [`Error::TooManySteps`].
pub fn parse(json: &[u8], budget: &Budget) -> Result<Vec<u8>, Error> {
    budget.charge(json.len().saturating_mul(STEPS_PER_BYTE))?;
    let mut out = Vec::with_capacity(json.len());
    let mut deserializer = serde_json::Deserializer::from_slice(json);
    deserializer.disable_recursion_limit();
    let writer = Writer { out: &mut out, name_offsets: &mut Vec::new(), depth: 0, budget };
    let parsed = writer.deserialize(&mut deserializer).and_then(|()| deserializer.end());
    budget.check()?;
    parsed.map(|()| out).map_err(|error| Error::Syntax(error.to_string()))
}

/// Appends the canonical text of a string.
pub fn quote(string: &str, out: &mut Vec<u8>) {
    serde_json::to_writer(out, string).expect("a vector takes all bytes");
}

/// Writes one value as the parser reports it.
struct Writer<'a> {
    out: &'a mut Vec<u8>,
    /// Where the names of all unfinished objects start in `out`.
    name_offsets: &'a mut Vec<usize>,
    depth: usize,
    budget: &'a Budget,
}

impl Writer<'_> {
    fn child(&mut self) -> Writer<'_> {
        Writer { out: self.out, name_offsets: self.name_offsets, depth: self.depth + 1, budget: self.budget }
    }

    fn open<E: de::Error>(&mut self, bracket: u8) -> Result<(), E> {
        self.out.push(bracket);
        if self.depth < MAX_DEPTH { Ok(()) } else { Err(E::custom("recursion limit exceeded")) }
    }

    fn close(&mut self, bracket: u8) {
        self.out.pop_if(|last| *last == b',');
        self.out.push(bracket);
    }

    /// Removes the names from index `first` on, and returns whether two of them are equal.
    fn pop_names(&mut self, first: usize) -> bool {
        let name = |offset: &usize| &self.out[*offset..][..string_len(&self.out[*offset..])];
        let mut names: Vec<&[u8]> = self.name_offsets[first..].iter().map(name).collect();
        self.name_offsets.truncate(first);
        names.sort_unstable();
        names.windows(2).any(|pair| pair[0] == pair[1])
    }
}

impl<'de> DeserializeSeed<'de> for Writer<'_> {
    type Value = ();

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<(), D::Error> {
        deserializer.deserialize_any(self)
    }
}

impl<'de> Visitor<'de> for Writer<'_> {
    type Value = ();

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("a JSON value")
    }

    fn visit_unit<E>(self) -> Result<(), E> {
        self.out.extend_from_slice(b"null");
        Ok(())
    }

    fn visit_bool<E>(self, value: bool) -> Result<(), E> {
        self.out.extend_from_slice(if value { b"true" } else { b"false" });
        Ok(())
    }

    fn visit_i64<E>(self, value: i64) -> Result<(), E> {
        Number::Integer(value).put(self.out);
        Ok(())
    }

    fn visit_u64<E>(self, value: u64) -> Result<(), E> {
        serde_json::to_writer(self.out, &value).expect("a vector takes all bytes");
        Ok(())
    }

    fn visit_f64<E>(self, value: f64) -> Result<(), E> {
        Number::Double(value).put(self.out);
        Ok(())
    }

    fn visit_str<E>(self, value: &str) -> Result<(), E> {
        quote(value, self.out);
        Ok(())
    }

    fn visit_seq<A: SeqAccess<'de>>(mut self, mut elements: A) -> Result<(), A::Error> {
        self.open::<A::Error>(b'[')?;
        while elements.next_element_seed(self.child())?.is_some() {
            self.out.push(b',');
        }
        self.close(b']');
        Ok(())
    }

    fn visit_map<A: MapAccess<'de>>(mut self, mut members: A) -> Result<(), A::Error> {
        let start = self.out.len();
        let first_name = self.name_offsets.len();
        self.open::<A::Error>(b'{')?;
        loop {
            let offset = self.out.len();
            if members.next_key_seed(self.child())?.is_none() {
                break;
            }
            self.name_offsets.push(offset);
            self.out.push(b':');
            members.next_value_seed(self.child())?;
            self.out.push(b',');
        }
        self.close(b'}');
        if self.pop_names(first_name) {
            let text = self.out.split_off(start);
            Object::read(Value::new(&text), self.budget).put(self.out);
        }
        Ok(())
    }
}
