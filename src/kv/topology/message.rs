//! The messages that nodes exchange about the topology: cold messages of one topic, encoded with postcard.
//!
//! Invariant: untrusted bytes decode to a message or an error, and a malformed request is rejected. Lengths are bounded
//! by the frame size, and topologies and consensus values by their own limits.

use annulus_base::types::{ClusterId, Epoch, plain};
use annulus_model::paxos::{self, Decided};
use annulus_model::ring::Candidate;
use serde::{Deserialize, Serialize};

use crate::wire::{Frame, PeerMessage, PeerResponse as WireAnswer, topic};

/// A request about the topology.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum TopologyRequest {
    /// Asks for a vote on the next topology.
    Vote(paxos::PaxosRequest),
    /// Announces a decided topology. The receiver answers with its epoch, or with a still newer topology.
    Decided(Decided),
    /// Asks for a topology newer than this epoch, which is the sender's.
    Newer(Epoch),
    /// The sender has no cluster and asks to join this one.
    Join(JoinRequest),
    /// Asks whether the node has adopted this epoch or a later one, and has finished all operations of earlier epochs.
    Drained(Epoch),
    /// The sender is about to ask to join, and can copy collections of any size. Only nodes of 0.3.0 still send it.
    CopiesPages,
    /// Like `Join`, from a node that was given its data centre and must not inherit another.
    JoinInDc(JoinRequest),
}

/// The response to a request about the topology.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum TopologyResponse {
    /// A vote, or the reason why there is none.
    Vote(paxos::PaxosResponse),
    /// The node is at this epoch, which is not newer than the sender's.
    At(Epoch),
    /// The node has this newer topology.
    Newer(Decided),
    /// The response to a join request.
    Join(JoinResponse),
    /// Whether the node has adopted the epoch and finished all operations of earlier ones.
    Drained(bool),
}

/// A node's request to join a cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct JoinRequest {
    /// Its identity and addresses.
    pub candidate: Candidate,
    /// Its wall clock, in milliseconds since the Unix epoch.
    pub wall_ms: u64,
    /// Its [`crate::ledger::Claim`] to the candidate's id.
    pub claim: [u8; 32],
}

/// The response to a join request.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum JoinResponse {
    /// The bootstrap is waiting for more nodes.
    Waiting {
        /// The number of nodes present, including the founder.
        present: u16,
        /// The number of nodes required.
        wanted: u16,
    },
    /// The node is a member.
    Accepted(JoinGrant),
    /// The node cannot join. The text advises the operator.
    Refused(String),
    /// The node can join later. The text says what it is waiting for.
    Later(String),
    /// Like `Accepted`, with [`JoinGrant::formats`]. It needs protocol level 4.
    AcceptedAtLevel(JoinGrant, u64),
}

/// Everything that a node needs to act as a member.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct JoinGrant {
    /// The cluster's id.
    pub cluster: ClusterId,
    /// The cluster's secret.
    pub secret: [u8; 32],
    /// The topology in which the node is a member.
    pub topology: Decided,
    /// The cluster's protocol level as the ledger stores it, if the response has it.
    #[serde(skip)]
    pub formats: Option<u64>,
}

impl TopologyRequest {
    /// Encodes this request as a message.
    #[must_use]
    pub fn message(&self) -> PeerMessage {
        PeerMessage::cold(topic::TOPOLOGY, &encode(self))
    }

    /// Decodes the body of a cold message of [`topic::TOPOLOGY`]. Returns `None` if it is malformed.
    #[must_use]
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        decode(bytes)
    }
}

impl TopologyResponse {
    /// Encodes this response as a message.
    #[must_use]
    pub fn message(&self) -> PeerMessage {
        PeerMessage::cold_answer(topic::TOPOLOGY, &encode(self))
    }

    /// Decodes a frame. Returns `None` if it is a refusal or not a response of this topic.
    #[must_use]
    pub fn decode(frame: &Frame) -> Option<Self> {
        match WireAnswer::decode(frame) {
            Ok(WireAnswer::Cold { topic: topic::TOPOLOGY, bytes }) => decode(bytes).map(|answer| match answer {
                TopologyResponse::Join(JoinResponse::Refused(text)) => {
                    TopologyResponse::Join(JoinResponse::Refused(plain(&text).into_owned()))
                }
                TopologyResponse::Join(JoinResponse::Later(text)) => {
                    TopologyResponse::Join(JoinResponse::Later(plain(&text).into_owned()))
                }
                answer => answer,
            }),
            _ => None,
        }
    }
}

fn encode(value: &impl Serialize) -> Vec<u8> {
    postcard::to_vec(value).expect("writing to a vector cannot fail")
}

fn decode<'a, T: Deserialize<'a>>(bytes: &'a [u8]) -> Option<T> {
    // No node of this version sends trailing bytes.
    postcard::take_from_bytes(bytes).ok().filter(|(_, rest)| rest.is_empty()).map(|(value, _)| value)
}

#[cfg(test)]
mod tests {
    use annulus_base::types::Epoch;
    use proptest::prelude::{ProptestConfig, any, proptest};

    use super::{JoinResponse, TopologyRequest, TopologyResponse};
    use crate::wire::{Frame, FrameHeader, MessageKind, PeerMessage};

    fn frame(message: &PeerMessage) -> Frame {
        let header = FrameHeader {
            kind: message.kind(),
            request: 1,
            epoch: Epoch(1),
            time: annulus_model::causality::Time(1),
            time_left_ms: 0,
        };
        Frame { header, body: message.body().to_vec().into() }
    }

    #[test]
    fn responses_round_trip_and_other_frames_are_ignored() {
        let answer = TopologyResponse::Join(JoinResponse::Waiting { present: 2, wanted: 3 });
        assert_eq!(TopologyResponse::decode(&frame(&answer.message())), Some(answer));
        assert_eq!(TopologyResponse::decode(&frame(&PeerMessage::pong())), None);
        assert_eq!(
            TopologyResponse::decode(&frame(&PeerMessage::cold_answer(super::topic::TOPOLOGY + 1, &[1, 1]))),
            None
        );
        assert_eq!(
            TopologyResponse::decode(&frame(&PeerMessage::cold_answer(super::topic::TOPOLOGY, &[1, 1, 0]))),
            None,
            "something follows"
        );
        assert_eq!(TopologyRequest::Newer(Epoch(1)).message().kind(), MessageKind::Cold);
    }

    proptest! {
        #![proptest_config(ProptestConfig { cases: 2000, failure_persistence: None, ..ProptestConfig::default() })]

        #[test]
        fn decoding_arbitrary_bytes_never_panics(tag in 0u8..5, rest in proptest::collection::vec(any::<u8>(), 0..200)) {
            let bytes = [&[tag][..], &rest].concat();
            let _ = TopologyRequest::decode(&bytes);
            let _ = TopologyResponse::decode(&frame(&PeerMessage::cold_answer(super::topic::TOPOLOGY, &bytes)));
        }
    }
}
