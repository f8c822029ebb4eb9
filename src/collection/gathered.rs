//! Elements that are put together from several places, as one value of the short form.

use std::marker::PhantomData;

use crate::collection::named::put_head;
use crate::collection::{Element, Form};

/// Room for the elements of most buckets.
const USUAL_BYTES: usize = 512;

/// The elements so far; nobody has put one twice who wants a set or a hash of them.
#[derive(Debug)]
pub(super) struct Gathered<F> {
    now_ms: u64,
    count: usize,
    is_fleeting: bool,
    elements: Vec<u8>,
    form: PhantomData<F>,
}

impl<F: Form> Gathered<F> {
    /// None yet. Those that have expired `now_ms` will be left out.
    pub(super) fn new(now_ms: u64) -> Self {
        Gathered { now_ms, count: 0, is_fleeting: false, elements: Vec::with_capacity(USUAL_BYTES), form: PhantomData }
    }

    /// Adds an element.
    pub(super) fn put(&mut self, element: Element<'_>) {
        if element.expiry.is_none_or(|expiry| expiry > self.now_ms) {
            self.count += 1;
            self.is_fleeting |= element.expiry.is_some();
            F::put(&mut self.elements, element);
        }
    }

    /// How many there are.
    pub(super) fn len(&self) -> usize {
        self.count
    }

    /// The value.
    pub(super) fn finish(self) -> Vec<u8> {
        let mut value = Vec::with_capacity(self.elements.len() + 32);
        put_head(&mut value, self.count, self.is_fleeting);
        value.extend_from_slice(&self.elements);
        value
    }
}
