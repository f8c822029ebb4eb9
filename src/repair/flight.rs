//! Hints under way: one message to each member that is to get some of them, and what the members answer.
//!
//! Invariant: a hint has arrived only when every member it was for has answered, in the epoch in which it was sent, that it
//! holds it or that it is obsolete there; a node that is no replica of the key also drops what is refused as [`Reason::Deposed`].
//! Answers of other epochs count for nothing: the member may have left the arc.

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::causality::Time;
use crate::hints::Hint;
use crate::peer::Terms;
use crate::repair::Courier;
use crate::repair::mail::{Bell, Mail};
use crate::types::{Epoch, NodeNumber};
use crate::wire::{Answer, Batch, Frame, Kind, Origin, Reason, WriteAnswer, WriteItem};

/// A hint, and the members that it is for.
pub(super) struct Addressed {
    pub(super) hint: Hint,
    pub(super) nodes: Vec<NodeNumber>,
    /// Whether they take it for themselves, or for their data centre.
    pub(super) origin: Origin,
    /// Whether this node is still a replica of the key.
    pub(super) is_replica: bool,
}

/// A hint with the number of members that still have to take it.
pub(super) struct Parcel {
    pub(super) hint: Hint,
    left: usize,
    is_replica: bool,
}

/// How members have received what they were sent.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Reception {
    /// Messages that brought nothing: not sent, not answered, refused as a whole.
    pub(super) failed: u64,
    /// Records that a member refused.
    pub(super) refused: u64,
}

/// Some hints of one node, under way.
pub(super) struct Flight {
    epoch: Epoch,
    parcels: Vec<Parcel>,
    /// Messages, each with the parcels that it holds, in order.
    mail: Mail<Vec<usize>>,
    reception: Reception,
    /// Bytes of all messages.
    pub(super) bytes: usize,
}

impl Flight {
    /// Sends each hint to the members that it is for.
    pub(super) fn start(hints: Vec<Addressed>, courier: &dyn Courier, terms: &Terms) -> Self {
        let mut loads: BTreeMap<NodeNumber, (Batch, Vec<usize>)> = BTreeMap::new();
        let mut parcels = Vec::with_capacity(hints.len());
        for (index, Addressed { hint, nodes, origin, is_replica }) in hints.into_iter().enumerate() {
            for node in &nodes {
                let (batch, held) = loads.entry(*node).or_insert_with(|| (Batch::new(Kind::Write), Vec::new()));
                batch.push(&item(&hint, origin));
                held.push(index);
            }
            parcels.push(Parcel { hint, left: nodes.len(), is_replica });
        }
        let (mail, reception) = (Mail::default(), Reception::default());
        let mut flight = Flight { epoch: terms.epoch, parcels, mail, reception, bytes: 0 };
        for (node, (batch, parcels)) in loads {
            let message = batch.finish();
            flight.bytes += message.body().len();
            if flight.mail.send((node, parcels), (&message, terms), courier).is_err() {
                flight.reception.failed += 1;
            }
        }
        flight
    }

    /// Looks for answers; whether all have come. `bell` rings when there are more.
    pub(super) fn poll(&mut self, courier: &dyn Courier, bell: &Arc<Bell>) -> bool {
        for (node, parcels, frame) in self.mail.collect(bell) {
            match frame {
                Some(frame) => self.receive((node, &parcels), &frame, courier),
                None => self.reception.failed += 1,
            }
        }
        self.mail.is_empty()
    }

    /// Gives up what has not been answered.
    pub(super) fn give_up(&mut self) {
        self.reception.failed += self.mail.give_up() as u64;
    }

    /// The hints that have arrived everywhere, and how they were received.
    pub(super) fn land(self) -> (Vec<Hint>, Reception) {
        let arrived = self.parcels.into_iter().filter(|parcel| parcel.left == 0).map(|parcel| parcel.hint);
        (arrived.collect(), self.reception)
    }

    fn receive(&mut self, (node, parcels): (NodeNumber, &[usize]), frame: &Frame, courier: &dyn Courier) {
        match Answer::decode(frame) {
            Ok(Answer::Write(answers)) if answers.len() == parcels.len() && frame.header.epoch == self.epoch => {
                for (index, answer) in parcels.iter().zip(answers) {
                    let parcel = &mut self.parcels[*index];
                    match answer {
                        WriteAnswer::Merged | WriteAnswer::Ignored => parcel.left -= 1,
                        // Repairs and purges go on without this node, so a delta or a result of an old leader may never apply again.
                        // Dropping it loses nothing: the replica that made it has a copy, which anti-entropy or a move passes on.
                        WriteAnswer::Refused(refusal) if refusal.reason == Reason::Deposed && !parcel.is_replica => {
                            parcel.left -= 1;
                        }
                        WriteAnswer::Refused(_) => self.reception.refused += 1,
                    }
                }
            }
            Ok(Answer::Refused(refused)) => {
                self.reception.failed += 1;
                if refused.refusal.reason == Reason::OtherEpoch {
                    courier.meets_topology(node, refused.help);
                }
            }
            _ => self.reception.failed += 1,
        }
    }
}

/// No fence goes along: the record has lain here, and what was deleted everywhere meanwhile must not come back by it.
fn item(hint: &Hint, origin: Origin) -> WriteItem<'_> {
    WriteItem { origin, database: hint.database, fence: Time::ZERO, key: &hint.key, record: &hint.record }
}
