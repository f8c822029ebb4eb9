//! How long the pages of an upload are kept, and when a command may store them (`docs/architecture/collections.md`).
//!
//! A client sends a value of two pages. A single node gives their chunk set to the key. In a cluster, the executor first copies
//! them if it is another node, and then reads them for the replicas, with which `staged_versions.rs` continues. At any moment a
//! node may crash, compact or drop the partition, the connection may close, and the command may fail or start again.

use crate::search::{Model, find_violation};

const WRONG_VALUE: &str = "the key has neither its old nor its whole new value";
const LEAK: &str = "compaction keeps the pages of a command that has ended";
const PAGES: usize = 2;
const EMPTY: Pages = [Page::Absent; PAGES];

#[derive(Clone, Copy, PartialEq, Eq, Hash)]
enum Rule {
    Product,
    /// The command may run before its last page is written.
    RunsEarly,
    /// Compaction drops an upload, since no record refers to it.
    UploadNotSpared,
    /// It drops the executor's copy.
    CopyNotSpared,
    /// Only the connection keeps an upload, and not the transaction that stores it.
    NotKeptByTransaction,
    /// A chunk set still counts as intact after its partition was dropped.
    IgnoresDrop,
    /// The client's node sends a page without checking that the upload is intact.
    CopiesUnchecked,
    /// The executor does not check that after it has read the last page.
    StagesUnchecked,
    /// After a restart, another client's upload gets the same handle.
    ReusesHandles,
    /// A connection keeps an upload after the reply.
    KeptAfterReply,
    /// Only a reply releases an upload.
    KeptAfterClose,
    /// An upload is still spared after a restart.
    KeptAfterRestart,
}

/// Where the command runs.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
enum Executor {
    Standalone,
    ClientNode,
    OtherNode,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash)]
enum Page {
    Absent,
    Own,
    /// Of another client's value.
    Foreign,
}

type Pages = [Page; PAGES];

#[derive(Clone, Copy, PartialEq, Eq, Hash)]
struct ChunkSet {
    pages: Pages,
    /// Whether compaction spares it. Its readers take that to mean that it has lost nothing.
    is_intact: bool,
}

/// The numbers are those of the next page.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
enum Phase {
    Receiving(usize),
    Queued,
    Copying(usize),
    Staging(usize),
    Committing,
    Ended,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash)]
struct State {
    rule: Rule,
    executor: Executor,
    phase: Phase,
    is_connected: bool,
    is_kept_by_connection: bool,
    upload: ChunkSet,
    copy: ChunkSet,
    /// What the replicas have received.
    staged: Pages,
    is_committed: bool,
}

impl State {
    fn with(mut self, change: impl FnOnce(&mut State)) -> State {
        change(&mut self);
        self
    }

    fn in_phase(self, phase: Phase) -> State {
        State { phase, ..self }
    }

    fn is_running(self) -> bool {
        !matches!(self.phase, Phase::Receiving(_) | Phase::Ended)
    }

    fn key_refers_to_upload(self) -> bool {
        self.is_committed && self.executor == Executor::Standalone
    }

    /// The command's next step, unless a check fails.
    fn advance(self) -> Option<State> {
        let source = if self.executor == Executor::OtherNode { self.copy } else { self.upload };
        match self.phase {
            Phase::Receiving(PAGES) => Some(self.in_phase(Phase::Queued)),
            Phase::Receiving(page) => {
                Some(self.in_phase(Phase::Receiving(page + 1)).with(|it| it.upload.pages[page] = Page::Own))
            }
            Phase::Queued => match self.executor {
                Executor::Standalone => source.is_intact.then(|| self.in_phase(Phase::Committing)),
                Executor::ClientNode => source.is_intact.then(|| self.in_phase(Phase::Staging(0))),
                Executor::OtherNode => {
                    Some(State { phase: Phase::Copying(0), copy: ChunkSet { pages: EMPTY, is_intact: true }, ..self })
                }
            },
            Phase::Copying(PAGES) => Some(self.in_phase(Phase::Staging(0))),
            Phase::Copying(page) => (self.upload.is_intact || self.rule == Rule::CopiesUnchecked).then(|| {
                self.in_phase(Phase::Copying(page + 1)).with(|it| it.copy.pages[page] = it.upload.pages[page])
            }),
            Phase::Staging(PAGES) => {
                (source.is_intact || self.rule == Rule::StagesUnchecked).then(|| self.in_phase(Phase::Committing))
            }
            Phase::Staging(page) => {
                Some(self.in_phase(Phase::Staging(page + 1)).with(|it| it.staged[page] = source.pages[page]))
            }
            Phase::Committing => Some(State { is_committed: true, ..self }.reply()),
            Phase::Ended => None,
        }
    }

    fn reply(self) -> State {
        let releases = self.is_connected && self.rule != Rule::KeptAfterReply;
        self.in_phase(Phase::Ended).with(|it| it.is_kept_by_connection &= !releases)
    }

