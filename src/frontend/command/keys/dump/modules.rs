//! JSON documents and Bloom filters in a payload, where they are values of Redis's modules.
//!
//! ```text
//! 7 | id: nine characters of 6 bits and a version of 10 | tagged fields | 0
//! ReJSON-RL 3   the text
//! ReJSON-RL 4   CBOR, which is only read
//! MBbloom-- 4   items, layers, options, expansion; for each layer: capacity, error rate, hashes, bits per item, bits, power,
//!               the bits as a string, items
//! bloomfltr 1   layers, expansion, error rate, tightening, whether the seed is random; for each layer: a bitmap, capacity;
//!               the items of the last layer
//! bitmap        1 | bytes of bits u64 | hashes u32 | seed | bits
//! ```

use std::borrow::Cow;
use std::ops::Range;

use annulus_base::codec::Reader;
use annulus_base::types::ValueKind;
use annulus_json::{Budget, Error};

use crate::command::bloom::layout::{Filter, Layer, MARKER, MAX_LAYERS, VALKEY_MARKER};
use crate::command::bloom::valkey::{self, Seeded};
use crate::command::keys::dump::payload::{
    PayloadError, TYPE_MODULE, put_length, put_string, read_len, read_string, read_string_len,
};

const END: u64 = 0;
const UNSIGNED: u64 = 2;
const DOUBLE: u64 = 4;
const STRING: u64 = 5;

const LETTERS: &[u8; 64] = b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789-_";
const VERSION_BITS: u32 = 10;
const JSON: u64 = module_id(b"ReJSON-RL", 3);
const CBOR_JSON: u64 = module_id(b"ReJSON-RL", 4);
const BLOOM: u64 = module_id(b"MBbloom--", 4);
const VALKEY_BLOOM: u64 = module_id(b"bloomfltr", 1);
const BITMAP_VERSION: u8 = 1;
const BITMAP_HEADER_BYTES: usize = 45;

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
        JSON | CBOR_JSON => Ok(ValueKind::Json),
        BLOOM | VALKEY_BLOOM => Ok(ValueKind::String),
        _ if [JSON, BLOOM, VALKEY_BLOOM].iter().any(|known| known >> VERSION_BITS == id >> VERSION_BITS) => {
            Err(format!(
                "values of the module {} in encoding {} are not supported",
                module_name(id),
                id % (1 << VERSION_BITS)
            ))
        }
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
        put_filter_start(filter, out);
    }
    for (layer, place) in filter.placed_layers() {
        if range.contains(&place.start) {
            put_layer_start(filter, layer, out);
        }
        let within = |offset: usize| offset.clamp(range.start, range.end) - range.start;
        out.extend_from_slice(&bytes[within(place.start)..within(place.end)]);
        if range.contains(&(place.end - 1)) {
            if filter.seeded.is_some() {
                put_unsigned(layer.capacity, out);
            }
            if filter.seeded.is_none() || place.end == filter.end_of_bits() {
                put_unsigned(layer.items, out);
            }
        }
    }
    if range.end == filter.stored_bytes() {
        put_length(END, out);
    }
}

fn put_filter_start(filter: &Filter, out: &mut Vec<u8>) {
    let layers = filter.layers.len() as u64;
    if let Some(seeded) = &filter.seeded {
        put_start(VALKEY_BLOOM, out);
        put_unsigned(layers, out);
        put_unsigned(filter.expansion.into(), out);
        put_double(filter.layers[0].error_rate, out);
        put_double(seeded.tightening, out);
        // Valkey accepts any seed as a random one.
        put_unsigned(1, out);
    } else {
        put_start(BLOOM, out);
        for number in [filter.items, layers, filter.options.into(), filter.expansion.into()] {
            put_unsigned(number, out);
        }
    }
}

