//! Restores what a manifest holds beside keys: cluster settings, function libraries and users.

use std::collections::BTreeSet;
use std::io;

use annulus_base::types::plain;
use annulus_frontend::command::BUILT_IN_DEFAULT;
use annulus_frontend::session::DEFAULT_USER;
use annulus_script::LibrarySource;
use redis_protocol::resp2::types::OwnedFrame;

use crate::Access;
use crate::backup::error::{BackupError, Result};
use crate::backup::manifest::{Base64, Manifest};
use crate::backup::progress::{print, warn};
use crate::backup::restore_options::{Part, RestoreOptions};
use crate::client::{pairs, unexpected_reply};
use crate::import::{KeySender, WriteMode, display_key};

/// Like the rule `reset`, but they leave the passwords and `off`.
const RESET_PERMISSIONS: [&[u8]; 4] = [b"resetkeys", b"resetchannels", b"clearselectors", b"-@all"];

/// Each method does nothing unless its part is selected, and returns how many refused changes it has skipped.
#[derive(Clone, Copy)]
pub(super) struct MetadataRestore<'a> {
    pub(super) manifest: &'a Manifest,
    pub(super) options: &'a RestoreOptions,
}

impl MetadataRestore<'_> {
    /// Unless existing settings are kept, it also removes those that the cluster did not have at the time of the backup.
    pub(super) async fn settings(self, target: &mut KeySender) -> Result<usize> {
        if !self.options.has(Part::Settings) {
            return Ok(0);
        }
        let listed = match target.call_with_retry(&[b"RING", b"CONFIG", b"GET", b"*"]).await {
            Ok(OwnedFrame::Array(items)) => items,
            Ok(_) => return Err(unexpected_reply().into()),
            Err(error) => return self.skip_refusal("read the settings", &error),
        };
        let mut present = names(listed.iter().step_by(2));
        if self.options.mode == WriteMode::Keep {
            return self.set_settings(target, &present).await;
        }
        present.retain(|name| !self.manifest.settings.keys().any(|stored| stored.as_bytes() == *name));
        if !self.manifest.has_settings() && !present.is_empty() {
            warn(&format!(
                "the backup does not say whether the cluster had settings, so these are unchanged: {}. To remove them, \
                 use RING CONFIG RESET",
                quoted(&Vec::from_iter(present))
            ));
            return Ok(usize::from(self.options.is_live() && !self.options.is_dry_run));
        }
        // Removing comes first, or a restored `max-data-bytes` would evict keys under a policy that is about to go.
        let mut remaining = Vec::new();
        for name in present {
            if !self.options.is_dry_run && target.call_with_retry(&[b"RING", b"CONFIG", b"RESET", name]).await.is_ok() {
                print(&format!("done: reset {}", quoted(&[name])));
            } else {
                remaining.push(name);
            }
        }
        let mut skipped = self.set_settings(target, &BTreeSet::new()).await?;
        // Other settings may have depended on these until now.
        if !remaining.is_empty() {
            let reset: [&[u8]; 3] = [b"RING", b"CONFIG", b"RESET"];
            let words = [&reset[..], &remaining[..]].concat();
            skipped += self.change(target, &format!("reset {}", quoted(&remaining)), &words).await?;
        }
        Ok(skipped)
    }

    /// Makes one change, because some settings are valid only together.
    async fn set_settings(self, target: &mut KeySender, kept: &BTreeSet<&[u8]>) -> Result<usize> {
        let mut words: Vec<&[u8]> = vec![b"RING", b"CONFIG", b"SET"];
        let mut shown = Vec::new();
        for (name, value) in &self.manifest.settings {
            if !self.keeps(kept, "setting", name.as_bytes()) {
                words.extend([name.as_bytes(), value.as_bytes()]);
                shown.push(format!("`{} {}`", plain(name), plain(value)));
            }
        }
        if shown.is_empty() {
            return Ok(0);
        }
        self.change(target, &format!("set {}", shown.join(", ")), &words).await
    }

    pub(super) async fn libraries(self, target: &mut KeySender) -> Result<usize> {
        if !self.options.has(Part::Functions) || self.manifest.libraries.is_empty() {
            return Ok(0);
        }
        let listed = self.list_kept(target, &[b"FUNCTION", b"LIST"]).await?;
        let kept = names(listed.iter().filter_map(|library| match library {
            OwnedFrame::Array(fields) => fields.get(1),
            _ => None,
        }));
        let mut skipped = 0;
        for Base64(text) in &self.manifest.libraries {
            let name = LibrarySource::new(text).map(|source| source.name).unwrap_or_default();
            if !self.keeps(&kept, "function library", name.as_bytes()) {
                let action = format!("load the function library `{name}`");
                skipped += self.change(target, &action, &[b"FUNCTION", b"LOAD", b"REPLACE", text]).await?;
            }
        }
        Ok(skipped)
    }

    /// Must be the last step of a restore, because the tool's own user may lose its password or its permissions.
    pub(super) async fn users(self, target: &mut KeySender, access: &Access) -> Result<usize> {
        if !self.options.has(Part::Users) {
            return Ok(0);
        }
        let listed = self.list_kept(target, &[b"ACL", b"USERS"]).await?;
        let kept = names(listed.iter());
        let own = access.user.as_ref().map_or(DEFAULT_USER, |name| name.as_bytes());
        let mut users = self.manifest.all_users();
        users.retain(|user| !self.keeps(&kept, "user", &user.name.0));
        users.sort_by_key(|user| user.name.0 == own);
        let mut skipped = 0;
        for user in users {
            let mut rules = Vec::from_iter(user.rules.0.split(|byte| *byte == b' '));
            let mut words: Vec<&[u8]> = vec![b"ACL", b"SETUSER", &user.name.0];
            let opening = if user.name.0 == DEFAULT_USER { opening_rule(target, &rules).await } else { None };
            if let Some(rule) = opening {
                warn(&format!(
                    "the user `default` keeps its password, and stays off if it is off, because the backup could let \
                     anyone log in. To remove that password, run: ACL SETUSER default on {rule}"
                ));
                rules.retain(|it| *it != b"on" && *it != rule.as_bytes());
                words.extend(RESET_PERMISSIONS);
            } else {
                words.push(b"reset");
            }
            words.extend(rules);
            skipped += self.change(target, &format!("set the user `{}`", display_key(&user.name.0)), &words).await?;
        }
        Ok(skipped)
    }

    /// Returns the items of the command's reply if existing ones are kept, and otherwise none.
    async fn list_kept(self, target: &mut KeySender, words: &[&[u8]]) -> Result<Vec<OwnedFrame>> {
        if self.options.mode != WriteMode::Keep {
            return Ok(Vec::new());
        }
        match target.call_with_retry(words).await? {
            OwnedFrame::Array(items) => Ok(items),
            _ => Err(unexpected_reply().into()),
        }
    }

    /// Returns whether `name` is among those that are `kept`, and lists it if so.
    fn keeps(self, kept: &BTreeSet<&[u8]>, kind: &str, name: &[u8]) -> bool {
        let is_kept = kept.contains(name);
        if is_kept {
            let verb = if self.options.is_dry_run { "would keep" } else { "kept:" };
            print(&format!("{verb} the {kind} {}", quoted(&[name])));
        }
        is_kept
    }

    async fn change(self, target: &mut KeySender, action: &str, words: &[&[u8]]) -> Result<usize> {
        if self.options.is_dry_run {
            print(&format!("would {action}"));
            return Ok(0);
        }
        let Err(error) = target.call_with_retry(words).await else {
            if self.options.is_live() {
                print(&format!("done: {action}"));
            }
            return Ok(0);
        };
        self.skip_refusal(action, &error)
    }

    /// Fails, unless the cluster has refused `action` and that may be skipped.
    fn skip_refusal(self, action: &str, error: &io::Error) -> Result<usize> {
        let why = error.to_string();
        let is_refused = why.starts_with("ERR ") || why.starts_with("NOPERM ");
        let problem = format!("cannot {action}: {why}");
        if is_refused && self.options.skips_refused {
            warn(&problem);
            return Ok(1);
        }
        let skipping = if is_refused { "\nWith --skip-refused it goes on without that." } else { "" };
        Err(BackupError::Failed(format!("{problem}{skipping}")))
    }
}

