//! A pending replica copies each partition as an *image*, the SSTables of one other replica, before it syncs that partition.
//! `tests/models/images.rs` has the rules.
//!
//! ```text
//! wanted    fetched together with its neighbours (`transfer.rs`), and then installed together with other images
//! settled   installed, or left to the syncs; waits until no round can count a record that an install has discarded
//! syncing   the ledger says so, and no image may follow
//! ```
//!
//! Invariant: while an install runs, the worker does nothing else. *Breaks otherwise:* the records of a cancelled move appear in a
//! partition that this node does not own and has found empty.

mod message;
mod service;
mod transfer;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::Wake;
use std::time::Duration;

use annulus_base::types::{Epoch, NodeNumber, PartitionId};
use annulus_env::Priority;
use annulus_model::causality::Time;
use annulus_model::ring::{PartitionPlacement, Topology};
use tokio::sync::oneshot;
use tokio::sync::oneshot::error::TryRecvError;

use crate::grace::MAX_REQUEST_TIMEOUT;
use crate::repair::anti_entropy::POLL_INTERVAL;
use crate::repair::images::transfer::{Transfer, TransferProgress};
use crate::repair::rate_limit::BandwidthLimiter;
use crate::repair::rebalance::Rebalancer;
use crate::repair::{AntiEntropyParts, AntiEntropyStats, ResponseWaker};
use crate::replica::{Installation, InstalledImage, MovingRange, ReceivedImage};
use crate::thresholds::Threshold;

/// After this many failed transfers or installs in a row, the rest is left to the syncs, which can also use damaged and
/// quarantined replicas.
const MAX_FAILURES: u32 = 6;
/// How long a received image waits for others, and for uploads to its partitions to end.
const MAX_INSTALL_DELAY: Duration = Duration::from_secs(10);

#[derive(Clone, Copy)]
enum Stage {
    Wanted,
    Settled(Option<InstalledImage>),
    Syncing(Option<InstalledImage>),
}

struct PendingPartition {
    /// The epoch in which its replica lists last changed.
    changed: Epoch,
    stage: Stage,
    syncs_not_before: Duration,
}

/// What a step of the copier uses.
pub(super) struct CopyContext<'a> {
    pub(super) parts: &'a AntiEntropyParts,
    pub(super) rebalancer: &'a Rebalancer,
    pub(super) topology: &'a Topology,
    pub(super) now: Duration,
}

/// Fetches and installs the images of this node's pending partitions, one transfer at a time.
pub(super) struct ImageCopier {
    stats: Arc<AntiEntropyStats>,
    waker: Arc<ResponseWaker>,
    /// `None` before the first topology.
    epoch: Option<Epoch>,
    pending: BTreeMap<PartitionId, PendingPartition>,
    transfer: Option<(NodeNumber, Transfer)>,
    /// The number of transfers begun. It chooses the source, so that a failure is followed by another.
    transfers: usize,
    /// Since the last that succeeded.
    failed_transfers: u32,
    failed_installs: u32,
    retry_at: Duration,
    received: Vec<ReceivedImage>,
    first_received_at: Duration,
    install: Option<oneshot::Receiver<Installation>>,
}

/// Whether the syncs will bring back every acknowledged write that the pending replica `me` has.
///
/// After a forced recovery, it may have the last copy. A write at `LOCAL_QUORUM` of a new data centre is on its pending replicas,
/// and on a majority of only one other data centre. The syncs may miss that majority if there are several.
fn may_discard_records(topology: &Topology, placement: &PartitionPlacement, me: NodeNumber) -> bool {
    if placement.since(me).is_some_and(|since| placement.changed.is_recovered_since(since)) {
        return false;
    }
    let old = || placement.replicas.iter().map(|replica| replica.node);
    old().any(|node| topology.in_same_dc(node, me)) || old().zip(old().skip(1)).all(|(a, b)| topology.in_same_dc(a, b))
}

impl ImageCopier {
    pub(super) fn new(stats: Arc<AntiEntropyStats>, waker: Arc<ResponseWaker>) -> ImageCopier {
        ImageCopier {
            stats,
            waker,
            epoch: None,
            pending: BTreeMap::new(),
            transfer: None,
            transfers: 0,
            failed_transfers: 0,
            failed_installs: 0,
            retry_at: Duration::ZERO,
            received: Vec::new(),
            first_received_at: Duration::ZERO,
            install: None,
        }
    }

    /// Whether the syncs of a move may run for `partition`.
    pub(super) fn permits_syncs(&self, partition: PartitionId) -> bool {
        self.pending.get(&partition).is_none_or(|pending| matches!(pending.stage, Stage::Syncing(_)))
    }

    /// The time up to which an image has brought every write of `partition`.
    pub(super) fn copied_until(&self, partition: PartitionId) -> Time {
        match self.pending.get(&partition).map(|pending| pending.stage) {
            Some(Stage::Syncing(Some(image))) => image.fence,
            _ => Time::ZERO,
        }
    }

