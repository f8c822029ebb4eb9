//! A stored collection as ordinary commands, for a reader other than a node.

use std::io;
use std::iter::{from_fn, once};
use std::sync::Arc;

use crate::import::large::{LargeValue, NodeLimits, SendError};
use crate::import::rdb::has_items;
use crate::import::reader::ReadAt;

/// Those of Redis.
const LIMITS: NodeLimits = NodeLimits { pair_bytes: 512 << 20, string_bytes: Some(512 << 20), collection_bytes: None };

pub(crate) struct CollectionRequests(Box<LargeValue>);

impl CollectionRequests {
    /// Returns whether values of this RDB type can be taken apart.
    pub(crate) fn supports(code: u8) -> bool {
        has_items(code)
    }

    /// `source` has `size` bytes, of which the first is the type `code`.
    pub(crate) fn new(source: Arc<dyn ReadAt>, size: u64, code: u8, version: u16) -> CollectionRequests {
        CollectionRequests(Box::new(LargeValue::of_source(source, size, code, version)))
    }

    /// Returns the requests that replace `key` with the collection. One part at a time is in memory.
    pub(crate) fn requests<'a>(&'a self, key: &'a [u8]) -> io::Result<impl Iterator<Item = io::Result<Vec<u8>>> + 'a> {
        let failed = |error| match error {
            SendError::Refused(why) => io::Error::new(io::ErrorKind::InvalidData, why),
            SendError::Failed(error) => error,
        };
        let plan = self.0.check(key, LIMITS).map_err(failed)?;
        let mut parts = self.0.parts(key, LIMITS).map_err(failed)?;
        let of_parts = from_fn(move || parts.next().transpose()).flat_map(move |part| match part {
            Ok(part) => part.requests.into_iter().map(Ok).collect(),
            Err(error) => vec![Err(failed(error))],
        });
        Ok(once(Ok(plan.first)).chain(of_parts).chain(plan.after.into_iter().map(Ok)))
    }
}
