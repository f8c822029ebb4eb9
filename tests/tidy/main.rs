//! Checks the source tree for what rustfmt, clippy and rustdoc do not: module layers, vocabulary, size limits, growth, links and
//! the length of the manual.
//!
//! The source is read as tokens, so comments and strings never trigger a rule.

mod growth;
mod layers;
mod links;
mod manual;
mod packing;
mod rules;
mod source;
mod vocabulary;

use std::fmt::Write as _;
use std::io::Write as _;
use std::path::{Path, PathBuf};

use crate::source::Source;

/// A file with more lines than this, not counting tests, is listed in the output without failing.
const ADVISED_FILE_LINES: usize = 500;

#[expect(clippy::disallowed_methods, reason = "this test reads the source tree, not a node's data")]
fn rust_files(dir: &Path, found: &mut Vec<PathBuf>) {
    let entries = std::fs::read_dir(dir).expect("the source tree is readable");
    for entry in entries {
        let path = entry.expect("the source tree is readable").path();
        if path.is_dir() {
            rust_files(&path, found);
        } else if path.extension().is_some_and(|extension| extension == "rs") {
            found.push(path);
        }
    }
}

fn tree() -> Vec<Source> {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let mut paths = Vec::new();
    rust_files(&root.join("src"), &mut paths);
    rust_files(&root.join("tests"), &mut paths);
    paths.sort();
    let read = |path: &PathBuf| {
        let name = path.strip_prefix(root).expect("found below the root").display().to_string();
        Source::parse(&name, &std::fs::read_to_string(path).expect("source files are UTF-8"))
    };
    let mut sources: Vec<Source> = paths.iter().map(read).collect();
    mark_test_files(&mut sources);
    sources
}

/// A file that is declared under `#[cfg(test)]` is test code throughout.
fn mark_test_files(sources: &mut [Source]) {
    let modules: Vec<String> = sources.iter().flat_map(Source::test_modules).collect();
    for source in sources {
        if modules.iter().any(|module| source.path.starts_with(module)) {
            source.tests = vec![(1, source.lines.len())];
        }
    }
}

#[test]
fn the_source_is_tidy() {
    let sources = tree();
    let mut violations: Vec<String> = sources.iter().flat_map(rules::check).collect();
    violations.extend(layers::check_coordinator(&sources));
    violations.extend(growth::check(&sources));
    let mut advice = String::new();
    for source in &sources {
        let own = (1..=source.lines.len()).filter(|line| !source.is_test(*line)).count();
        if own > ADVISED_FILE_LINES {
            let _ = writeln!(advice, "{}: {own} lines without tests; consider splitting it", source.path);
        }
    }
    // Bypasses the output capture of the test harness, so that the advice shows when the test passes.
    let _ = std::io::stderr().write_all(advice.as_bytes());
    assert!(violations.is_empty(), "{} violations\n{}", violations.len(), violations.join("\n"));
}

#[test]
fn a_file_declared_for_tests_is_test_code() {
    for (parent, declaration, wanted) in [
        ("src/env/mod.rs", "#[cfg(test)]\nmod suite;\nmod disk;", [true, true, false]),
        ("src/env.rs", "#[cfg(test)]\nmod suite;", [true, true, false]),
        ("src/env/mod.rs", "mod suite;", [false, false, false]),
    ] {
        let files = ["src/env/suite.rs", "src/env/suite/part.rs", "src/env/suitecase.rs"];
        let mut sources = files.map(|path| Source::parse(path, "fn f() {}")).into_iter().collect::<Vec<_>>();
        sources.push(Source::parse(parent, declaration));
        mark_test_files(&mut sources);
        assert_eq!([0, 1, 2].map(|index: usize| sources[index].is_test(1)), wanted, "{parent} {declaration}");
    }
}
