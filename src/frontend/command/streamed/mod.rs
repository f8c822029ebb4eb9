//! Replies that are written page by page from a snapshot of a large collection, so that neither their size nor a slow
//! client affects other clients.
//!
//! Invariant: the pages add up to the reply that the command would have written at once, apart from the order of the
//! elements of a set or hash.

mod elements;
pub(crate) mod remote;
mod values;

use std::sync::Arc;

use annulus_base::types::{Args, ValueKind};
use annulus_kv::coordinator::Coordinator;
use annulus_kv::replica::{CollectionSnapshot, Failure, Replica, ViewChunks};
use annulus_kv::thresholds::Threshold;
use annulus_model::collection::chunks::MissingChunk;
use annulus_model::collection::has_external_values;
use annulus_resp::{Protocol, Reply};

use crate::command::collections::scan_omits_values;
use crate::command::context::Services;
use crate::command::hashes::pages::{FieldPages, ScanPages};
use crate::command::keys::dump::DumpPages;
use crate::command::sorted::range::RangePages;
use crate::command::streamed::elements::{ListPages, MapForm, MapPages};
use crate::command::streamed::values::LongValues;
use crate::command::streams::pages::EntryPages;
use crate::command::strings::pages::string_pages;
use crate::command::table::Command;

/// It also ends after this many steps, which write nothing while they only measure the reply.
const MAX_STEPS: usize = 16;
/// The most elements that one step writes.
const MAX_STEP_ELEMENTS: usize = 2048;
/// A step that reads more is repeated with fewer elements.
const MAX_STEP_BYTES: usize = 1 << 20;

/// What a step works with.
pub(super) struct Step<'a, 'b, 'c> {
    pub(super) snapshot: &'a CollectionSnapshot,
    pub(super) chunks: &'a mut ViewChunks<'b>,
    /// About how many elements to write, at least one.
    pub(super) elements: usize,
    pub(super) reply: Reply<'c>,
    pub(super) values: &'a mut LongValues,
}

/// The position in the reply of one command.
pub(super) trait Pages: Send {
    /// Writes the next part, and returns whether another follows. A step that fails must not change the position.
    fn step(&mut self, step: Step<'_, '_, '_>) -> Result<bool, MissingChunk>;

    /// The most that a step for a single element may read.
    fn max_step_bytes(&self) -> usize {
        usize::MAX
    }
}

/// A reply that is being streamed.
pub(crate) struct StreamedReply {
    snapshot: Box<CollectionSnapshot>,
    pages: Box<dyn Pages>,
    protocol: Protocol,
    step_elements: usize,
    values: LongValues,
    /// Whether another step follows those values.
    has_step: bool,
}

impl StreamedReply {
    /// Begins the reply to a read that has left `snapshot`. Returns `None` if the command cannot stream its reply.
    pub(crate) fn begin(
        services: &Services,
        (command, args): (&Command, Args<'_>),
        snapshot: Box<CollectionSnapshot>,
        protocol: Protocol,
    ) -> Option<StreamedReply> {
        let pages: Box<dyn Pages> = match command.name {
            "smembers" => Box::new(MapPages::new(MapForm::Members)),
            "hkeys" => Box::new(MapPages::new(MapForm::Names)),
            "hvals" => Box::new(MapPages::new(MapForm::Values)),
            "hgetall" => Box::new(MapPages::new(MapForm::Pairs)),
            "lrange" => Box::new(ListPages::default()),
            "zrange" | "zrevrange" | "zrangebyscore" | "zrevrangebyscore" | "zrangebylex" | "zrevrangebylex" => {
                Box::new(RangePages::new(&snapshot, services.digits())?)
            }
            "xrange" => Box::new(EntryPages::new(args, false)?),
            "xrevrange" => Box::new(EntryPages::new(args, true)?),
            "dump" => Box::new(DumpPages::default()),
            _ if snapshot.kind == ValueKind::ChunkedString => string_pages(command.name, &snapshot)?,
            "hget" | "hmget" | "hgetex" => Box::new(FieldPages::new(command.name != "hget")),
            "hscan" if has_external_values(snapshot.kind, &snapshot.header) && !scan_omits_values(args) => {
                Box::new(ScanPages)
            }
            _ => return None,
        };
        services.coordinator.register_snapshot(&snapshot);
        let values = LongValues::default();
        Some(StreamedReply { snapshot, pages, protocol, step_elements: MAX_STEP_ELEMENTS, values, has_step: true })
    }

    /// Returns the next page, which may be empty, and the rest of the reply if there is any.
    pub(crate) async fn next_page(
        mut self,
        coordinator: &Coordinator,
    ) -> Result<(Vec<u8>, Option<StreamedReply>), Failure> {
        let replica = Arc::clone(coordinator.replica());
        let write = move || {
            let (mut page, mut has_more) = (Vec::new(), true);
            for _ in 0..MAX_STEPS {
                if self.values.is_empty() {
                    self.has_step = self.step(&replica, &mut page)?;
                    self.values.take_following(&mut page);
                } else {
                    self.snapshot.read(&replica, usize::MAX, |chunks| self.values.write_next(chunks, &mut page))?;
                }
                has_more = self.has_step || !self.values.is_empty();
                if !has_more || page.len() >= Threshold::ReplyPageBytes.get() {
                    break;
                }
            }
            Ok((page, has_more.then_some(self)))
        };
        coordinator.io().on_pool(write).await
    }

    fn step(&mut self, replica: &Replica, page: &mut Vec<u8>) -> Result<bool, Failure> {
        let StreamedReply { snapshot, pages, protocol, step_elements, values, .. } = self;
        let start = page.len();
        loop {
            let (elements, reply) = (*step_elements, Reply::new(page, *protocol));
            let max_bytes = if elements == 1 { pages.max_step_bytes() } else { MAX_STEP_BYTES };
            let step = |chunks: &mut ViewChunks<'_>| pages.step(Step { snapshot, chunks, elements, reply, values });
            match snapshot.read(replica, max_bytes, step) {
                Err(Failure::ReadTooLarge) if elements > 1 => *step_elements = elements.div_ceil(8),
                result => {
                    if (1..Threshold::ReplyPageBytes.get()).contains(&(page.len() - start)) {
                        *step_elements = MAX_STEP_ELEMENTS.min(2 * elements);
                    }
                    return result;
                }
            }
            page.truncate(start);
            *values = LongValues::default();
        }
    }
}
