//! Watches the client of a request that waits for its turn.
//!
//! A client that gives up may repeat its request elsewhere and go on, so the request must not run later. But a client may also close
//! its sending side behind its last request, and still expect that to run. Both send the same FIN; only the first is silent before it.
//! A FIN behind input that has not been read gives no such sign, so those requests run.

use std::pin::pin;
use std::time::Duration;

use futures_util::FutureExt as _;
use tokio::time::timeout;

use crate::command::CommandError;
use crate::server::buffer_pool::BufferSet;
use crate::server::connection::{Connection, ConnectionClosed};

/// A client that has been silent for this long is waiting for its reply.
const SILENCE: Duration = Duration::from_millis(500);
const GIVEN_UP: CommandError =
    CommandError::text("ERR the client closed the connection while this request waited; it was not executed");

impl Connection {
    /// Awaits the `turn` of the next batch.
    ///
    /// # Errors
    /// The client has given up, or was killed.
    pub(super) async fn await_admission<T>(
        &mut self,
        work: &mut BufferSet,
        turn: impl Future<Output = T>,
    ) -> Result<T, ConnectionClosed> {
        if let Some(admission) = self.watch_client(work, turn).await {
            return Ok(admission);
        }
        if !self.session.client.is_closing() {
            self.exec_context(work).0.write_error(&GIVEN_UP);
            self.send(work).await?;
        }
        Err(ConnectionClosed)
    }

    async fn watch_client<T>(&mut self, work: &mut BufferSet, turn: impl Future<Output = T>) -> Option<T> {
        let mut turn = pin!(turn);
        if let Some(admission) = turn.as_mut().now_or_never() {
            return Some(admission);
        }
        drop(work.batch.take_memory());
        let mut is_silent = false;
        while !self.session.client.is_closing() {
            let admission = timeout(SILENCE, &mut turn).await.ok();
            self.time_slice.end();
            if is_silent || admission.is_none() {
                let received = work.input.len();
                let is_closed = self.is_closed(work).await;
                let has_sent_more = work.input.len() > received;
                if is_silent && is_closed && !has_sent_more {
                    break;
                }
                is_silent = !is_closed && !has_sent_more && self.has_input_room(work);
            }
            if admission.is_some() && !self.session.client.is_closing() {
                return admission;
            }
        }
        None
    }
}
