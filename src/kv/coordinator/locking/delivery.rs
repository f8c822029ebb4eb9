//! Tracks the committed records of a log until their replicas have them.
//!
//! Invariant: every lock request to a replica whose lock counted for a record carries that record, and the log keeps it, until
//! that replica has acknowledged it or left the preference list. *Breaks if any majority is enough:* a and b were locked;
//! a GET gets the old value from c; a and c store the record; b is unlocked without it and confirms the old value.
//!
//! The other replicas get a record once if all goes well, and a hint otherwise.
//!
//! Records that do not fit into one request are sent ahead of it, in *pages*. A node gets one page at a time, in commit order,
//! because a delta needs the one before it.

use std::collections::{BTreeMap, BTreeSet};

use annulus_base::types::NodeNumber;
use smallvec::SmallVec;

use crate::coordinator::locking::log::{LoggedRecord, Section};
use crate::coordinator::locking::message::KeyRecord;
use crate::replica::{MAX_TXN_BYTES, OmittedString};
use crate::thresholds::Threshold;

pub(super) type Nodes = SmallVec<NodeNumber, 4>;

/// Messages after which a replica without a lock gets a hint instead.
const MAX_SENDS: u8 = 16;
/// Merging a record costs about as much as this many of its bytes.
const RECORD_OVERHEAD: usize = 96;

/// The room that a record takes in a message. A replica has to store an omitted string again.
fn cost_of(KeyRecord { cell, record }: KeyRecord<'_>) -> usize {
    cell.len() + record.len() + RECORD_OVERHEAD + OmittedString::bytes_in(record)
}

/// The records for one message, as offsets into sections.
#[derive(Default)]
pub(super) struct DueRecords(Vec<(Section, Vec<usize>)>);

impl DueRecords {
    pub(super) fn len(&self) -> usize {
        self.0.iter().map(|(_, offsets)| offsets.len()).sum()
    }

    pub(super) fn to_vec(&self) -> Vec<KeyRecord<'_>> {
        let mut records = Vec::with_capacity(self.len());
        for (section, offsets) in &self.0 {
            records.extend(offsets.iter().map(|offset| section.record(*offset)));
        }
        records
    }
}

/// A node with the records of one batch for which its lock counted, or with its other ones.
#[derive(Default)]
struct Recipient {
    node: NodeNumber,
    is_holder: bool,
    /// Ascending offsets into [`Delivery::section`].
    records: Vec<usize>,
    /// The sum of their [`cost_of`].
    cost: usize,
    /// The first lock request that carried the records.
    first_message: Option<u64>,
    /// The last one, unless it has failed.
    in_flight: Option<u64>,
    /// The records with a lower offset are in the page that is in flight.
    page_end: usize,
    sends: u8,
}

impl Recipient {
    /// Whether the next lock request to `node` has to carry the records.
    fn is_due(&self, node: NodeNumber) -> bool {
        self.node == node && (self.is_holder || self.in_flight.is_none())
    }

    /// Whether the lock request `message` to its node had the records.
    fn was_carried_by(&self, message: u64) -> bool {
        match self.is_holder {
            true => self.first_message.is_some_and(|first| first <= message),
            false => self.in_flight == Some(message),
        }
    }

    fn retain(&mut self, section: &Section, is_kept: impl Fn(usize) -> bool) {
        self.records.retain(|offset| is_kept(*offset));
        self.cost = self.records.iter().map(|offset| cost_of(section.record(*offset))).sum();
    }
}

/// What to do with a lock request.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum NextStep {
    /// Send it with the records of [`Deliveries::take_for`].
    Send,
    /// Send [`Deliveries::take_page`] first.
    SendPage,
    /// Wait for the answer to the records that are in flight.
    Wait,
}

/// How a node has answered.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum DeliveryResult {
    Stored,
    /// It is quarantined, or cannot merge some records, so the log keeps them.
    NotCounted,
    /// The message may not have reached it.
    Failed,
}

#[derive(Default)]
struct NodeState {
    /// The message with the page that is in flight.
    page: Option<u64>,
    last_result: Option<DeliveryResult>,
}

/// The records of one batch.
pub(super) struct Delivery {
    /// The records as the log stores them.
    pub(super) section: Section,
    recipients: Vec<Recipient>,
}

