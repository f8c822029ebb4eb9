//! When a blocked XREADGROUP looks for entries to claim. They become idle without a write, so no wake-up announces them.

use std::time::Duration;

use annulus_resp::parse_i64;
use tokio::time::Instant;

use crate::command::GroupReader;
use crate::server::buffer_pool::BufferSet;
use crate::server::connection::Connection;

/// The pause after a failed probe.
const DEFAULT_DELAY: Duration = Duration::from_secs(1);

/// The time of the next search of the pending entries.
#[derive(Default)]
pub(super) struct ClaimTimer(Option<Instant>);

impl ClaimTimer {
    /// Returns `reader` for a retry that starts now: without CLAIM, unless a search is due.
    pub(super) fn reader<'a>(&mut self, reader: GroupReader<'a>) -> GroupReader<'a> {
        self.0.take_if(|due| *due <= Instant::now());
        if self.0.is_some() { reader.without_claim() } else { reader }
    }
}

impl Connection {
    /// Returns when the next search is due, if `reader` claims entries.
    pub(super) async fn next_claim<'a>(
        &mut self,
        work: &mut BufferSet,
        timer: &mut ClaimTimer,
        reader: Option<GroupReader<'a>>,
        keys: impl Iterator<Item = &'a [u8]>,
    ) -> Option<Instant> {
        if timer.0.is_none() {
            for key in keys {
                self.read(work, &reader?.claim_probe(key)?).await;
                let delay_ms = work.output.strip_prefix(b":").and_then(|line| parse_i64(line.trim_ascii_end()));
                let due = Instant::now() + delay_ms.map_or(DEFAULT_DELAY, |ms| Duration::from_millis(ms as u64));
                timer.0 = Some(timer.0.map_or(due, |earlier| earlier.min(due)));
                work.output.clear();
            }
        }
        timer.0
    }
}
