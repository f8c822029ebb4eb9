//! The test harness: one incarnation of a replica on a simulated machine, with blocking helpers for its operations.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use annulus_base::types::{Database, Epoch, Lsn, PartitionLayout, SLOTS, Span};
use annulus_env::sim::SimMachine;
use annulus_env::worker::{WorkState, Worker};
use annulus_model::causality::{Context, Hlc, RecordView, Time};
use annulus_model::membership::{ClockReading, PeerClocks};
use annulus_storage::{Access, Durability, Engine, Fetched, Options, ScanLimit, ScanRange};
use parking_lot::Mutex;

use crate::ledger::Ledger;
use crate::replica::key::is_chunk_key;
use crate::replica::{
    Action, Answer, Applied, Change, Effect, ExclusiveTxn, ExpiryTimer, Failure, KeySet, LeaderContext, LockResult,
    LockedKeys, Moment, Operand, Operation, Outcome, Params, PurgeFloors, Purger, Reaper, Replica, ReplicaOptions,
    ReplicaParts, Replication, Scratch, Workspace, decode_key,
};

/// Maximum size of a key plus its value.
pub(super) const PAIR_BYTES: usize = 1 << 10;

/// A running replica.
pub(super) struct TestReplica {
    pub(super) machine: SimMachine,
    pub(super) replica: Arc<Replica>,
    pub(super) ledger: Ledger,
    pub(super) timer: Mutex<ExpiryTimer>,
    pub(super) reaper: Reaper,
    pub(super) purger: Purger,
}

/// A summary of a record as stored in the engine.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct RawRecord {
    pub(super) key: String,
    pub(super) entries: usize,
    pub(super) versions: usize,
}

/// Sizes so small that a few hundred writes exercise every part of the engine.
fn options(dir: &Path) -> Options {
    Options {
        layout: layout(),
        memtable_bytes: 16 << 10,
        segment_bytes: 32 << 10,
        log_buffer_bytes: 8 << 10,
        block_bytes: 512,
        cache_bytes: 16 << 10,
        table_bytes: 16 << 10,
        level0_runs: 1,
        level1_runs: 1,
        fanout: 2,
        stop_runs: 12,
        ..Options::new(dir.to_owned(), Durability::EverySec)
    }
}

fn layout() -> PartitionLayout {
    PartitionLayout::new(256).expect("a power of two")
}

impl TestReplica {
    /// Starts a replica on an empty machine.
    pub(super) fn fresh(seed: u64) -> TestReplica {
        TestReplica::start(SimMachine::new(seed)).expect("a sound machine")
    }

    /// Starts a replica on a machine that may already have data.
    pub(super) fn start(machine: SimMachine) -> Result<TestReplica, Box<dyn std::error::Error>> {
        let env = machine.env();
        let dir = Path::new("data");
        let ledger = if Ledger::exists(&*env.disk, dir)? {
            Ledger::open(env.disk.clone(), dir)?
        } else {
            Ledger::found(env.disk.clone(), &*env.random, dir, layout())?
        };
        let actor = ledger.raise(env.clock.wall_ms())?;
        let floors = PurgeFloors::new(&ledger.facts());
        let filter = Arc::<PurgeFloors>::clone(&floors);
        let engine = Arc::new(Engine::open(&env, options(dir), filter)?);
        let hlc = Arc::new(Hlc::new(Time::from_ms(env.clock.wall_ms())));
        let parts = ReplicaParts { engine, ledger: ledger.clone(), floors, hlc, clock: env.clock, random: env.random };
        let options = ReplicaOptions { actor, layout: layout(), max_pair_bytes: PAIR_BYTES };
        let replica = Arc::new(Replica::open(parts, options));
        let reaper = Reaper::new(Arc::clone(&replica));
        let purger = Purger::new(Arc::clone(&replica), Duration::from_secs(60));
        let timer = Mutex::new(ExpiryTimer::new(Arc::clone(&replica)));
        Ok(TestReplica { machine, replica, ledger, timer, reaper, purger })
    }

