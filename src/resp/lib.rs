//! The server side of RESP2 and RESP3: the request scanner, the reply writer, and Redis's number formats.
//!
//! This module does no IO. A connection owns its read buffer, spans and output buffer, and passes them in:
//!
//! ```
//! use annulus_resp::{Protocol, Reply, RequestLimits, Scanned, Scanner};
//! use annulus_base::types::Args;
//!
//! let mut scanner = Scanner::new(RequestLimits { argument_bytes: 1 << 20, request_bytes: 64 << 20 });
//! let (mut buffer, mut spans, mut out) = (b"*2\r\n$4\r\nECHO\r\n$2\r\nhi\r\nPI".to_vec(), Vec::new(), Vec::new());
//! while let Scanned::Request(range) = scanner.next(&mut buffer, &mut spans)? {
//!     let args = Args::new(&buffer, &spans[range]);
//!     Reply::new(&mut out, Protocol::Resp2).bulk(args.get(1));
//! }
//! buffer.drain(..scanner.rebase(&mut spans));
//! assert_eq!((&out[..], &buffer[..]), (&b"$2\r\nhi\r\n"[..], &b"PI"[..]));
//! # Ok::<(), annulus_resp::ProtocolError>(())
//! ```
//!
//! It does not interpret replies (clients and tests use `redis-protocol`) or accept nested requests, which Redis
//! refuses too.

mod big_uint;
mod double;
mod error;
mod inline;
mod long_double;
mod number;
mod reply;
mod scanner;
mod split;

pub use double::{parse_bound, parse_double};
pub use error::{ProtocolError, TooLarge};
pub use long_double::LongDouble;
pub use number::{Digits, format_double, format_i64, parse_i64};
pub use reply::{Protocol, Reply};
pub use scanner::{AuthState, LongArgument, RequestLimits, Scanned, Scanner};
pub use split::split_replies;
