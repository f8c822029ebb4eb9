//! Keeps account of the [external values](ExternalValue) of a large hash.

use std::num::NonZeroU32;

use annulus_base::codec::{Reader, put_varint};

use crate::collection::chunks::{ChunkAccess, MissingChunk};
use crate::collection::external::MAX_EXTERNAL_VALUES;
use crate::collection::map::builder::MapBuilder;
use crate::collection::string::MAX_STRING_BYTES;
use crate::collection::{Element, ElementCodec, ExternalValue, Hash, HashCodec, LargeMap, Unreadable};

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Externals {
    /// The total length of the values.
    pub(super) bytes: usize,
    next: u32,
    /// The numbers from this one have been given out since the header was read.
    first_new: u32,
}

impl Externals {
    pub(super) fn decode(reader: &mut Reader<'_>) -> Result<Externals, Unreadable> {
        let bytes = usize::try_from(reader.varint()?).map_err(|_| Unreadable)?;
        let next = u32::try_from(reader.varint()?).map_err(|_| Unreadable)?;
        Ok(Externals { bytes, next, first_new: next })
    }

    pub(super) fn encode(&self, out: &mut Vec<u8>) {
        if self.bytes > 0 {
            put_varint(out, self.bytes as u64);
            put_varint(out, u64::from(self.next));
        }
    }

    /// Accounts for a field whose value changes from `old` to `new`, and deletes the chunks of the old one.
    ///
    /// Fails if the chunks of `new` are not here. A replica may have removed an expired field before an edit that extends its TTL.
    pub(super) fn replace(
        &mut self,
        old: Option<ExternalValue>,
        new: Option<ExternalValue>,
        chunks: &mut impl ChunkAccess,
    ) -> Result<(), Unreadable> {
        if old == new {
            return Ok(());
        }
        if new.is_some_and(|new| !(self.first_new..self.next).contains(&new.number)) {
            return Err(Unreadable);
        }
        old.into_iter().flat_map(ExternalValue::chunks).for_each(|number| chunks.remove(number));
        let [old, new] = [old, new].map(|value| value.map_or(0, ExternalValue::bytes));
        self.bytes = self.bytes.checked_sub(old).ok_or(Unreadable)? + new;
        Ok(())
    }

    /// Adds those of `elements` that a salvage has found.
    pub(super) fn recount(&mut self, elements: &[Element<'_>]) {
        for value in elements.iter().filter_map(|element| element.external) {
            self.bytes += value.bytes();
            self.next = self.next.max(value.number + 1);
        }
    }
}

impl<F: ElementCodec> LargeMap<F> {
    /// Whether any field has an external value.
    #[inline]
    #[must_use]
    pub fn has_external_values(&self) -> bool {
        self.externals.bytes > 0
    }
}

impl LargeMap<HashCodec> {
    /// Returns the place for a new value of `bytes`. The caller writes its chunks, and gives it to a field.
    ///
    /// # Errors
    /// Fails if the length is not allowed, or the numbers are used up.
    pub fn add_external(&mut self, bytes: usize) -> Result<ExternalValue, Unreadable> {
        let number = Some(self.externals.next).filter(|number| *number < MAX_EXTERNAL_VALUES).ok_or(Unreadable)?;
        let len = NonZeroU32::new(bytes as u32).filter(|_| bytes <= MAX_STRING_BYTES).ok_or(Unreadable)?;
        self.externals.next += 1;
        Ok(ExternalValue { number, len })
    }

    /// Returns `fields`, an inline value with some of this hash's fields, with their external values read in.
    ///
    /// # Errors
    /// Fails if a chunk is unavailable, or the result is too long for `chunks`.
    pub fn with_values(&self, fields: Vec<u8>, chunks: &mut impl ChunkAccess) -> Result<Vec<u8>, MissingChunk> {
        if !self.has_external_values() {
            return Ok(fields);
        }
        let mut builder = MapBuilder::<HashCodec>::new(0);
        for field in Hash::decode_or_empty(Some(&fields))?.elements() {
            let field = field?;
            let value = field.external.map(|value| value.slice(0..value.bytes(), chunks)).transpose()?;
            builder.push(Element { value: value.as_deref().unwrap_or(field.value), external: None, ..field });
        }
        Ok(builder.finish())
    }
}

#[cfg(test)]
mod tests {
    use annulus_base::types::ValueKind;

