//! The pages of DUMP. The payload is encoded twice, because the reply starts with its length.

use annulus_base::codec::continue_crc64_redis;
use annulus_kv::services::{LargeSource, Piece};
use annulus_model::collection::chunks::MissingChunk;

use crate::command::keys::dump::payload::{FOOTER_BYTES, version_of};
use crate::command::keys::dump::pieces::encode_piece;
use crate::command::streamed::{Pages, Step};

/// The position in a payload.
#[derive(Default)]
pub(in crate::command) struct DumpPages {
    /// Where the next piece starts; empty for the first.
    position: Vec<u8>,
    bytes: usize,
    has_header: bool,
    version: u16,
    checksum: u64,
}

impl Pages for DumpPages {
    fn step(&mut self, Step { snapshot, chunks, mut reply, .. }: Step<'_, '_, '_>) -> Result<bool, MissingChunk> {
        let source = LargeSource { kind: snapshot.kind, header: &snapshot.header, slew: snapshot.now.slew };
        let Piece { mut bytes, next } = encode_piece(source, &self.position, chunks)?;
        if self.position.is_empty() {
            self.version = version_of(&bytes);
        }
        let is_last = next.is_none();
        self.position = next.unwrap_or_default();
        if !self.has_header {
            (self.bytes, self.has_header) = (self.bytes + bytes.len(), is_last);
            if is_last {
                reply.raw(format!("${}\r\n", self.bytes + FOOTER_BYTES).as_bytes());
            }
            return Ok(true);
        }
        if is_last {
            bytes.extend_from_slice(&self.version.to_le_bytes());
        }
        self.checksum = continue_crc64_redis(self.checksum, &bytes);
        reply.raw(&bytes);
        if is_last {
            reply.raw(&self.checksum.to_le_bytes());
            reply.raw(b"\r\n");
        }
        Ok(!is_last)
    }
}
