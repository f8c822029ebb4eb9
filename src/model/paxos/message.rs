//! The messages between proposers and acceptors, encoded with postcard.
//!
//! Invariant: a [`PaxosValue`] is never longer than [`MAX_VALUE_BYTES`], even if it was decoded from untrusted bytes.
//! Decoding allocates nothing for a length that is only claimed.

use std::fmt;
use std::sync::Arc;

use annulus_base::types::{Epoch, NodeId};
use serde::de::{self, Visitor};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// Maximum size of a value. A topology of 1,000 nodes and 16,384 moving partitions takes a fifth of it.
pub const MAX_VALUE_BYTES: usize = 8 << 20;

/// Maximum number of voters in an instance.
pub(crate) const MAX_VOTERS: usize = 7;

const _: () =
    assert!(MAX_VOTERS % 2 == 1, "an even number of voters raises the majority without tolerating more failures");

/// Identifies one attempt. Ballots are ordered by round, then by proposer, so no two proposers share one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct PaxosBallot {
    /// Increases with each attempt.
    pub round: u64,
    /// The node that makes the attempt.
    pub proposer: NodeId,
}

/// A value to agree on: opaque bytes, cheap to clone.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct PaxosValue(Arc<[u8]>);

/// The value exceeds the size limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("a value of {bytes} bytes cannot be agreed on: the limit is {MAX_VALUE_BYTES}")]
pub struct ValueTooLong {
    /// Its size.
    pub bytes: usize,
}

/// A message from a proposer to an acceptor.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum PaxosRequest {
    /// Phase 1.
    Prepare(Prepare),
    /// Phase 2.
    Accept(Accept),
}

/// A message from an acceptor to a proposer.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum PaxosResponse {
    /// Answers [`Prepare`].
    Promise(Promise),
    /// Answers [`Accept`].
    Accepted(Accepted),
    /// Answers either request if the acceptor has promised a higher ballot.
    Nack(Nack),
    /// Answers either request if the node knows the decision.
    Decided(Decided),
}

/// Asks for a promise to take no part in lower ballots.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Prepare {
    /// The epoch to be decided.
    pub instance: Epoch,
    /// The attempt.
    pub ballot: PaxosBallot,
}

/// A promise, with any previously accepted value.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Promise {
    /// The epoch to be decided.
    pub instance: Epoch,
    /// The attempt that the promise is for.
    pub ballot: PaxosBallot,
    /// The acceptor's last accepted value and its ballot.
    pub accepted: Option<(PaxosBallot, PaxosValue)>,
}

/// Asks to accept a value.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Accept {
    /// The epoch to be decided.
    pub instance: Epoch,
    /// The attempt, for which a majority has promised.
    pub ballot: PaxosBallot,
    /// The accepted value with the highest ballot among those promises, or the proposer's own if there was none.
    pub value: PaxosValue,
}

/// The value was accepted.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Accepted {
    /// The epoch to be decided.
    pub instance: Epoch,
    /// The attempt.
    pub ballot: PaxosBallot,
}

/// A refusal: the request has an outdated ballot or is a duplicate.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Nack {
    /// The epoch to be decided.
    pub instance: Epoch,
    /// The attempt that is refused.
    pub ballot: PaxosBallot,
    /// The ballot that the acceptor has promised.
    pub promised: PaxosBallot,
}

/// A decision. A proposer broadcasts it, and it also answers requests for a finished instance, in which case it may
/// belong to a later instance than the request.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Decided {
    /// The epoch that was decided.
    pub instance: Epoch,
    /// Its value.
    pub value: PaxosValue,
}

impl PaxosRequest {
    /// The epoch to be decided.
    #[must_use]
    pub fn instance(&self) -> Epoch {
        match self {
            PaxosRequest::Prepare(prepare) => prepare.instance,
            PaxosRequest::Accept(accept) => accept.instance,
        }
    }

    /// The attempt that it belongs to.
    #[must_use]
    #[cfg(test)]
    pub(crate) fn ballot(&self) -> PaxosBallot {
        match self {
            PaxosRequest::Prepare(prepare) => prepare.ballot,
            PaxosRequest::Accept(accept) => accept.ballot,
        }
    }
}

