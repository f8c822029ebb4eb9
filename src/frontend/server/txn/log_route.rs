//! The logs that the attempts of one transaction go to, as its client's node chooses them.

use annulus_base::types::{Database, PartitionId};
use annulus_kv::coordinator::{LogRole, SpreadTxn, Transactions};
use annulus_kv::replica::GLOBAL_LOG;
use annulus_kv::thresholds::Threshold;

use crate::server::pipeline::command::ParsedCommand;
use crate::server::txn::keys::uses_databases;

pub(super) struct LogRoute<'a> {
    txns: &'a Transactions,
    keys: &'a [(Database, &'a [u8])],
    /// The log that an attempt has turned out to need.
    needed: Option<PartitionId>,
    spread: Option<SpreadTxn<'a>>,
    /// Whether the current attempt is spread.
    is_spread: bool,
    role: LogRole,
}

impl<'a> LogRoute<'a> {
    pub(super) fn new(
        txns: &'a Transactions,
        commands: &[ParsedCommand<'_>],
        keys: &'a [(Database, &'a [u8])],
    ) -> LogRoute<'a> {
        let mut route = LogRoute { txns, keys, needed: None, spread: None, is_spread: false, role: LogRole::Only };
        if commands.iter().any(uses_databases) {
            route.needed = Some(GLOBAL_LOG);
            return route;
        }
        route.spread = txns.begin_spread(keys);
        route.role = LogRole::Ordinary;
        let bytes: usize = commands.iter().flat_map(|command| command.args.iter()).map(<[u8]>::len).sum();
        let is_large = bytes > Threshold::ShortTxnBytes.get() || keys.len() > Threshold::ShortTxnKeys.get();
        if let Some(log) = is_large.then(|| txns.log_for(keys)).flatten() {
            route.move_to_long_log(log);
        }
        route
    }

    /// The log for the next attempt, or `None` if the transaction has no keys yet.
    pub(super) fn next_log(&mut self) -> Option<PartitionId> {
        let spread_log = if self.needed.is_none() { self.spread.as_ref().and_then(SpreadTxn::next_log) } else { None };
        self.is_spread = spread_log.is_some();
        self.needed.or(spread_log).or_else(|| self.txns.log_for(self.keys))
    }

    pub(super) fn role(&self) -> LogRole {
        self.role
    }

    pub(super) fn is_chosen_by_keys(&self) -> bool {
        self.needed.is_none() && !self.is_spread
    }

    /// Called if an executor has failed. That of the global log is probably unaffected.
    pub(super) fn stop_spreading(&mut self) {
        self.spread = None;
    }

    /// Follows an attempt that has met another log's lock, or needs more keys than its log may lock.
    pub(super) fn move_to(&mut self, log: PartitionId) {
        if self.is_spread {
            return self.spread.iter_mut().for_each(SpreadTxn::record_conflict);
        }
        if self.role == LogRole::Long {
            // It would otherwise move back and forth for ever.
            let has_been_there = self.needed == self.txns.long_log_for(log);
            self.role = if has_been_there { LogRole::Only } else { LogRole::Ordinary };
        } else {
            self.txns.prefer_global_log(self.keys);
        }
        self.needed = Some(log);
    }

    /// Follows an attempt that is too long for `log`.
    pub(super) fn move_to_long_log(&mut self, log: PartitionId) {
        let long_log = self.txns.long_log_for(log);
        self.needed = long_log.or(self.needed);
        self.role = if long_log.is_some() { LogRole::Long } else { LogRole::Only };
    }
}
