//! Receives a long value as an [upload](Upload), and puts its handle into the request.
//!
//! Invariant: all earlier requests have been executed or queued, so the connection has the database and user of this one.
//! Invariant: an upload is kept until its command has been answered.

use std::future::poll_fn;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use annulus_base::types::Args;
use annulus_kv::replica::{Failure, UPLOAD_PAGE_BYTES, Upload};
use annulus_resp::LongArgument;
use tokio::time::timeout;

use crate::command::{CommandError, OwnedArgs, is_string_next, may_upload_next, resolve};
use crate::server::buffer_pool::BufferSet;
use crate::server::connection::{Connection, ConnectionClosed, STALL_CHECK_INTERVAL};

/// The uploads of a connection.
#[derive(Default)]
pub(super) struct Uploads {
    /// Those of its current request and its `MULTI` block.
    open: Vec<Arc<Upload>>,
    /// The reply to the request that is being skipped.
    pub(super) refusal: Option<CommandError>,
}

impl Connection {
    /// Drops the uploads that no request refers to any more. All complete requests must have been executed or queued.
    #[inline]
    pub(super) fn release_uploads(&mut self) {
        if let Some(uploads) = &mut self.uploads
            && self.session.queue.is_none()
            && !self.scanner.has_replaced_argument()
        {
            uploads.open = Vec::new();
        }
    }

    /// Decides about the argument at which the scanner has stopped, and receives it if it is an upload.
    pub(super) async fn take_long_argument(
        &mut self,
        work: &mut BufferSet,
        argument: LongArgument,
    ) -> Result<(), ConnectionClosed> {
        let coordinator = Arc::clone(&self.reactor.services.coordinator);
        let begun = Args::new(&work.input, &work.spans[argument.earlier.clone()]);
        let bytes = argument.bytes;
        let limit = || coordinator.replica().large_store().max_string_bytes_for(begun.get(1).len());
        let is_wanted = |limit: &usize| argument.exceeds_limit || bytes <= *limit && self.prefers_upload(begun);
        let Some(limit) = may_upload_next(begun).then(limit).flatten().filter(is_wanted) else {
            self.scanner.keep_long_argument(&work.input, &mut work.spans);
            return Ok(());
        };
        let is_too_large = || (bytes > limit).then(|| CommandError::from(&Failure::StringTooLarge { bytes, limit }));
        if let Some(error) = self.refusal_of(begun).or_else(is_too_large) {
            self.refuse_upload(work, error, bytes);
            return Ok(());
        }
        let (upload, handle) = coordinator.begin_upload(self.session.database, begun.get(1), bytes);
        let line = argument.line;
        // The input from `start` on has not been written yet.
        let mut start = 0;
        for offset in (0..bytes).step_by(UPLOAD_PAGE_BYTES) {
            let len = UPLOAD_PAGE_BYTES.min(bytes - offset);
            if work.input.len() < line.end + start + len {
                work.input.drain(line.end..line.end + std::mem::take(&mut start));
                self.receive_until(work, line.end + len).await?;
            }
            if let Err(failure) =
                coordinator.write_upload(&upload, offset, &work.input[line.end + start..][..len]).await
            {
                work.input.drain(line.end..line.end + start);
                self.refuse_upload(work, CommandError::from(&failure), bytes - offset);
                return Ok(());
            }
            start += len;
            self.share.end_turn();
        }
        work.input
            .splice(line.start..line.end + start, [format!("${}\r\n", handle.len()).into_bytes(), handle].concat());
        self.scanner.rescan_long_argument();
        self.uploads.get_or_insert_default().open.push(upload);
        self.time_slice.end();
        Ok(())
    }

    /// Whether to upload a value that could also be kept in memory. That of a field would copy its hash. In a cluster, only a
    /// whole string is sure to remain as a sibling, and can be read from another replica if one fails.
    fn prefers_upload(&self, begun: Args<'_>) -> bool {
        let coordinator = &self.reactor.services.coordinator;
        is_string_next(begun) && coordinator.is_standalone() && coordinator.replica().engine().check_space().is_ok()
    }

    /// The error that a request which begins so is certain to get. A client that may not write must not fill the disk.
    fn refusal_of(&self, begun: Args<'_>) -> Option<CommandError> {
        let padded = |count| begun.iter().take(2).chain(std::iter::repeat(&b""[..])).take(count).collect::<OwnedArgs>();
        let args = (3..=6).map(padded).find(|args| resolve(args.args()).is_ok())?;
        self.restriction(args.args(), resolve(args.args()).ok()?)
    }

    /// Skips the request, whose long argument has `left` more bytes.
    fn refuse_upload(&mut self, work: &mut BufferSet, error: CommandError, left: usize) {
        self.uploads.get_or_insert_default().refusal = Some(error);
        self.scanner.refuse_long_argument(left, &mut work.spans);
    }

    /// Receives input until there are `bytes` of it.
    async fn receive_until(&mut self, work: &mut BufferSet, bytes: usize) -> Result<(), ConnectionClosed> {
        let mut last_input = self.reactor.clock.monotonic();
        while work.input.len() < bytes {
            self.update_share(work);
            if self.share.is_full() {
                self.wait_for_budget(work).await?;
            }
            if self.at_eof || self.session.client.is_closing() {
                return Err(ConnectionClosed);
            }
            work.input.reserve_exact(bytes - work.input.len());
            match timeout(STALL_CHECK_INTERVAL, poll_fn(|context| self.poll_receive(&mut work.input, context))).await {
                Ok(true) => last_input = self.reactor.clock.monotonic(),
                Ok(false) => return Err(ConnectionClosed),
                Err(_) if self.is_due_for_eviction(last_input) => return Err(self.evict(work).await),
                Err(_) => {}
            }
        }
        self.session.client.active_ms.store(self.reactor.clock.wall_ms(), Ordering::Relaxed);
        Ok(())
    }
}
