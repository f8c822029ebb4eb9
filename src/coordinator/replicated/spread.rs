//! The second round: records that were written here go to all other members, until each is held by as many as its level says.
//!
//! When that is so the client is answered, and what is still on its way is followed up in the background: a member that has
//! not acknowledged when the time is over gets a hint, whatever the client was told. Where too few are left because connections
//! broke, they are sent it again for a moment: most are back at once. If whoever waits is cut off before, such
//! as when the connection ends that a forwarded command came by, all that have not acknowledged get one at once.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use rustc_hash::FxHashMap;
use smallvec::SmallVec;
use tokio::time::Instant;

use crate::causality::{RecordView, Source, Time, has_kinds};
use crate::coordinator::cluster::{Cluster, ClusterStats, View};
use crate::coordinator::receipt::{Answered, Receipt};
use crate::coordinator::replicated::flight::{Arrived, Errand, Errands, Flight, Heard, Sent, What, next_of};
use crate::coordinator::replicated::relay::{Relays, keep_one_of_each_site};
use crate::coordinator::replicated::round::is_deposed;
use crate::coordinator::replicated::witness::Witness;
use crate::coordinator::replicated::{EPOCH_PAUSE, REFUSED_PAUSE};
use crate::peer::Terms;
use crate::quorum::{Level, Requirement, Standing, WriteQuorum};
use crate::replica::{Failure, Next, behind, without_elements};
use crate::types::{Database, Epoch, NodeNumber, slot_of};
use crate::wire::{self, WriteAnswer, WriteItem};

/// A record on its way to the other members.
pub(super) struct Write {
    /// The operations that made it: the last one's record says all that those of the others say.
    pub(super) indexes: SmallVec<[usize; 1]>,
    pub(super) database: Database,
    pub(super) key: Range<usize>,
    pub(super) record: Range<usize>,
    pub(super) fence: Time,
    pub(super) origin: wire::Origin,
    pub(super) level: Level,
    pub(super) quorum: WriteQuorum,
    /// Members that went by another topology: they are sent it again.
    pub(super) apart: SmallVec<[NodeNumber; 4]>,
    /// Members that it could not be sent to, or whose connection has ended before they answered.
    pub(super) lost: SmallVec<[NodeNumber; 4]>,
    /// Whether some of it was made when a majority had been asked.
    pub(super) is_informed: bool,
    /// Whether a flush has taken it that this node had not heard of when it wrote.
    pub(super) is_flushed: bool,
    /// Whether a member refuses it because it was computed by a ballot that is over there.
    pub(super) is_deposed: bool,
}

impl Write {
    /// Whether it waits for members that went by another topology.
    fn is_apart(&self) -> bool {
        !self.apart.is_empty() && self.quorum.standing() == Standing::Pending
    }

    pub(super) fn is_pending(&self) -> bool {
        !self.is_flushed && self.quorum.standing() == Standing::Pending
    }

    /// Has it sent again to those whose connections have ended, if too few others are left; whether it has to be.
    fn insist(&mut self) -> bool {
        if self.lost.is_empty() || self.is_flushed || self.quorum.standing() != Standing::OutOfReach {
            return false;
        }
        self.quorum.forgive(&self.lost);
        self.apart.extend(self.lost.drain(..));
        true
    }
}

/// How long after a write has begun it is sent again to those that could not be reached.
const INSISTENCE: Duration = Duration::from_millis(500);

/// Records that later ones took the place of may take so many bytes, or half of all.
const STALE_BYTES: usize = 64 << 10;

/// What an operation has written here.
pub(super) struct Written<'a> {
    /// The operation.
    pub(super) index: usize,
    /// Operations on the same key have the same.
    pub(super) cell: usize,
    pub(super) database: Database,
    pub(super) key: &'a [u8],
    /// Where its record begins among the records.
    pub(super) before: usize,
    pub(super) level: Level,
    pub(super) fence: Time,
    /// How the record is sent.
    pub(super) origin: wire::Origin,
    /// Whether a majority had been asked.
    pub(super) is_informed: bool,
}

/// What became of the writes of a segment that are not done: the operations that made them.
pub(super) struct Undone {
    pub(super) failed: Vec<(usize, Failure)>,
    /// Taken by a flush that this node had not heard of.
    pub(super) flushed: Vec<usize>,
    /// Computed by a ballot that is over.
    pub(super) deposed: Vec<Deposed>,
}

