//! `annulus config --print`: renders every setting as a valid configuration file.

use std::fmt::Write as _;

use crate::groups::heading;
use crate::table::{Change, SPECS, Spec};
use crate::value::{Kind, Value};

/// The width of a comment, in columns.
const WIDTH: usize = 100;
/// The settings whose defaults follow the machine or other settings, which an explicit value would not.
const AUTOMATIC: [&str; 6] =
    ["max-pair-bytes", "max-string-bytes", "memtable-bytes", "cache-bytes", "read-threads", "compaction-threads"];
/// The settings that a node takes from its cluster, or from `annulus local`, unless they are given.
const INHERITED: [&str; 7] = ["replicas", "partitions", "placement", "zone", "dc", "weight", "nodes-per-machine"];

impl Spec {
    /// Returns whether the default is computed at startup, from [`Spec::default`], the machine and other settings.
    #[must_use]
    pub fn is_automatic(&self) -> bool {
        AUTOMATIC.contains(&self.name)
    }
}

/// Returns whether a node can behave differently if the setting is given with its default value.
fn depends_on_origin(spec: &Spec) -> bool {
    spec.is_automatic() || INHERITED.contains(&spec.name)
}

/// Returns a valid configuration file with every setting, its default and its description. It means the same as no file.
#[must_use]
pub fn print() -> String {
    let mut text = String::from(
        "# All Annulus settings with their defaults. Every line is optional. Usage: annulus serve --config FILE\n\
         # Each is also a flag of `annulus serve` (--max-clients 5) and a variable (ANNULUS_MAX_CLIENTS=5).\n\
         # Flags override variables, which override the file. [live]: CONFIG SET can change it at run time.\n\
         # A setting is commented out if the node chooses its value, or takes it from its cluster, unless you set it.\n",
    );
    let mut group = "";
    for spec in SPECS {
        text.push('\n');
        if heading(spec) != group {
            group = heading(spec);
            // Writing to a String cannot fail.
            let _ = writeln!(text, "# ---- {group} ----\n");
        }
        for line in wrap(&meaning(spec), WIDTH) {
            let _ = writeln!(text, "# {line}");
        }
        let comment = if depends_on_origin(spec) { "# " } else { "" };
        let _ = writeln!(text, "{comment}{} = {}", spec.name, default_as_toml(spec));
    }
    text
}

/// Returns a setting's description, its allowed values, and whether it can change at run time.
#[must_use]
pub fn meaning(spec: &Spec) -> String {
    let allowed = match spec.kind {
        Kind::Text | Kind::Switch => String::new(),
        kind => format!(" Allowed: {kind}."),
    };
    let live = if spec.change == Change::WhileRunning { " [live]" } else { "" };
    format!("{}{allowed}{live}", spec.meaning)
}

/// Returns a short description of a setting.
#[must_use]
pub fn summary(spec: &Spec) -> String {
    let end = [". ", "; ", ": "].into_iter().filter_map(|end| spec.meaning.find(end)).min();
    let words = spec.meaning[..end.unwrap_or(spec.meaning.len())].trim_end_matches('.');
    match spec.kind {
        Kind::Choice(allowed) => format!("{words}: {}", allowed.join(", ")),
        _ => words.to_owned(),
    }
}

fn default_as_toml(spec: &Spec) -> String {
    match spec.kind.parse(spec.default) {
        Ok(Value::Number(number)) => number.to_string(),
        Ok(Value::Switch(on)) => on.to_string(),
        _ => format!("{:?}", spec.default),
    }
}

/// Wraps `text` into lines of at most `width` columns. A longer word gets its own line.
#[must_use]
pub fn wrap(text: &str, width: usize) -> Vec<String> {
    let mut lines = vec![String::new()];
    for word in text.split(' ') {
        let line = lines.last_mut().expect("there is a first line");
        if line.is_empty() {
            line.push_str(word);
        } else if line.len() + 1 + word.len() <= width {
            line.push(' ');
            line.push_str(word);
        } else {
            lines.push(word.to_owned());
        }
    }
    lines
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::print;
    use crate::file;
    use crate::settings::Settings;
    use crate::table::SPECS;

    #[test]
    fn printed_file_parses_to_defaults() {
        let (mut settings, defaults) = (Settings::new(), Settings::new());
        file::apply(&mut settings, &print(), Path::new("printed")).expect("a valid file");
        for spec in SPECS {
            assert_eq!(settings.value(spec.name), defaults.value(spec.name));
            let is_set = settings.place(spec.name) != defaults.place(spec.name);
            assert_eq!(is_set, !super::depends_on_origin(spec), "{} is printed", spec.name);
        }
    }
}
