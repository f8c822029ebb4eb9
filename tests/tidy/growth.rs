//! Records the size of `kv` and of its protocols, and fails when one grows.
//!
//! Lower a limit when its count falls. A commit that raises one says why no existing mechanism could serve.

use std::collections::BTreeMap;
use std::path::Path;

use crate::source::{Source, Token, item_end};

/// The methods of the three largest types. No other type may have more than the last of them.
const METHODS: [(&str, usize); 3] = [("Replica", 270), ("Coordinator", 136), ("Transactions", 98)];
const LOCKING_TXN_FIELDS: usize = 34;
const THRESHOLDS: usize = 71;
/// Constants that are a `Duration`, or whose name ends in `_MS`.
const DURATIONS: usize = 230;
/// The rows of the tables of rules in `docs/architecture`. This limit has some slack, because editing can split a rule.
const PROTOCOL_RULES: usize = 382;

fn starts_with(tokens: &[Token], texts: &[&str]) -> bool {
    tokens.len() >= texts.len() && tokens.iter().zip(texts).all(|(token, text)| token.text == *text)
}

/// Returns the rest of the file from each token that is not test code.
fn positions(source: &Source) -> impl Iterator<Item = &[Token]> {
    (0..source.tokens.len()).map(|at| &source.tokens[at..]).filter(|rest| !source.is_test(rest[0].line))
}

/// Returns the tokens that lie directly between the braces of the item at the start of `tokens`.
fn members(tokens: &[Token]) -> Vec<&Token> {
    let mut depth = 0;
    let mut found = Vec::new();
    for token in tokens[..item_end(tokens, 0)].iter().skip_while(|token| token.text != "{") {
        match token.text.as_str() {
            "{" | "(" | "[" => depth += 1,
            "}" | ")" | "]" => depth -= 1,
            _ if depth == 1 => found.push(token),
            _ => {}
        }
    }
    found
}

/// Returns the type whose inherent `impl` block begins at the start of `tokens`.
fn implemented_type<'a>(source: &Source, tokens: &'a [Token]) -> Option<&'a str> {
    if tokens[0].text != "impl" || !source.lines[tokens[0].line - 1].starts_with("impl") {
        return None;
    }
    let mut depth = 0;
    let mut name = None;
    for token in tokens[1..].iter().take_while(|token| token.text != "{" && token.text != "where") {
        match token.text.as_str() {
            "for" if depth == 0 => return None,
            "<" => depth += 1,
            ">" => depth -= 1,
            text if depth == 0 => name = Some(text),
            _ => {}
        }
    }
    name
}

fn methods<'a>(sources: &[&'a Source]) -> BTreeMap<&'a str, usize> {
    let mut counts = BTreeMap::new();
    for source in sources {
        for tokens in positions(source) {
            let Some(name) = implemented_type(source, tokens) else { continue };
            let is_method = |token: &&Token| token.text == "fn" && !source.is_test(token.line);
            *counts.entry(name).or_default() += members(tokens).into_iter().filter(is_method).count();
        }
    }
    counts
}

/// Counts the `name: …` entries of the item that begins with `head`.
fn entries(sources: &[&Source], head: &[&str]) -> usize {
    let item = sources.iter().flat_map(|source| positions(source)).find(|tokens| starts_with(tokens, head));
    let item = item.unwrap_or_else(|| panic!("`{}` is not in kv", head.join(" ")));
    members(item).iter().filter(|token| token.text == ":").count()
}

fn durations(sources: &[&Source]) -> usize {
    let is_duration = |tokens: &&[Token]| match tokens {
        [keyword, name, colon, kind, ..] if keyword.text == "const" && colon.text == ":" => {
            kind.text == "Duration" || name.text.ends_with("_MS")
        }
        _ => false,
    };
    sources.iter().flat_map(|source| positions(source)).filter(is_duration).count()
}

/// Counts the rows of the tables whose first heading begins with "rule".
fn rules_in(page: &str) -> usize {
    let lines: Vec<&str> = page.lines().collect();
    let tables = lines.split(|line| !line.starts_with('|'));
    let of_rules = tables.filter(|rows| rows.first().is_some_and(|head| head.starts_with("| rule")));
    of_rules.map(|rows| rows.len().saturating_sub(2)).sum()
}

#[expect(clippy::disallowed_methods, reason = "this test reads the source tree, not a node's data")]
fn protocol_rules() -> usize {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("docs/architecture");
    let entries = std::fs::read_dir(folder).expect("the docs are readable");
    let paths = entries.map(|entry| entry.expect("the docs are readable").path());
    let pages = paths.filter(|path| path.extension().is_some_and(|extension| extension == "md"));
    pages.map(|path| rules_in(&std::fs::read_to_string(path).expect("pages are UTF-8"))).sum()
}

pub(crate) fn check(sources: &[Source]) -> Vec<String> {
    let kv: Vec<&Source> = sources.iter().filter(|source| source.path.starts_with("src/kv/")).collect();
    let mut counts = vec![
        ("fields of `LockingTxn`".to_owned(), entries(&kv, &["struct", "LockingTxn"]), LOCKING_TXN_FIELDS),
        ("thresholds".to_owned(), entries(&kv, &["thresholds", "!", "{"]), THRESHOLDS),
        ("durations in kv".to_owned(), durations(&kv), DURATIONS),
        ("protocol rules".to_owned(), protocol_rules(), PROTOCOL_RULES),
    ];
    for (name, count) in methods(&kv) {
        let (_, limit) = METHODS.into_iter().find(|(listed, _)| *listed == name).unwrap_or(METHODS[2]);
        counts.push((format!("methods of `{name}`"), count, limit));
    }
    let grown = counts.into_iter().filter(|(_, count, limit)| count > limit);
    grown.map(|(what, count, limit)| format!("{count} {what}; {} allows {limit}", file!())).collect()
}

#[test]
fn methods_fields_durations_and_rules_are_counted() {
    let text = "
struct Txn<'a> { pub(super) a: &'a [u8], b: (u8, u8), c: std::io::Error }
const PAUSE: Duration = LIMIT;
const LIMIT_MS: u64 = 5;
const KEYS: usize = 5;
impl<'a> Txn<'a> {
    fn one(f: fn(), g: impl Fn()) { fn inner() {} }
    #[cfg(test)]
    fn for_tests() {}
}
impl Txn<'_> { pub async fn two() {} }
impl Drop for Txn<'_> { fn drop(&mut self) {} }";
    let sources = [&Source::parse("src/kv/txn.rs", text)];
    assert_eq!(methods(&sources), BTreeMap::from([("Txn", 2)]));
    assert_eq!(entries(&sources, &["struct", "Txn"]), 3);
    assert_eq!(durations(&sources), 2);
    assert_eq!(rules_in("| rule | why |\n| - | - |\n| a | b |\n\n| file | why |\n| - | - |\n| a | b |"), 1);
}
