//! Finds the matches of a path, one segment at a time.

use std::cell::RefCell;
use std::collections::BTreeMap;

use crate::budget::{Budget, VISIT_STEPS};
use crate::error::Error;
use crate::path::{Match, Segment, Selector};
use crate::value::{Kind, Value};

/// The most values that a segment may select.
const MAX_MATCHES: usize = 1 << 20;

/// A search of one document.
#[derive(Clone, Copy)]
pub(super) struct Search<'a, 'b> {
    document: Value<'a>,
    pub(super) budget: &'b Budget,
    /// What the paths from `$` within filters have selected, by the address of their segments.
    absolute: &'b RefCell<BTreeMap<usize, Selected>>,
    /// The matches that the searches around a filter keep meanwhile.
    outer_matches: usize,
}

#[derive(Clone, Copy)]
enum Selected {
    Nothing,
    /// Its place in the document.
    One {
        offset: usize,
        len: usize,
    },
    Several,
}

/// Returns what `segments` select in `document`.
pub(super) fn search<'a>(segments: &[Segment], document: Value<'a>, budget: &Budget) -> Result<Vec<Match<'a>>, Error> {
    Search { document, budget, absolute: &RefCell::default(), outer_matches: 0 }.select(segments, document)
}

impl<'a> Search<'a, '_> {
    /// Whether a path from `$` matches anything.
    pub(super) fn exists(self, segments: &[Segment]) -> Result<bool, Error> {
        Ok(!matches!(self.select_once(segments)?, Selected::Nothing))
    }

    /// Returns the match of a path from `$`, if it has exactly one.
    pub(super) fn only_value(self, segments: &[Segment]) -> Result<Option<Value<'a>>, Error> {
        let Selected::One { offset, len } = self.select_once(segments)? else { return Ok(None) };
        Ok(Some(Value::new(&self.document.text()[offset..][..len])))
    }

    /// A filter asks for each value that it tests, and each search may scan the whole document.
    fn select_once(self, segments: &[Segment]) -> Result<Selected, Error> {
        let address = segments.as_ptr().addr();
        if let Some(selected) = self.absolute.borrow().get(&address) {
            return Ok(*selected);
        }
        let selected = match self.select(segments, self.document)?[..] {
            [] => Selected::Nothing,
            [Match { value, .. }] => Selected::One { offset: value.offset_in(self.document), len: value.text().len() },
            _ => Selected::Several,
        };
        self.absolute.borrow_mut().insert(address, selected);
        Ok(selected)
    }

    /// Returns what `segments` select, beginning at `start`.
    pub(super) fn select(self, segments: &[Segment], start: Value<'a>) -> Result<Vec<Match<'a>>, Error> {
        if self.outer_matches > 2 * MAX_MATCHES {
            return Err(Error::PathLimit("has too many matches in nested filters"));
        }
        let mut matches = vec![Match { value: start, parent: start, position: 0 }];
        for segment in segments {
            self.budget.charge(VISIT_STEPS)?;
            let search = self.keeping(&matches);
            for found in std::mem::take(&mut matches) {
                if segment.is_recursive {
                    search.descend(segment, found, &mut matches)?;
                } else {
                    search.apply(segment, found, &mut matches)?;
                }
            }
        }
        self.budget.check().map(|()| matches)
    }

    fn keeping(self, matches: &[Match<'a>]) -> Self {
        Search { outer_matches: self.outer_matches + matches.len(), ..self }
    }

    /// Applies `segment` to `start` and to all arrays and objects within it, each before its children.
    fn descend(self, segment: &Segment, start: Match<'a>, out: &mut Vec<Match<'a>>) -> Result<(), Error> {
        let mut open = Vec::new();
        let mut next = Some(start);
        loop {
            if let Some(found) = next.filter(|found| found.value.is_container()) {
                self.apply(segment, found, out)?;
                open.push(self.children(found.value));
            }
            let Some(children) = open.last_mut() else { return Ok(()) };
            next = children.next();
            if next.is_none() {
                open.pop();
            }
        }
    }

    fn children(self, parent: Value<'a>) -> impl Iterator<Item = Match<'a>> {
        parent.children(self.budget).enumerate().map(move |(position, it)| Match { value: it.value, parent, position })
    }

    fn apply(self, segment: &Segment, found: Match<'a>, out: &mut Vec<Match<'a>>) -> Result<(), Error> {
        let parent = found.value;
        for selector in &segment.selectors {
            self.budget.charge(VISIT_STEPS)?;
            match (selector, parent.kind()) {
                (Selector::Name(name), Kind::Object) => {
                    let member = parent.children(self.budget).enumerate().find(|(_, it)| it.name.text() == name);
                    add(member.map(|(position, it)| Match { value: it.value, parent, position }), out)?;
                }
                (Selector::Index(index), Kind::Array) => {
                    let index = if *index < 0 { index + self.len(parent) } else { *index };
                    add(usize::try_from(index).ok().and_then(|index| self.children(parent).nth(index)), out)?;
                }
                (Selector::Slice { start, end, step }, Kind::Array) => self.slice(parent, *start, *end, *step, out)?,
                (Selector::Wildcard, _) => add(self.children(parent), out)?,
                (Selector::Filter(filter), Kind::Array | Kind::Object) => {
                    for child in self.children(parent) {
                        add(filter.accepts(child.value, self.keeping(out))?.then_some(child), out)?;
                    }
                }
                // RedisJSON tests a value without children itself. The root is left out, because it cannot be deleted like others.
                (Selector::Filter(filter), _) if parent.text().len() < self.document.text().len() => {
                    add(filter.accepts(parent, self.keeping(out))?.then_some(found), out)?;
                }
                _ => {}
            }
        }
        Ok(())
    }

    fn len(self, array: Value<'_>) -> i64 {
        array.children(self.budget).count() as i64
    }

    fn slice(
        self,
        array: Value<'a>,
        start: Option<i64>,
        end: Option<i64>,
        step: i64,
        out: &mut Vec<Match<'a>>,
    ) -> Result<(), Error> {
        let len = self.len(array);
        let absolute = |index: i64| if index < 0 { index + len } else { index };
        let (first, range) = if step > 0 {
            let first = start.map_or(0, absolute).clamp(0, len);
            (first, first..end.map_or(len, absolute))
        } else {
            let first = start.map_or(len, absolute).clamp(-1, len - 1);
            (first, end.map_or(-1, absolute).saturating_add(1)..first + 1)
        };
        let is_selected = |index: i64| range.contains(&index) && (index - first).checked_rem(step) == Some(0);
        let before = out.len();
        add(self.children(array).filter(|child| is_selected(child.position as i64)), out)?;
        if step < 0 {
            out[before..].reverse();
        }
        Ok(())
    }
}

fn add<'a>(matches: impl IntoIterator<Item = Match<'a>>, out: &mut Vec<Match<'a>>) -> Result<(), Error> {
    out.extend(matches.into_iter().take(MAX_MATCHES + 1 - out.len()));
    if out.len() > MAX_MATCHES { Err(Error::PathLimit("matches more than 1,048,576 values")) } else { Ok(()) }
}
