//! The ACL rule language: applies rules such as `on >password ~app:* +@read` to a user, and describes a user as rules.
//!
//! Invariant: parsing a description gives the same user again. Users are stored, saved and sent in this form.
//! Invariant: a description names commands and categories as they were given, never the commands that a category has
//! today. `+@all -@dangerous` therefore keeps its meaning when a release adds commands.

use std::borrow::Cow;

use sha2::{Digest as _, Sha256};

use crate::command::acl::categories::{ENTRIES, find_category, find_entry};
use crate::command::acl::foreign::{is_foreign_category, is_foreign_command};
use crate::session::{DEFAULT_USER, KeyAccess, PasswordHash, Selector, User};

/// Maximum size of a user's description.
const MAX_DESCRIPTION_BYTES: usize = 16 << 10;
/// Maximum number of rules given at once, including those in selectors.
const MAX_RULES: usize = 4096;
/// Maximum length of a user's name.
const MAX_NAME_BYTES: usize = 256;

/// The circumstances in which rules are applied.
#[derive(Clone, Copy, Default)]
pub(super) struct RuleContext {
    /// Whether new users and selectors may access all channels (`acl-pubsub-default`).
    pub all_channels: bool,
    /// Whether rules may name commands that this release does not have, as stored ones may.
    pub allows_unknown_commands: bool,
    /// The hash of this node's `requirepass`, if it is set.
    pub requirepass: Option<PasswordHash>,
    /// Whether this node may serve clients without a password.
    pub may_be_open: bool,
}

/// Why a rule is invalid. The texts are Redis's, where it has the error.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum RuleError {
    #[error("Syntax error")]
    Syntax,
    #[error("Unknown command or category name in ACL")]
    Unknown,
    #[error("Allowing first-arg of a subcommand is not supported")]
    SubcommandArgument,
    #[error("The password you are trying to remove from the user does not exist")]
    NoSuchPassword,
    #[error("The password hash must be exactly 64 characters and contain only lowercase hexadecimal characters")]
    InvalidHash,
    #[error(
        "Adding a pattern after the * pattern (or the 'allkeys' flag) is not valid and does not have any effect. Try \
         'resetkeys' to start with an empty list of patterns"
    )]
    AfterAllKeys,
    #[error(
        "Adding a pattern after the * pattern (or the 'allchannels' flag) is not valid and does not have any effect. \
         Try 'resetchannels' to start with an empty list of channels"
    )]
    AfterAllChannels,
    #[error("Only the default user can use requirepass")]
    NotDefault,
    #[error("A rule in a selector cannot end with a parenthesis; in a pattern, write [)]")]
    Parenthesis,
    #[error("Annulus cannot enforce 'db=' or 'resetdbs'; limit the user with key patterns instead")]
    Databases,
}

/// Why a list of rules was refused.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum RulesError {
    /// This rule is invalid. It may contain a password.
    Rule(Vec<u8>, RuleError),
    /// The selector that starts with this word does not end.
    Unmatched(Vec<u8>),
    /// The user would exceed a size limit.
    TooLarge,
}

impl RulesError {
    pub(super) const TOO_LARGE: &str = "a user is limited to 4096 rules and 16 KB";
}

pub(super) fn hash_password(password: &[u8]) -> PasswordHash {
    Sha256::digest(password).into()
}

pub(super) fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

/// Whether a byte separates rules, so that no name or pattern can contain it.
pub(super) fn is_separator(byte: &u8) -> bool {
    matches!(byte, 0 | b' ' | b'\t'..=b'\r')
}

pub(super) fn words(text: &[u8]) -> impl Iterator<Item = &[u8]> {
    text.split(is_separator).filter(|word| !word.is_empty())
}

/// Checks that a user can have this name.
pub(super) fn check_name(name: &[u8]) -> Result<(), &'static str> {
    if name.iter().any(is_separator) {
        return Err("Usernames can't contain spaces or null characters");
    }
    if (1..=MAX_NAME_BYTES).contains(&name.len()) { Ok(()) } else { Err("Usernames must have 1 to 256 bytes") }
}

