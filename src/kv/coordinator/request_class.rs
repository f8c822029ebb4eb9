//! Assigns the requests of peers to classes, by what they may wait for.

use annulus_base::types::Database;

use crate::coordinator::MemberService;
use crate::coordinator::leader::LeaderRequest;
use crate::coordinator::locking::txn_request_class;
use crate::peer::RequestClass;
use crate::wire::{Frame, MessageKind, first_database, is_shared_body, topic};

impl MemberService {
    /// Returns the class of `request`.
    #[must_use]
    pub fn classify(request: &Frame) -> RequestClass {
        match (request.header.kind, &request.body[..]) {
            (MessageKind::Forward, body) if body.len() > RequestClass::MAX_COMMAND_BYTES => RequestClass::LargeCommand,
            (MessageKind::Forward, _) => RequestClass::Command,
            (MessageKind::Page | MessageKind::Count, _) => RequestClass::Listing,
            (MessageKind::Cold, [topic::LEADER, bytes @ ..]) => leader_request_class(bytes),
            (MessageKind::Cold, [topic::TXN, bytes @ ..]) => txn_request_class(bytes),
            (MessageKind::Cold, [number, ..]) if topic::is_urgent(*number) => RequestClass::Urgent,
            (MessageKind::Read | MessageKind::Write, body) if is_shared_body(body) => RequestClass::Shared,
            (kind, body) if first_database(kind, body) == Some(Database::TXN_LOGS) => RequestClass::Urgent,
            _ => RequestClass::Replica,
        }
    }
}

fn leader_request_class(bytes: &[u8]) -> RequestClass {
    match postcard::from_bytes(bytes) {
        Ok(
            LeaderRequest::Repropose(_)
            | LeaderRequest::ReproposeUrgently(_)
            | LeaderRequest::ConfirmExpiries(_)
            | LeaderRequest::History(_),
        ) => RequestClass::Leader,
        // It waits for the writes that were sent before it, and so must not overtake them.
        Ok(LeaderRequest::DrainWrites) => RequestClass::Replica,
        _ => RequestClass::Urgent,
    }
}
