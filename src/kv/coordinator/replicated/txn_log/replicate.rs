//! The write round of a transaction log, and of the keys that its recovery completes.

use annulus_base::types::Lsn;
use annulus_model::quorum::ConsistencyLevel;
use tokio::time::Instant;

use crate::coordinator::cluster::ClusterStats;
use crate::coordinator::locking::TxnLogWriter;
use crate::coordinator::replicated::write_round::{LocalWrite, WriteRound};
use crate::peer::CallContext;
use crate::replica::{Failure, decode_key};

impl TxnLogWriter<'_> {
    /// Replicates `records`, each given with its engine key, to a majority. They are in the local WAL up to `position`.
    pub(in crate::coordinator) fn replicate<'r>(
        self,
        records: impl IntoIterator<Item = (&'r [u8], &'r [u8])>,
        position: Lsn,
    ) -> impl Future<Output = Result<(), Failure>> {
        let TxnLogWriter { io, cluster, queue, partition, .. } = self;
        let replica = &io.replica;
        let view = cluster.view();
        let now = Instant::now();
        let deadline = now + cluster.options().timeout;
        let terms = CallContext { epoch: view.topology.epoch(), time: replica.clock().hlc_now(), now, deadline };
        let mut writes = WriteRound::new(cluster, terms);
        let level = ConsistencyLevel::Quorum;
        let fence = replica.gc().fence(partition);
        for (index, (cell, record)) in records.into_iter().enumerate() {
            let cell = decode_key(cell).expect("txn logs contain engine keys");
            let database = cell.database;
            let key = cell.key;
            let before = writes.records().len();
            writes.records().extend_from_slice(record);
            let origin = replica.origin_of(record, cluster.options().max_skew);
            let written = LocalWrite {
                index,
                cell: index,
                database,
                key,
                offset: before,
                level,
                fence,
                origin,
                has_queried: true,
            };
            writes.add(&written, || view.requirement(level, partition));
            ClusterStats::add(&cluster.stats().writes, 1);
        }
        replica.engine().expedite(position);
        async move {
            let (undone, durable) = tokio::join!(biased; writes.finish(), io.await_durable(position, queue));
            if !undone.deposed.is_empty() {
                return Err(Failure::Deposed);
            }
            undone.failed.into_iter().next().map_or(durable, |(_, failure)| Err(failure))
        }
    }
}
