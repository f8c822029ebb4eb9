//! Encodes a large stream piece by piece; see `pieces.rs`, and `streams.rs` for the format.

use std::ops::Range;

use annulus_kv::replica::ViewChunks;
use annulus_kv::services::Piece;
use annulus_model::collection::Unreadable;
use annulus_model::collection::chunks::MissingChunk;
use annulus_model::collection::stream::{
    ConsumerRow, GroupRow, LargeStream, PendingOwner, StreamId, StreamTotals, StreamView, entries,
};
use serde::{Deserialize, Serialize};

use crate::command::keys::dump::payload::put_length;
use crate::command::keys::dump::pieces::{NO_INLINE_LIMIT, fill};
use crate::command::keys::dump::streams::{
    NODE_BYTES, STREAM_V2, id_bytes, put_consumer_header, put_group_header, put_node, put_pending, put_totals,
};

/// The most entries in one node.
const MAX_NODE_ENTRIES: usize = 64;
/// The number of pending entries that one step writes.
const PENDING_PER_STEP: usize = 1024;

/// What the next step writes. Groups and consumers are counted in the order of their names.
#[derive(Clone, Copy, Serialize, Deserialize)]
enum Position {
    /// A node, starting with the entry of this rank, whose id is at least the given one.
    Node { rank: usize, from: (u64, u64) },
    /// A group's header, or its pending entries after the first `done`.
    Group { group: usize, done: usize },
    /// The same for a consumer.
    Consumer { group: usize, consumer: usize, done: usize },
}

impl Default for Position {
    fn default() -> Self {
        Position::Node { rank: 0, from: (0, 0) }
    }
}

/// Consumers, each with the ranks of its pending entries.
type Consumers = Vec<(ConsumerRow, Range<usize>)>;

struct Encoder<'a> {
    view: &'a StreamView<'a>,
    totals: StreamTotals,
    /// The format starts with the number of nodes, so all but the outermost have this many entries.
    node_entries: usize,
    /// The entries that the first node lacks. Trimming the stream thus leaves the other nodes as they were.
    trimmed: usize,
    groups: Vec<GroupRow>,
    /// The consumers of the group with this index.
    consumers: Option<(usize, Consumers)>,
}

pub(super) fn encode(header: &[u8], position: &[u8], chunks: &mut ViewChunks<'_>) -> Result<Piece, MissingChunk> {
    let stream = LargeStream::read(header, NO_INLINE_LIMIT)?;
    let (edge, older) = stream.edge()?;
    stream.with_rows(chunks, |rows| {
        let view = &StreamView::new(edge, Some((rows, older)))?;
        let totals = view.totals()?;
        let node_entries = 1 << (NODE_BYTES / rows.entry_bytes().max(1)).clamp(1, MAX_NODE_ENTRIES).ilog2();
        let removed = totals.added.saturating_sub(totals.count as u64);
        let trimmed = if totals.count == 0 { 0 } else { (removed % node_entries as u64) as usize };
        let start = |out: &mut Vec<u8>| {
            out.push(STREAM_V2);
            put_length((trimmed + totals.count).div_ceil(node_entries) as u64, out);
        };
        let mut encoder = Encoder { view, totals, node_entries, trimmed, groups: view.groups()?, consumers: None };
        fill(position, start, |position, out| Ok(encoder.step(position, out)?))
    })?
}

impl Encoder<'_> {
    fn step(&mut self, position: Position, out: &mut Vec<u8>) -> Result<Option<Position>, Unreadable> {
        let next = match position {
            Position::Node { rank, from: (ms, seq) } if rank < self.totals.count => {
                let wanted = self.node_entries - (self.trimmed + rank) % self.node_entries;
                let found = self.view.range((StreamId { ms, seq }, StreamId::MAX), wanted, false)?;
                let found = entries(&found).collect::<Result<Vec<_>, _>>()?;
                let next = found.last().ok_or(Unreadable)?.id.next().unwrap_or(StreamId::MAX);
                put_node(&found, out);
                Position::Node { rank: rank + found.len(), from: (next.ms, next.seq) }
            }
            Position::Node { .. } => {
                put_totals(&self.totals, self.groups.len(), out);
                Position::Group { group: 0, done: 0 }
            }
            Position::Group { group, .. } if group >= self.groups.len() => return Ok(None),
            Position::Group { group, done } => self.put_group(group, done, out)?,
            Position::Consumer { group, consumer, done } => self.put_consumer((group, consumer), done, out)?,
        };
        Ok(Some(next))
    }

    fn put_group(&self, group: usize, done: usize, out: &mut Vec<u8>) -> Result<Position, Unreadable> {
        let row = self.groups.get(group).ok_or(Unreadable)?;
        let owner = PendingOwner::Group(row.tag());
        let ranks = self.view.pending_ranks(owner, StreamId::ALL)?;
        if done == 0 {
            put_group_header((&row.name, row.last, row.read), ranks.len(), out);
        }
        for pending in self.view.pending(owner, &remaining(&ranks, done), PENDING_PER_STEP)? {
            put_pending(pending.id, pending.delivered_ms, pending.deliveries, out);
        }
        if remaining(&ranks, done).len() > PENDING_PER_STEP {
            return Ok(Position::Group { group, done: done + PENDING_PER_STEP });
        }
        put_length(self.view.consumer_count(row.tag())? as u64, out);
        Ok(Position::Consumer { group, consumer: 0, done: 0 })
    }

    fn put_consumer(
        &mut self,
        (group, consumer): (usize, usize),
        done: usize,
        out: &mut Vec<u8>,
    ) -> Result<Position, Unreadable> {
        let tag = self.groups.get(group).ok_or(Unreadable)?.tag();
        if self.consumers.as_ref().is_none_or(|(cached, _)| *cached != group) {
            self.consumers = Some((group, self.view.consumers(tag)?));
        }
        let Some((row, ranks)) = self.consumers.as_ref().and_then(|(_, consumers)| consumers.get(consumer)) else {
            return Ok(Position::Group { group: group + 1, done: 0 });
        };
        if done == 0 {
            put_consumer_header(&row.name, row.times.seen_ms, ranks.len(), out);
        }
        let (owner, left) = (PendingOwner::Consumer(tag, row.tag()), remaining(ranks, done));
        for pending in self.view.pending(owner, &left, PENDING_PER_STEP)? {
            out.extend_from_slice(&id_bytes(pending.id));
        }
        Ok(match left.len() > PENDING_PER_STEP {
            true => Position::Consumer { group, consumer, done: done + PENDING_PER_STEP },
            false => Position::Consumer { group, consumer: consumer + 1, done: 0 },
        })
    }
}

fn remaining(ranks: &Range<usize>, done: usize) -> Range<usize> {
    ranks.start + done.min(ranks.len())..ranks.end
}