/// What was written by a ballot that was over before a majority had it.
pub(super) struct Deposed {
    /// The operations that made it.
    pub(super) indexes: SmallVec<[usize; 1]>,
    pub(super) key: (Database, Vec<u8>),
    pub(super) source: Source,
    /// That at which it was written.
    pub(super) level: Level,
}

/// Writes with the bytes of their keys and records, which outlive the batch.
#[derive(Default)]
pub(super) struct Writes {
    pub(super) all: Vec<Write>,
    pub(super) bytes: Vec<u8>,
    /// Who writes a receipt of them, if one is wanted.
    pub(super) witness: Option<Box<Witness>>,
    /// Members that take some of them for others.
    pub(super) relays: Relays,
}

impl Writes {
    /// One errand for each write and other member that `wants` it.
    pub(super) fn errands(&self, me: NodeNumber, wants: impl Fn(&Write, NodeNumber) -> bool) -> Errands {
        let mut errands = Errands::new();
        for (job, write) in self.all.iter().enumerate() {
            let nodes = write.quorum.members().iter().copied().filter(|node| *node != me && wants(write, *node));
            errands.extend(nodes.map(|node| Errand { node, job, what: What::Write }));
        }
        errands
    }

    /// Appends the record of an errand to a message.
    pub(super) fn put(&self, errand: Errand, message: &mut wire::Batch) {
        let write = &self.all[errand.job];
        message.push(&WriteItem {
            origin: if errand.what == What::Relay { wire::Origin::Relay } else { write.origin },
            database: write.database,
            fence: write.fence,
            key: part(&self.bytes, &write.key),
            record: part(&self.bytes, &write.record),
        });
    }

    /// Counts what a member says that was asked in `epoch`.
    fn receive(&mut self, arrived: &Arrived, cluster: &Cluster, epoch: Epoch) {
        let (node, jobs) = (arrived.node, arrived.errands.iter().map(|errand| errand.job));
        match arrived.heard(epoch) {
            Heard::Stored(items) => {
                for (job, item) in jobs.zip(items) {
                    self.hear_relay((job, node), item == WriteAnswer::Merged);
                    self.all[job].is_deposed |= is_deposed(&item);
                    let quorum = &mut self.all[job].quorum;
                    match item {
                        WriteAnswer::Merged => quorum.acknowledged(node, epoch),
                        WriteAnswer::Ignored | WriteAnswer::Refused(_) => quorum.failed(node),
                    };
                    if let Some(witness) = &self.witness {
                        let is_stored = item == WriteAnswer::Merged;
                        witness.note(job, node, if is_stored { Answered::Stored } else { Answered::Error });
                    }
                }
            }
            Heard::Apart(newer) => {
                cluster.members().meets_topology(node, newer);
                for job in jobs {
                    self.hear_relay((job, node), false);
                    self.all[job].apart.push(node);
                }
            }
            Heard::Stale => {}
            Heard::Holds(..) | Heard::Nothing => jobs.for_each(|job| {
                self.hear_relay((job, node), false);
                self.all[job].quorum.failed(node);
                if arrived.frame.is_none() {
                    self.all[job].lost.push(node);
                }
            }),
        }
    }

    /// Keeps the records for the members that have not acknowledged them.
    fn leave_hints(&mut self, cluster: &Cluster) {
        let Writes { all, bytes, witness, .. } = self;
        for (job, write) in all.iter_mut().enumerate().filter(|(_, write)| !write.is_flushed) {
            let mut missing = write.quorum.hint();
            if let Some(witness) = witness {
                missing.iter().for_each(|node| witness.note(job, *node, Answered::Hint));
            }
            if missing.len() > 1 && cluster.relays() {
                keep_one_of_each_site(&cluster.view().seating, &mut missing);
            }
            let record = part(bytes, &write.record);
            let short = if missing.is_empty() || !has_kinds(record) { None } else { without_elements(record) };
            for node in missing {
                ClusterStats::add(&cluster.stats().hinted, 1);
                let record = short.as_deref().unwrap_or(record);
                cluster.hints().keep(node, write.database, part(bytes, &write.key), record);
            }
        }
    }
}

