//! The users in effect on this node, logins, and the effect of a change on open connections.
//!
//! They are those of the cluster-wide metadata. Until users are stored there for the first time, they are those of the
//! node's ACL file. The default user always exists.
//!
//! Invariant: a node that may not be open never accepts the default user without a password, whatever is stored.
//! Invariant: a login and a change of users exclude each other, so no connection keeps outdated rules.
//! Lock order: the table, then the connection registry or a map of channels, then a connection's user.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::{Arc, OnceLock};

use annulus_env::{Disk, Random};
use annulus_model::ring::Metadata;
use parking_lot::RwLock;

use crate::command::acl::file::{self, AclFileError};
use crate::command::acl::log::DenialLog;
use crate::command::acl::rules::{RuleContext, hash_password};
use crate::session::{Channels, Client, ClientRegistry, DEFAULT_USER, User};

/// The start of a user's metadata key.
const USER_PREFIX: &[u8] = b"user/";
/// A metadata key that exists once users have been stored, even after all of them are deleted.
const STORED_KEY: &[u8] = b"users";
/// Categories, and the names under which they are stored. Release 0.4.0 drops their rules from a user that it edits, which
/// would lift a denial. It takes the stored names for commands of a module, and keeps those.
const STORED_CATEGORIES: [(&str, &str); 2] = [("@json", "category.json"), ("@bloom", "category.bloom")];

/// The default user, while no other is stored.
pub const BUILT_IN_DEFAULT: &[u8] = b"on requirepass ~* &* +@all";

/// The description of each user, by name.
pub(super) type Descriptions = BTreeMap<Vec<u8>, Vec<u8>>;

/// Returns the users in `metadata`, or `None` if none were ever stored.
pub(super) fn stored_users(metadata: &Metadata) -> Option<Descriptions> {
    let user =
        |(key, rules): (&Vec<u8>, &Vec<u8>)| Some((key.strip_prefix(USER_PREFIX)?.to_vec(), restore_categories(rules)));
    metadata.contains_key(STORED_KEY).then(|| metadata.iter().filter_map(user).collect())
}

/// Replaces the users in `metadata`.
pub(super) fn store_users(metadata: &mut Metadata, users: Descriptions) {
    metadata.retain(|key, _| !key.starts_with(USER_PREFIX));
    for (name, rules) in users {
        metadata.insert([USER_PREFIX, &name].concat(), rename_targets(&rules, &STORED_CATEGORIES));
    }
    metadata.insert(STORED_KEY.to_vec(), b"1".to_vec());
}

/// Returns `description` with the stored names of categories turned back into categories.
pub(super) fn restore_categories(description: &[u8]) -> Vec<u8> {
    rename_targets(description, &STORED_CATEGORIES.map(|(category, stored)| (stored, category)))
}

/// Returns `description` with the rules for the first name of each pair turned into rules for the second.
fn rename_targets(description: &[u8], renames: &[(&str, &str)]) -> Vec<u8> {
    let rename = |word: &[u8]| {
        let [sign @ (b'+' | b'-'), rest @ ..] = word else { return word.to_vec() };
        // The last rule of a selector ends with its parenthesis.
        let target = rest.strip_suffix(b")").unwrap_or(rest);
        match renames.iter().find(|(from, _)| from.as_bytes() == target) {
            Some((_, to)) => [&[*sign][..], to.as_bytes(), &rest[target.len()..]].concat(),
            None => word.to_vec(),
        }
    };
    description.split(|byte| *byte == b' ').map(rename).collect::<Vec<_>>().join(&b' ')
}

/// The settings that concern users.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct UserSettings {
    /// `requirepass`; empty if it is not set.
    pub requirepass: String,
    /// Whether the node listens only on loopback, or has `allow-open`.
    pub may_be_open: bool,
    /// `acl-recovery`.
    pub is_recovering: bool,
    /// Whether `acl-pubsub-default` is `allchannels`.
    pub all_channels: bool,
    /// `acllog-max-len`.
    pub log_max_len: usize,
    /// `aclfile`.
    pub file: Option<PathBuf>,
}

impl UserSettings {
    fn rule_context(&self) -> RuleContext {
        let requirepass = (!self.requirepass.is_empty()).then(|| hash_password(self.requirepass.as_bytes()));
        let UserSettings { all_channels, may_be_open, .. } = *self;
        RuleContext { all_channels, allows_unknown_commands: false, requirepass, may_be_open }
    }
}

#[derive(Default)]
struct UserTable {
    settings: UserSettings,
    /// Whether `descriptions` come from the metadata.
    is_stored: bool,
    descriptions: Descriptions,
    /// The parsed descriptions, and the default user.
    users: BTreeMap<Vec<u8>, Arc<User>>,
    /// With `acl-recovery`, the user that logins as `default` get.
    recovery_user: Option<Arc<User>>,
}