/// Appends what precedes the bits of a layer.
fn put_layer_start(filter: &Filter, layer: &Layer, out: &mut Vec<u8>) {
    if let Some(seeded) = &filter.seeded {
        put_length(STRING, out);
        put_length(BITMAP_HEADER_BYTES as u64 + layer.bytes, out);
        out.push(BITMAP_VERSION);
        out.extend(layer.bytes.to_le_bytes());
        out.extend(layer.hashes.to_le_bytes());
        out.extend(seeded.seed);
    } else {
        put_unsigned(layer.capacity, out);
        put_double(layer.error_rate, out);
        put_unsigned(layer.hashes.into(), out);
        put_double(layer.bits_per_item, out);
        put_unsigned(layer.bits, out);
        put_unsigned(layer.power.into(), out);
        put_length(STRING, out);
        put_length(layer.bytes, out);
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

    /// Reads a string that fits `limit` together with `earlier` bytes.
    fn string(&mut self, earlier: usize, limit: usize) -> Result<Cow<'a, [u8]>, PayloadError> {
        self.tag(STRING)?;
        let room = limit.saturating_sub(earlier);
        let bytes = match read_string(self.0, room) {
            Ok(string) if string.len() > room => string.len() as u64,
            Err(PayloadError::TooLarge { bytes }) => bytes,
            other => return other,
        };
        Err(PayloadError::TooLarge { bytes: bytes.saturating_add(earlier as u64) })
    }
}

/// Decodes what follows the type of a module's value, into about `limit` bytes at most.
pub(super) fn read(reader: &mut Reader<'_>, limit: usize) -> Result<(ValueKind, Vec<u8>), PayloadError> {
    let id = read_len(reader).map_err(|_| PayloadError::Type(TYPE_MODULE))?;
    let kind = module_kind(id).map_err(|_| PayloadError::Type(TYPE_MODULE))?;
    let mut fields = Fields(reader);
    let value = match id {
        BLOOM => read_filter(&mut fields, limit)?,
        VALKEY_BLOOM => read_valkey_filter(&mut fields, limit)?,
        _ => read_document(&fields.string(0, limit)?, id, limit)?,
    };
    fields.tag(END).map(|()| (kind, value))
}

/// Returns about how long the text of a document can be, from what follows the type of its value.
pub(super) fn max_text_bytes(reader: &mut Reader<'_>) -> Option<usize> {
    /// Two bytes of a packed number can take over twenty as text.
    const TEXT_BYTES_PER_CBOR_BYTE: u64 = 12;
    let id = read_len(reader).ok().filter(|id| module_kind(*id) == Ok(ValueKind::Json))?;
    Fields(reader).tag(STRING).ok()?;
    let factor = if id == CBOR_JSON { TEXT_BYTES_PER_CBOR_BYTE } else { 1 };
    usize::try_from(read_string_len(reader)?.saturating_mul(factor)).ok()
}

fn read_document(bytes: &[u8], id: u64, limit: usize) -> Result<Vec<u8>, PayloadError> {
    let text = match id {
        CBOR_JSON => annulus_json::from_cbor(bytes, limit),
        _ => annulus_json::parse(bytes, &Budget::new(Budget::limit_for(bytes.len()))),
    };
    text.map_err(|error| match error {
        Error::TooLarge(_) => PayloadError::TooLarge { bytes: limit as u64 + 1 },
        _ => PayloadError::Format,
    })
}

fn read_filter(fields: &mut Fields<'_, '_>, limit: usize) -> Result<Vec<u8>, PayloadError> {
    let items = fields.unsigned()?;
    let count: usize = fields.unsigned()?;
    let mut filter =
        Filter { items, options: fields.unsigned()?, expansion: fields.unsigned()?, layers: Vec::new(), seeded: None };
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
        let bits = fields.string(string.len(), limit)?;
        string.extend_from_slice(&bits);
        layer.bytes = bits.len() as u64;
        layer.items = fields.unsigned()?;
        filter.layers.push(layer);
    }
    string.extend(filter.validated().ok_or(PayloadError::Format)?.trailer());
    Ok(string)
}