    /// Forgets the images that are installed, because their data may have been lost.
    pub(super) fn reset(&mut self) {
        for pending in self.pending.values_mut() {
            if let Stage::Settled(image) | Stage::Syncing(image) = &mut pending.stage {
                *image = None;
            }
        }
    }

    /// Records the end of an install, or returns `false` while it runs.
    pub(super) fn finish_install(&mut self, now: Duration) -> bool {
        let Some(mut install) = self.install.take() else { return true };
        let outcome = match install.try_recv() {
            Ok(outcome) => outcome,
            Err(TryRecvError::Closed) => Installation::default(),
            Err(TryRecvError::Empty) => {
                self.install = Some(install);
                return false;
            }
        };
        for (partition, pending) in &mut self.pending {
            if outcome.discarded.contains(partition) {
                pending.syncs_not_before = now + MAX_REQUEST_TIMEOUT;
            }
            if let Some(image) = outcome.installed.get(partition) {
                pending.stage = Stage::Settled(Some(*image));
            }
        }
        if outcome.installed.is_empty() {
            self.failed_installs += 1;
            self.back_off(self.failed_installs, now);
        } else {
            self.failed_installs = 0;
            self.stats.ingested_bytes.fetch_add(outcome.installed_bytes, Ordering::Relaxed);
        }
        true
    }

    /// Runs one bounded step, and returns how long the copier will be idle. `limiter` is that of all moves.
    pub(super) fn step(&mut self, context: &CopyContext<'_>, limiter: &mut BandwidthLimiter) -> Duration {
        self.apply_topology(context);
        if self.pending.values().all(|pending| matches!(pending.stage, Stage::Syncing(_))) {
            return POLL_INTERVAL;
        }
        let now = context.now;
        let is_full = self.received_bytes() >= Threshold::ImageBytes.get() as u64;
        if self.transfer.is_none() && !is_full && now >= self.retry_at {
            self.start_transfer(context);
        }
        let limit = context.parts.move_bandwidth.load(Ordering::Relaxed);
        let pause = match limiter.delay(limit, now) {
            Duration::ZERO => self.step_transfer(context, limiter),
            delay => delay,
        };
        let has_more = self.transfer.is_some() || pause.is_zero();
        if !self.received.is_empty() && (is_full || !has_more || now >= self.first_received_at + MAX_INSTALL_DELAY) {
            self.start_install(context);
        }
        self.begin_syncs(context);
        pause
    }

    /// Whether an install has begun, so that the worker must pause.
    pub(super) fn is_installing(&self) -> bool {
        self.install.is_some()
    }

    fn apply_topology(&mut self, context: &CopyContext<'_>) {
        let CopyContext { parts, topology, now, .. } = *context;
        if self.epoch == Some(topology.epoch()) {
            return;
        }
        // The last process may have discarded records just before it ended.
        let is_resumed = self.epoch.replace(topology.epoch()).is_none() && parts.has_run_before;
        let images = parts.replica.images();
        self.pending.retain(|partition, pending| topology.partition(*partition).changed == pending.changed);
        for placement in topology.partitions().iter().filter(|placement| placement.is_pending(parts.me)) {
            let has_begun = images.have_syncs_begun(placement.id);
            let is_wanted = !has_begun && may_discard_records(topology, placement, parts.me);
            self.pending.entry(placement.id).or_insert(PendingPartition {
                changed: placement.changed,
                stage: if is_wanted { Stage::Wanted } else { Stage::Settled(None) },
                syncs_not_before: if is_wanted && is_resumed { now + MAX_REQUEST_TIMEOUT } else { now },
            });
        }
        let is_current =
            |range: &MovingRange| range.iter().all(|(partition, epoch)| topology.partition(partition).changed == epoch);
        self.transfer.take_if(|(_, transfer)| !is_current(&transfer.range));
        self.received.retain(|image| is_current(&image.range));
    }

    fn received_bytes(&self) -> u64 {
        self.received.iter().map(|image| image.tables.bytes()).sum()
    }