impl UserTable {
    /// Returns the user that a connection gets under this name.
    fn for_login(&self, name: &[u8]) -> Option<&Arc<User>> {
        self.recovery_user.as_ref().filter(|_| name == DEFAULT_USER).or_else(|| self.users.get(name))
    }

    fn build(&self, name: &[u8], description: &[u8]) -> Arc<User> {
        let context = self.settings.rule_context();
        let mut user = context.parse(name, description).unwrap_or_else(|_| {
            tracing::error!(user = %name.escape_ascii(), "this release cannot read the rules of a user; it is disabled");
            User::new(name)
        });
        if name == DEFAULT_USER && user.needs_no_password && !context.may_be_open {
            context.use_requirepass(&mut user);
        }
        Arc::new(user)
    }

    fn build_default(&mut self) {
        let description = self.descriptions.get(DEFAULT_USER).map_or(BUILT_IN_DEFAULT, Vec::as_slice);
        self.users.insert(DEFAULT_USER.to_vec(), self.build(DEFAULT_USER, description));
        self.recovery_user = self.settings.is_recovering.then(|| self.build(DEFAULT_USER, BUILT_IN_DEFAULT));
    }

    fn replace(&mut self, descriptions: Descriptions) {
        let user = |(name, description): (&Vec<u8>, &Vec<u8>)| {
            let unchanged = self.users.get(name).filter(|_| self.descriptions.get(name) == Some(description));
            (name.clone(), unchanged.map_or_else(|| self.build(name, description), Arc::clone))
        };
        self.users = descriptions.iter().map(user).collect();
        self.descriptions = descriptions;
        self.build_default();
    }
}

/// This node's view of the users.
pub struct Users {
    table: RwLock<UserTable>,
    /// The users that the ACL file had at startup.
    file_users: Descriptions,
    connections: OnceLock<(Arc<ClientRegistry>, Arc<Channels>)>,
    pub(super) log: DenialLog,
    pub(super) disk: Arc<dyn Disk>,
    pub(super) random: Arc<dyn Random>,
}

impl Users {
    /// Starts with the users of the ACL file, if there is one.
    ///
    /// # Errors
    /// The file is unreadable or invalid.
    pub fn new(settings: UserSettings, disk: Arc<dyn Disk>, random: Arc<dyn Random>) -> Result<Users, AclFileError> {
        let read = |path: &PathBuf| file::read(&*disk, path, settings.rule_context());
        let file_users = settings.file.as_ref().map(read).transpose()?.unwrap_or_default();
        let mut table = UserTable { settings, ..UserTable::default() };
        table.replace(file_users.clone());
        let (table, connections, log) = (RwLock::new(table), OnceLock::new(), DenialLog::default());
        Ok(Users { table, file_users, connections, log, disk, random })
    }

    /// Applies later changes to these connections and subscriptions. Called once, before clients are served.
    pub fn govern(&self, registry: &Arc<ClientRegistry>, channels: &Arc<Channels>) {
        drop(self.connections.set((Arc::clone(registry), Arc::clone(channels))));
        self.update_connections(&self.table.write());
    }

    /// Takes over the users in `metadata`, if any were ever stored.
    pub fn adopt(&self, metadata: &Metadata) {
        let Some(descriptions) = stored_users(metadata) else { return };
        let mut table = self.table.write();
        table.is_stored = true;
        if table.descriptions != descriptions {
            table.replace(descriptions);
            self.update_connections(&table);
        }
    }

    /// Applies changed settings.
    pub fn configure(&self, settings: UserSettings) {
        let mut table = self.table.write();
        if table.settings != settings {
            table.settings = settings;
            table.build_default();
            self.update_connections(&table);
        }
    }

    /// Gives each connection its user's new rules. Closes those of deleted users, and subscribers that have lost a
    /// channel.
    fn update_connections(&self, table: &UserTable) {
        let Some((registry, channels)) = self.connections.get() else { return };
        registry.set_initial_user(table.for_login(DEFAULT_USER).cloned());
        for client in registry.list() {
            let name = client.user_name();
            match table.for_login(&name) {
                Some(user) => client.set_user(Arc::clone(user)),
                None => {
                    // It may still have commands in its input.
                    client.set_user(Arc::new(User::new(&name)));
                    client.kill();
                }
            }
        }
        channels.close_forbidden_subscribers();
    }

    /// Whether new connections are logged in as the default user without a password.
    #[must_use]
    pub fn is_open(&self) -> bool {
        self.table.read().for_login(DEFAULT_USER).is_some_and(|user| user.is_enabled && user.needs_no_password)
    }

    /// Whether the default user has no password, even if it is disabled.
    pub(in crate::command) fn default_needs_no_password(&self) -> bool {
        self.table.read().for_login(DEFAULT_USER).is_some_and(|user| user.needs_no_password)
    }

