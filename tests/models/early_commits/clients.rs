//! Reads, plain writes and updates, which early commits leave as they are (`docs/architecture/versions.md`).

use crate::early_commits::replica::Sender;
use crate::early_commits::scope::{A, Command, Mutant};
use crate::early_commits::small_set::SmallSet;
use crate::early_commits::state::State;
use crate::early_commits::version::{Ballot, Clock, Epoch, Value, Version};

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) enum Progress {
    #[default]
    NotBegun,
    /// A transaction whose batch has ended without an effect. It runs again.
    Aborted,
    Reading,
    /// From now on it may take effect.
    Writing,
    Replied,
}

#[derive(Clone, Copy, Default, PartialEq, Eq, Hash)]
pub(super) struct Client {
    pub(super) progress: Progress,
    /// The clients that had their replies when it began.
    pub(super) predecessors: SmallSet,
    /// What it has read of each key.
    pub(super) seen: [Option<Value>; 2],
    /// The greatest that it has read, or the one that it writes.
    version: Version,
    /// The ballot of an update.
    ballot: Ballot,
    epoch: Epoch,
    answers: SmallSet,
    acknowledgements: SmallSet,
}

impl Client {
    pub(super) fn reply(&mut self) {
        self.progress = Progress::Replied;
        self.answers = SmallSet::EMPTY;
        self.acknowledgements = SmallSet::EMPTY;
    }

    /// What `node` has answered is older than a request timeout, and no longer counts.
    pub(super) fn time_out(&mut self, node: usize) {
        self.answers = self.answers.without(node);
        self.acknowledgements = self.acknowledgements.without(node);
    }
}

impl State {
    pub(super) fn add_client_steps(&self, next: &mut Vec<State>) {
        for client in self.submitted_clients() {
            match (self.scope().commands[client], self.clients[client].progress) {
                (Command::Set(key) | Command::Delete(key), Progress::NotBegun) => self.add_queries(client, key, next),
                (Command::Incr { key, leader } | Command::ConfirmExpiry { key, leader }, Progress::NotBegun) => {
                    self.add_leader_reads(client, key, leader, next);
                }
                (Command::Incr { key, leader } | Command::ConfirmExpiry { key, leader }, Progress::Reading) => {
                    next.extend(self.compute(client, key, leader));
                }
                (Command::Set(key) | Command::Delete(key), _) => self.add_writes(client, key, next),
                (Command::Incr { key, .. } | Command::ConfirmExpiry { key, .. }, _) => {
                    self.add_writes(client, key, next);
                }
                (Command::Get(key), Progress::NotBegun | Progress::Reading) => self.add_gets(client, key, next),
                (Command::AtomicGet(key), Progress::NotBegun) => self.add_atomic_gets(client, key, next),
                (Command::Time, Progress::NotBegun) if self.clock > Clock::BeforeExpiry => {
                    let mut state = self.step(A, "tells the time");
                    state.begin(client).reply();
                    next.push(state);
                }
                _ => {}
            }
        }
    }

    pub(super) fn begin(&mut self, client: usize) -> &mut Client {
        if self.clients[client].progress == Progress::NotBegun {
            self.clients[client].predecessors = self.replied_clients();
        }
        self.clients[client].progress = Progress::Reading;
        &mut self.clients[client]
    }

    pub(super) fn replied_clients(&self) -> SmallSet {
        (0..self.clients.len()).filter(|client| self.clients[*client].progress == Progress::Replied).collect()
    }

    /// Whether `node` counts for `key` in a request of the leader with `ballot`, or of none. The `mutant` ignores the mark.
    fn counts(&self, node: usize, key: usize, ballot: Ballot, mutant: Mutant) -> bool {
        let replica = &self.replicas[node];
        let passes_lock = !replica.is_locked(key) || ballot != Ballot::NONE && ballot == replica.memory.locks.ballot;
        let passes_mark = !self.is_locked_by_mark(node) || self.has(mutant);
        passes_lock && passes_mark && replica.record(key) == replica.disk.records[key] && !replica.is_quarantined
    }