impl Delivery {
    /// Addresses each record to its lock holders and to the other `replicas` of its engine key. `waiting` is as for [`Section::records`].
    pub(super) fn new(section: Section, waiting: Option<Nodes>, replicas: impl Fn(&[u8]) -> Nodes) -> Delivery {
        let mut recipients: Vec<Recipient> = Vec::new();
        for (offset, LoggedRecord { key, holders }) in section.records(waiting) {
            let others = replicas(key.cell).into_iter().filter(|node| !holders.contains(node));
            let cost = cost_of(key);
            for node in holders.iter().copied().chain(others) {
                let is_holder = holders.contains(&node);
                let position = recipients.iter().position(|it| it.node == node && it.is_holder == is_holder);
                let position = position.unwrap_or_else(|| {
                    recipients.push(Recipient { node, is_holder, ..Recipient::default() });
                    recipients.len() - 1
                });
                recipients[position].records.push(offset);
                recipients[position].cost += cost;
            }
        }
        Delivery { section, recipients }
    }

    /// The offsets of the records that are due to `node`, in order.
    fn due_to(&self, node: NodeNumber) -> Vec<usize> {
        let mut offsets = Vec::new();
        self.recipients.iter().filter(|it| it.is_due(node)).for_each(|it| offsets.extend_from_slice(&it.records));
        // A log of version 2 is recovered as one batch, in which the deltas of a key can have different holders.
        offsets.sort_unstable();
        offsets
    }

    /// The lock holders that have not acknowledged their records.
    pub(super) fn holders(&self) -> impl Iterator<Item = NodeNumber> {
        self.recipients.iter().filter(|recipient| recipient.is_holder).map(|recipient| recipient.node)
    }

    /// The records that the log has to keep.
    #[cfg(test)]
    fn unacknowledged(&self) -> impl Iterator<Item = LoggedRecord<'_>> {
        self.section.records(Some(self.holders().collect())).map(|(_, record)| record)
    }
}

/// The batches that some replica has not acknowledged, in commit order.
#[derive(Default)]
pub(super) struct Deliveries {
    pub(super) batches: Vec<Delivery>,
    nodes: BTreeMap<NodeNumber, NodeState>,
    /// Whether lock holders were removed since the log was written.
    pub(super) has_shrunk: bool,
}

impl Deliveries {
    pub(super) fn push(&mut self, batch: Delivery) {
        self.batches.extend(Some(batch).filter(|batch| !batch.recipients.is_empty()));
    }

    /// The nodes that are due a record.
    pub(super) fn recipients(&self) -> BTreeSet<NodeNumber> {
        self.batches.iter().flat_map(|batch| &batch.recipients).map(|recipient| recipient.node).collect()
    }

    /// The size of the records that every lock request to `node` has to carry.
    pub(super) fn held_bytes(&self, node: NodeNumber) -> usize {
        self.total_cost(|recipient| recipient.node == node && recipient.is_holder)
    }

