//! The long events: how each begins, what an operator does for it, and when it has ended.

use std::rc::Rc;
use std::time::Duration;

use crate::oracle::clients::Round;
use crate::oracle::impairments::Impairment;
use crate::oracle::mix::Feature;
use crate::oracle::outage::Outage;
use crate::oracle::run::backups::Backup;
use crate::oracle::run::upgrade::HELD_LEVEL;
use crate::oracle::run::{BACKGROUND_LIMIT, Run};
use crate::sim::faults::{Fault, node_name};
use crate::sim::resp_value::RespValue;

/// From this long after its start, a node counts towards quorums and its clients' commands must succeed.
const RESTART_TIME: Duration = Duration::from_secs(5);
/// How long an operator watches a repair that does not end, before following the advice of a node.
const OPERATOR_DELAY: Duration = Duration::from_secs(40);

pub(super) struct Event {
    pub(super) kind: Feature,
    /// The node that it happens to.
    pub(super) node: Option<usize>,
    restore: Option<Outage>,
    backup: Option<Backup>,
    /// The operator's command, until it has succeeded.
    command: Option<String>,
}

impl Event {
    pub(super) fn is_damage(&self) -> bool {
        matches!(self.kind, Feature::Damage | Feature::FileDamage)
    }

    pub(super) fn is_stop(&self) -> bool {
        matches!(self.kind, Feature::Kills | Feature::GracefulStops)
    }

    pub(super) fn loses_data(&self) -> bool {
        self.is_damage() || matches!(self.kind, Feature::Restores | Feature::Replacements)
    }
}

fn is_still(ring: &str) -> bool {
    ring.contains("moving-arcs\r\n:0\r\n")
}

impl Run {
    /// Runs one event from its beginning to its end.
    pub(super) fn event_round(&mut self, kind: Feature) {
        self.add_spare_nodes(&[kind]);
        let mut event = self.prepare_event(kind);
        let round = self.begin_round();
        self.lead_up_to(&event, &round);
        self.begin_event(&mut event);
        self.start_clients(&round);
        self.advance_up_to(100);
        self.start_clients(&round);
        self.end_round(&round, &self.bystanders());
        self.await_events(&mut [event]);
    }

    /// Joins nodes until those that are to leave can be spared.
    pub(super) fn add_spare_nodes(&mut self, kinds: &[Feature]) {
        let leaving = kinds.iter().filter(|kind| **kind == Feature::Decommissions).count();
        while self.cluster.nodes().len() < self.mix.replicas() + leaving {
            self.event_round(Feature::Joins);
        }
    }

    /// Chooses the event's node, and takes the snapshot for a restore.
    pub(super) fn prepare_event(&mut self, kind: Feature) -> Event {
        use Feature::*;
        let mut event = Event { kind, node: None, restore: None, backup: None, command: None };
        if !matches!(kind, Joins | Backups | Flushes | Regroups | Finalize) {
            let executor = self.executor();
            let is_executor = self.rng.one_in(3) && !self.victims.contains(&executor);
            let node = if is_executor { executor } else { self.bystander() };
            self.victims.push(node);
            event.node = Some(node);
            event.restore = (kind == Restores).then(|| Outage::prepare(&mut self.cluster, kind, node));
        }
        event
    }

    /// Starts clients. Before damage, their keys are flushed to SSTables, unless it is to hit the archive.
    pub(super) fn lead_up_to(&mut self, event: &Event, round: &Rc<Round>) {
        if event.kind == Feature::Damage
            && let Some(node) = event.node
            && (self.overlap.is_none() || self.rng.one_in(3))
        {
            for _ in 0..2 {
                self.start_clients(round);
                self.advance_up_to(60);
                self.flush(node);
                self.advance(5);
            }
        } else {
            self.start_clients(round);
            self.advance_up_to(40);
        }
    }

