//! Command lookup: from a name to its table entry with one hash and no allocation.
//!
//! Names are lower-cased and packed into 128 bits, so comparing two is a single integer comparison. The few names
//! longer than 15 bytes are kept in a separate list. The index is built once from the table.

use std::sync::LazyLock;

use annulus_base::types::Args;

use crate::command::cluster::consistency;
use crate::command::context::PlanContext;
use crate::command::error::CommandError;
use crate::command::family::family_of;
use crate::command::keys::wait::record_written_keys;
use crate::command::table::{Command, CommandFlags, commands};
use crate::session::DEFAULT_LEVEL;
use crate::status::{CountedCommand, Stats};

/// A command or subcommand with its index in the statistics.
#[derive(Clone, Copy)]
pub struct ResolvedCommand {
    /// The table's entry.
    pub command: &'static Command,
    /// Its index among all commands and subcommands, in table order.
    pub index: usize,
    // The index of its first subcommand, or 0 for a subcommand.
    first_subcommand: usize,
}

impl ResolvedCommand {
    /// Whether it is a subcommand.
    #[must_use]
    pub(crate) fn is_subcommand(self) -> bool {
        self.first_subcommand == 0
    }

    /// Plans the command with its connection's consistency levels.
    ///
    /// # Errors
    /// The command's plan fails, or its level needs more replicas than exist.
    #[inline]
    pub(crate) fn plan(self, planning: &mut PlanContext<'_>, args: Args<'_>) -> Result<(), CommandError> {
        if planning.session.levels.are_chosen() {
            consistency::apply_levels(planning, self.command)?;
        } else {
            planning.batch.reset_levels();
            if self.command.flags.has(CommandFlags::WRITE) {
                planning.session.record_write(DEFAULT_LEVEL);
            }
        }
        if self.command.flags.has(CommandFlags::WRITE) && !planning.services.coordinator.is_standalone() {
            record_written_keys(planning, self.command, args);
        }
        (self.command.plan)(planning, args)
    }
}

const BUCKETS: usize = 1024;
/// The longest name that can be packed. A leading 1 byte is added, so that leading zero bytes are significant.
const NAME_BYTES_MAX: usize = 15;

struct Index {
    buckets: Vec<Option<(u128, ResolvedCommand)>>,
    /// Commands whose names are too long to be packed.
    long: Vec<ResolvedCommand>,
}

static INDEX: LazyLock<Index> = LazyLock::new(|| {
    let (mut buckets, mut long) = (vec![None; BUCKETS], Vec::new());
    let mut index = 0;
    for command in commands() {
        let resolved = ResolvedCommand { command, index, first_subcommand: index + 1 };
        index += 1 + command.subcommands.len();
        let Some(name) = pack(command.name.as_bytes()) else {
            long.push(resolved);
            continue;
        };
        let mut at = bucket(name);
        while buckets[at].is_some() {
            at = (at + 1) % BUCKETS;
        }
        buckets[at] = Some((name, resolved));
    }
    Index { buckets, long }
});

/// Finds the command or subcommand that `args` names, and checks its arity.
///
/// # Errors
/// Redis's errors for an unknown command, an unknown subcommand or a wrong number of arguments.
#[inline]
pub fn resolve(args: Args<'_>) -> Result<ResolvedCommand, CommandError> {
    let resolved = find(args.get(0)).ok_or_else(|| CommandError::unknown_command(args))?;
    if resolved.command.subcommands.is_empty() {
        return check_arity(resolved, args, None);
    }
    resolve_subcommand(resolved, args)
}

fn resolve_subcommand(container: ResolvedCommand, args: Args<'_>) -> Result<ResolvedCommand, CommandError> {
    if args.count() < 2 {
        return check_arity(container, args, None);
    }
    let name = args.get(1);
    let subcommands = container.command.subcommands.iter();
    match subcommands.zip(container.first_subcommand..).find(|(sub, _)| sub.name.as_bytes().eq_ignore_ascii_case(name))
    {
        Some((command, index)) => {
            let resolved = ResolvedCommand { command, index, first_subcommand: 0 };
            check_arity(resolved, args, Some(container.command.name))
        }
        None => Err(CommandError::unknown_subcommand(container.command.name, name)),
    }
}

fn check_arity(
    resolved: ResolvedCommand,
    args: Args<'_>,
    container: Option<&str>,
) -> Result<ResolvedCommand, CommandError> {
    if resolved.command.accepts(args.count()) {
        Ok(resolved)
    } else {
        Err(CommandError::wrong_arity(container, resolved.command.name))
    }
}

/// Returns every command and subcommand in index order, each subcommand with its container's name.
pub(super) fn all_commands() -> impl Iterator<Item = (Option<&'static str>, &'static Command)> {
    commands().flat_map(|command| {
        let subcommands = command.subcommands.iter().map(|sub| (Some(command.name), sub));
        std::iter::once((None, command)).chain(subcommands)
    })
}

/// Creates empty statistics for all commands and subcommands, in index order.
#[must_use]
pub fn new_stats() -> Stats {
    let counted = |(container, command): (Option<&str>, &Command)| CountedCommand {
        name: container.map_or_else(|| command.name.to_owned(), |above| format!("{above}|{}", command.name)),
        family: family_of(command),
    };
    Stats::new(all_commands().map(counted))
}

/// Finds a top-level command by name, ignoring case.
#[inline]
pub(super) fn find(name: &[u8]) -> Option<ResolvedCommand> {
    let Some(name) = pack(name) else { return find_long(name) };
    let mut at = bucket(name);
    while let Some((found, resolved)) = INDEX.buckets[at] {
        if found == name {
            return Some(resolved);
        }
        at = (at + 1) % BUCKETS;
    }
    None
}

#[cold]
fn find_long(name: &[u8]) -> Option<ResolvedCommand> {
    INDEX.long.iter().find(|resolved| resolved.command.name.as_bytes().eq_ignore_ascii_case(name)).copied()
}

#[inline]
fn pack(name: &[u8]) -> Option<u128> {
    // Fold the bytes in registers: copying them to the stack and reading them back as one number would stall on store
    // forwarding.
    let join = |packed, byte: &u8| packed << 8 | u128::from(byte.to_ascii_lowercase());
    (name.len() <= NAME_BYTES_MAX).then(|| name.iter().fold(1, join))
}

#[inline]
fn bucket(name: u128) -> usize {
    let folded = (name as u64) ^ (name >> 64) as u64;
    (folded.wrapping_mul(0x9E37_79B9_7F4A_7C15) >> 54) as usize
}

#[cfg(test)]
mod tests {
    use super::find;
    use crate::command::table::commands;

    #[test]
    fn every_command_is_found_in_any_case() {
        for command in commands() {
            let found = find(command.name.to_ascii_uppercase().as_bytes()).map(|found| found.command.name);
            assert_eq!(found, Some(command.name));
        }
        assert!(find(b"nosuchcommand").is_none());
        assert!(find(b"\0get").is_none());
        assert!(find(b"a-name-longer-than-any-command").is_none());
    }
}
