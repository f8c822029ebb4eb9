//! Edits. Each returns the text of a new document, of at most `max_bytes`, or `None` if there is nothing to change.

use std::borrow::Cow;

use crate::budget::{Budget, VISIT_STEPS};
use crate::error::Error;
use crate::object::Object;
use crate::parse::MAX_DEPTH;
use crate::path::{Match, Path};
use crate::value::{Kind, Value, depths, put_array};

/// The text of the new document, if there is one.
type Edited = Result<Option<Vec<u8>>, Error>;

/// When JSON.SET takes effect.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Condition {
    /// In any case.
    Always,
    /// NX: if the path matches nothing.
    IfAbsent,
    /// XX: if it matches.
    IfPresent,
}

/// Replaces the `targets`, which are parts of `document`. `edit` receives the index of one and its value. It appends the
/// replacement and returns `true`, or appends nothing and returns `false`.
///
/// A target within another is edited first. One that is listed twice is edited twice.
///
/// # Errors
/// Fails if `edit` does, or a limit is exceeded.
pub fn rewrite<E: From<Error>>(
    document: Value<'_>,
    targets: &[Value<'_>],
    max_bytes: usize,
    budget: &Budget,
    mut edit: impl FnMut(usize, Value<'_>, &mut Vec<u8>) -> Result<bool, E>,
) -> Result<Option<Vec<u8>>, E> {
    let text = document.text();
    budget.charge(text.len() + targets.len() * VISIT_STEPS)?;
    let start_of = |index: usize| targets[index].offset_in(document);
    let end_of = |index: usize| start_of(index) + targets[index].text().len();
    let mut order: Vec<usize> = (0..targets.len()).collect();
    // Of equal targets, the one that is opened last is edited first.
    order.sort_unstable_by_key(|index| (start_of(*index), std::cmp::Reverse(*index)));
    let mut out = Vec::with_capacity(text.len() + 64);
    let mut copied = 0;
    let mut is_changed = false;
    // The targets around the current position, each with its offset in `out`.
    let mut open: Vec<(usize, usize)> = Vec::new();
    for next in order.into_iter().map(Some).chain([None]) {
        let start = next.map_or(text.len(), start_of);
        while let Some((index, offset)) = open.pop_if(|(index, _)| end_of(*index) <= start) {
            out.extend_from_slice(&text[copied..end_of(index)]);
            copied = end_of(index);
            let old = out.split_off(offset);
            if edit(index, Value::new(&old), &mut out)? {
                is_changed = true;
            } else {
                out.extend_from_slice(&old);
            }
            budget.charge(old.len() + out.len() - offset)?;
            // Later edits may still shrink what is left.
            if out.len() > max_bytes.saturating_add(text.len()) {
                return Err(Error::TooLarge(max_bytes).into());
            }
        }
        out.extend_from_slice(&text[copied..start]);
        copied = start;
        open.extend(next.map(|index| (index, out.len())));
    }
    if is_changed && out.len() > max_bytes {
        return Err(Error::TooLarge(max_bytes).into());
    }
    Ok(is_changed.then_some(out))
}

/// Checks the depth of a document into which arrays or objects have been put.
///
/// # Errors
/// [`Error::TooDeep`] or [`Error::TooManySteps`].
pub fn check_depth(text: &[u8], budget: &Budget) -> Result<(), Error> {
    budget.charge(text.len())?;
    if depths(text).any(|(_, depth)| depth > MAX_DEPTH) { Err(Error::TooDeep) } else { Ok(()) }
}

/// JSON.SET: replaces all matches of `path`. If there are none, adds the member that it names.
///
/// # Errors
/// Fails if a member would have to be added and the path names none, or a limit is exceeded.
pub fn set(
    document: Value<'_>,
    path: &Path,
    new: Value<'_>,
    condition: Condition,
    max_bytes: usize,
    budget: &Budget,
) -> Edited {
    let targets = path.values(document, budget)?;
    let edited = match condition {
        Condition::IfPresent if targets.is_empty() => None,
        _ if targets.is_empty() => add_member(document, path, new, max_bytes, budget)?,
        Condition::IfAbsent => None,
        Condition::Always | Condition::IfPresent => rewrite(document, &targets, max_bytes, budget, |_, _, out| {
            out.extend_from_slice(new.text());
            Ok::<_, Error>(true)
        })?,
    };
    within_depth(edited, new, budget)
}

/// JSON.MERGE: applies `patch` to all matches as RFC 7396 describes. If there are none, it adds a member as [`set`] does.
///
/// # Errors
/// As [`set`].
pub fn merge(document: Value<'_>, path: &Path, patch: Value<'_>, max_bytes: usize, budget: &Budget) -> Edited {
    let matches = path.select(document, budget)?;
    if patch.kind() == Kind::Null && !path.is_root() {
        let (_, edited) = delete(document, matches, budget)?;
        return Ok(edited.or_else(|| Some(document.text().to_vec())));
    }
    let targets: Vec<_> = matches.iter().map(|found| found.value).collect();
    let edited = if targets.is_empty() {
        add_member(document, path, patch, max_bytes, budget)?
    } else {
        rewrite(document, &targets, max_bytes, budget, |_, old, out| {
            out.extend_from_slice(&merged(old, patch, budget));
            Ok::<_, Error>(true)
        })?
    };
    within_depth(edited, patch, budget)
}

fn merged<'a>(old: Value<'_>, patch: Value<'a>, budget: &Budget) -> Cow<'a, [u8]> {
    if patch.kind() != Kind::Object {
        return patch.text().into();
    }
    let mut object = Object::read(old, budget);
    for member in patch.children(budget) {
        let name = member.name.text();
        if member.value.kind() == Kind::Null {
            object.remove(name);
        } else {
            let new = merged(object.get(name).unwrap_or(Value::new(b"null")), member.value, budget);
            object.insert(name, new);
        }
    }
    let mut out = Vec::new();
    object.put(&mut out);
    out.into()
}

fn within_depth(edited: Option<Vec<u8>>, inserted: Value<'_>, budget: &Budget) -> Edited {
    if let Some(text) = &edited
        && inserted.is_container()
    {
        check_depth(text, budget)?;
    }
    Ok(edited)
}

fn add_member(document: Value<'_>, path: &Path, new: Value<'_>, max_bytes: usize, budget: &Budget) -> Edited {
    let (parents, name) = path.parents_and_name(document, budget)?;
    rewrite(document, &parents, max_bytes, budget, |_, parent, out| {
        if parent.kind() != Kind::Object {
            return Ok(false);
        }
        let comma: &[u8] = if parent.inner().is_empty() { b"" } else { b"," };
        [b"{", parent.inner(), comma, name, b":", new.text(), b"}"].iter().for_each(|part| out.extend_from_slice(part));
        Ok(true)
    })
}

/// Sorts `matches` by position, and drops those that lie within another.
fn keep_outermost(matches: &mut Vec<Match<'_>>, document: Value<'_>) {
    matches.sort_unstable_by_key(|found| found.value.offset_in(document));
    let mut end = 0;
    matches.retain(|found| {
        let start = found.value.offset_in(document);
        let is_outside = start >= end;
        end = end.max(start + found.value.text().len());
        is_outside
    });
}

/// JSON.DEL: removes `matches`, none of which is the root. Also returns their number, without those within another.
///
/// # Errors
/// [`Error::TooManySteps`].
pub fn delete(
    document: Value<'_>,
    mut matches: Vec<Match<'_>>,
    budget: &Budget,
) -> Result<(usize, Option<Vec<u8>>), Error> {
    keep_outermost(&mut matches, document);
    let parent_offset = |found: &Match<'_>| found.parent.offset_in(document);
    matches.sort_by_key(parent_offset);
    let groups: Vec<_> = matches.chunk_by(|one, other| parent_offset(one) == parent_offset(other)).collect();
    let parents: Vec<_> = groups.iter().map(|group| group[0].parent).collect();
    let edited = rewrite(document, &parents, usize::MAX, budget, |index, parent, out| {
        let group = groups[index];
        if parent.kind() == Kind::Object {
            let mut object = Object::read(parent, budget);
            let mut names: Vec<_> = group.iter().filter_map(|found| object.name_at(found.position)).collect();
            names.sort_unstable();
            names.into_iter().for_each(|name| object.remove(name));
            object.put(out);
        } else {
            let is_kept = |position: usize| group.binary_search_by_key(&position, |found| found.position).is_err();
            let kept = parent.children(budget).enumerate().filter(|(position, _)| is_kept(*position));
            put_array(kept.map(|(_, child)| child.value.text()), out);
        }
        Ok::<_, Error>(true)
    })?;
    Ok((matches.len(), edited))
}

/// JSON.CLEAR: empties the arrays and objects among `matches`, and sets the numbers to 0. Also returns how many have changed.
///
/// # Errors
/// [`Error::TooManySteps`].
pub fn clear(
    document: Value<'_>,
    mut matches: Vec<Match<'_>>,
    budget: &Budget,
) -> Result<(usize, Option<Vec<u8>>), Error> {
    matches.retain(|Match { value, .. }| {
        value.is_container() && !value.inner().is_empty() || value.number().is_some_and(|it| it.to_double() != 0.0)
    });
    keep_outermost(&mut matches, document);
    let targets: Vec<_> = matches.iter().map(|found| found.value).collect();
    let edited = rewrite(document, &targets, usize::MAX, budget, |_, old, out| {
        out.extend_from_slice(match old.kind() {
            Kind::Object => b"{}",
            Kind::Array => b"[]",
            _ => b"0",
        });
        Ok::<_, Error>(true)
    })?;
    Ok((targets.len(), edited))
}
