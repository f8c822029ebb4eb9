//! Messages as values: an encoded message to send, and the decoded requests and responses.

use annulus_base::codec::Reader;
use annulus_base::types::{Args, Database};
use bytes::Bytes;

use crate::wire::batch::first_item;
use crate::wire::body::{Body, Order};
use crate::wire::page::read_count;
use crate::wire::{
    Frame, IncomingCommand, KeyCountRequest, KeyPageRequest, KeyPageResponse, MessageItems, MessageKind, ReadAnswer,
    ReadItem, Refusal, RefusedFrame, Reply, WireError, WriteAnswer, WriteItem,
};

/// An encoded message, which may be sent to several nodes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PeerMessage {
    kind: MessageKind,
    body: Body,
    is_timed_by_progress: bool,
}

impl PeerMessage {
    #[inline]
    pub(super) fn new(kind: MessageKind, body: Body) -> Self {
        PeerMessage { kind, body, is_timed_by_progress: false }
    }

    /// Makes the timeout of this request start again whenever a transfer on its connection makes progress. That may be the
    /// request, its response, or anything that they wait behind. It still times out once its receiver has had it for that long,
    /// which is reported for writes and for the urgent class.
    pub(crate) fn timed_by_progress(self) -> Self {
        PeerMessage { is_timed_by_progress: true, ..self }
    }

    /// See [`PeerMessage::timed_by_progress`].
    pub(crate) fn is_timed_by_progress(&self) -> bool {
        self.is_timed_by_progress
    }

    /// Creates a liveness check.
    #[must_use]
    pub(crate) fn ping() -> Self {
        PeerMessage::new(MessageKind::Ping, Vec::new().into())
    }

    /// Creates the response to a ping.
    #[must_use]
    pub fn pong() -> Self {
        PeerMessage::new(MessageKind::Pong, Vec::new().into())
    }

    /// Creates a cold request with a payload in the encoding of `topic`. No later request overtakes it.
    #[must_use]
    pub fn cold(topic: u8, bytes: &[u8]) -> Self {
        PeerMessage::new(MessageKind::Cold, Body::from(with_topic(topic, bytes)).with_order(Order::Kept))
    }

    /// Like [`PeerMessage::cold`], for a payload that `put` appends in place.
    pub(crate) fn cold_with(topic: u8, put: impl FnOnce(Vec<u8>) -> Vec<u8>) -> Self {
        PeerMessage::new(MessageKind::Cold, Body::from(put(vec![topic])).with_order(Order::Kept))
    }

    /// Lets later requests overtake this one unless it fits into a fragment.
    pub(crate) fn in_fragments(self) -> Self {
        self.with_guard(())
    }

    /// Lets later requests overtake this one if it is large.
    pub(crate) fn unordered(self) -> Self {
        PeerMessage { body: self.body.with_order(Order::Any), ..self }
    }

    /// Keeps `guard` until the last fragment of this response is sent. A response that fits into one drops it at once.
    #[must_use]
    pub fn with_guard(self, guard: impl Send + 'static) -> Self {
        PeerMessage { body: self.body.with_guard(guard), ..self }
    }

    /// Creates a cold response with a payload in the encoding of `topic`.
    #[must_use]
    pub fn cold_answer(topic: u8, bytes: &[u8]) -> Self {
        PeerMessage::new(MessageKind::ColdAnswer, with_topic(topic, bytes).into())
    }

    /// Like [`PeerMessage::cold_answer`], but reuses the memory of a long payload.
    pub(crate) fn cold_answer_from(topic: u8, mut bytes: Vec<u8>) -> Self {
        bytes.insert(0, topic);
        PeerMessage::new(MessageKind::ColdAnswer, bytes.into())
    }

    /// Creates the refusal of a whole frame.
    #[must_use]
    pub fn refused(refused: &RefusedFrame<'_>) -> Self {
        let mut body = Vec::new();
        refused.refusal.put(&mut body);
        body.extend_from_slice(refused.payload);
        PeerMessage::new(MessageKind::Refused, body.into())
    }

    /// Returns its kind.
    #[must_use]
    pub fn kind(&self) -> MessageKind {
        self.kind
    }

    /// Returns its encoded body.
    #[must_use]
    pub fn body(&self) -> &[u8] {
        &self.body
    }

    /// Returns its body if that may be sent in fragments.
    #[inline]
    pub(crate) fn divisible_body(&self) -> Option<&Bytes> {
        if let Body::Large(bytes, Order::Any) = &self.body { Some(bytes) } else { None }
    }
}

fn with_topic(topic: u8, bytes: &[u8]) -> Vec<u8> {
    let mut body = Vec::with_capacity(1 + bytes.len());
    body.push(topic);
    body.extend_from_slice(bytes);
    body
}

/// A decoded request that borrows its frame.
#[derive(Clone, Debug)]
pub enum PeerRequest<'a> {
    /// A liveness check.
    Ping,
    /// Cells to read.
    Read(MessageItems<'a, ReadItem<'a>>),
    /// Records to merge.
    Write(MessageItems<'a, WriteItem<'a>>),
    /// Commands to execute.
    Forward(MessageItems<'a, IncomingCommand<'a>>),
    /// A request for a page of keys.
    Page(KeyPageRequest<'a>),
    /// A request for the number of keys in some slots.
    Count(KeyCountRequest),
    /// A request that another module encodes.
    Cold {
        /// The module's topic.
        topic: u8,
        /// The payload in that topic's encoding.
        bytes: &'a [u8],
    },
}

