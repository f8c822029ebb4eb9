//! Imports the consumer groups of a stream that is sent in parts.
//!
//! The stream starts as a RESTORE of its groups without entries, because no other command creates a pending entry whose
//! entry was trimmed or deleted. The other pending entries are sent as XCLAIM after the entries, so that the RESTORE
//! stays small.

use std::collections::BTreeSet;

use annulus_base::types::ValueKind;
use annulus_frontend::command::payload::{decode, encode, with_footer};
use annulus_model::causality::ClockSlew;
use annulus_model::collection::Unreadable;
use annulus_model::collection::stream::groups::{self, ConsumerGroup, PendingEntry};
use annulus_model::collection::stream::{Stream, StreamId, stored_bytes};

use crate::import::large::{SendError, SendPlan, encode_request};
use crate::import::rdb::{skip_groups, stream_counters};
use crate::import::reader::RdbReader;

/// The maximum size of the groups in the dump, which allows three million pending entries.
const MAX_GROUPS_BYTES: usize = 128 << 20;
/// Pending entries per group that always go into the RESTORE, because XCLAIM resets its consumer's idle time.
const PENDING_PER_RESTORE: usize = 1000;
/// Ids in one XCLAIM. The command reads their entries, and one command may read at most 64 MB.
const IDS_PER_CLAIM: usize = 50;

/// The counters and consumer groups that follow a stream's entries in a dump.
pub(super) struct StreamGroups {
    /// The encoded stream without its entries.
    value: Vec<u8>,
    last: StreamId,
    deleted: StreamId,
    added: u64,
    /// Pending ids whose entries have not been seen.
    missing: BTreeSet<StreamId>,
}

impl StreamGroups {
    /// Reads the data that follows the last node of a stream of the type `code`.
    pub(super) fn read(bytes: &mut RdbReader, code: u8, version: u16) -> Result<StreamGroups, SendError> {
        let mut counters = [0; 8];
        for counter in counters.iter_mut().take(stream_counters(code)) {
            *counter = bytes.read_length()?;
        }
        let [count, last_ms, last_number, _, _, deleted_ms, deleted_number, added] = counters;
        let (last, deleted) =
            (StreamId { ms: last_ms, seq: last_number }, StreamId { ms: deleted_ms, seq: deleted_number });

        // No nodes, and all counters zero.
        let mut head = vec![code];
        head.resize(2 + stream_counters(code), 0);
        bytes.start_capture(&head, MAX_GROUPS_BYTES);
        skip_groups(bytes, code)?;
        let refused = || SendError::Refused(format!("its consumer groups exceed the read limit ({MAX_GROUPS_BYTES})"));
        let payload = with_footer(bytes.captured().ok_or_else(refused)?, version);
        let value = decode(&payload, (MAX_GROUPS_BYTES, ClockSlew::default())).map_err(|_| Unreadable)?.1.into_owned();
        let groups = groups::read(&Stream::read(&value)?)?;
        let missing = groups.iter().flat_map(|group| &group.pending).map(|pending| pending.id).collect();
        // Before 7.0, Redis did not count the entries ever added.
        Ok(StreamGroups { value, last, deleted, added: added.max(count), missing })
    }

    /// Records that the stream contains this entry.
    pub(super) fn mark_found(&mut self, id: StreamId) {
        self.missing.remove(&id);
    }

    /// Returns the size that a node counts for the groups against a cluster's limit.
    pub(super) fn stored_bytes(&self) -> Result<usize, Unreadable> {
        stored_bytes(&Stream::read(&self.value)?)
    }

    /// Adds the requests that precede and follow the entries. Call it after [`StreamGroups::mark_found`] has been
    /// called for every entry. Returns how many of the [stored bytes](StreamGroups::stored_bytes) precede the entries.
    pub(super) fn add_to(&self, key: &[u8], outline: &mut SendPlan) -> Result<usize, Unreadable> {
        let mut groups = groups::read(&Stream::read(&self.value)?)?;
        for group in &mut groups {
            let later = group.pending.split_off(PENDING_PER_RESTORE.min(group.pending.len()));
            let (restored, claimed): (Vec<_>, Vec<_>) =
                later.into_iter().partition(|pending| self.missing.contains(&pending.id));
            group.pending.extend(restored);
            let delivery = |pending: &PendingEntry| (pending.consumer, pending.delivered_ms, pending.deliveries);
            for run in
                claimed.chunk_by(|one, next| delivery(one) == delivery(next)).flat_map(|run| run.chunks(IDS_PER_CLAIM))
            {
                outline.after.push(claim_request(key, group, run).ok_or(Unreadable)?);
            }
        }
        let (mut encoded, mut value) = (Vec::new(), Vec::new());
        groups::put(&groups, &mut encoded);
        // XSETID would refuse a max-deleted id above the last id, which a stream can have.
        let stream = Stream { groups: &encoded, max_deleted: self.deleted, ..Stream::default() };
        stream.put(&mut value);
        outline.first = encode_request(&[
            b"RESTORE",
            key,
            b"0",
            &encode(ValueKind::Stream, &value, ClockSlew::default())?,
            b"REPLACE",
        ]);
        let [last, added] = [id_text(self.last), self.added.to_string()].map(String::into_bytes);
        outline.after.push(encode_request(&[b"XSETID", key, &last, b"ENTRIESADDED", &added]));
        stored_bytes(&stream)
    }
}

/// Builds the XCLAIM that creates pending entries which differ only in their ids.
fn claim_request(key: &[u8], group: &ConsumerGroup<'_>, run: &[PendingEntry]) -> Option<Vec<u8>> {
    let first = run.first()?;
    let ids: Vec<String> = run.iter().map(|pending| id_text(pending.id)).collect();
    let options = format!("TIME {} RETRYCOUNT {} FORCE JUSTID", first.delivered_ms, first.deliveries);
    let mut words = vec![&b"XCLAIM"[..], key, group.name, group.consumers.get(first.consumer)?.name, b"0"];
    words.extend(ids.iter().map(String::as_bytes).chain(options.split(' ').map(str::as_bytes)));
    Some(encode_request(&words))
}

pub(super) fn id_text(id: StreamId) -> String {
    format!("{}-{}", id.ms, id.seq)
}
