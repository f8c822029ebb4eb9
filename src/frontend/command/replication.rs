//! REPLCONF, SYNC and PSYNC. There is no replication stream, so they only serve a client that asks for an RDB file and nothing
//! else, as `redis-cli --rdb` does:
//!
//! ```text
//! REPLCONF capa eof
//! REPLCONF rdb-only 1
//! REPLCONF rdb-filter-only functions      only for --functions-rdb
//! SYNC                                    `server/pipeline/rdb_transfer.rs` sends the file
//! ```

use annulus_base::types::Args;

use crate::command::arguments::{integer, is_word};
use crate::command::context::{PlanContext, finish_ok};
use crate::command::error::{CommandError, Result};
use crate::command::role::CommandRole;
use crate::command::table::{Command, CommandFlags, CommandGroup};
use crate::session::RdbContents;

const FLAGS: CommandFlags =
    CommandFlags::ADMIN.with(CommandFlags::UNBATCHED).with(CommandFlags::NOSCRIPT).with(CommandFlags::NO_MULTI);

const NO_REPLICAS: CommandError = CommandError::text(
    "ERR Annulus has no replication stream, so no server can be its replica. Copy the data with `redis-cli --rdb` or \
     `annulus export`",
);
/// The options of REPLCONF that only a replica sends.
const REPLICA_OPTIONS: [&str; 4] = ["listening-port", "ip-address", "ack", "getack"];

/// This family's entries in the command table.
pub(super) static COMMANDS: &[Command] = &[
    Command::new("replconf [(option value) ...]", -1, FLAGS, (plan_replconf, finish_ok)).docs(
        CommandGroup::Server,
        "3.0.0",
        "Chooses what SYNC sends.",
    ),
    Command::new("sync", 1, FLAGS, (plan_sync, finish_ok)).role(CommandRole::Sync).docs(
        CommandGroup::Server,
        "1.0.0",
        "Sends a snapshot of the cluster as an RDB file, for `redis-cli --rdb`. Replicas are refused.",
    ),
    Command::new("psync replicationid offset [FAILOVER]", -3, FLAGS, (plan_psync, finish_ok)).docs(
        CommandGroup::Server,
        "2.8.0",
        "Replicas are refused.",
    ),
];

fn plan_replconf(planning: &mut PlanContext<'_>, args: Args<'_>) -> Result<()> {
    if args.count().is_multiple_of(2) {
        return Err(CommandError::SYNTAX);
    }
    let mut request = planning.session.rdb_request;
    for index in (1..args.count()).step_by(2) {
        let (option, value) = (args.get(index), args.get(index + 1));
        if is_word(option, "capa") {
            request.accepts_mark |= is_word(value, "eof");
        } else if is_word(option, "rdb-only") {
            request.is_file_only = match integer(value)? {
                0 => false,
                1 => true,
                _ => return Err(CommandError::text("ERR value is out of range, must be between 0 and 1")),
            };
        } else if is_word(option, "rdb-filter-only") {
            request.contents = match value {
                [] => RdbContents::Nothing,
                _ if is_word(value, "functions") => RdbContents::Libraries,
                _ => return Err(CommandError::quoting("ERR Unsupported rdb-filter-only option: ", value, "")),
            };
        } else if REPLICA_OPTIONS.iter().any(|name| is_word(option, name)) {
            return Err(NO_REPLICAS);
        } else {
            return Err(CommandError::quoting("ERR Unrecognized REPLCONF option: ", option, ""));
        }
    }
    planning.session.rdb_request = request;
    Ok(())
}

/// A SYNC that can be served is not planned.
fn plan_sync(planning: &mut PlanContext<'_>, _: Args<'_>) -> Result<()> {
    if planning.session.rdb_request.is_file_only {
        return Err(CommandError::text(
            "ERR the length of the file is not known in advance: send REPLCONF capa eof first",
        ));
    }
    Err(NO_REPLICAS)
}

fn plan_psync(_: &mut PlanContext<'_>, _: Args<'_>) -> Result<()> {
    Err(NO_REPLICAS)
}