/// Some of the bytes of writes.
pub(super) fn part<'a>(bytes: &'a [u8], range: &Range<usize>) -> &'a [u8] {
    bytes.get(range.clone()).expect("writes lie inside their bytes")
}

/// Whether `next` may be replicated in place of `last`, an earlier record of the same key.
///
/// Replicas check the ballots of live versions only, and a refused result is identified by its base and ballot when it is reproposed.
/// So only a result with the same base and ballot may replace that of a read-modify-write. *Breaks otherwise:* a deposed leader runs
/// two RPOPs, with a DEL between them. The second is reproposed and accepted, and the first is acknowledged with it, although the new
/// leader has given that element to another client.
fn keeps_ballot_check(last: &[u8], next: &[u8]) -> bool {
    source_of(last).is_none_or(|source| source_of(next) == Some(source))
}

/// The base and ballot of a record's greatest version; `None` for a plain write.
fn source_of(record: &[u8]) -> Option<Source> {
    RecordView::decode(record).ok()?.greatest()?.source
}

/// The writes of one segment.
pub(super) struct Spread<'a> {
    cluster: &'a Cluster,
    terms: Terms,
    writes: Writes,
    /// How many of their bytes no write needs any more.
    stale_bytes: usize,
    /// The cell of the last write. Mostly it is the only one, and then no map is made.
    newest: Option<usize>,
    /// The last write to each other cell.
    cells: FxHashMap<usize, usize>,
}

impl<'a> Spread<'a> {
    pub(super) fn new(cluster: &'a Cluster, terms: Terms) -> Self {
        Spread { cluster, terms, writes: Writes::default(), stale_bytes: 0, newest: None, cells: FxHashMap::default() }
    }

    /// Whether nothing was written.
    pub(super) fn is_empty(&self) -> bool {
        self.writes.all.is_empty()
    }

    /// The topology that it goes by.
    pub(super) fn epoch(&self) -> Epoch {
        self.terms.epoch
    }

    /// Where records are appended before they are added.
    pub(super) fn records(&mut self) -> &mut Vec<u8> {
        &mut self.writes.bytes
    }

    /// Adds the last of the records.
    pub(super) fn add(&mut self, written: &Written<'_>, requirement: impl FnOnce() -> Arc<Requirement>) {
        let Written { index, cell, database, key, before, level, fence, origin, is_informed } = *written;
        let Writes { all, bytes, .. } = &mut self.writes;
        let mut record = before..bytes.len();
        let last = self.newest.filter(|newest| *newest == cell).map(|_| all.len() - 1);
        let last = last.or_else(|| self.cells.get(&cell).copied());
        let last = last.and_then(|last| all.get_mut(last)).filter(|write| write.level == level);
        let last = last.filter(|write| keeps_ballot_check(part(bytes, &write.record), part(bytes, &record)));
        let next = match &last {
            Some(write) if has_kinds(part(bytes, &record)) => behind(part(bytes, &write.record), part(bytes, &record)),
            _ => Next::Alone,
        };
        if let Some(write) = last.filter(|_| next != Next::Behind) {
            write.indexes.push(index);
            if let Next::Joined(both) = next {
                self.stale_bytes += record.len();
                record = bytes.len()..bytes.len() + both.len();
                bytes.extend_from_slice(&both);
            }
            self.stale_bytes += write.record.len();
            write.record = record;
            (write.fence, write.origin) = (fence, origin);
            write.is_informed |= is_informed;
            return self.drop_stale();
        }
        if let Some(before) = self.newest.replace(cell) {
            self.cells.insert(before, all.len() - 1);
        }
        let place = record.end..record.end + key.len();
        bytes.extend_from_slice(key);
        let mut quorum = WriteQuorum::new(requirement(), self.terms.epoch);
        // Held here durably before anybody is told: the batch waits for its position.
        quorum.acknowledged(self.cluster.me(), self.terms.epoch);
        all.push(Write {
            indexes: SmallVec::from_slice(&[index]),
            database,
            key: place,
            record,
            fence,
            origin,
            level,
            quorum,
            apart: SmallVec::new(),
            lost: SmallVec::new(),
            is_informed,
            is_flushed: false,
            is_deposed: false,
        });
    }

