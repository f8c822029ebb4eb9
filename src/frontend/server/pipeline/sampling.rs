//! Samples the keys of client commands for RING HOTKEYS. A batch without a sample costs one subtraction.

use std::cell::Cell;
use std::hash::BuildHasher as _;

use annulus_base::types::Args;
use foldhash::quality::FixedState;

use crate::command::{CommandFlags, resolve};
use crate::server::buffer_pool::{BufferSet, RequestEntry, RequestStep};
use crate::server::connection::Connection;

/// The mean number of commands per sample.
const MEAN_INTERVAL: usize = 256;
/// The keys of a command with more than these are sampled in turn.
const MAX_KEYS: usize = 16;

/// Chooses which of a reactor's commands are sampled.
#[derive(Default)]
pub(crate) struct KeySampler {
    /// The number of commands before the next sample.
    skip: Cell<usize>,
    draws: Cell<u64>,
}

impl KeySampler {
    /// Returns a pseudo-random number below `limit`. Fixed intervals would miss keys of a periodic workload.
    fn draw(&self, limit: usize) -> usize {
        self.draws.set(self.draws.get() + 1);
        FixedState::default().hash_one(self.draws.get()) as usize % limit
    }
}

impl Connection {
    /// Samples the commands of an executed batch.
    #[inline]
    pub(super) fn sample_keys(&self, work: &BufferSet) {
        let skip = &self.reactor.key_sampler.skip;
        match skip.get().checked_sub(work.entries.len()) {
            Some(left) => skip.set(left),
            None => self.sample_due_entries(work),
        }
    }

    #[cold]
    fn sample_due_entries(&self, work: &BufferSet) {
        let sampler = &self.reactor.key_sampler;
        let mut index = sampler.skip.get();
        while let Some(entry) = work.entries.get(index) {
            self.sample_entry(work, entry);
            index += 1 + sampler.draw(2 * MEAN_INTERVAL - 1);
        }
        sampler.skip.set(index - work.entries.len());
    }

    fn sample_entry(&self, work: &BufferSet, entry: &RequestEntry) {
        let Some(spans) = work.spans.get(entry.spans.clone()) else { return };
        let args = Args::new(&work.input, spans);
        let resolved = match &entry.step {
            RequestStep::Refuse(..) => None,
            RequestStep::Queued => resolve(args).ok(),
            step => step.command(),
        };
        // Shard channels are declared as keys.
        let Some(resolved) = resolved.filter(|resolved| !resolved.command.flags.has(CommandFlags::PUBSUB)) else {
            return;
        };
        let database = work.database_of(entry).unwrap_or(self.session.database);
        let stride = resolved.command.key_indexes(args).count().div_ceil(MAX_KEYS).max(1);
        let weight = (stride * MEAN_INTERVAL) as u64;
        let now = self.reactor.clock.monotonic();
        for index in resolved.command.key_indexes(args).skip(self.reactor.key_sampler.draw(stride)).step_by(stride) {
            self.reactor.services.hot_keys.record(database, args.get(index), weight, now);
        }
    }
}
