//! Counts the receivers of a transaction's messages on all nodes. The channels of queued commands are looked up while the keys
//! are being locked. An attempt whose script uses the count of another channel is repeated, as for a key that was not declared.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use crate::command::{CommandRole, Services, fetch_subscribers, subscription_kind, take_messages};
use crate::server::pipeline::command::{ExecContext, ParsedCommand};
use crate::server::txn::runner::{Abort, TxnOutcome};
use crate::session::ChannelSet;

/// After this many lookups, all subscriptions are fetched: the script may name another channel in every attempt.
const MAX_LOOKUPS: usize = 3;

pub(super) fn is_publish(command: &ParsedCommand<'_>) -> bool {
    command.resolved.command.role == CommandRole::Publish
}

/// The channels that a transaction has to ask the other nodes about.
#[derive(Default)]
pub(super) struct ChannelLookup {
    unknown: ChannelSet,
    lookups: usize,
}

impl ChannelLookup {
    pub(super) fn new(exec: &ExecContext<'_>, commands: &[ParsedCommand<'_>]) -> ChannelLookup {
        if exec.services.coordinator.is_standalone() {
            return ChannelLookup::default();
        }
        let messages = commands.iter().filter(|command| is_publish(command)).map(|command| command.args);
        let unknown = messages.map(|args| (subscription_kind(args.get(0)), args.get(1).to_vec())).collect();
        ChannelLookup { unknown, lookups: 0 }
    }

    /// Notes the channels of an attempt that is about to be rolled back.
    pub(super) fn add_attempt(&mut self, exec: &mut ExecContext<'_>) {
        self.unknown = std::mem::take(&mut exec.session.guessed_channels);
    }

    /// Whether to ask during the first round of locking. The whole batch would wait for a slow or distant member.
    pub(super) fn overlaps_locking(&self, services: &Services) -> bool {
        !self.unknown.is_empty() && !services.was_channel_lookup_slow.load(Ordering::Relaxed)
    }

    /// Asks the other nodes, if there is anything to ask.
    pub(super) async fn run(&mut self, exec: &mut ExecContext<'_>) {
        let Some(cluster) = exec.services.coordinator.cluster() else { return };
        if self.unknown.is_empty() {
            return;
        }
        self.lookups += 1;
        let known = Arc::make_mut(exec.session.remote_subscribers.get_or_insert_default());
        let channels = (self.lookups <= MAX_LOOKUPS).then_some(&self.unknown);
        let was_slow = Box::pin(fetch_subscribers(cluster, known, channels)).await;
        exec.services.was_channel_lookup_slow.store(was_slow, Ordering::Relaxed);
    }
}

impl ExecContext<'_> {
    /// In a cluster, aborts an attempt that has had to guess a number of receivers.
    pub(super) fn check_receivers(&self, outcome: TxnOutcome) -> Result<TxnOutcome, Abort> {
        if self.session.guessed_channels.is_empty() { Ok(outcome) } else { Err(Abort::Restart) }
    }

    /// In a cluster, delivers the messages of a transaction that has used no key, and so has no commit.
    pub(super) async fn publish_now(&mut self, services: &Arc<Services>) {
        services.coordinator.publish(Vec::from_iter(take_messages(services, self.batch))).await;
    }
}
