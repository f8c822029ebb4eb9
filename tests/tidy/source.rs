//! A minimal Rust tokenizer, which finds the paths, functions and test items that the rules check.

/// One identifier or punctuation mark of code. Lines count from 1.
pub(crate) struct Token {
    pub(crate) text: String,
    pub(crate) line: usize,
}

/// A path in the code. A `use` tree is expanded into all the paths that it names.
pub(crate) struct Mention {
    pub(crate) segments: Vec<String>,
    pub(crate) line: usize,
    pub(crate) imported: bool,
}

pub(crate) struct Function {
    pub(crate) name: String,
    pub(crate) first: usize,
    pub(crate) last: usize,
}

/// A file, parsed as far as the rules need.
pub(crate) struct Source {
    pub(crate) path: String,
    pub(crate) lines: Vec<String>,
    pub(crate) comments: Vec<(usize, String)>,
    pub(crate) tokens: Vec<Token>,
    pub(crate) mentions: Vec<Mention>,
    pub(crate) functions: Vec<Function>,
    pub(crate) tests: Vec<(usize, usize)>,
}

impl Source {
    pub(crate) fn parse(path: &str, text: &str) -> Source {
        let (tokens, comments) = tokenize(text);
        Source {
            path: path.to_owned(),
            lines: text.lines().map(str::to_owned).collect(),
            comments,
            mentions: mentions(&tokens),
            functions: functions(&tokens),
            tests: test_items(&tokens),
            tokens,
        }
    }

    pub(crate) fn is_test(&self, line: usize) -> bool {
        self.path.starts_with("tests/") || self.tests.iter().any(|(first, last)| (*first..=*last).contains(&line))
    }

    /// Returns the path prefixes of the modules that this file declares under `#[cfg(test)]`.
    pub(crate) fn test_modules(&self) -> Vec<String> {
        let stem = self.path.trim_end_matches(".rs");
        let folder = ["/mod", "/lib", "/main"].iter().find_map(|root| stem.strip_suffix(root)).unwrap_or(stem);
        let declared = self.tokens.windows(3).filter(|three| three[0].text == "mod" && three[2].text == ";");
        let for_tests = declared.filter(|three| self.is_test(three[0].line));
        for_tests.flat_map(|three| ["/", ".rs"].map(|end| format!("{folder}/{}{end}", three[1].text))).collect()
    }

    pub(crate) fn at(&self, line: usize, what: &str) -> String {
        format!("{}:{line}: {what}", self.path)
    }
}

/// Splits text into code tokens and comments. String and character literals are dropped.
fn tokenize(text: &str) -> (Vec<Token>, Vec<(usize, String)>) {
    let chars: Vec<char> = text.chars().collect();
    let (mut tokens, mut comments) = (Vec::new(), Vec::new());
    let (mut at, mut line) = (0, 1);
    while at < chars.len() {
        let rest = &chars[at..];
        let length = match rest {
            ['/', '/', ..] => rest.iter().position(|c| *c == '\n').unwrap_or(rest.len()),
            ['/', '*', ..] => block_comment(rest),
            ['"', ..] => quoted(rest),
            ['\'', ..] => character(rest),
            [c, ..] if c.is_alphanumeric() || *c == '_' => raw_string(rest)
                .unwrap_or_else(|| rest.iter().take_while(|c| c.is_alphanumeric() || **c == '_').count()),
            [':', ':', ..] => 2,
            _ => 1,
        };
        let piece: String = rest[..length].iter().collect();
        if piece.starts_with("//") || piece.starts_with("/*") {
            comments.push((line, piece.clone()));
        } else if !piece.trim().is_empty() && !piece.contains('"') && !piece.starts_with('\'') {
            tokens.push(Token { text: piece.clone(), line });
        }
        line += piece.matches('\n').count();
        at += length;
    }
    (tokens, comments)
}

fn block_comment(rest: &[char]) -> usize {
    let (mut depth, mut at) = (0, 0);
    while at < rest.len() {
        match rest[at..] {
            ['/', '*', ..] => (depth, at) = (depth + 1, at + 2),
            ['*', '/', ..] => (depth, at) = (depth - 1, at + 2),
            _ => at += 1,
        }
        if depth == 0 {
            break;
        }
    }
    at
}

fn quoted(rest: &[char]) -> usize {
    let mut at = 1;
    while at < rest.len() && rest[at] != rest[0] {
        at += if rest[at] == '\\' { 2 } else { 1 };
    }
    (at + 1).min(rest.len())
}

