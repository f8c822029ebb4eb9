//! Turns the snapshot of a backup into an RDB file, for `annulus export` and for `redis-cli --rdb`.
//!
//! ```text
//! pieces   checks the pages of a snapshot, and removes the traces of a live import (`unfinished_import`)
//! writer   encodes their pieces as a file, and rewrites hashes with field TTLs (`field_ttls`)
//! stream   fetches the pages on a node, and returns the file as the reply to SYNC
//! key_file writes a single collection, which the scrub sets aside
//! ```

mod field_ttls;
mod key_file;
mod pieces;
mod stream;
mod unfinished_import;
mod writer;

pub use field_ttls::{FieldTtls, HashConverter, REDIS_HASH};
pub use key_file::new_key_file;
pub use pieces::{PagePart, PageSequence, Piece};
pub(crate) use stream::RdbStream;
pub use unfinished_import::{ExpiryRewriter, checkpoint_slot, defer, is_checkpoint, is_deferred, real, shows_import};
pub use writer::{Exported, RdbOutput, RdbWriter, Savepoint, WriteError};
