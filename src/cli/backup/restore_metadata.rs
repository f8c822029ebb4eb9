//! Restores what a manifest holds beside keys: cluster settings, function libraries and users.

use std::collections::BTreeSet;
use std::io;

use annulus_base::types::plain;
use annulus_frontend::session::DEFAULT_USER;
use annulus_script::LibrarySource;
use redis_protocol::resp2::types::OwnedFrame;

use crate::Access;
use crate::backup::error::{BackupError, Result};
use crate::backup::manifest::{Base64, Manifest};
use crate::backup::progress::{print, warn};
use crate::backup::restore_options::{Part, RestoreOptions};
use crate::client::unexpected_reply;
use crate::import::{KeySender, WriteMode, display_key};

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
            let mut words: Vec<&[u8]> = vec![b"ACL", b"SETUSER", &user.name.0, b"reset"];
            words.extend(user.rules.0.split(|byte| *byte == b' '));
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

fn quoted(names: &[&[u8]]) -> String {
    Vec::from_iter(names.iter().map(|name| format!("`{}`", display_key(name)))).join(", ")
}

fn names<'a>(frames: impl Iterator<Item = &'a OwnedFrame>) -> BTreeSet<&'a [u8]> {
    frames.filter_map(|frame| if let OwnedFrame::BulkString(name) = frame { Some(&name[..]) } else { None }).collect()
}
