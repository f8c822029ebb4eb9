//! Forbids three ways to pack code into fewer lines: tuples as parameters, `let (a, b) = (x, y)` and `.filter(|_| …)`.

use crate::rules::expect;
use crate::source::{Source, Token};

/// The directories in which the rule holds.
const DIRECTORIES: &[&str] = &["src/frontend/server/", "src/kv/"];

pub(crate) fn check(source: &Source) -> Vec<String> {
    if !DIRECTORIES.iter().any(|directory| source.path.starts_with(directory)) {
        return Vec::new();
    }
    let mut found = Vec::new();
    for (index, token) in source.tokens.iter().enumerate() {
        let rest = &source.tokens[index + 1..];
        let advice = match token.text.as_str() {
            "fn" if takes_tuple(rest) => "a tuple as a parameter; pass its parts, or a struct",
            "let" if binds_tuple(rest) => "`let (a, b) = (x, y)`; write one `let` for each value",
            "filter" if ignores_argument(rest) => "`.filter(|_| …)`; write the condition with `if`",
            _ => continue,
        };
        found.push(source.at(token.line, advice));
    }
    found
}

fn starts_with(tokens: &[Token], texts: &[&str]) -> bool {
    tokens.iter().take(texts.len()).map(|token| &token.text).eq(texts)
}

/// If `tokens` start with a parenthesis, returns what follows the matching one.
fn after_parentheses(tokens: &[Token]) -> Option<&[Token]> {
    if !starts_with(tokens, &["("]) {
        return None;
    }
    let mut depth = 0;
    for (index, token) in tokens.iter().enumerate() {
        match token.text.as_str() {
            "(" => depth += 1,
            ")" if depth == 1 => return Some(&tokens[index + 1..]),
            ")" => depth -= 1,
            _ => {}
        }
    }
    None
}

/// Returns the parameter list of the function whose name starts `tokens`.
fn parameters(tokens: &[Token]) -> Option<&[Token]> {
    // Bounds such as `F: Fn(u8) -> u8` may come first.
    let mut depth = 0;
    for (index, pair) in tokens.windows(2).enumerate() {
        match pair[1].text.as_str() {
            "<" => depth += 1,
            ">" if pair[0].text != "-" => depth -= 1,
            "(" if depth == 0 => {
                let list = &tokens[index + 1..];
                return Some(&list[..list.len() - after_parentheses(list)?.len()]);
            }
            _ => {}
        }
    }
    None
}

/// `tokens` follow a `fn`.
fn takes_tuple(tokens: &[Token]) -> bool {
    let is_pointer_type = starts_with(tokens, &["("]);
    let is_tuple_type = |three: &[Token]| starts_with(three, &[":", "("]) && three[2].text != ")";
    !is_pointer_type && parameters(tokens).is_some_and(|list| list.windows(3).any(is_tuple_type))
}

/// `tokens` follow a `let`. An `if let` may test several values at once.
fn binds_tuple(tokens: &[Token]) -> bool {
    let Some(rest) = after_parentheses(tokens) else { return false };
    let Some(equals) = rest.iter().position(|token| token.text == "=") else { return false };
    after_parentheses(&rest[equals + 1..]).is_some_and(|end| starts_with(end, &[";"]) || starts_with(end, &["else"]))
}

/// `tokens` follow the name of a method.
fn ignores_argument(tokens: &[Token]) -> bool {
    starts_with(tokens, &["(", "|", "_", "|"]) || starts_with(tokens, &["(", "move", "|", "_", "|"])
}

#[test]
fn tuples_as_parameters_are_found() {
    let path = "src/kv/wire/a.rs";
    expect(path, "fn f((a, b): (u8, u8)) {}\nfn g(&self, pair: (u8, u8));", &[":2: a tuple", ":3: a tuple"]);
    expect(path, "fn f<F: Fn(u8) -> u8>(f: F, pair: (u8, u8)) {}", &["a tuple"]);
    expect(path, "fn f(a: &[(u8, u8)], b: fn(u8), c: ()) -> (u8, u8) { let d: (u8, u8) = g(); }", &[]);
    expect("src/env/os.rs", "fn f((a, b): (u8, u8)) {}", &[]);
}

#[test]
fn tuples_in_lets_are_found() {
    let path = "src/kv/wire/a.rs";
    expect(path, "let (a, mut b) = (f(1), 2);\nlet (a, b): (u8, u8) =\n(1, 2);", &[":2: `let", ":3: `let"]);
    expect(path, "let (Some(a), None) = (x, y) else { return };", &["one `let`"]);
    expect(path, "let (a, b) = f(x, y); let (a, b) = (x + y).split(); let pair = (x, y);", &[]);
    expect(path, "if let (Some(a), Some(b)) = (x, y) {}", &[]);
}

#[test]
fn filters_that_ignore_their_value_are_found() {
    let path = "src/kv/wire/a.rs";
    expect(path, "a.filter(|_| b);\na.filter(move |_| b);", &[":2: `.filter", ":3: `.filter"]);
    expect(path, "a.filter(|a| *a > 1).filter(|(_, b)| *b).map(|_| 1);", &[]);
}
