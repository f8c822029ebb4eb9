//! The pages of XRANGE and XREVRANGE.

use annulus_base::types::Args;
use annulus_model::collection::Unreadable;
use annulus_model::collection::chunks::MissingChunk;
use annulus_model::collection::stream::{LargeStream, StreamId, StreamView};
use annulus_resp::Reply;

use crate::command::keys::dump::pieces::NO_INLINE_LIMIT;
use crate::command::streamed::{Pages, Step};
use crate::command::streams::{arg_words, entries_in, ids, parse_count, reply_entry};

/// The position in a range of entries.
#[derive(Clone, Copy)]
pub(in crate::command) struct EntryPages {
    /// The remaining IDs.
    ends: (StreamId, StreamId),
    is_reverse: bool,
    /// The remaining entries. Until the header is written, this is only the limit.
    left: usize,
    has_header: bool,
}

impl EntryPages {
    pub(in crate::command) fn new(args: Args<'_>, is_reverse: bool) -> Option<EntryPages> {
        let (from, to) = if is_reverse { (3, 2) } else { (2, 3) };
        let ends = ids::parse_range(args.get(from), args.get(to)).ok()?;
        let left = parse_count(&arg_words(args)).ok()?.unwrap_or(usize::MAX);
        Some(EntryPages { ends, is_reverse, left, has_header: false })
    }

    /// Writes the header or some entries, and returns the position after them.
    fn write(mut self, stream: &StreamView<'_>, elements: usize, reply: &mut Reply<'_>) -> Result<Self, Unreadable> {
        let (from, to) = self.ends;
        if !self.has_header {
            let end = to.next().map_or(Ok(stream.count()), |next| stream.count_before(next))?;
            let left = self.left.min(end.saturating_sub(stream.count_before(from)?));
            reply.array(left);
            return Ok(EntryPages { left, has_header: true, ..self });
        }
        let found = stream.range(self.ends, self.left.min(elements), self.is_reverse)?;
        let mut entries = entries_in(&found)?;
        if self.is_reverse {
            entries.reverse();
        }
        entries.iter().for_each(|entry| reply_entry(reply, entry));
        let last = entries.last().ok_or(Unreadable)?.id;
        self.left -= entries.len();
        self.ends = match self.is_reverse {
            true => (from, last.previous().unwrap_or(last)),
            false => (last.next().unwrap_or(last), to),
        };
        Ok(self)
    }
}

impl Pages for EntryPages {
    fn step(
        &mut self,
        Step { snapshot, chunks, elements, mut reply, .. }: Step<'_, '_, '_>,
    ) -> Result<bool, MissingChunk> {
        let stream = LargeStream::read(&snapshot.header, NO_INLINE_LIMIT)?;
        let (edge, older) = stream.edge()?;
        *self = stream.with_rows(chunks, |rows| {
            self.write(&StreamView::new(edge, Some((rows, older)))?, elements, &mut reply)
        })??;
        Ok(self.left > 0)
    }
}
