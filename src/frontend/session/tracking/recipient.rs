//! One tracking connection: its options, and the delivery of its invalidation messages.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use annulus_model::causality::Dot;
use annulus_resp::{Protocol, Reply};
use smallvec::SmallVec;

use crate::session::tracking::BatchKeys;
use crate::session::{Client, ClientId, KeyAccess, OutputLimit};

/// The channel on which a RESP2 connection receives redirected messages.
const CHANNEL: &[u8] = b"__redis__:invalidate";
/// How many of a connection's own versions are remembered for `NOLOOP`.
const MAX_OWN_DOTS: usize = 4096;
/// With more held changes of one key than this, one of them is assumed to be another client's.
const MAX_HELD_DOTS: usize = 1024;

const READ: KeyAccess = KeyAccess { read: true, write: false };

/// The limit on a connection's pending messages, and the wall time in milliseconds.
pub(crate) type PushLimits<'a> = (&'a OutputLimit, u64);

/// Which keys a connection is told about.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum TrackingMode {
    /// Those that it has read.
    #[default]
    Reads,
    /// Those that it has read after `CLIENT CACHING YES`.
    OptIn,
    /// Those that it has read, except after `CLIENT CACHING NO`.
    OptOut,
    /// All that have one of its prefixes.
    Broadcast,
}

/// The options of `CLIENT TRACKING`.
#[derive(Clone, Debug, Default)]
pub(crate) struct TrackingOptions {
    pub mode: TrackingMode,
    /// The connection that receives the messages instead.
    pub redirect: Option<ClientId>,
    /// `NOLOOP`.
    pub skips_own_writes: bool,
    pub prefixes: BTreeSet<Box<[u8]>>,
}

/// What a connection's own task knows of its tracking.
#[derive(Clone, Copy, Debug)]
pub struct SessionTracking {
    pub mode: TrackingMode,
    /// Whether `CLIENT CACHING` applies to the next command.
    pub has_caching_call: bool,
    /// `NOLOOP`.
    pub skips_own_writes: bool,
    /// The total size of its prefixes.
    pub prefix_bytes: u32,
}

impl SessionTracking {
    /// Whether the keys that the next command reads are tracked.
    pub(crate) fn tracks_reads(self) -> bool {
        match self.mode {
            TrackingMode::Reads => true,
            TrackingMode::OptIn => self.has_caching_call,
            TrackingMode::OptOut => !self.has_caching_call,
            TrackingMode::Broadcast => false,
        }
    }
}

/// A key whose invalidation waits for the end of a batch.
#[derive(Default)]
struct HeldKey {
    is_read: bool,
    /// The versions that have been reported meanwhile.
    dots: SmallVec<Option<Dot>, 1>,
    /// The number of the first report.
    first_report: u64,
}

pub(super) struct Recipient {
    client: Arc<Client>,
    target: Arc<Client>,
    pub(super) options: TrackingOptions,
    /// The keys of its running batch.
    held: BTreeMap<Box<[u8]>, HeldKey>,
    /// Whether any other key is held too once it changes, because a script may use it.
    holds_all: bool,
    /// Numbers the first reports of held keys.
    reports: u64,
    /// Times and actors.
    own_dots: BTreeSet<(u64, u64)>,
}

impl Recipient {
    pub(super) fn new(client: Arc<Client>, target: Arc<Client>, options: TrackingOptions) -> Recipient {
        show_options(&client, Some(&options));
        Recipient {
            client,
            target,
            options,
            held: BTreeMap::new(),
            holds_all: false,
            reports: 0,
            own_dots: BTreeSet::new(),
        }
    }

    /// Ends the tracking, and returns its options.
    pub(super) fn close(self) -> TrackingOptions {
        show_options(&self.client, None);
        self.options
    }

    pub(super) fn hold(&mut self, keys: &BatchKeys) {
        // Which versions are its own is known only afterwards, and replicas may report them in any order.
        if self.options.skips_own_writes || self.options.mode != TrackingMode::Broadcast {
            self.held.extend(keys.writes.iter().chain(&keys.declared).map(|key| (key.clone(), HeldKey::default())));
        }
        keys.reads.iter().for_each(|(key, _)| self.hold_read(key));
        // Its own connection gets no message before the reply anyway, but another would wait for a long script.
        self.holds_all = keys.tracks_scripts && self.options.redirect.is_none();
    }

    pub(super) fn hold_read(&mut self, key: &[u8]) {
        self.held.entry(key.into()).or_default().is_read = true;
    }

    /// Sends the held messages: those for `first` in that order, and then the others in the order of their reports.
    pub(super) fn release(&mut self, first: &[Box<[u8]>], own: &[Dot], limits: PushLimits<'_>) {
        if self.options.skips_own_writes {
            self.own_dots.extend(own.iter().map(|dot| (dot.time.0, dot.actor.bits())));
        }
        self.holds_all = false;
        let mut held = std::mem::take(&mut self.held);
        held.retain(|_, key| !key.dots.iter().all(|dot| self.is_own(*dot)));
        let first: Vec<_> = first.iter().filter_map(|key| held.remove_entry(key)).collect();
        let mut others = Vec::from_iter(held);
        others.sort_by_key(|(_, key)| key.first_report);
        let changed = first.iter().chain(&others).map(|(key, _)| &**key);
        match self.options.mode {
            TrackingMode::Broadcast => self.send_by_prefix(changed.collect(), limits),
            _ => changed.for_each(|key| self.send(Some(&[key]), limits)),
        }
        while self.own_dots.len() > MAX_OWN_DOTS {
            self.own_dots.pop_first();
        }
    }

