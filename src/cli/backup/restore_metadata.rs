//! Restores what a manifest holds beside keys: cluster settings, function libraries and users.

use std::collections::BTreeSet;

use annulus_base::types::plain;
use annulus_script::LibrarySource;
use redis_protocol::resp2::types::OwnedFrame;

use crate::cli::Access;
use crate::cli::backup::error::{BackupError, Result};
use crate::cli::backup::manifest::{Base64, Manifest};
use crate::cli::backup::progress::{print, warn};
use crate::cli::backup::restore_options::{Part, RestoreOptions};
use crate::cli::client::unexpected_reply;
use crate::cli::import::{KeySender, WriteMode, display_key};
use crate::session::DEFAULT_USER;

/// Each method does nothing unless its part is selected, and returns how many refused changes it has skipped.
#[derive(Clone, Copy)]
pub(super) struct MetadataRestore<'a> {
    pub(super) manifest: &'a Manifest,
    pub(super) options: &'a RestoreOptions,
}

impl MetadataRestore<'_> {
    /// Makes one change, because some settings are valid only together.
    pub(super) async fn settings(self, target: &mut KeySender) -> Result<usize> {
        if !self.options.has(Part::Settings) {
            return Ok(0);
        }
        let listed = self.list_kept(target, &[b"RING", b"CONFIG", b"GET", b"*"]).await?;
        let kept = names(listed.iter().step_by(2));
        let mut words: Vec<&[u8]> = vec![b"RING", b"CONFIG", b"SET"];
        let mut shown = Vec::new();
        for (name, value) in self.manifest.settings.iter().filter(|(name, _)| !kept.contains(name.as_bytes())) {
            words.extend([name.as_bytes(), value.as_bytes()]);
            shown.push(format!("`{} {}`", plain(name), plain(value)));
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
            if !kept.contains(name.as_bytes()) {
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
        let mut users: Vec<_> = self.manifest.users.iter().filter(|user| !kept.contains(&user.name.0[..])).collect();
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

fn names<'a>(frames: impl Iterator<Item = &'a OwnedFrame>) -> BTreeSet<&'a [u8]> {
    frames.filter_map(|frame| if let OwnedFrame::BulkString(name) = frame { Some(&name[..]) } else { None }).collect()
}
