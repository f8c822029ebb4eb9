//! Byte encodings: a bounds-checked reader, variable-length integers, CRC-64 and LZF.
//!
//! Other modules build their formats from these pieces. This module defines no format itself.
//!
//! Invariant: for any input, reading never panics and never allocates more than the caller allows. A length in the
//! input is checked against the remaining bytes before it is used. All fixed-width integers are little endian.

#[cfg(any(test, feature = "fixtures"))]
pub mod any_bytes;
mod checksum;
mod items;
pub mod lzf;
mod reader;
mod varint;

pub use checksum::{Crc64, continue_crc64_redis, crc64, crc64_redis};
pub use items::{Items, put_item, put_null};
pub use reader::{DecodeError, Reader};
pub use varint::{MAX_VARINT_LEN, put_bytes, put_u16, put_u32, put_u64, put_varint, varint_len};
