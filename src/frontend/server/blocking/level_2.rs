//! Asks a replica that may not know the group probe whether a consumer group has new entries.

use annulus_kv::wire::CommandVerdict;

use crate::server::buffer_pool::BufferSet;
use crate::server::connection::Connection;

impl Connection {
    /// Returns `Nothing` if the group exists and has no new entries.
    pub(super) async fn probe_group_by_xinfo(
        &mut self,
        work: &mut BufferSet,
        key: &[u8],
        group: &[u8],
    ) -> CommandVerdict {
        self.read(work, &[b"XINFO", b"GROUPS", key]).await;
        let Some(last) = last_delivered(&work.output, group) else { return CommandVerdict::Failed };
        let after = [b"(", last].concat();
        self.read(work, &[b"XRANGE", key, &after, b"+", b"COUNT", b"1"]).await;
        if work.output == b"*0\r\n" { CommandVerdict::Nothing } else { CommandVerdict::Done }
    }
}

/// The `last-delivered-id` of `group` in a reply to XINFO GROUPS, in RESP2 or RESP3.
fn last_delivered<'a>(reply: &'a [u8], group: &[u8]) -> Option<&'a [u8]> {
    let name = [format!("$4\r\nname\r\n${}\r\n", group.len()).as_bytes(), group, b"\r\n"].concat();
    let start = (0..reply.len()).find(|start| reply[*start..].starts_with(&name))? + name.len();
    let lines = reply[start..].split(|byte| *byte == b'\n').map(<[u8]>::trim_ascii_end);
    // The field's name is followed by the length of the id, then the id.
    lines.skip_while(|line| *line != b"last-delivered-id").nth(2)
}
