//! What `annulus restore` takes from a backup, and how it treats what the cluster already has.

use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::sync::Arc;

use annulus_base::types::{DATABASES, glob_match};
use annulus_env::Clock as _;
use annulus_env::os::OsClock;
use clap::builder::NonEmptyStringValueParser;
use clap::{Arg, ArgAction, ArgMatches, value_parser};

use crate::backup::error::{BackupError, Result};
use crate::backup::record::Entry;
use crate::backup::restore_marker::is_marker;
use crate::import::{STAGING_PREFIX, WriteMode};

/// A kind of thing in a backup.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Part {
    Keys,
    Functions,
    Users,
    Settings,
}

impl Part {
    const ALL: [Part; 4] = [Part::Keys, Part::Functions, Part::Users, Part::Settings];

    pub(super) fn name(self) -> &'static str {
        match self {
            Part::Keys => "keys",
            Part::Functions => "functions",
            Part::Users => "users",
            Part::Settings => "settings",
        }
    }
}

#[derive(Clone)]
pub(super) struct RestoreOptions {
    pub(super) mode: WriteMode,
    pub(super) skips_refused: bool,
    pub(super) is_dry_run: bool,
    parts: Vec<Part>,
    /// Empty for all.
    databases: BTreeSet<u64>,
    /// Empty for all.
    patterns: BTreeSet<String>,
    clock: Arc<OsClock>,
}

impl RestoreOptions {
    pub(super) fn flags() -> [Arg; 8] {
        let flag = |name: &'static str, help: &'static str| Arg::new(name).long(name).help(help);
        [
            flag("existing", "Restore into a cluster that is in use, and keep or replace what exists there")
                .value_name("HOW")
                .value_parser(["keep", "replace"]),
            flag("db", "Only keys of this database; may be repeated")
                .value_name("N")
                .value_parser(value_parser!(u64).range(0..u64::from(DATABASES)))
                .action(ArgAction::Append),
            flag("match", "Only keys that match this pattern, as in SCAN; may be repeated")
                .value_name("PATTERN")
                .value_parser(NonEmptyStringValueParser::new())
                .action(ArgAction::Append),
            flag("name", "Only the key with exactly this name, beside those of --match; may be repeated")
                .value_name("KEY")
                .allow_hyphen_values(true)
                .action(ArgAction::Append),
            flag("parts", "What to restore [default: keys,functions; with --db, --match or --name, keys]")
                .value_name("LIST")
                .value_parser(Part::ALL.map(Part::name))
                .value_delimiter(',')
                .action(ArgAction::Append),
            flag("dry-run", "Show what would be restored, and change nothing").action(ArgAction::SetTrue),
            flag("in-place", "Has no effect: a collection of any size appears at once")
                .requires("existing")
                .action(ArgAction::SetTrue),
            flag("skip-refused", "List what the cluster refuses and go on, instead of stopping")
                .action(ArgAction::SetTrue),
        ]
    }

    pub(super) fn from_flags(flags: &ArgMatches) -> Result<RestoreOptions> {
        let mode = match flags.get_one::<String>("existing").map(String::as_str) {
            Some("keep") => WriteMode::Keep,
            Some(_) => WriteMode::Replace,
            None => WriteMode::InPlace,
        };
        let texts = |name: &str| -> BTreeSet<String> {
            flags.get_many::<String>(name).into_iter().flatten().cloned().collect()
        };
        let named = texts("parts");
        let mut options = RestoreOptions {
            mode,
            skips_refused: flags.get_flag("skip-refused"),
            is_dry_run: flags.get_flag("dry-run"),
            parts: Part::ALL.into_iter().filter(|part| named.contains(part.name())).collect(),
            databases: flags.get_many::<u64>("db").into_iter().flatten().copied().collect(),
            patterns: texts("name").iter().map(|name| literal_pattern(name)).chain(texts("match")).collect(),
            clock: Arc::default(),
        };
        if options.parts.is_empty() {
            options.parts = if options.is_filtered() { vec![Part::Keys] } else { vec![Part::Keys, Part::Functions] };
        }
        if options.is_filtered() && !options.has(Part::Keys) {
            let why = "--db, --match and --name select keys, so --parts must include keys";
            return Err(BackupError::Refused(why.to_owned()));
        }
        Ok(options)
    }

    /// Whether the cluster may have keys and clients.
    pub(super) fn is_live(&self) -> bool {
        self.mode != WriteMode::InPlace
    }

    pub(super) fn has(&self, part: Part) -> bool {
        self.parts.contains(&part)
    }

    fn is_filtered(&self) -> bool {
        !(self.databases.is_empty() && self.patterns.is_empty())
    }

    /// Whether all keys go into an empty cluster.
    pub(super) fn fills_new_cluster(&self) -> bool {
        !self.is_live() && !self.is_filtered() && self.has(Part::Keys)
    }

    pub(super) fn selects(&self, entry: &Entry<'_>) -> bool {
        // A backup that was taken during a restore contains the keys of that restore.
        let is_internal = is_marker(entry) || entry.key.starts_with(STAGING_PREFIX.as_bytes());
        !is_internal
            && (self.databases.is_empty() || self.databases.contains(&entry.database))
            && (self.patterns.is_empty() || self.patterns.iter().any(|glob| glob_match(glob.as_bytes(), entry.key)))
    }

    /// Returns the backup's id with the flags that choose keys. Progress is valid only for the same text. An earlier
    /// release takes it for another backup, and so does not resume without those flags.
    pub(super) fn describe(&self, id: &str) -> String {
        let mut text = id.to_owned();
        if self.is_live() {
            text += if self.mode == WriteMode::Keep { " --existing keep" } else { " --existing replace" };
        }
        for database in &self.databases {
            let _ = write!(text, " --db {database}");
        }
        for pattern in &self.patterns {
            let _ = write!(text, " --match {pattern:?}");
        }
        text
    }

    pub(super) fn now_ms(&self) -> u64 {
        self.clock.wall_ms()
    }
}

/// Returns the pattern that matches only `name`.
fn literal_pattern(name: &str) -> String {
    let mut pattern = String::new();
    for character in name.chars() {
        if matches!(character, '*' | '?' | '[' | '\\') {
            pattern.push('\\');
        }
        pattern.push(character);
    }
    pattern
}
