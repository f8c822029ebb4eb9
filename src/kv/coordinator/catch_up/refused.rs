//! Makes this replica accept the hints and anti-entropy records of a message that it has had to refuse.
//!
//! | the record | what happens |
//! | --- | --- |
//! | lacks the elements of a small collection | one request fetches many such collections whole |
//! | lacks those of a larger one, or of one that is being written | a catch-up, which keeps the deltas that arrive meanwhile |
//! | has an old ballot | the leader reproposes the key |
//!
//! A leader that lacks small collections with an old ballot fetches them too, and stores them with one reproposal.

use std::collections::BTreeMap;
use std::sync::Arc;

use annulus_base::types::{Lsn, NodeNumber};
use annulus_model::causality::{Dot, Record, RecordView, Time};
use futures_util::future::{join, join_all};
use futures_util::stream::{FuturesUnordered, StreamExt as _};
use tokio::time::{Instant, timeout_at};

use crate::coordinator::catch_up::message::{put_whole, read_whole};
use crate::coordinator::catch_up::{COPY_PERMITS, Goal};
use crate::coordinator::cell_loader::{CellLoader, HOT_KEY_MS};
use crate::coordinator::cluster::ClusterStats;
use crate::coordinator::leader::{LeaderRequest, OwnedKey};
use crate::coordinator::{Cluster, Coordinator};
use crate::replica::{Failure, Replica, decode_key, has_delta, is_small, lacks_elements, missing_versions};
use crate::thresholds::Threshold;
use crate::wire::WriteItem;

/// A version whose elements are missing here.
struct Wanted {
    key: OwnedKey,
    dot: Dot,
    has_old_ballot: bool,
}

/// What the refused records need.
#[derive(Default)]
struct Remedies {
    /// By the replica to ask.
    small: BTreeMap<NodeNumber, Vec<Wanted>>,
    catch_ups: Vec<Wanted>,
    reproposals: Vec<OwnedKey>,
}

impl Remedies {
    fn add_single(&mut self, wanted: Wanted) {
        if wanted.has_old_ballot {
            self.reproposals.push(wanted.key);
        } else {
            self.catch_ups.push(wanted);
        }
    }
}

/// Fetches the missing elements of a committed `record` that has an old ballot, for when its log repeats it. A reproposal has no
/// majority if the only replica with the elements cannot merge the record.
pub(in crate::coordinator) fn fetch_committed(cluster: &Cluster, cell: &[u8], record: &RecordView<'_>) {
    let nothing = RecordView::default();
    if let Some((coordinator, key)) = cluster.coordinator().zip(decode_key(cell))
        && coordinator.replica.has_old_ballot(cell, record)
        && let Some(version) = missing_versions(&nothing, record).next()
    {
        let key = (key.database, key.key.to_vec());
        let sources = coordinator.followers(cluster, &key).0;
        drop(cluster.start_catch_up(&key, Goal::AtLeast(version.dot), sources, None));
    }
}