    fn is_own(&self, dot: Option<Dot>) -> bool {
        dot.is_some_and(|dot| self.own_dots.contains(&(dot.time.0, dot.actor.bits())))
    }

    /// Invalidates keys that have one of its prefixes, given their new versions.
    pub(super) fn broadcast(&mut self, changes: &[(&[u8], Option<Dot>)], limits: PushLimits<'_>) {
        let mut keys = Vec::new();
        for &(key, dot) in changes {
            if self.held.contains_key(key) {
                self.invalidate(key, dot, limits);
            } else if !self.is_own(dot) {
                keys.push(key);
            }
        }
        self.send_by_prefix(keys, limits);
    }

    fn send_by_prefix(&self, mut keys: Vec<&[u8]>, limits: PushLimits<'_>) {
        // A broadcast would reveal the names of keys that the user may not read.
        keys.retain(|key| {
            self.client.with_restricted_user(|user| user.all_selectors().any(|selector| selector.allows_key(key, READ)))
                != Some(false)
        });
        keys.sort_unstable();
        keys.dedup();
        for keys in keys.chunk_by(|one, next| self.prefix_of(one) == self.prefix_of(next)) {
            self.send(Some(keys), limits);
        }
    }

    /// Prefixes do not overlap, so a key's prefix is the last one before it.
    fn prefix_of(&self, key: &[u8]) -> Option<&[u8]> {
        self.options.prefixes.range::<[u8], _>((Bound::Unbounded, Bound::Included(key))).next_back().map(|it| &**it)
    }

    /// Returns whether the client is sure to be told, so that the key need no longer be tracked.
    pub(super) fn invalidate(&mut self, key: &[u8], dot: Option<Dot>, limits: PushLimits<'_>) -> bool {
        let is_own = self.is_own(dot);
        if self.holds_all {
            self.held.entry(key.into()).or_default();
        }
        match self.held.get_mut(key) {
            Some(held) if held.dots.len() >= MAX_HELD_DOTS => held.dots[0] = None,
            Some(held) => {
                if held.dots.is_empty() {
                    self.reports += 1;
                    held.first_report = self.reports;
                }
                held.dots.push(dot);
                return !self.options.skips_own_writes || dot.is_none();
            }
            None if is_own => return false,
            None => self.send(Some(&[key]), limits),
        }
        true
    }

    /// Invalidates those of the batch's reads that were not held until its end, because it has blocked.
    pub(super) fn invalidate_unheld(&self, keys: &BatchKeys, limits: PushLimits<'_>) {
        for (key, _) in &keys.reads {
            if !self.held.contains_key(key) {
                self.send(Some(&[&**key]), limits);
            }
        }
    }

    pub(super) fn invalidate_all(&mut self, limits: PushLimits<'_>) {
        self.send(None, limits);
        // The message may overtake the replies of the running batch.
        self.held.values_mut().filter(|key| key.is_read).for_each(|key| key.dots.push(None));
    }

    /// Invalidates `keys`, or all keys.
    fn send(&self, keys: Option<&[&[u8]]>, limits: PushLimits<'_>) {
        if let Some(ClientId(id)) = self.options.redirect.filter(|_| self.target.is_closing()) {
            self.client.has_broken_redirect.store(true, Ordering::Relaxed);
            return push(&self.client, limits, |reply| {
                if reply.protocol() == Protocol::Resp3 {
                    reply.push(2);
                    reply.bulk(b"tracking-redir-broken");
                    reply.integer(id as i64);
                }
            });
        }
        push(&self.target, limits, |reply| {
            match reply.protocol() {
                Protocol::Resp3 => {
                    reply.push(2);
                    reply.bulk(b"invalidate");
                }
                Protocol::Resp2 if self.options.redirect.is_some() && self.target.is_subscribed() => {
                    reply.push(3);
                    reply.bulk(b"message");
                    reply.bulk(CHANNEL);
                }
                // The message would be taken for a reply.
                Protocol::Resp2 => return,
            }
            match keys {
                Some(keys) => {
                    reply.array(keys.len());
                    keys.iter().for_each(|key| reply.bulk(key));
                }
                None => reply.null(),
            }
        });
    }
}

/// Copies a connection's options to the state that `CLIENT LIST` shows.
fn show_options(client: &Client, options: Option<&TrackingOptions>) {
    let redirect = options.map_or(-1, |options| options.redirect.map_or(0, |ClientId(id)| id as i64));
    client.redirect.store(redirect, Ordering::Relaxed);
    client.tracks_prefixes.store(options.is_some_and(|it| it.mode == TrackingMode::Broadcast), Ordering::Relaxed);
    client.has_broken_redirect.store(false, Ordering::Relaxed);
}

/// Queues the message that `write` encodes, if any, and closes a connection that does not read its messages.
fn push(client: &Client, (limit, now_ms): PushLimits<'_>, write: impl FnOnce(&mut Reply<'_>)) {
    let protocol = if client.protocol.load(Ordering::Relaxed) == 3 { Protocol::Resp3 } else { Protocol::Resp2 };
    let mut message = Vec::new();
    write(&mut Reply::new(&mut message, protocol));
    if !message.is_empty() && limit.is_exceeded(client, (client.push_message(&message), now_ms)) {
        client.kill_at_output_limit();
    }
}
