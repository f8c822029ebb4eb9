//! Builds an inline set or hash from elements collected from several buckets.

use std::marker::PhantomData;

use crate::collection::map::put_header;
use crate::collection::{Element, ElementCodec};

/// Enough for the elements of most buckets.
const INITIAL_CAPACITY: usize = 512;

/// The elements collected so far. The caller must not add a name twice if the result is to be a valid set or hash.
#[derive(Debug)]
pub(crate) struct MapBuilder<F> {
    now_ms: u64,
    count: usize,
    has_field_ttls: bool,
    elements: Vec<u8>,
    form: PhantomData<F>,
}

impl<F: ElementCodec> MapBuilder<F> {
    /// Creates an empty builder that skips elements expired at `now_ms`.
    pub(crate) fn new(now_ms: u64) -> Self {
        MapBuilder {
            now_ms,
            count: 0,
            has_field_ttls: false,
            elements: Vec::with_capacity(INITIAL_CAPACITY),
            form: PhantomData,
        }
    }

    /// Adds an element unless it has expired.
    pub(crate) fn push(&mut self, element: Element<'_>) {
        if element.expiry.is_none_or(|expiry| expiry > self.now_ms) {
            self.count += 1;
            self.has_field_ttls |= element.expiry.is_some();
            F::put(&mut self.elements, element);
        }
    }

    pub(crate) fn len(&self) -> usize {
        self.count
    }

    /// Returns the encoded value.
    pub(crate) fn finish(mut self) -> Vec<u8> {
        self.take_with_prefix(&[])
    }

    /// Returns the encoded value after `prefix`, and leaves the builder empty.
    pub(crate) fn take_with_prefix(&mut self, prefix: &[u8]) -> Vec<u8> {
        let mut value = Vec::with_capacity(self.elements.len() + 32);
        value.extend_from_slice(prefix);
        put_header(&mut value, std::mem::take(&mut self.count), std::mem::take(&mut self.has_field_ttls));
        value.append(&mut self.elements);
        value
    }
}