    /// Those records, in commit order. The log keeps them.
    pub(super) fn held_records(&self, node: NodeNumber) -> impl Iterator<Item = KeyRecord<'_>> {
        self.batches.iter().flat_map(move |Delivery { section, recipients }| {
            let own = recipients.iter().filter(move |recipient| recipient.node == node && recipient.is_holder);
            own.flat_map(|recipient| recipient.records.iter().map(|offset| section.record(*offset)))
        })
    }

    fn total_cost(&self, is_counted: impl Fn(&Recipient) -> bool) -> usize {
        self.batches.iter().flat_map(|batch| &batch.recipients).filter(|it| is_counted(it)).map(|it| it.cost).sum()
    }

    /// Whether the last message to `node` that has ended got no answer.
    pub(super) fn has_failed(&self, node: NodeNumber) -> bool {
        self.nodes.get(&node).is_some_and(|state| state.last_result == Some(DeliveryResult::Failed))
    }

    /// Whether `message` is the page in flight to `node`.
    pub(super) fn is_page(&self, node: NodeNumber, message: u64) -> bool {
        self.nodes.get(&node).is_some_and(|state| state.page == Some(message))
    }

    pub(super) fn next_step(&self, node: NodeNumber) -> NextStep {
        let state = self.nodes.get(&node);
        let repeated = self.total_cost(|recipient| recipient.is_due(node) && recipient.in_flight.is_some());
        if state.is_some_and(|state| state.page.is_some()) || repeated > Threshold::RepeatedReleaseBytes.get() {
            return NextStep::Wait;
        }
        // The pages of a node that does not acknowledge them would never end, and a quarantine ends only after the release.
        let counts = state.is_none_or(|state| state.last_result != Some(DeliveryResult::NotCounted));
        let fits = self.total_cost(|recipient| recipient.is_due(node)) <= Threshold::ReleaseBytes.get();
        if fits || !counts { NextStep::Send } else { NextStep::SendPage }
    }

    /// The records for the lock request `message` to `node`.
    pub(super) fn take_for(&mut self, node: NodeNumber, message: u64) -> DueRecords {
        let mut due = Vec::new();
        for batch in &mut self.batches {
            due.extend(Some(batch.due_to(node)).filter(|it| !it.is_empty()).map(|it| (batch.section.clone(), it)));
            for recipient in batch.recipients.iter_mut().filter(|it| it.is_due(node)) {
                recipient.first_message.get_or_insert(message);
                recipient.in_flight = Some(message);
                recipient.sends = recipient.sends.saturating_add(1);
            }
        }
        DueRecords(due)
    }

    /// The first records that are due to `node`, for the page `message`.
    pub(super) fn take_page(&mut self, node: NodeNumber, message: u64) -> DueRecords {
        self.nodes.entry(node).or_default().page = Some(message);
        let mut page = Vec::new();
        let mut cost = 0;
        for batch in &mut self.batches {
            let fits = |offset: &usize| {
                let is_first = cost == 0;
                cost += cost_of(batch.section.record(*offset));
                is_first || cost <= Threshold::ReleaseBytes.get()
            };
            let offsets = Vec::from_iter(batch.due_to(node).into_iter().take_while(fits));
            let end = offsets.last().map_or(0, |last| last + 1);
            batch.recipients.iter_mut().filter(|it| it.is_due(node)).for_each(|it| it.page_end = end);
            page.extend((end > 0).then(|| (batch.section.clone(), offsets)));
        }
        DueRecords(page)
    }

    /// Records how `node` has answered `message`, which is a lock request or a page.
    pub(super) fn on_result(&mut self, node: NodeNumber, message: u64, result: DeliveryResult) {
        let state = self.nodes.entry(node).or_default();
        state.last_result = Some(result);
        if state.page.take_if(|page| *page == message).is_some() {
            return self.end_page(node, result);
        }
        if result == DeliveryResult::Stored {
            return self.remove(|_, recipient| recipient.node == node && recipient.was_carried_by(message));
        }
        for recipient in self.batches.iter_mut().flat_map(|batch| &mut batch.recipients).filter(|it| it.node == node) {
            recipient.in_flight.take_if(|last| *last == message);
        }
    }

    /// Like [`Deliveries::on_result`], if `node` has stored all records but those of the engine keys that are `is_excepted`. Only a lock
    /// holder stays due those. Any other replica gets them with its repair.
    pub(super) fn on_partial_result(&mut self, node: NodeNumber, message: u64, is_excepted: impl Fn(&[u8]) -> bool) {
        let is_page = self.is_page(node, message);
        let mut result = DeliveryResult::Stored;
        for Delivery { section, recipients } in &mut self.batches {
            for recipient in recipients.iter_mut().filter(|it| it.node == node) {
                let end = match is_page {
                    true => recipient.page_end,
                    false if recipient.was_carried_by(message) => usize::MAX,
                    false => continue,
                };
                let is_holder = recipient.is_holder;
                recipient
                    .retain(section, |offset| offset >= end || is_holder && is_excepted(section.record(offset).cell));
                if recipient.records.first().is_some_and(|offset| *offset < end) {
                    result = DeliveryResult::NotCounted;
                }
            }
        }
        self.remove(|_, recipient| recipient.records.is_empty());
        self.on_result(node, message, result);
    }

    /// Addresses the records that `holder` is still due to the `others` of each engine key again, and returns those nodes.
    pub(super) fn repeat_held(&mut self, holder: NodeNumber, others: impl Fn(&[u8]) -> Nodes) -> BTreeSet<NodeNumber> {
        let mut nodes = BTreeSet::new();
        for Delivery { section, recipients } in &mut self.batches {
            let mut repeated = BTreeMap::new();
            for &offset in recipients.iter().filter(|it| it.node == holder && it.is_holder).flat_map(|it| &it.records) {
                let record = section.record(offset);
                let is_due =
                    |node| recipients.iter().any(|it| it.node == node && it.records.binary_search(&offset).is_ok());
                for node in others(record.cell).into_iter().filter(|node| !is_due(*node)) {
                    let recipient = repeated.entry(node).or_insert_with(|| Recipient { node, ..Recipient::default() });
                    recipient.records.push(offset);
                    recipient.cost += cost_of(record);
                }
            }
            nodes.extend(repeated.keys());
            recipients.extend(repeated.into_values());
        }
        nodes
    }

    fn end_page(&mut self, node: NodeNumber, result: DeliveryResult) {
        for Delivery { section, recipients } in &mut self.batches {
            for recipient in recipients.iter_mut().filter(|it| it.node == node && it.page_end > 0) {
                let end = std::mem::take(&mut recipient.page_end);
                if result == DeliveryResult::Stored {
                    recipient.retain(section, |offset| offset >= end);
                } else {
                    recipient.sends = recipient.sends.saturating_add(1);
                }
            }
        }
        self.remove(|_, recipient| recipient.records.is_empty());
    }

    /// Forgets the recipients that are no longer replicas of an engine key.
    pub(super) fn retain_replicas(&mut self, is_replica: impl Fn(&[u8], NodeNumber) -> bool) {
        for Delivery { section, recipients } in &mut self.batches {
            for recipient in recipients {
                let node = recipient.node;
                recipient.retain(section, |offset| is_replica(section.record(offset).cell, node));
            }
        }
        self.remove(|_, recipient| recipient.records.is_empty());
    }

    /// Passes to `hint` the records for replicas without a lock that `is_away`, have failed too often or are too far behind.
    pub(super) fn give_up(&mut self, is_away: impl Fn(NodeNumber) -> bool, hint: impl Fn(NodeNumber, KeyRecord<'_>)) {
        let mut later_bytes = 0;
        for batch in self.batches.iter_mut().rev() {
            if later_bytes > MAX_TXN_BYTES {
                batch.recipients.iter_mut().for_each(|recipient| recipient.sends = MAX_SENDS);
            }
            later_bytes += batch.section.bytes().len();
        }
        self.remove(|section, recipient| {
            let has_failed = recipient.in_flight.is_none() && recipient.sends >= MAX_SENDS;
            let gives_up = !recipient.is_holder && (has_failed || is_away(recipient.node));
            if gives_up {
                recipient.records.iter().for_each(|offset| hint(recipient.node, section.record(*offset)));
            }
            gives_up
        });
    }

    fn remove(&mut self, is_done: impl Fn(&Section, &Recipient) -> bool) {
        self.batches.retain_mut(|Delivery { section, recipients }| {
            for done in recipients.extract_if(.., |recipient| is_done(section, recipient)) {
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

    use super::DeliveryResult::{Failed, NotCounted, Stored};
    use super::{Deliveries, Delivery, DueRecords, KeyRecord, LoggedRecord, NextStep, Section};
    use crate::thresholds::Threshold;

    const NODES: [NodeNumber; 3] = [NodeNumber(1), NodeNumber(2), NodeNumber(3)];

    /// Batches that give `record` to keys of one byte.
    fn batches(cells: &[&str], record: &[u8], holders: &[NodeNumber]) -> Deliveries {
        let mut deliveries = Deliveries::default();
        for cells in cells {
            let logged = |cell| LoggedRecord { key: KeyRecord { cell, record }, holders: holders.into() };
            let section = Section::of_records(&Vec::from_iter(cells.as_bytes().chunks(1).map(logged)));
            deliveries.push(Delivery::new(section, None, |_| NODES[..].into()));
        }
        deliveries
    }

    #[test]
    fn a_record_stays_until_every_lock_holder_has_it() {
        let [a, b, c] = NODES;
        let mut deliveries = batches(&["k"], b"r", &NODES[..2]);
        assert!(NODES.iter().all(|node| deliveries.take_for(*node, 5).len() == 1));
        deliveries.on_result(a, 5, Stored);
        deliveries.on_result(c, 5, Stored);
        deliveries.on_result(b, 4, Stored);
        deliveries.give_up(|_| true, |_, _| panic!("a lock holder gets no hint"));
        assert!(deliveries.batches.iter().flat_map(Delivery::unacknowledged).flat_map(|record| record.holders).eq([b]));
        assert_eq!(deliveries.take_for(b, 6).len(), 1, "a later message may overtake the first");
        deliveries.on_result(b, 6, Stored);
        assert!(deliveries.recipients().is_empty());
    }

    #[test]
    fn another_replica_gets_a_record_once_and_a_hint_if_it_is_away() {
        let c = NODES[2];
        let mut deliveries = batches(&["k"], b"r", &NODES[..2]);
        let hints = Cell::new(0);
        assert_eq!([1, 2].map(|message| deliveries.take_for(c, message).len()), [1, 0]);
        deliveries.on_result(c, 2, Stored);
        deliveries.on_result(c, 1, Failed);
        assert_eq!(deliveries.take_for(c, 3).len(), 1);
        deliveries.give_up(|node| node == c, |_, _| hints.set(hints.get() + 1));
        assert_eq!((hints.get(), deliveries.recipients().len()), (1, 2));
        deliveries.retain_replicas(|_, node| node == c);
        assert_eq!(deliveries.batches.len(), 0);
    }

    /// Two batches of three records. Two records fit into a message.
    fn large_batches() -> Deliveries {
        batches(&["abc", "def"], &vec![0; Threshold::ReleaseBytes.get() * 2 / 5], &NODES[..1])
    }

    fn cells(records: DueRecords) -> Vec<u8> {
        records.to_vec().iter().map(|it| it.cell[0]).collect()
    }

    #[test]
    fn pages_follow_each_other_and_only_a_failed_one_is_repeated() {
        for node in [NODES[0], NODES[1]] {
            let mut deliveries = large_batches();
            for (message, expected, result) in [(1, b"ab", Stored), (2, b"cd", Failed), (3, b"cd", Stored)] {
                assert_eq!(deliveries.next_step(node), NextStep::SendPage);
                assert_eq!(cells(deliveries.take_page(node, message)), expected);
                assert_eq!(deliveries.next_step(node), NextStep::Wait);
                deliveries.on_result(node, message, result);
            }
            assert_eq!(deliveries.next_step(node), NextStep::Send);
            assert_eq!(cells(deliveries.take_for(node, 4)), b"ef");
            assert_eq!(
                deliveries.next_step(node) == NextStep::Wait,
                node == NODES[0],
                "a lock holder would get them again"
            );
            deliveries.on_result(node, 4, Stored);
            assert!(!deliveries.recipients().contains(&node));
        }
    }

    #[test]
    fn lock_holder_stays_due_only_the_records_that_it_has_not_acknowledged() {
        let [holder, other, _] = NODES;
        let mut deliveries = large_batches();
        for node in [holder, other] {
            assert_eq!(cells(deliveries.take_page(node, 1)), b"ab");
            deliveries.on_partial_result(node, 1, |cell| cell == b"a");
        }
        assert_eq!(cells(deliveries.take_page(other, 2)), b"cd");
        assert_eq!(deliveries.next_step(holder), NextStep::Send);
        assert_eq!(cells(deliveries.take_for(holder, 3)), b"acdef");
        deliveries.on_partial_result(holder, 3, |cell| cell == b"a");
        assert_eq!(cells(deliveries.take_for(holder, 4)), b"a");
        deliveries.on_partial_result(holder, 4, |_| false);
        assert!(!deliveries.recipients().contains(&holder));
    }

    #[test]
    fn held_record_is_repeated_once_for_a_replica_that_was_given_up() {
        let [holder, other, _] = NODES;
        let mut deliveries = batches(&["ab"], b"r", &[holder]);
        deliveries.give_up(|_| true, |_, _| ());
        deliveries.take_for(holder, 1);
        deliveries.on_partial_result(holder, 1, |cell| cell == b"b");
        assert_eq!(deliveries.repeat_held(holder, |_| NODES[..2].into()), [other].into());
        assert_eq!(deliveries.repeat_held(holder, |_| NODES[..2].into()), [].into());
        assert_eq!(cells(deliveries.take_for(other, 2)), b"b");
        deliveries.on_result(other, 2, Stored);
        assert_eq!(deliveries.recipients(), [holder].into());
    }

    #[test]
    fn lock_holders_with_different_unmerged_keys_both_have_them_repeated() {
        let [first, second, other] = NODES;
        let mut deliveries = batches(&["ab"], b"r", &[first, second]);
        deliveries.give_up(|_| true, |_, _| ());
        for (holder, unmerged) in [(first, b"a"), (second, b"b")] {
            deliveries.take_for(holder, 1);
            deliveries.on_partial_result(holder, 1, |cell| cell == unmerged);
            deliveries.repeat_held(holder, |_| [holder, other][..].into());
        }
        assert_eq!(cells(deliveries.take_for(other, 2)), b"ab");
    }

    #[test]
    fn quarantined_lock_holder_is_released_and_the_log_keeps_its_records() {
        let mut deliveries = large_batches();
        deliveries.take_page(NODES[0], 1);
        deliveries.on_result(NODES[0], 1, NotCounted);
        assert_eq!(deliveries.next_step(NODES[0]), NextStep::Send);
        assert_eq!(cells(deliveries.take_for(NODES[0], 2)), b"abcdef");
        deliveries.on_result(NODES[0], 2, NotCounted);
        assert_eq!(deliveries.batches.iter().flat_map(Delivery::unacknowledged).count(), 6);
    }
}
