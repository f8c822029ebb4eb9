//! The pages of SMEMBERS, HKEYS, HVALS, HGETALL and LRANGE.

use std::ops::Range;

use annulus_model::collection::chunks::MissingChunk;
use annulus_model::collection::list::List;
use annulus_model::collection::list::large::LargeList;
use annulus_model::collection::{Element, ElementCodec, HashCodec, LargeMap, SetCodec, Unreadable, first_expiry};
use annulus_resp::Reply;

use crate::command::keys::dump::pieces::NO_INLINE_LIMIT;
use crate::command::streamed::values::LongValues;
use crate::command::streamed::{Pages, Step};

/// What is written of a set or hash.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum MapForm {
    Members,
    Names,
    Values,
    Pairs,
}

impl MapForm {
    fn write_header(self, count: usize, reply: &mut Reply<'_>) {
        match self {
            MapForm::Members => reply.set(count),
            MapForm::Names | MapForm::Values => reply.array(count),
            MapForm::Pairs => reply.map(count),
        }
    }

    fn write(self, element: Element<'_>, reply: &mut Reply<'_>, values: &mut LongValues) {
        if self != MapForm::Values {
            reply.bulk(element.name);
        }
        if matches!(self, MapForm::Values | MapForm::Pairs) {
            values.write_field(element, reply);
        }
    }
}

/// The position in a set or hash.
pub(super) struct MapPages {
    form: MapForm,
    /// The lowest hash of the next bucket.
    next: u32,
    /// The unexpired fields so far, until the header is written.
    counted: Option<usize>,
    /// The elements so far in this pass, including expired ones.
    stored: usize,
}

impl MapPages {
    pub(super) fn new(form: MapForm) -> MapPages {
        MapPages { form, next: 0, counted: Some(0), stored: 0 }
    }

    fn step_as<F: ElementCodec>(&mut self, step: Step<'_, '_, '_>) -> Result<bool, MissingChunk> {
        let Step { snapshot, chunks, elements, mut reply, values } = step;
        let (map, now_ms) = (LargeMap::<F>::read(&snapshot.header, NO_INLINE_LIMIT)?, snapshot.now.own_ms());
        // The stored count includes expired fields.
        if self.counted.is_some() && first_expiry(&snapshot.header).is_none_or(|first| first > now_ms) {
            self.form.write_header(map.len(), &mut reply);
            self.counted = None;
            return Ok(true);
        }
        let (mut next, mut visited, mut live) = (Some(self.next), 0, 0);
        let mut stored = self.stored;
        while let Some(from) = next.filter(|_| visited < elements) {
            visited += 1;
            next = map.visit_bucket(from, chunks, |element| {
                visited += 1;
                stored += 1;
                if element.expiry.is_none_or(|expiry| expiry > now_ms) {
                    live += 1;
                    if self.counted.is_none() {
                        self.form.write(element, &mut reply, values);
                    }
                }
            })?;
        }
        // A lost bucket looks like an empty one, and the client would wait for the rest of the reply.
        if stored > map.len() || next.is_none() && stored < map.len() {
            return Err(MissingChunk::Unreadable);
        }
        self.next = next.unwrap_or(0);
        self.stored = next.map_or(0, |_| stored);
        let Some(count) = self.counted.map(|counted| counted + live) else { return Ok(next.is_some()) };
        self.counted = next.map(|_| count);
        if next.is_none() {
            self.form.write_header(count, &mut reply);
        }
        Ok(true)
    }
}

impl Pages for MapPages {
    fn step(&mut self, step: Step<'_, '_, '_>) -> Result<bool, MissingChunk> {
        if self.form == MapForm::Members { self.step_as::<SetCodec>(step) } else { self.step_as::<HashCodec>(step) }
    }
}

/// The position in a list.
#[derive(Default)]
pub(super) struct ListPages {
    /// The remaining indexes, once the header is written.
    left: Option<Range<usize>>,
}

impl Pages for ListPages {
    fn step(
        &mut self,
        Step { snapshot, chunks, elements, mut reply, .. }: Step<'_, '_, '_>,
    ) -> Result<bool, MissingChunk> {
        let (list, [start, stop, _]) = (LargeList::read(&snapshot.header, NO_INLINE_LIMIT)?, snapshot.numbers);
        let Some(left) = &mut self.left else {
            let indexes = self.left.insert(List::index_range_of(list.count(), start, stop));
            reply.array(indexes.len());
            return Ok(indexes.start < indexes.end);
        };
        let count = left.len().min(elements);
        let window = list.read_range(left.start..left.start + count, chunks)?;
        let mut found = List::read(&window.value)?.elements().skip(left.start.saturating_sub(window.before));
        for _ in 0..count {
            reply.bulk(found.next().ok_or(Unreadable)??);
        }
        left.start += count;
        Ok(left.start < left.end)
    }
}
