//! Closes a connection whose fence no longer holds. A client cannot do that itself, because it may be suspended between
//! its check and its write, or in the middle of a request.
//!
//! Invariant: a fenced connection starts a batch, or a further part of one, only within [`FENCE_LEASE`] of the beginning
//! of a quorum read that found the expected value.

use std::time::Duration;

use annulus_kv::coordinator::{Batch, ExecMode};
use annulus_kv::replica::{Action, Failure};
use annulus_kv::wire::ErrorKind;
use tokio::time::sleep;

use crate::command::{CommandError, OwnedArgs, resolve};
use crate::server::buffer_pool::BufferSet;
use crate::server::connection::{Connection, ConnectionClosed};
use crate::session::{FENCE_LEASE, FenceCondition};

const FENCED: CommandError = CommandError::text("FENCED the key of this connection's fence was changed or removed");
const TOO_SLOW: CommandError = CommandError::new(
    ErrorKind::Unavailable,
    "UNAVAILABLE quorum reads of the key of this connection's fence take over a second; check the nodes' disks and network",
);
/// How many successful reads may outlast their own lease before the connection is closed.
const MAX_LATE_READS: usize = 3;
/// The pause before a key that was unavailable is read again.
const RETRY_DELAY: Duration = Duration::from_millis(100);

impl Connection {
    /// Whether the connection has a fence that must be checked before another command starts.
    #[inline]
    pub(super) fn is_fence_due(&self) -> bool {
        self.session.fence.as_ref().is_some_and(|fence| self.reactor.clock.monotonic() >= fence.lease_end)
    }

    /// Renews the lease, or ends the connection with an error reply.
    #[cold]
    pub(super) async fn check_fence(&mut self, work: &mut BufferSet) -> Result<(), ConnectionClosed> {
        let Some(error) = self.renew_lease(work).await? else { return Ok(()) };
        self.exec_context(work).0.write_error(&error);
        self.send(work).await?;
        Err(ConnectionClosed)
    }

    /// Like [`Connection::check_fence`], but sends nothing, because the batch's earlier replies are not yet durable.
    #[cold]
    pub(super) async fn check_fence_in_batch(&mut self, work: &mut BufferSet) -> Result<(), ConnectionClosed> {
        self.renew_lease(work).await?.map_or(Ok(()), |_| Err(ConnectionClosed))
    }

    /// Waits until the connection has a lease, or returns the reason why it gets none.
    async fn renew_lease(&mut self, work: &mut BufferSet) -> Result<Option<CommandError>, ConnectionClosed> {
        let mut reads = 0;
        while reads < MAX_LATE_READS {
            let Some(fence) = &self.session.fence else { return Ok(None) };
            // HELLO needs no permission, and the fence would reveal the value.
            for condition in &fence.conditions {
                let get: OwnedArgs = [&b"GET"[..], &condition.key[..]].into_iter().collect();
                if let Some(error) = resolve(get.args()).map_or_else(Some, |it| self.permission_error(it, get.args())) {
                    return Ok(Some(error));
                }
            }
            let begun = self.reactor.clock.monotonic();
            match self.fence_holds(&fence.conditions).await {
                Ok(true) => {
                    self.session.fence.iter_mut().for_each(|fence| fence.lease_end = begun + FENCE_LEASE);
                    reads += 1;
                }
                Ok(false) | Err(Failure::WrongKind) => return Ok(Some(FENCED)),
                Err(Failure::Stopping) => return Err(ConnectionClosed),
                Err(_) => sleep(RETRY_DELAY).await,
            }
            if !self.is_fence_due() {
                return Ok(None);
            }
            if self.session.client.is_closing() || self.is_closed(work).await {
                return Err(ConnectionClosed);
            }
        }
        Ok(Some(TOO_SLOW))
    }

    /// Reads the keys at `QUORUM`, whatever the connection's level is.
    async fn fence_holds(&self, conditions: &[FenceCondition]) -> Result<bool, Failure> {
        let coordinator = &self.reactor.services.coordinator;
        let mut batch = Batch::default();
        for condition in conditions {
            batch.clear(coordinator.replica().clock().now_at(self.reactor.clock.monotonic()));
            batch.set_commit_queue(&self.reactor.commit);
            let key = batch.store(&condition.key);
            let index = batch.push(condition.database, key, Action::Read);
            coordinator.execute(ExecMode::Each, &mut batch, &[], index + 1).await;
            if let Some(failure) = batch.failure(index, index + 1) {
                return Err(failure.clone());
            }
            if !batch.value(index).is_some_and(|value| value.starts_with(&condition.prefix)) {
                return Ok(false);
            }
        }
        Ok(true)
    }
}
