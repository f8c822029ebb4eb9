//! The first refused keys and commands of an import. The checkpoint stores them, so that a later process can list them.

use crate::import::connections::{Connections, into_size};
use crate::import::live::checkpoint::Checkpoint;
use crate::import::live::console::Console;

/// The size of all lines. Every batch writes them twice.
const MAX_BYTES: usize = 8 << 10;

/// Descriptions of what Annulus has refused, up to a total size.
#[derive(Default)]
pub(super) struct Refusals {
    pub(super) lines: Vec<String>,
    max_bytes: usize,
}

impl Refusals {
    /// Returns an empty list that leaves room for the rest of a checkpoint under the node's `max-pair-bytes`.
    pub(super) async fn for_node(node: &mut Connections) -> Refusals {
        // The user need not have permission for CONFIG GET.
        let pair_bytes = node.call(0, &[b"CONFIG", b"GET", b"max-pair-bytes"]).await.and_then(into_size);
        Refusals { lines: Vec::new(), max_bytes: pair_bytes.map_or(MAX_BYTES, |bytes| MAX_BYTES.min(bytes / 4)) }
    }

    pub(super) fn add(&mut self, line: String) {
        if self.lines.iter().map(String::len).sum::<usize>() + line.len() <= self.max_bytes {
            self.lines.push(line);
        }
    }
}

/// Prints what all runs of an import were refused.
pub(super) fn list_refusals(checkpoint: &Checkpoint, console: &Console) {
    checkpoint.refusals.iter().for_each(|line| console.event(&format!("not imported: {line}")));
    let unlisted = checkpoint.refused.saturating_sub(checkpoint.refusals.len() as u64);
    if unlisted > 0 {
        console
            .event(&format!("not imported: {unlisted} that only the earlier output names; --verify lists their keys"));
    }
}
