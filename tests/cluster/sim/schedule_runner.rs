//! Runs hand-written schedules on three nodes with millisecond timing, and checks that the history of the key is
//! linearizable.
//!
//! All keys are in one slot whose preference list is nodes 0, 1 and 2; the first node that the others consider alive
//! leads. Each round uses a fresh key.

use std::time::Duration;

use crate::checkers::history::{CallId, KeyHistory};
use crate::checkers::linearizability::{STRIDE, check};
use crate::sim::client::PendingReply;
use crate::sim::cluster::Overrides;
use crate::sim::faults::Fault;
use crate::sim::resp_value::RespValue;
use crate::sim::trio::{Trio, preference_list};

const MS: Duration = Duration::from_millis(1);
/// Longer than the client's timeout.
const WAIT_LIMIT_MS: u64 = 10_000;

/// One step of a schedule.
#[derive(Clone, Copy, Debug)]
pub(crate) enum ScheduleStep {
    /// Sends a command to a node. It is a line without the key, in which `#` is a fresh value.
    Ask(usize, &'static str),
    Inject(Fault),
}

/// A command as it is sent, and as the checker models it.
#[derive(Clone, Debug)]
pub(crate) struct ModelledCommand {
    pub(crate) line: String,
    pub(crate) modelled: String,
}

/// Commands that are sent together on one connection.
#[derive(Clone, Debug)]
pub(crate) struct Pipeline {
    pub(crate) commands: Vec<ModelledCommand>,
    /// Whether MULTI and EXEC surround them. The checker verifies their order, not their isolation.
    pub(crate) is_transaction: bool,
}

/// A pipeline that waits for its replies.
struct PendingPipeline {
    commands: Vec<CallId>,
    is_transaction: bool,
    reply: PendingReply,
}

pub(crate) struct ScheduleRunner {
    pub(crate) trio: Trio,
    /// The hash tag of all keys.
    pub(crate) tag: String,
    round: u64,
    values: u64,
    history: KeyHistory,
    in_flight: Vec<PendingPipeline>,
    /// Error replies so far, except WRONGTYPE.
    pub(crate) errors: Vec<String>,
}

impl ScheduleRunner {
    pub(crate) fn new(seed: u64, overrides: Overrides) -> ScheduleRunner {
        let mut trio = Trio::found_with(seed, overrides);
        let tag = (0..200).map(|tag| format!("{{{tag}}}")).find(|tag| preference_list(&mut trio, tag) == [0, 1, 2]);
        let tag = tag.expect("some list is in this order");
        ScheduleRunner {
            trio,
            tag,
            round: 0,
            values: 0,
            history: KeyHistory::default(),
            in_flight: Vec::new(),
            errors: Vec::new(),
        }
    }

    /// The key of this round.
    pub(crate) fn key(&self) -> String {
        format!("{}{}", self.tag, self.round)
    }

    /// Sends a command on the round's key without waiting.
    pub(crate) fn ask(&mut self, node: usize, command: &str) {
        self.values += 1;
        let command = command.replace('#', &(self.values * STRIDE).to_string());
        let (name, rest) = command.split_once(' ').unwrap_or((&command, ""));
        let line = format!("{name} {} {rest}", self.key());
        self.send(
            node,
            &Pipeline { commands: vec![ModelledCommand { line, modelled: command }], is_transaction: false },
        );
    }

    /// Sends a pipeline to a node.
    pub(crate) fn send(&mut self, node: usize, Pipeline { commands, is_transaction }: &Pipeline) {
        let lines: String = commands.iter().map(|command| format!("{}\n", command.line)).collect();
        let asked = self.trio.send(node, &if *is_transaction { format!("MULTI\n{lines}EXEC") } else { lines });
        let commands = self.history.begin_pipeline(commands.iter().map(|command| &*command.modelled));
        self.in_flight.push(PendingPipeline { commands, is_transaction: *is_transaction, reply: asked });
    }

    /// Sends FLUSHALL, which the checker models as a DEL of the key.
    pub(crate) fn flush(&mut self, node: usize) {
        let command = ModelledCommand { line: "FLUSHALL".into(), modelled: "DEL".into() };
        self.send(node, &Pipeline { commands: vec![command], is_transaction: false });
    }

    /// Advances time and records the replies.
    pub(crate) fn advance(&mut self, ms: u64) {
        for _ in 0..ms {
            self.trio.world.advance(MS);
            let (ended, left) = self.in_flight.drain(..).partition(|sent| sent.reply.is_finished());
            self.in_flight = left;
            ended.iter().for_each(|sent| self.record(sent));
        }
    }

    fn record(&mut self, sent: &PendingPipeline) {
        let text = self.trio.await_reply(&sent.reply).unwrap_or_default();
        let (mut rest, mut replies) = (text.as_bytes(), Vec::new());
        while let Some((reply, length)) = RespValue::parse(rest) {
            replies.push(reply);
            rest = &rest[length..];
        }
        if sent.is_transaction {
            replies = match replies.pop() {
                Some(RespValue::Array(replies)) => replies,
                failed => vec![failed; sent.commands.len()].into_iter().flatten().collect(),
            };
        }
        for (index, begun) in sent.commands.iter().enumerate() {
            match replies.get(index) {
                Some(RespValue::Error(text)) if !text.starts_with("WRONGTYPE") => self.errors.push(text.clone()),
                _ => {}
            }
            self.history.end(*begun, replies.get(index).cloned());
        }
    }

    /// Runs steps, each at its offset in milliseconds. They may be given in any order.
    pub(crate) fn play(&mut self, steps: &[(u64, ScheduleStep)]) {
        let (mut steps, mut now) = (steps.to_vec(), 0);
        steps.sort_by_key(|(at, _)| *at);
        for (at, step) in steps {
            self.advance(at - now);
            now = at;
            match step {
                ScheduleStep::Ask(node, command) => self.ask(node, command),
                ScheduleStep::Inject(fault) => self.trio.inject(fault),
            }
        }
    }

    /// Waits until all commands have ended.
    pub(crate) fn wait(&mut self) {
        for _ in 0..WAIT_LIMIT_MS / 10 {
            if self.in_flight.is_empty() {
                return;
            }
            self.advance(10);
        }
        panic!("no answer:\n{}", self.trio.world.events.text());
    }

    /// Sends the command to each node in turn, waiting for each reply.
    pub(crate) fn ask_each(&mut self, nodes: &[usize], command: &str) {
        for node in nodes {
            self.ask(*node, command);
            self.wait();
        }
    }

    /// Ends a round and asserts that its history is linearizable.
    #[track_caller]
    pub(crate) fn assert_linearizable(&mut self, context: &str) {
        if let Err(violation) = self.end_round() {
            panic!("{context}: {violation}");
        }
    }

    /// Ends a round. The error describes why its history is not linearizable.
    pub(crate) fn end_round(&mut self) -> Result<(), String> {
        self.wait();
        let (history, key) = (std::mem::take(&mut self.history), self.key());
        self.round += 1;
        check(&history.events).map_err(|stuck| {
            let text = self.trio.world.events.text();
            let names_key = |line: &&str| line.contains(&format!(" {key} ")) || line.contains(&format!(" {key}\\r"));
            let is_relevant = |line: &&str| names_key(line) || line.contains("world: ");
            let lines: Vec<&str> = text.lines().skip_while(|line| !names_key(line)).filter(is_relevant).collect();
            format!("{stuck:?}\n{}", lines.join("\n"))
        })
    }
}