impl Coordinator {
    /// Fetches or reproposes what `items` need in order to be merged. Catch-ups may still run after `until`.
    pub(in crate::coordinator) async fn resolve_refused(
        &self,
        cluster: &Cluster,
        items: &[WriteItem<'_>],
        until: Instant,
    ) {
        let mut remedies = self.find_remedies(cluster, items).await;
        let small = std::mem::take(&mut remedies.small).into_iter();
        let left = join_all(small.map(|(node, wanted)| self.fetch_small(cluster, node, wanted, until))).await;
        left.into_iter().flatten().for_each(|wanted| remedies.add_single(wanted));
        let catch_ups = self.run_catch_ups(cluster, remedies.catch_ups, until);
        if let (Err(failure), ()) = join(self.repropose_for_repair(cluster, remedies.reproposals), catch_ups).await {
            tracing::debug!(%failure, "cannot reconcile keys that differ on another replica now");
        }
    }

    /// Runs a few catch-ups at a time, and starts none after `until`.
    async fn run_catch_ups(&self, cluster: &Cluster, all: Vec<Wanted>, until: Instant) {
        let mut running = FuturesUnordered::new();
        for wanted in all {
            if running.len() >= COPY_PERMITS && timeout_at(until, running.next()).await.is_err() {
                return;
            }
            let sources = self.followers(cluster, &wanted.key).0;
            if let Ok(done) = cluster.start_catch_up(&wanted.key, Goal::AtLeast(wanted.dot), sources, None) {
                running.push(done.cancelled_owned());
            }
        }
        while let Ok(Some(())) = timeout_at(until, running.next()).await {}
    }

    async fn find_remedies(&self, cluster: &Cluster, items: &[WriteItem<'_>]) -> Remedies {
        let mut remedies = Remedies::default();
        let mut loader = CellLoader::new(&self.io, cluster);
        let hot_since_ms = self.replica.clock().now().own_ms().saturating_sub(HOT_KEY_MS);
        for (index, item) in items.iter().enumerate() {
            let key = (item.database, item.key.to_vec());
            let cell = Replica::cell(item.database, item.key);
            let record = RecordView::decode(item.record).unwrap_or_default();
            let has_old_ballot = self.replica.has_old_ballot(&cell, &record);
            if !has_old_ballot && !has_delta(&record) {
                continue;
            }
            let theirs = record.after_flush(self.replica.flush_time(item.database));
            let upcoming = || items[index + 1..].iter().map(|it| Replica::cell(it.database, it.key)).collect();
            let mut missing = None;
            let mut has_unknown_result = false;
            let visit = &mut |mine: &RecordView<'_>| {
                missing = missing_versions(mine, &theirs).next().map(|version| version.dot);
                has_unknown_result = theirs.versions().any(|it| it.derivation.is_some() && !mine.covers(it.dot));
            };
            // The merge reports an unreadable record.
            if loader.read(&cell, &upcoming, visit).await.is_err() || missing.is_none() && has_delta(&record) {
                continue;
            }
            let Some(dot) = missing else {
                // A reproposal invalidates the key's tokens, so a record that this replica would accept must not cause one.
                remedies.reproposals.extend(has_unknown_result.then_some(key));
                continue;
            };
            let suits_batch =
                if has_old_ballot { self.is_next_leader(cluster, &cell) } else { dot.time.wall_ms() < hot_since_ms };
            let wanted = Wanted { key, dot, has_old_ballot };
            match self.followers(cluster, &wanted.key).0.first() {
                Some(node) if suits_batch && is_small(&record) => {
                    remedies.small.entry(*node).or_default().push(wanted);
                }
                _ => remedies.add_single(wanted),
            }
        }
        remedies
    }

    fn is_next_leader(&self, cluster: &Cluster, cell: &[u8]) -> bool {
        cluster.is_first_candidate(cluster.view().placement(self.replica.partition_of_cell(cell)))
    }

    /// Fetches small collections from `node`, a page at a time. Returns those that it has not supplied.
    async fn fetch_small(
        &self,
        cluster: &Cluster,
        node: NodeNumber,
        mut wanted: Vec<Wanted>,
        until: Instant,
    ) -> Vec<Wanted> {
        let mut left = Vec::new();
        while !wanted.is_empty() && Instant::now() < until {
            let request = LeaderRequest::SmallCollections(wanted.iter().map(|it| it.key.clone()).collect());
            let Some(answer) = self.roles().leader.call_with_timeout(node, cluster.options().timeout, &request).await
            else {
                break;
            };
            ClusterStats::add(&cluster.stats().catch_ups.received_bytes, answer.len() as u64);
            let records = read_whole(&answer).unwrap_or_default();
            if records.is_empty() || records.len() > wanted.len() {
                break;
            }
            let page = wanted.drain(..records.len()).zip(records).collect();
            left.extend(self.store_small(cluster, page).await);
        }
        left.extend(wanted);
        left
    }

    /// Stores fetched records, each with its sender's fence. Returns the versions that are still missing.
    async fn store_small(&self, cluster: &Cluster, page: Vec<(Wanted, (Record, Time))>) -> Vec<Wanted> {
        let mut left = Vec::new();
        let mut outdated = Vec::new();
        let mut records = Vec::new();
        for (mut wanted, (record, fence)) in page {
            let cell = Replica::cell(wanted.key.0, &wanted.key.1);
            if !record.view().covers(wanted.dot) || lacks_elements(&record.view()) {
                left.push(wanted);
                continue;
            }
            wanted.has_old_ballot = self.replica.has_old_ballot(&cell, &record.view());
            if wanted.has_old_ballot && self.is_next_leader(cluster, &cell) {
                outdated.push(wanted);
                records.push((cell, record));
            } else if wanted.has_old_ballot || self.store_fetched(cluster, &cell, record, fence, false).await.is_err() {
                left.push(wanted);
            }
        }
        if outdated.is_empty() {
            return left;
        }
        let replica = Arc::clone(&self.replica);
        let keys: Vec<OwnedKey> = outdated.iter().map(|wanted| wanted.key.clone()).collect();
        let prepared = self.io.on_copy_thread(move || replica.large().prepare_whole(&records)).await;
        if prepared.is_err() || self.repropose_fetched(cluster, &keys).await.is_err() {
            left.extend(outdated);
        }
        left
    }

    /// Answers with the records of the first of `keys`, which have their elements if they are small.
    pub(in crate::coordinator) async fn serve_small_collections(
        &self,
        keys: Vec<OwnedKey>,
    ) -> Result<Vec<u8>, Failure> {
        let replica = Arc::clone(&self.replica);
        let read = move || {
            let mut answer = Vec::new();
            let mut record = Vec::new();
            let mut position = Lsn(0);
            for (database, key) in keys {
                let fence = replica.advertised_fence(replica.partition_of(database, &key));
                record.clear();
                position = position.max(replica.large().read_for_repair(&Replica::cell(database, &key), &mut record)?);
                put_whole(&mut answer, fence, &record);
                if answer.len() >= Threshold::CatchUpPageBytes.get() {
                    break;
                }
            }
            Ok((answer, position))
        };
        let (answer, position) = self.io.on_copy_thread(read).await?;
        self.io.await_copy_durable(position).await?;
        Ok(answer)
    }
}
