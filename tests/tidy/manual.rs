//! Bounds the length of each page of the manual: the README and the pages directly in `docs`.
//!
//! Before you raise a bound, move details to `docs/architecture`, and differences between releases to `docs/releases`.

use std::collections::BTreeMap;
use std::path::Path;

/// It is for contributors, like `docs/architecture`.
const NOT_IN_MANUAL: &str = "docs/contributing.md";

const MAX_WORDS: &[(&str, usize)] = &[
    // For newcomers.
    ("README.md", 1000),
    ("docs/comparison.md", 250),
    ("docs/tutorial.md", 550),
    // For application developers.
    ("docs/cache.md", 400),
    ("docs/clients.md", 1200),
    ("docs/conflicts.md", 550),
    ("docs/consistency.md", 1500),
    ("docs/json-and-bloom.md", 750),
    ("docs/limits.md", 450),
    ("docs/notifications.md", 400),
    ("docs/redis.md", 1600),
    ("docs/scripts.md", 400),
    ("docs/sentinel.md", 500),
    // For operators.
    ("docs/autoscaling.md", 500),
    ("docs/backup.md", 1800),
    ("docs/continuous-backup.md", 1200),
    ("docs/data-centres.md", 800),
    ("docs/durability.md", 550),
    ("docs/install.md", 900),
    ("docs/kubernetes.md", 1200),
    ("docs/large-clusters.md", 450),
    ("docs/migrate.md", 1550),
    ("docs/monitoring.md", 1350),
    ("docs/operations.md", 2400),
    ("docs/performance.md", 1200),
    ("docs/repair.md", 1850),
    ("docs/security.md", 550),
    ("docs/sizing.md", 500),
    ("docs/tls.md", 850),
    ("docs/troubleshooting.md", 1800),
    ("docs/upgrading.md", 700),
    ("docs/users.md", 800),
    // For anyone.
    ("docs/known-issues.md", 650),
    ("docs/releases.md", 150),
    // For look-up.
    ("docs/commands.md", 1200),
    ("docs/complexity.md", 250),
    ("docs/configuration.md", 3050),
    ("docs/differences.md", 1850),
    ("docs/metrics.md", 3000),
];

/// The bars of a table and the dashes of a list are no words.
fn count_words(text: &str) -> usize {
    text.split_whitespace().filter(|word| word.chars().any(char::is_alphanumeric)).count()
}

/// Returns one message for each page that is too long or has no bound, and for each bound without a page.
fn violations(words_by_page: &BTreeMap<String, usize>, bounds: &[(&str, usize)]) -> Vec<String> {
    let mut found = Vec::new();
    for (page, words) in words_by_page {
        match bounds.iter().find(|(name, _)| name == page) {
            None => found.push(format!("{page}: has no bound")),
            Some((_, bound)) if words > bound => found.push(format!("{page}: {words} words, at most {bound} allowed")),
            Some(_) => {}
        }
    }
    for (page, _) in bounds {
        if !words_by_page.contains_key(*page) {
            found.push(format!("{page}: no such page"));
        }
    }
    found
}

#[test]
#[expect(clippy::disallowed_methods, reason = "this test reads the pages, not a node's data")]
fn every_page_is_within_its_bound() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let mut pages = vec!["README.md".to_owned()];
    for entry in std::fs::read_dir(root.join("docs")).expect("the folder is readable") {
        let path = entry.expect("the folder is readable").path();
        if path.extension().is_some_and(|extension| extension == "md") {
            pages.push(path.strip_prefix(root).expect("found below the root").display().to_string());
        }
    }
    pages.retain(|page| page != NOT_IN_MANUAL);
    let mut words_by_page = BTreeMap::new();
    for page in pages {
        let text = std::fs::read_to_string(root.join(&page)).expect("pages are UTF-8");
        words_by_page.insert(page, count_words(&text));
    }
    let violations = violations(&words_by_page, MAX_WORDS);
    assert!(violations.is_empty(), "see tests/tidy/manual.rs\n{}", violations.join("\n"));
}

#[test]
fn markup_counts_as_no_word() {
    assert_eq!(count_words("## Limits\n\n| a key | 4 KB |\n| --- | ---: |\n- [one link](a.md#b)"), 7);
}

#[test]
fn long_new_and_missing_pages_are_found() {
    let pages = BTreeMap::from([("full".to_owned(), 10), ("long".to_owned(), 11), ("new".to_owned(), 1)]);
    assert_eq!(
        violations(&pages, &[("full", 10), ("long", 10), ("gone", 10)]),
        ["long: 11 words, at most 10 allowed", "new: has no bound", "gone: no such page"]
    );
}
