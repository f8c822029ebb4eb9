//! An ACL user: its credentials and what it may access. `command::acl` builds users from rules and checks commands
//! against them.

use annulus_base::types::glob_match;

/// The SHA-256 hash of a password.
pub(crate) type PasswordHash = [u8; 32];

/// The user of a connection that has not logged in as another.
pub const DEFAULT_USER: &[u8] = b"default";

/// A user. It has no `Debug` output, because it contains password hashes.
#[derive(Clone)]
pub(crate) struct User {
    /// Its name.
    pub name: Vec<u8>,
    /// Whether it can log in.
    pub is_enabled: bool,
    /// Whether any password is accepted.
    pub needs_no_password: bool,
    /// The accepted passwords, in the order in which they were added.
    pub passwords: Vec<PasswordHash>,
    /// Whether the two fields above come from this node's `requirepass`. Only the default user has this.
    pub uses_requirepass: bool,
    /// Redis's flag for checking RESTORE payloads, if it was given. Payloads are always checked.
    pub sanitize_flag: Option<&'static str>,
    /// The permissions given outside parentheses.
    pub root: Selector,
    /// Further sets of permissions. A command is allowed if any one set allows all of it.
    pub selectors: Vec<Selector>,
}

impl User {
    /// Creates a disabled user without passwords or permissions.
    #[must_use]
    pub(crate) fn new(name: &[u8]) -> User {
        User {
            name: name.to_vec(),
            is_enabled: false,
            needs_no_password: false,
            passwords: Vec::new(),
            uses_requirepass: false,
            sanitize_flag: None,
            root: Selector::default(),
            selectors: Vec::new(),
        }
    }

    /// Returns the root permissions and all selectors.
    pub(crate) fn all_selectors(&self) -> impl Iterator<Item = &Selector> {
        std::iter::once(&self.root).chain(&self.selectors)
    }

    /// Whether everything is allowed, including the commands of later releases.
    #[must_use]
    pub(crate) fn is_unrestricted(&self) -> bool {
        let Selector { all_commands, command_rules, all_keys, all_channels, .. } = &self.root;
        *all_commands && command_rules.is_empty() && *all_keys && *all_channels
    }

    /// Whether the user may stay subscribed to a channel or a pattern.
    #[must_use]
    pub(crate) fn allows_channel(&self, name: &[u8], is_pattern: bool) -> bool {
        self.all_selectors().any(|selector| selector.allows_channel(name, is_pattern))
    }
}

/// A set of permissions: commands, keys and channels.
#[derive(Clone, Default)]
pub(crate) struct Selector {
    /// Whether `command_rules` start from all commands, or from none.
    pub all_commands: bool,
    /// The rules as they were given, such as `+@read` and `-keys`, without those that later ones override.
    pub command_rules: Vec<Vec<u8>>,
    /// The result of the rules, by command index. Empty if there are none.
    pub commands: Vec<bool>,
    /// Commands that are allowed only with a certain first argument, by command index.
    pub first_arguments: Vec<(usize, Vec<u8>)>,
    /// Whether all keys may be read and written.
    pub all_keys: bool,
    /// Key patterns, with the access that each allows.
    pub keys: Vec<(Vec<u8>, KeyAccess)>,
    /// Whether all channels are allowed.
    pub all_channels: bool,
    /// Channel patterns.
    pub channels: Vec<Vec<u8>>,
}

impl Selector {
    /// Whether the command at `index` of the command table is allowed with this first argument.
    #[must_use]
    pub(crate) fn allows_command(&self, index: usize, first_argument: Option<&[u8]>) -> bool {
        let is_listed = |given: &[u8]| {
            self.first_arguments.iter().any(|(command, listed)| *command == index && listed.eq_ignore_ascii_case(given))
        };
        self.commands.get(index).copied().unwrap_or(self.all_commands) || first_argument.is_some_and(is_listed)
    }

    /// Whether one pattern allows all of `access` to `key`.
    #[must_use]
    pub(crate) fn allows_key(&self, key: &[u8], access: KeyAccess) -> bool {
        self.all_keys || self.keys.iter().any(|(pattern, given)| given.covers(access) && glob_match(pattern, key))
    }

    /// Whether every key may be read.
    #[must_use]
    pub(crate) fn reads_all_keys(&self) -> bool {
        self.all_keys || self.keys.iter().any(|(pattern, given)| given.read && pattern == b"*")
    }

    /// Whether a channel is allowed. A pattern subscription must equal one of the allowed patterns.
    #[must_use]
    pub(crate) fn allows_channel(&self, name: &[u8], is_pattern: bool) -> bool {
        let matches = |pattern: &Vec<u8>| if is_pattern { pattern == name } else { glob_match(pattern, name) };
        self.all_channels || self.channels.iter().any(matches)
    }
}

/// What is done with a key's value. Commands such as EXISTS need neither, only a matching pattern.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct KeyAccess {
    /// It is returned or copied.
    pub read: bool,
    /// It is changed or deleted.
    pub write: bool,
}

impl KeyAccess {
    /// Reading and writing.
    pub(crate) const ALL: KeyAccess = KeyAccess { read: true, write: true };

    fn covers(self, needed: KeyAccess) -> bool {
        (self.read || !needed.read) && (self.write || !needed.write)
    }
}

/// What a user was refused. A later variant is the more specific complaint when several selectors refuse a command.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum DenialReason {
    /// A login.
    Auth,
    /// A command.
    Command,
    /// A key.
    Key,
    /// A channel.
    Channel,
}

impl DenialReason {
    /// All reasons, in the order of their numbers.
    pub(crate) const ALL: [DenialReason; 4] =
        [DenialReason::Auth, DenialReason::Command, DenialReason::Key, DenialReason::Channel];

    /// Returns its name in ACL LOG and in metrics.
    #[must_use]
    pub(crate) fn name(self) -> &'static str {
        match self {
            DenialReason::Auth => "auth",
            DenialReason::Command => "command",
            DenialReason::Key => "key",
            DenialReason::Channel => "channel",
        }
    }
}

/// A refusal, as ACL LOG records it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Denial {
    /// What kind of thing was refused.
    pub reason: DenialReason,
    /// The name of the command, key or channel.
    pub object: Vec<u8>,
}

/// Longer names are cut, so that the log stays small whatever a client sends.
pub(crate) const MAX_LOGGED_NAME_BYTES: usize = 1024;

impl Denial {
    /// Creates a denial of `object`.
    #[must_use]
    pub(crate) fn new(reason: DenialReason, object: &[u8]) -> Denial {
        Denial { reason, object: object[..object.len().min(MAX_LOGGED_NAME_BYTES)].to_vec() }
    }
}
