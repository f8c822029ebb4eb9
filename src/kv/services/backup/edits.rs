//! Finds the edits of a large value between two steps, in the edit log that replicas keep for catch-ups.

use annulus_base::codec::Reader;
use annulus_base::types::ValueKind;
use annulus_model::causality::RecordView;
use annulus_model::collection::edits::CollectionEdit;
use annulus_model::collection::stream::{LargeStream, StreamChanges, StreamRows, StreamView};
use annulus_model::collection::{Unreadable, chunk_set_id};

use crate::replica::{Failure, Replica, ReplicaView};
use crate::services::backup::ValueVersion;
use crate::services::backup::message::LoggedEdits;
use crate::wire::Blob;

/// Returns the edits from `base` to `version` of the value at `cell`, if this replica has them all.
pub(super) fn logged_edits(
    replica: &Replica,
    view: &ReplicaView,
    cell: &[u8],
    base: ValueVersion,
    version: ValueVersion,
) -> Result<Option<LoggedEdits>, Failure> {
    let (record, _) = view.record(cell)?;
    let record = RecordView::decode(&record).unwrap_or_default();
    let Some(stored) = record.versions().find(|stored| stored.dot == version.dot()) else { return Ok(None) };
    let Some(path) = replica.large_store().edit_log.path(cell, version.dot(), &[base.dot()]) else { return Ok(None) };
    let edits = Vec::from_iter(path.iter().map(|step| &*step.edits)).concat();
    let mut names = Vec::new();
    if stored.kind == ValueKind::Stream {
        let stream = LargeStream::read(stored.payload, 0)?;
        let mut chunks = view.chunks(cell, chunk_set_id(stored.kind, stored.payload)?);
        let found = stream.with_rows(&mut chunks, |rows| stream_names(&stream, rows, &edits));
        names = found.map_err(|_| chunks.failure.unwrap_or_else(|| Unreadable.into()))??;
    }
    Ok(Some(LoggedEdits { edits: edits[..].into(), names }))
}

/// Returns the names of a stream's groups, and of the consumers that get entries in `edits`. The edits have only their hashes.
fn stream_names(stream: &LargeStream, rows: &dyn StreamRows, edits: &[u8]) -> Result<Vec<Blob>, Unreadable> {
    let (edge, older) = stream.edge()?;
    let view = StreamView::new(edge, Some((rows, older)))?;
    let mut reader = Reader::new(edits);
    let mut pending = Vec::new();
    while !reader.is_empty() {
        if let CollectionEdit::Stream(changes) = CollectionEdit::decode(&mut reader)? {
            pending.extend(StreamChanges::read(changes)?.group_rows(true)?.pending);
        }
    }
    let groups = view.groups()?.into_iter().map(|group| group.name);
    Ok(groups.chain(view.consumer_names(&pending)?.into_values()).map(|name| name[..].into()).collect())
}
