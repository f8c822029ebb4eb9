//! The messages between executors and replicas, encoded with postcard.

use std::collections::BTreeSet;
use std::time::Duration;

use annulus_base::types::{Database, Epoch, NodeNumber, PartitionId, ScriptKind};
use annulus_model::causality::{Ballot, Time};
use bytes::Bytes;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Deserializer, Serialize};
use tokio::time::Instant;

use crate::coordinator::SnapshotKind;
use crate::coordinator::Transactions;
use crate::coordinator::forward::probe_liveness;
use crate::coordinator::large_copy::yield_after_copy;
use crate::coordinator::locking::completions::{Acknowledgement, AttemptId};
use crate::coordinator::locking::condition::Condition;
use crate::coordinator::locking::holder::HolderQuery;
use crate::coordinator::locking::snapshot::OpenRequest;
use crate::coordinator::locking::staging::StageRequest;
use crate::coordinator::locking::store::StoreRequest;
use crate::coordinator::locking::values::ValueRequest;
use crate::peer::{CallContext, RequestClass};
use crate::replica::SourceRequest;
use crate::replica::{ChunkRequest, DatabaseSet, GLOBAL_LOG, Sequence, is_global_log};
use crate::thresholds::Threshold;
use crate::wire::{Blob, PeerMessage, PeerResponse, RefusalReason, encode_after, put_slice, topic};

#[derive(Serialize, Deserialize)]
pub(super) enum TxnRequest<'a> {
    /// From an executor to a replica. The answer is a [`LockResponse`].
    Lock(#[serde(borrow)] LockRequest<'a>),
    /// From a replica whose locks of `batch` have lasted long: send a [`LockRequest`] to `node`. The answer says what that
    /// batch runs, if known. Release 0.2.0 neither sends nor reads that.
    Resolve { log: PartitionId, node: NodeNumber, batch: Sequence },
    /// Recover the log under a ballot greater than this one, and report which batches are committed.
    History(PartitionId, Ballot),
    /// The answer is a prefix of the chunks, or none if the collection has changed.
    Chunks(ChunkRequest),
    /// Flush one database, or all, at this time or later. The answer is a [`FlushResponse`].
    Flush(Option<Database>, u64),
    /// Take the snapshot of a backup.
    Snapshot,
    /// From the executor to each member: open a view for that snapshot.
    OpenView(OpenRequest),
    /// From an executor to a node that stores its log.
    Store(PartitionId, StoreRequest),
    /// From an origin: find the reply to this attempt, or fence it.
    LookUp(PartitionId, AttemptId),
    /// From an origin that has no further attempt to carry this.
    Acknowledge(PartitionId, Acknowledgement),
    /// Like `Flush`, with the header of an attempt that its origin can look up.
    NumberedFlush { database: Option<Database>, time: u64, header: Vec<u8> },
    /// From a coordinator after a timeout. The answer describes an old lock, if there is one.
    Holder(HolderQuery),
    /// To a replica whose grants have omitted these strings. The answer has each, unless its version is gone.
    Values(Vec<ValueRequest>),
    /// Read these keys from disk. The answer is the size of their values.
    Prefetch(Vec<Blob>),
    /// From a replica on which a command starves: leave this key unlocked after the running batch.
    Pause { log: PartitionId, cell: Blob, length: Duration },
    /// The answer is a page of chunks, or none if the collection has changed.
    SourcePage(SourceRequest),
    /// To a replica that has locked the key.
    Stage(StageRequest),
    /// Like `Snapshot`, for a step.
    StepSnapshot(SnapshotKind),
    /// Like `OpenView`, for a step.
    OpenStepView(OpenRequest, SnapshotKind),
}

/// The variants of [`TxnRequest`] in the same order, to decode only the start of a request.
#[derive(Deserialize)]
enum TxnRequestKind {
    Lock,
    Resolve,
    History,
    Chunks,
    Flush,
    Snapshot,
    OpenView,
    Store,
    LookUp,
    Acknowledge,
    NumberedFlush,
    Holder,
    Values,
    Prefetch,
    Pause,
    SourcePage,
    Stage,
    StepSnapshot,
    OpenStepView,
}

