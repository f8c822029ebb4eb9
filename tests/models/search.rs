//! A breadth-first search of all states of a model.

use std::collections::{HashSet, VecDeque};
use std::hash::{BuildHasherDefault, Hash, Hasher};

/// A state of a protocol.
pub(crate) trait Model: Clone + Eq + Hash {
    /// The states that one step can lead to.
    fn successors(&self) -> Vec<Self>;
    /// The name of a property that this state violates.
    fn violation(&self) -> Option<&'static str>;
}

/// A 128-bit hash, which stands for a visited state. Whole states would take twenty times the memory.
#[derive(Default)]
struct Fingerprint(u128);

impl Fingerprint {
    /// The multiplier of the PCG generators.
    const MULTIPLIER: u128 = 0x2360_ed05_1fc6_5da4_4385_df64_9fcc_f645;

    fn of(state: &impl Hash) -> u128 {
        let mut fingerprint = Fingerprint(Fingerprint::MULTIPLIER);
        state.hash(&mut fingerprint);
        fingerprint.0
    }
}

impl Hasher for Fingerprint {
    fn write(&mut self, bytes: &[u8]) {
        for byte in bytes {
            self.write_u8(*byte);
        }
    }

    #[inline]
    fn write_u8(&mut self, word: u8) {
        self.write_u128(word.into());
    }

    #[inline]
    fn write_usize(&mut self, word: usize) {
        self.write_u128(word as u128);
    }

    #[inline]
    fn write_u128(&mut self, word: u128) {
        self.0 = (self.0 ^ word).wrapping_mul(Fingerprint::MULTIPLIER).rotate_left(64);
    }

    #[expect(clippy::cast_possible_truncation, reason = "a hash table needs only a part")]
    fn finish(&self) -> u64 {
        self.0 as u64
    }
}

/// How a state was first reached: from which state, in the order of their visits, and as which of its successors.
struct Origin {
    parent: u32,
    successor: u32,
}

/// Returns the violation that takes the fewest steps to reach from `start`.
pub(crate) fn find_violation<M: Model>(start: M) -> Option<&'static str> {
    find_counterexample(start, |_| ())?.last()?.violation()
}

/// Returns the states of a shortest path from `start` to a violation. Calls `visit` once for each state that it checks.
pub(crate) fn find_counterexample<M: Model>(start: M, mut visit: impl FnMut(&M)) -> Option<Vec<M>> {
    let mut seen = HashSet::<u128, BuildHasherDefault<Fingerprint>>::from_iter([Fingerprint::of(&start)]);
    let mut origins = vec![Origin { parent: 0, successor: 0 }];
    let mut queue = VecDeque::from([start.clone()]);
    for parent in 0.. {
        let state = queue.pop_front()?;
        visit(&state);
        if state.violation().is_some() {
            return Some(replay(start, &origins, parent));
        }
        for (next, successor) in state.successors().into_iter().zip(0..) {
            if seen.insert(Fingerprint::of(&next)) {
                origins.push(Origin { parent, successor });
                queue.push_back(next);
            }
        }
    }
    None
}

fn replay<M: Model>(start: M, origins: &[Origin], mut last: u32) -> Vec<M> {
    let mut choices = Vec::new();
    while last > 0 {
        let origin = &origins[last as usize];
        choices.push(origin.successor as usize);
        last = origin.parent;
    }
    let mut path = vec![start];
    for choice in choices.into_iter().rev() {
        path.push(path[path.len() - 1].successors().swap_remove(choice));
    }
    path
}
