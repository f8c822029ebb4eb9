//! Tracks the committed records of a log until their replicas have them.
//!
//! Invariant: every message to a replica whose lock counted for a record carries that record, and the log keeps it, until
//! that replica has acknowledged it or left the preference list. *Breaks if any majority is enough:* a and b were locked;
//! a GET gets the old value from c; a and c store the record; b is unlocked without it and confirms the old value.
//!
//! The other replicas get a record once if all goes well, and a hint otherwise.

use std::collections::BTreeSet;

use annulus_base::types::NodeNumber;
use smallvec::SmallVec;

use crate::coordinator::locking::log::Section;
use crate::coordinator::locking::message::Blob;

pub(super) type Nodes = SmallVec<[NodeNumber; 4]>;

/// Messages after which a replica without a lock gets a hint instead.
const MAX_SENDS: u8 = 16;

/// A committed record with its engine key, and the replicas whose locks counted for it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct LoggedRecord {
    pub(super) cell: Blob,
    pub(super) record: Blob,
    pub(super) holders: Nodes,
}

impl LoggedRecord {
    pub(super) fn bytes(&self) -> usize {
        self.cell.0.len() + self.record.0.len()
    }

    /// This record with only those lock holders that are among `nodes`, if there are any.
    pub(super) fn held_by(&self, nodes: &[NodeNumber]) -> Option<LoggedRecord> {
        let holders: Nodes = self.holders.iter().copied().filter(|node| nodes.contains(node)).collect();
        (!holders.is_empty()).then(|| LoggedRecord { holders, ..self.clone() })
    }
}

/// A node with the records of one batch for which its lock counted, or with its other ones.
struct Recipient {
    node: NodeNumber,
    is_holder: bool,
    /// Indexes into [`Delivery::records`].
    records: Vec<usize>,
    /// For a lock holder, the first message that carried the records. For another replica, the one in flight.
    message: Option<u64>,
    sends: u8,
}

/// The records of one batch.
pub(super) struct Delivery {
    /// The records as the log stores them.
    pub(super) section: Section,
    records: Vec<LoggedRecord>,
    recipients: Vec<Recipient>,
}

impl Delivery {
    /// Addresses each record to its lock holders and to the other `replicas` of its engine key.
    pub(super) fn new(section: Section, records: Vec<LoggedRecord>, replicas: impl Fn(&[u8]) -> Nodes) -> Delivery {
        let mut recipients: Vec<Recipient> = Vec::new();
        for (index, LoggedRecord { cell, holders, .. }) in records.iter().enumerate() {
            let others = replicas(&cell.0).into_iter().filter(|node| !holders.contains(node));
            for node in holders.iter().copied().chain(others) {
                let is_holder = holders.contains(&node);
                match recipients.iter_mut().find(|it| it.node == node && it.is_holder == is_holder) {
                    Some(recipient) => recipient.records.push(index),
                    None => {
                        recipients.push(Recipient { node, is_holder, records: vec![index], message: None, sends: 0 })
                    }
                }
            }
        }
        Delivery { section, records, recipients }
    }

    /// The lock holders that have not acknowledged their records.
    pub(super) fn holders(&self) -> impl Iterator<Item = NodeNumber> {
        self.recipients.iter().filter(|recipient| recipient.is_holder).map(|recipient| recipient.node)
    }

    /// The records that the log has to keep.
    pub(super) fn unacknowledged(&self) -> impl Iterator<Item = LoggedRecord> {
        let holders: Nodes = self.holders().collect();
        self.records.iter().filter_map(move |record| record.held_by(&holders))
    }
}

/// The batches that some replica has not acknowledged, in commit order.
#[derive(Default)]
pub(super) struct Deliveries {
    batches: Vec<Delivery>,
    /// Whether lock holders were removed since the log was written.
    pub(super) has_shrunk: bool,
}

