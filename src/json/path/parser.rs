//! Parses paths by recursive descent.
//!
//! ```text
//! segment    .name | .* | [selectors] | .[selectors] | the same after ..
//! selector   'name' | "name" | * | index | start:end:step | ?condition
//! condition  term | term operator term | !condition | (condition) | condition && condition | condition || condition
//! term       @ segments | $ segments | 'string' | "string" | number | true | false | null
//! ```

use crate::budget::Budget;
use crate::error::Error;
use crate::number::Number;
use crate::parse::quote;
use crate::path::filter::{Comparison, Filter, Pattern, Term};
use crate::path::{Segment, Selector};
use crate::value::Value;

const MAX_PATH_BYTES: usize = 64 << 10;
/// How deep filters, parentheses and negations may be nested.
const MAX_NESTING: usize = 32;
const STEPS_PER_BYTE: usize = 16;

/// The longer operators come first.
const COMPARISONS: [(&str, Comparison); 6] = [
    ("==", Comparison::Equal),
    ("!=", Comparison::NotEqual),
    ("<=", Comparison::LessOrEqual),
    (">=", Comparison::GreaterOrEqual),
    ("<", Comparison::Less),
    (">", Comparison::Greater),
];

pub(super) fn parse(text: &[u8], is_legacy: bool, budget: &Budget) -> Result<Vec<Segment>, Error> {
    if text.len() > MAX_PATH_BYTES {
        return Err(Error::PathLimit("is longer than 64 KB"));
    }
    budget.charge(text.len() * STEPS_PER_BYTE)?;
    let not_text =
        |error: std::str::Utf8Error| Error::PathSyntax { expected: "UTF-8", position: error.valid_up_to() + 1 };
    let text = str::from_utf8(text).map_err(not_text)?;
    let mut parser = Parser { len: text.len(), rest: text, nesting: 0, budget };
    let mut segments = Vec::new();
    if !is_legacy {
        parser.expect("$")?;
    } else if text == "." {
        return Ok(segments);
    } else if !text.starts_with('.') {
        segments.push(Segment { is_recursive: false, selectors: parser.after_dot()? });
    }
    segments.extend(parser.segments()?);
    if parser.rest.trim_ascii().is_empty() { Ok(segments) } else { Err(parser.error("`.` or `[`")) }
}

struct Parser<'a> {
    /// The length of the whole path.
    len: usize,
    rest: &'a str,
    nesting: usize,
    budget: &'a Budget,
}

impl<'a> Parser<'a> {
    fn error(&self, expected: &'static str) -> Error {
        Error::PathSyntax { expected, position: self.len - self.rest.len() + 1 }
    }

    /// Skips white space. Then skips `token` if it follows, and returns whether it did.
    fn accept(&mut self, token: &str) -> bool {
        self.rest = self.rest.trim_ascii_start();
        self.rest.strip_prefix(token).map(|rest| self.rest = rest).is_some()
    }

    fn expect(&mut self, token: &'static str) -> Result<(), Error> {
        if self.accept(token) { Ok(()) } else { Err(self.error(token)) }
    }

