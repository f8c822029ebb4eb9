//! ACL SETUSER, DELUSER, LOAD and SAVE: the subcommands that change the cluster's users or the ACL file.
//!
//! Invariant: rules are applied to the latest stored user within one atomic update, so concurrent changes through
//! different nodes all take effect.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::Arc;

use annulus_base::types::Args;
use annulus_kv::coordinator::ExternalFuture;
use annulus_kv::replica::Failure;

use crate::command::acl::file;
use crate::command::acl::rules::{RuleContext, RulesError, check_name, redact};
use crate::command::acl::users::{BUILT_IN_DEFAULT, Descriptions, Users, store_users, stored_users};
use crate::command::admin::Admin;
use crate::command::context::{FinishContext, FinishResult, PlanContext, Services};
use crate::command::error::{CommandError, Result};
use crate::session::DEFAULT_USER;

const NO_FILE: CommandError = CommandError::text(
    "ERR This node is not configured to use an ACL file; see the aclfile setting. Users are durable without one",
);

/// Returns the future that applies `edit` to the cluster's users. The first edit starts from this node's ACL file.
fn edit_users(
    admin: &dyn Admin,
    users: &Arc<Users>,
    mut edit: impl FnMut(&mut Descriptions) -> std::result::Result<(), String> + Send + 'static,
) -> ExternalFuture {
    let users = Arc::clone(users);
    admin.update_metadata(Box::new(move |metadata| {
        let before = stored_users(metadata);
        let mut after = before.clone().unwrap_or_else(|| users.file_users().clone());
        edit(&mut after).map_err(|text| Failure::Refused(text.into()))?;
        // An edit that leaves a new cluster without users does not keep a later ACL file from being applied.
        if before.is_some() || !after.is_empty() || !users.file_users().is_empty() {
            store_users(metadata, after);
        }
        Ok(())
    }))
}

impl Services {
    /// Returns the future that stores the users of this node's ACL file, unless the cluster has stored users by then.
    pub fn store_file_users(&self) -> ExternalFuture {
        edit_users(&*self.admin, &self.users, |_| Ok(()))
    }
}

pub(super) fn plan_setuser(planning: &mut PlanContext<'_>, args: Args<'_>) -> Result<()> {
    let Services { admin, users, .. } = planning.services;
    let (name, context) = (args.get(2).to_vec(), users.rule_context());
    check_name(&name).map_err(|what| CommandError::line(format!("ERR {what}")))?;
    let rules: Vec<Vec<u8>> = args.iter().skip(3).map(<[u8]>::to_vec).collect();
    planning.batch.wait_for(edit_users(&**admin, users, move |users| set_user(users, &name, &rules, context)));
    Ok(())
}

fn set_user(
    users: &mut Descriptions,
    name: &[u8],
    rules: &[Vec<u8>],
    context: RuleContext,
) -> std::result::Result<(), String> {
    let is_reset = rules.first().is_some_and(|rule| rule.eq_ignore_ascii_case(b"reset"));
    let known = users.get(name).map(Vec::as_slice).or((name == DEFAULT_USER).then_some(BUILT_IN_DEFAULT));
    let user = match known.filter(|_| !is_reset) {
        Some(description) => context
            .parse(name, description)
            .map_err(|_| "this release cannot read the user's rules; start with `reset` to replace them")?,
        None => context.new_user(name),
    };
    let quote = |rule: &[u8]| String::from_utf8_lossy(&redact(rule)).into_owned();
    let user = context.apply(user, rules).map_err(|error| match error {
        RulesError::Rule(rule, error) => format!("Error in ACL SETUSER modifier '{}': {error}", quote(&rule)),
        RulesError::Unmatched(rule) => format!("Unmatched parenthesis in acl selector starting at '{}'.", quote(&rule)),
        RulesError::TooLarge => RulesError::TOO_LARGE.to_owned(),
    })?;
    users.insert(name.to_vec(), user.description());
    if name == DEFAULT_USER { check_not_open(users, context) } else { Ok(()) }
}

/// Refuses a default user without a password on a node that would ignore that rule.
fn check_not_open(users: &Descriptions, context: RuleContext) -> std::result::Result<(), String> {
    let default = users.get(DEFAULT_USER).and_then(|description| context.parse(DEFAULT_USER, description).ok());
    if !context.may_be_open && default.is_some_and(|user| user.is_enabled && user.needs_no_password) {
        return Err("other machines can reach this node, so the default user cannot be `nopass`: give it a password, \
                    turn it off, or set allow-open"
            .to_owned());
    }
    Ok(())
}