fn read_valkey_filter(fields: &mut Fields<'_, '_>, limit: usize) -> Result<Vec<u8>, PayloadError> {
    let count: usize = fields.unsigned()?;
    let expansion = fields.unsigned()?;
    let first_rate = fields.double()?;
    let mut seeded = Seeded { seed: [0; 32], tightening: fields.double()? };
    let _is_seed_random: u64 = fields.unsigned()?;
    if count > MAX_LAYERS {
        return Err(PayloadError::Format);
    }
    let mut string = VALKEY_MARKER.to_vec();
    let mut layers = Vec::new();
    for index in 0..count {
        let bitmap = fields.string(string.len(), limit)?;
        let (hashes, seed, bits) = split_bitmap(&bitmap).ok_or(PayloadError::Format)?;
        if index > 0 && seed != seeded.seed {
            return Err(PayloadError::Format);
        }
        seeded.seed = seed;
        string.extend_from_slice(bits);
        let mut layer =
            valkey::layer(bits.len() as u64, hashes, fields.unsigned()?, seeded.error_rate(first_rate, index));
        layer.items = if index + 1 == count { fields.unsigned()? } else { layer.capacity };
        layers.push(layer);
    }
    string.extend(Filter::of_valkey(seeded, expansion, layers).ok_or(PayloadError::Format)?.trailer());
    Ok(string)
}

/// Returns the number of hashes, the seed and the bits.
fn split_bitmap(bitmap: &[u8]) -> Option<(u32, [u8; 32], &[u8])> {
    let (header, bits) = bitmap.split_at_checked(BITMAP_HEADER_BYTES)?;
    let mut header = Reader::new(header);
    if header.u8().ok()? != BITMAP_VERSION || header.u64().ok()? != bits.len() as u64 {
        return None;
    }
    Some((u32::from_le_bytes(header.array().ok()?), header.array().ok()?, bits))
}

#[cfg(test)]
mod tests {
    use annulus_base::codec::Reader;
    use annulus_base::types::ValueKind;

    use super::{BLOOM, JSON, module_kind, module_name, put_filter_part, put_json, read};
    use crate::command::bloom::layout::{Filter, MARKER};
    use crate::command::bloom::valkey::{Seeded, new_layer};

    #[test]
    fn ids_name_their_type_and_version() {
        assert_eq!([JSON, BLOOM].map(module_name), ["ReJSON-RL", "MBbloom--"]);
        assert_eq!(
            module_kind(JSON + 2).unwrap_err(),
            "values of the module ReJSON-RL in encoding 5 are not supported"
        );
        let mut out = Vec::new();
        put_json(b"[1]", &mut out);
        assert_eq!(out, b"\x07\x81\x45\xe2\x52\x38\xdf\x91\x2c\x03\x05\x03[1]\x00");
    }

    #[test]
    fn parts_of_any_size_add_up_to_the_filter() {
        check_parts(&Filter::new(10, 0.01, 2, true).unwrap().expanded().unwrap());
        let mut full = new_layer(10, 0.01).unwrap();
        full.items = 10;
        let filter = Filter::of_valkey(Seeded { seed: [7; 32], tightening: 0.25 }, 3, vec![full]).unwrap();
        assert_eq!(Filter::from_dump_header(&filter.dump_header()).as_ref(), Some(&filter));
        check_parts(&filter.expanded().unwrap());
    }

    #[test]
    fn a_compressed_document_counts_with_its_whole_text() {
        for (id, expected) in [(super::JSON, 1 << 20), (super::CBOR_JSON, 12 << 20)] {
            let mut start = Vec::new();
            super::put_start(id, &mut start);
            start.extend([5, 0xC3, 9, 0x80, 0, 0x10, 0, 0]);
            assert_eq!(super::max_text_bytes(&mut Reader::new(&start[1..])), Some(expected));
        }
    }

    fn check_parts(filter: &Filter) {
        let bits = (MARKER.len()..filter.end_of_bits()).map(|offset| offset as u8);
        let string: Vec<u8> = filter.marker().iter().copied().chain(bits).chain(filter.trailer()).collect();
        assert_eq!(Filter::of_string(&string).as_ref(), Some(filter));
        for size in 1..=string.len() {
            let mut out = Vec::new();
            for (index, part) in string.chunks(size).enumerate() {
                put_filter_part(filter, index * size..index * size + part.len(), part, &mut out);
            }
            assert_eq!(read(&mut Reader::new(&out[1..]), 1000), Ok((ValueKind::String, string.clone())), "{size}");
            assert!(read(&mut Reader::new(&out[1..size.min(out.len() - 1)]), 1000).is_err());
        }
    }
}
