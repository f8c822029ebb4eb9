//! Counter increment in etcd: a read, then a transaction that writes only if the key has not changed since.
//!
//! The messages follow etcd's rpc.proto and kv.proto. Only the fields needed here are decoded.

use crate::protocol::Outcome;

/// Size of the prefix of a gRPC message.
const HEAD: usize = 5;

/// One increment in progress.
pub struct Count {
    key: Vec<u8>,
    /// The key's modification revision and value, once they have been read.
    read: Option<(u64, u64)>,
    is_done: bool,
    answer: Vec<u8>,
}

/// The next request to send, with its encoded message fields.
pub enum Next {
    Read(Vec<u8>),
    Write(Vec<u8>),
    Done,
}

impl Count {
    pub fn of(key: &[u8]) -> Count {
        Count { key: key.to_vec(), read: None, is_done: false, answer: Vec::new() }
    }

    pub fn next(&self) -> Next {
        let mut fields = Vec::new();
        match self.read {
            _ if self.is_done => Next::Done,
            None => {
                put_bytes(&mut fields, 1, &self.key);
                Next::Read(fields)
            }
            Some((revision, value)) => {
                // Compare: result EQUAL (0, so omitted); target MOD; key; mod_revision.
                let mut compare = Vec::new();
                put_number(&mut compare, 2, 2);
                put_bytes(&mut compare, 3, &self.key);
                put_number(&mut compare, 6, revision);
                let (mut put, mut operation) = (Vec::new(), Vec::new());
                put_bytes(&mut put, 1, &self.key);
                put_bytes(&mut put, 2, (value + 1).to_string().as_bytes());
                put_bytes(&mut operation, 2, &put);
                put_bytes(&mut fields, 1, &compare);
                put_bytes(&mut fields, 2, &operation);
                Next::Write(fields)
            }
        }
    }

    /// Appends a chunk of the response. Returns whether it is the first chunk.
    pub fn take(&mut self, bytes: &[u8]) -> bool {
        let is_first = self.answer.is_empty();
        self.answer.extend_from_slice(bytes);
        is_first
    }

    /// Processes the complete response.
    pub fn end(&mut self) -> Outcome<()> {
        let answer = std::mem::take(&mut self.answer);
        let fields = answer.get(HEAD..).ok_or("an answer without a message")?;
        if self.read.take().is_some() {
            self.is_done = matches!(field(fields, 2)?, Some(Field::Number(1)));
            return Ok(());
        }
        self.read = Some(match field(fields, 2)? {
            Some(Field::Bytes(found)) => {
                let Some(Field::Number(revision)) = field(found, 3)? else { return Err("no revision".into()) };
                let Some(Field::Bytes(value)) = field(found, 5)? else { return Err("no value".into()) };
                (revision, std::str::from_utf8(value)?.parse()?)
            }
            _ => (0, 0),
        });
        Ok(())
    }
}

enum Field<'a> {
    Number(u64),
    Bytes(&'a [u8]),
}

/// Returns the first protobuf field with this number.
fn field(mut bytes: &[u8], number: u64) -> Outcome<Option<Field<'_>>> {
    while !bytes.is_empty() {
        let tag = varint(&mut bytes)?;
        let value = match tag & 7 {
            0 => Field::Number(varint(&mut bytes)?),
            2 => {
                let length = usize::try_from(varint(&mut bytes)?)?;
                let (value, rest) = bytes.split_at_checked(length).ok_or("a field that is cut off")?;
                bytes = rest;
                Field::Bytes(value)
            }
            other => return Err(format!("a field of type {other}").into()),
        };
        if tag >> 3 == number {
            return Ok(Some(value));
        }
    }
    Ok(None)
}

fn varint(bytes: &mut &[u8]) -> Outcome<u64> {
    let mut value = 0;
    for shift in (0..64).step_by(7) {
        let (byte, rest) = bytes.split_first().ok_or("a number that is cut off")?;
        *bytes = rest;
        value |= u64::from(byte & 0x7F) << shift;
        if byte & 0x80 == 0 {
            return Ok(value);
        }
    }
    Err("a number of more than 64 bits".into())
}

fn put_number(out: &mut Vec<u8>, number: u8, value: u64) {
    out.push(number << 3);
    put_varint(out, value);
}

pub fn put_bytes(out: &mut Vec<u8>, number: u8, bytes: &[u8]) {
    out.push(number << 3 | 2);
    put_varint(out, bytes.len() as u64);
    out.extend_from_slice(bytes);
}

fn put_varint(out: &mut Vec<u8>, mut value: u64) {
    while value >= 0x80 {
        out.push(value as u8 | 0x80);
        value >>= 7;
    }
    out.push(value as u8);
}