impl Deliveries {
    pub(super) fn push(&mut self, batch: Delivery) {
        self.batches.extend(Some(batch).filter(|batch| !batch.recipients.is_empty()));
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &Delivery> {
        self.batches.iter()
    }

    pub(super) fn iter_mut(&mut self) -> impl Iterator<Item = &mut Delivery> {
        self.batches.iter_mut()
    }

    /// The nodes that are due a record.
    pub(super) fn recipients(&self) -> BTreeSet<NodeNumber> {
        self.iter().flat_map(|batch| &batch.recipients).map(|recipient| recipient.node).collect()
    }

    /// The size of the batches that every message to `node` has to carry records of.
    pub(super) fn held_bytes(&self, node: NodeNumber) -> usize {
        let held = self.iter().filter(|batch| batch.holders().any(|holder| holder == node));
        held.map(|batch| batch.section.bytes().len()).sum()
    }

    /// The engine keys and records for `message` to `node`.
    pub(super) fn take_for(&mut self, node: NodeNumber, message: u64) -> Vec<(Blob, Blob)> {
        let mut due = Vec::new();
        for Delivery { records, recipients, .. } in &mut self.batches {
            let mut indexes = Vec::new();
            for recipient in
                recipients.iter_mut().filter(|it| it.node == node && (it.is_holder || it.message.is_none()))
            {
                recipient.message.get_or_insert(message);
                recipient.sends = recipient.sends.saturating_add(1);
                indexes.extend_from_slice(&recipient.records);
            }
            // A log of version 2 is recovered as one batch, in which the deltas of a key can have different holders.
            indexes.sort_unstable();
            due.extend(indexes.into_iter().map(|index| (records[index].cell.clone(), records[index].record.clone())));
        }
        due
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
        for recipient in self.iter_mut().flat_map(|batch| &mut batch.recipients) {
            if recipient.node == node && !recipient.is_holder && recipient.message == Some(message) {
                recipient.message = None;
            }
        }
    }

    /// Forgets the recipients that are no longer replicas of an engine key.
    pub(super) fn retain_replicas(&mut self, is_replica: impl Fn(&[u8], NodeNumber) -> bool) {
        for Delivery { records, recipients, .. } in &mut self.batches {
            for recipient in recipients {
                recipient.records.retain(|index| is_replica(&records[*index].cell.0, recipient.node));
            }
        }
        self.remove(|_, recipient| recipient.records.is_empty());
    }

    /// Passes to `hint` the records for replicas without a lock that `is_away` or have failed too often.
    pub(super) fn give_up(&mut self, is_away: impl Fn(NodeNumber) -> bool, hint: impl Fn(NodeNumber, &LoggedRecord)) {
        self.remove(|records, recipient| {
            let has_failed = recipient.message.is_none() && recipient.sends >= MAX_SENDS;
            let gives_up = !recipient.is_holder && (has_failed || is_away(recipient.node));
            if gives_up {
                recipient.records.iter().for_each(|index| hint(recipient.node, &records[*index]));
            }
            gives_up
        });
    }

    fn remove(&mut self, is_done: impl Fn(&[LoggedRecord], &Recipient) -> bool) {
        self.batches.retain_mut(|Delivery { records, recipients, .. }| {
            for done in recipients.extract_if(.., |recipient| is_done(records, recipient)) {
                self.has_shrunk |= done.is_holder;
            }
            !recipients.is_empty()
        });
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use annulus_base::types::NodeNumber;

    use super::{Deliveries, Delivery, LoggedRecord, Section};

    const NODES: [NodeNumber; 3] = [NodeNumber(1), NodeNumber(2), NodeNumber(3)];

    fn one_record() -> Deliveries {
        let mut deliveries = Deliveries::default();
        let records = vec![LoggedRecord { cell: b"k"[..].into(), record: b"r"[..].into(), holders: NODES[..2].into() }];
        deliveries.push(Delivery::new(Section::of_records(&records), records, |_| NODES[..].into()));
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
        assert!(deliveries.iter().flat_map(Delivery::unacknowledged).flat_map(|record| record.holders).eq([b]));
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
        assert_eq!(deliveries.iter().count(), 0);
    }
}
