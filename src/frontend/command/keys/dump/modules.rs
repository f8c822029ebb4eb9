//! JSON documents and Bloom filters in a payload, where they are values of Redis's modules.
//!
//! ```text
//! 7 | id: nine characters of 6 bits and a version of 10 | tagged fields | 0
//! ReJSON-RL 3   the text
//! MBbloom-- 4   items, layers, options, expansion; for each layer: capacity, error rate, hashes, bits per item, bits, power,
//!               the bits as a string, items
//! ```

use std::borrow::Cow;
use std::ops::Range;

use annulus_base::codec::Reader;
use annulus_base::types::ValueKind;
use annulus_json::Budget;

use crate::command::bloom::layout::{Filter, Layer, MARKER, MAX_LAYERS};
use crate::command::keys::dump::payload::{PayloadError, TYPE_MODULE, put_length, put_string, read_len, read_string};

const END: u64 = 0;
const UNSIGNED: u64 = 2;
const DOUBLE: u64 = 4;
const STRING: u64 = 5;

const LETTERS: &[u8; 64] = b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789-_";
const VERSION_BITS: u32 = 10;
const JSON: u64 = module_id(b"ReJSON-RL", 3);
const BLOOM: u64 = module_id(b"MBbloom--", 4);

const fn module_id(name: &[u8; 9], version: u64) -> u64 {
    let mut id = 0;
    let mut place = 0;
    while place < name.len() {
        let mut letter = 0;
        while LETTERS[letter] != name[place] {
            letter += 1;
        }
        id = id << 6 | letter as u64;
        place += 1;
    }
    id << VERSION_BITS | version
}

/// Returns the name of the module type with this id.
pub fn module_name(id: u64) -> String {
    (0..9).rev().map(|place| char::from(LETTERS[(id >> (VERSION_BITS + 6 * place) & 0x3F) as usize])).collect()
}

/// Returns how the values of the module type with this id are stored, or why they cannot be.
///
/// # Errors
/// Annulus lacks the type, or does not read this version of it.
pub fn module_kind(id: u64) -> Result<ValueKind, String> {
    match id {
        JSON => Ok(ValueKind::Json),
        BLOOM => Ok(ValueKind::String),
        _ if [JSON, BLOOM].iter().any(|known| known >> VERSION_BITS == id >> VERSION_BITS) => Err(format!(
            "values of the module {} in encoding {} are not supported",
            module_name(id),
            id % (1 << VERSION_BITS)
        )),
        _ => Err(format!("values of the module {} are not supported", module_name(id))),
    }
}

fn put_start(id: u64, out: &mut Vec<u8>) {
    out.push(TYPE_MODULE);
    put_length(id, out);
}

fn put_unsigned(number: u64, out: &mut Vec<u8>) {
    put_length(UNSIGNED, out);
    put_length(number, out);
}

fn put_double(number: f64, out: &mut Vec<u8>) {
    put_length(DOUBLE, out);
    out.extend(number.to_le_bytes());
}

/// Appends the type and the value of a document.
pub(super) fn put_json(text: &[u8], out: &mut Vec<u8>) {
    put_start(JSON, out);
    put_length(STRING, out);
    put_string(text, out);
    put_length(END, out);
}

/// Appends the part of a filter's encoding that belongs to the bytes `range` of its string, which are `bytes`. The parts of
/// consecutive ranges add up to the type and the value.
pub(super) fn put_filter_part(filter: &Filter, range: Range<usize>, bytes: &[u8], out: &mut Vec<u8>) {
    if range.start == 0 {
        put_start(BLOOM, out);
        let numbers = [filter.items, filter.layers.len() as u64, filter.options.into(), filter.expansion.into()];
        numbers.into_iter().for_each(|number| put_unsigned(number, out));
    }
    for (layer, place) in filter.placed_layers() {
        if range.contains(&place.start) {
            put_unsigned(layer.capacity, out);
            put_double(layer.error_rate, out);
            put_unsigned(layer.hashes.into(), out);
            put_double(layer.bits_per_item, out);
            put_unsigned(layer.bits, out);
            put_unsigned(layer.power.into(), out);
            put_length(STRING, out);
            put_length(layer.bytes, out);
        }
        let within = |offset: usize| offset.clamp(range.start, range.end) - range.start;
        out.extend_from_slice(&bytes[within(place.start)..within(place.end)]);
        if range.contains(&(place.end - 1)) {
            put_unsigned(layer.items, out);
        }
    }
    if range.end == filter.stored_bytes() {
        put_length(END, out);
    }
}

/// The tagged fields of a value.
struct Fields<'a, 'b>(&'b mut Reader<'a>);