/// Returns `rule` for an error text, without the password or hash that it may contain.
pub(super) fn redact(rule: &[u8]) -> Vec<u8> {
    let starts_word = |at: usize| at == 0 || rule[at - 1] == b'(' || is_separator(&rule[at - 1]);
    match (0..rule.len()).find(|at| b"><#!".contains(&rule[*at]) && starts_word(*at)) {
        Some(at) => [&rule[..=at], b"(redacted)"].concat(),
        None => rule.to_vec(),
    }
}

impl RuleContext {
    /// Creates a user that has had no rule yet.
    pub(super) fn new_user(self, name: &[u8]) -> User {
        User { root: self.new_selector(), ..User::new(name) }
    }

    fn new_selector(self) -> Selector {
        Selector { all_channels: self.all_channels, ..Selector::default() }
    }

    /// Parses a description, which another release may have written.
    pub(super) fn parse(self, name: &[u8], description: &[u8]) -> Result<User, RulesError> {
        let context = RuleContext { all_channels: false, allows_unknown_commands: true, ..self };
        context.apply_all(User::new(name), words(description))
    }

    /// Applies rules that an operator has given.
    pub(super) fn apply(self, user: User, rules: &[impl AsRef<[u8]>]) -> Result<User, RulesError> {
        let rules = rules.iter().map(AsRef::as_ref);
        if rules.clone().map(|rule| words(rule).count().max(1)).sum::<usize>() > MAX_RULES {
            return Err(RulesError::TooLarge);
        }
        let user = self.apply_all(user, rules)?;
        if user.description().len() > MAX_DESCRIPTION_BYTES { Err(RulesError::TooLarge) } else { Ok(user) }
    }

