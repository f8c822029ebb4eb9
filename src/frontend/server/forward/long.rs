//! Forwarded commands that turn out to be long. The receiver does not keep the sender waiting, because its message has a
//! deadline and may carry other clients' commands. In place of the reply it sends one of these, which no RESP reply starts with:
//!
//! ```text
//! 1            the command has had no effect; the sender runs it as a transaction
//! 2, id u64    the sender fetches the reply with the pseudo-command `reply page` id, or gives it up with `reply close` id
//! ```
//!
//! The answer to `reply page` is the page followed by 1 if there is another and by 0 if not, or the text of an error followed by 2.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;

use annulus_base::types::{Args, Database, NodeNumber};
use annulus_kv::coordinator::{ConsistencyLevels, ForwardRetry, ForwardTarget, ForwardedReply, OutboundCommand};
use annulus_kv::replica::Failure;
use annulus_kv::wire::RespVersion;
use tokio::sync::Semaphore;
use tokio::time::Instant;

use crate::command::{CommandError, FIRST_PAGE_TIMEOUT, ResolvedCommand, StreamedReply};
use crate::server::buffer_pool::{BufferSet, RequestStep};
use crate::server::connection::{Connection, ConnectionClosed, Reactor};
use crate::server::forward::Envelope;
use crate::server::pipeline::command::{ExecContext, protocol_of};
use crate::server::pipeline::long::PageSource;

const RUN_AS_TXN: u8 = 1;
const FETCH_PAGES: u8 = 2;

const LAST_PAGE: u8 = 0;
const MORE_PAGES: u8 = 1;
const FAILED: u8 = 2;

/// How many pages a reactor fetches from one node at a time. Other requests to that node wait behind them.
const PAGES_IN_FLIGHT: usize = 4;

/// The queues for fetching pages, by node and by whether the page is the first. A reply expires sooner before that.
#[derive(Default)]
pub(in crate::server) struct PageQueues(RefCell<BTreeMap<(NodeNumber, bool), Rc<Semaphore>>>);

impl PageQueues {
    fn get(&self, node: NodeNumber, is_first: bool) -> Rc<Semaphore> {
        Rc::clone(self.0.borrow_mut().entry((node, is_first)).or_insert_with(|| Semaphore::new(PAGES_IN_FLIGHT).into()))
    }
}

/// Whether `reply` says that its command is long.
#[inline]
pub(super) fn is_long(reply: &ForwardedReply) -> bool {
    matches!(reply.bytes.first(), Some(&(RUN_AS_TXN | FETCH_PAGES)))
}

/// The node and number of `reply`, if it is streamed and may expire before its first page is fetched, because the replies
/// before it have taken long since its command was `sent`. The caller closes it and runs the read again.
#[inline]
pub(super) fn stale_stream(reply: &Result<ForwardedReply, Failure>, sent: Instant) -> Option<(NodeNumber, u64)> {
    let reply = reply.as_ref().ok()?;
    let id = u64::from_le_bytes(reply.bytes.strip_prefix(&[FETCH_PAGES])?.try_into().ok()?);
    (sent.elapsed() > FIRST_PAGE_TIMEOUT / 4).then_some((reply.node, id))
}

impl ExecContext<'_> {
    /// Answers a forwarded command whose operation was long.
    pub(super) fn return_long(&mut self, resolved: ResolvedCommand, args: Args<'_>) {
        let coordinator = &self.services.coordinator;
        let protocol = protocol_of(self.session);
        let begin = |snapshot| StreamedReply::begin(self.services, (resolved.command, args), snapshot, protocol);
        let Some(reply) = self.batch.take_snapshot().and_then(begin) else { return self.output.push(RUN_AS_TXN) };
        match self.services.remote_replies.open(coordinator, reply) {
            Ok(id) => self.output.extend([FETCH_PAGES].into_iter().chain(id.to_le_bytes())),
            Err(failure) => self.write_error(&CommandError::from(&failure)),
        }
    }

    pub(super) async fn answer_page_request(&mut self, id: u64) {
        let (page, end) = match self.services.remote_replies.next_page(&self.services.coordinator, id).await {
            Ok((page, has_more)) => (page, if has_more { MORE_PAGES } else { LAST_PAGE }),
            Err(failure) => (failure.to_string().into_bytes(), FAILED),
        };
        *self.output = page;
        self.output.push(end);
    }
}

impl Reactor {
    /// Returns the next page of the reply `id` on `node`, and whether another follows.
    pub(in crate::server) async fn fetch_page(
        &self,
        node: NodeNumber,
        id: u64,
        is_first: bool,
    ) -> Result<(Vec<u8>, bool), Failure> {
        let queue = self.page_queues.get(node, is_first);
        let _permit = queue.acquire().await.expect("the semaphore is never closed");
        let mut page = self.ask_about_reply(node, Envelope::NextPage(id)).await?.bytes;
        match page.pop() {
            Some(end @ (LAST_PAGE | MORE_PAGES)) => Ok((page, end == MORE_PAGES)),
            _ => Err(Failure::Unavailable(String::from_utf8_lossy(&page).into())),
        }
    }

    /// Lets `node` drop the reply `id`. It does that after a timeout if this fails.
    pub(in crate::server) async fn close_reply(&self, node: NodeNumber, id: u64) {
        drop(self.ask_about_reply(node, Envelope::CloseReply(id)).await);
    }

    async fn ask_about_reply(&self, node: NodeNumber, request: Envelope<'_>) -> Result<ForwardedReply, Failure> {
        let args = request.encode();
        let command = OutboundCommand::new(args.args(), Database(0), ConsistencyLevels::default(), RespVersion::Resp2);
        let target = ForwardTarget { members: &[node], retry: ForwardRetry::IfUnsent, receipt: None, as_of: None };
        self.send_or_serve(target, &[command]).await.pop().unwrap_or(Err(Failure::Stopping))
    }
}

impl Connection {
    /// Finishes the command at `index`, which another node has found to be long.
    pub(super) async fn finish_forwarded_long(
        &mut self,
        work: &mut BufferSet,
        index: usize,
        reply: ForwardedReply,
    ) -> Result<(), ConnectionClosed> {
        if let [FETCH_PAGES, id @ ..] = &reply.bytes[..] {
            let id = u64::from_le_bytes(id.try_into().map_err(|_| ConnectionClosed)?);
            return self.stream_reply(work, index, PageSource::Remote(reply.node, id)).await;
        }
        let entry = &work.entries[index];
        let levels = match &entry.step {
            RequestStep::Forward(_, target) => target.levels,
            _ => work.batch.levels(entry.operations.start),
        };
        let resolved = entry.step.command().ok_or(ConnectionClosed)?;
        self.run_long(work, index, resolved, levels).await;
        Ok(())
    }
}
