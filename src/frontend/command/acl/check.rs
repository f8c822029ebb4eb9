//! The permission check: whether a user may run a command with these arguments.

use annulus_base::types::Args;

use crate::command::acl::categories::{ENTRIES, find_entry};
use crate::command::context::finish_ok;
use crate::command::error::CommandError;
use crate::command::keys::sort::lookup_pattern;
use crate::command::lookup::ResolvedCommand;
use crate::command::table::{Command, CommandFlags, PlanFn};
use crate::session::{Denial, DenialReason, KeyAccess, Selector, User};

/// Why a command is not allowed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Forbidden {
    /// What ACL LOG records.
    pub denial: Denial,
    /// The option of SORT that would read other keys, if that is the cause.
    sort_option: Option<&'static str>,
}

/// The first thing that a selector refuses.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Objection {
    reason: DenialReason,
    /// The index of the key or channel; 0 stands for all keys.
    argument: usize,
    sort_option: Option<&'static str>,
}

impl User {
    /// Checks that one of the user's selectors allows the command, all its keys and all its channels.
    ///
    /// # Errors
    /// The objection of the selector that came closest to allowing it.
    pub(crate) fn check(&self, resolved: ResolvedCommand, args: Args<'_>) -> Result<(), Forbidden> {
        if resolved.command.flags.has(CommandFlags::NO_AUTH) {
            return Ok(());
        }
        let Some(mut closest) = self.root.objection(resolved, args) else { return Ok(()) };
        for selector in &self.selectors {
            let Some(objection) = selector.objection(resolved, args) else { return Ok(()) };
            closest = closest.max(objection);
        }
        let object = match closest {
            Objection { reason: DenialReason::Command, .. } => ENTRIES[resolved.index].name.as_bytes(),
            Objection { argument: 0, .. } => b"*",
            Objection { argument, .. } => args.get(argument),
        };
        Err(Forbidden { denial: Denial::new(closest.reason, object), sort_option: closest.sort_option })
    }
}

impl Selector {
    fn objection(&self, resolved: ResolvedCommand, args: Args<'_>) -> Option<Objection> {
        let objection = |reason, argument| Objection { reason, argument, sort_option: None };
        let command = resolved.command;
        let allows = |name: &str| find_entry(name.as_bytes()).is_some_and(|index| self.allows_command(index, None));
        if !(self.allows_command(resolved.index, args.iter().nth(1))
            && ENTRIES[resolved.index].also_needs.is_none_or(allows))
        {
            return Some(objection(DenialReason::Command, 0));
        }
        if command.flags.has(CommandFlags::PUBSUB) {
            let (count, is_pattern) = match command.name {
                "publish" | "spublish" => (1, false),
                "subscribe" | "ssubscribe" => (args.count() - 1, false),
                "psubscribe" => (args.count() - 1, true),
                _ => return None,
            };
            let refused = (1..=count).find(|index| !self.allows_channel(args.get(*index), is_pattern));
            return refused.map(|index| objection(DenialReason::Channel, index));
        }
        if self.all_keys {
            return None;
        }
        if let Some((index, _)) =
            command.keys_with_flags(args).find(|(index, flags)| !self.allows_key(args.get(*index), key_access(flags)))
        {
            return Some(objection(DenialReason::Key, index));
        }
        let unnamed_keys = match command.name {
            "sort" | "sort_ro" => lookup_pattern(args)
                .map(|(option, index)| Objection { sort_option: Some(option), ..objection(DenialReason::Key, index) }),
            _ => ENTRIES[resolved.index].reads_all_keys.then(|| objection(DenialReason::Key, 0)),
        };
        unnamed_keys.filter(|_| !self.reads_all_keys())
    }
}

/// Returns the access that the flags of a key specification stand for.
fn key_access(flags: &str) -> KeyAccess {
    flags.split(' ').fold(KeyAccess::default(), |access, flag| KeyAccess {
        read: access.read || flag == "access",
        write: access.write || matches!(flag, "insert" | "update" | "delete"),
    })
}

impl Forbidden {
    fn sort_error(&self) -> Option<CommandError> {
        let option = self.sort_option?;
        Some(CommandError::line(format!("ERR {option} option of SORT denied due to insufficient ACL permissions.")))
    }

    /// Returns the reply to a client.
    #[must_use]
    pub(crate) fn error(&self) -> CommandError {
        self.sort_error().unwrap_or_else(|| match self.denial.reason {
            DenialReason::Key => {
                CommandError::text("NOPERM this user has no permissions to access one of the keys used as arguments")
            }
            DenialReason::Channel => CommandError::text(
                "NOPERM this user has no permissions to access one of the channels used as arguments",
            ),
            _ => CommandError::quoting(
                "NOPERM this user has no permissions to run the '",
                &self.denial.object,
                "' command",
            ),
        })
    }

    /// Returns the error that `redis.call` raises.
    #[must_use]
    pub(crate) fn script_error(&self) -> CommandError {
        self.sort_error().unwrap_or(CommandError::text(match self.denial.reason {
            DenialReason::Key => {
                "ERR The user executing the script can't access at least one of the keys mentioned in the command \
                 arguments"
            }
            DenialReason::Channel => {
                "ERR The user executing the script can't publish to the channel mentioned in the command"
            }
            _ => "ERR The user executing the script can't run this command or subcommand",
        }))
    }