    /// Fsyncs all writes, then kills and restarts the replica.
    pub(super) fn restart(self) -> TestReplica {
        self.sync();
        let next = self.machine.kill();
        drop(self);
        TestReplica::start(next).expect("a sound machine")
    }

    pub(super) fn sync(&self) {
        self.replica.engine().sync_to(self.replica.visible_lsn()).expect("a sound disk");
    }

    pub(super) fn advance(&self, milliseconds: u64) {
        self.machine.clock.advance(Duration::from_millis(milliseconds));
    }

    /// Sets the wall clock.
    pub(super) fn set_clock(&self, wall_ms: u64) {
        self.machine.clock.set_wall_ms(wall_ms);
    }

    /// Switches to cluster mode, with peers whose clocks agree with this one.
    pub(super) fn join_cluster(&self) {
        self.replica.join_cluster();
        let time = self.replica.clock().time_source();
        let at = time.uptime();
        let own = ClockReading { wall_ms: time.system_time_ms(), time_ms: None };
        time.apply_median(&PeerClocks::default().estimate((at, own), Duration::ZERO), at);
    }

    pub(super) fn now_ms(&self) -> u64 {
        self.replica.clock().now().wall_ms
    }

    /// Applies a replicated action to database 0 that supersedes the majority's context `seen`, and returns the record
    /// to replicate.
    pub(super) fn replicate(&self, key: &str, action: Action, operand: &[u8], seen: &Context) -> Vec<u8> {
        self.replicate_since(self.replica.clock().now(), key, action, operand, seen)
    }

    /// Like `replicate`, for an action that started at `begun`.
    pub(super) fn replicate_since(
        &self,
        begun: Moment,
        key: &str,
        action: Action,
        operand: &[u8],
        seen: &Context,
    ) -> Vec<u8> {
        let (applied, record) = self.apply_replicated(begun, key, action, operand, seen, None);
        assert!(matches!(applied, Applied::Done { .. }), "{key}: {applied:?}");
        record
    }

    /// Runs a SET that was planned in the first topology.
    pub(super) fn try_replicate(&self, key: &str, value: &[u8]) -> Applied {
        let write = Action::Write { value: Operand::default(), expiry: None };
        self.apply_replicated(self.replica.clock().now(), key, write, value, &Context::new(), None).0
    }

    /// Runs a SET as a leader's computed write.
    pub(super) fn compute(&self, key: &str, value: &[u8], leader: LeaderContext<'_>) -> Applied {
        let write = Action::Write { value: Operand::default(), expiry: None };
        self.apply_replicated(self.replica.clock().now(), key, write, value, &Context::new(), Some(leader)).0
    }

    fn apply_replicated(
        &self,
        begun: Moment,
        key: &str,
        action: Action,
        operand: &[u8],
        seen: &Context,
        leader: Option<LeaderContext<'_>>,
    ) -> (Applied, Vec<u8>) {
        let (operation, input) = operation(0, key, action, operand);
        let mut arena = Vec::new();
        let mut scratch = Scratch::default();
        let mut record = Vec::new();
        let nothing = Context::new();
        let mut fetched = Vec::new();
        loop {
            let replication = Replication {
                context: seen,
                digest: None,
                acknowledged: &nothing,
                record: &mut record,
                expected: None,
                epoch: Epoch(1),
                is_quorum: true,
            };
            let work = Workspace {
                input: &input,
                arena: &mut arena,
                scratch: &mut scratch,
                fetched: &fetched,
                now: begun,
                replication: Some(replication),
                leader,
            };
            match self.replica.apply(&operation, work) {
                Applied::Busy => drop(self.machine.pool.run_until_idle()),
                Applied::Cold => {
                    let mut cold = scratch.take_missing();
                    cold.push(Replica::cell(Database(0), key.as_bytes()));
                    cold.sort_unstable();
                    cold.dedup();
                    fetched = self.replica.fetch_batch(&cold).expect("a sound disk");
                }
                applied => return (applied, record),
            }
        }
    }

