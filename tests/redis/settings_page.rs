//! Checks that the manual's settings reference matches the one generated from the settings table.
//!
//! With `UPDATE_DOCS=1`, the test rewrites the reference instead. The rest of the page is left as it is.

use std::fmt::Write as _;
use std::path::Path;

use annulus::config::{Change, SPECS, heading};

const PAGE: &str = "docs/configuration.md";
const START_MARKER: &str = "<!-- settings -->";
const END_MARKER: &str = "<!-- /settings -->";
const TABLE_HEAD: &str = "| Setting | Default | Changes at run time | Description |\n| --- | --- | --- | --- |";

/// Renders one table for each group of settings.
fn reference() -> String {
    let mut text = String::new();
    let mut group = "";
    for spec in SPECS {
        if heading(spec) != group {
            group = heading(spec);
            let _ = writeln!(text, "\n### {group}\n\n{TABLE_HEAD}");
        }
        let default = match spec.default {
            _ if spec.is_automatic() => "automatic".to_owned(),
            "" => "empty".to_owned(),
            default => format!("`{default}`"),
        };
        let live = if spec.change == Change::WhileRunning { "yes" } else { "no" };
        let description = spec.meaning.replace('|', "\\|");
        let _ = writeln!(text, "| `{}` | {default} | {live} | {description} |", spec.name);
    }
    text
}

#[test]
fn manual_lists_every_setting() {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join(PAGE);
    let page = std::fs::read_to_string(&path).expect("the page is readable");
    let (before, rest) = page.split_once(START_MARKER).expect("the page has the start marker");
    let (_, after) = rest.split_once(END_MARKER).expect("the end marker follows the start marker");
    let expected = format!("{before}{START_MARKER}\n{}\n{END_MARKER}{after}", reference());
    if std::env::var_os("UPDATE_DOCS").is_some_and(|value| value == "1") {
        std::fs::write(&path, expected).expect("the page is writable");
    } else {
        assert!(page == expected, "{PAGE} is out of date: run `UPDATE_DOCS=1 cargo test --test redis settings_page`");
    }
}
