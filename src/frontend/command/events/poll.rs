//! The task that polls the other members' change feeds, and wakes the members that poll this node's.
//!
//! ```text
//! request                    answer
//! 0 (poll) | FeedPoll        FeedPage | its items
//! 1 (wake-up)                nothing
//! ```
//!
//! A poll is answered at once. A member that has nothing to report is polled again only when it sends a wake-up, when
//! its watermark is needed, or to renew the subscription, which also makes up for a lost wake-up.

use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use annulus_base::types::{NodeId, NodeNumber};
use annulus_kv::replica::{FeedPage, FeedPoll};
use annulus_kv::wire::{PeerMessage, topic};
use annulus_model::causality::Time;
use futures_util::stream::{FuturesUnordered, StreamExt as _};
use tokio::time::sleep;

use crate::command::context::Services;

const POLL: u8 = 0;
const WAKE_UP: u8 = 1;

/// How often a node that polls nobody looks for subscriptions to its own feed that have run out.
const EXPIRY_INTERVAL: Duration = Duration::from_secs(1);

/// Runs until it is dropped.
pub async fn follow_feeds(services: Arc<Services>) {
    let (feed, me) = (services.coordinator.replica().changes(), services.admin.identity().node_number);
    let mut polls = FuturesUnordered::new();
    loop {
        let mut due = feed.take_due();
        due.retain(|node| *node != me);
        if let Some(cluster) = services.coordinator.cluster().filter(|_| !due.is_empty()) {
            drop(cluster.ask(&due, topic::FEED, &[WAKE_UP]));
        }
        let (requests, pause) = services.next_polls();
        polls.extend(requests.into_iter().map(|(node, poll)| fetch_page(&services, node, poll)));
        let has_subscribers = feed.expire_subscriptions(services.feeds.clock.monotonic());
        let timer = async {
            match pause.or(has_subscribers.then_some(EXPIRY_INTERVAL)) {
                Some(pause) => sleep(pause).await,
                None => pending().await,
            }
        };
        tokio::select! {
            biased;
            Some((node, poll, page)) = polls.next() => services.receive_page(node, &poll, page),
            () = feed.any_due() => {}
            () = services.feeds.wake.notified() => {}
            () = timer => {}
        }
        // Under load one of the above is always ready.
        tokio::task::yield_now().await;
    }
}

async fn fetch_page(services: &Services, node: NodeNumber, poll: FeedPoll) -> (NodeNumber, FeedPoll, Option<FeedPage>) {
    let fetch = async {
        let request = postcard::serialize_with_flavor(&poll, vec![POLL]).ok()?;
        let (_, answer) = services.coordinator.cluster()?.ask(&[node], topic::FEED, &request).next().await?;
        let (page, items) = postcard::take_from_bytes::<FeedPage>(&answer).ok()?;
        Some(FeedPage { items: items.to_vec(), ..page })
    };
    (node, poll, fetch.await)
}

/// Answers the request of the member `from`. Returns `None` if it is malformed.
pub fn answer_feed_request(services: &Services, from: NodeId, request: &[u8]) -> Option<PeerMessage> {
    let (cluster, replica) = (services.coordinator.cluster()?, services.coordinator.replica());
    let (node, mut answer) = (cluster.member(from)?, Vec::new());
    match request.split_first()? {
        (&POLL, encoded) => {
            let (poll, _) = postcard::take_from_bytes::<FeedPoll>(encoded).ok()?;
            // This node's later writes then have later times than the watermark.
            replica.clock().observe(Time(poll.wanted_time), cluster.options().max_skew);
            let page = replica.changes().poll(node, &poll, services.feeds.clock.monotonic());
            if page.id != poll.id {
                // The task has to end the new subscription if it is not renewed.
                services.feeds.wake.notify_one();
            }
            answer = postcard::to_vec(&page).ok()?;
            answer.extend_from_slice(&page.items);
        }
        (&WAKE_UP, []) => services.feeds.mark_due(node),
        _ => return None,
    }
    Some(PeerMessage::cold_answer(topic::FEED, &answer))
}