/// Returns the one of `rules` that may let anyone log in as the default user, unless the user is open or has that rule already.
/// `requirepass` counts, because no node reveals whether it has one. What the tool may not read counts as the unsafe case.
async fn opening_rule(target: &mut KeySender, rules: &[&[u8]]) -> Option<&'static str> {
    let has = |rule: &str| rules.contains(&rule.as_bytes());
    let rule = ["nopass", "requirepass"].into_iter().find(|rule| has("on") && has(rule))?;
    let user = target.call_with_retry(&[b"ACL", b"GETUSER", DEFAULT_USER]).await.map(pairs).unwrap_or_default();
    let has_flag = |flag: &str| user["flags"].as_array().is_some_and(|flags| flags.iter().any(|it| it == flag));
    if has_flag("on") && has_flag("nopass") {
        return None;
    }
    let Ok(stored) = target.call_with_retry(&[b"BACKUP", b"USERS"]).await.map(pairs) else { return Some(rule) };
    let current = stored["default"].as_str().map_or(BUILT_IN_DEFAULT, str::as_bytes);
    let has_already = |rule: &str| current.split(|byte| *byte == b' ').any(|it| it == rule.as_bytes());
    if has_already("on") && has_already(rule) { None } else { Some(rule) }
}

fn quoted(names: &[&[u8]]) -> String {
    Vec::from_iter(names.iter().map(|name| format!("`{}`", display_key(name)))).join(", ")
}

fn names<'a>(frames: impl Iterator<Item = &'a OwnedFrame>) -> BTreeSet<&'a [u8]> {
    frames.filter_map(|frame| if let OwnedFrame::BulkString(name) = frame { Some(&name[..]) } else { None }).collect()
}
