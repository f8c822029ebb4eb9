//! Whenever power is lost: what was synced is there, and a collection is as it was at one moment.

use std::ops::Range;

use crate::replica::tests::life::Life;

/// What a collection has been in a life that may end at any call. Its elements are always the numbers of a range.
pub(super) struct Moments<'a> {
    life: &'a Life,
    /// The last that was synced, and all since.
    possible: Vec<Range<usize>>,
}

impl Moments<'_> {
    /// What it is now.
    pub(super) fn last(&self) -> Range<usize> {
        self.possible.last().expect("it was empty at first").clone()
    }

    /// One change has taken so many from its beginning, and added so many at its end.
    pub(super) fn note(&mut self, Moved { gone, come }: Moved) {
        let Range { start, end } = self.last();
        self.possible.push(start + gone..end + come);
    }

    pub(super) fn sync(&mut self) {
        if self.life.replica.engine().sync_to(self.life.replica.shown()).is_ok() {
            self.possible = vec![self.last()];
        }
    }

    pub(super) fn flush(&self) {
        if self.life.replica.engine().freeze().is_ok() {
            self.life.machine.pool.run_until_idle();
        }
    }
}

/// How many elements a change takes and adds.
pub(super) struct Moved {
    pub(super) gone: usize,
    pub(super) come: usize,
}

/// Loses power at every `stride`th change of the disk that `write` makes, and once behind the last; how often that was. `read` tells the
/// numbers of the elements in the next life, in their order.
pub(super) fn lose_power(
    stride: usize,
    write: impl Fn(&Life, &mut Moments<'_>),
    read: impl Fn(&Life) -> Vec<usize>,
) -> usize {
    let mut losses = 0;
    for at in (0..).step_by(stride) {
        let life = Life::first(at);
        life.machine.disk.crash_at(life.machine.disk.changes() + at);
        let mut moments = Moments { life: &life, possible: vec![Range::default()] };
        write(&life, &mut moments);
        let (possible, is_over) = (moments.possible, !life.machine.disk.is_dead());
        assert!(!is_over || life.replica.elements() > 0, "it has never left its one cell");
        let next = life.machine.crash();
        drop(life);
        let found = read(&Life::begin(next).expect("a sound machine"));
        assert!(possible.into_iter().any(|moment| moment.eq(found.iter().copied())), "at change {at}: {found:?}");
        losses += 1;
        if is_over {
            break;
        }
    }
    losses
}

/// The number that `make` has made `element` of, and ends it with.
pub(super) fn number_in(element: &[u8], make: fn(usize) -> Vec<u8>) -> usize {
    let text = String::from_utf8_lossy(element);
    let number = text.rsplit(' ').next().and_then(|word| word.parse().ok());
    number.filter(|number| make(*number) == element).unwrap_or_else(|| panic!("nobody has written {text:?}"))
}
