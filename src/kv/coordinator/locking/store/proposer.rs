//! The executor's side of a log that the voters store: ballots, recovery and writes.
//!
//! Invariant: a term keeps the sets of acceptors with which it began, and its ballot has the epoch in which they were chosen.
//! A change of the voters therefore fails no write. It only calls for a new term.

use std::collections::BTreeMap;
use std::time::Duration;

use annulus_base::types::{Epoch, NodeNumber};
use annulus_model::causality::Ballot;
use annulus_model::ring::{Topology, TopologyChange};
use futures_util::future::try_join_all;
use tokio::time::{Instant, sleep_until};

use crate::coordinator::locking::store::message::{Entry, PartId, PieceInfo, StoreRequest, StoreResponse};
use crate::coordinator::locking::store::round::Call;
use crate::coordinator::locking::store::votes::{NodeList, Quorum, Votes};
use crate::coordinator::locking::store::{LogAccess, LogImage, PARALLEL_PARTS, PART_BYTES, WriteError};
use crate::planted::Bug;
use crate::replica::{Failure, Sequence};
use crate::wire::Blob;

/// How many ballots a recovery tries. A node that has just started learns the current one from refusals.
const BALLOT_ATTEMPTS: usize = 3;
/// A deposed executor leaves its successor at least this long.
const MIN_BACK_OFF: Duration = Duration::from_millis(20);
/// And the time of this many rounds, up to twice as many: enough to recover, lock and commit.
const BACK_OFF_ROUNDS: u32 = 4;

#[derive(Default)]
pub(super) struct Proposer {
    /// The greatest ballot used or seen.
    highest: Option<Ballot>,
    pub(super) term: Option<WrittenLog>,
    /// The epoch of the last ballot under which this node has written the log.
    pub(super) written_in: Epoch,
    back_off: Duration,
    not_before: Option<Instant>,
}

/// The last write of this node's term.
#[derive(Clone)]
pub(super) struct WrittenLog {
    pub(super) sets: [NodeList; 2],
    pub(super) entry: Entry,
    /// The number of that entry, or of a later draft.
    pub(super) last_number: u64,
    pub(super) pieces: BTreeMap<u64, Blob>,
    /// The acceptors that are not known to have it.
    pub(super) behind: NodeList,
    /// Whether it was already the last write at the previous maintenance.
    pub(super) is_idle: bool,
}

impl Proposer {
    pub(super) fn ballot(&self) -> Option<Ballot> {
        self.term.as_ref().map(|term| term.entry.sequence.ballot)
    }

    pub(super) fn observe(&mut self, ballot: Ballot, me: NodeNumber) {
        if Some(ballot) <= self.highest {
            return;
        }
        // The ballot of a restored acceptor belongs to no node.
        let has_rival = ballot.node() != me && ballot.node() != NodeNumber(0);
        if has_rival && self.highest.is_some_and(|highest| highest.node() == me) {
            self.not_before = Some(Instant::now() + self.back_off.max(MIN_BACK_OFF));
        }
        self.highest = Some(ballot);
        self.term = None;
    }

    pub(super) fn term(&self, ballot: Ballot) -> Result<&WrittenLog, Failure> {
        self.term.as_ref().filter(|term| term.entry.sequence.ballot == ballot).ok_or(Failure::Deposed)
    }
}

