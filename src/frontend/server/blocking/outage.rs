//! Lets a blocking command wait through a short outage, as it would wait for an element.
//!
//! Invariant: it waits only if it has had no effect.
//! Invariant: its timeout does not end the wait meanwhile, because nil would say that its keys are empty.

use std::time::Duration;

use annulus_kv::wire::{ErrorEffect, ErrorKind};
use tokio::time::Instant;

use crate::server::buffer_pool::BufferSet;
use crate::server::connection::Connection;

/// Long enough for a node to restart. After it, an error sends the client to another node.
const SHORT_OUTAGE: Duration = Duration::from_secs(10);

/// Since when the attempts of a blocking command have failed for lack of replicas.
#[derive(Default)]
pub(in crate::server) struct Outage(Option<Instant>);

impl Outage {
    pub(super) fn has_begun(&self) -> bool {
        self.0.is_some()
    }

    /// Records a failed attempt, and returns whether the outage is still short.
    pub(super) fn record_failure(&mut self) -> bool {
        self.0.get_or_insert_with(Instant::now).elapsed() < SHORT_OUTAGE
    }

    pub(super) fn end(&mut self) {
        self.0 = None;
    }
}

impl Connection {
    /// The kind of the error in the output, if replicas are missing and the command has had no effect.
    pub(super) fn outage_error(&mut self, work: &mut BufferSet, is_read: bool) -> Option<ErrorKind> {
        let error = self.exec_context(work).0.error_at(0)?;
        let has_no_effect = error.effect == ErrorEffect::None || is_read && error.kind == ErrorKind::Timeout;
        (error.kind.is_outage() && has_no_effect).then_some(error.kind)
    }
}
