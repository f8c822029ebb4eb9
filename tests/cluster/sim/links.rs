//! Simulated links between hosts, which delay, hold or drop messages.
//!
//! A link has a state for each direction, and senders get no feedback from it. A message's fate is decided when it is
//! sent, and again if its link is cut or held while it is in flight.
//!
//! Invariant: the same seed and the same calls give the same arrivals, in the same order.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use crate::sim::faults::Rng;

/// The default minimum and maximum latency. Most messages take the minimum.
const DEFAULT_LATENCY: (Duration, Duration) = (Duration::from_micros(100), Duration::from_millis(2));

/// The state of one direction of a link.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum LinkState {
    Open,
    Held,
    Cut,
}

struct Link {
    state: LinkState,
    latency: (Duration, Duration),
    /// The fraction of messages that are lost.
    loss_rate: f64,
}

/// A message between two hosts.
pub(crate) struct Packet<M> {
    pub(crate) from: IpAddr,
    pub(crate) to: IpAddr,
    pub(crate) message: M,
}

/// All links, and the messages in flight.
pub(crate) struct Links<M> {
    now: Duration,
    rng: Rng,
    links: BTreeMap<(IpAddr, IpAddr), Link>,
    /// Hosts that currently receive nothing. Messages to them are held.
    closed: BTreeSet<IpAddr>,
    count: u64,
    /// Ordered by arrival time, then by send order.
    in_flight: BTreeMap<(Duration, u64), Packet<M>>,
    waiting: BTreeMap<u64, Packet<M>>,
}

impl<M> Links<M> {
    pub(crate) fn new(seed: u64) -> Links<M> {
        Links {
            now: Duration::ZERO,
            rng: Rng(seed),
            links: BTreeMap::new(),
            closed: BTreeSet::new(),
            count: 0,
            in_flight: BTreeMap::new(),
            waiting: BTreeMap::new(),
        }
    }

    fn link(&mut self, from: IpAddr, to: IpAddr) -> &mut Link {
        self.links.entry((from, to)).or_insert(Link {
            state: LinkState::Open,
            latency: DEFAULT_LATENCY,
            loss_rate: 0.0,
        })
    }

    pub(crate) fn send(&mut self, from: IpAddr, to: IpAddr, message: M) {
        self.send_at(self.now, (from, to), message);
    }

    /// The number of messages sent so far, not counting lost ones.
    pub(crate) fn count(&self) -> u64 {
        self.count
    }

    /// The time of the last delivery.
    pub(crate) fn now(&self) -> Duration {
        self.now
    }

    /// Like [`Links::send`], for a message that leaves its host at `leaves`.
    pub(crate) fn send_at(&mut self, leaves: Duration, (from, to): (IpAddr, IpAddr), message: M) {
        let drawn = self.rng.fraction();
        let link = self.link(from, to);
        let (state, (least, most)) = (link.state, link.latency);
        if state == LinkState::Cut || drawn < link.loss_rate {
            return;
        }
        self.count += 1;
        let sent = Packet { from, to, message };
        if state == LinkState::Held {
            self.waiting.insert(self.count, sent);
            return;
        }
        let due = leaves + least + (most - least).mul_f64(self.rng.fraction().powi(8));
        self.in_flight.insert((due, self.count), sent);
    }

    /// Delays the messages that were sent since [`Links::count`] returned `count`.
    pub(crate) fn postpone_since(&mut self, count: u64, delay: Duration) {
        let late = Vec::from_iter(self.in_flight.extract_if(.., |(_, number), _| *number > count));
        self.in_flight.extend(late.into_iter().map(|((due, number), sent)| ((due + delay, number), sent)));
    }

