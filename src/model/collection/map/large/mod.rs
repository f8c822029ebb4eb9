//! Large sets and hashes: their elements are distributed over buckets by name hash, with one chunk per bucket.
//!
//! ```text
//! 1 | chunk set id u64 | varints: element count | bucket bytes | bucket count | earliest expiry | earliest since
//! if a hash has external values, two more: their bytes | the next number
//! a chunk: an inline set or hash, numbered by its bucket's lowest hash; an absent or deleted chunk is empty
//! ```
//!
//! A bucket has a few hundred bytes whatever the size of the collection, so the cost of a change is proportional to the
//! change. Occasionally one bucket is split, or two are merged.
//!
//! Expired fields stay in place, invisible but counted, until an update or a sweep removes them.
//!
//! Invariant: no field expires before the lesser of the two stored times, where 0 means never.

mod external;
mod writer;

pub(crate) use writer::MapWriter;

use std::collections::BTreeSet;
use std::marker::PhantomData;

use annulus_base::codec::{Reader, put_u64, put_varint};
use smallvec::SmallVec;

use crate::collection::chunks::{CHUNK_TAG, ChunkAccess, MissingChunk};
use crate::collection::map::buckets::Buckets;
use crate::collection::map::builder::MapBuilder;
use crate::collection::map::large::external::Externals;
use crate::collection::scan::{MAX_PARTIAL_PAGE, SINGLE_PAGE_MAX, hash};
use crate::collection::{Element, ElementCodec, ElementSet, MapView, Sampler, Unreadable};

/// The first byte of the value in the key's cell. No inline set, hash or sorted set starts with it.
pub(crate) const LARGE_TAG: u8 = 1;
/// The maximum average bucket size. Smaller buckets make changes cheaper, and larger ones make full reads cheaper.
const BUCKET_BYTES: usize = 256;
/// Buckets are merged once their average size falls to this fraction of the maximum.
const SHRINK_FACTOR: u64 = 4;
/// The most random probes for each requested element.
const MAX_TRIES_PER_SAMPLE: usize = 1000;
/// The buckets that one step of a sweep examines.
const BUCKETS_PER_SWEEP: usize = 256;
/// The most buckets that one change splits or merges.
const MAX_RESIZE_STEPS: usize = 1 << 16;
const NEVER: u64 = u64::MAX;
/// An upper bound on the encoding overhead of an element or bucket, not counting expiry times.
const ENCODING_OVERHEAD: usize = 20;

/// A set or hash whose elements are stored in chunks.
#[derive(Clone, Debug)]
pub struct LargeMap<F> {
    /// The size above which a collection is stored in chunks. Below half of it, the collection becomes inline again.
    inline_max: usize,
    chunk_set: u64,
    count: usize,
    bytes: usize,
    buckets: Buckets,
    /// The earliest expiry of the fields present when the last sweep began, and of the fields written since.
    earliest_expiry: [u64; 2],
    externals: Externals,
    form: PhantomData<F>,
}

/// Estimates the overhead that buckets add to [`LargeMap::size`] for `count` elements of `bytes` in total, of which
/// `expiring` have a TTL.
pub fn bucket_bytes(bytes: usize, count: usize, expiring: usize) -> usize {
    let buckets = count.min(bytes.div_ceil(BUCKET_BYTES));
    // Each bucket has a tag and a count, and two times if one of its fields has a TTL.
    2 * buckets + 16 * buckets.min(expiring)
}

/// How far [`LargeMap::verify_bucket`] has got.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct BucketWalk {
    /// The lowest hash of the next bucket.
    next: u32,
    count: usize,
    bytes: usize,
    pub(crate) is_done: bool,
}

/// A change to one element: its bucket, its name, and its new state or `None` to remove it.
type BucketEdit<'a> = (i64, &'a [u8], Option<Element<'a>>);
/// [`Buckets::split`] or [`Buckets::merge`].
type ResizeStep = fn(&mut Buckets) -> Option<(i64, i64)>;