    fn apply_all<'a>(self, mut user: User, mut rules: impl Iterator<Item = &'a [u8]>) -> Result<User, RulesError> {
        while let Some(first) = rules.next() {
            let mut rule = Cow::Borrowed(first);
            while rule.starts_with(b"(") && !rule.ends_with(b")") {
                let next = rules.next().ok_or_else(|| RulesError::Unmatched(first.to_vec()))?;
                rule.to_mut().push(b' ');
                rule.to_mut().extend_from_slice(next);
            }
            self.apply_to_user(&mut user, &rule).map_err(|error| RulesError::Rule(rule.into_owned(), error))?;
        }
        Ok(user)
    }

    fn apply_to_user(self, user: &mut User, rule: &[u8]) -> Result<(), RuleError> {
        match rule {
            [b'>', password @ ..] => user.add_password(hash_password(password)),
            [b'#', digits @ ..] => user.add_password(parse_hash(digits)?),
            [b'<', password @ ..] => user.remove_password(hash_password(password))?,
            [b'!', digits @ ..] => user.remove_password(parse_hash(digits)?)?,
            [b'(', rules @ .., b')'] => user.selectors.push(self.parse_selector(rules)?),
            _ => match rule.to_ascii_lowercase().as_slice() {
                b"" => {}
                b"on" => user.is_enabled = true,
                b"off" => user.is_enabled = false,
                b"nopass" => user.clear_passwords(true),
                b"resetpass" => user.clear_passwords(false),
                b"requirepass" if user.name == DEFAULT_USER => self.use_requirepass(user),
                b"requirepass" => return Err(RuleError::NotDefault),
                b"sanitize-payload" => user.sanitize_flag = Some("sanitize-payload"),
                b"skip-sanitize-payload" => user.sanitize_flag = Some("skip-sanitize-payload"),
                b"clearselectors" => user.selectors.clear(),
                b"reset" => *user = User { sanitize_flag: Some("sanitize-payload"), ..self.new_user(&user.name) },
                _ => self.apply_to_selector(&mut user.root, rule)?,
            },
        }
        Ok(())
    }

    /// Gives `user` this node's password. Without one, nobody can log in unless the node may be open.
    pub(super) fn use_requirepass(self, user: &mut User) {
        user.needs_no_password = self.requirepass.is_none() && self.may_be_open;
        user.passwords = Vec::from_iter(self.requirepass);
        user.uses_requirepass = true;
    }

    fn parse_selector(self, rules: &[u8]) -> Result<Selector, RuleError> {
        let mut selector = self.new_selector();
        for rule in words(rules) {
            self.apply_to_selector(&mut selector, rule)?;
            // In a description it would end the selector.
            if rule.ends_with(b")") {
                return Err(RuleError::Parenthesis);
            }
        }
        Ok(selector)
    }

    fn apply_to_selector(self, selector: &mut Selector, rule: &[u8]) -> Result<(), RuleError> {
        if rule.iter().any(is_separator) {
            return Err(RuleError::Syntax);
        }
        let lower_case = rule.to_ascii_lowercase();
        match lower_case.as_slice() {
            b"allkeys" | b"~*" => (selector.all_keys, selector.keys) = (true, Vec::new()),
            b"resetkeys" => (selector.all_keys, selector.keys) = (false, Vec::new()),
            b"allchannels" | b"&*" => (selector.all_channels, selector.channels) = (true, Vec::new()),
            b"resetchannels" => (selector.all_channels, selector.channels) = (false, Vec::new()),
            b"allcommands" | b"+@all" => selector.reset_commands(true),
            b"nocommands" | b"-@all" => selector.reset_commands(false),
            b"alldbs" => {}
            b"resetdbs" | [b'd', b'b', b'=', ..] => return Err(RuleError::Databases),
            [b'~' | b'%', ..] => selector.add_key_pattern(rule)?,
            [b'&', ..] => selector.add_channel_pattern(&rule[1..])?,
            [b'+' | b'-', target @ ..] => match selector.change_commands(rule[0] == b'+', target) {
                Ok(()) => selector.record_command_rule(&lower_case),
                Err(RuleError::Unknown) if is_foreign_command(target) => selector.record_command_rule(&lower_case),
                // Not recorded, because earlier releases refuse a stored user that has an unknown category removed.
                Err(RuleError::Unknown) if is_foreign_category(target) => {}
                // Ignoring the removal of an unknown category would allow too much.
                Err(RuleError::Unknown) if self.allows_unknown_commands && !rule.starts_with(b"-@") => {
                    selector.record_command_rule(&lower_case);
                }
                Err(error) => return Err(error),
            },
            _ => return Err(RuleError::Syntax),
        }
        Ok(())
    }
}

fn parse_hash(digits: &[u8]) -> Result<PasswordHash, RuleError> {
    let value = |digit: &u8| b"0123456789abcdef".iter().position(|known| known == digit).map(|value| value as u8);
    let byte = |pair: &[u8]| Some(value(pair.first()?)? << 4 | value(pair.get(1)?)?);
    let bytes: Option<Vec<u8>> = digits.chunks(2).map(byte).collect();
    bytes.and_then(|bytes| bytes.try_into().ok()).ok_or(RuleError::InvalidHash)
}

impl User {
    fn add_password(&mut self, hash: PasswordHash) {
        if !self.passwords.contains(&hash) {
            self.passwords.push(hash);
        }
        (self.needs_no_password, self.uses_requirepass) = (false, false);
    }

    fn remove_password(&mut self, hash: PasswordHash) -> Result<(), RuleError> {
        let index = self.passwords.iter().position(|known| *known == hash).ok_or(RuleError::NoSuchPassword)?;
        self.passwords.remove(index);
        self.uses_requirepass = false;
        Ok(())
    }

    fn clear_passwords(&mut self, needs_no_password: bool) {
        (self.needs_no_password, self.passwords, self.uses_requirepass) = (needs_no_password, Vec::new(), false);
    }

