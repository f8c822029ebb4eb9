//! The conditions of `[?...]`.

use std::cmp::Ordering;

use regex_lite::{Regex, RegexBuilder};

use crate::budget::{Budget, VISIT_STEPS};
use crate::error::Error;
use crate::path::Segment;
use crate::path::select::Search;
use crate::value::{Kind, Value};

/// The size limits with which a regular expression is compiled in turn. The first that suffices bounds the cost of matching.
const PATTERN_BYTES: [usize; 9] = [512, 1 << 10, 2 << 10, 4 << 10, 8 << 10, 16 << 10, 32 << 10, 64 << 10, 128 << 10];
/// The size of a state of a compiled expression. Matching may visit each state for each character.
const STATE_BYTES: usize = 16;
/// What such a visit costs. Few expressions make that many, so it counts as one step towards the limit that refuses a command.
const STATE_STEPS: usize = 16;
/// The first match allocates a table with an entry for each state and group, which the path then keeps. This limits each table, and their
/// sum in one command.
const MAX_TABLE_BYTES: usize = 4 << 20;

#[derive(Debug)]
pub(super) enum Filter {
    Any(Vec<Filter>),
    All(Vec<Filter>),
    Not(Box<Filter>),
    Exists(Term),
    Compare(Term, Comparison, Term),
    /// `=~` with a literal. An invalid expression matches nothing.
    Matches(Term, Option<Pattern>),
    /// `=~` with an expression from the document.
    MatchesTerm(Term, Term),
}

#[derive(Debug)]
pub(super) enum Term {
    /// Canonical text.
    Literal(Vec<u8>),
    /// A path from `@`.
    Relative(Vec<Segment>),
    /// A path from `$`.
    Absolute(Vec<Segment>),
}

#[derive(Clone, Copy, Debug)]
pub(super) enum Comparison {
    Equal,
    NotEqual,
    Less,
    LessOrEqual,
    Greater,
    GreaterOrEqual,
}

/// A compiled regular expression.
#[derive(Debug)]
pub(super) struct Pattern {
    regex: Regex,
    /// The one of [`PATTERN_BYTES`] that has sufficed.
    bytes: usize,
}

impl Pattern {
    /// Returns `None` unless `source` is a string with a valid expression.
    pub(super) fn compile(source: Value<'_>, budget: &Budget) -> Result<Option<Pattern>, Error> {
        let Some(source) = source.string() else { return Ok(None) };
        if source.len() > 4096 {
            return Err(Error::PathLimit("has a regular expression of more than 4 KB"));
        }
        for bytes in PATTERN_BYTES {
            budget.charge(4 * bytes + 64 * source.len())?;
            match RegexBuilder::new(&source).size_limit(bytes).build() {
                Ok(regex) => {
                    let table_bytes = bytes * regex.captures_len();
                    if table_bytes > MAX_TABLE_BYTES {
                        break;
                    }
                    budget.charge(table_bytes)?;
                    return Ok(Some(Pattern { regex, bytes }));
                }
                // The library's errors have no kinds.
                Err(error) if error.to_string().contains("size limit") => {}
                Err(_) => return Ok(None),
            }
        }
        Err(Error::PathLimit("has a regular expression that is too complex"))
    }

    /// Like [`Pattern::compile`], for an expression that a path keeps.
    pub(super) fn compile_literal(source: Value<'_>, budget: &Budget) -> Result<Option<Pattern>, Error> {
        let Some(pattern) = Pattern::compile(source, budget)? else { return Ok(None) };
        if budget.add_table(pattern.bytes * pattern.regex.captures_len()) > MAX_TABLE_BYTES {
            return Err(Error::PathLimit("has too many complex regular expressions"));
        }
        Ok(Some(pattern))
    }

    fn is_match(&self, value: Option<Value<'_>>, budget: &Budget) -> Result<bool, Error> {
        let Some(string) = value.and_then(Value::string) else { return Ok(false) };
        let visits = (string.len() + 1).saturating_mul(self.bytes / STATE_BYTES);
        budget.charge(visits)?;
        budget.charge_if_short(visits.saturating_mul(STATE_STEPS - 1))?;
        Ok(self.regex.is_match(&string))
    }
}

impl Filter {
    /// Whether the condition holds with `current` for `@`.
    pub(super) fn accepts<'a>(&self, current: Value<'a>, search: Search<'a, '_>) -> Result<bool, Error> {
        let budget = search.budget;
        budget.charge(VISIT_STEPS)?;
        Ok(match self {
            Filter::Any(filters) | Filter::All(filters) => {
                let decisive = matches!(self, Filter::Any(_));
                for filter in filters {
                    if filter.accepts(current, search)? == decisive {
                        return Ok(decisive);
                    }
                }
                !decisive
            }
            Filter::Not(filter) => !filter.accepts(current, search)?,
            Filter::Exists(Term::Literal(text)) => text != b"false",
            Filter::Exists(Term::Relative(segments)) => !search.select(segments, current)?.is_empty(),
            Filter::Exists(Term::Absolute(segments)) => search.exists(segments)?,
            Filter::Compare(left, comparison, right) => {
                let values = left.value(current, search)?.zip(right.value(current, search)?);
                comparison.holds(values.and_then(|(left, right)| order(left, right, budget)))
            }
            Filter::Matches(_, None) => false,
            Filter::Matches(term, Some(pattern)) => pattern.is_match(term.value(current, search)?, budget)?,
            Filter::MatchesTerm(term, source) => {
                let Some(source) = source.value(current, search)? else { return Ok(false) };
                let Some(pattern) = Pattern::compile(source, budget)? else { return Ok(false) };
                pattern.is_match(term.value(current, search)?, budget)?
            }
        })
    }
}

impl Term {
    /// A path has a value only if it matches exactly one.
    fn value<'a>(&'a self, current: Value<'a>, search: Search<'a, '_>) -> Result<Option<Value<'a>>, Error> {
        let value = match self {
            Term::Literal(text) => Some(Value::new(text)),
            Term::Relative(segments) => match search.select(segments, current)?[..] {
                [only] => Some(only.value),
                _ => None,
            },
            Term::Absolute(segments) => search.only_value(segments)?,
        };
        // The caller decodes it.
        search.budget.charge(value.filter(|value| !value.is_container()).map_or(0, |value| value.text().len()))?;
        Ok(value)
    }
}

impl Comparison {
    fn holds(self, order: Option<Ordering>) -> bool {
        match self {
            Comparison::Equal => order.is_some_and(Ordering::is_eq),
            Comparison::NotEqual => !order.is_some_and(Ordering::is_eq),
            Comparison::Less => order.is_some_and(Ordering::is_lt),
            Comparison::LessOrEqual => order.is_some_and(Ordering::is_le),
            Comparison::Greater => order.is_some_and(Ordering::is_gt),
            Comparison::GreaterOrEqual => order.is_some_and(Ordering::is_ge),
        }
    }
}

/// Values of different types have no order, and arrays and objects have one only if they are equal.
fn order(left: Value<'_>, right: Value<'_>, budget: &Budget) -> Option<Ordering> {
    match (left.kind(), right.kind()) {
        (Kind::Number, Kind::Number) => left.number()?.compare(right.number()?),
        (Kind::String, Kind::String) => Some(left.string()?.cmp(&right.string()?)),
        (Kind::Boolean, Kind::Boolean) => Some(left.text().cmp(right.text())),
        _ => left.equals(right, budget).then_some(Ordering::Equal),
    }
}
