//! A breadth-first search of all states of a model.

use std::collections::{HashSet, VecDeque};
use std::hash::Hash;

/// A state of a protocol.
pub(crate) trait Model: Clone + Eq + Hash {
    /// The states that one step can lead to.
    fn successors(&self) -> Vec<Self>;
    /// The name of a property that this state violates.
    fn violation(&self) -> Option<&'static str>;
}

/// Returns the violation that takes the fewest steps to reach from `start`.
pub(crate) fn find_violation<M: Model>(start: M) -> Option<&'static str> {
    let mut seen = HashSet::from([start.clone()]);
    let mut queue = VecDeque::from([start]);
    while let Some(state) = queue.pop_front() {
        if let Some(violation) = state.violation() {
            return Some(violation);
        }
        queue.extend(state.successors().into_iter().filter(|next| seen.insert(next.clone())));
    }
    None
}