impl<'a> Fields<'a, '_> {
    fn tag(&mut self, tag: u64) -> Result<(), PayloadError> {
        if read_len(self.0)? == tag { Ok(()) } else { Err(PayloadError::Format) }
    }

    fn unsigned<N: TryFrom<u64>>(&mut self) -> Result<N, PayloadError> {
        self.tag(UNSIGNED)?;
        read_len(self.0)?.try_into().map_err(|_| PayloadError::Format)
    }

    fn double(&mut self) -> Result<f64, PayloadError> {
        self.tag(DOUBLE)?;
        self.0.array().map(f64::from_le_bytes).map_err(|_| PayloadError::Format)
    }

    fn string(&mut self, limit: usize) -> Result<Cow<'a, [u8]>, PayloadError> {
        self.tag(STRING)?;
        let string = read_string(self.0, limit)?;
        if string.len() > limit { Err(PayloadError::TooLarge { bytes: string.len() as u64 }) } else { Ok(string) }
    }
}

/// Decodes what follows the type of a module's value, into about `limit` bytes at most.
pub(super) fn read(reader: &mut Reader<'_>, limit: usize) -> Result<(ValueKind, Vec<u8>), PayloadError> {
    let kind = read_len(reader).ok().and_then(|id| module_kind(id).ok()).ok_or(PayloadError::Type(TYPE_MODULE))?;
    let mut fields = Fields(reader);
    let value = if kind == ValueKind::Json {
        let text = fields.string(limit)?;
        annulus_json::parse(&text, &Budget::new(usize::MAX)).map_err(|_| PayloadError::Format)?
    } else {
        read_filter(&mut fields, limit)?
    };
    fields.tag(END).map(|()| (kind, value))
}

fn read_filter(fields: &mut Fields<'_, '_>, limit: usize) -> Result<Vec<u8>, PayloadError> {
    let items = fields.unsigned()?;
    let count: usize = fields.unsigned()?;
    let mut filter = Filter { items, options: fields.unsigned()?, expansion: fields.unsigned()?, layers: Vec::new() };
    if count > MAX_LAYERS {
        return Err(PayloadError::Format);
    }
    let mut string = MARKER.to_vec();
    for _ in 0..count {
        let mut layer = Layer {
            capacity: fields.unsigned()?,
            error_rate: fields.double()?,
            hashes: fields.unsigned()?,
            bits_per_item: fields.double()?,
            bits: fields.unsigned()?,
            power: fields.unsigned()?,
            bytes: 0,
            items: 0,
        };
        let bits = fields.string(limit.saturating_sub(string.len())).map_err(|error| match error {
            PayloadError::TooLarge { bytes } => {
                PayloadError::TooLarge { bytes: bytes.saturating_add(string.len() as u64) }
            }
            error => error,
        })?;
        string.extend_from_slice(&bits);
        layer.bytes = bits.len() as u64;
        layer.items = fields.unsigned()?;
        filter.layers.push(layer);
    }
    string.extend(filter.validated().ok_or(PayloadError::Format)?.trailer());
    Ok(string)
}

#[cfg(test)]
mod tests {
    use annulus_base::codec::Reader;
    use annulus_base::types::ValueKind;

    use super::{BLOOM, JSON, module_kind, module_name, put_filter_part, put_json, read};
    use crate::command::bloom::layout::{Filter, MARKER};

    #[test]
    fn ids_name_their_type_and_version() {
        assert_eq!([JSON, BLOOM].map(module_name), ["ReJSON-RL", "MBbloom--"]);
        assert_eq!(
            module_kind(JSON + 1).unwrap_err(),
            "values of the module ReJSON-RL in encoding 4 are not supported"
        );
        let mut out = Vec::new();
        put_json(b"[1]", &mut out);
        assert_eq!(out, b"\x07\x81\x45\xe2\x52\x38\xdf\x91\x2c\x03\x05\x03[1]\x00");
    }

    #[test]
    fn parts_of_any_size_add_up_to_the_filter() {
        let filter = Filter::new(10, 0.01, 2, true).unwrap().expanded().unwrap();
        let bits = (MARKER.len()..filter.end_of_bits()).map(|offset| offset as u8);
        let string: Vec<u8> = MARKER.iter().copied().chain(bits).chain(filter.trailer()).collect();
        for size in 1..=string.len() {
            let mut out = Vec::new();
            for (index, part) in string.chunks(size).enumerate() {
                put_filter_part(&filter, index * size..index * size + part.len(), part, &mut out);
            }
            assert_eq!(read(&mut Reader::new(&out[1..]), 1000), Ok((ValueKind::String, string.clone())), "{size}");
            assert!(read(&mut Reader::new(&out[1..size.min(out.len() - 1)]), 1000).is_err());
        }
    }
}