    /// Removes and returns the messages that have arrived by `now`, in order.
    pub(crate) fn arrived(&mut self, now: Duration) -> Vec<Packet<M>> {
        self.now = now;
        let later = self.in_flight.split_off(&(now, u64::MAX));
        let due = std::mem::replace(&mut self.in_flight, later);
        let mut arrived = Vec::with_capacity(due.len());
        for ((_, count), sent) in due {
            if self.closed.contains(&sent.to) {
                self.waiting.insert(count, sent);
            } else {
                arrived.push(sent);
            }
        }
        arrived
    }

    /// Sets the state of one direction, which also applies to messages in flight.
    pub(crate) fn set_state(&mut self, from: IpAddr, to: IpAddr, state: LinkState) {
        self.link(from, to).state = state;
        let is_of_link = |sent: &Packet<M>| (sent.from, sent.to) == (from, to);
        match state {
            LinkState::Open => self.release(),
            LinkState::Cut => {
                self.in_flight.retain(|_, sent| !is_of_link(sent));
                self.waiting.retain(|_, sent| !is_of_link(sent));
            }
            LinkState::Held => {
                let held = self.in_flight.extract_if(.., |_, sent| is_of_link(sent));
                self.waiting.extend(held.map(|((_, count), sent)| (count, sent)));
            }
        }
    }

    /// Sets whether a host receives messages. Until it does, they are held.
    pub(crate) fn set_open(&mut self, host: IpAddr, is_open: bool) {
        if is_open {
            self.closed.remove(&host);
            self.release();
        } else {
            self.closed.insert(host);
        }
    }

    /// Delivers the held messages that are no longer blocked.
    fn release(&mut self) {
        let (links, closed) = (&self.links, &self.closed);
        let may_go = |sent: &Packet<M>| {
            !closed.contains(&sent.to)
                && links.get(&(sent.from, sent.to)).is_none_or(|link| link.state == LinkState::Open)
        };
        let free = self.waiting.extract_if(.., |_, sent| may_go(sent));
        self.in_flight.extend(free.map(|(count, sent)| ((self.now, count), sent)));
    }

    /// Sets the minimum and maximum latency of one direction; `None` restores the default.
    pub(crate) fn set_latency(&mut self, from: IpAddr, to: IpAddr, latency: Option<(Duration, Duration)>) {
        self.link(from, to).latency = latency.unwrap_or(DEFAULT_LATENCY);
    }

    /// Sets the fraction of messages that are lost in one direction.
    pub(crate) fn set_loss(&mut self, from: IpAddr, to: IpAddr, rate: f64) {
        self.link(from, to).loss_rate = rate;
    }
}

#[test]
fn links_deliver_hold_or_drop_messages() {
    let [a, b] = [[10, 0, 0, 1], [10, 0, 0, 2]].map(IpAddr::from);
    let mut links = Links::new(1);
    let mut now = Duration::ZERO;
    let mut arrive = |links: &mut Links<&'static str>| {
        now += Duration::from_millis(3);
        links.arrived(now).into_iter().map(|sent| sent.message).collect::<Vec<_>>()
    };
    links.send(a, b, "first");
    assert_eq!(arrive(&mut links), ["first"]);
    links.send(a, b, "held on its way");
    links.set_state(a, b, LinkState::Held);
    links.send(a, b, "held");
    links.send(b, a, "the other way");
    assert_eq!(arrive(&mut links), ["the other way"]);
    links.set_open(b, false);
    links.set_state(a, b, LinkState::Open);
    assert_eq!(arrive(&mut links), [""; 0]);
    links.set_open(b, true);
    assert_eq!(arrive(&mut links), ["held on its way", "held"]);
    links.send(a, b, "cut off on its way");
    links.set_state(a, b, LinkState::Cut);
    links.send(a, b, "cut off");
    links.set_state(a, b, LinkState::Open);
    assert_eq!(arrive(&mut links), [""; 0]);
    links.set_loss(a, b, 0.5);
    (0..100).for_each(|_| links.send(a, b, "perhaps"));
    assert!((30..70).contains(&arrive(&mut links).len()));
}
