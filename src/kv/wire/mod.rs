//! The wire protocol between nodes: frames and the messages in them.
//!
//! Read in this order: `format.rs` (kinds and limits), `frame.rs` (headers and framing), `batch.rs` (messages with many
//! items), the hot-path items in `read.rs`, `write.rs` and `forward.rs`, then `verdict.rs`, `page.rs`, `refusal.rs` and
//! `message.rs` (requests and responses as enums).
//!
//! Hot-path messages have explicit encoders and are decoded without copying: a decoded message borrows its frame and is
//! validated once, after which no access can fail. Rare or evolving messages (gossip, consensus, joining) travel as
//! *cold* messages: a topic (`topic.rs`) and opaque bytes that their own module encodes.
//!
//! Connections, retries and deadlines are in `peer`. Records are passed through as bytes; their meaning is in
//! `causality`.
//!
//! Invariant: untrusted bytes never cause a panic, or an allocation for a length that they only announce.
//! Invariant: each message has exactly one encoding; decoding rejects anything that encoding would not produce.

mod batch;
mod blob;
mod body;
mod error;
mod error_reply;
mod format;
mod forward;
mod frame;
mod message;
mod page;
mod read;
mod refusal;
#[cfg(test)]
mod tests;
pub mod topic;
mod verdict;
mod write;

pub use batch::MessageBuilder;
pub(crate) use batch::{DecodeItem, EncodeItem, MessageItems, is_shared_body};
pub(crate) use blob::{Blob, append, encode_after, put_slice};
pub(crate) use error::WireError;
pub use error_reply::{ErrorClass, ErrorEffect, ErrorKind, ErrorReply};
pub use format::MessageKind;
pub(crate) use format::{BODY_LIMIT, FRAME_LIMIT, FRAME_OVERHEAD, ITEMS_LIMIT, TEXT_LIMIT};
pub(crate) use forward::Piggyback;
pub use forward::{IncomingCommand, OutgoingCommand, Reply, RespVersion, WatchedFingerprint};
pub(crate) use frame::put_fragment;
pub use frame::{Frame, FrameDecoder, FrameHeader, put_frame};
pub(crate) use message::{KeyIndexesFn, first_database, for_each_key};
pub use message::{PeerMessage, PeerRequest, PeerResponse};
pub(crate) use page::count_answer;
pub use page::{KeyCountRequest, KeyPageRequest, KeyPageResponse, SlotSet};
pub(crate) use read::{DigestEncoder, ReadAnswer, RecordDigest};
pub use read::{ReadExtent, ReadItem};
pub use refusal::{Refusal, RefusalReason, RefusedFrame};
pub use verdict::CommandVerdict;
pub use write::WriteItem;
pub(crate) use write::{WriteAnswer, WriteOrigin};
