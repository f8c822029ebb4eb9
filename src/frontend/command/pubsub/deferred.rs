//! The messages of transactions and scripts. A batch collects them, and they are published in the order of the commits: in a cluster
//! by the executor, and on a standalone node through [`PendingMessages`].

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use annulus_base::codec::Items;
use annulus_base::types::Lsn;
use annulus_kv::coordinator::{Batch, TxnMessages};
use annulus_kv::replica::{Failure, WriteTraces};
use parking_lot::Mutex;

use crate::command::context::Services;
use crate::command::events::DEFERRED_EVENTS;
use crate::command::pubsub::{answer_pubsub_query, pack_items};

/// Stands in a batch for its messages once they are pending. The payload is their number in the queue.
const PENDING: &[u8] = b"pending";

/// The command, channel and payload of each deferred entry.
fn entries(deferred: &[u8]) -> impl Iterator<Item = [&[u8]; 3]> {
    let mut items = Items::new(deferred);
    std::iter::from_fn(move || Some([items.next()??, items.next_bytes(), items.next_bytes()]))
}

fn is_message(entry: &[&[u8]; 3]) -> bool {
    entry[0] != DEFERRED_EVENTS && entry[0] != PENDING
}

/// Removes the messages from a batch, and returns each as a query. Returns `None` if there are none.
fn take_queries(batch: &mut Batch) -> Option<Vec<Vec<u8>>> {
    entries(batch.deferred()).find(is_message)?;
    let deferred = batch.take_deferred();
    entries(&deferred).filter(|entry| !is_message(entry)).for_each(|entry| batch.defer_message(entry));
    Some(entries(&deferred).filter(is_message).map(|message| pack_items(message.into_iter())).collect())
}

/// Removes the messages from a batch, for delivery in a cluster.
///
/// The keyspace events of a forwarded transaction that writes go with them, because it commits even if its request is cancelled.
/// Such a transaction is alone in its batch.
pub(crate) fn take_messages(services: &Arc<Services>, batch: &mut Batch) -> Option<TxnMessages> {
    let requests = take_queries(batch).unwrap_or_default();
    let mut events = Vec::new();
    let mut hold = WriteTraces::default();
    if batch.is_forwarded() && batch.writes() && batch.deferred_bytes() > 0 {
        entries(&batch.take_deferred()).for_each(|[_, _, payload]| events.extend_from_slice(payload));
        hold.take_over_hold(batch.traces());
    }
    if requests.is_empty() && events.is_empty() {
        return None;
    }
    let services = Arc::clone(services);
    let now_ms = batch.now_ms();
    let deliver = Box::new(move |query: &[u8]| drop(answer_pubsub_query(&services, query, now_ms)));
    Some(TxnMessages { requests, deliver, events, hold })
}

struct PendingTxn {
    queries: Vec<Vec<u8>>,
    /// The position that has to be durable first, or `None` if the commit has failed.
    position: OnceLock<Option<Lsn>>,
}

/// On a standalone node, the messages of committed transactions that wait for the WAL: at most one entry per connection. The
/// connections wake up in any order, so each also waits for the entries before its own, and publishes them.
#[derive(Default)]
pub struct PendingMessages {
    next_number: AtomicU64,
    queue: Mutex<BTreeMap<u64, Arc<PendingTxn>>>,
    /// Held while entries are published. A committing transaction never needs it.
    publishing: Mutex<()>,
}

impl PendingMessages {
    /// Queues the batch's messages and calls `commit`. The transaction must still have its locks.
    #[inline]
    pub(crate) fn commit(
        &self,
        batch: &mut Batch,
        commit: impl FnOnce() -> Result<Lsn, Failure>,
    ) -> Result<(), Failure> {
        let Some(queries) = take_queries(batch) else { return commit().map(|position| batch.raise_position(position)) };
        let (number, pending) = self.push(batch, queries);
        let result = commit().map(|position| batch.raise_position(position));
        // A value that the batch has read may lie before the end of its writer's WAL frame.
        batch.raise_position(self.position_before(number).unwrap_or(Lsn(0)));
        pending.position.get_or_init(|| result.is_ok().then_some(batch.position()));
        if result.is_err() {
            self.queue.lock().remove(&number);
        }
        result
    }

    /// The position of the last committed entry before `number`. Waits at most for commits in memory on other threads.
    fn position_before(&self, number: u64) -> Option<Lsn> {
        let (number, txn) = self.queue.lock().range(..number).next_back().map(|(at, txn)| (*at, Arc::clone(txn)))?;
        txn.position.wait().or_else(|| self.position_before(number))
    }

    fn push(&self, batch: &mut Batch, queries: Vec<Vec<u8>>) -> (u64, Arc<PendingTxn>) {
        let number = self.next_number.fetch_add(1, Ordering::Relaxed);
        let pending = Arc::new(PendingTxn { queries, position: OnceLock::new() });
        self.queue.lock().insert(number, Arc::clone(&pending));
        batch.defer_message([PENDING, &[], &number.to_le_bytes()]);
        (number, pending)
    }

    /// Publishes the entries up to `last`, which is that of the durable `batch`.
    fn publish_until(&self, services: &Services, last: u64, batch: &Batch) {
        let _in_order = self.publishing.lock();
        let earlier: Vec<_> = self.queue.lock().extract_if(..=last, |_, _| true).collect();
        for (_, txn) in earlier {
            let Some(position) = *txn.position.wait() else { continue };
            debug_assert!(position <= batch.position(), "a message would precede the durability of its transaction");
            txn.queries.iter().for_each(|query| drop(answer_pubsub_query(services, query, batch.now_ms())));
        }
    }
}

/// Publishes the messages and keyspace events that a batch has deferred. Its writes must be durable.
#[cold]
pub(crate) fn publish_deferred(services: &Services, batch: &mut Batch) {
    let mut events = Vec::new();
    for entry @ [name, _, payload] in entries(&batch.take_deferred()) {
        debug_assert!(!is_message(&entry), "a message has bypassed the order of the commits");
        if name == DEFERRED_EVENTS {
            events.extend_from_slice(payload);
        } else if let Ok(number) = payload.try_into() {
            services.pending_messages.publish_until(services, u64::from_le_bytes(number), batch);
        }
    }
    services.coordinator.replica().changes().append_events(&events);
    batch.traces().mark_published();
    // As in Redis, the subscribers then have the events before the writer has its reply.
    if !events.is_empty() && services.coordinator.is_standalone() {
        services.read_own_feed();
    }
}
