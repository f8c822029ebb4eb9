//! Writes a new large set or hash bucket by bucket, from elements in the order of their hashes.

use std::marker::PhantomData;

use crate::collection::chunks::{CHUNK_TAG, ChunkAccess};
use crate::collection::map::buckets::Buckets;
use crate::collection::map::builder::MapBuilder;
use crate::collection::map::large::external::Externals;
use crate::collection::map::large::{LargeMap, NEVER};
use crate::collection::{Element, ElementCodec};

/// A map gets this fraction of extra buckets. Otherwise its next change would have to split those that their headers fill.
const SPARE_DIVISOR: usize = 8;

/// A map that is being written. Its elements have no TTL.
pub(crate) struct MapWriter<F> {
    map: LargeMap<F>,
    /// The last bucket, which may get further elements.
    number: i64,
    bucket: MapBuilder<F>,
}

impl<F: ElementCodec> MapWriter<F> {
    /// Begins a map for `count` elements of `bytes` in total.
    pub(crate) fn new((chunk_set, inline_max): (u64, usize), count: usize, bytes: usize) -> Self {
        let (buckets, earliest_expiry) = (Buckets::new(1), [NEVER; 2]);
        let mut map = LargeMap {
            inline_max,
            chunk_set,
            count: 0,
            bytes: 0,
            buckets,
            earliest_expiry,
            externals: Externals::default(),
            form: PhantomData,
        };
        map.buckets = Buckets::new(map.buckets_for(count, bytes + bytes / SPARE_DIVISOR));
        MapWriter { map, number: 0, bucket: MapBuilder::new(0) }
    }

    /// Adds an element whose `hash` is no less than those before it.
    pub(crate) fn add(&mut self, hash: u32, element: Element<'_>, chunks: &mut impl ChunkAccess) {
        let number = self.map.buckets.bucket_of(hash);
        debug_assert!(number >= self.number && element.expiry.is_none());
        if number != self.number {
            self.write_bucket(chunks);
            self.number = number;
        }
        self.bucket.push(element);
    }

    fn write_bucket(&mut self, chunks: &mut impl ChunkAccess) {
        if self.bucket.len() > 0 {
            self.map.count += self.bucket.len();
            let cell = self.bucket.take_with_prefix(&[CHUNK_TAG]);
            self.map.bytes += cell.len();
            chunks.write(self.number, cell);
        }
    }

    pub(crate) fn finish(mut self, chunks: &mut impl ChunkAccess) -> LargeMap<F> {
        self.write_bucket(chunks);
        self.map
    }
}
