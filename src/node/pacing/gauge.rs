//! How clients fare while arcs move: the 99th percentile of what they wait, against what it was before.

use std::array;

use crate::metrics::{BOUNDS_NS, Distribution};

/// Fewer commands in a second have no 99th percentile.
const FEW: f64 = 100.0;
/// Clients are delayed beyond so many times the usual.
const TOLERATED: f64 = 1.5;
/// What is left of the past after a second: it counts for about half a minute.
const KEPT: f64 = 0.97;

/// How the clients of a node fare, the worst last. Gossip carries it as one byte.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
#[repr(u8)]
pub(super) enum Clients {
    #[default]
    Few = 0,
    Served = 1,
    Delayed = 2,
}

impl Clients {
    pub(super) fn decode(bytes: &[u8]) -> Clients {
        [Clients::Served, Clients::Delayed]
            .into_iter()
            .find(|one| bytes.first() == Some(&(*one as u8)))
            .unwrap_or_default()
    }
}

/// The waits for one family of commands.
#[derive(Default)]
pub(super) struct Gauge {
    total: [u64; BOUNDS_NS.len()],
    /// The percentile of the last second, and its mean while nothing moved, in nanoseconds.
    last: Option<f64>,
    usual: Option<f64>,
}

impl Gauge {
    /// Takes in all waits since the start, a second after the last time.
    pub(super) fn read<'a>(&mut self, waits: impl Iterator<Item = &'a Distribution> + Clone) {
        let total = array::from_fn(|bucket| waits.clone().map(|waits| waits.counts[bucket]).sum());
        let before = std::mem::replace(&mut self.total, total);
        self.last = p99(array::from_fn(|bucket| (total[bucket] - before[bucket]) as f64));
    }

    /// Nothing has moved in that second.
    pub(super) fn learn(&mut self) -> Clients {
        let Some(last) = self.last else {
            self.usual = None;
            return Clients::Few;
        };
        // The geometric mean: one stall is not to excuse all that follows.
        self.usual = Some(self.usual.map_or(last, |usual| usual.powf(KEPT) * last.powf(1.0 - KEPT)));
        Clients::Served
    }

    /// Something has.
    pub(super) fn judge(&self) -> Clients {
        match (self.last, self.usual) {
            (None, None) => Clients::Few,
            // The move may be why so few are answered.
            (None, Some(_)) => Clients::Delayed,
            (Some(last), Some(usual)) if last > TOLERATED * usual => Clients::Delayed,
            _ => Clients::Served,
        }
    }
}

/// Within its bucket it is interpolated.
fn p99(counts: [f64; BOUNDS_NS.len()]) -> Option<f64> {
    let count = Some(counts.iter().sum::<f64>()).filter(|count| *count >= FEW)?;
    let (mut left, mut from) = (0.99 * count, 0.0);
    for (count, to) in counts.into_iter().zip(BOUNDS_NS.map(|bound| bound as f64)) {
        if left <= count {
            return Some(from + (to - from) * left / count);
        }
        (left, from) = (left - count, to);
    }
    None
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::{Clients, Gauge};
    use crate::metrics::{Durations, Length};

    #[test]
    fn clients_are_delayed_if_more_than_one_in_a_hundred_waits_much_longer_than_before() {
        let (waits, mut gauge) = (Durations::default(), Gauge::default());
        let pass = |gauge: &mut Gauge, fast, slow| {
            waits.add(Length::from(Duration::from_millis(1)), fast);
            waits.add(Length::from(Duration::from_millis(4)), slow);
            gauge.read([waits.read()].iter());
        };
        pass(&mut gauge, 1000, 0);
        assert_eq!(gauge.learn(), Clients::Served);
        for (fast, slow, expected) in
            [(980, 20, Clients::Delayed), (995, 5, Clients::Served), (0, 50, Clients::Delayed)]
        {
            pass(&mut gauge, fast, slow);
            assert_eq!(Clients::decode(&[gauge.judge() as u8]), expected, "{fast} {slow}");
        }
        assert_eq!((gauge.learn(), gauge.judge()), (Clients::Few, Clients::Few));
    }
}