    /// Returns the flags that ACL GETUSER shows.
    pub(super) fn flags(&self) -> Vec<&'static str> {
        let state = if self.is_enabled { "on" } else { "off" };
        [Some(state), self.needs_no_password.then_some("nopass"), self.sanitize_flag].into_iter().flatten().collect()
    }

    /// Returns the rules that recreate the user on any node.
    pub(super) fn description(&self) -> Vec<u8> {
        if !self.uses_requirepass {
            return self.local_description();
        }
        let flags = self.flags().into_iter().filter(|flag| *flag != "nopass").chain(["requirepass"]);
        join(flags.map(|flag| flag.as_bytes().to_vec()).chain([self.permissions()]))
    }

    /// Like [`User::description`], with this node's `requirepass` shown as a hash.
    pub(super) fn local_description(&self) -> Vec<u8> {
        let flags = self.flags().into_iter().map(|flag| flag.as_bytes().to_vec());
        let passwords = self.passwords.iter().map(|hash| format!("#{}", hex(hash)).into_bytes());
        join(flags.chain(passwords).chain([self.permissions()]))
    }

    /// Returns the rules for commands, keys and channels only.
    pub(crate) fn permissions(&self) -> Vec<u8> {
        let selectors = self.selectors.iter().map(|selector| [b"(", &selector.description()[..], b")"].concat());
        join([self.root.description()].into_iter().chain(selectors))
    }

    /// Recreates a user from its [`User::permissions`]. It cannot log in.
    pub(crate) fn with_permissions(name: &[u8], permissions: &[u8]) -> Option<User> {
        RuleContext::default().parse(name, permissions).ok()
    }
}

impl Selector {
    fn add_key_pattern(&mut self, rule: &[u8]) -> Result<(), RuleError> {
        if self.all_keys {
            return Err(RuleError::AfterAllKeys);
        }
        let tilde = rule.iter().position(|byte| *byte == b'~').ok_or(RuleError::Syntax)?;
        let (letters, pattern) = (rule[..tilde].to_ascii_uppercase(), &rule[tilde + 1..]);
        let mut access = match letters.as_slice() {
            [] => KeyAccess::ALL,
            [b'%', letters @ ..] if !letters.is_empty() && letters.iter().all(|letter| b"RW".contains(letter)) => {
                KeyAccess { read: letters.contains(&b'R'), write: letters.contains(&b'W') }
            }
            _ => return Err(RuleError::Syntax),
        };
        match self.keys.iter_mut().find(|(known, _)| known == pattern) {
            Some((_, given)) => {
                access = KeyAccess { read: given.read | access.read, write: given.write | access.write };
                *given = access;
            }
            None => self.keys.push((pattern.to_vec(), access)),
        }
        if pattern == b"*" && access == KeyAccess::ALL {
            (self.all_keys, self.keys) = (true, Vec::new());
        }
        Ok(())
    }

    fn add_channel_pattern(&mut self, pattern: &[u8]) -> Result<(), RuleError> {
        if self.all_channels {
            return Err(RuleError::AfterAllChannels);
        }
        if !self.channels.iter().any(|known| known == pattern) {
            self.channels.push(pattern.to_vec());
        }
        Ok(())
    }

    fn reset_commands(&mut self, is_allowed: bool) {
        self.all_commands = is_allowed;
        (self.command_rules, self.commands, self.first_arguments) = Default::default();
    }

    /// Allows or forbids a category, a command with its subcommands, a subcommand, or a command's first argument.
    fn change_commands(&mut self, is_allowed: bool, target: &[u8]) -> Result<(), RuleError> {
        let indexes: Vec<usize> = if let Some(category) = target.strip_prefix(b"@") {
            let category = find_category(category).ok_or(RuleError::Unknown)?;
            (0..ENTRIES.len()).filter(|index| ENTRIES[*index].is_in(category)).collect()
        } else if let Some(index) = find_entry(target) {
            (index..ENTRIES.len()).take_while(|index| is_within(ENTRIES[*index].name.as_bytes(), target)).collect()
        } else if is_allowed {
            return self.allow_first_argument(target);
        } else {
            return Err(RuleError::Unknown);
        };
        self.commands.resize(ENTRIES.len(), self.all_commands);
        indexes.iter().for_each(|index| self.commands[*index] = is_allowed);
        self.first_arguments.retain(|(index, _)| !indexes.contains(index));
        Ok(())
    }

