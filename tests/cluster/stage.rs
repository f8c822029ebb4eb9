//! Three nodes that are told by the millisecond what to do with a key, and what their clients see of it: for schedules by hand.
//!
//! All keys are in one slot, whose list is nodes 0, 1 and 2: the first that lives, as others see it, computes from old values. Each
//! round has a key of its own.

use std::time::Duration;

use crate::answers::Answer;
use crate::asking::Asked;
use crate::cluster::Chosen;
use crate::faults::Fault;
use crate::history::{Begun, History};
use crate::linear::{STRIDE, check};
use crate::schedules::list_of;
use crate::trio::Trio;

const MS: Duration = Duration::from_millis(1);
/// Longer than a client waits.
const PATIENCE_MS: u64 = 10_000;

/// What happens at a moment.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Step {
    /// A command by way of a node: a line without the key's name, in which `#` is a value that nobody wrote before.
    Ask(usize, &'static str),
    Strike(Fault),
}

/// A command as it is sent, and as the checker models it.
#[derive(Clone, Debug)]
pub(crate) struct Command {
    pub(crate) line: String,
    pub(crate) modelled: String,
}

/// Commands that are sent together on one connection.
#[derive(Clone, Debug)]
pub(crate) struct Pipeline {
    pub(crate) commands: Vec<Command>,
    /// Whether MULTI and EXEC surround them. The checker verifies their order, not their isolation.
    pub(crate) is_transaction: bool,
}

/// A pipeline that waits for its replies.
struct Sent {
    commands: Vec<Begun>,
    is_transaction: bool,
    asked: Asked,
}

pub(crate) struct Stage {
    pub(crate) trio: Trio,
    /// The hash tag of all keys.
    pub(crate) tag: String,
    round: u64,
    values: u64,
    history: History,
    under_way: Vec<Sent>,
    /// Error replies so far, WRONGTYPE aside.
    pub(crate) errors: Vec<String>,
}

impl Stage {
    pub(crate) fn new(seed: u64, chosen: Chosen) -> Stage {
        let mut trio = Trio::found_with(seed, chosen);
        let tag = (0..200).map(|tag| format!("{{{tag}}}")).find(|tag| list_of(&mut trio, tag) == [0, 1, 2]);
        let tag = tag.expect("some list is in this order");
        Stage { trio, tag, round: 0, values: 0, history: History::default(), under_way: Vec::new(), errors: Vec::new() }
    }

    /// The key of this round.
    pub(crate) fn key(&self) -> String {
        format!("{}{}", self.tag, self.round)
    }

    /// Begins to ask a node.
    pub(crate) fn ask(&mut self, node: usize, command: &str) {
        self.values += 1;
        let command = command.replace('#', &(self.values * STRIDE).to_string());
        let (name, rest) = command.split_once(' ').unwrap_or((&command, ""));
        let line = format!("{name} {} {rest}", self.key());
        self.send(node, &Pipeline { commands: vec![Command { line, modelled: command }], is_transaction: false });
    }

    /// Sends a pipeline to a node.
    pub(crate) fn send(&mut self, node: usize, Pipeline { commands, is_transaction }: &Pipeline) {
        let lines: String = commands.iter().map(|command| format!("{}\n", command.line)).collect();
        let asked = self.trio.begin(node, &if *is_transaction { format!("MULTI\n{lines}EXEC") } else { lines });
        let commands = self.history.begin_pipeline(commands.iter().map(|command| &*command.modelled));
        self.under_way.push(Sent { commands, is_transaction: *is_transaction, asked });
    }

    /// Deletes everything; for the key that is a DEL.
    pub(crate) fn flush(&mut self, node: usize) {
        let command = Command { line: "FLUSHALL".into(), modelled: "DEL".into() };
        self.send(node, &Pipeline { commands: vec![command], is_transaction: false });
    }

    /// Lets time pass, and keeps what is answered.
    pub(crate) fn pass(&mut self, ms: u64) {
        for _ in 0..ms {
            self.trio.world.pass(MS);
            let (ended, left) = self.under_way.drain(..).partition(|sent| sent.asked.is_over());
            self.under_way = left;
            ended.iter().for_each(|sent| self.record(sent));
        }
    }

    fn record(&mut self, sent: &Sent) {
        let text = self.trio.end(&sent.asked).unwrap_or_default();
        let (mut rest, mut replies) = (text.as_bytes(), Vec::new());
        while let Some((reply, length)) = Answer::read(rest) {
            replies.push(reply);
            rest = &rest[length..];
        }
        if sent.is_transaction {
            replies = match replies.pop() {
                Some(Answer::List(replies)) => replies,
                failed => vec![failed; sent.commands.len()].into_iter().flatten().collect(),
            };
        }
        for (index, begun) in sent.commands.iter().enumerate() {
            match replies.get(index) {
                Some(Answer::Error(text)) if !text.starts_with("WRONGTYPE") => self.errors.push(text.clone()),
                _ => {}
            }
            self.history.end(*begun, replies.get(index).cloned());
        }
    }

    /// Lets steps happen, each so many milliseconds after the beginning; in any order.
    pub(crate) fn play(&mut self, steps: &[(u64, Step)]) {
        let (mut steps, mut now) = (steps.to_vec(), 0);
        steps.sort_by_key(|(at, _)| *at);
        for (at, step) in steps {
            self.pass(at - now);
            now = at;
            match step {
                Step::Ask(node, command) => self.ask(node, command),
                Step::Strike(fault) => self.trio.strike(fault),
            }
        }
    }

    /// Waits until all commands have ended.
    pub(crate) fn wait(&mut self) {
        for _ in 0..PATIENCE_MS / 10 {
            if self.under_way.is_empty() {
                return;
            }
            self.pass(10);
        }
        panic!("no answer:\n{}", self.trio.world.events.text());
    }

    /// Asks these nodes one after the other.
    pub(crate) fn ask_each(&mut self, nodes: &[usize], command: &str) {
        for node in nodes {
            self.ask(*node, command);
            self.wait();
        }
    }

    /// Ends a round: what clients saw has to be what one server could have shown them.
    #[track_caller]
    pub(crate) fn judge(&mut self, told: &str) {
        if let Err(violation) = self.end_round() {
            panic!("{told}: {violation}");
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
