//! Serves a client that is blocked on several keys from the one that was written first, in a cluster.
//!
//! Wake-ups come from the keys' leaders, in any order. A woken client therefore reads when its keys were written. That read waits
//! for locks, so it sees all of a transaction that has caused the wake-up. It is skipped if this node's replicas show that
//! nothing has happened to the other keys.
//!
//! Invariant: a client takes an element only from the key that has woken it, because others may be ahead of it at an earlier key.

use annulus_base::types::{Args, ValueKind};
use annulus_kv::replica::WaitTicket;
use annulus_kv::services::are_untouched;
use annulus_kv::wire::CommandVerdict;
use annulus_model::causality::Time;

use crate::command::{BlockingSpec, CommandFlags, GroupReader, ResolvedCommand};
use crate::server::buffer_pool::BufferSet;
use crate::server::connection::Connection;

/// What a blocked client needs to choose among its keys.
pub(super) struct KeyOrder<'a> {
    /// Empty if there is nothing to choose, or if the signals already come in order.
    keys: Vec<&'a [u8]>,
    kind: ValueKind,
    group: Option<GroupReader<'a>>,
    pops: bool,
    /// When it has blocked. A stream with an earlier write has nothing for it.
    since: Time,
    /// The index of the earlier key for which it has last left a wake-up unused.
    awaited: Option<usize>,
}

impl Connection {
    pub(super) fn key_order<'a>(&self, resolved: ResolvedCommand, args: Args<'a>, spec: &BlockingSpec) -> KeyOrder<'a> {
        let replica = self.reactor.services.coordinator.replica();
        let has_choice = spec.keys.len() > 1 && replica.waiting().uses_wakeups();
        KeyOrder {
            keys: if has_choice { spec.keys.iter().map(|key| args.get(*key)).collect() } else { Vec::new() },
            kind: spec.kind,
            group: spec.group.map(|group| GroupReader::of(args, group)),
            pops: !resolved.command.flags.has(CommandFlags::READONLY),
            since: replica.clock().hlc_now(),
            awaited: None,
        }
    }

    /// Returns the indexes of the keys to try, in order, after a signal for the key at index `woken`. With none, the client sleeps
    /// again, and that key's leader repeats its wake-up.
    pub(super) async fn keys_to_try(
        &mut self,
        work: &mut BufferSet,
        order: &mut KeyOrder<'_>,
        waiter: &WaitTicket<'_>,
        woken: usize,
    ) -> Vec<usize> {
        if order.keys.is_empty() || order.awaited.take() == Some(woken) {
            return vec![woken];
        }
        let mut others = order.keys.clone();
        others.swap_remove(woken);
        let coordinator = &self.reactor.services.coordinator;
        let database = self.session.database;
        if Box::pin(are_untouched(coordinator, database, &others, order.since)).await {
            return vec![woken];
        }
        let mut written = Box::pin(self.written_keys(work, order)).await;
        if !written.iter().any(|(_, index)| *index == woken) {
            return vec![woken];
        }
        if !order.pops {
            written.sort_unstable();
            return written.into_iter().map(|(_, index)| index).collect();
        }
        let mut filled = Vec::new();
        for (time, index) in written {
            // A list or sorted set that exists has an element.
            if index == woken
                || order.group.is_none()
                || self.peek(work, &[order.keys[index]], order.kind, order.group).await == CommandVerdict::Done
            {
                filled.push((time, index));
            }
        }
        order.awaited = waiter.first_filled(filled).filter(|first| *first != woken);
        if order.awaited.is_some() { Vec::new() } else { vec![woken] }
    }

    /// The time and the index of each key that has the awaited type, and was written since the client has blocked. A key that
    /// cannot be read is left out.
    async fn written_keys(&self, work: &mut BufferSet, order: &KeyOrder<'_>) -> Vec<(Time, usize)> {
        self.stat_keys(work, &order.keys).await;
        let written = |index: usize| {
            let found = work.batch.found(index)?;
            (found.kind == order.kind && found.written >= order.since).then_some((found.written, index))
        };
        (0..order.keys.len()).filter_map(written).collect()
    }
}