impl TxnRequest<'_> {
    pub(super) fn to_message(&self) -> PeerMessage {
        let message = PeerMessage::cold_with(topic::TXN, |body| encode_after(body, self)).unordered();
        let is_large = matches!(
            self,
            TxnRequest::Chunks(_) | TxnRequest::Values(_) | TxnRequest::SourcePage(_) | TxnRequest::Stage(_)
        );
        if is_large { message.timed_by_progress() } else { message }
    }

    /// The log whose leader has to serve it, if any.
    pub(super) fn led_log(&self) -> Option<PartitionId> {
        match self {
            TxnRequest::Resolve { log, .. }
            | TxnRequest::History(log, _)
            | TxnRequest::LookUp(log, _)
            | TxnRequest::Acknowledge(log, _) => Some(*log),
            TxnRequest::NumberedFlush { .. }
            | TxnRequest::Flush(..)
            | TxnRequest::Snapshot
            | TxnRequest::StepSnapshot(_) => Some(GLOBAL_LOG),
            TxnRequest::Lock(_)
            | TxnRequest::Chunks(_)
            | TxnRequest::OpenView(_)
            | TxnRequest::OpenStepView(..)
            | TxnRequest::Store(..)
            | TxnRequest::Holder(_)
            | TxnRequest::Values(_)
            | TxnRequest::Prefetch(_)
            | TxnRequest::SourcePage(_)
            | TxnRequest::Stage(_)
            | TxnRequest::Pause { .. } => None,
        }
    }
}

/// Whether the body of a cold message is a [`LockRequest`] of a log that cannot lock databases. Decodes only its start.
pub(in crate::coordinator) fn is_partition_lock_request(body: &[u8]) -> bool {
    let [topic::TXN, request @ ..] = body else { return false };
    matches!(postcard::from_bytes(request), Ok((TxnRequestKind::Lock, log)) if !is_global_log(log))
}

/// The class of an encoded request, by what it may wait for.
pub(in crate::coordinator) fn txn_request_class(request: &[u8]) -> RequestClass {
    use TxnRequestKind::{Flush, History, LookUp, NumberedFlush, Prefetch, Snapshot, StepSnapshot};
    match postcard::from_bytes(request) {
        Ok(History | Flush | Snapshot | StepSnapshot | LookUp | NumberedFlush) => RequestClass::Leader,
        // There is one for each cold transaction, and no batch waits for it.
        Ok(Prefetch) => RequestClass::Replica,
        _ => RequestClass::Urgent,
    }
}

/// The state of a log as it concerns one replica. It may be repeated.
#[derive(Serialize, Deserialize)]
pub(super) struct LockRequest<'a> {
    pub(super) log: PartitionId,
    /// A replica ignores the locks of a message that is older than one it has applied.
    pub(super) sequence: Sequence,
    /// Committed records, in order. They are merged before anything is unlocked.
    #[serde(borrow)]
    pub(super) records: Vec<KeyRecord<'a>>,
    /// The number of the running batch. The locks of all others are released.
    pub(super) batch: Option<u64>,
    /// Keys to lock and read, in addition to those that the batch has locked.
    #[serde(borrow)]
    pub(super) keys: Vec<KeyRequest<'a>>,
    pub(super) databases: DatabaseSet,
    /// One for each of `keys`. Release 0.3.0 neither sends nor reads the fields from here on.
    #[serde(deserialize_with = "default_if_absent")]
    pub(super) limits: Vec<ReadLimits>,
    /// Present if the batch has run already. The response then has no grants. It needs protocol level 4.
    #[serde(deserialize_with = "default_if_absent")]
    pub(super) condition: Option<Condition>,
}

impl LockRequest<'_> {
    /// A request that names no key.
    pub(super) fn new(log: PartitionId, sequence: Sequence) -> Self {
        let (records, keys, databases, limits) = Default::default();
        LockRequest { log, sequence, records, batch: None, keys, databases, limits, condition: None }
    }

    /// Whether the executor's next message can repeat its records at little cost.
    pub(super) fn has_few_records(&self) -> bool {
        self.records.iter().map(|it| it.record.len()).sum::<usize>() <= Threshold::DelayedReleaseBytes.get()
    }
}

/// A record with its engine key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct KeyRecord<'a> {
    #[serde(serialize_with = "put_slice")]
    pub(super) cell: &'a [u8],
    #[serde(serialize_with = "put_slice")]
    pub(super) record: &'a [u8],
}

/// What a replica may leave out of its answer for a key.
#[derive(Clone, Copy, Serialize, Deserialize)]
pub(super) struct ReadLimits {
    /// A longer string is omitted.
    pub(super) max_string_bytes: u32,
    /// Whether it answers [`KeyResponse::Deferred`] if the key would delay the others.
    pub(super) may_defer: bool,
}

impl ReadLimits {
    pub(super) const NONE: ReadLimits = ReadLimits { max_string_bytes: u32::MAX, may_defer: false };
}