    /// Tells `receipt` of what operation `index` has written, and of what becomes of it.
    #[cold]
    pub(super) fn tell(&mut self, receipt: &Arc<Receipt>, index: usize) {
        let Writes { all, bytes, witness, .. } = &mut self.writes;
        let Some(job) = all.iter().rposition(|write| write.indexes.contains(&index)) else { return };
        let write = &all[job];
        let place = receipt.place((write.database, part(bytes, &write.key)));
        let record = part(bytes, &write.record);
        let witness = witness.get_or_insert_with(|| Witness::new(receipt));
        witness.writes(job, place, (record, write.quorum.members()));
    }

    /// Keeps what writes need alone, once the rest is most of it: so each byte is moved about once.
    fn drop_stale(&mut self) {
        let Writes { all, bytes, .. } = &mut self.writes;
        if self.stale_bytes <= STALE_BYTES.max(bytes.len() / 2) {
            return;
        }
        let mut kept = Vec::with_capacity(bytes.len() - self.stale_bytes);
        for write in all {
            for range in [&mut write.key, &mut write.record] {
                let start = kept.len();
                kept.extend_from_slice(part(bytes, range));
                *range = start..kept.len();
            }
        }
        (*bytes, self.stale_bytes) = (kept, 0);
    }

    /// Sends all of them and waits until every one is decided: those that are not done.
    pub(super) async fn finish(mut self) -> Undone {
        let mut flight = Flight::new(self.cluster, self.terms);
        // When those are sent it again that went by another topology, whoever else is still silent; and those for whom another one was to
        // take it that does not answer.
        let mut again = None;
        if self.cluster.relays() {
            again = self.send_by_relays(&mut flight);
        } else {
            self.send(&mut flight, |_, _| true);
        }
        while self.writes.all.iter().any(Write::is_pending) {
            match flight.arrive(again).await {
                Some(arrived) => {
                    self.writes.receive(&arrived, self.cluster, self.terms.epoch);
                    let insists = self.insist();
                    if self.writes.all.iter().any(Write::is_apart) {
                        let soon = Instant::now() + if insists { REFUSED_PAUSE } else { EPOCH_PAUSE };
                        again = Some(again.map_or(soon, |again| soon.min(again)));
                    } else if self.writes.relays.is_empty() {
                        again = None;
                    } else if flight.sent().is_empty() {
                        again = Some(Instant::now());
                    }
                }
                None if again.is_some() && Instant::now() < self.terms.deadline => {
                    again = None;
                    self.writes.pass_over_relays();
                    self.send_again(&mut flight);
                }
                None => break,
            }
        }
        let flushed = self.writes.all.iter().filter(|write| write.is_flushed).flat_map(|write| &write.indexes);
        let undone = Undone { flushed: flushed.copied().collect(), deposed: self.deposed(), failed: self.failures() };
        self.follow_up(flight.leave());
        undone
    }

    /// Has records sent again of which too few members can hear; whether there are any.
    fn insist(&mut self) -> bool {
        if self.writes.all.iter().all(|write| write.lost.is_empty()) {
            return false;
        }
        let is_over = Instant::now() >= self.terms.deadline.min(self.terms.now + INSISTENCE);
        !is_over && self.writes.all.iter_mut().map(Write::insist).fold(false, |one, other| one | other)
    }

    /// Sends the records to the members near by, and to one of each data centre far away; until when those are waited for that take
    /// them for others.
    #[cold]
    fn send_by_relays(&mut self, flight: &mut Flight<'_>) -> Option<Instant> {
        let errands = self.writes.relayed_errands(self.cluster);
        flight.send(errands, |errand, message| self.writes.put(errand, message));
        let relays = &self.writes.relays;
        (!relays.is_empty()).then(|| Instant::now() + relays.patience(self.cluster))
    }

    /// Sends each other member the records that it `wants`.
    fn send(&self, flight: &mut Flight<'_>, wants: impl Fn(&Write, NodeNumber) -> bool) {
        let errands = self.writes.errands(self.cluster.me(), wants);
        flight.send(errands, |errand, message| self.writes.put(errand, message));
    }

    /// Sends the same records again to members that went by another topology: if it is the newer one, under that, to all of
    /// its members, with counts that start again; acknowledgements of different epochs are never added.
    fn send_again(&mut self, flight: &mut Flight<'_>) {
        let view = self.cluster.view();
        let epoch = view.topology.epoch();
        if epoch > self.terms.epoch {
            self.terms.epoch = epoch;
            flight.terms.epoch = epoch;
            self.begin_again(&view);
        }
        self.send(flight, |write, node| write.apart.contains(&node));
        self.writes.all.iter_mut().for_each(|write| write.apart.clear());
    }