/// Refuses users of whom none can log in on this node, as from an empty or truncated file.
fn check_some_login(users: &Descriptions, context: RuleContext) -> std::result::Result<(), String> {
    let built_in = (!users.contains_key(DEFAULT_USER)).then_some((DEFAULT_USER, BUILT_IN_DEFAULT));
    let all = users.iter().map(|(name, rules)| (name.as_slice(), rules.as_slice())).chain(built_in);
    let mut parsed = all.filter_map(|(name, rules)| context.parse(name, rules).ok());
    if parsed.any(|user| user.is_enabled && (user.needs_no_password || !user.passwords.is_empty())) {
        return Ok(());
    }
    Err("no user of the ACL file could log in. No user was changed".to_owned())
}

pub(super) fn finish_deluser(finishing: &mut FinishContext<'_>) -> FinishResult {
    if finishing.phase > 0 {
        finishing.reply.integer(finishing.batch.phase_state().count as i64);
        return FinishResult::Done;
    }
    let Services { admin, users, .. } = finishing.services;
    let names: BTreeSet<Vec<u8>> = finishing.args.iter().skip(2).map(<[u8]>::to_vec).collect();
    if names.contains(DEFAULT_USER) {
        return finishing.fail(&CommandError::text("ERR The 'default' user cannot be removed"));
    }
    finishing.batch.phase_state().count = names.iter().filter(|name| users.get(name).is_some()).count();
    finishing.batch.wait_for(edit_users(&**admin, users, move |users| {
        users.retain(|name, _| !names.contains(name));
        Ok(())
    }));
    FinishResult::More
}

/// Returns the file's path, and the handles that a future needs to access it.
fn file_access(services: &Services) -> Result<(PathBuf, Arc<Users>)> {
    Ok((services.users.file().ok_or(NO_FILE)?, Arc::clone(&services.users)))
}

pub(super) fn plan_load(planning: &mut PlanContext<'_>, _: Args<'_>) -> Result<()> {
    let (path, users) = file_access(planning.services)?;
    let (coordinator, admin) = (Arc::clone(&planning.services.coordinator), Arc::clone(&planning.services.admin));
    planning.batch.wait_for(Box::pin(async move {
        let (disk, context) = (Arc::clone(&users.disk), users.rule_context());
        let read = coordinator.io().run_on_own_thread("acl-load", move || file::read(&*disk, &path, context)).await?;
        let loaded = read.map_err(|error| Failure::Refused(format!("{error}. No user was changed").into()))?;
        let replace = move |users: &mut Descriptions| {
            users.clone_from(&loaded);
            check_some_login(users, context)?;
            check_not_open(users, context)
        };
        edit_users(&*admin, &users, replace).await
    }));
    Ok(())
}

pub(super) fn plan_save(planning: &mut PlanContext<'_>, _: Args<'_>) -> Result<()> {
    let (path, users) = file_access(planning.services)?;
    let coordinator = Arc::clone(&planning.services.coordinator);
    planning.batch.wait_for(Box::pin(async move {
        let save = move || file::write(&*users.disk, &path, &users.descriptions(), users.random.next_u64());
        let saved = coordinator.io().run_on_own_thread("acl-save", save).await?;
        saved.map_err(|error| Failure::Refused(format!("cannot save the users: {error}").into()))
    }));
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::{Descriptions, RuleContext, check_some_login, set_user};

    #[test]
    fn file_without_a_possible_login_is_refused() {
        let check = |users: &[(&str, &str)], may_be_open| {
            let users = users.iter().map(|(name, rules)| (Vec::from(*name), Vec::from(*rules))).collect();
            check_some_login(&users, RuleContext { may_be_open, ..RuleContext::default() }).is_ok()
        };
        assert!(!check(&[], false) && !check(&[("default", "off")], true));
        assert!(check(&[], true) && check(&[("admin", "on nopass")], false));
    }

    #[test]
    fn exposed_node_refuses_an_open_default_user() {
        let set = |rules: &str, may_be_open| {
            let rules: Vec<Vec<u8>> = rules.split(' ').map(Vec::from).collect();
            set_user(
                &mut Descriptions::new(),
                b"default",
                &rules,
                RuleContext { may_be_open, ..RuleContext::default() },
            )
        };
        assert!(set("nopass", false).is_err_and(|text| text.contains("allow-open")));
        assert_eq!([set("nopass", true), set("nopass off", false), set("-flushall", false)], [Ok(()), Ok(()), Ok(())]);
    }
}
