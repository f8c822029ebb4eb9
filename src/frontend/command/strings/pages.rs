//! The pages of GET, GETRANGE, BITCOUNT, BITPOS and DIGEST for a long string.

use std::ops::Range;

use annulus_kv::replica::CollectionSnapshot;
use annulus_model::collection::chunks::MissingChunk;
use annulus_model::collection::string::ChunkedString;
use xxhash_rust::xxh3::Xxh3;

use crate::command::streamed::{Pages, Step};
use crate::command::strings::bitmap::BitScan;
use crate::command::strings::compare::digest_text;
use crate::command::strings::ranges::resolve_range;

/// The bits that one step of a scan reads.
const STEP_BITS: usize = 8 * (512 << 10);

/// Begins the reply of the command `name`.
pub(in crate::command) fn string_pages(name: &str, snapshot: &CollectionSnapshot) -> Option<Box<dyn Pages>> {
    let (string, numbers) = (ChunkedString::read(&snapshot.header).ok()?, snapshot.numbers);
    let len = string.bytes();
    Some(match name {
        "get" | "getex" => Box::new(Substring(string, 0..len)),
        "getrange" | "substr" => Box::new(Substring(string, resolve_range(len, numbers[0], numbers[1])?)),
        "bitcount" => Box::new(BitPages(string, BitScan::count(len, numbers))),
        "bitpos" => Box::new(BitPages(string, BitScan::search(len, numbers))),
        "digest" => Box::new(DigestPages { string, offset: 0, hasher: Xxh3::new() }),
        _ => return None,
    })
}

struct Substring(ChunkedString, Range<usize>);

impl Pages for Substring {
    fn step(&mut self, Step { mut reply, values, .. }: Step<'_, '_, '_>) -> Result<bool, MissingChunk> {
        values.write_string(self.0, self.1.clone(), &mut reply);
        Ok(false)
    }
}

struct BitPages(ChunkedString, BitScan);

impl Pages for BitPages {
    fn step(&mut self, Step { chunks, mut reply, .. }: Step<'_, '_, '_>) -> Result<bool, MissingChunk> {
        let BitPages(string, scan) = self;
        let range = scan.next_bytes(STEP_BITS);
        scan.add(range.start, &string.slice(range, chunks)?);
        scan.result().into_iter().for_each(|result| reply.integer(result));
        Ok(scan.result().is_none())
    }
}

struct DigestPages {
    string: ChunkedString,
    offset: usize,
    hasher: Xxh3,
}

impl Pages for DigestPages {
    fn step(&mut self, Step { chunks, mut reply, .. }: Step<'_, '_, '_>) -> Result<bool, MissingChunk> {
        let end = self.string.bytes().min(self.offset + STEP_BITS / 8);
        self.hasher.update(&self.string.slice(self.offset..end, chunks)?);
        self.offset = end;
        let is_done = end == self.string.bytes();
        if is_done {
            reply.bulk(&digest_text(self.hasher.digest()));
        }
        Ok(!is_done)
    }
}