    fn take_while(&mut self, is_part: impl Fn(char) -> bool) -> &'a str {
        let taken;
        (taken, self.rest) = self.rest.split_at(self.rest.find(|it| !is_part(it)).unwrap_or(self.rest.len()));
        taken
    }

    fn segments(&mut self) -> Result<Vec<Segment>, Error> {
        let mut segments = Vec::new();
        loop {
            let is_recursive = self.accept("..");
            if !is_recursive && !self.accept(".") && !self.rest.starts_with('[') {
                return Ok(segments);
            }
            segments.push(Segment { is_recursive, selectors: self.after_dot()? });
        }
    }

    fn after_dot(&mut self) -> Result<Vec<Selector>, Error> {
        if self.accept("*") {
            return Ok(vec![Selector::Wildcard]);
        }
        if self.accept("[") {
            let mut selectors = vec![self.selector()?];
            while self.accept(",") {
                selectors.push(self.selector()?);
            }
            return self.expect("]").map(|()| selectors);
        }
        // Operators end a name only in a filter.
        let ends = if self.nesting > 0 { ".[]()'\",<>=!&|" } else { ".[]()'\"" };
        match self.take_while(|letter| !letter.is_ascii_whitespace() && !ends.contains(letter)) {
            "" => Err(self.error("a name, `*` or `[`")),
            name => Ok(vec![Selector::Name(quoted(name))]),
        }
    }

    fn selector(&mut self) -> Result<Selector, Error> {
        if self.accept("*") {
            return Ok(Selector::Wildcard);
        }
        if self.accept("?") {
            return self.nested(Parser::any).map(Selector::Filter);
        }
        if let Some(name) = self.string()? {
            return Ok(Selector::Name(name));
        }
        let start = self.integer()?;
        if !self.accept(":") {
            return start.map(Selector::Index).ok_or_else(|| self.error("a quoted name, an index, `*` or `?`"));
        }
        let end = self.integer()?;
        let step = if self.accept(":") { self.integer()? } else { None };
        Ok(Selector::Slice { start, end, step: step.unwrap_or(1) })
    }

    fn integer(&mut self) -> Result<Option<i64>, Error> {
        self.rest = self.rest.trim_ascii_start();
        let error = self.error("an integer of 64 bits");
        match self.take_while(|letter| letter == '-' || letter.is_ascii_digit()) {
            "" => Ok(None),
            digits => digits.parse().map(Some).map_err(|_| error),
        }
    }

    /// Returns the canonical text of a string, if one follows. A backslash that starts no escape of JSON stays, so that
    /// regular expressions need no second one.
    fn string(&mut self) -> Result<Option<Vec<u8>>, Error> {
        let Some(delimiter) = ["\"", "'"].into_iter().find(|delimiter| self.accept(delimiter)) else { return Ok(None) };
        let mut string = String::new();
        loop {
            string.push_str(self.take_while(|letter| letter != '\\' && !delimiter.starts_with(letter)));
            if !self.rest.starts_with('\\') {
                return self.expect(delimiter).map(|()| Some(quoted(&string)));
            }
            let (len, letter) = unescape(self.rest).unwrap_or((1, '\\'));
            string.push(letter);
            self.rest = &self.rest[len..];
        }
    }

    fn nested(&mut self, parse: fn(&mut Parser<'a>) -> Result<Filter, Error>) -> Result<Filter, Error> {
        if self.nesting == MAX_NESTING {
            return Err(Error::PathLimit("nests filters and parentheses more than 32 levels deep"));
        }
        self.nesting += 1;
        let filter = parse(self);
        self.nesting -= 1;
        filter
    }

    fn any(&mut self) -> Result<Filter, Error> {
        let mut filters = vec![self.all()?];
        while self.accept("||") {
            filters.push(self.all()?);
        }
        Ok(if filters.len() == 1 { filters.remove(0) } else { Filter::Any(filters) })
    }

    fn all(&mut self) -> Result<Filter, Error> {
        let mut filters = vec![self.condition()?];
        while self.accept("&&") {
            filters.push(self.condition()?);
        }
        Ok(if filters.len() == 1 { filters.remove(0) } else { Filter::All(filters) })
    }

    fn condition(&mut self) -> Result<Filter, Error> {
        if self.accept("!") {
            return self.nested(Parser::condition).map(|filter| Filter::Not(Box::new(filter)));
        }
        if self.accept("(") {
            let filter = self.nested(Parser::any)?;
            return self.expect(")").map(|()| filter);
        }
        let left = self.term()?;
        if self.accept("=~") {
            return Ok(match self.term()? {
                Term::Literal(source) => {
                    Filter::Matches(left, Pattern::compile_literal(Value::new(&source), self.budget)?)
                }
                source => Filter::MatchesTerm(left, source),
            });
        }
        Ok(match COMPARISONS.into_iter().find(|(operator, _)| self.accept(operator)) {
            Some((_, comparison)) => Filter::Compare(left, comparison, self.term()?),
            None => Filter::Exists(left),
        })
    }

    fn term(&mut self) -> Result<Term, Error> {
        if self.accept("@") {
            return self.segments().map(Term::Relative);
        }
        if self.accept("$") {
            return self.segments().map(Term::Absolute);
        }
        if let Some(string) = self.string()? {
            return Ok(Term::Literal(string));
        }
        let error = self.error("`@`, `$` or a literal");
        let word =
            self.take_while(|letter| letter.is_ascii_alphanumeric() || "+-.".contains(letter)).to_ascii_lowercase();
        if matches!(word.as_str(), "true" | "false" | "null") {
            return Ok(Term::Literal(word.into_bytes()));
        }
        let mut text = Vec::new();
        Number::read(word.as_bytes()).ok_or(error)?.put(&mut text);
        Ok(Term::Literal(text))
    }
}

fn quoted(string: &str) -> Vec<u8> {
    let mut text = Vec::with_capacity(string.len() + 2);
    quote(string, &mut text);
    text
}

/// Returns the length of the escape at the start of `text`, and its character.
fn unescape(text: &str) -> Option<(usize, char)> {
    if text.starts_with("\\'") {
        return Some((2, '\''));
    }
    // A letter, a code unit or a surrogate pair.
    [2, 6, 12].into_iter().find_map(|len| Some((len, serde_json::from_str(&format!("\"{}\"", text.get(..len)?)).ok()?)))
}