    pub(super) fn begin_event(&mut self, event: &mut Event) {
        use Feature::*;
        if matches!(event.kind, Joins | Replacements | Decommissions | Regroups) {
            self.impair([Impairment::Moves]);
        }
        match (event.kind, event.node) {
            (Damage, Some(node)) => self.damage_table(node),
            (FileDamage, Some(node)) => self.damage_file(node),
            (Kills | GracefulStops, Some(node)) => self.stop_node(node, event.kind),
            (Restores, Some(node)) => {
                let impairments = event.restore.take().unwrap().begin(&mut self.cluster, &self.mix, &mut self.rng);
                self.impair(impairments);
                self.await_start(node).unwrap_or_else(|error| self.fail(&error));
            }
            (Replacements, Some(node)) => {
                let by = self.bystander();
                self.impair([Impairment::Failure, Impairment::Absence(node), Impairment::Loss(node)]);
                self.cluster.inject(Fault::Replace(node, by));
            }
            (Decommissions, Some(node)) => {
                self.impair([Impairment::Departure(node)]);
                event.command = Some(format!("RING REMOVE {}", node_name(node)));
            }
            (Joins, _) => {
                let by = self.bystander();
                let node = self.cluster.join(by);
                self.victims.push(node);
                event.node = Some(node);
            }
            (Regroups, _) => event.command = Some("RING REGROUP".to_owned()),
            (Finalize, _) => event.command = Some("RING FINALIZE".to_owned()),
            (Backups, _) => event.backup = Some(self.start_backup()),
            (Flushes, _) => self.flush_all_keys(),
            (other, _) => panic!("{other:?} is no long event"),
        }
        self.send_command(event);
    }

    /// Sends the operator's command, which the cluster may refuse during another event.
    fn send_command(&mut self, event: &mut Event) {
        let Some(command) = &event.command else { return };
        let by = self.bystander();
        if self.cluster.try_ask(by, command).is_some_and(|reply| reply == "+OK\r\n") {
            self.cluster.world.log(command);
            event.command = None;
        }
    }

    /// Ends the events that last until the operator ends them.
    pub(super) fn release_event(&mut self, event: &mut Event) {
        if let Some(backup) = event.backup.take() {
            self.finish_backup(&backup);
        }
        if event.is_stop()
            && let Some(node) = event.node
        {
            self.cluster.inject(Fault::Start(node));
            self.await_start(node).unwrap_or_else(|error| self.fail(&error));
        }
    }

    pub(super) fn stop_node(&mut self, node: usize, kind: Feature) {
        let mut outage = Outage::prepare(&mut self.cluster, kind, node);
        let impairments = outage.begin(&mut self.cluster, &self.mix, &mut self.rng);
        self.impair(impairments);
        if kind == Feature::GracefulStops {
            outage.await_exit(&mut self.cluster);
        }
    }

    /// Waits until a node that has just been started serves. The error is the reason for which it does not start.
    pub(super) fn await_start(&mut self, node: usize) -> Result<(), String> {
        let name = node_name(node);
        let starts = self.cluster.world.events.count(name, "serves");
        self.wait_until("the node serves or exits", |run| {
            run.cluster.world.is_dead(name) || run.cluster.world.events.count(name, "serves") > starts
        });
        if self.cluster.world.is_dead(name) {
            return Err(self.cluster.world.events.last_of(name));
        }
        self.impairments.end(&Impairment::Absence(node), self.now() + RESTART_TIME);
        Ok(())
    }

    /// Runs rounds until the events have ended and the cluster reports no problem, and then one through every node.
    pub(super) fn await_events(&mut self, events: &mut [Event]) {
        let begun = self.now();
        let limit = BACKGROUND_LIMIT * events.len() as u32;
        while let Some(problem) = self.remaining_work(events) {
            if self.now() > begun + limit {
                self.fail_with_hints(&format!("not ended within {limit:?}: {problem}"));
            }
            if self.now() > begun + OPERATOR_DELAY {
                self.follow_advice(events);
            }
            // A node with a slow disk gets new hints for as long as clients write.
            let has_only_hints = problem.lines().all(|line| line.contains("undelivered hints"));
            if has_only_hints && self.mix.has(Feature::SlowDisks) && self.now() > begun + limit / 2 {
                self.advance(200);
            } else {
                self.keep_working();
            }
        }
        self.victims.clear();
        let round = self.begin_round();
        self.start_clients(&round);
        self.end_round(&round, &self.cluster.nodes());
    }

