//! Receipts: an opt-in trace of a connection's last command on keys. A receipt shows the coordinator, the replicas
//! asked, their answers and latencies, the version read or written, and any read repair.
//!
//! The coordinator fills in a receipt while it executes the command and continues after the reply, until every replica
//! has the write or a hint is stored for it. A later query therefore shows more.
//!
//! Invariant: a receipt covers at most [`MAX_KEYS`] keys, and [`MAX_KEY_BYTES`] bytes of each.
//!
//! Node names are not stored; the code that displays a receipt resolves them.

use std::sync::Arc;

use annulus_base::types::{Database, NodeNumber};
use annulus_model::causality::{Dot, RecordView};
use annulus_model::quorum::ConsistencyLevel;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

const MAX_KEYS: usize = 16;
/// Longer keys are truncated.
const MAX_KEY_BYTES: usize = 256;

type KeyRef<'a> = (Database, &'a [u8]);

/// The trace of one command.
pub struct Receipt(Mutex<ReceiptState>);

struct ReceiptState {
    /// The command's name; in a transaction, that of the current command.
    command: String,
    /// When the command began.
    begun: Instant,
    /// The node that records the receipt.
    me: NodeNumber,
    keys: Vec<KeyEntry>,
}

struct KeyEntry {
    report: KeyReceipt,
    begun: Instant,
    /// Whether the client is still waiting.
    is_open: bool,
}

/// The trace of one key of a command.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyReceipt {
    /// The command's name, in upper case.
    pub command: String,
    /// The key's database.
    pub database: Database,
    /// The key, possibly truncated.
    pub key: Vec<u8>,
    /// The consistency level of the read or write.
    pub level: String,
    /// The node that coordinated the operation.
    pub coordinator: NodeNumber,
    /// How long the client waited, in microseconds.
    pub waited_us: u64,
    /// The writer and hybrid timestamp of the value or delete that was read or written; `None` if the key never
    /// existed.
    pub version: Option<(NodeNumber, u64)>,
    /// The replicas that were asked.
    pub replicas: Vec<ReplicaReceipt>,
}

/// The trace of one replica of a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplicaReceipt {
    /// The replica's node.
    pub node: NodeNumber,
    /// The replica's answer.
    pub answer: ReplicaAnswer,
    /// Microseconds from the start of the key's operation to the answer.
    pub after_us: u64,
    /// The state of its read repair, if it needed one.
    pub repair: Option<ReadRepairStatus>,
}

/// What a replica has answered.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ReplicaAnswer {
    /// No answer yet.
    Pending,
    /// It returned its causal context, which is all that was requested.
    Context,
    /// It returned the value that the client got.
    Value,
    /// It has no value, and the others agree.
    Nothing,
    /// It returned an older version than the client got.
    Stale,
    /// It acknowledged the write.
    Stored,
    /// It refused the request, or its connection broke.
    Error,
    /// It did not answer while the coordinator waited.
    Late,
    /// It did not acknowledge the write, and a hint is stored for it.
    Hint,
    /// It was unreachable.
    Unreachable,
    /// It was not contacted: another replica in its data centre relays the write to it.
    Relayed,
}

/// The state of a read repair.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ReadRepairStatus {
    /// The record was sent, and the coordinator did not wait for the answer.
    Sent,
    /// The replica has stored the record.
    Done,
}

impl ReplicaAnswer {
    /// The user-visible label.
    #[must_use]
    pub fn label(self) -> &'static str {
        match self {
            ReplicaAnswer::Pending => "pending",
            ReplicaAnswer::Context => "context",
            ReplicaAnswer::Value => "value",
            ReplicaAnswer::Nothing => "nothing",
            ReplicaAnswer::Stale => "stale",
            ReplicaAnswer::Stored => "stored",
            ReplicaAnswer::Error => "error",
            ReplicaAnswer::Late => "late",
            ReplicaAnswer::Hint => "hint",
            ReplicaAnswer::Unreachable => "unreachable",
            ReplicaAnswer::Relayed => "relayed",
        }
    }

    /// Whether the replica has answered.
    #[must_use]
    pub fn has_responded(self) -> bool {
        use ReplicaAnswer::{Hint, Late, Pending, Relayed, Unreachable};
        !matches!(self, Pending | Late | Hint | Unreachable | Relayed)
    }
}