    /// Returns the reply of ACL DRYRUN.
    pub(super) fn explanation(&self) -> Vec<u8> {
        let Denial { reason, object } = &self.denial;
        let verb = if *reason == DenialReason::Command { "run" } else { "access" };
        let start = format!("This user has no permissions to {verb} the '");
        [start.as_bytes(), object, b"' ", reason.name().as_bytes()].concat()
    }

    /// Returns what `EXEC` runs in place of a queued command that has become forbidden: a command without keys that
    /// replies with the reason.
    #[must_use]
    pub(crate) fn replacement(&self) -> &'static Command {
        const fn refusing(plan: PlanFn) -> Command {
            // The arguments may be those of a command that MONITOR must not show.
            Command::new("forbidden", -1, CommandFlags::READONLY.with(CommandFlags::SECRET), (plan, finish_ok))
        }
        static COMMAND: Command = refusing(|_, _| Err(rules_changed("execute the command or subcommand")));
        static KEY: Command = refusing(|_, _| Err(rules_changed("touch the specified keys")));
        static CHANNEL: Command = refusing(|_, _| Err(rules_changed("access one of the channels used as arguments")));
        match self.denial.reason {
            DenialReason::Key => &KEY,
            DenialReason::Channel => &CHANNEL,
            _ => &COMMAND,
        }
    }
}

fn rules_changed(action: &str) -> CommandError {
    CommandError::line(format!(
        "NOPERM ACLs rules changed between the moment the transaction was accumulated and the EXEC call. This command \
         is no longer allowed for the following reason: no permission to {action}"
    ))
}

#[cfg(test)]
mod tests {
    use crate::command::{OwnedArgs, resolve};
    use crate::session::User;

    /// Returns what is refused, or an empty text.
    fn refused(rules: &str, line: &str) -> String {
        let user = User::with_permissions(b"u", rules.as_bytes()).expect("valid rules");
        let command: OwnedArgs = line.split(' ').map(str::as_bytes).collect();
        let checked = user.check(resolve(command.args()).expect("a command"), command.args());
        checked.err().map_or_else(String::new, |forbidden| String::from_utf8_lossy(&forbidden.denial.object).into())
    }

    #[test]
    fn each_key_needs_its_own_access() {
        let rules = "+@all %R~r* %W~w*";
        let cases = [
            ("COPY r w", ""),
            ("COPY w r", "w"),
            ("SET w get", ""),
            ("SET w 1 GET", "w"),
            ("EXISTS r w", ""),
            ("EXISTS r x", "x"),
            ("ZUNIONSTORE w 2 r r2", ""),
            ("ZUNIONSTORE w 2 r w2", "w2"),
            ("SORT r STORE r2", "r2"),
            ("SORT r BY nosort STORE w", ""),
            ("SORT r BY r*", "r*"),
            ("SORT_RO r GET r*", "r*"),
            ("EVAL_RO s 1 r", ""),
            ("EVAL s 1 r", "r"),
            ("XREADGROUP GROUP streams r STREAMS secret >", "secret"),
        ];
        for (line, expected) in cases {
            assert_eq!(refused(rules, line), expected, "{line}");
        }
        assert_eq!(refused("+@all %R~*", "SORT r BY r* GET x*"), "");
    }

    #[test]
    fn backup_reveals_password_hashes_only_with_acl_list() {
        assert_eq!(refused("%R~* +backup", "BACKUP USERS"), "backup|users");
        assert_eq!(refused("~* +@all -acl", "BACKUP USERS"), "backup|users");
        assert_eq!(refused("%R~* +backup +acl|list", "BACKUP USERS"), "");
    }

    #[test]
    fn one_selector_must_allow_the_whole_command() {
        let rules = "+get ~a (+mget ~b) (+mget ~c)";
        assert_eq!(refused(rules, "MGET c"), "");
        assert_eq!(refused(rules, "MGET b c"), "c");
        assert_eq!(refused(rules, "GET b"), "b");
        assert_eq!(refused(rules, "CONFIG GET x"), "config|get");
        assert_eq!(refused(rules, "HELLO 3"), "");
    }

    #[test]
    fn pattern_subscriptions_must_match_literally() {
        let rules = "+@all &news.*";
        assert_eq!(refused(rules, "SUBSCRIBE news.a other"), "other");
        assert_eq!(refused(rules, "SPUBLISH news.a other"), "");
        assert_eq!(refused(rules, "PSUBSCRIBE news.* news.a*"), "news.a*");
        assert_eq!(refused(rules, "SUNSUBSCRIBE other"), "");
    }

    #[test]
    fn status_commands_can_be_granted_alone() {
        for (line, expected) in [("RING", ""), ("RING NODES", ""), ("RING REMOVE a", "ring|remove")] {
            assert_eq!(refused("+ring -@admin", line), expected, "{line}");
        }
        assert_eq!(refused("+ring -@admin +ring|check", "RING CHECK STOP"), "");
        assert_eq!(refused("+ring -@admin +ring|check", "RING RESERVE 60"), "ring|reserve");
    }
}
