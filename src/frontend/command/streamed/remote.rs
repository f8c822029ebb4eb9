//! The streamed replies that other nodes fetch from this one, page by page, for their clients.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use annulus_kv::coordinator::Coordinator;
use annulus_kv::replica::Failure;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

use crate::command::streamed::StreamedReply;

/// The most replies that are kept at a time.
const MAX_REPLIES: usize = 4096;
/// A reply is dropped if no page is requested for this long. The other node disconnects a stalled client sooner.
const IDLE_TIMEOUT: Duration = Duration::from_secs(120);
/// The first page is requested soon, unless the answer was lost or another replica's was used.
pub(crate) const FIRST_PAGE_TIMEOUT: Duration = Duration::from_secs(10);
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

struct OpenReply {
    /// `None` while a page is being written.
    reply: Option<StreamedReply>,
    expires: Instant,
}

/// The replies by a random number.
#[derive(Default)]
pub struct RemoteReplies(Mutex<BTreeMap<u64, OpenReply>>);

impl RemoteReplies {
    /// Keeps `reply` until it is finished, closed or abandoned, and returns its number.
    pub(crate) fn open(self: &Arc<Self>, coordinator: &Coordinator, reply: StreamedReply) -> Result<u64, Failure> {
        let (id, mut all) = (coordinator.replica().next_random(), self.0.lock());
        if all.len() >= MAX_REPLIES || all.contains_key(&id) {
            return Err(Failure::Unavailable("too many large replies are being sent through other nodes".into()));
        }
        all.insert(id, OpenReply { reply: Some(reply), expires: Instant::now() + FIRST_PAGE_TIMEOUT });
        let replies = Arc::downgrade(self);
        drop(tokio::spawn(async move {
            while replies.upgrade().is_some_and(|replies| replies.keep_unless_expired(id)) {
                sleep(CHECK_INTERVAL).await;
            }
        }));
        Ok(id)
    }

    fn keep_unless_expired(&self, id: u64) -> bool {
        let is_kept = self.0.lock().get(&id).is_some_and(|open| Instant::now() < open.expires);
        if !is_kept {
            self.close(id);
        }
        is_kept
    }

    /// Returns the next page of a reply, and whether another follows.
    pub(crate) async fn next_page(&self, coordinator: &Coordinator, id: u64) -> Result<(Vec<u8>, bool), Failure> {
        let reply = self.0.lock().get_mut(&id).and_then(|open| open.reply.take());
        let reply = reply.ok_or_else(|| Failure::Unavailable("the replica has dropped the reply".into()))?;
        let (page, rest) = reply.next_page(coordinator).await.inspect_err(|_| self.close(id))?;
        if rest.is_none() {
            self.close(id);
            return Ok((page, false));
        }
        if let Some(open) = self.0.lock().get_mut(&id) {
            *open = OpenReply { reply: rest, expires: Instant::now() + IDLE_TIMEOUT };
        }
        Ok((page, true))
    }

    pub(crate) fn close(&self, id: u64) {
        let open = self.0.lock().remove(&id);
        drop(open);
    }
}
