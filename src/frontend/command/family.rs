//! Maps each command to its family, for the latency statistics.

use crate::command::table::{Command, CommandFlags};
use crate::status::CommandFamily;

/// Commands that write without reading the old value. A conditional `SET` is not a blind write.
const BLIND_WRITES: [&str; 8] = ["set", "setex", "psetex", "mset", "del", "unlink", "vset", "vdel"];

/// Returns the family of a command that is called without conditions.
pub(super) fn family_of(command: &Command) -> CommandFamily {
    let has = |flags| command.flags.has(flags);
    if has(CommandFlags::RUNS_QUEUE) || has(CommandFlags::RUNS_SCRIPT) {
        CommandFamily::Transaction
    } else if !has(CommandFlags::READONLY) && !has(CommandFlags::WRITE) {
        CommandFamily::Other
    } else if has(CommandFlags::GLOBAL) {
        CommandFamily::Keyspace
    } else if has(CommandFlags::READONLY) {
        CommandFamily::Read
    } else if BLIND_WRITES.contains(&command.name) {
        CommandFamily::Write
    } else {
        CommandFamily::Update
    }
}

#[cfg(test)]
mod tests {
    use super::{BLIND_WRITES, family_of};
    use crate::command::lookup::{all_commands, find};
    use crate::status::CommandFamily;

    #[test]
    fn commands_map_to_their_family() {
        for (family, names) in [
            (CommandFamily::Read, "get mget strlen exists ttl getrange vget siblings"),
            (CommandFamily::Write, "set mset del"),
            (CommandFamily::Update, "incr append setnx getdel expire msetnx rename getset setbit"),
            (CommandFamily::Keyspace, "keys scan dbsize randomkey flushall flushdb"),
            (CommandFamily::Transaction, "exec eval evalsha_ro"),
            (CommandFamily::Other, "ping info config select multi"),
        ] {
            for name in names.split(' ') {
                let found = find(name.as_bytes()).unwrap_or_else(|| panic!("{name} is a command"));
                assert_eq!(family_of(found.command), family, "{name}");
            }
        }
        assert!(BLIND_WRITES.iter().all(|name| all_commands().any(|(_, command)| command.name == *name)));
    }
}
