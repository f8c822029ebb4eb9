//! The state of the cluster, its quorums, and the steps that lead on from it.

use std::fmt::Write as _;
use std::hash::{Hash, Hasher};

use crate::early_commits::clients::Client;
use crate::early_commits::executor::Term;
use crate::early_commits::log::{LockRequest, LogWrite};
use crate::early_commits::purges::PurgeRound;
use crate::early_commits::replica::{Mark, Replica};
use crate::early_commits::scope::{A, B, C, D, Mutant, Scope};
use crate::early_commits::small_set::SmallSet;
use crate::early_commits::version::{Ballot, Clock, Epoch, Version};
use crate::search::Model;

/// The voters, and the replicas before a move.
pub(super) const FIRST_THREE: SmallSet = SmallSet::of(&[A, B, C]);

/// Every quorum includes one of these. Only a move needs the last four.
const NODE_SETS: [SmallSet; 10] = [
    SmallSet::of(&[A, B]),
    SmallSet::of(&[A, C]),
    SmallSet::of(&[B, C]),
    SmallSet::of(&[A, D]),
    SmallSet::of(&[B, D]),
    SmallSet::of(&[C, D]),
    SmallSet::of(&[A, B, C]),
    SmallSet::of(&[A, B, D]),
    SmallSet::of(&[A, C, D]),
    SmallSet::of(&[B, C, D]),
];

/// What a state carries along, but is not told apart by.
#[derive(Clone, Copy)]
struct Context {
    scope: &'static Scope,
    mutant: Option<Mutant>,
    /// The replicas after the move.
    new_list: SmallSet,
    /// The step that has led to the state.
    actor: usize,
    action: &'static str,
}

impl PartialEq for Context {
    fn eq(&self, _: &Context) -> bool {
        true
    }
}

impl Eq for Context {}

impl Hash for Context {
    fn hash<H: Hasher>(&self, _: &mut H) {}
}

#[derive(Clone, PartialEq, Eq, Hash)]
pub(super) struct State {
    context: Context,
    pub(super) replicas: Vec<Replica>,
    pub(super) clients: Vec<Client>,
    pub(super) terms: Vec<Term>,
    pub(super) lock_requests: Vec<LockRequest>,
    pub(super) log_writes: Vec<LogWrite>,
    /// The ballots that leaders have taken for the keys.
    pub(super) ballots: Vec<Ballot>,
    pub(super) past_events: SmallSet,
    /// The latest that the voters have decided. A node adopts it when a message makes it do so.
    pub(super) epoch: Epoch,
    pub(super) clock: Clock,
    pub(super) purge_round: PurgeRound,
}

impl State {
    /// `A` has recovered the log, and has stored its mark.
    pub(super) fn new(scope: &'static Scope, mutant: Option<Mutant>) -> State {
        let ballot = Ballot::new(Epoch::Old, 0, scope.first_leader);
        let term = Ballot::new(Epoch::Old, 0, A);
        let records = scope.initial_values().map(Version::initial);
        let mut replicas = vec![Replica { promised: ballot, ..Replica::new(records) }; 3];
        replicas[scope.first_leader].is_leader = true;
        replicas[A].memory.mark = Mark::Stored(term);
        replicas[A].fsync();
        replicas.extend(scope.outgoing_replica().map(|_| Replica::default()));
        let new_list = scope.outgoing_replica().map_or(FIRST_THREE, |node| FIRST_THREE.without(node).with(D));
        State {
            context: Context { scope, mutant, new_list, actor: A, action: "is the executor" },
            replicas,
            clients: vec![Client::default(); scope.commands.len()],
            terms: vec![Term::new(term, Epoch::Old)],
            lock_requests: Vec::new(),
            log_writes: Vec::new(),
            ballots: vec![ballot],
            past_events: SmallSet::EMPTY,
            epoch: Epoch::Old,
            clock: Clock::BeforeExpiry,
            purge_round: PurgeRound::default(),
        }
    }

    pub(super) fn scope(&self) -> &'static Scope {
        self.context.scope
    }

    pub(super) fn has(&self, mutant: Mutant) -> bool {
        self.context.mutant == Some(mutant)
    }

    /// Begins a step: returns a copy for the caller to change.
    pub(super) fn step(&self, actor: usize, action: &'static str) -> State {
        State { context: Context { actor, action, ..self.context }, ..self.clone() }
    }

    pub(super) fn nodes(&self) -> std::ops::Range<usize> {
        0..self.replicas.len()
    }

    /// The epochs that a coordinator may be in.
    pub(super) fn epochs(&self) -> impl Iterator<Item = Epoch> {
        Epoch::ALL.into_iter().take(self.epoch as usize + 1)
    }

    fn lists(&self, epoch: Epoch) -> [SmallSet; 2] {
        match epoch {
            Epoch::Old => [FIRST_THREE; 2],
            Epoch::Moving => [FIRST_THREE, self.context.new_list],
            Epoch::New => [self.context.new_list; 2],
        }
    }

    pub(super) fn replicas_in(&self, epoch: Epoch) -> SmallSet {
        let [old, new] = self.lists(epoch);
        old.union(new)
    }

    pub(super) fn is_quorum(&self, epoch: Epoch, nodes: SmallSet) -> bool {
        let [old, new] = self.lists(epoch);
        old.intersection(nodes).len() >= 2 && new.intersection(nodes).len() >= 2
    }

    /// The quorums among the `nodes`.
    pub(super) fn quorums(&self, epoch: Epoch, nodes: SmallSet) -> impl Iterator<Item = SmallSet> {
        let sets = if epoch == Epoch::Moving { &NODE_SETS[..] } else { &NODE_SETS[..6] };
        sets.iter().copied().filter(move |set| nodes.includes(*set) && self.is_quorum(epoch, *set))
    }

    /// The last step and its result, for a counterexample.
    pub(super) fn describe(&self) -> String {
        let Context { actor, action, .. } = self.context;
        let mut text = format!("{} {action:<32}", ["a", "b", "c", "d"][actor]);
        for replica in &self.replicas {
            let [x, y] = replica.memory.records.map(|record| record.value);
            let lock = if replica.memory.locks.keys.is_empty() { "" } else { " locked" };
            let mark = if matches!(replica.memory.mark, Mark::Restored(_)) { " marked" } else { "" };
            write!(text, " | {x:?} {y:?}{lock}{mark}").expect("a string takes any text");
        }
        let replies: Vec<_> = self.clients.iter().map(|client| (client.progress, client.seen)).collect();
        format!("{text} | {replies:?}")
    }
}

impl Model for State {
    fn successors(&self) -> Vec<State> {
        let mut next = Vec::new();
        self.add_client_steps(&mut next);
        self.add_executor_steps(&mut next);
        self.add_lock_steps(&mut next);
        self.add_acceptor_steps(&mut next);
        self.add_event_steps(&mut next);
        self.add_background_steps(&mut next);
        self.add_sync_steps(&mut next);
        self.add_purge_steps(&mut next);
        next.iter_mut().for_each(State::forget_unused_parts);
        next
    }

    fn violation(&self) -> Option<&'static str> {
        (!self.is_strictly_serializable()).then_some("no serial order explains the replies")
    }
}
