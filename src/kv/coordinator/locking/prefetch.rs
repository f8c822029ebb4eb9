//! Has the replicas read the keys of a transaction that they have deferred. It waits for that outside any batch, and finds them cached
//! in its next one.

use std::collections::BTreeMap;
use std::time::Duration;

use annulus_base::types::NodeNumber;
use annulus_model::causality::RecordView;
use futures_util::stream::{FuturesUnordered, StreamExt as _};
use tokio::time::{Instant, timeout_at};

use crate::coordinator::cell_loader::CellLoader;
use crate::coordinator::cluster::ClusterStats;
use crate::coordinator::large_copy::CopyPacer;
use crate::coordinator::locking::message::{NoAnswer, TxnRequest};
use crate::coordinator::{FETCH_KEYS, Transactions};
use crate::replica::Failure;
use crate::thresholds::Threshold;
use crate::wire::Blob;

/// The least time that the last replica gets after the others have answered.
const MIN_LAST_WAIT: Duration = Duration::from_millis(100);

impl Transactions {
    /// Returns whether the records of `cells` are so large, or so slow to read, that their transaction is long.
    pub(super) async fn prefetch_on_replicas(&self, cells: Vec<Blob>) -> bool {
        let cluster = &self.cluster;
        ClusterStats::add(&cluster.stats().txn_prefetches, 1);
        let view = cluster.view();
        let mut by_node = BTreeMap::<NodeNumber, Vec<Blob>>::new();
        for cell in cells {
            let nodes = view.placement(self.replica.partition_of_cell(&cell.0)).nodes();
            nodes.for_each(|node| by_node.entry(node).or_default().push(cell.clone()));
        }
        drop(view);
        by_node.retain(|node, _| cluster.is_responsive(*node) && !cluster.has_slow_disk(*node));
        let begun = Instant::now();
        let mut deadline = begun + cluster.options().timeout;
        let mut calls = FuturesUnordered::new();
        by_node.into_iter().for_each(|(node, cells)| calls.push(self.prefetch_on(node, cells)));
        while !calls.is_empty() {
            match timeout_at(deadline, calls.next()).await {
                Ok(Some(bytes)) if bytes <= Threshold::ShortTxnBytes.get() => {}
                // One hung disk leaves a majority.
                Err(_) if calls.len() == 1 => return false,
                _ => return true,
            }
            if calls.len() == 1 {
                deadline = deadline.min(Instant::now() + begun.elapsed().max(MIN_LAST_WAIT));
            }
        }
        false
    }

    /// Returns the bytes that `node` has read. The next request for the locks meets any failure again.
    async fn prefetch_on(&self, node: NodeNumber, cells: Vec<Blob>) -> usize {
        if node == self.cluster.me() {
            return self.prefetch_locally(&cells).await.unwrap_or_default();
        }
        // The caller's own deadline comes first.
        let limit = 2 * self.cluster.options().timeout;
        let answer: Result<usize, NoAnswer> = self.ask_txn(node, limit, &TxnRequest::Prefetch(cells)).await;
        answer.unwrap_or_default()
    }

    /// Reads `cells` and returns the bytes of their values. Stops once those make a transaction long.
    pub(super) async fn prefetch_locally(&self, cells: &[Blob]) -> Result<usize, Failure> {
        let mut loader = CellLoader::new(&self.io, &self.cluster);
        let mut pacer = CopyPacer::default();
        let mut total = 0;
        for (index, Blob(cell)) in cells.iter().enumerate() {
            let upcoming = || cells[index + 1..].iter().take(FETCH_KEYS).map(|cell| cell.0.to_vec()).collect();
            let mut bytes = 0;
            let visit = &mut |record: &RecordView<'_>| bytes = record.versions().map(|it| it.payload.len()).sum();
            loader.read(cell, &upcoming, visit).await?;
            total += bytes;
            if total > Threshold::ShortTxnBytes.get() {
                break;
            }
            pacer.after_record(bytes).await;
        }
        Ok(total)
    }
}
