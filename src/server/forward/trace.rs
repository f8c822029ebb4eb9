//! Returns the commands that a forwarded script has called to the client's node, for its MONITOR clients.
//!
//! ```text
//! arguments   "with trace" | the arguments of the command, or of a message with a user
//! reply       the trace, prefixed | the reply to those arguments
//! ```

use annulus_base::codec::{Reader, put_bytes};
use annulus_base::types::Args;
use annulus_kv::coordinator::ForwardedReply;
use annulus_kv::replica::Failure;

use crate::command::OwnedArgs;
use crate::server::forward::user::invalid_response;
use crate::session::ScriptTrace;

const NAME: &[u8] = b"with trace";

/// Returns the message that runs `args` and asks for a trace.
pub(super) fn request_trace(args: Args<'_>) -> OwnedArgs {
    [NAME].into_iter().chain(args.iter()).collect()
}

/// Whether the first argument of a message asks for a trace.
pub(super) fn wants_trace(args: Args<'_>) -> bool {
    args.count() > 1 && args.get(0) == NAME
}

/// Puts `trace` in front of a reply.
pub(super) fn attach_trace(reply: &mut Vec<u8>, trace: &ScriptTrace) {
    let mut prefixed = Vec::new();
    put_bytes(&mut prefixed, trace.as_bytes());
    reply.splice(..0, prefixed);
}

/// Moves the trace from the front of `reply` to the end of `trace`.
pub(super) fn detach_trace(reply: &mut ForwardedReply, trace: &mut ScriptTrace) -> Result<(), Failure> {
    let mut reader = Reader::new(&reply.bytes);
    trace.extend(reader.prefixed().map_err(|_| invalid_response())?);
    let length = reader.offset();
    reply.bytes.drain(..length);
    Ok(())
}