    fn allow_first_argument(&mut self, target: &[u8]) -> Result<(), RuleError> {
        let bar = target.iter().rposition(|byte| *byte == b'|').ok_or(RuleError::Unknown)?;
        let (name, argument) = (&target[..bar], &target[bar + 1..]);
        let index = find_entry(name).ok_or(RuleError::Unknown)?;
        if name.contains(&b'|') {
            return Err(RuleError::SubcommandArgument);
        }
        if argument.is_empty() {
            return Err(RuleError::Syntax);
        }
        if ENTRIES.get(index + 1).is_some_and(|next| is_within(next.name.as_bytes(), name)) {
            return Err(RuleError::Unknown);
        }
        self.first_arguments.push((index, argument.to_vec()));
        Ok(())
    }

    /// Appends a rule, and drops the earlier ones that it overrides completely.
    fn record_command_rule(&mut self, rule: &[u8]) {
        self.command_rules.retain(|earlier| !is_within(&earlier[1..], &rule[1..]));
        self.command_rules.push(rule.to_vec());
    }

    pub(super) fn describe_commands(&self) -> Vec<u8> {
        let start = if self.all_commands { b"+@all" } else { b"-@all" };
        join([start.to_vec()].into_iter().chain(self.command_rules.iter().cloned()))
    }

    pub(super) fn describe_keys(&self) -> Vec<u8> {
        let prefix = |access: KeyAccess| match (access.read, access.write) {
            (true, true) => &b"~"[..],
            (true, false) => b"%R~",
            (false, _) => b"%W~",
        };
        let patterns = self.keys.iter().map(|(pattern, access)| [prefix(*access), pattern].concat());
        if self.all_keys { b"~*".to_vec() } else { join(patterns) }
    }

    pub(super) fn describe_channels(&self) -> Vec<u8> {
        let patterns = self.channels.iter().map(|pattern| [b"&", &pattern[..]].concat());
        if self.all_channels { b"&*".to_vec() } else { join(patterns) }
    }

    fn description(&self) -> Vec<u8> {
        let reset = if self.all_channels { Vec::new() } else { b"resetchannels".to_vec() };
        join([self.describe_keys(), reset, self.describe_channels(), self.describe_commands()].into_iter())
    }
}

/// Whether `name` is `outer`, or one of its subcommands or first arguments.
fn is_within(name: &[u8], outer: &[u8]) -> bool {
    name.strip_prefix(outer).is_some_and(|rest| rest.is_empty() || rest.starts_with(b"|"))
}