impl LogAccess<'_> {
    pub(super) async fn recover_from_voters(self) -> Result<(Ballot, LogImage), Failure> {
        let not_before = self.voter_log().proposer.lock().not_before.take();
        if let Some(not_before) = not_before.filter(|not_before| *not_before > Instant::now()) {
            sleep_until(not_before).await;
        }
        if self.cluster.view().topology.global_log().is_none() {
            self.cluster.members().propose(TopologyChange::LogCreated).await?;
        }
        let (ballot, quorum, votes) = self.prepare().await?;
        let sequence = Sequence { ballot, number: 0 };
        let entry = match votes.latest {
            Some(found) => Entry { sequence, ..found },
            None => Entry { sequence, pieces: BTreeMap::new(), head: Blob::from(&b""[..]) },
        };
        let image = LogImage { head: entry.head.0.to_vec(), pieces: self.fetch_pieces(&entry, &votes.granted).await? };
        self.replicate(quorum, entry, Vec::new(), &image.pieces).await?;
        self.voter_log().proposer.lock().term(ballot)?;
        Ok((ballot, image))
    }

    async fn prepare(self) -> Result<(Ballot, Quorum, Votes), Failure> {
        for _ in 0..BALLOT_ATTEMPTS {
            let (ballot, quorum) = self.next_ballot()?;
            let begun = Instant::now();
            let votes = self.gather(&quorum, StoreRequest::Prepare(ballot), &BTreeMap::new()).await;
            let rounds = BACK_OFF_ROUNDS + self.txns.replica.next_random() as u32 % (BACK_OFF_ROUNDS + 1);
            self.voter_log().proposer.lock().back_off =
                (begun.elapsed() * rounds).min(self.cluster.options().timeout / 4);
            if !matches!(votes, Err(Failure::Deposed)) {
                return Ok((ballot, quorum, votes?));
            }
        }
        Err(Failure::Deposed)
    }

    fn next_ballot(self) -> Result<(Ballot, Quorum), Failure> {
        let view = self.cluster.view();
        let placement = view.topology.global_log().ok_or(Failure::Moved)?;
        let sets = [NodeList::from(&placement.acceptors[..]), NodeList::from(view.topology.voters())];
        let quorum = self.quorum_of(sets, &view.topology)?;
        let me = self.cluster.me();
        let mut proposer = self.voter_log().proposer.lock();
        let ballot = Ballot::after(proposer.highest, placement.changed, me).ok_or(Failure::Moved)?;
        proposer.observe(ballot, me);
        Ok((ballot, quorum))
    }

    fn quorum_of(self, sets: [NodeList; 2], topology: &Topology) -> Result<Quorum, Failure> {
        let remote = NodeList::from(&topology.remote_log_copies()[..]);
        self.if_reachable(Quorum::new(sets, remote, |node| topology.member(node).is_some()))
    }

    pub(super) fn term_quorum(self, ballot: Ballot) -> Result<Quorum, Failure> {
        let sets = self.voter_log().proposer.lock().term(ballot)?.sets.clone();
        self.check_acceptors(&sets)?;
        self.quorum_of(sets, &self.cluster.view().topology)
    }

    /// Fails if the log has left `sets`. Former acceptors are not repaired after a loss of data, so they may have forgotten that
    /// their terms are over.
    pub(super) fn check_acceptors(self, sets: &[NodeList; 2]) -> Result<(), Failure> {
        let view = self.cluster.view();
        let placement = view.topology.global_log().ok_or(Failure::Moved)?;
        if sets.iter().any(|set| set[..] == placement.acceptors[..]) { Ok(()) } else { Err(Failure::Deposed) }
    }

    async fn fetch_pieces(self, entry: &Entry, sources: &[NodeNumber]) -> Result<BTreeMap<u64, Blob>, Failure> {
        let mut sources = NodeList::from(sources);
        sources.insert(0, self.cluster.me());
        let mut pieces = BTreeMap::new();
        for (piece, info) in &entry.pieces {
            let ids: Vec<_> = info.part_ids(*piece).collect();
            let mut parts = Vec::new();
            for some in ids.chunks(PARALLEL_PARTS) {
                let fetched = try_join_all(some.iter().map(|id| self.fetch_part(*id, &sources)));
                parts.extend(fetched.await?);
            }
            pieces.insert(*piece, self.join_parts(parts).await?);
        }
        Ok(pieces)
    }

    async fn fetch_part(self, id: PartId, sources: &[NodeNumber]) -> Result<Blob, Failure> {
        let call = Call::new(self.log, StoreRequest::GetPart(id));
        for &node in sources {
            if self.cluster.is_responsive(node)
                && let Some(StoreResponse::Part(bytes)) = self.ask(node, &call).await
            {
                return Ok(bytes);
            }
        }
        Err(Failure::TimedOut("a part of the transaction log could not be read in time".into()))
    }

    pub(super) async fn write_to_voters(self, ballot: Ballot, image: &LogImage) -> Result<(), WriteError> {
        let quorum = self.term_quorum(ballot).map_err(WriteError::not_written)?;
        let term = self.voter_log().proposer.lock().term(ballot).map(|term| (term.entry.clone(), term.last_number));
        let (last, last_number) = term.map_err(WriteError::not_written)?;
        let sequence = Sequence { ballot, number: last_number + 1 };
        let mut entry = Entry { sequence, pieces: BTreeMap::new(), head: Blob::from(&image.head[..]) };
        // Small new pieces travel with the entry, which saves two round trips.
        let mut attached = Vec::new();
        let mut room = PART_BYTES;
        for (piece, bytes) in &image.pieces {
            let known = last.pieces.get(piece).copied();
            let info = known.unwrap_or(PieceInfo { ballot, parts: bytes.0.len().div_ceil(PART_BYTES) as u16 });
            if known.is_none() && bytes.0.len() <= room {
                room -= bytes.0.len();
                attached.extend(info.part_ids(*piece).map(|id| (id, bytes.clone())));
            }
            entry.pieces.insert(*piece, info);
        }
        if Bug::LogNotReplicated.is_planted() {
            return Ok(());
        }
        self.replicate(quorum, entry, attached, &image.pieces).await.map_err(WriteError::undecided)
    }

    async fn replicate(
        self,
        quorum: Quorum,
        entry: Entry,
        attached: Vec<(PartId, Blob)>,
        pieces: &BTreeMap<u64, Blob>,
    ) -> Result<(), Failure> {
        let votes = self.gather(&quorum, StoreRequest::Accept(entry.clone(), attached), pieces).await?;
        let Quorum { sets, nodes: mut behind, .. } = quorum;
        behind.retain(|node| !votes.granted.contains(node));
        self.record_write(sets, entry, pieces, behind);
        Ok(())
    }

    /// Records that a majority stores `entry`.
    pub(super) fn record_write(
        self,
        sets: [NodeList; 2],
        entry: Entry,
        pieces: &BTreeMap<u64, Blob>,
        behind: NodeList,
    ) {
        let Sequence { ballot, number: last_number } = entry.sequence;
        let mut proposer = self.voter_log().proposer.lock();
        proposer.written_in = ballot.epoch();
        if proposer.highest == Some(ballot) {
            proposer.term =
                Some(WrittenLog { sets, entry, last_number, pieces: pieces.clone(), behind, is_idle: false });
        }
    }
}