#[derive(Serialize, Deserialize)]
pub(super) struct KeyRequest<'a> {
    #[serde(serialize_with = "put_slice")]
    pub(super) cell: &'a [u8],
    /// Whether the receiver should take over the key's partition if it does not lead it.
    pub(super) is_leader: bool,
    /// A ballot to promise first, because the replicas' promises differed.
    pub(super) promise: Option<Ballot>,
}

/// Sent once the records and the locks are durable. Its fields are encoded in this order.
pub(super) struct LockResponse {
    /// Whether all that the replica has stored and answered counts. Otherwise nothing does, unless there are [`Grants::exceptions`].
    pub(super) counts: bool,
    /// The ballot of the last message that it has applied.
    pub(super) ballot: Ballot,
    /// The encoded [`Grants`]. Those that arrive after a majority's are never decoded.
    pub(super) grants: Bytes,
}

impl LockResponse {
    /// The executor's own acknowledgement of what it has stored.
    pub(super) fn stored(ballot: Ballot) -> LockResponse {
        LockResponse { counts: true, ballot, grants: Bytes::new() }
    }

    pub(super) fn decode(bytes: &Bytes) -> Option<LockResponse> {
        let ((counts, ballot), rest) = postcard::take_from_bytes(bytes).ok()?;
        Some(LockResponse { counts, ballot, grants: bytes.slice_ref(rest) })
    }

    /// Decodes its grants, unless none of them counts.
    pub(super) fn counted_grants(&self) -> Option<Grants<'_>> {
        let grants: Grants<'_> = postcard::from_bytes(&self.grants).ok()?;
        (self.counts || grants.exceptions.is_some()).then_some(grants)
    }
}

/// The records of a request that a replica does not acknowledge. Its grants of such keys lock nothing.
#[derive(Serialize, Deserialize)]
pub(super) struct Exceptions {
    /// The partitions for which it does not count.
    pub(super) quarantined: BTreeSet<PartitionId>,
    /// The engine keys whose records it cannot merge.
    pub(super) unmerged: BTreeSet<Blob>,
}

#[derive(Deserialize)]
pub(super) struct Grants<'a> {
    /// One for each requested key, or none if the message was outdated.
    #[serde(borrow)]
    pub(super) keys: Vec<KeyResponse<'a>>,
    /// If the databases are granted: an upper bound on the times of its versions.
    pub(super) databases: Option<u64>,
    /// Its error for writes that need space.
    pub(super) disk_full: Option<&'a str>,
    /// The time up to which tombstone collection may reject records of the keys in spite of their locks. Release 0.2.0
    /// neither sends nor reads this field.
    #[serde(deserialize_with = "default_if_absent")]
    pub(super) closed_until: u64,
    /// Present if the response counts in part. It needs protocol level 4.
    #[serde(deserialize_with = "default_if_absent")]
    pub(super) exceptions: Option<Exceptions>,
    /// Whether the replica has met the request's [`Condition`], and stores its entry.
    #[serde(deserialize_with = "default_if_absent")]
    pub(super) agrees: bool,
}

pub(super) fn default_if_absent<'de, T: Deserialize<'de> + Default, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<T, D::Error> {
    Ok(T::deserialize(deserializer).unwrap_or_default())
}

#[derive(Clone, Copy, Serialize, Deserialize)]
pub(super) enum KeyResponse<'a> {
    Granted(#[serde(borrow)] Grant<'a>),
    /// Another log has locked the key.
    Conflict,
    /// The response has no room for the record.
    TooLarge,
    /// The record cannot be read.
    Failed(&'a str),
    /// The record is on disk, or the replica has read too much for this request.
    Deferred,
}

#[derive(Clone, Copy, Serialize, Deserialize)]
pub(super) struct Grant<'a> {
    pub(super) promised: Option<Ballot>,
    /// Whether the replica leads the key's partition under that ballot.
    pub(super) is_leader: bool,
    /// False while it leaves the partition to the next replica.
    pub(super) may_lead: bool,
    /// Whether writers of the key have to wait for a copy that it is sending.
    pub(super) is_copy_outpaced: bool,
    pub(super) floor: u64,
    /// The record as stored, without flushed versions. It may omit a long string, and is empty if there is none.
    #[serde(serialize_with = "put_slice")]
    pub(super) record: &'a [u8],
}

impl<'a> Grant<'a> {
    /// The answer of a quarantined replica. Without a promise it agrees with no leader, so it makes no lock holder.
    pub(super) fn uncounted(record: &'a [u8]) -> Grant<'a> {
        Grant { promised: None, is_leader: false, may_lead: false, is_copy_outpaced: false, floor: 0, record }
    }
}

#[derive(Serialize, Deserialize)]
pub(super) enum FlushResponse {
    Done,
    NotLeader,
    Unavailable(String),
    TimedOut(String),
    ScriptBusy(ScriptKind),
}

/// Why a request has no answer.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum NoAnswer {
    /// It was not executed.
    Refused,
    /// It was not executed, because the node cannot lead the log now.
    CannotLead,
    /// It may have been executed.
    Unknown,
}

