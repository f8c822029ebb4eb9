//! Ties the connections of a restore or an import to the key in which it has claimed the cluster.
//!
//! The node closes them once another process has taken or removed that key, however long this one was suspended. It
//! notices that only when its lease ends, so a successor waits before it writes.

use std::io::{self, Write as _};
use std::sync::Once;
use std::time::Duration;

use redis_protocol::resp2::types::OwnedFrame;

use crate::cli::client::ErrorReply;
use crate::cli::import::connections::{error, reply_error};
use crate::cli::import::large::encode_request;
use crate::session::FENCE_LEASE;

/// How long the commands of a process may run after another has taken its key: the lease, the highest
/// `request-timeout`, and a margin of one second.
pub(in crate::cli) const TAKEOVER_DELAY: Duration = FENCE_LEASE.saturating_add(Duration::from_secs(5 + 1));
/// The code of the last reply on a connection whose fence does not hold.
pub(super) const FENCED: &str = "FENCED ";

/// The claim of a process: the value of `key` in database 0 starts with `prefix`.
#[derive(Clone)]
pub(in crate::cli) struct Fence {
    pub(in crate::cli) key: &'static [u8],
    pub(in crate::cli) prefix: String,
}

impl Fence {
    /// Returns the requests that fence a new connection. The second makes the node check the key at once, because an
    /// error that interrupts a long pipeline may be lost.
    pub(super) fn requests(&self) -> [Vec<u8>; 2] {
        [encode_request(&[b"HELLO", b"2", b"FENCE", self.key, self.prefix.as_bytes()]), encode_request(&[b"HELLO"])]
    }

    /// Checks the replies to [`Fence::requests`], and warns if the node has no fences.
    pub(super) fn check_replies(replies: &[OwnedFrame]) -> io::Result<()> {
        static WARNED: Once = Once::new();
        let Some(why) = replies.iter().find_map(error) else { return Ok(()) };
        if !why.starts_with("ERR Syntax error in HELLO option") {
            return Err(reply_error(why));
        }
        let warning = "warning: the node runs an older release, which cannot refuse this process's writes after another \
                       has taken over. Make sure that this one has ended before you run the command again";
        WARNED.call_once(|| drop(writeln!(io::stderr(), "{warning}")));
        Ok(())
    }
}

pub(super) fn is_fenced(error: &io::Error) -> bool {
    ErrorReply::text_of(error).is_some_and(|why| why.starts_with(FENCED))
}