    /// Applies an action, and returns its outcome and the arena.
    pub(super) fn apply(&self, database: u8, key: &str, action: Action, operand: &[u8]) -> (Outcome, Vec<u8>) {
        let (outcome, _, arena) = self.try_apply(database, key, action, operand).expect("carried out");
        (outcome, arena)
    }

    pub(super) fn try_apply(
        &self,
        database: u8,
        key: &str,
        action: Action,
        operand: &[u8],
    ) -> Result<(Outcome, Lsn, Vec<u8>), Failure> {
        self.run(None, &operation(database, key, action, operand))
    }

    /// Applies an action to a key of database 0 within an exclusive transaction.
    pub(super) fn apply_exclusive(&self, txn: &ExclusiveTxn, key: &str, action: Action) {
        self.run(Some(txn), &operation(0, key, action, b"v")).expect("carried out");
    }

    /// Applies an operation, fetching from disk as needed. Runs within the exclusive transaction, if one is given.
    fn run(
        &self,
        txn: Option<&ExclusiveTxn>,
        (operation, input): &(Operation, Vec<u8>),
    ) -> Result<(Outcome, Lsn, Vec<u8>), Failure> {
        let mut arena = Vec::new();
        let mut scratch = Scratch::default();
        let mut fetched: Vec<Fetched> = Vec::new();
        loop {
            let work = Workspace {
                input,
                arena: &mut arena,
                scratch: &mut scratch,
                fetched: &fetched,
                now: self.replica.clock().now(),
                replication: None,
                leader: None,
            };
            let applied = match txn {
                Some(txn) => self.replica.apply_exclusive(txn, operation, work),
                None => self.replica.apply(operation, work),
            };
            match applied {
                Applied::Done { outcome, position } => return Ok((outcome, position, arena)),
                Applied::Failed { failure, .. } => return Err(failure),
                Applied::Cold => {
                    let missing = scratch.take_missing();
                    let keys = if missing.is_empty() {
                        self.replica.cold_keys([*operation].iter(), input, &arena)
                    } else {
                        missing
                    };
                    fetched = self.replica.fetch_batch(&keys)?;
                }
                Applied::Busy => drop(self.machine.pool.step()),
            }
        }
    }

    pub(super) fn set(&self, database: u8, key: &str, value: &[u8]) {
        self.set_until(database, key, value, None);
    }

    pub(super) fn set_until(&self, database: u8, key: &str, value: &[u8], expiry: Option<u64>) {
        let action = Action::Write { value: Operand::default(), expiry };
        assert!(matches!(self.apply(database, key, action, value).0, Outcome::Written));
    }

    pub(super) fn get(&self, database: u8, key: &str) -> Option<(Vec<u8>, Option<u64>)> {
        match self.apply(database, key, Action::Read, b"") {
            (Outcome::Found(found), arena) => Some((found.value.of(&arena).to_vec(), found.expiry)),
            (Outcome::Absent, _) => None,
            (other, _) => panic!("{other:?}"),
        }
    }

    /// Deletes a key and returns whether it existed.
    pub(super) fn delete(&self, database: u8, key: &str) -> bool {
        match self.apply(database, key, Action::Delete, b"").0 {
            Outcome::Deleted(existed) => existed == crate::replica::Existed::Yes,
            other => panic!("{other:?}"),
        }
    }

    pub(super) fn change(&self, database: u8, key: &str, change: Change, operand: &[u8]) -> Answer {
        let action = Action::Change(change, Params::default());
        match self.apply(database, key, action, operand).0 {
            Outcome::Changed(answer) => answer,
            other => panic!("{other:?}"),
        }
    }

    pub(super) fn flush(&self, databases: &[u8]) -> Result<(), Failure> {
        let databases: Vec<Database> = databases.iter().copied().map(Database).collect();
        let txn = self.replica.lock_exclusive().expect("nobody else holds it");
        self.replica.flush_exclusive(&txn, &databases);
        self.replica.commit_exclusive(&txn).map(|_| ())
    }

