//! The flags that select keys by database and name.

use std::collections::BTreeSet;
use std::fmt;

use annulus_base::types::{DATABASES, glob_match};
use clap::builder::NonEmptyStringValueParser;
use clap::{Arg, ArgAction, ArgMatches, value_parser};

use crate::backup::restore_marker::is_marker;
use crate::import::STAGING_PREFIX;

/// The default selects all keys but those that a restore uses for itself.
#[derive(Clone, Default)]
pub(super) struct KeyFilter {
    /// Empty for all.
    databases: BTreeSet<u64>,
    /// Empty for all.
    patterns: BTreeSet<String>,
}

impl KeyFilter {
    pub(super) fn flags() -> [Arg; 3] {
        let flag =
            |name: &'static str, help: &'static str| Arg::new(name).long(name).help(help).action(ArgAction::Append);
        [
            flag("db", "Only keys of this database; may be repeated")
                .value_name("N")
                .value_parser(value_parser!(u64).range(0..u64::from(DATABASES))),
            flag("match", "Only keys that match this pattern, as in SCAN; may be repeated")
                .value_name("PATTERN")
                .value_parser(NonEmptyStringValueParser::new()),
            flag("name", "Only the key with exactly this name, beside those of --match; may be repeated")
                .value_name("KEY")
                .allow_hyphen_values(true),
        ]
    }

    pub(super) fn from_flags(flags: &ArgMatches) -> KeyFilter {
        let texts = |name: &str| flags.get_many::<String>(name).into_iter().flatten();
        KeyFilter {
            databases: flags.get_many::<u64>("db").into_iter().flatten().copied().collect(),
            patterns: texts("name").map(|name| literal_pattern(name)).chain(texts("match").cloned()).collect(),
        }
    }

    pub(super) fn is_default(&self) -> bool {
        self.databases.is_empty() && self.patterns.is_empty()
    }

    pub(super) fn selects_database(&self, database: u64) -> bool {
        self.databases.is_empty() || self.databases.contains(&database)
    }

    pub(super) fn selects(&self, database: u64, key: &[u8]) -> bool {
        let is_internal = is_marker(database, key) || key.starts_with(STAGING_PREFIX.as_bytes());
        !is_internal
            && self.selects_database(database)
            && (self.patterns.is_empty() || self.patterns.iter().any(|glob| glob_match(glob.as_bytes(), key)))
    }
}

/// The flags, each with a space before it. The marker of a restore stores this text.
impl fmt::Display for KeyFilter {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.databases.iter().try_for_each(|database| write!(formatter, " --db {database}"))?;
        self.patterns.iter().try_for_each(|pattern| write!(formatter, " --match {pattern:?}"))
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
