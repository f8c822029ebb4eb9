//! Tracks the committed records of a log until their replicas have them.
//!
//! Invariant: every message to a replica whose lock counted for a record carries that record, and the log keeps it, until
//! that replica has acknowledged it or left the preference list. *Breaks if any majority is enough:* a and b were locked;
//! a GET gets the old value from c; a and c store the record; b is unlocked without it and confirms the old value.
//!
//! The other replicas get a record once if all goes well, and a hint otherwise.

use std::collections::BTreeSet;

use annulus_base::types::{NodeNumber, PartitionId};
use smallvec::SmallVec;

use crate::coordinator::locking::message::Blob;

/// An engine key and its record.
pub(super) type CommittedRecord = (Blob, Blob);
pub(super) type Nodes = SmallVec<[NodeNumber; 4]>;

/// Messages after which a replica without a lock gets a hint instead.
const MAX_SENDS: u8 = 16;

struct Recipient {
    node: NodeNumber,
    is_holder: bool,
    /// For a lock holder, the first message that carried the record. For another replica, the one in flight.
    message: Option<u64>,
    sends: u8,
}

struct Delivery {
    partition: PartitionId,
    record: CommittedRecord,
    recipients: SmallVec<[Recipient; 4]>,
}

/// The records that some replica has not acknowledged, in commit order.
#[derive(Default)]
pub(super) struct Deliveries(Vec<Delivery>);

impl Deliveries {
    /// Adds a record for the lock `holders` and the other `replicas` of its key.
    pub(super) fn add(
        &mut self,
        (partition, record): (PartitionId, CommittedRecord),
        holders: &[NodeNumber],
        replicas: impl Iterator<Item = NodeNumber>,
    ) {
        let nodes = holders.iter().copied().chain(replicas.filter(|node| !holders.contains(node)));
        let recipient = |node| Recipient { node, is_holder: holders.contains(&node), message: None, sends: 0 };
        self.0.push(Delivery { partition, record, recipients: nodes.map(recipient).collect() });
    }

    /// The records that the log has to keep.
    pub(super) fn unacknowledged(&self) -> impl Iterator<Item = (CommittedRecord, Nodes)> {
        self.0.iter().filter_map(|delivery| {
            let holders: Nodes = delivery.recipients.iter().filter(|it| it.is_holder).map(|it| it.node).collect();
            (!holders.is_empty()).then(|| (delivery.record.clone(), holders))
        })
    }

    /// The nodes that are due a record.
    pub(super) fn recipients(&self) -> BTreeSet<NodeNumber> {
        self.0.iter().flat_map(|delivery| &delivery.recipients).map(|recipient| recipient.node).collect()
    }

    /// The records for `message` to `node`.
    pub(super) fn take_for(&mut self, node: NodeNumber, message: u64) -> Vec<CommittedRecord> {
        let take = |delivery: &mut Delivery| {
            let recipient = delivery.recipients.iter_mut().find(|recipient| recipient.node == node)?;
            let is_due = recipient.is_holder || recipient.message.is_none();
            recipient.message.get_or_insert(message);
            recipient.sends = recipient.sends.saturating_add(is_due.into());
            is_due.then(|| delivery.record.clone())
        };
        self.0.iter_mut().filter_map(take).collect()
    }

    /// Records that `node` has stored the records of `message`.
    pub(super) fn on_stored(&mut self, node: NodeNumber, message: u64) {
        self.remove(|_, recipient| {
            let was_sent = |first| if recipient.is_holder { first <= message } else { first == message };
            recipient.node == node && recipient.message.is_some_and(was_sent)
        });
    }

    /// Records that `message` may not have reached `node`.
    pub(super) fn on_failed(&mut self, node: NodeNumber, message: u64) {
        for recipient in self.0.iter_mut().flat_map(|delivery| &mut delivery.recipients) {
            if recipient.node == node && !recipient.is_holder && recipient.message == Some(message) {
                recipient.message = None;
            }
        }
    }

    /// Forgets the recipients that are no longer replicas.
    pub(super) fn retain_replicas(&mut self, is_replica: impl Fn(PartitionId, NodeNumber) -> bool) {
        self.remove(|delivery, recipient| !is_replica(delivery.0, recipient.node));
    }

    /// Passes to `hint` the records for replicas without a lock that `is_away` or have failed too often.
    pub(super) fn give_up(
        &mut self,
        is_away: impl Fn(NodeNumber) -> bool,
        hint: impl Fn(NodeNumber, &CommittedRecord),
    ) {
        self.remove(|(_, record), recipient| {
            let has_failed = recipient.message.is_none() && recipient.sends >= MAX_SENDS;
            let gives_up = !recipient.is_holder && (has_failed || is_away(recipient.node));
            if gives_up {
                hint(recipient.node, record);
            }
            gives_up
        });
    }

    fn remove(&mut self, is_done: impl Fn((PartitionId, &CommittedRecord), &Recipient) -> bool) {
        self.0.retain_mut(|Delivery { partition, record, recipients }| {
            recipients.retain(|recipient| !is_done((*partition, record), recipient));
            !recipients.is_empty()
        });
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use annulus_base::types::{NodeNumber, PartitionId};

    use super::Deliveries;

    const NODES: [NodeNumber; 3] = [NodeNumber(1), NodeNumber(2), NodeNumber(3)];

    fn one_record() -> Deliveries {
        let mut deliveries = Deliveries::default();
        deliveries.add((PartitionId(0), (b"k"[..].into(), b"r"[..].into())), &NODES[..2], NODES.into_iter());
        deliveries
    }

    #[test]
    fn a_record_stays_until_every_lock_holder_has_it() {
        let ([a, b, c], mut deliveries) = (NODES, one_record());
        assert!(NODES.iter().all(|node| deliveries.take_for(*node, 5).len() == 1));
        deliveries.on_stored(a, 5);
        deliveries.on_stored(c, 5);
        deliveries.on_stored(b, 4);
        deliveries.give_up(|_| true, |_, _| panic!("a lock holder gets no hint"));
        assert_eq!(deliveries.unacknowledged().map(|(_, nodes)| nodes.to_vec()).collect::<Vec<_>>(), [[b]]);
        assert_eq!(deliveries.take_for(b, 6).len(), 1, "a later message may overtake the first");
        deliveries.on_stored(b, 6);
        assert!(deliveries.recipients().is_empty());
    }

    #[test]
    fn another_replica_gets_a_record_once_and_a_hint_if_it_is_away() {
        let (c, mut deliveries, hints) = (NODES[2], one_record(), Cell::new(0));
        assert_eq!([1, 2].map(|message| deliveries.take_for(c, message).len()), [1, 0]);
        deliveries.on_stored(c, 2);
        deliveries.on_failed(c, 1);
        assert_eq!(deliveries.take_for(c, 3).len(), 1);
        deliveries.give_up(|node| node == c, |_, _| hints.set(hints.get() + 1));
        assert_eq!((hints.get(), deliveries.recipients().len()), (1, 2));
        deliveries.retain_replicas(|_, node| node == c);
        assert_eq!(deliveries.unacknowledged().count(), 0);
    }
}