    /// Atomically flushes database 0 and writes `keys`.
    pub(super) fn refill(&self, keys: &[(u8, &str)], value: &[u8]) -> Result<(), Failure> {
        let txn = self.replica.lock_exclusive().expect("nobody else holds it");
        self.replica.flush_exclusive(&txn, &[Database(0)]);
        for (database, key) in keys {
            let write = Action::Write { value: Operand::default(), expiry: None };
            self.run(Some(&txn), &operation(*database, key, write, value))?;
        }
        self.replica.commit_exclusive(&txn).map(|_| ())
    }

    pub(super) fn count(&self, database: u8) -> u64 {
        self.replica.count(Database(database))
    }

    /// Runs the expiry timer until it is idle.
    pub(super) fn run_timer(&self) {
        let mut timer = self.timer.lock();
        // Backpressure also makes the timer idle.
        let stalls = || self.replica.engine().stats().stalls;
        loop {
            let before = stalls();
            while !matches!(timer.work(), WorkState::Idle(_)) {}
            if stalls() == before || !self.machine.pool.step() {
                break;
            }
        }
    }

    pub(super) fn reaper_field(&self, name: &str) -> u64 {
        field(&self.reaper, name)
    }

    /// The number of index entries and records that both expiry workers have scanned.
    pub(super) fn scanned(&self) -> u64 {
        field(&*self.timer.lock(), "scanned") + self.reaper_field("scanned")
    }

    /// Runs both expiry workers.
    pub(super) fn reap(&mut self) {
        self.run_timer();
        self.run_reaper();
    }

    /// Runs the reaper until it has been idle twice, so that it has checked everything.
    pub(super) fn run_reaper(&mut self) {
        let mut rests = 0;
        while rests < 2 {
            match self.reaper.work() {
                WorkState::Idle(_) => rests += 1,
                WorkState::Busy | WorkState::Throttled(_) => drop(self.machine.pool.step()),
            }
        }
    }

    /// Runs one round of the purger.
    pub(super) fn purge(&mut self) {
        let before = self.purger.status();
        assert!(matches!(self.purger.work(), WorkState::Idle(_)));
        let failures =
            |fields: &[annulus_env::worker::WorkerField]| fields.iter().find(|field| field.name == "failures").copied();
        assert_eq!(failures(&before), failures(&self.purger.status()));
    }

    /// Flushes the memtable and runs compaction until it is idle.
    pub(super) fn compact(&self) {
        self.replica.engine().freeze().expect("a sound disk");
        self.machine.pool.run_until_idle();
    }

    /// Pushes all data down to the deepest level, by writing and compacting filler keys.
    pub(super) fn compact_all(&self) {
        for round in 0..8 {
            for index in 0..40 {
                self.set(15, &format!("ballast:{index}"), &[round; 100]);
            }
            self.compact();
        }
    }

    /// Returns all stored records except the filler keys.
    pub(super) fn raw(&self) -> Vec<RawRecord> {
        let mut records = Vec::new();
        self.walk(|key, value| {
            let cell = decode_key(key).expect("a key of ours");
            let record = RecordView::decode(value).expect("a record");
            let entries = record.entries().len();
            let versions = record.versions().count();
            if cell.database != Database(15) {
                records.push(RawRecord { key: String::from_utf8_lossy(cell.key).into_owned(), entries, versions });
            }
        });
        records
    }

    /// Returns the size of all stored cells.
    pub(super) fn stored_bytes(&self) -> usize {
        let mut bytes = 0;
        self.walk(|_, value| bytes += value.len());
        bytes
    }

    /// Returns the keys and values of all chunk cells.
    pub(super) fn chunks(&self) -> Vec<(Vec<u8>, Vec<u8>)> {
        let mut cells = Vec::new();
        self.walk(|key, value| {
            if is_chunk_key(key) {
                cells.push((key.to_vec(), value.to_vec()));
            }
        });
        cells
    }

