//! A harness for power loss tests. After a crash at any point, a collection must be in a state that it once had, no
//! older than the last fsync.

use std::ops::Range;

use crate::replica::tests::harness::TestReplica;

/// The states that a collection may have after a crash. Its elements are always a range of numbers.
pub(super) struct PossibleStates<'a> {
    node: &'a TestReplica,
    /// The last fsynced state and all later ones.
    possible: Vec<Range<usize>>,
}

impl PossibleStates<'_> {
    /// Returns the current state.
    pub(super) fn last(&self) -> Range<usize> {
        self.possible.last().expect("it was empty at first").clone()
    }

    /// Records a change that removed elements from the front and added some at the back.
    pub(super) fn record(&mut self, RangeShift { removed, added }: RangeShift) {
        let Range { start, end } = self.last();
        self.possible.push(start + removed..end + added);
    }

    pub(super) fn sync(&mut self) {
        if self.node.replica.engine().sync_to(self.node.replica.visible_lsn()).is_ok() {
            self.possible = vec![self.last()];
        }
    }

    pub(super) fn flush(&self) {
        if self.node.replica.engine().freeze().is_ok() {
            self.node.machine.pool.run_until_idle();
        }
    }
}

/// The number of elements that a change removes and adds.
pub(super) struct RangeShift {
    pub(super) removed: usize,
    pub(super) added: usize,
}

/// Cuts the power at every `stride`th disk change that `write` makes, and once after the last. Returns the number of
/// crashes. `read` returns the element numbers after the restart, in order.
pub(super) fn lose_power(
    stride: usize,
    write: impl Fn(&TestReplica, &mut PossibleStates<'_>),
    read: impl Fn(&TestReplica) -> Vec<usize>,
) -> usize {
    let mut losses = 0;
    for at in (0..).step_by(stride) {
        let node = TestReplica::fresh(at);
        node.machine.disk.crash_at(node.machine.disk.changes() + at);
        let mut states = PossibleStates { node: &node, possible: vec![Range::default()] };
        write(&node, &mut states);
        let possible = states.possible;
        let is_over = !node.machine.disk.is_dead();
        assert!(!is_over || node.replica.large().chunk_count() > 0, "it has never left its one cell");
        let next = node.machine.crash();
        drop(node);
        let found = read(&TestReplica::start(next).expect("a sound machine"));
        assert!(possible.into_iter().any(|moment| moment.eq(found.iter().copied())), "at change {at}: {found:?}");
        losses += 1;
        if is_over {
            break;
        }
    }
    losses
}

/// Returns the number at the end of `element`, and checks that `make` produces the element from it.
pub(super) fn number_in(element: &[u8], make: fn(usize) -> Vec<u8>) -> usize {
    let text = String::from_utf8_lossy(element);
    let number = text.rsplit(' ').next().and_then(|word| word.parse().ok());
    number.filter(|number| make(*number) == element).unwrap_or_else(|| panic!("nobody has written {text:?}"))
}