impl<F: ElementCodec> LargeMap<F> {
    /// Converts the inline `value` to a large collection in a new chunk set.
    ///
    /// # Errors
    /// Fails if the value cannot be decoded.
    pub fn from_inline(
        (chunk_set, inline_max): (u64, usize),
        value: &[u8],
        chunks: &mut impl ChunkAccess,
    ) -> Result<Self, MissingChunk> {
        let named = MapView::<F>::decode_or_empty(Some(value))?;
        let (count, buckets, due) = (0, Buckets::new(1), [NEVER; 2]);
        let mut map = LargeMap {
            inline_max,
            chunk_set,
            count,
            bytes: 0,
            buckets,
            earliest_expiry: due,
            externals: Externals::default(),
            form: PhantomData,
        };
        map.buckets = Buckets::new(map.buckets_for(named.len(), value.len()));
        let mut elements = Vec::with_capacity(named.len());
        for element in named.elements() {
            // The chunks of an external value would stay behind.
            let element = element.ok().filter(|element| element.external.is_none()).ok_or(Unreadable)?;
            elements.push((map.buckets.bucket_of(hash(element.name)), element));
        }
        elements.sort_by_key(|(number, _)| *number);
        for elements in elements.chunk_by(|one, next| one.0 == next.0) {
            let number = elements.first().map_or(0, |(number, _)| *number);
            map.replace_bucket((number, None), elements.iter().map(|(_, element)| *element), chunks);
        }
        Ok(map)
    }

    /// Decodes the value in the key's cell.
    ///
    /// # Errors
    /// Fails if it has another format.
    pub fn read(value: &[u8], inline_max: usize) -> Result<Self, Unreadable> {
        let mut reader = Reader::new(value);
        let mut map = LargeMap::decode(&mut reader, inline_max)?;
        if F::MAY_EXPIRE && !reader.is_empty() {
            map.externals = Externals::decode(&mut reader)?;
        }
        if reader.is_empty() { Ok(map) } else { Err(Unreadable) }
    }

    /// Like [`LargeMap::read`], but allows trailing bytes.
    pub(crate) fn decode(reader: &mut Reader<'_>, inline_max: usize) -> Result<Self, Unreadable> {
        if reader.u8()? != LARGE_TAG {
            return Err(Unreadable);
        }
        let chunk_set = reader.u64()?;
        let mut number = || Ok::<_, Unreadable>(reader.varint()?);
        let size = |number: u64| usize::try_from(number).map_err(|_| Unreadable);
        let (count, bytes, buckets) = (size(number()?)?, size(number()?)?, Buckets::new(number()?));
        let due = [number()?, number()?].map(|due| if due == 0 { NEVER } else { due });
        Ok(LargeMap {
            inline_max,
            chunk_set,
            count,
            bytes,
            buckets,
            earliest_expiry: due,
            externals: Externals::default(),
            form: PhantomData,
        })
    }

    /// Appends the value for the key's cell.
    pub fn encode(&self, out: &mut Vec<u8>) {
        out.push(LARGE_TAG);
        put_u64(out, self.chunk_set);
        [self.count as u64, self.bytes as u64, self.buckets.count()].into_iter().for_each(|size| put_varint(out, size));
        self.earliest_expiry.into_iter().for_each(|due| put_varint(out, if due == NEVER { 0 } else { due }));
        self.externals.encode(out);
    }

    /// Number of elements.
    #[must_use]
    pub fn len(&self) -> usize {
        self.count
    }

    pub(crate) fn inline_max(&self) -> usize {
        self.inline_max
    }

    /// Returns the total size of the buckets and the external values, and the number of buckets.
    #[must_use]
    pub fn size(&self) -> (usize, u64) {
        (self.bytes.saturating_add(self.externals.bytes), self.buckets.count())
    }

