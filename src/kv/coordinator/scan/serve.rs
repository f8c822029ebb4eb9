//! The replica side of cluster-wide scans and counts. An answer is sent once the data that it shows is durable.

use annulus_model::quorum::ConsistencyLevel;

use crate::coordinator::member_service::MemberService;
use crate::coordinator::refusals::{refusal_for, refusal_message};
use crate::coordinator::scan::{await_local_locks, peer_page_order};
use crate::replica::Failure;
use crate::wire::{
    KeyCountRequest, KeyPageRequest, KeyPageResponse, PeerMessage, Refusal, RefusalReason, count_answer,
};

impl MemberService {
    /// Returns a page of local keys.
    pub(in crate::coordinator) async fn serve_page(&self, ask: &KeyPageRequest<'_>) -> PeerMessage {
        let order = peer_page_order(ask, self.coordinator().replica().clock().hlc_now().wall_ms());
        match self.coordinator().local_page(order, ConsistencyLevel::Quorum).await {
            Ok(page) => {
                let keys = page.keys.iter().zip(&page.hashes).map(|(key, mark)| (*mark, key.of(&page.bytes)));
                self.reply_when_durable(KeyPageResponse::message(page.cursor, page.examined as u64, keys)).await
            }
            Err(failure) => failure_message(&failure),
        }
    }

    /// Returns the number of local keys in the requested slots.
    pub(in crate::coordinator) async fn serve_count(&self, ask: &KeyCountRequest) -> PeerMessage {
        if let Err(failure) = await_local_locks(self.coordinator(), ConsistencyLevel::Quorum).await {
            return failure_message(&failure);
        }
        let replica = self.coordinator().replica();
        let count = ask.slots.iter().map(|slot| replica.live_count_in(slot, ask.database)).sum();
        self.reply_when_durable(count_answer(count)).await
    }

    /// Returns `message` once everything read so far is durable.
    async fn reply_when_durable(&self, message: PeerMessage) -> PeerMessage {
        let position = self.coordinator().replica().visible_lsn();
        match self.await_durable(position).await {
            Ok(()) => message,
            Err(failure) => refusal_message(RefusalReason::Failed, &failure),
        }
    }
}

fn failure_message(failure: &Failure) -> PeerMessage {
    let text = failure.to_string();
    let Refusal { reason, text } = refusal_for(failure, &text);
    refusal_message(reason, text)
}
