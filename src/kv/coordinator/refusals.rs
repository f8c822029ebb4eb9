//! The answers with which this node refuses a member's request.

use crate::replica::Failure;
use crate::wire::{PeerMessage, Refusal, RefusalReason, RefusedFrame};

pub(super) fn refusal_for<'a>(failure: &Failure, text: &'a str) -> Refusal<'a> {
    let reason = if matches!(failure, Failure::Busy { .. }) { RefusalReason::Busy } else { RefusalReason::Failed };
    Refusal { reason, text }
}

pub(super) fn refusal_message(reason: RefusalReason, text: &str) -> PeerMessage {
    PeerMessage::refused(&RefusedFrame { refusal: Refusal { reason, text }, payload: &[] })
}