    /// Returns a lower bound on the field expiries.
    #[must_use]
    pub(crate) fn earliest_expiry(&self) -> Option<u64> {
        let [due, since] = self.earliest_expiry;
        Some(due.min(since)).filter(|due| *due != NEVER)
    }

    /// Returns the number of the chunk that a name belongs to.
    #[must_use]
    pub fn bucket_of(&self, name: &[u8]) -> i64 {
        self.buckets.bucket_of(hash(name))
    }

    /// Returns the number of the chunk that a hash belongs to.
    pub(crate) fn bucket_at(&self, hash: u32) -> i64 {
        self.buckets.bucket_of(hash)
    }

    /// Returns the element with this name, even if it has expired.
    pub(crate) fn get<'c>(
        &self,
        name: &[u8],
        chunks: &'c mut impl ChunkAccess,
    ) -> Result<Option<Element<'c>>, MissingChunk> {
        Ok(decode_bucket::<F>(chunks.get(self.bucket_of(name))?)?.get(name)?)
    }

    /// Returns the requested elements that are unexpired at `now_ms`, as an inline value.
    ///
    /// # Errors
    /// Fails if a bucket is unavailable.
    pub fn get_many(
        &self,
        wanted: &ElementSet<'_>,
        now_ms: u64,
        chunks: &mut impl ChunkAccess,
    ) -> Result<Vec<u8>, MissingChunk> {
        if let [Element { name, .. }] = wanted.elements() {
            let found = self.get(name, chunks)?.filter(|element| element.expiry.is_none_or(|expiry| expiry > now_ms));
            let mut value =
                Vec::with_capacity(found.map_or(0, |found| found.name.len() + found.value.len()) + ENCODING_OVERHEAD);
            MapView::<F>::put_all(&mut value, found.as_slice());
            return Ok(value);
        }
        let mut names: Vec<_> =
            wanted.elements().iter().map(|element| (self.bucket_of(element.name), element.name)).collect();
        names.sort_by_key(|(number, _)| *number);
        chunks.prefetch(names.iter().map(|(number, _)| *number));
        let (mut builder, mut rest) = (MapBuilder::<F>::new(now_ms), names.into_iter());
        while let Some((number, name)) = rest.next() {
            match chunks.get(number) {
                Ok(cell) => decode_bucket::<F>(cell)?.get(name)?.into_iter().for_each(|element| builder.push(element)),
                Err(error) => {
                    chunks.request(rest.map(|(number, _)| number));
                    return Err(error);
                }
            }
        }
        Ok(builder.finish())
    }

    /// Returns all elements that are unexpired at `now_ms`, as an inline value.
    ///
    /// # Errors
    /// Fails if a bucket is unavailable, or if the buckets do not have as many elements as the header says.
    pub fn to_inline(&self, now_ms: u64, chunks: &mut impl ChunkAccess) -> Result<Vec<u8>, MissingChunk> {
        let mut builder = MapBuilder::<F>::new(now_ms);
        let mut count = 0;
        for number in self.buckets.iter_from(0) {
            let cell =
                chunks.get_owned(number).inspect_err(|_| chunks.request(self.buckets.iter_from(number as u32)))?;
            for element in decode_bucket::<F>(cell.as_deref())?.elements() {
                builder.push(element?);
                count += 1;
            }
        }
        if count == self.count { Ok(builder.finish()) } else { Err(MissingChunk::Unreadable) }
    }

    /// Visits the elements of the next bucket, even expired ones. Fails if one belongs to another bucket, or if all
    /// buckets do not add up to the header.
    pub(crate) fn verify_bucket(
        &self,
        walk: &mut BucketWalk,
        chunks: &mut impl ChunkAccess,
        mut visit: impl FnMut(Element<'_>),
    ) -> Result<(), MissingChunk> {
        let number = i64::from(walk.next);
        let cell = chunks.get_owned(number)?;
        walk.bytes += cell.as_ref().map_or(0, Vec::len);
        for element in decode_bucket::<F>(cell.as_deref())?.elements() {
            visit(element.ok().filter(|element| self.bucket_of(element.name) == number).ok_or(Unreadable)?);
            walk.count += 1;
        }
        match self.buckets.iter_from(walk.next).nth(1) {
            Some(next) => walk.next = next as u32,
            None if walk.count == self.count && walk.bytes == self.bytes => walk.is_done = true,
            None => return Err(MissingChunk::Unreadable),
        }
        Ok(())
    }

    /// Makes the header describe the buckets that are left after some were lost, or replaced by older ones.
    ///
    /// # Errors
    /// Fails if a bucket is unavailable.
    pub fn recount(&mut self, chunks: &mut impl ChunkAccess) -> Result<(), MissingChunk> {
        (self.count, self.bytes, self.externals.bytes) = (0, 0, 0);
        for number in self.buckets.iter_from(0) {
            let Some(cell) = chunks.get_owned(number)? else { continue };
            let mut elements = decode_bucket::<F>(Some(&cell))?.elements().collect::<Result<Vec<_>, _>>()?;
            let count = elements.len();
            self.count += count;
            self.bytes += cell.len();
            let first = elements.iter().filter_map(|element| element.expiry).min();
            self.earliest_expiry[1] = self.earliest_expiry[1].min(first.unwrap_or(NEVER));
            // An older bucket may be from before a split.
            elements.retain(|element| self.bucket_of(element.name) == number);
            self.externals.recount(&elements);
            if elements.len() < count {
                self.replace_bucket((number, Some(&cell)), elements.into_iter(), chunks);
            }
        }
        Ok(())
    }

    /// Returns the elements that have expired by `now_ms` in one of `parts` equal ranges of buckets, as an inline value.
    ///
    /// # Errors
    /// Fails if a bucket is unavailable.
    pub fn expired(
        &self,
        part: u32,
        parts: u32,
        now_ms: u64,
        chunks: &mut impl ChunkAccess,
    ) -> Result<Vec<u8>, MissingChunk> {
        let [from, to] = [part, part + 1].map(|part| ((u64::from(part) << 32) / u64::from(parts)) as i64);
        let numbers =
            || self.buckets.iter_from(from as u32).skip_while(move |it| *it < from).take_while(move |it| *it < to);
        let mut builder = MapBuilder::<F>::new(0);
        for number in numbers() {
            let cell = chunks.get_owned(number).inspect_err(|_| chunks.request(numbers()))?;
            for element in decode_bucket::<F>(cell.as_deref())?.elements() {
                let element = element?;
                if element.expiry.is_some_and(|expiry| expiry <= now_ms) {
                    builder.push(element);
                }
            }
        }
        Ok(builder.finish())
    }

    /// Visits the elements of the bucket that contains the hash `from`, even expired ones, and returns the lowest hash of
    /// the next bucket. Their order is the same for any number of buckets.
    ///
    /// # Errors
    /// Fails if the bucket is unavailable.
    pub fn visit_bucket(
        &self,
        from: u32,
        chunks: &mut impl ChunkAccess,
        visit: impl FnMut(Element<'_>),
    ) -> Result<Option<u32>, MissingChunk> {
        let bucket = decode_bucket::<F>(chunks.get(self.buckets.bucket_of(from))?)?;
        let mut elements = bucket.elements().collect::<Result<Vec<_>, _>>()?;
        elements.sort_by_cached_key(|element| (hash(element.name), element.name));
        elements.into_iter().for_each(visit);
        Ok(self.buckets.iter_from(from).nth(1).map(|next| next as u32))
    }

    /// Returns the elements of one scan page, plus some beyond it if the scan continues; see
    /// [`crate::collection::ScanPage::from_partial`]. Returns `None` if the whole collection is one page.
    ///
    /// # Errors
    /// Fails if a bucket is unavailable.
    pub fn page(
        &self,
        (cursor, count): (u64, usize),
        now_ms: u64,
        chunks: &mut impl ChunkAccess,
    ) -> Result<Option<Vec<u8>>, MissingChunk> {
        if self.count <= SINGLE_PAGE_MAX {
            return Ok(None);
        }
        let (mut builder, count) = (MapBuilder::<F>::new(now_ms), count.min(MAX_PARTIAL_PAGE));
        let Ok(cursor) = u32::try_from(cursor) else { return Ok(Some(builder.finish())) };
        let mut is_full = false;
        for number in self.buckets.iter_from(cursor) {
            let each = (self.count as u64 / self.buckets.count()).max(1) as usize;
            let more = || self.buckets.iter_from(number as u32).take((count - builder.len().min(count)) / each + 2);
            let cell = chunks.get_owned(number).inspect_err(|_| chunks.request(more()))?;
            let before = builder.len();
            for element in decode_bucket::<F>(cell.as_deref())?.elements() {
                let element = element?;
                if hash(element.name) >= cursor {
                    builder.push(element);
                }
            }
            if is_full && builder.len() > before {
                break;
            }
            is_full = builder.len() >= count;
        }
        Ok(Some(builder.finish()))
    }

    /// Returns `count` uniformly random elements: distinct ones, or with repetition if `count` is negative. Returns
    /// `None` if it is cheaper to sample from the whole collection.
    ///
    /// # Errors
    /// Fails if a bucket is unavailable.
    pub fn sample(
        &self,
        (count, mut sampler): (i64, Sampler),
        now_ms: u64,
        chunks: &mut impl ChunkAccess,
    ) -> Result<Option<Vec<u8>>, MissingChunk> {
        let wanted = usize::try_from(count.unsigned_abs()).unwrap_or(usize::MAX);
        if wanted > self.count / 2 {
            return Ok(None);
        }
        let (mut builder, mut taken) = (MapBuilder::<F>::new(now_ms), BTreeSet::new());
        let mut tries = wanted.saturating_mul(MAX_TRIES_PER_SAMPLE);
        while builder.len() < wanted {
            let Some(left) = tries.checked_sub(1) else { return Ok(None) };
            tries = left;
            let next = sampler;
            let (number, position) = self.random_position(&mut sampler);
            let cell = chunks.get_owned(number).inspect_err(|_| {
                let (mut ahead, more) = (next, 4 * (wanted - builder.len()) + 4);
                chunks.request((0..more).map(|_| self.random_position(&mut ahead).0));
            })?;
            let Some(element) = decode_bucket::<F>(cell.as_deref())?.elements().nth(position).transpose()? else {
                continue;
            };
            if count < 0 || taken.insert((number, position)) {
                builder.push(element);
            }
        }
        Ok(Some(builder.finish()))
    }

    /// Picks a random bucket and a position in it, which may be empty. A bucket has more positions than elements, and
    /// twice as many if it covers twice as many hashes, so all elements are equally likely.
    fn random_position(&self, sampler: &mut Sampler) -> (i64, usize) {
        let hash = sampler.below(1 << 32) as u32;
        let narrow = self.buckets.min_width();
        let expected = ((self.count as u128 * u128::from(narrow)) >> 32) as usize;
        let positions = (expected + 4 * expected.isqrt() + 4) * (self.buckets.width(hash) / narrow) as usize;
        (self.buckets.bucket_of(hash), sampler.below(positions))
    }

    /// Replaces the elements of `before`, which was read earlier, with those of `after`. Both are inline values.
    ///
    /// # Errors
    /// Fails if a bucket is unavailable.
    pub fn apply_diff<'a>(
        &mut self,
        before: &'a [u8],
        after: &'a [u8],
        chunks: &mut impl ChunkAccess,
    ) -> Result<(), MissingChunk> {
        let (before, after) =
            (MapView::<F>::decode_or_empty(Some(before))?, MapView::<F>::decode_or_empty(Some(after))?);
        if before.len() > 1 || after.len() > 1 {
            let all = |named: MapView<'a, F>| named.elements().collect::<Result<ElementSet<'a>, _>>();
            return self.apply_many(&all(before)?, &all(after)?, chunks);
        }
        self.apply_one(before.elements().next().transpose()?, after.elements().next().transpose()?, chunks)
    }

    /// The fast path of [`LargeMap::apply_diff`] for at most one element, which covers most commands.
    pub(crate) fn apply_one(
        &mut self,
        old: Option<Element<'_>>,
        new: Option<Element<'_>>,
        chunks: &mut impl ChunkAccess,
    ) -> Result<(), MissingChunk> {
        if let Some(old) = old.filter(|old| new.is_none_or(|new| new.name != old.name)) {
            self.edit_bucket(&[(self.bucket_of(old.name), old.name, None)], chunks)?;
        }
        if let Some(new) = new.filter(|new| old != Some(*new)) {
            self.edit_bucket(&[(self.bucket_of(new.name), new.name, Some(new))], chunks)?;
        }
        self.resize(chunks)
    }

    fn apply_many(
        &mut self,
        before: &ElementSet<'_>,
        after: &ElementSet<'_>,
        chunks: &mut impl ChunkAccess,
    ) -> Result<(), MissingChunk> {
        let is_old = |element: &Element<'_>| {
            before.index_of(element.name).and_then(|position| before.elements().get(position)) == Some(element)
        };
        let gone = before.elements().iter().filter(|element| after.index_of(element.name).is_none());
        let gone = gone.map(|element| (element.name, None));
        let new = after.elements().iter().filter(|element| !is_old(element));
        let new = new.map(|element| (element.name, Some(*element)));
        let edits = gone.chain(new).map(|(name, element)| (self.buckets.bucket_of(hash(name)), name, element));
        let mut edits: SmallVec<BucketEdit<'_>, 2> = edits.collect();
        edits.sort_by_key(|(number, ..)| *number);
        let mut rest = &edits[..];
        while let Some((number, ..)) = rest.first().copied() {
            let (here, later) = rest.split_at(rest.partition_point(|(other, ..)| *other <= number));
            self.edit_bucket(here, chunks).inspect_err(|_| chunks.request(later.iter().map(|(number, ..)| *number)))?;
            rest = later;
        }
        self.resize(chunks)
    }

    /// Applies edits that all belong to one bucket.
    fn edit_bucket(&mut self, edits: &[BucketEdit<'_>], chunks: &mut impl ChunkAccess) -> Result<(), MissingChunk> {
        let Some((number, ..)) = edits.first().copied() else { return Ok(()) };
        let cell = chunks.get_owned(number)?;
        let bucket = decode_bucket::<F>(cell.as_deref())?;
        for (_, name, new) in edits {
            let new = new.and_then(|element| element.external);
            if self.has_external_values() || new.is_some() {
                self.externals.replace(bucket.get(name)?.and_then(|old| old.external), new, chunks)?;
            }
        }
        let (old, old_bytes) = (bucket.len(), cell.as_ref().map_or(0, Vec::len));
        let new = || edits.iter().filter_map(|(.., next)| *next);
        let longer = new().map(|element| element.name.len() + element.value.len() + ENCODING_OVERHEAD);
        let mut next = Vec::with_capacity(old_bytes + longer.sum::<usize>() + ENCODING_OVERHEAD);
        next.push(CHUNK_TAG);
        let count = if let [(_, name, element)] = edits {
            bucket.replace_one(name, *element, &mut next)?
        } else {
            let (gone, mut kept) = (edits.iter().filter(|(.., next)| next.is_none()), Vec::new());
            let gone = bucket.remove_all(&ElementSet::from_names(gone.map(|(_, name, _)| *name)), &mut kept)?;
            old - gone + MapView::<F>::decode_or_empty(Some(&kept))?.insert_all(&new().collect(), &mut next)?
        };
        let first = new().filter_map(|element| element.expiry).min();
        self.earliest_expiry[1] = self.earliest_expiry[1].min(first.unwrap_or(NEVER));
        self.count = self.count.checked_sub(old).ok_or(Unreadable)? + count;
        self.bytes = self.bytes.checked_sub(old_bytes).ok_or(Unreadable)?;
        match (count, cell.is_some()) {
            (0, true) => chunks.remove(number),
            (0, false) => {}
            (_, is_there) => {
                self.bytes += next.len();
                if is_there { chunks.replace(number, next) } else { chunks.write(number, next) }
            }
        }
        Ok(())
    }

    /// Replaces the contents of a bucket. `old` is its current cell.
    fn replace_bucket<'a>(
        &mut self,
        (number, old): (i64, Option<&[u8]>),
        elements: impl Iterator<Item = Element<'a>>,
        chunks: &mut impl ChunkAccess,
    ) {
        if let Some(old) = old {
            self.count = self.count.saturating_sub(decode_bucket::<F>(Some(old)).map_or(0, |named| named.len()));
            self.bytes = self.bytes.saturating_sub(old.len());
            chunks.remove(number);
        }
        // Keep expired fields. Only sweeps remove them, because only they know when that is safe.
        let mut builder = MapBuilder::<F>::new(0);
        for element in elements {
            if let Some(expiry) = element.expiry {
                self.earliest_expiry[1] = self.earliest_expiry[1].min(expiry);
            }
            builder.push(element);
        }
        if builder.len() > 0 {
            self.count += builder.len();
            let cell = [&[CHUNK_TAG], &builder.finish()[..]].concat();
            self.bytes += cell.len();
            chunks.write(number, cell);
        }
    }

    /// Returns the target number of buckets for this many elements and bytes.
    fn buckets_for(&self, count: usize, bytes: usize) -> u64 {
        // A large element gets its own bucket.
        (bytes / BUCKET_BYTES.min(self.inline_max / 2)).min(count) as u64
    }

    /// The buckets of the next `count` splits or merges. They are requested together, because each miss restarts the operation.
    fn next_steps(&self, count: u64, step: ResizeStep) -> impl Iterator<Item = (i64, i64)> + use<F> {
        let mut buckets = self.buckets;
        (0..MAX_RESIZE_STEPS).zip(0..count).map_while(move |_| step(&mut buckets))
    }

    /// Splits or merges buckets towards the target number. Later changes finish any remaining work.
    fn resize(&mut self, chunks: &mut impl ChunkAccess) -> Result<(), MissingChunk> {
        for _ in 0..MAX_RESIZE_STEPS {
            let steps = self.buckets_for(self.count, self.bytes).saturating_sub(self.buckets.count());
            if steps == 0 {
                break;
            }
            let Some((number, new)) = self.buckets.split() else { break };
            let later = self.next_steps(steps - 1, Buckets::split).map(|(number, _)| number);
            let cell = chunks.get_owned(number).inspect_err(|_| chunks.request(later))?;
            let bucket = decode_bucket::<F>(cell.as_deref())?;
            let (mut low, mut high) = (Vec::with_capacity(bucket.len()), Vec::with_capacity(bucket.len()));
            for element in bucket.elements() {
                let element = element?;
                if i64::from(hash(element.name)) < new { low.push(element) } else { high.push(element) }
            }
            if !high.is_empty() {
                self.replace_bucket((number, cell.as_deref()), low.into_iter(), chunks);
                self.replace_bucket((new, None), high.into_iter(), chunks);
            }
        }
        for _ in 0..MAX_RESIZE_STEPS {
            let target = SHRINK_FACTOR * self.buckets_for(self.count, self.bytes).max(1);
            let steps = self.buckets.count().saturating_sub(target);
            if steps == 0 {
                break;
            }
            let Some((number, old)) = self.buckets.merge() else { break };
            let later = self.next_steps(steps - 1, Buckets::merge).flat_map(<[i64; 2]>::from);
            let both = chunks.get_owned(number).and_then(|cell| Ok((cell, chunks.get_owned(old)?)));
            let (cell, other) = both.inspect_err(|_| chunks.request(std::iter::once(old).chain(later)))?;
            let elements =
                [&cell, &other].map(|cell| decode_bucket::<F>(cell.as_deref()).map(|named| named.elements()));
            let mut joined = Vec::new();
            for elements in elements {
                elements?.try_for_each(|element| element.map(|element| joined.push(element)))?;
            }
            if other.is_some() {
                self.replace_bucket((old, other.as_deref()), std::iter::empty(), chunks);
                self.replace_bucket((number, cell.as_deref()), joined.into_iter(), chunks);
            }
        }
        Ok(())
    }

    /// If the collection has become small, deletes its chunks and returns it as an inline value.
    ///
    /// # Errors
    /// Fails if a bucket is unavailable.
    pub fn try_inline(&mut self, now_ms: u64, chunks: &mut impl ChunkAccess) -> Result<Option<Vec<u8>>, MissingChunk> {
        if self.bytes > self.inline_max / 2 || self.has_external_values() {
            return Ok(None);
        }
        let whole = self.to_inline(now_ms, chunks)?;
        for number in self.buckets.iter_from(0) {
            if chunks.get_owned(number)?.is_some() {
                chunks.remove(number);
            }
        }
        Ok(Some(whole))
    }

    /// Removes the fields expired by `until_ms` from a batch of buckets, starting with that of `hash`. Returns the hash
    /// at which to continue. A sweep starts at 0.
    ///
    /// # Errors
    /// Fails if a bucket is unavailable.
    pub fn sweep(
        &mut self,
        hash: u32,
        until_ms: u64,
        chunks: &mut impl ChunkAccess,
    ) -> Result<Option<u32>, MissingChunk> {
        if hash == 0 {
            self.earliest_expiry = [self.earliest_expiry().unwrap_or(NEVER), NEVER];
        }
        let mut numbers = self.buckets.iter_from(hash);
        for number in numbers.by_ref().take(BUCKETS_PER_SWEEP) {
            let cell = chunks
                .get_owned(number)
                .inspect_err(|_| chunks.request(self.buckets.iter_from(hash).take(BUCKETS_PER_SWEEP)))?;
            let mut elements = decode_bucket::<F>(cell.as_deref())?.elements().collect::<Result<Vec<_>, _>>()?;
            let count = elements.len();
            for expired in elements.extract_if(.., |element| element.expiry.is_some_and(|expiry| expiry <= until_ms)) {
                self.externals.replace(expired.external, None, chunks)?;
            }
            let first = elements.iter().filter_map(|element| element.expiry).min();
            self.earliest_expiry[1] = self.earliest_expiry[1].min(first.unwrap_or(NEVER));
            if elements.len() < count {
                self.replace_bucket((number, cell.as_deref()), elements.into_iter(), chunks);
            }
        }
        let next = numbers.next().and_then(|number| u32::try_from(number).ok());
        if next.is_none() {
            self.earliest_expiry = [self.earliest_expiry[1], NEVER];
        }
        self.resize(chunks)?;
        Ok(next)
    }
}

pub(crate) fn decode_bucket<F: ElementCodec>(cell: Option<&[u8]>) -> Result<MapView<'_, F>, Unreadable> {
    match cell {
        None => MapView::decode_or_empty(None),
        Some([CHUNK_TAG, value @ ..]) => MapView::decode_or_empty(Some(value)),
        Some(_) => Err(Unreadable),
    }
}

#[cfg(test)]
mod tests;