    /// A command that is running may outlive its connection.
    fn close(mut self) -> State {
        self.is_kept_by_connection &= self.rule == Rule::KeptAfterClose;
        self.is_connected = false;
        if self.is_running() { self } else { self.in_phase(Phase::Ended) }
    }

    fn restart_client_node(mut self) -> State {
        self.is_kept_by_connection &= self.rule == Rule::KeptAfterRestart;
        self.is_connected = false;
        if self.executor != Executor::OtherNode || !self.is_running() {
            return self.in_phase(Phase::Ended);
        }
        if self.rule == Rule::ReusesHandles {
            self.upload = ChunkSet { pages: [Page::Foreign; PAGES], is_intact: true };
            (self.is_connected, self.is_kept_by_connection) = (true, true);
        }
        self
    }

    fn after_drop(self, set: ChunkSet) -> ChunkSet {
        ChunkSet { pages: EMPTY, is_intact: set.is_intact && self.rule == Rule::IgnoresDrop }
    }

    fn compact(mut self) -> State {
        let is_spared = self.upload.is_intact && self.rule != Rule::UploadNotSpared;
        if !is_spared && !self.key_refers_to_upload() {
            self.upload.pages = EMPTY;
        }
        if !self.copy.is_intact || self.rule == Rule::CopyNotSpared {
            self.copy.pages = EMPTY;
        }
        self
    }

    /// Stops sparing the chunk sets that nothing keeps.
    fn release(mut self) -> State {
        let is_in_attempt = self.is_running() && self.phase != Phase::Queued;
        let is_kept = is_in_attempt && self.executor != Executor::OtherNode && self.rule != Rule::NotKeptByTransaction;
        self.upload.is_intact &= self.is_kept_by_connection || is_kept;
        self.copy.is_intact &= is_in_attempt;
        self
    }
}

impl Model for State {
    fn successors(&self) -> Vec<State> {
        let mut next = vec![self.reply(), self.close(), self.restart_client_node(), self.compact()];
        next.extend(self.advance());
        // The executor has crashed or was deposed.
        next.extend(self.is_running().then(|| self.in_phase(Phase::Queued)));
        if self.executor != Executor::Standalone {
            next.push(State { upload: self.after_drop(self.upload), ..*self });
            next.push(State { copy: self.after_drop(self.copy), ..*self });
        }
        if self.rule == Rule::RunsEarly && self.phase == Phase::Receiving(PAGES - 1) {
            next.push(self.in_phase(Phase::Queued));
        }
        next.into_iter().map(State::release).collect()
    }

    fn violation(&self) -> Option<&'static str> {
        let value = if self.key_refers_to_upload() { self.upload.pages } else { self.staged };
        if self.is_committed && value != [Page::Own; PAGES] {
            return Some(WRONG_VALUE);
        }
        let State { upload, copy, .. } = self.compact();
        let has_leftovers = copy.pages != EMPTY || (upload.pages != EMPTY && !self.key_refers_to_upload());
        (self.phase == Phase::Ended && has_leftovers).then_some(LEAK)
    }
}

const EXECUTORS: [Executor; 3] = [Executor::Standalone, Executor::ClientNode, Executor::OtherNode];

fn start(rule: Rule, executor: Executor) -> State {
    State {
        rule,
        executor,
        phase: Phase::Receiving(0),
        is_connected: true,
        is_kept_by_connection: true,
        upload: ChunkSet { pages: EMPTY, is_intact: true },
        copy: ChunkSet { pages: EMPTY, is_intact: false },
        staged: EMPTY,
        is_committed: false,
    }
}

fn check(rule: Rule) -> Option<&'static str> {
    EXECUTORS.into_iter().find_map(|executor| find_violation(start(rule, executor)))
}

#[test]
fn an_upload_is_stored_whole_or_becomes_garbage() {
    assert_eq!(check(Rule::Product), None);
}

#[test]
fn an_upload_commits_without_faults() {
    for executor in EXECUTORS {
        let steps = std::iter::successors(Some(start(Rule::Product, executor)), |it| it.advance().map(State::release));
        assert!(steps.last().is_some_and(|end| end.is_committed));
    }
}

#[test]
fn each_rule_is_needed() {
    assert_eq!(check(Rule::RunsEarly), Some(WRONG_VALUE));
    assert_eq!(check(Rule::UploadNotSpared), Some(WRONG_VALUE));
    assert_eq!(check(Rule::CopyNotSpared), Some(WRONG_VALUE));
    assert_eq!(check(Rule::NotKeptByTransaction), Some(WRONG_VALUE));
    assert_eq!(check(Rule::IgnoresDrop), Some(WRONG_VALUE));
    assert_eq!(check(Rule::CopiesUnchecked), Some(WRONG_VALUE));
    assert_eq!(check(Rule::StagesUnchecked), Some(WRONG_VALUE));
    assert_eq!(check(Rule::ReusesHandles), Some(WRONG_VALUE));
    assert_eq!(check(Rule::KeptAfterReply), Some(LEAK));
    assert_eq!(check(Rule::KeptAfterClose), Some(LEAK));
    assert_eq!(check(Rule::KeptAfterRestart), Some(LEAK));
}
