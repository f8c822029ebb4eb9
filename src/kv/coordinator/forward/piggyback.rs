//! Piggybacked reads: a node that forwards an update attaches its own read of the key, which the leader would otherwise
//! request next.
//!
//! The leader then asks one member fewer; with three replicas it asks none.
//!
//! ```text
//! without   command ->  read ->  answer <-  records ->  merged <-  reply <-
//! with      command and answer ->           records ->  merged <-  reply <-
//! ```
//!
//! Invariant: the answer is the one that [`crate::coordinator::MemberService`] would give at this moment, after the
//! client's request arrived. Its data is durable, and it is valid only for the ballot that was promised before the
//! record was read. *Breaks otherwise:* a write under an older ballot arrives between the read and the promise and is
//! acknowledged, and the leader does not see it.

use annulus_base::types::{Database, NodeNumber};
use annulus_model::causality::{Ballot, Time};

use crate::coordinator::batch::PiggybackedRead;
use crate::coordinator::replicated::decode_digest;
use crate::coordinator::{Batch, CommitQueue, Coordinator};
use crate::replica::{ReadResult, Replica};
use crate::wire::{self, DigestEncoder, EncodeItem as _, ReadExtent};

impl Coordinator {
    /// Whether this node may piggyback reads.
    #[must_use]
    pub fn can_piggyback(&self) -> bool {
        self.cluster().is_some_and(|cluster| cluster.counts_in_quorum() && !cluster.has_bad_disk(cluster.me()))
    }

    /// Appends the digest of the local record of `key` and returns the promised ballot. Returns `None` if this node is
    /// not a replica of the key or would have to wait for the disk or for a lock.
    #[must_use]
    pub fn write_piggyback(
        &self,
        database: Database,
        key: &[u8],
        commit: &CommitQueue,
        bytes: &mut Vec<u8>,
    ) -> Option<Ballot> {
        let cluster = self.cluster()?;
        let replica = self.replica();
        let partition = replica.partition_of(database, key);
        if !cluster.view().placement(partition).includes(cluster.me()) {
            return None;
        }
        let before = bytes.len();
        let promised = replica.leadership().promised(partition)?;
        let floor = replica.gc().floor(partition);
        let answer = &mut *bytes;
        let cell = Replica::cell(database, key);
        let is_unlocked = || self.roles().txns.blockers(&cell).is_none();
        is_unlocked().then_some(())?;
        let shown = replica.read_record(&cell, &[], &mut |record| {
            DigestEncoder { record: *record, floor, extent: ReadExtent::RecordDigest }.put(answer);
        });
        let counts = is_unlocked() && !replica.has_flushed_after(self.epoch());
        match shown {
            Ok(ReadResult::Done(position)) if commit.is_durable(position) && counts => Some(promised),
            _ => {
                bytes.truncate(before);
                None
            }
        }
    }
}

impl Batch {
    /// Stores the read that member `from` piggybacked on the command whose only operation is at `index`. `time` is that
    /// member's clock.
    pub fn accept_piggyback(&mut self, index: usize, from: NodeNumber, time: Time, piggyback: &wire::Piggyback<'_>) {
        let digest = piggyback.digest().and_then(|digest| decode_digest(&digest, time));
        self.piggybacks
            .extend(digest.map(|digest| (index, PiggybackedRead { node: from, ballot: piggyback.ballot, digest })));
    }
}
