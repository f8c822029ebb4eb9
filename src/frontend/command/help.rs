//! The HELP subcommand of container commands, generated from the command table.

use crate::command::context::{FinishContext, FinishResult};
use crate::command::table::Command;

/// Replies with two lines for each subcommand: its name with its arguments, and its summary.
pub(super) fn reply_help(finishing: &mut FinishContext<'_>, container: &str, subcommands: &[Command]) -> FinishResult {
    let reply = &mut finishing.reply;
    reply.array(1 + 2 * subcommands.len());
    reply.simple(&format!("{container} <subcommand> [<arg> [value] [opt] ...]. Subcommands are:"));
    for subcommand in subcommands {
        reply.simple(format!("{} {}", subcommand.name.to_ascii_uppercase(), subcommand.syntax).trim_end());
        reply.simple(&format!("    {}", subcommand.summary));
    }
    FinishResult::Done
}
