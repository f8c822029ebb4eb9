//! What `annulus restore` takes from a backup, and how it treats what the cluster already has.

use std::sync::Arc;

use annulus_env::Clock as _;
use annulus_env::os::OsClock;
use clap::{Arg, ArgAction, ArgMatches};

use crate::backup::error::{BackupError, Result};
use crate::backup::key_filter::KeyFilter;
use crate::backup::time::WantedTime;
use crate::import::WriteMode;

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
    pub(super) filter: KeyFilter,
    pub(super) time: Option<WantedTime>,
    /// The cluster whose steps lead to `time`.
    pub(super) cluster: Option<String>,
    clock: Arc<OsClock>,
}

impl RestoreOptions {
    pub(super) fn flags() -> [Arg; 9] {
        let flag = |name: &'static str, help: &'static str| Arg::new(name).long(name).help(help);
        let [database, pattern, name] = KeyFilter::flags();
        [
            flag("time", "Restore the last step up to 2030-01-31T14:05:00Z, '2030-01-31 15:05 Europe/Berlin', '10m ago' or latest; waits for a step that is due")
                .value_name("TIME")
                .value_parser(WantedTime::parse),
            flag("existing", "Restore into a cluster that is in use, and keep or replace what exists there")
                .value_name("HOW")
                .value_parser(["keep", "replace"]),
            database,
            pattern,
            name,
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
        let named = Vec::from_iter(flags.get_many::<String>("parts").into_iter().flatten().map(String::as_str));
        let mut options = RestoreOptions {
            mode,
            skips_refused: flags.get_flag("skip-refused"),
            is_dry_run: flags.get_flag("dry-run"),
            parts: Part::ALL.into_iter().filter(|part| named.contains(&part.name())).collect(),
            filter: KeyFilter::from_flags(flags),
            time: flags.get_one("time").copied(),
            cluster: flags.get_one("cluster").cloned(),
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
        !self.filter.is_default()
    }

    /// Whether all keys go into an empty cluster.
    pub(super) fn fills_new_cluster(&self) -> bool {
        !self.is_live() && !self.is_filtered() && self.has(Part::Keys)
    }

    /// Returns the id of a restore point with the flags that choose keys. Progress is valid only for the same text. An earlier
    /// release takes it for another backup, and so does not resume without those flags.
    pub(super) fn describe(&self, id: &str) -> String {
        let mut text = id.to_owned();
        if self.is_live() {
            text += if self.mode == WriteMode::Keep { " --existing keep" } else { " --existing replace" };
        }
        text + &self.filter.to_string()
    }

    pub(super) fn now_ms(&self) -> u64 {
        self.clock.wall_ms()
    }
}