impl Transactions {
    /// Sends `request` at once, under `epoch`, and returns a future for the encoded answer.
    pub(super) fn call_txn(
        &self,
        node: NodeNumber,
        epoch: Epoch,
        limit: Duration,
        request: &PeerMessage,
    ) -> impl Future<Output = Result<Bytes, NoAnswer>> + use<> {
        let now = Instant::now();
        let terms = CallContext { epoch, time: self.replica.clock().hlc_now(), now, deadline: now + limit };
        let sent = self.cluster.members().request(node, request, &terms);
        let txns = self.owned();
        async move {
            let answer = sent.map_err(|_| NoAnswer::Refused)?.await;
            let frame =
                answer.map_err(|error| if error.maybe_sent() { NoAnswer::Unknown } else { NoAnswer::Refused })?;
            txns.replica.clock().observe(frame.header.time, txns.cluster.options().max_skew);
            match PeerResponse::decode(&frame) {
                Ok(PeerResponse::Cold { topic: topic::TXN, bytes }) => {
                    yield_after_copy(bytes.len()).await;
                    Ok(frame.body.slice_ref(bytes))
                }
                Ok(PeerResponse::Refused(refused)) => {
                    if refused.refusal.reason == RefusalReason::OtherEpoch {
                        txns.cluster.members().on_topology_mismatch(node, refused.payload);
                    }
                    let cannot_lead = refused.refusal.reason == RefusalReason::NotMember;
                    Err(if cannot_lead { NoAnswer::CannotLead } else { NoAnswer::Refused })
                }
                _ => Err(NoAnswer::Unknown),
            }
        }
    }

    /// Sends `request` under the current epoch and waits up to `limit` for the answer.
    pub(super) async fn ask_txn<T: DeserializeOwned>(
        &self,
        node: NodeNumber,
        limit: Duration,
        request: &TxnRequest<'_>,
    ) -> Result<T, NoAnswer> {
        let answer = self.call_txn(node, self.cluster.epoch(), limit, &request.to_message()).await?;
        postcard::from_bytes(&answer).map_err(|_| NoAnswer::Unknown)
    }

    /// Sends `request` to the first leader candidate of `log` that can lead it. Returns `None` if that is this node.
    pub(super) async fn ask_leader<T: DeserializeOwned>(
        &self,
        log: PartitionId,
        limit: Duration,
        request: &TxnRequest<'_>,
    ) -> Option<Result<T, NoAnswer>> {
        let cluster = &self.cluster;
        let candidates = self.log_leaders(log);
        let epoch = cluster.epoch();
        for node in candidates {
            let now = Instant::now();
            let terms = CallContext { epoch, time: Time::ZERO, now, deadline: now + limit };
            if node == cluster.me() {
                return None;
            }
            if !probe_liveness(cluster, node, &terms).await {
                return Some(Err(NoAnswer::Refused));
            }
            match self.ask_txn(node, limit, request).await {
                Err(NoAnswer::CannotLead) => {}
                answer => return Some(answer),
            }
        }
        Some(Err(NoAnswer::CannotLead))
    }
}

#[cfg(test)]
mod tests {
    use serde::de::{Deserialize, Deserializer, Error as _, Visitor, value};

    use super::{TxnRequest, TxnRequestKind};

    /// Fails with the names of an enum's variants.
    struct VariantNames;

    impl<'de> Deserializer<'de> for VariantNames {
        type Error = value::Error;

        fn deserialize_any<V: Visitor<'de>>(self, _: V) -> Result<V::Value, value::Error> {
            unreachable!("only enums are decoded")
        }

        fn deserialize_enum<V: Visitor<'de>>(
            self,
            _: &'static str,
            variants: &'static [&'static str],
            _: V,
        ) -> Result<V::Value, value::Error> {
            Err(value::Error::custom(variants.join(" ")))
        }

        serde::forward_to_deserialize_any! {
            bool i8 i16 i32 i64 u8 u16 u32 u64 f32 f64 char str string bytes byte_buf option unit unit_struct newtype_struct seq
            tuple tuple_struct map struct identifier ignored_any
        }
    }

    #[test]
    fn kinds_of_requests_have_the_positions_of_their_variants() {
        let kinds = TxnRequestKind::deserialize(VariantNames).err();
        assert!(kinds.is_some() && kinds == TxnRequest::deserialize(VariantNames).err(), "{kinds:?}");
    }
}