impl ReadRepairStatus {
    /// The user-visible label.
    #[must_use]
    pub fn label(self) -> &'static str {
        match self {
            ReadRepairStatus::Sent => "sent",
            ReadRepairStatus::Done => "done",
        }
    }
}

impl Receipt {
    /// Starts a receipt on node `me` for the command `name`.
    #[must_use]
    pub fn new(name: &[u8], me: NodeNumber) -> Arc<Receipt> {
        let command = command_name(name);
        let begun = Instant::now();
        Arc::new(Receipt(Mutex::new(ReceiptState { command, begun, me, keys: Vec::new() })))
    }

    /// Moves on to the next command of a transaction.
    pub fn begin_command(&self, name: &[u8]) {
        let mut state = self.0.lock();
        state.end();
        (state.command, state.begun) = (command_name(name), Instant::now());
    }

    /// Records that the command is forwarded to `node`, which may return more detail.
    pub fn record_forward(&self, node: NodeNumber, database: Database, key: &[u8], level: ConsistencyLevel) {
        if let Some(index) = self.begin_key(database, key, level) {
            self.set_coordinator(index, node);
        }
    }

    /// Puts the keys of a finished transaction in the order of its commands, and names the last command on each.
    pub fn attribute_keys(&self, commands: &[(&[u8], KeyRef<'_>)]) {
        let is_on = |entry: &KeyEntry, (database, key): KeyRef<'_>| {
            entry.report.database == database && entry.report.key == key[..key.len().min(MAX_KEY_BYTES)]
        };
        let entries = &mut self.0.lock().keys;
        entries.sort_by_cached_key(|entry| commands.iter().take_while(|(_, key)| !is_on(entry, *key)).count());
        for entry in entries {
            if let Some((name, _)) = commands.iter().rfind(|(_, key)| is_on(entry, *key)) {
                entry.report.command = command_name(name);
            }
        }
    }

    /// Records that the client has its reply and that the data is durable locally.
    pub fn end(&self) {
        self.0.lock().end();
    }

    /// Returns what has been recorded so far.
    #[must_use]
    pub fn keys(&self) -> Vec<KeyReceipt> {
        self.0.lock().keys.iter().map(|entry| entry.report.clone()).collect()
    }

    /// Encodes [`Receipt::keys`] for another node.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        postcard::to_vec(&self.keys()).expect("encoding into memory cannot fail")
    }

    /// Merges the receipt of the node that executed the command. Ignores one that cannot be decoded.
    pub(super) fn merge_remote(&self, encoded: &[u8]) {
        let Ok((keys, _)) = postcard::take_from_bytes::<Vec<KeyReceipt>>(encoded) else { return };
        let mut state = self.0.lock();
        for report in keys.into_iter().take(MAX_KEYS) {
            let Some(index) = state.entry(report.database, &report.key) else { return };
            let command = state.command.clone();
            state.keys[index].report = KeyReceipt { command, ..report };
        }
    }
}

/// Recording methods for the coordinator. Keys are identified by their index in the receipt.
impl Receipt {
    /// Starts or restarts the entry of a key and returns its index, or `None` if the receipt is full.
    pub(super) fn begin_key(&self, database: Database, key: &[u8], level: ConsistencyLevel) -> Option<usize> {
        let mut state = self.0.lock();
        let index = state.entry(database, key)?;
        let command = state.command.clone();
        let coordinator = state.me;
        let entry = &mut state.keys[index];
        (entry.begun, entry.is_open) = (Instant::now(), true);
        let key = std::mem::take(&mut entry.report.key);
        entry.report = KeyReceipt { command, level: level.to_string(), coordinator, ..KeyReceipt::new(database, key) };
        Some(index)
    }