impl PaxosValue {
    /// Copies `bytes` into a value.
    ///
    /// # Errors
    /// [`ValueTooLong`] above [`MAX_VALUE_BYTES`].
    pub fn new(bytes: &[u8]) -> Result<Self, ValueTooLong> {
        if bytes.len() > MAX_VALUE_BYTES {
            return Err(ValueTooLong { bytes: bytes.len() });
        }
        Ok(PaxosValue(bytes.into()))
    }

    /// Its bytes.
    #[must_use]
    pub fn bytes(&self) -> &[u8] {
        &self.0
    }
}

impl fmt::Debug for PaxosValue {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Value({} bytes)", self.0.len())
    }
}

impl Serialize for PaxosValue {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_bytes(&self.0)
    }
}

impl<'de> Deserialize<'de> for PaxosValue {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_bytes(ValueVisitor)
    }
}

/// Borrows the bytes from the input, so that nothing is copied before the length is checked.
struct ValueVisitor;

impl Visitor<'_> for ValueVisitor {
    type Value = PaxosValue;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "at most {MAX_VALUE_BYTES} bytes")
    }

    fn visit_bytes<E: de::Error>(self, bytes: &[u8]) -> Result<PaxosValue, E> {
        PaxosValue::new(bytes).map_err(E::custom)
    }
}

#[cfg(test)]
mod tests {
    use annulus_base::types::{Epoch, NodeId};
    use proptest::prelude::{ProptestConfig, any, proptest};

    use super::{
        Accept, Decided, MAX_VALUE_BYTES, PaxosBallot, PaxosRequest, PaxosResponse, PaxosValue, Promise, ValueTooLong,
    };

    fn ballot(round: u64, proposer: u8) -> PaxosBallot {
        PaxosBallot { round, proposer: NodeId([proposer; 20]) }
    }

    #[test]
    fn ballots_are_ordered_by_round_before_proposer() {
        assert!(ballot(1, 9) < ballot(2, 1) && ballot(2, 1) < ballot(2, 2));
    }

    #[test]
    fn messages_round_trip() {
        let value = PaxosValue::new(b"ring").unwrap();
        let request = PaxosRequest::Accept(Accept { instance: Epoch(300), ballot: ballot(7, 3), value: value.clone() });
        let bytes = postcard::to_vec(&request).unwrap();
        assert_eq!(bytes.len(), 1 + 2 + 1 + 20 + 1 + 4);
        assert_eq!(postcard::from_bytes::<PaxosRequest>(&bytes), Ok(request));
        let accepted = Some((ballot(6, 2), value.clone()));
        for answer in [
            PaxosResponse::Promise(Promise { instance: Epoch(1), ballot: ballot(7, 3), accepted }),
            PaxosResponse::Decided(Decided { instance: Epoch(2), value }),
        ] {
            let bytes = postcard::to_vec(&answer).unwrap();
            assert_eq!(postcard::from_bytes::<PaxosResponse>(&bytes), Ok(answer));
        }
    }

    #[test]
    fn value_size_is_limited_locally_and_on_the_wire() {
        let long = vec![0; MAX_VALUE_BYTES + 1];
        assert_eq!(PaxosValue::new(&long), Err(ValueTooLong { bytes: MAX_VALUE_BYTES + 1 }));
        assert!(PaxosValue::new(&long[1..]).is_ok());
        let bytes = postcard::to_vec(long.as_slice()).unwrap();
        assert!(postcard::from_bytes::<PaxosValue>(&bytes).is_err());
        assert!(postcard::from_bytes::<PaxosValue>(&postcard::to_vec(&long[1..]).unwrap()).is_ok());
        assert!(postcard::from_bytes::<PaxosValue>(&[0xff, 0xff, 0xff, 0xff, 0x0f, 1]).is_err(), "4 GB only announced");
    }

    proptest! {
        #![proptest_config(ProptestConfig { cases: 2000, failure_persistence: None, ..ProptestConfig::default() })]

        #[test]
        fn any_bytes_give_a_message_or_an_error(tag in 0u8..6, tail in proptest::collection::vec(any::<u8>(), 0..80)) {
            let bytes = [&[tag], &tail[..]].concat();
            let _ = (postcard::from_bytes::<PaxosRequest>(&bytes), postcard::from_bytes::<PaxosResponse>(&bytes));
        }
    }
}
