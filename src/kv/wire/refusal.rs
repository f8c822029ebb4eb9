//! Refusals: why a node did not execute one item or a whole frame.

use std::borrow::Cow;

use annulus_base::codec::{Reader, put_bytes};
use annulus_base::types::plain;

use crate::wire::{TEXT_LIMIT, WireError};

/// The reason for a refusal, which determines how the requester reacts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum RefusalReason {
    /// The node is not a replica of the partition, or may not coordinate it. Try another node.
    NotMember = 1,
    /// The node uses another topology. The header has its epoch, and a newer topology is attached.
    OtherEpoch = 2,
    /// The dot is too far ahead of the node's clock.
    Skew = 3,
    /// The node is overloaded. Try another node, or later.
    Busy = 4,
    /// The dot's time is closed or fenced on the node. Use a new dot, or anti-entropy.
    Fenced = 5,
    /// The deadline passed before execution began.
    Late = 6,
    /// The message is invalid.
    Malformed = 7,
    /// Any other failure, described by the text. A forwarded command was executed but is not known to be durable.
    Failed = 8,
    /// The record was computed under a superseded ballot. The key must be reproposed first.
    Deposed = 9,
    /// A transaction has locked the key of an item in a shared message. A record is stored, but this is no acknowledgement.
    Locked = 10,
}

const REASONS: [RefusalReason; 10] = [
    RefusalReason::NotMember,
    RefusalReason::OtherEpoch,
    RefusalReason::Skew,
    RefusalReason::Busy,
    RefusalReason::Fenced,
    RefusalReason::Late,
    RefusalReason::Malformed,
    RefusalReason::Failed,
    RefusalReason::Deposed,
    RefusalReason::Locked,
];

/// A refusal of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Refusal<'a> {
    /// Why the request was refused.
    pub reason: RefusalReason,
    /// A human-readable explanation, truncated at [`TEXT_LIMIT`].
    pub text: &'a str,
}

impl<'a> Refusal<'a> {
    /// Creates a refusal without text.
    #[must_use]
    pub fn bare(reason: RefusalReason) -> Self {
        Refusal { reason, text: "" }
    }

    #[cold]
    pub(super) fn put(&self, out: &mut Vec<u8>) {
        out.push(self.reason as u8);
        let end = self.text.floor_char_boundary(TEXT_LIMIT);
        put_bytes(out, self.text.get(..end).unwrap_or_default().as_bytes());
    }

    pub(super) fn take(reader: &mut Reader<'a>) -> Result<Self, WireError> {
        let byte = reader.u8()?;
        let reason = REASONS.into_iter().find(|reason| *reason as u8 == byte);
        let reason = reason.ok_or_else(|| WireError::value("reason", byte))?;
        let text = reader.prefixed()?;
        let text = if text.len() <= TEXT_LIMIT { str::from_utf8(text).ok() } else { None };
        let text = text.ok_or(WireError::Text)?;
        // No node sends control characters, and the text ends up in logs and on terminals.
        let is_plain = matches!(plain(text), Cow::Borrowed(_));
        Ok(Refusal { reason, text: if is_plain { text } else { "for a reason that cannot be shown" } })
    }
}

/// The refusal of a whole frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RefusedFrame<'a> {
    /// The reason and text.
    pub refusal: Refusal<'a>,
    /// Data for the requester: the newer topology for [`RefusalReason::OtherEpoch`], otherwise empty.
    pub payload: &'a [u8],
}