    /// The index of a key's entry.
    pub(super) fn index_of(&self, database: Database, key: &[u8]) -> Option<usize> {
        self.0.lock().entry(database, key)
    }

    /// Records that the command was forwarded to `node`.
    pub(super) fn set_coordinator(&self, index: usize, node: NodeNumber) {
        self.with_entry(index, |entry| entry.report.coordinator = node);
    }

    /// Records that a replica was asked or has answered.
    pub(super) fn record_answer(&self, index: usize, node: NodeNumber, answer: ReplicaAnswer) {
        self.with_entry(index, |entry| entry.replica_mut(node).answer = answer);
    }

    /// Records that this node has read its own replica.
    pub(super) fn record_local_answer(&self, index: usize) {
        let me = self.0.lock().me;
        self.record_answer(index, me, ReplicaAnswer::Context);
    }

    /// Records that a read repair was sent to a replica, or acknowledged.
    pub(super) fn record_repair(&self, index: usize, node: NodeNumber, repair: ReadRepairStatus) {
        self.with_entry(index, |entry| {
            // The time of the answer is more informative than that of the repair.
            let after_us = entry.report.replicas.iter().find(|line| line.node == node).map(|line| line.after_us);
            let line = entry.replica_mut(node);
            line.repair = Some(repair);
            line.after_us = after_us.unwrap_or(line.after_us);
        });
    }

    /// Records the end of a read round with `version` as its result. Replicas that answered are marked `agreed`, or
    /// stale if they needed a repair; the others are marked late.
    pub(super) fn finish_read(&self, index: usize, version: Option<Dot>, agreed: ReplicaAnswer) {
        self.with_entry(index, |entry| {
            entry.report.version = version_id(version);
            for line in &mut entry.report.replicas {
                line.answer = match line.answer {
                    ReplicaAnswer::Pending => ReplicaAnswer::Late,
                    ReplicaAnswer::Context if line.repair.is_some() => ReplicaAnswer::Stale,
                    ReplicaAnswer::Context => agreed,
                    other => other,
                };
            }
        });
    }

    /// Records that `record` was written locally and is sent to the other `members`. Discards the answers of earlier
    /// rounds.
    pub(super) fn record_write(&self, index: usize, record: &RecordView<'_>, members: &[NodeNumber]) {
        let me = self.0.lock().me;
        self.with_entry(index, |entry| {
            entry.report.version = version_id(newest_dot(record));
            // A script may have moved on to its next command, but its client is still waiting.
            entry.is_open = true;
            entry.report.replicas.clear();
            entry.replica_mut(me).answer = ReplicaAnswer::Stored;
            members
                .iter()
                .filter(|node| **node != me)
                .for_each(|node| entry.replica_mut(*node).answer = ReplicaAnswer::Pending);
        });
    }

    fn with_entry(&self, index: usize, change: impl FnOnce(&mut KeyEntry)) {
        if let Some(entry) = self.0.lock().keys.get_mut(index) {
            change(entry);
        }
    }
}

impl ReceiptState {
    /// Returns the index of a key's entry, creating it if there is room.
    fn entry(&mut self, database: Database, key: &[u8]) -> Option<usize> {
        let key = &key[..key.len().min(MAX_KEY_BYTES)];
        let is_it = |entry: &KeyEntry| entry.report.database == database && entry.report.key == key;
        if let Some(index) = self.keys.iter().position(is_it) {
            return Some(index);
        }
        if self.keys.len() == MAX_KEYS {
            return None;
        }
        let report = KeyReceipt::new(database, key.to_vec());
        self.keys.push(KeyEntry { report, begun: self.begun, is_open: true });
        Some(self.keys.len() - 1)
    }

    fn end(&mut self) {
        let me = self.me;
        for entry in self.keys.iter_mut().filter(|entry| entry.is_open) {
            let waited_us = entry.elapsed_us();
            (entry.report.waited_us, entry.is_open) = (waited_us, false);
            // Only now is the local write known to be durable.
            let is_own = |line: &&mut ReplicaReceipt| line.node == me && line.answer == ReplicaAnswer::Stored;
            if entry.report.coordinator == me
                && let Some(line) = entry.report.replicas.iter_mut().find(is_own)
            {
                line.after_us = waited_us;
            }
        }
    }
}