    /// Whether `requirepass` is the password of the default user.
    #[must_use]
    pub fn uses_requirepass(&self) -> bool {
        self.table.read().for_login(DEFAULT_USER).is_some_and(|user| user.uses_requirepass)
    }

    /// If the credentials are valid, passes their user to `accept` and returns `true`.
    pub(crate) fn log_in(&self, name: &[u8], password: &[u8], accept: impl FnOnce(&Arc<User>)) -> bool {
        // Hashing first takes the same time for unknown users, and comparing hashes reveals nothing about a password.
        let hash = hash_password(password);
        let is_valid =
            |user: &&Arc<User>| user.is_enabled && (user.needs_no_password || user.passwords.contains(&hash));
        self.table.read().for_login(name).filter(is_valid).map(accept).is_some()
    }

    /// Makes a connection the default user's again.
    pub(in crate::command) fn log_out(&self, client: &Client) {
        if let Some(user) = self.table.read().for_login(DEFAULT_USER) {
            client.set_user(Arc::clone(user));
        }
    }

    /// Returns the rules that apply to a connection which has logged in under this name.
    #[must_use]
    pub(crate) fn logged_in(&self, name: &[u8]) -> Option<Arc<User>> {
        self.table.read().for_login(name).cloned()
    }

    /// Returns a user as it is defined, which `acl-recovery` does not affect.
    pub(in crate::command) fn get(&self, name: &[u8]) -> Option<Arc<User>> {
        self.table.read().users.get(name).cloned()
    }

    /// Returns all users, by name.
    pub(super) fn list(&self) -> Vec<Arc<User>> {
        self.table.read().users.values().cloned().collect()
    }

    pub(in crate::command) fn descriptions(&self) -> Descriptions {
        self.table.read().descriptions.clone()
    }

    pub(super) fn file_users(&self) -> &Descriptions {
        &self.file_users
    }

    /// Whether the ACL file has users, and the cluster has never stored any.
    #[must_use]
    pub fn has_unstored_file(&self) -> bool {
        !self.file_users.is_empty() && !self.table.read().is_stored
    }

    /// Whether the node has an ACL file whose users at startup are not those in effect.
    #[must_use]
    pub fn differs_from_file(&self) -> bool {
        let table = self.table.read();
        table.settings.file.is_some() && table.descriptions != self.file_users
    }

    pub(super) fn file(&self) -> Option<PathBuf> {
        self.table.read().settings.file.clone()
    }

    /// Returns the context in which users are changed. The password for a recovery must not become a stored one.
    pub(super) fn rule_context(&self) -> RuleContext {
        let settings = &self.table.read().settings;
        let context = settings.rule_context();
        RuleContext { requirepass: context.requirepass.filter(|_| !settings.is_recovering), ..context }
    }

    /// Whether `requirepass` is set although the default user does not use it.
    #[must_use]
    pub fn ignores_requirepass(&self) -> bool {
        let is_set = !self.table.read().settings.requirepass.is_empty();
        is_set && !self.uses_requirepass()
    }

    pub(super) fn log_max_len(&self) -> usize {
        self.table.read().settings.log_max_len
    }
}

#[cfg(test)]
mod tests {
    use super::{DEFAULT_USER, Descriptions, Metadata, UserSettings, UserTable, store_users, stored_users};

    fn table(settings: UserSettings, default: &str) -> UserTable {
        let mut table = UserTable { settings, ..UserTable::default() };
        table.replace(Descriptions::from([(DEFAULT_USER.to_vec(), default.into())]));
        table
    }

    #[test]
    fn exposed_node_never_drops_its_password() {
        for (requirepass, passwords) in [("", 0), ("secret", 1)] {
            let settings = UserSettings { requirepass: requirepass.into(), ..UserSettings::default() };
            for default in ["on nopass +@all", "on requirepass +@all"] {
                let table = table(settings.clone(), default);
                let user = table.for_login(DEFAULT_USER).expect("it always exists");
                assert_eq!((user.needs_no_password, user.passwords.len()), (false, passwords), "{default}");
            }
        }
    }

    #[test]
    fn new_categories_are_stored_as_commands_of_a_module() {
        let users = Descriptions::from([("app".into(), "on ~-@json +@all -@json +json.get (-@all +@bloom)".into())]);
        let mut metadata = Metadata::new();
        store_users(&mut metadata, users.clone());
        assert_eq!(metadata[&b"user/app"[..]], b"on ~-@json +@all -category.json +json.get (-@all +category.bloom)");
        assert_eq!(stored_users(&metadata), Some(users));
    }

    #[test]
    fn unreadable_user_is_disabled() {
        let table = table(UserSettings { may_be_open: true, ..UserSettings::default() }, "on nopass +@all later");
        let user = table.for_login(DEFAULT_USER).expect("it always exists");
        assert!(!user.is_enabled && !user.root.all_commands);
    }
}