    /// The replicas that would answer a read of `key` now.
    pub(super) fn readable_replicas(&self, key: usize, epoch: Epoch, ballot: Ballot) -> SmallSet {
        let answers = |node: &usize| {
            self.replicas[*node].epoch <= epoch && self.counts(*node, key, ballot, Mutant::MarkAllowsReads)
        };
        self.replicas_in(epoch).iter().filter(answers).collect()
    }

    pub(super) fn merged_record(&self, key: usize, nodes: SmallSet) -> Version {
        nodes.iter().map(|node| self.replicas[node].record(key)).fold(Version::ABSENT, Version::merged)
    }

    /// What a read reports of `version`, unless the leader has to confirm an expiry first.
    pub(super) fn reported_value(&self, version: Version) -> Option<Value> {
        let is_unconfirmed = version.value == Value::Expiring && self.clock == Clock::JustExpired;
        (!is_unconfirmed).then(|| version.value.at(self.clock))
    }

    fn add_atomic_gets(&self, client: usize, key: usize, next: &mut Vec<State>) {
        for epoch in self.epochs() {
            for quorum in self.quorums(epoch, self.readable_replicas(key, epoch, Ballot::NONE)) {
                let version = self.merged_record(key, quorum);
                if quorum.iter().all(|node| self.replicas[node].record(key) == version)
                    && let Some(value) = self.reported_value(version)
                {
                    let mut state = self.step(quorum.iter().last().unwrap_or(A), "answers a GET with a quorum");
                    state.begin(client).seen[key] = Some(value);
                    state.clients[client].reply();
                    next.push(state);
                }
            }
        }
    }

    fn add_gets(&self, client: usize, key: usize, next: &mut Vec<State>) {
        let own = &self.clients[client];
        for epoch in self.epochs().filter(|epoch| own.progress == Progress::NotBegun || *epoch == own.epoch) {
            for node in self.replicas_in(epoch).iter().filter(|node| self.replicas[*node].epoch <= epoch) {
                let state = if self.is_quorum(epoch, own.answers) {
                    self.write_back(client, key, node)
                } else {
                    self.answer_get(client, key, node, epoch)
                };
                next.extend(state.map(|state| state.end_get(client, key)));
            }
        }
    }

    fn answer_get(&self, client: usize, key: usize, node: usize, epoch: Epoch) -> Option<State> {
        if self.clients[client].answers.contains(node) || !self.counts(node, key, Ballot::NONE, Mutant::MarkAllowsReads)
        {
            return None;
        }
        let record = self.replicas[node].record(key);
        let mut state = self.step(node, "answers a GET");
        let own = state.begin(client);
        own.epoch = epoch;
        own.answers = own.answers.with(node);
        if record > own.version {
            own.version = record;
            own.acknowledgements = SmallSet::EMPTY;
        }
        if record == own.version {
            own.acknowledgements = own.acknowledgements.with(node);
        }
        Some(state)
    }

    fn write_back(&self, client: usize, key: usize, node: usize) -> Option<State> {
        let own = &self.clients[client];
        if own.acknowledgements.contains(node) || !self.replicas[node].accepts(key, own.version, Sender::Repair) {
            return None;
        }
        let mut state = self.step(node, "stores a read repair");
        state.store_and_acknowledge(client, key, node);
        Some(state)
    }

    fn end_get(mut self, client: usize, key: usize) -> State {
        let own = self.clients[client];
        if self.is_quorum(own.epoch, own.answers)
            && self.is_quorum(own.epoch, own.acknowledgements)
            && let Some(value) = self.reported_value(own.version)
        {
            self.clients[client] = Client { predecessors: own.predecessors, ..Client::default() };
            self.clients[client].seen[key] = Some(value);
            self.clients[client].reply();
        }
        self
    }

    /// A plain write takes a time after the contexts and the hybrid clocks of a quorum.
    fn add_queries(&self, client: usize, key: usize, next: &mut Vec<State>) {
        let value = self.scope().commands[client].written_value(client, key).expect("it is a write");
        let latest_on = |node: usize| self.replicas[node].record(key).time.max(self.replicas[node].purge.closed);
        for epoch in self.epochs() {
            for quorum in self.quorums(epoch, self.readable_replicas(key, epoch, Ballot::NONE)) {
                let mut state = self.step(quorum.iter().last().unwrap_or(A), "begins a plain write");
                let own = state.begin(client);
                own.progress = Progress::Writing;
                own.version = Version::plain(client, quorum.iter().map(latest_on).max().unwrap_or_default(), value);
                next.push(state);
            }
        }
    }

