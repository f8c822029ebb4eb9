//! Refuses the commands and options that older releases lack, until all members of the cluster know them. Any member
//! may have to run them, as a key's leader or a transaction's executor.

use annulus_base::types::Args;
use annulus_model::membership::WireFormat;

use crate::command::context::Services;
use crate::command::error::{CommandError, Result};
use crate::command::strings::compares_value;
use crate::command::table::Command;

const NOT_UPGRADED: CommandError =
    CommandError::text("UNAVAILABLE MOVE, DELIFEQ, DELEX and SET with IFEQ or IFNE need all nodes to be upgraded");

impl Services {
    /// Checks that all members know the new commands.
    ///
    /// # Errors
    /// A member runs an older release, or has not reported its formats yet.
    pub(in crate::command) fn check_new_commands_supported(&self) -> Result<()> {
        let cluster = self.coordinator.cluster();
        let is_supported = cluster.is_none_or(|cluster| cluster.members().all_support(WireFormat::MORE_COMMANDS));
        if is_supported { Ok(()) } else { Err(NOT_UPGRADED) }
    }

    /// Checks that all members know the commands of a transaction, which are not planned before they are forwarded.
    ///
    /// # Errors
    /// As [`Services::check_new_commands_supported`].
    pub(crate) fn check_queue_supported<'a>(
        &self,
        mut commands: impl Iterator<Item = (&'static Command, Args<'a>)>,
    ) -> Result<()> {
        let is_new = |(command, args): (&Command, Args<'_>)| match command.name {
            "move" | "delifeq" | "delex" => true,
            "set" => compares_value(args),
            _ => false,
        };
        if commands.any(is_new) { self.check_new_commands_supported() } else { Ok(()) }
    }
}
