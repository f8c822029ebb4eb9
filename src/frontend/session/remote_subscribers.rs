//! The numbers of subscribers on other nodes, as one transaction has asked for them. PUBLISH cannot wait for those nodes while
//! the transaction runs.

use std::collections::{BTreeMap, BTreeSet};

use annulus_base::types::glob_match;

use crate::session::pubsub::{SUBSCRIPTION_KINDS, SubscriptionKind};

/// Channels, each with its kind.
pub(crate) type ChannelSet = BTreeSet<(SubscriptionKind, Vec<u8>)>;

/// Either the receivers of some channels, including those by pattern, or all subscriptions.
#[derive(Clone, Default)]
pub struct RemoteSubscribers {
    counts: [BTreeMap<Vec<u8>, usize>; SUBSCRIPTION_KINDS],
    has_all: bool,
}

impl RemoteSubscribers {
    /// Creates an empty table that is going to get all subscriptions.
    pub(crate) fn for_all() -> RemoteSubscribers {
        RemoteSubscribers { has_all: true, ..RemoteSubscribers::default() }
    }

    pub(crate) fn add(&mut self, kind: SubscriptionKind, name: &[u8], count: usize) {
        *self.counts[kind as usize].entry(name.to_vec()).or_default() += count;
    }

    /// The number of receivers of a message, or `None` if the other nodes have not been asked about its channel.
    pub(crate) fn receivers(&self, kind: SubscriptionKind, name: &[u8]) -> Option<usize> {
        let by_name = self.counts[kind as usize].get(name).copied().or(self.has_all.then_some(0))?;
        let patterns = self.counts[SubscriptionKind::Pattern as usize].iter();
        let matching = patterns.filter(|(pattern, _)| kind == SubscriptionKind::Channel && glob_match(pattern, name));
        Some(by_name + matching.map(|(_, count)| count).sum::<usize>())
    }
}
