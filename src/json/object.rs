//! The members of one object, while they are edited by name.

use std::borrow::Cow;
use std::collections::BTreeMap;

use crate::budget::Budget;
use crate::value::{Kind, Value};

/// What it costs to find a name in the index.
const LOOKUP_STEPS: usize = 128;

/// Names and values in canonical text.
pub(crate) struct Object<'a> {
    members: Vec<(&'a [u8], Cow<'a, [u8]>)>,
    positions: BTreeMap<&'a [u8], usize>,
    budget: &'a Budget,
}

impl<'a> Object<'a> {
    /// Reads the members of `value`. It has none unless it is an object.
    pub(crate) fn read(value: Value<'a>, budget: &'a Budget) -> Object<'a> {
        let mut object = Object { members: Vec::new(), positions: BTreeMap::new(), budget };
        if value.kind() == Kind::Object {
            value.children(budget).for_each(|child| object.insert(child.name.text(), child.value.text().into()));
        }
        object
    }

    pub(crate) fn get(&self, name: &[u8]) -> Option<Value<'_>> {
        self.positions.get(name).map(|position| Value::new(&self.members[*position].1))
    }

    /// The name of the member at `position`.
    pub(crate) fn name_at(&self, position: usize) -> Option<&'a [u8]> {
        self.members.get(position).map(|(name, _)| *name)
    }

    /// Replaces a member's value, or adds the member at the end.
    pub(crate) fn insert(&mut self, name: &'a [u8], value: Cow<'a, [u8]>) {
        self.budget.spend(LOOKUP_STEPS);
        let position = *self.positions.entry(name).or_insert(self.members.len());
        match self.members.get_mut(position) {
            Some(member) => member.1 = value,
            None => self.members.push((name, value)),
        }
    }

    /// Removes a member. As in Redis, the last one takes its place.
    pub(crate) fn remove(&mut self, name: &[u8]) {
        let Some(position) = self.positions.remove(name) else { return };
        self.members.swap_remove(position);
        if let Some(moved) = self.name_at(position) {
            self.positions.insert(moved, position);
        }
    }

    pub(crate) fn put(&self, out: &mut Vec<u8>) {
        out.push(b'{');
        for (index, (name, value)) in self.members.iter().enumerate() {
            if index > 0 {
                out.push(b',');
            }
            out.extend_from_slice(name);
            out.push(b':');
            out.extend_from_slice(value);
        }
        out.push(b'}');
    }
}