    fn fail_with_hints(&mut self, problem: &str) -> ! {
        let mut report = problem.to_owned();
        for node in self.cluster.nodes() {
            let info = self.cluster.try_ask(node, "INFO cluster").unwrap_or_default();
            let hints = Vec::from_iter(info.lines().filter(|line| line.contains("hints")));
            report += &format!("\n{}: {}", node_name(node), hints.join(" "));
        }
        self.fail(&report)
    }

    fn remaining_work(&mut self, events: &mut [Event]) -> Option<String> {
        let mut problems = Vec::from_iter((!self.lift_throttle()).then(|| "the voters have no majority".to_owned()));
        problems.extend(events.iter_mut().filter_map(|event| self.remaining_work_of(event)));
        problems.extend(self.reported_problems());
        (!problems.is_empty()).then(|| problems.join("\n"))
    }

    /// What `annulus status --check` lists, except that a cache has too many keys without a TTL.
    pub(super) fn reported_problems(&mut self) -> Vec<String> {
        let reply = self.cluster.try_ask(self.first_bystander(), "RING CHECK").unwrap_or_default();
        if let Some((RespValue::Array(fields), _)) = RespValue::parse(reply.as_bytes())
            && let Some(RespValue::Array(problems)) = fields.get(5)
        {
            let problems = problems.iter().map(|problem| format!("{problem:?}"));
            return problems.filter(|problem| !problem.contains("exceeds max-data-bytes")).collect();
        }
        vec![format!("RING CHECK returns {reply:?}")]
    }

    fn remaining_work_of(&mut self, event: &mut Event) -> Option<String> {
        let by = self.first_bystander();
        let expect = |run: &mut Run, node: usize, command: &str, is_done: &dyn Fn(&str) -> bool| {
            let reply = run.cluster.try_ask(node, command).unwrap_or_default();
            (!is_done(&reply)).then(|| format!("{:?}: {} replies {reply:?}", event.kind, node_name(node)))
        };
        let problem = match (event.kind, event.node) {
            (Feature::Joins, Some(node)) => {
                // All moves may pass during one round, so RING need not show any.
                let placements = Vec::from_iter((0..40).map(|key| format!("RING KEY {key}"))).join("\n");
                expect(self, by, &placements, &|replies| replies.contains(&format!("\r\n{}\r\n", node_name(node))))
            }
            (Feature::Decommissions, Some(node)) if self.cluster.world.is_dead(node_name(node)) => {
                self.cluster.wait_until_ended(node, BACKGROUND_LIMIT);
                None
            }
            (Feature::Decommissions, Some(node)) => Some(format!("{} has not left", node_name(node))),
            // The plan counts the moves that have yet to start.
            (Feature::Regroups, _) => expect(self, by, "RING PLAN REGROUP", &is_still).or(event.command.clone()),
            (Feature::Finalize, _) => {
                expect(self, by, "INFO cluster", &|info| info.contains("protocol_level") && !info.contains(HELD_LEVEL))
            }
            (_, Some(node)) => expect(self, node, "INFO persistence", &|info| {
                ["tables_damaged:0\r", "data_setback:none"].iter().all(|field| info.contains(field))
            }),
            (_, None) => None,
        };
        if problem.is_some() {
            self.send_command(event);
        }
        problem
    }

    /// A node that has lost data may wait for a replica that is gone for good, which alone may have had the latest write.
    /// It has to say so. No other repair may need an operator.
    fn follow_advice(&mut self, events: &[Event]) {
        if !events.iter().any(|event| event.kind == Feature::Replacements) {
            return;
        }
        let waiting = events.iter().filter(|event| event.loses_data() && event.kind != Feature::Replacements);
        for node in waiting.filter_map(|event| event.node) {
            if self.cluster.try_ask(node, "RING").is_some_and(|ring| ring.contains("RING UNQUARANTINE")) {
                let reply = self.cluster.try_ask(node, "RING UNQUARANTINE");
                self.cluster.world.log(&format!("RING UNQUARANTINE on {}: {reply:?}", node_name(node)));
            }
        }
    }
}
