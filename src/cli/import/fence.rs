//! Ties the connections of a restore or an import to the key in which it has claimed the cluster.
//!
//! The node closes them once another process has taken or removed that key, however long this one was suspended. It
//! notices that only when its lease ends, so a successor waits before it writes.

use std::io::{self, Write as _};
use std::sync::Once;
use std::time::Duration;

use annulus_env::Random as _;
use annulus_env::os::OsRandom;
use annulus_frontend::session::FENCE_LEASE;
use redis_protocol::resp2::types::OwnedFrame;
use tokio::time::sleep;

use crate::client::{ErrorReply, unexpected_reply};
use crate::import::connections::{Connections, error, reply_error};
use crate::import::large::encode_request;

/// How long the commands of a process may run after another has taken its key: the lease, the highest
/// `request-timeout`, and a margin of one second.
pub(crate) const TAKEOVER_DELAY: Duration = FENCE_LEASE.saturating_add(Duration::from_secs(5 + 1));
/// The code of the last reply on a connection whose fence does not hold.
pub(super) const FENCED: &str = "FENCED ";

/// The claim of a process: the value of `key` in database 0 starts with `prefix`.
#[derive(Clone)]
pub(crate) struct Fence {
    pub(crate) key: Vec<u8>,
    pub(crate) prefix: String,
}

impl Fence {
    /// Returns the requests that fence a new connection. The second makes the node check the keys at once, because an
    /// error that interrupts a long pipeline may be lost.
    pub(super) fn requests(fences: &[&Fence]) -> [Vec<u8>; 2] {
        let mut words: Vec<&[u8]> = vec![b"HELLO", b"2"];
        for fence in fences {
            words.extend([b"FENCE", &fence.key[..], fence.prefix.as_bytes()]);
        }
        [encode_request(&words), encode_request(&[b"HELLO"])]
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

/// Fences each attempt to send one collection in parts, so that a node that hung with some of them applies none during or
/// after the next attempt.
pub(super) struct PartsClaim {
    pub(super) key: Vec<u8>,
}

impl PartsClaim {
    /// Fences `connections` for a new attempt, and waits until no part of an earlier one, by any process, can be applied.
    /// Returns `false` if the node refuses the key, as it does for a user who may only use others.
    pub(super) async fn renew(&self, connections: &mut Connections) -> io::Result<bool> {
        connections.set_parts_fence(None);
        let id = format!("{:016x}", OsRandom.next_u64());
        let earlier = call(connections, &[b"GET", &self.key]).await?;
        if error(&earlier).is_some() {
            return Ok(false);
        }
        let was_claimed = earlier != OwnedFrame::Null;
        let reply = call(connections, &[b"SET", &self.key, id.as_bytes()]).await?;
        if let Some(why) = error(&reply) {
            return if was_claimed { Err(reply_error(why)) } else { Ok(false) };
        }
        if was_claimed {
            sleep(TAKEOVER_DELAY).await;
        }
        connections.set_parts_fence(Some(Fence { key: self.key.clone(), prefix: id }));
        Ok(true)
    }

    /// Removes the fence. The key stays unless all parts are settled, so that the next import waits for them.
    pub(super) async fn end(&self, connections: &mut Connections, is_settled: bool) -> io::Result<()> {
        connections.set_parts_fence(None);
        if is_settled {
            call(connections, &[b"DEL", &self.key]).await?;
        }
        Ok(())
    }
}

/// Returns the first reply that is not a transient error.
async fn call(connections: &mut Connections, words: &[&[u8]]) -> io::Result<OwnedFrame> {
    connections.query(0, &[encode_request(words)]).await?.pop().ok_or_else(unexpected_reply)
}

pub(super) fn is_fenced(error: &io::Error) -> bool {
    ErrorReply::text_of(error).is_some_and(|why| why.starts_with(FENCED))
}
