//! Tells the client's node which keys a forwarded transaction has written, for `WAIT`. Only the executor knows the keys
//! of a script.
//!
//! Once all members support it, the replies are preceded by [`MARKER`] and the encoded keys. Without that, any key may
//! have been written.

use annulus_kv::coordinator::ForwardedReply;
use annulus_kv::wire::CommandVerdict;
use annulus_model::quorum::ConsistencyLevel;

use crate::server::pipeline::command::ExecContext;

/// No RESP reply starts with this byte.
const MARKER: u8 = 0;

impl ExecContext<'_> {
    /// Puts the keys that the session has written before its replies.
    pub(super) fn attach_written_keys(&mut self) {
        if self.services.can_ask_replicas() {
            let mut header = vec![MARKER];
            self.session.writes.encode(&mut header);
            self.output.splice(..0, header);
        }
    }

    /// Records the keys that an executor has written, and removes them from its replies.
    pub(super) fn detach_written_keys(&mut self, reply: &mut ForwardedReply) {
        let (session, now) = (&mut *self.session, self.batch.now());
        let encoded = reply.bytes.strip_prefix(&[MARKER]);
        match encoded.and_then(|encoded| session.writes.add_encoded(encoded, now)).map(<[u8]>::len) {
            Some(rest) => {
                if encoded.is_some_and(|encoded| encoded.starts_with(&[0])) {
                    // It may have been a flush, which waits for a majority, whatever the level.
                    session.record_write(ConsistencyLevel::Quorum);
                }
                reply.bytes.drain(..reply.bytes.len() - rest);
            }
            None if reply.verdict == CommandVerdict::Done => session.writes.add_any_key(now),
            None => {}
        }
    }
}
