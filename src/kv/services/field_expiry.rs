//! Removes expired hash fields by an update on the key's leader. All replicas thus lose them in the same version, which
//! invalidates clients' caches, and `hexpired` is published once. The expiry timer reports a hash again if an update fails.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use annulus_base::types::{Database, ValueKind};
use tokio::time::{Instant, sleep};

use crate::coordinator::{Batch, Coordinator, ExecMode};
use crate::replica::{Action, Current, Draft, Effect, FeedItem, Inputs, Params, Reach, Replica, Reported};

/// The name of the keyspace event of expired hash fields.
pub const FIELDS_EXPIRED_EVENT: &[u8] = b"hexpired";
/// The name of the event that follows it if no field is left.
pub const DELETED_EVENT: &[u8] = b"del";

const BATCH_KEYS: usize = 128;
/// While this many hashes are being searched, further ones wait.
const MAX_SEARCHES: usize = 4096;
/// The pause after a batch, as a multiple of its duration.
const PAUSE_RATIO: u32 = 3;
/// Limits the search of one hash to 100 parts per second.
const MIN_PAUSE: Duration = Duration::from_millis(10);
/// Applies to updates, which can be slow without using this node.
const MAX_PAUSE: Duration = Duration::from_millis(250);

type HashKey = (Database, Vec<u8>);

/// Removes expired hash fields.
pub struct FieldExpirer<'a> {
    coordinator: &'a Coordinator,
    replica: &'a Arc<Replica>,
}

impl<'a> FieldExpirer<'a> {
    /// Removes fields through `coordinator`.
    #[must_use]
    pub fn new(coordinator: &'a Coordinator) -> Self {
        FieldExpirer { coordinator, replica: coordinator.replica() }
    }

    /// Removes expired fields from the hashes that this node leads, except while clients are paused. Never returns.
    pub async fn run(self, is_paused: &(dyn Fn() -> bool + Sync)) {
        let due = &self.replica.expiry().due_hashes;
        // A round searches one of the remaining parts of each hash, so that a large one does not delay the others.
        let mut remaining: BTreeMap<HashKey, Range<u32>> = BTreeMap::new();
        loop {
            if remaining.is_empty() {
                due.wait().await;
            }
            if remaining.len() < MAX_SEARCHES {
                for (hash, parts) in due.take() {
                    remaining.entry(hash).or_insert(0..parts);
                }
            }
            let mut round = Vec::new();
            remaining.retain(|hash, parts| {
                let Some(part) = parts.next() else { return false };
                if !self.leads_hash(hash) {
                    return false;
                }
                let kind = Some(ValueKind::Hash);
                let numbers = [i64::from(part), i64::from(parts.end), 0];
                round.push((hash.clone(), Params { kind, numbers, reach: Reach::ExpiredFields, ..Params::default() }));
                parts.start < parts.end
            });
            for hashes in round.chunks(BATCH_KEYS) {
                let begun = Instant::now();
                let found = self.find_expired_fields(hashes.to_vec()).await;
                let search_time = begun.elapsed();
                if is_paused() || !self.replica.may_remove_fields() {
                    remaining.clear();
                    sleep(MAX_PAUSE.max(search_time * PAUSE_RATIO)).await;
                    break;
                }
                if !found.is_empty() {
                    self.remove_expired_fields(&found).await;
                }
                sleep((begun.elapsed() * PAUSE_RATIO).clamp(MIN_PAUSE, MAX_PAUSE).max(search_time * PAUSE_RATIO)).await;
            }
        }
    }

    /// Searches this node's replica. Even an update that finds nothing reads a majority, and may rewrite a watched key.
    async fn find_expired_fields(&self, mut hashes: Vec<(HashKey, Params)>) -> Vec<(HashKey, Params)> {
        let replica = Arc::clone(self.replica);
        let search = self.coordinator.io().on_pool(move || {
            hashes.retain(|(hash, params)| replica.may_have_expired_fields(&Replica::cell(hash.0, &hash.1), *params));
            Ok(hashes)
        });
        search.await.unwrap_or_default()
    }

    fn leads_hash(&self, hash: &HashKey) -> bool {
        let candidates = || self.coordinator.leader_candidates(hash.0, &hash.1);
        self.coordinator.cluster().is_none_or(|cluster| candidates().first() == Some(&cluster.me()))
    }

    async fn remove_expired_fields(&self, hashes: &[(HashKey, Params)]) {
        let mut batch = Batch::default();
        batch.clear(self.replica.clock().now());
        batch.allow_rerouting();
        for ((database, key), params) in hashes {
            let key = batch.store(key);
            batch.push(*database, key, Action::Change(remove_expired, *params));
        }
        self.coordinator.execute(ExecMode::Each, &mut batch, &[], hashes.len()).await;
        if self.coordinator.io().await_durable(batch.position(), None).await.is_err() {
            return;
        }
        for (index, ((database, key), _)) in hashes.iter().enumerate() {
            let has_failed = batch.failure(index, index + 1).is_some();
            let Some(trace) = batch.traces().take(index).filter(|it| it.has_written && !has_failed) else { continue };
            for name in [FIELDS_EXPIRED_EVENT].into_iter().chain((!trace.exists).then_some(DELETED_EVENT)) {
                let reported = Reported::Event { name };
                self.replica.changes().append(&FeedItem { reported, database: *database, key, dot: trace.dot });
            }
        }
    }
}

/// Receives the expired fields of a large hash, but the other fields of an inline one.
fn remove_expired(current: Option<Current<'_>>, _: &Inputs<'_>, _: &mut Draft<'_>) -> Effect {
    let Some(current) = current else { return Effect::Keep };
    let is_empty = current.value == [0];
    let removes = if current.is_partial() { !is_empty } else { is_empty };
    if removes { Effect::Remove } else { Effect::Keep }
}
