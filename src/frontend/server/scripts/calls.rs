//! Counts the commands that a script calls. They enter the statistics only if its attempt is not discarded.

use std::iter::repeat_n;
use std::time::Duration;

use annulus_kv::coordinator::LookupCounts;
use smallvec::SmallVec;

use crate::status::{Stats, error_code};

/// The calls of one run of a script. Commands are named by their index in the command table.
#[derive(Default)]
pub(super) struct ScriptCalls {
    commands: SmallVec<(usize, usize), 4>,
    /// Keyspace hits and misses of the read-only commands.
    pub(super) lookups: LookupCounts,
    /// The latest is last.
    errors: Vec<CallErrors>,
}

/// Errors with the same code and command. A call that was refused has no command.
struct CallErrors {
    code: Box<[u8]>,
    command: Option<usize>,
    count: u64,
}

impl ScriptCalls {
    pub(super) fn add(&mut self, command: usize) {
        match self.commands.iter_mut().find(|(known, _)| *known == command) {
            Some((_, count)) => *count += 1,
            None => self.commands.push((command, 1)),
        }
    }

    #[cold]
    pub(super) fn add_error(&mut self, command: Option<usize>, reply: &[u8]) {
        let code = error_code(reply);
        let known = self.errors.iter().position(|errors| errors.command == command && *errors.code == *code);
        let count = known.map_or(0, |position| self.errors.remove(position).count);
        self.errors.push(CallErrors { code: code.into(), command, count: count + 1 });
    }

    /// Adds the calls to `stats`. The script has taken `elapsed`, and has ended with `reply`.
    pub(super) fn count(mut self, stats: &Stats, elapsed: Duration, reply: &[u8]) {
        stats.count_lookups(self.lookups);
        let calls: u64 = self.commands.iter().map(|(_, count)| *count as u64).sum();
        let share_ns = elapsed.as_nanos() as u64 / calls.max(1);
        for (command, count) in self.commands {
            stats.count_txn_commands(repeat_n(command, count), share_ns);
        }
        // As in Redis, an error that the script passes on counts once: as its reply.
        if let Some(last) = self.errors.last_mut()
            && reply.starts_with(b"-")
            && error_code(reply) == &*last.code
        {
            last.count -= 1;
            last.command.into_iter().for_each(|command| stats.count_failed_calls(command, 1));
        }
        for errors in self.errors.iter().filter(|errors| errors.count > 0) {
            stats.count_errors(&errors.code, errors.command, errors.count);
        }
    }
}
