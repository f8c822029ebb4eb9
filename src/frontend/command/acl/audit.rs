//! Describes a change of libraries, users, settings or the ring for the log.
//!
//! Invariant: no password, hash, secret setting or code is shown.

use annulus_base::types::Args;
use annulus_script::LibrarySource;

use crate::command::acl::rules::redact;
use crate::command::arguments::is_word;
use crate::command::cluster::ring::is_failed_check;
use crate::command::context::Services;
use crate::command::server::config::setting_name;
use crate::command::server::redis_settings::RedisSetting;
use crate::command::table::{Command, CommandFlags};

/// A longer command is cut off.
const MAX_BYTES: usize = 4096;
const REDACTED: &[u8] = b"(redacted)";

impl Services {
    /// Returns an audited command without its secrets, or `None` if it has changed nothing.
    pub(crate) fn describe_change(&self, command: &Command, args: Args<'_>, reply: &[u8]) -> Option<Vec<u8>> {
        let has_succeeded = !reply.starts_with(b"-");
        let mut words: Vec<Vec<u8>> = args.iter().take(MAX_BYTES).map(<[u8]>::to_vec).collect();
        words.iter_mut().take(2).for_each(|word| word.make_ascii_uppercase());
        match command.name {
            "setuser" if has_succeeded => words.iter_mut().skip(2).for_each(|rule| *rule = redact(rule)),
            // The rules may not have been checked, so one may be a password without its `>`.
            "setuser" => words.truncate(3),
            "set" => self.redact_settings(&mut words[2..]),
            "config" if is_word(args.get(2), "SET") => self.redact_settings(&mut words[3..]),
            "config" if !is_word(args.get(2), "RESET") => return None,
            "replicas" if args.count() == 2 => return None,
            "reserve" if is_failed_check(reply) => return None,
            "load" if command.flags.has(CommandFlags::CHANGES_LIBRARIES) => {
                let name = LibrarySource::new(&words.pop()?).map(|source| source.name).unwrap_or_default();
                words.push(format!("(library {name})").into_bytes());
            }
            "restore" => words[2] = REDACTED.to_vec(),
            _ => {}
        }
        let mut line = words.join(&b' ');
        if line.len() > MAX_BYTES {
            line.truncate(MAX_BYTES);
            line.extend_from_slice(b"...");
        }
        Some(line)
    }

    /// Keeps only the values that are known to be no secrets.
    fn redact_settings(&self, pairs: &mut [Vec<u8>]) {
        let settings = self.admin.settings();
        for pair in pairs.as_chunks_mut::<2>().0 {
            let name = setting_name(&pair[0]);
            // CONFIG GET shows `requirepass`, as in Redis.
            let is_public =
                name != "requirepass" && settings.iter().any(|setting| setting.name == name && !setting.is_secret);
            if !is_public || RedisSetting::ignored().any(|(ignored, ..)| ignored == name) {
                pair[1] = REDACTED.to_vec();
            }
        }
    }
}