impl KeyEntry {
    fn elapsed_us(&self) -> u64 {
        self.begun.elapsed().as_micros() as u64
    }

    /// Returns the entry of `node`, created if necessary, with its time set to now.
    fn replica_mut(&mut self, node: NodeNumber) -> &mut ReplicaReceipt {
        let after_us = self.elapsed_us();
        let replicas = &mut self.report.replicas;
        let index = replicas.iter().position(|line| line.node == node).unwrap_or_else(|| {
            replicas.push(ReplicaReceipt { node, answer: ReplicaAnswer::Pending, after_us, repair: None });
            replicas.len() - 1
        });
        let line = &mut replicas[index];
        line.after_us = after_us;
        line
    }
}

impl KeyReceipt {
    fn new(database: Database, key: Vec<u8>) -> KeyReceipt {
        let command = String::new();
        let level = String::new();
        let coordinator = NodeNumber::default();
        let replicas = Vec::new();
        KeyReceipt { command, database, key, level, coordinator, waited_us: 0, version: None, replicas }
    }
}

/// The name of a command in upper case.
fn command_name(name: &[u8]) -> String {
    String::from_utf8_lossy(name).to_ascii_uppercase()
}

/// The dot of a record's greatest version or, if it has none, of the newest write in its context.
pub(super) fn newest_dot(record: &RecordView<'_>) -> Option<Dot> {
    let shown = record.greatest().map(|version| version.dot);
    shown.or_else(|| record.entries().max_by_key(|dot| dot.recency()))
}

fn version_id(version: Option<Dot>) -> Option<(NodeNumber, u64)> {
    version.map(|dot| (dot.actor.node(), dot.time.0))
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use annulus_base::types::{Database, NodeNumber};
    use annulus_model::causality::RecordView;
    use annulus_model::quorum::ConsistencyLevel;

    use super::{MAX_KEY_BYTES, MAX_KEYS, Receipt};

    #[tokio::test(start_paused = true)]
    async fn durations_match_the_client_wait() {
        let receipt = Receipt::new(b"eval", NodeNumber(1));
        let pass = async || tokio::time::sleep(Duration::from_millis(5)).await;
        let place = receipt.begin_key(Database(0), b"k", ConsistencyLevel::Quorum).expect("room");
        pass().await;
        receipt.begin_command(b"incr");
        receipt.record_write(place, &RecordView::default(), &[NodeNumber(2), NodeNumber(1)]);
        pass().await;
        receipt.end();
        pass().await;
        receipt.end();
        let report = receipt.keys().remove(0);
        assert_eq!((report.command.as_str(), report.waited_us, report.replicas[0].after_us), ("EVAL", 10_000, 10_000));
    }

    #[tokio::test(start_paused = true)]
    async fn receipt_is_bounded_and_round_trips() {
        let receipt = Receipt::new(b"mget", NodeNumber(1));
        let other = Receipt::new(b"MGET", NodeNumber(2));
        for index in 0..=u8::try_from(MAX_KEYS).expect("few") {
            let place = receipt.begin_key(Database(0), &[index; 2 * MAX_KEY_BYTES], ConsistencyLevel::One);
            assert_eq!(place, Some(usize::from(index)).filter(|place| *place < MAX_KEYS));
        }
        assert!(receipt.keys().iter().all(|report| report.key.len() == MAX_KEY_BYTES));
        other.merge_remote(b"no receipt");
        assert!(other.keys().is_empty());
        other.merge_remote(&receipt.encode());
        assert_eq!(other.keys(), receipt.keys());
        tokio::time::sleep(Duration::from_millis(5)).await;
        other.merge_remote(&receipt.encode());
        other.end();
        assert_eq!(other.keys()[0].waited_us, 5_000, "measured by the responder's clock");
    }
}