impl<'a> PeerRequest<'a> {
    /// Decodes the body of a frame.
    ///
    /// # Errors
    /// It is not a valid request.
    pub fn decode(frame: &'a Frame) -> Result<Self, WireError> {
        let body = &frame.body[..];
        match frame.header.kind {
            MessageKind::Ping => Reader::new(body).end().map(|()| PeerRequest::Ping).map_err(WireError::from),
            MessageKind::Read => MessageItems::decode(body).map(PeerRequest::Read),
            MessageKind::Write => MessageItems::decode(body).map(PeerRequest::Write),
            MessageKind::Forward => MessageItems::decode(body).map(PeerRequest::Forward),
            MessageKind::Page => KeyPageRequest::decode(body).map(PeerRequest::Page),
            MessageKind::Count => KeyCountRequest::decode(body).map(PeerRequest::Count),
            MessageKind::Cold => read_topic(body).map(|(topic, bytes)| PeerRequest::Cold { topic, bytes }),
            answer => Err(WireError::value("kind of request", answer as u8)),
        }
    }
}

/// Returns the database of the first item of a read or write request.
#[inline]
pub(crate) fn first_database(kind: MessageKind, body: &[u8]) -> Option<Database> {
    match kind {
        MessageKind::Read => first_item::<ReadItem<'_>>(body).map(|item| item.database),
        MessageKind::Write => first_item::<WriteItem<'_>>(body).map(|item| item.database),
        _ => None,
    }
}

/// Returns the indexes of the keys among a command's arguments, which only the command table knows.
pub(crate) type KeyIndexesFn = fn(Args<'_>) -> Vec<usize>;

/// Calls `visit` for each key of a read, write or forward request. Returns `false` for any other or malformed message, or
/// if a command has no key.
pub(crate) fn for_each_key(
    kind: MessageKind,
    body: &[u8],
    key_indexes: KeyIndexesFn,
    visit: &mut dyn FnMut(Database, &[u8]),
) -> bool {
    match kind {
        MessageKind::Read => MessageItems::decode(body)
            .map(|items| items.for_each(|item: ReadItem<'_>| visit(item.database, item.key)))
            .is_ok(),
        MessageKind::Write => MessageItems::decode(body)
            .map(|items| items.for_each(|item: WriteItem<'_>| visit(item.database, item.key)))
            .is_ok(),
        MessageKind::Forward => MessageItems::decode(body).is_ok_and(|mut items| {
            items.all(|command: IncomingCommand<'_>| {
                let spans: Vec<_> = command.arguments.spans().collect();
                let args = Args::new(body, &spans);
                let keys = key_indexes(args);
                keys.iter().for_each(|key| visit(command.database, args.get(*key)));
                !keys.is_empty()
            })
        }),
        _ => false,
    }
}

/// A decoded response that borrows its frame.
#[derive(Clone, Debug)]
pub enum PeerResponse<'a> {
    /// The response to a ping.
    Pong,
    /// One answer per cell, in request order.
    Read(MessageItems<'a, ReadAnswer<'a>>),
    /// One answer per record, in request order.
    Write(MessageItems<'a, WriteAnswer<'a>>),
    /// One reply per command, in request order.
    Forward(MessageItems<'a, Reply<'a>>),
    /// A page of keys.
    Page(KeyPageResponse<'a>),
    /// A number of keys.
    Count(u64),
    /// A response that another module encodes.
    Cold {
        /// The module's topic.
        topic: u8,
        /// The payload in that topic's encoding.
        bytes: &'a [u8],
    },
    /// Nothing of the request was executed.
    Refused(RefusedFrame<'a>),
}

impl<'a> PeerResponse<'a> {
    /// Decodes the body of a frame. The requester must check that the number of answers matches its items.
    ///
    /// # Errors
    /// It is not a valid response.
    pub fn decode(frame: &'a Frame) -> Result<Self, WireError> {
        let body = &frame.body[..];
        match frame.header.kind {
            MessageKind::Pong => Reader::new(body).end().map(|()| PeerResponse::Pong).map_err(WireError::from),
            MessageKind::ReadAnswer => MessageItems::decode(body).map(PeerResponse::Read),
            MessageKind::WriteAnswer => MessageItems::decode(body).map(PeerResponse::Write),
            MessageKind::ForwardAnswer => MessageItems::decode(body).map(PeerResponse::Forward),
            MessageKind::PageAnswer => KeyPageResponse::decode(body).map(PeerResponse::Page),
            MessageKind::CountAnswer => read_count(body).map(PeerResponse::Count),
            MessageKind::ColdAnswer => read_topic(body).map(|(topic, bytes)| PeerResponse::Cold { topic, bytes }),
            MessageKind::Refused => {
                let mut reader = Reader::new(body);
                Ok(PeerResponse::Refused(RefusedFrame { refusal: Refusal::take(&mut reader)?, payload: reader.rest() }))
            }
            request => Err(WireError::value("kind of response", request as u8)),
        }
    }
}

fn read_topic(body: &[u8]) -> Result<(u8, &[u8]), WireError> {
    let mut reader = Reader::new(body);
    Ok((reader.u8()?, reader.rest()))
}