fn join(rules: impl Iterator<Item = Vec<u8>>) -> Vec<u8> {
    rules.filter(|rule| !rule.is_empty()).collect::<Vec<_>>().join(&b' ')
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::sample::select;

    use super::{RuleContext, RuleError, RulesError, hash_password, redact};
    use crate::command::acl::categories::{ENTRIES, find_entry};
    use crate::session::User;

    fn user(rules: &[&str]) -> Result<User, RulesError> {
        RuleContext::default().apply(User::new(b"u"), rules)
    }

    fn description(rules: &[&str]) -> String {
        String::from_utf8(user(rules).expect("valid rules").description()).expect("text")
    }

    #[test]
    fn descriptions_keep_categories_and_drop_overridden_rules() {
        assert_eq!(description(&[]), "off resetchannels -@all");
        assert_eq!(description(&["+get", "+@all", "-@DANGEROUS"]), "off resetchannels +@all -@dangerous");
        assert_eq!(description(&["+config|get", "+get", "-config", "-get"]), "off resetchannels -@all -config -get");
        assert_eq!(description(&["%R~a", "%w~a", "%W~b", "&c"]), "off ~a %W~b resetchannels &c -@all");
        assert_eq!(description(&["(+get", "~a)"]), "off resetchannels -@all (~a resetchannels -@all +get)");
    }

    #[test]
    fn stored_rules_may_name_commands_of_later_releases() {
        let parse = |text: &str| RuleContext::default().parse(b"u", text.as_bytes());
        let text = "on resetchannels -@all +later +ring|later +@later +get";
        let stored = parse(text).expect("unknown names are kept");
        assert_eq!(stored.description(), text.as_bytes());
        let allowed: Vec<usize> = (0..ENTRIES.len()).filter(|index| stored.root.allows_command(*index, None)).collect();
        assert_eq!(allowed, Vec::from_iter(find_entry(b"get")));
        assert!(parse("+@all -@later").is_err());
        assert_eq!(user(&["+later"]).err(), Some(RulesError::Rule(b"+later".to_vec(), RuleError::Unknown)));
    }

    #[test]
    fn requirepass_is_stored_only_after_a_password_rule() {
        let context = RuleContext { requirepass: Some(hash_password(b"old")), ..RuleContext::default() };
        let default = context.parse(b"default", b"on requirepass ~* &* +@all").expect("valid rules");
        let limited = context.apply(default.clone(), &["-flushall"]).expect("valid rules");
        assert_eq!(limited.description(), b"on requirepass ~* &* +@all -flushall");
        let rotated = context.apply(default, &[">new"]).expect("valid rules");
        assert_eq!(rotated.passwords, [hash_password(b"old"), hash_password(b"new")]);
        assert!(!rotated.uses_requirepass);
    }

    #[test]
    fn rules_of_other_servers_are_accepted_unless_they_cannot_be_enforced() {
        let rules = ["alldbs", "+@all", "-DEBUG", "+debug|sleep", "-cluster|setslot", "-ft.search", "-@array"];
        assert_eq!(description(&rules), "off resetchannels +@all -debug +debug|sleep -cluster|setslot -ft.search");
        let replica = user(&["+replicaof", "+failover", "+@search"]).expect("valid rules");
        assert!(!(0..ENTRIES.len()).any(|index| replica.root.allows_command(index, None)));
        for typo in ["-flushal", "-flushall.", "-config|sett", "-@dangerus", "-get|a.b"] {
            assert_eq!(user(&[typo]).err(), Some(RulesError::Rule(typo.into(), RuleError::Unknown)));
        }
        for limit in ["db=0,1", "resetdbs", "(db=1 +get)"] {
            assert_eq!(user(&[limit]).err(), Some(RulesError::Rule(limit.into(), RuleError::Databases)));
        }
    }

    #[test]
    fn sizes_are_limited() {
        assert_eq!(user(&["on"; 4097]).err(), Some(RulesError::TooLarge));
        assert_eq!(user(&[&format!("~{}", "a".repeat(20_000))]).err(), Some(RulesError::TooLarge));
    }

    #[test]
    fn secrets_are_redacted() {
        assert_eq!(redact(b"<secret"), b"<(redacted)");
        assert_eq!(redact(b"(+get >two words)"), b"(+get >(redacted)");
        assert_eq!(redact(b"~a>b"), b"~a>b");
    }

    const RULES: &str = "on off nopass >a <a reset ~* ~a) ~(a %R~* %W~* %R~a ~ resetkeys &* &a & resetchannels +@all \
                         -@all +@read -@read -@slow +get -get +config -config +config|get -config|get +select|0 \
                         -select +select|) ( ) (+get ~b) () clearselectors";

    proptest::proptest! {
        #[test]
        fn descriptions_recreate_their_user(rules in vec(select(RULES.split(' ').collect::<Vec<_>>()), 0..8)) {
            let Ok(user) = user(&rules) else { return Ok(()) };
            let parsed = RuleContext::default().parse(b"u", &user.description()).expect("a description is valid");
            assert_eq!(parsed.description(), user.description());
            for (one, other) in user.all_selectors().zip(parsed.all_selectors()) {
                for index in 0..ENTRIES.len() {
                    assert_eq!(one.allows_command(index, Some(b"0")), other.allows_command(index, Some(b"0")));
                }
            }
        }
    }
}