    use crate::collection::chunks::tests::MemoryChunks;
    use crate::collection::chunks::{CHUNK_TAG, ChunkAccess};
    use crate::collection::{EXTERNAL_CHUNK_BYTES, Element, ElementDigest, Hash, HashCodec, LargeMap, element_bytes};

    fn inline(fields: &[Element<'_>]) -> Vec<u8> {
        let mut value = Vec::new();
        Hash::put_all(&mut value, fields);
        value
    }

    fn header_of(hash: &LargeMap<HashCodec>) -> Vec<u8> {
        let mut header = Vec::new();
        hash.encode(&mut header);
        header
    }

    fn value() -> Vec<u8> {
        (0..251).cycle().take(2 * EXTERNAL_CHUNK_BYTES + 1).collect()
    }

    /// A hash whose only field expires at 100, as it is read back, and that field.
    fn example(chunks: &mut MemoryChunks) -> (LargeMap<HashCodec>, Element<'static>) {
        let mut hash = LargeMap::<HashCodec>::from_inline((7, 4096), &[0], chunks).unwrap();
        let external = hash.add_external(value().len()).unwrap();
        for (number, part) in external.chunks().zip(value().chunks(EXTERNAL_CHUNK_BYTES)) {
            chunks.write(number, [&[CHUNK_TAG], part].concat());
        }
        let field = Element { external: Some(external), expiry: Some(100), ..Element::named(b"f") };
        hash.apply_diff(&[0], &inline(&[field]), chunks).unwrap();
        (LargeMap::read(&header_of(&hash), 4096).unwrap(), field)
    }

    fn digest(hash: &LargeMap<HashCodec>, chunks: &mut MemoryChunks) -> Option<u64> {
        let mut digest = ElementDigest::new(ValueKind::Hash, &header_of(hash), 0).unwrap();
        std::iter::repeat_with(|| digest.step(chunks)).find_map(Result::transpose)?.ok()
    }

    #[test]
    fn encoding_is_stable() {
        let chunks = &mut MemoryChunks::default();
        let (hash, field) = example(chunks);
        assert_eq!(header_of(&hash), b"\x01\x07\0\0\0\0\0\0\0\x01\x1b\x01\0\x64\x81\xe8\x07\x01");
        assert!(inline(&[field]).ends_with(b"\x03f\x64\x81\xe8\x87\x80\x04\0"));
        assert_eq!(Vec::from_iter(chunks.0.keys().copied()), [0, 1 << 32, (1 << 32) + 1, (1 << 32) + 2]);
        assert!(element_bytes(ValueKind::Hash, &header_of(&hash)) > value().len());
    }

    #[test]
    fn value_is_read_and_verified() {
        let chunks = &mut MemoryChunks::default();
        let (mut hash, field) = example(chunks);
        let whole = inline(&[Element { value: &value(), external: None, ..field }]);
        assert!(hash.with_values(inline(&[field]), chunks).unwrap() == whole);
        assert_eq!(field.external.unwrap().slice(63_999..128_005, chunks).unwrap(), value()[63_999..]);
        assert_eq!(hash.try_inline(0, chunks), Ok(None));
        let intact = digest(&hash, chunks).unwrap();
        chunks.0.last_entry().unwrap().get_mut()[1] ^= 1;
        assert!(digest(&hash, chunks).is_some_and(|other| other != intact));
        chunks.0.pop_last();
        assert!(digest(&hash, chunks).is_none() && hash.with_values(inline(&[field]), chunks).is_err());
    }

    #[test]
    fn chunks_last_as_long_as_the_value() {
        for how in ["delete", "overwrite", "overwrite after its expiry", "sweep"] {
            let chunks = &mut MemoryChunks::default();
            let (mut hash, field) = example(chunks);
            let later = inline(&[Element { expiry: Some(200), ..field }]);
            hash.apply_diff(&inline(&[field]), &later, chunks).unwrap();
            assert_eq!(chunks.0.len(), 4);
            let short = inline(&[Element { value: b"v", ..Element::named(b"f") }]);
            match how {
                "delete" => hash.apply_diff(&later, &[0], chunks).unwrap(),
                "overwrite" => hash.apply_diff(&later, &short, chunks).unwrap(),
                "sweep" => _ = hash.sweep(0, 200, chunks).unwrap(),
                _ => hash.apply_diff(&[0], &short, chunks).unwrap(),
            }
            assert!(chunks.0.keys().all(|number| *number == 0) && !hash.has_external_values(), "{how}");
            assert!(hash.apply_diff(&[0], &later, chunks).is_err(), "{how}: the value cannot return");
        }
    }
}
