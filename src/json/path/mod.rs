//! Paths: JSONPath (RFC 9535) without its functions, and the legacy paths of RedisJSON.
//!
//! Like RedisJSON, it also accepts `.[0]`, names such as `$.2` or `$.$a`, and `=~` in filters. The libraries for JSONPath
//! accept none of these, and cannot limit their work.

mod filter;
mod parser;
mod select;

use crate::budget::Budget;
use crate::error::Error;
use crate::path::filter::Filter;
use crate::value::Value;

/// A parsed path.
#[derive(Debug)]
pub struct Path {
    segments: Vec<Segment>,
    is_legacy: bool,
}

/// One step from some values to some of their children.
#[derive(Debug)]
struct Segment {
    /// Whether it also applies to all their descendants: `..`.
    is_recursive: bool,
    selectors: Vec<Selector>,
}

#[derive(Debug)]
enum Selector {
    /// The member whose name has this canonical text.
    Name(Vec<u8>),
    Index(i64),
    Slice {
        start: Option<i64>,
        end: Option<i64>,
        step: i64,
    },
    Wildcard,
    Filter(Filter),
}

/// A value that a path has selected.
#[derive(Clone, Copy, Debug)]
pub struct Match<'a> {
    /// The value.
    pub value: Value<'a>,
    /// The array or object that contains it. The root is its own parent.
    pub(crate) parent: Value<'a>,
    /// Its index among the parent's children.
    pub(crate) position: usize,
}

impl Path {
    /// Parses a path. It is a legacy path unless it is `$`, or starts with `$.` or `$[`.
    ///
    /// # Errors
    /// Fails if it is malformed or exceeds a limit.
    pub fn parse(text: &[u8], budget: &Budget) -> Result<Path, Error> {
        let is_legacy = !matches!(text, [b'$'] | [b'$', b'.' | b'[', ..]);
        parser::parse(text, is_legacy, budget).map(|segments| Path { segments, is_legacy })
    }

    /// Whether commands answer with one value, rather than with an array of all matches.
    #[must_use]
    pub fn is_legacy(&self) -> bool {
        self.is_legacy
    }

    /// Whether it is `$` or `.`.
    #[must_use]
    pub fn is_root(&self) -> bool {
        self.segments.is_empty()
    }

    /// Returns its matches in `document`.
    ///
    /// # Errors
    /// Fails if a limit is exceeded.
    pub fn select<'a>(&self, document: Value<'a>, budget: &Budget) -> Result<Vec<Match<'a>>, Error> {
        select::search(&self.segments, document, budget)
    }

    /// Like [`Path::select`], for the values alone.
    ///
    /// # Errors
    /// Fails if a limit is exceeded.
    pub fn values<'a>(&self, document: Value<'a>, budget: &Budget) -> Result<Vec<Value<'a>>, Error> {
        Ok(self.select(document, budget)?.into_iter().map(|found| found.value).collect())
    }

    /// Returns the value, if there is one, to which the path would add a member, and that member's name.
    pub(crate) fn parents_and_name<'a>(
        &self,
        document: Value<'a>,
        budget: &Budget,
    ) -> Result<(Vec<Value<'a>>, &[u8]), Error> {
        let is_static = |segment: &Segment| {
            !segment.is_recursive && matches!(segment.selectors[..], [Selector::Name(_) | Selector::Index(_)])
        };
        let Some((last, leading)) = self.segments.split_last() else { return Err(Error::NotStatic) };
        if !self.segments.iter().all(is_static) {
            return Err(Error::NotStatic);
        }
        let [Selector::Name(name)] = &last.selectors[..] else { return Err(Error::NoElement) };
        let parents = select::search(leading, document, budget)?;
        Ok((parents.into_iter().map(|found| found.value).collect(), name))
    }
}