    /// Counts anew under a newer topology, whose members all have to be sent what is not done.
    ///
    /// What it has flushed meanwhile is acknowledged if a majority was asked first, under the old topology: then the flush was
    /// not done yet, and came after it. Written anew it would show again behind the flush, though others had read it before.
    /// Whoever asked nobody may have begun when the flush was done: then it has to be written anew, and is not sent.
    fn begin_again(&mut self, view: &View) {
        let epoch = view.topology.epoch();
        let Writes { all, bytes, .. } = &mut self.writes;
        for write in all.iter_mut().filter(|write| write.quorum.standing() != Standing::Met) {
            let arc = view.topology.layout().arc_of(slot_of(write.database, part(bytes, &write.key)));
            let requirement = view.requirement(write.level, arc);
            write.apart = SmallVec::from_slice(requirement.nodes());
            write.quorum.restart(requirement, epoch);
            write.quorum.acknowledged(self.cluster.me(), epoch);
            let flushed = Time(view.topology.flushed_to(write.database));
            let record = RecordView::decode(part(bytes, &write.record));
            write.is_flushed = !write.is_informed && record.is_ok_and(|record| record.newest_time() <= flushed);
            if write.is_flushed {
                write.apart.clear();
            }
        }
    }

    /// Takes those out that a greater ballot has kept from a majority.
    fn deposed(&mut self) -> Vec<Deposed> {
        let Writes { all, bytes, .. } = &mut self.writes;
        let is_deposed = |write: &&mut Write| write.is_deposed && write.quorum.standing() != Standing::Met;
        let deposed = all.iter_mut().filter(is_deposed).filter_map(|write| {
            let source = source_of(part(bytes, &write.record))?;
            let (indexes, key) = (std::mem::take(&mut write.indexes), part(bytes, &write.key).to_vec());
            Some(Deposed { indexes, key: (write.database, key), source, level: write.level })
        });
        deposed.collect()
    }

    fn failures(&self) -> Vec<(usize, Failure)> {
        if self.writes.all.iter().all(|write| write.quorum.standing() == Standing::Met) {
            return Vec::new();
        }
        let waited = self.terms.now.elapsed().as_millis() as u64;
        let view = self.cluster.view();
        let is_undecided = |write: &&Write| !write.is_flushed && write.quorum.standing() != Standing::Met;
        let failed = self.writes.all.iter().filter(is_undecided).flat_map(|write| {
            let failure = Failure::TimedOut(write.quorum.timeout(waited).told(&view.seating).into());
            write.indexes.iter().map(move |index| (*index, failure.clone()))
        });
        let failed: Vec<_> = failed.collect();
        ClusterStats::add(&self.cluster.stats().timeouts, failed.len() as u64);
        failed
    }

    /// Waits in the background for what is still on its way, then leaves hints.
    fn follow_up(mut self, sent: Vec<Sent>) {
        let mut writes = std::mem::take(&mut self.writes);
        if writes.all.iter().all(|write| write.quorum.silent().next().is_none()) {
            return writes.leave_hints(self.cluster);
        }
        self.cluster.follow(LateWrites { writes, sent, epoch: self.terms.epoch });
    }
}

/// What is written here has to reach the others, whoever is cut off.
impl Drop for Spread<'_> {
    fn drop(&mut self) {
        self.writes.leave_hints(self.cluster);
    }
}

/// Writes whose client has been answered.
pub(super) struct LateWrites {
    pub(super) writes: Writes,
    pub(super) sent: Vec<Sent>,
    pub(super) epoch: Epoch,
}

impl Cluster {
    /// Follows writes up until all members have acknowledged them or their time is over.
    pub(super) fn follow(&self, late: LateWrites) {
        let Some(cluster) = self.itself() else { return };
        self.late().spawn(async move {
            let LateWrites { mut writes, mut sent, epoch } = late;
            while !sent.is_empty() {
                let arrived = next_of(&mut sent).await;
                writes.receive(&arrived, &cluster, epoch);
            }
            writes.leave_hints(&cluster);
        });
    }
}