/// Returns the length of a character literal, or 1 for the apostrophe of a lifetime.
fn character(rest: &[char]) -> usize {
    match rest {
        [_, '\\', ..] => quoted(rest),
        [_, _, '\'', ..] => 3,
        _ => 1,
    }
}

/// The length of a raw or prefixed string that begins here.
fn raw_string(rest: &[char]) -> Option<usize> {
    let prefix = rest.iter().take_while(|c| matches!(c, 'r' | 'b' | 'c')).count();
    let hashes = rest[prefix..].iter().take_while(|c| **c == '#').count();
    if prefix == 0 || prefix > 2 || rest.get(prefix + hashes) != Some(&'"') {
        return None;
    }
    if !rest[..prefix].contains(&'r') {
        return (hashes == 0).then(|| prefix + quoted(&rest[prefix..]));
    }
    let body = prefix + hashes + 1;
    let end = (body..rest.len())
        .find(|at| rest[*at] == '"' && rest[at + 1..].iter().take(hashes).filter(|c| **c == '#').count() == hashes)
        .unwrap_or(rest.len() - 1);
    Some((end + 1 + hashes).min(rest.len()))
}

fn is_word(text: &str) -> bool {
    text.starts_with(|c: char| c.is_alphabetic() || c == '_')
}

/// Returns all paths in the code, with `use` trees expanded.
fn mentions(tokens: &[Token]) -> Vec<Mention> {
    let mut found = Vec::new();
    let mut at = 0;
    while at < tokens.len() {
        let text = tokens[at].text.as_str();
        let next = tokens.get(at + 1).map_or("", |token| token.text.as_str());
        if text == "use" && next != "<" {
            at = use_tree(tokens, at + 1, &[], &mut found);
        } else if is_word(text) {
            let (first, mut segments) = (at, vec![text.to_owned()]);
            while at + 2 < tokens.len() && tokens[at + 1].text == "::" && is_word(&tokens[at + 2].text) {
                at += 2;
                segments.push(tokens[at].text.clone());
            }
            found.push(Mention { segments, line: tokens[first].line, imported: false });
            at += 1;
        } else {
            at += 1;
        }
    }
    found
}

/// Expands the tree that begins at `at` under `prefix`, and returns the index after it.
fn use_tree(tokens: &[Token], mut at: usize, prefix: &[String], found: &mut Vec<Mention>) -> usize {
    let mut segments = prefix.to_vec();
    let line = tokens.get(at).map_or(0, |token| token.line);
    while at < tokens.len() {
        match tokens[at].text.as_str() {
            "{" => {
                at += 1;
                while at < tokens.len() && tokens[at].text != "}" {
                    at = use_tree(tokens, at, &segments, found);
                    at += usize::from(tokens.get(at).is_some_and(|token| token.text == ","));
                }
                return at + 1;
            }
            "," | ";" | "}" => break,
            "as" => at += 1,
            "::" | "self" if !segments.is_empty() => {}
            "::" => {}
            name => segments.push(name.to_owned()),
        }
        at += 1;
    }
    found.push(Mention { segments, line, imported: true });
    at
}

/// The index of the token that closes the item which begins at `at`: its `;`, or the end of its body.
pub(crate) fn item_end(tokens: &[Token], at: usize) -> usize {
    let (mut braces, mut inner) = (0, 0);
    for (index, token) in tokens.iter().enumerate().skip(at) {
        match token.text.as_str() {
            "(" | "[" => inner += 1,
            ")" | "]" => inner -= 1,
            "{" => braces += 1,
            "}" => braces -= 1,
            ";" if braces == 0 && inner == 0 => return index,
            _ => continue,
        }
        if token.text == "}" && braces == 0 && inner == 0 {
            return index;
        }
    }
    tokens.len().saturating_sub(1)
}

fn functions(tokens: &[Token]) -> Vec<Function> {
    let starts = tokens.windows(2).enumerate().filter(|(_, pair)| pair[0].text == "fn" && is_word(&pair[1].text));
    starts
        .map(|(index, pair)| {
            let last = tokens[item_end(tokens, index)].line;
            Function { name: pair[1].text.clone(), first: pair[0].line, last }
        })
        .collect()
}

/// Lines of the items under `#[cfg(test)]`.
fn test_items(tokens: &[Token]) -> Vec<(usize, usize)> {
    const MARK: [&str; 7] = ["#", "[", "cfg", "(", "test", ")", "]"];
    let marked = tokens.windows(MARK.len()).enumerate().filter(|(_, window)| window.iter().map(|t| &t.text).eq(MARK));
    marked.map(|(index, window)| (window[0].line, tokens[item_end(tokens, index + MARK.len())].line)).collect()
}