    fn add_leader_reads(&self, client: usize, key: usize, leader: usize, next: &mut Vec<State>) {
        if !self.replicas[leader].is_leader {
            return;
        }
        let ballot = self.replicas[leader].promised;
        let readable = self.readable_replicas(key, ballot.epoch(), ballot);
        let agreeing: SmallSet = readable.iter().filter(|node| self.replicas[*node].promised == ballot).collect();
        for quorum in self.quorums(ballot.epoch(), agreeing.with(leader)).filter(|quorum| quorum.contains(leader)) {
            let mut state = self.step(leader, "reads for an update");
            let own = state.begin(client);
            own.version = self.merged_record(key, quorum.without(leader));
            own.ballot = ballot;
            own.epoch = ballot.epoch();
            own.answers = quorum;
            next.push(state);
        }
    }

    fn compute(&self, client: usize, key: usize, leader: usize) -> Option<State> {
        let own = &self.clients[client];
        let replica = &self.replicas[leader];
        let old = own.version.max(replica.record(key));
        let is_leading = replica.is_leader && replica.promised == own.ballot && old.ballot <= own.ballot;
        let is_blocked = replica.is_locked(key) || self.is_locked_by_mark(leader) || replica.is_quarantined;
        if !is_leading || is_blocked || !self.is_quorum(own.epoch, own.answers) {
            return None;
        }
        let seen = old.value.at(self.clock);
        let value = self.scope().commands[client].written_value(client, key).unwrap_or(seen);
        let latest = own.version.time.max(replica.record(key).time).max(replica.purge.closed);
        let version = old.updated(own.ballot, latest, replica.purge.floor, value);
        let mut state = self.step(leader, "computes an update");
        state.replicas[leader].store(key, version);
        let acknowledgements = SmallSet::of(&[leader]);
        state.clients[client] =
            Client { progress: Progress::Writing, version, answers: SmallSet::EMPTY, acknowledgements, ..*own };
        state.clients[client].seen[key] = Some(seen);
        Some(state)
    }

    /// A write may reach a replica after its reply too. A plain one may be sent again in a later epoch.
    fn add_writes(&self, client: usize, key: usize, next: &mut Vec<State>) {
        let own = &self.clients[client];
        for epoch in
            self.epochs().filter(|epoch| *epoch == own.epoch || *epoch > own.epoch && own.ballot == Ballot::NONE)
        {
            for node in self.replicas_in(epoch).iter() {
                let replica = &self.replicas[node];
                if replica.epoch > epoch || !replica.accepts(key, own.version, Sender::Client) {
                    continue;
                }
                let is_new = !replica.covers(key, own.version);
                if is_new && self.may_crash(node) {
                    let mut state = self.step(node, "appends a write");
                    state.replicas[node].merge(key, own.version);
                    next.push(state);
                }
                let is_awaited =
                    own.progress == Progress::Writing && (epoch > own.epoch || !own.acknowledgements.contains(node));
                if is_new || is_awaited && self.counts(node, key, own.ballot, Mutant::MarkAllowsAcknowledgements) {
                    next.push(self.receive_write(client, key, node, epoch));
                }
            }
        }
    }

    fn receive_write(&self, client: usize, key: usize, node: usize, epoch: Epoch) -> State {
        let mut state = self.step(node, "stores a write");
        if self.clients[client].progress == Progress::Replied {
            state.replicas[node].store(key, self.clients[client].version);
            return state;
        }
        if epoch > self.clients[client].epoch {
            state.clients[client].epoch = epoch;
            state.clients[client].acknowledgements = SmallSet::EMPTY;
        }
        state.store_and_acknowledge(client, key, node);
        if state.is_quorum(epoch, state.clients[client].acknowledgements) {
            state.clients[client].reply();
        }
        state
    }

    fn store_and_acknowledge(&mut self, client: usize, key: usize, node: usize) {
        let own = self.clients[client];
        self.replicas[node].store(key, own.version);
        if self.counts(node, key, own.ballot, Mutant::MarkAllowsAcknowledgements) {
            self.clients[client].acknowledgements = own.acknowledgements.with(node);
        }
    }
}
