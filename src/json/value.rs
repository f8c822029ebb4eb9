//! A view of a value in canonical text. Other text gives meaningless results, but no panic.

use std::borrow::Cow;
use std::collections::BTreeMap;

use crate::budget::{Budget, VISIT_STEPS};
use crate::number::Number;
use crate::parse::MAX_DEPTH;

/// The type of a value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[expect(missing_docs, reason = "these are the types of JSON")]
pub enum Kind {
    Null,
    Boolean,
    Number,
    String,
    Array,
    Object,
}

/// A document, or a value within one.
#[derive(Clone, Copy, Debug)]
pub struct Value<'a>(&'a [u8]);

/// An element of an array, or a member of an object.
#[derive(Clone, Copy, Debug)]
pub struct Child<'a> {
    /// A member's name, which is a string. It has no text for an element.
    pub name: Value<'a>,
    /// The element, or the member's value.
    pub value: Value<'a>,
}

impl<'a> Value<'a> {
    /// Views text that [`parse`](crate::parse()) or an edit has produced.
    #[must_use]
    pub fn new(text: &'a [u8]) -> Value<'a> {
        Value(text)
    }

    /// The compact text.
    #[must_use]
    pub fn text(self) -> &'a [u8] {
        self.0
    }

    /// The type.
    #[must_use]
    pub fn kind(self) -> Kind {
        match self.0.first() {
            Some(b'{') => Kind::Object,
            Some(b'[') => Kind::Array,
            Some(b'"') => Kind::String,
            Some(b't' | b'f') => Kind::Boolean,
            Some(b'n') | None => Kind::Null,
            Some(_) => Kind::Number,
        }
    }

    /// The name of the type in RedisJSON.
    #[must_use]
    pub fn type_name(self) -> &'static str {
        match self.kind() {
            Kind::Null => "null",
            Kind::Boolean => "boolean",
            Kind::Number if matches!(self.number(), Some(Number::Integer(_))) => "integer",
            Kind::Number => "number",
            Kind::String => "string",
            Kind::Array => "array",
            Kind::Object => "object",
        }
    }

    /// Whether it is an array or an object.
    #[must_use]
    pub fn is_container(self) -> bool {
        matches!(self.kind(), Kind::Array | Kind::Object)
    }

    /// Its value, if it is a number.
    #[must_use]
    pub fn number(self) -> Option<Number> {
        if self.kind() == Kind::Number { Number::read(self.0) } else { None }
    }

    /// Its characters, if it is a string.
    #[must_use]
    pub fn string(self) -> Option<Cow<'a, str>> {
        if self.kind() != Kind::String {
            None
        } else if self.0.contains(&b'\\') {
            serde_json::from_slice(self.0).ok().map(Cow::Owned)
        } else {
            str::from_utf8(self.inner()).ok().map(Cow::Borrowed)
        }
    }

    /// The text between the brackets, braces or quotes.
    #[must_use]
    pub fn inner(self) -> &'a [u8] {
        self.0.get(1..self.0.len().saturating_sub(1)).unwrap_or_default()
    }

    /// Its elements or members. Other types have none.
    pub fn children<'b>(self, budget: &'b Budget) -> impl Iterator<Item = Child<'a>> + use<'a, 'b> {
        let has_names = self.kind() == Kind::Object;
        let mut rest = if self.is_container() { self.inner() } else { &[] };
        std::iter::from_fn(move || {
            if rest.is_empty() {
                return None;
            }
            let name = if has_names { take_value(&mut rest) } else { Value(&[]) };
            let value = take_value(&mut rest);
            budget.spend(VISIT_STEPS + name.0.len() + value.0.len()).then_some(Child { name, value })
        })
    }

    /// Whether both have the same contents, in whatever order of members. An integer never equals a double.
    #[must_use]
    pub fn equals(self, other: Value<'_>, budget: &Budget) -> bool {
        self.equals_within(other, budget, MAX_DEPTH)
    }

    fn equals_within(self, other: Value<'_>, budget: &Budget, depth: usize) -> bool {
        // The order of members does not change the length.
        if self.0.len() != other.0.len() || !budget.spend(self.0.len()) {
            return false;
        }
        if self.0 == other.0 {
            return true;
        }
        let are_equal = |one: Value<'_>, another: Value<'_>| depth > 0 && one.equals_within(another, budget, depth - 1);
        match (self.kind(), other.kind()) {
            (Kind::Array, Kind::Array) => self
                .children(budget)
                .zip(other.children(budget))
                .all(|(one, another)| are_equal(one.value, another.value)),
            (Kind::Object, Kind::Object) => {
                let members: BTreeMap<_, _> = other.children(budget).map(|child| (child.name.0, child.value)).collect();
                self.children(budget).all(|one| members.get(one.name.0).is_some_and(|it| are_equal(one.value, *it)))
            }
            _ => false,
        }
    }

    /// Where it starts in `document`, of which it must be a part.
    pub(crate) fn offset_in(self, document: Value<'_>) -> usize {
        self.0.as_ptr().addr() - document.0.as_ptr().addr()
    }
}

/// Appends an array of the values with these texts.
pub fn put_array<'a>(elements: impl IntoIterator<Item = &'a [u8]>, out: &mut Vec<u8>) {
    out.push(b'[');
    for (index, element) in elements.into_iter().enumerate() {
        if index > 0 {
            out.push(b',');
        }
        out.extend_from_slice(element);
    }
    out.push(b']');
}

/// Removes the first value from `text`, with the comma or colon after it.
#[inline]
fn take_value<'a>(text: &mut &'a [u8]) -> Value<'a> {
    let len = match text.first() {
        Some(b'"') => string_len(text),
        Some(b'[' | b'{') => container_len(text),
        _ => text.iter().position(|byte| *byte == b',').unwrap_or(text.len()),
    };
    let (value, rest) = text.split_at(len);
    *text = &rest[rest.len().min(1)..];
    Value(value)
}

/// The length of the string at the start of `text`, with its quotes.
#[inline]
pub(crate) fn string_len(text: &[u8]) -> usize {
    let mut at = 1;
    while let Some(byte) = text.get(at) {
        match byte {
            b'"' => return at + 1,
            b'\\' => at += 2,
            _ => at += 1,
        }
    }
    text.len()
}

fn container_len(text: &[u8]) -> usize {
    depths(text).find(|(_, depth)| *depth == 0).map_or(text.len(), |(end, _)| end)
}

/// The offset and the depth after each bracket or brace of `text`.
#[inline]
pub(crate) fn depths(text: &[u8]) -> impl Iterator<Item = (usize, usize)> {
    let mut at = 0;
    let mut depth = 0_usize;
    std::iter::from_fn(move || {
        loop {
            let byte = *text.get(at)?;
            at += if byte == b'"' { string_len(&text[at..]) } else { 1 };
            depth = match byte {
                b'[' | b'{' => depth + 1,
                b']' | b'}' => depth.saturating_sub(1),
                _ => continue,
            };
            return Some((at, depth));
        }
    })
}