    fn walk(&self, mut visit: impl FnMut(&[u8], &[u8])) {
        let mut range = ScanRange { from: Vec::new(), to: SLOTS.to_be_bytes().to_vec() };
        loop {
            let limit = ScanLimit { entries: 100, bytes: 1 << 20 };
            match self.replica.engine().scan(&range, limit, &mut visit).expect("a sound disk") {
                Some(next) => range.from = next,
                None => return,
            }
        }
    }

    /// Locks keys, fetching and waiting as needed.
    pub(super) fn lock<'a>(&'a self, keys: &'a KeySet) -> LockedKeys<'a> {
        let mut fetched = Vec::new();
        loop {
            match self.replica.lock(keys, &fetched).expect("a sound store") {
                LockResult::Ready(locked) => return locked,
                LockResult::Cold(keys) => fetched = self.replica.fetch(keys).expect("a sound store"),
                LockResult::Busy => drop(self.machine.pool.step()),
                LockResult::TooLarge => unreachable!("the records are small"),
            }
        }
    }

    /// Applies an action to a locked key of database 0.
    pub(super) fn apply_locked(
        &self,
        locked: &mut LockedKeys<'_>,
        key: &str,
        action: Action,
        operand: &[u8],
    ) -> Outcome {
        let (operation, input) = operation(0, key, action, operand);
        let mut arena = Vec::new();
        let mut scratch = Scratch::default();
        let work = Workspace {
            input: &input,
            arena: &mut arena,
            scratch: &mut scratch,
            fetched: &[],
            now: self.replica.clock().now(),
            replication: None,
            leader: None,
        };
        match self.replica.apply_locked(locked, &operation, work) {
            Applied::Done { outcome, .. } => outcome,
            other => panic!("{other:?}"),
        }
    }
}

fn field(worker: &dyn Worker, name: &str) -> u64 {
    worker.status().iter().find(|field| field.name == name).expect("a field of that name").value
}

/// Keys of database 0.
pub(super) fn key_set(keys: &[&str]) -> KeySet {
    let mut set = KeySet::new(Access::Change);
    keys.iter().for_each(|key| set.add(Database(0), key.as_bytes()));
    set
}

/// Builds an operation and the request buffer with its key and operand.
fn operation(database: u8, key: &str, mut action: Action, operand: &[u8]) -> (Operation, Vec<u8>) {
    let span = |start: usize, len: usize| Operand::Input(Span { start: start as u32, len: len as u32 });
    let operand_span = span(key.len(), operand.len());
    match &mut action {
        Action::Write { value, .. } | Action::Store { value, .. } => *value = operand_span,
        // The operand is the token's length, the token and the value.
        Action::ReplaceCovered { token, value, .. } => {
            let start = key.len() + 1;
            let count = usize::from(operand[0]);
            *token = span(start, count);
            *value = span(start + count, operand.len() - 1 - count);
        }
        Action::RemoveCovered { token, .. } => *token = operand_span,
        Action::Change(_, params) | Action::Examine(_, params) => params.operand = operand_span,
        _ => {}
    }
    let operation = Operation { database: Database(database), key: span(0, key.len()), action };
    (operation, [key.as_bytes(), operand].concat())
}

/// APPEND, which answers with the new length.
pub(super) const APPEND: Change = |current, inputs, draft| {
    draft.value.extend_from_slice(current.map_or(b"", |current| current.value));
    draft.value.extend_from_slice(inputs.operand);
    draft.answer = Answer::Integer(draft.value.len() as i64);
    Effect::Write
};

/// INCR.
pub(super) const INCREMENT: Change = |current, _, draft| {
    let old = current.map_or(0, |current| i64::from_le_bytes(current.value.try_into().expect("a counter")));
    draft.value.extend_from_slice(&(old + 1).to_le_bytes());
    draft.answer = Answer::Integer(old + 1);
    Effect::Write
};