    /// The partitions that have yet to be fetched, each with its sources that are available.
    fn missing<'a>(
        &'a self,
        context: &'a CopyContext<'_>,
    ) -> impl Iterator<Item = (PartitionId, Vec<NodeNumber>)> + 'a {
        let is_received = |partition| self.received.iter().any(|image| image.range.bounds().contains(partition));
        let wanted = self.pending.iter().filter(|(_, pending)| matches!(pending.stage, Stage::Wanted));
        wanted.filter(move |(partition, _)| !is_received(*partition)).map(|(partition, _)| {
            let sources = context.rebalancer.first_sources(context.topology.partition(*partition));
            (*partition, sources.filter(|node| context.parts.is_available(*node)).collect())
        })
    }

    fn start_transfer(&mut self, context: &CopyContext<'_>) {
        let CopyContext { parts, topology, .. } = *context;
        if parts.replica.data_loss().is_some() {
            let lost = Vec::from_iter(self.pending.keys().copied().filter(|it| parts.replica.has_lost(*it)));
            self.leave_to_syncs(lost);
        }
        let mut missing = self.missing(context).filter(|(_, sources)| !sources.is_empty());
        let Some((first, sources)) = missing.next() else { return };
        let source = sources[self.transfers % sources.len()];
        let following = missing.zip(first.0 + 1..);
        let following =
            following.take_while(|((partition, sources), next)| partition.0 == *next && sources.contains(&source));
        let partitions = (first.0..=first.0 + following.count() as u16).map(PartitionId);
        let range = MovingRange { first, epochs: partitions.map(|it| topology.partition(it).changed).collect() };
        if parts.replica.images().are_supported() {
            let is_local_dc = topology.in_same_dc(parts.me, source);
            self.transfer = Some((source, Transfer::new(range, parts.replica.next_random(), is_local_dc)));
            self.transfers += 1;
        } else if !parts.transport.is_level_rising() {
            self.leave_to_syncs(self.pending.keys().copied().collect());
        }
    }

    /// Returns how long the transfer will be idle.
    fn step_transfer(&mut self, context: &CopyContext<'_>, limiter: &mut BandwidthLimiter) -> Duration {
        let Some((source, mut transfer)) = self.transfer.take() else { return POLL_INTERVAL };
        match transfer.step(&context.parts.sync_context(source, context.topology, &self.waker, &self.stats)) {
            Ok(TransferProgress::Waiting) => {
                self.transfer = Some((source, transfer));
                return POLL_INTERVAL;
            }
            Ok(TransferProgress::Busy(bytes)) => {
                limiter.consume(bytes);
                self.transfer = Some((source, transfer));
            }
            Ok(TransferProgress::Done(image, bytes)) => {
                limiter.consume(bytes);
                self.failed_transfers = 0;
                if self.received.is_empty() {
                    self.first_received_at = context.now;
                }
                self.received.push(*image);
            }
            Ok(TransferProgress::Declined) => {
                let of_source = self.missing(context).filter(|(_, sources)| sources.contains(&source));
                self.leave_to_syncs(of_source.map(|(partition, _)| partition).collect());
            }
            Err(failure) => {
                let partition = transfer.range.first.0;
                let member = context.topology.member(source).map(|member| member.name.as_str());
                tracing::info!(%failure, member, partition, "cannot copy SSTables from a member now");
                self.failed_transfers += 1;
                self.back_off(self.failed_transfers, context.now);
            }
        }
        Duration::ZERO
    }

    /// It runs at normal priority, because the writers of its partitions wait.
    fn start_install(&mut self, context: &CopyContext<'_>) {
        let replica = Arc::clone(&context.parts.replica);
        let is_in_use = |image: &ReceivedImage| replica.images().is_in_use(&image.range);
        if self.received.iter().any(is_in_use) && context.now < self.first_received_at + MAX_INSTALL_DELAY {
            return;
        }
        let (in_use, mut images): (Vec<_>, Vec<_>) =
            std::mem::take(&mut self.received).into_iter().partition(is_in_use);
        self.leave_to_syncs(in_use.iter().flat_map(|image| image.range.partitions()).collect());
        if images.is_empty() {
            return;
        }
        images.sort_by_key(|image| image.range.first);
        let (sender, outcome) = oneshot::channel();
        let waker = Arc::clone(&self.waker);
        let job = move || {
            drop(sender.send(replica.images().install(images)));
            waker.wake();
        };
        // A job that cannot start closes the channel.
        _ = context.parts.pool.run_apart("install", Priority::Normal, Box::new(job));
        self.install = Some(outcome);
    }

    /// The first retry is immediate, because it goes to another source.
    fn back_off(&mut self, failures: u32, now: Duration) {
        AntiEntropyStats::add(&self.stats.failed, 1);
        if failures < MAX_FAILURES {
            self.retry_at = now + POLL_INTERVAL * (2_u32.pow(failures - 1) - 1);
            return;
        }
        tracing::warn!("cannot copy SSTables; the moving partitions are copied record by record, which is slower");
        (self.failed_transfers, self.failed_installs) = (0, 0);
        self.transfer = None;
        self.leave_to_syncs(self.pending.keys().copied().collect());
    }

    /// Gives up the images of those `partitions` that have none installed.
    fn leave_to_syncs(&mut self, partitions: Vec<PartitionId>) {
        self.received.retain(|image| !partitions.iter().any(|partition| image.range.bounds().contains(partition)));
        for partition in partitions {
            if let Some(pending) = self.pending.get_mut(&partition)
                && matches!(pending.stage, Stage::Wanted)
            {
                pending.stage = Stage::Settled(None);
            }
        }
    }

    fn begin_syncs(&mut self, context: &CopyContext<'_>) {
        let due = self.pending.iter().filter_map(|(partition, pending)| match pending.stage {
            Stage::Settled(image) if context.now >= pending.syncs_not_before => Some((*partition, image)),
            _ => None,
        });
        let due = Vec::from_iter(due);
        if let Err(failure) = context.parts.replica.images().begin_syncs(&due) {
            tracing::debug!(%failure, "cannot record the start of syncs now");
            return;
        }
        for (partition, image) in due {
            self.pending.entry(partition).and_modify(|pending| pending.stage = Stage::Syncing(image));
        }
    }
}
