//! Scripted schedules for the classic consensus failures. Each breaks agreement if the rule that it is named after is
//! removed.

use std::collections::BTreeSet;

use annulus_base::types::{Epoch, NodeId};

use crate::paxos::tests::cluster::{Checker, INSTANCE, Voter, node, value};
use crate::paxos::{
    Accepted, Decided, MAX_BACK_OFF, MIN_BACK_OFF, Nack, PaxosBallot, PaxosRequest, PaxosResponse, PaxosValue, Promise,
    Proposer, ProposerAction,
};

/// A set of voters, numbered from 1, whose fsyncs complete immediately.
struct Schedule {
    voters: Vec<Voter>,
    checker: Checker,
}

impl Schedule {
    fn new(voters: usize) -> Self {
        Schedule { voters: (0..voters).map(|_| Voter::new()).collect(), checker: Checker::new(voters) }
    }

    fn proposer(&mut self, number: usize, own: &str) -> Proposer {
        self.checker.proposed(&value(own));
        Proposer::new(node(number), INSTANCE, (1..=self.voters.len()).map(node).collect(), value(own))
    }

    /// Delivers `request` to voter `number` and returns its answer.
    fn ask(&mut self, number: usize, request: &PaxosRequest) -> PaxosResponse {
        let voter = &mut self.voters[number - 1];
        let at_once = voter.receive(request.ballot().proposer, request);
        let answer = at_once.unwrap_or_else(|| voter.sync().expect("it answers now or then").1);
        self.checker.voted(node(number), request, &answer);
        self.checker.check();
        answer
    }

    /// Delivers `request` to the voters `to`, and their answers to `proposer`. Returns its last action other than
    /// waiting.
    fn deliver(&mut self, proposer: &mut Proposer, request: &PaxosRequest, to: &[usize]) -> ProposerAction {
        let mut last = ProposerAction::Wait;
        for &number in to {
            let answer = self.ask(number, request);
            match proposer.receive(node(number), &answer) {
                ProposerAction::Wait => {}
                progress => last = progress,
            }
        }
        if let ProposerAction::Decided { decided, .. } = &last {
            self.checker.decided_value(&decided.value);
            self.checker.check();
        }
        last
    }
}

#[track_caller]
fn sent(progress: ProposerAction) -> PaxosRequest {
    match progress {
        ProposerAction::Send(request) => request,
        other => panic!("{other:?}"),
    }
}

#[track_caller]
fn decided(progress: &ProposerAction) -> (&PaxosValue, bool) {
    match progress {
        ProposerAction::Decided { decided, is_own } => (&decided.value, *is_own),
        other => panic!("{other:?}"),
    }
}

#[test]
fn an_undisturbed_proposer_needs_two_round_trips() {
    for voters in [1, 3, 5, 7] {
        let mut schedule = Schedule::new(voters);
        let mut p = schedule.proposer(1, "v");
        let majority: Vec<usize> = (1..=voters / 2 + 1).collect();
        let prepare = p.start();
        let accept = sent(schedule.deliver(&mut p, &prepare, &majority));
        let progress = schedule.deliver(&mut p, &accept, &majority);
        assert_eq!(decided(&progress), (&value("v"), true));
    }
}

#[test]
fn promise_survives_a_crash() {
    let mut schedule = Schedule::new(3);
    let (mut p, mut q) = (schedule.proposer(1, "v"), schedule.proposer(2, "w"));
    let prepare = p.start();
    let late = sent(schedule.deliver(&mut p, &prepare, &[1, 2]));
    let prepare = q.start();
    let accept = sent(schedule.deliver(&mut q, &prepare, &[2, 3]));
    schedule.voters[1].crash();
    assert_eq!(schedule.deliver(&mut p, &late, &[1, 2]), ProposerAction::Wait);
    let progress = schedule.deliver(&mut q, &accept, &[2, 3]);
    assert_eq!(decided(&progress), (&value("w"), true));
}

#[test]
fn no_answer_is_sent_before_fsync() {
    let mut schedule = Schedule::new(3);
    let mut p = schedule.proposer(1, "v");
    let prepare = p.start();
    let voter = &mut schedule.voters[0];
    assert_eq!(voter.receive(node(1), &prepare), None);
    voter.crash();
    assert_eq!(voter.sync(), None);
    assert_eq!(voter.receive(node(1), &prepare), None, "it had not promised, so it promises now");
    let accept = {
        let _ = voter.sync();
        sent(schedule.deliver(&mut p, &prepare, &[2, 3]))
    };
    assert_eq!(schedule.voters[0].receive(node(1), &accept), None);
}

#[test]
fn the_value_of_the_highest_ballot_is_adopted() {
    let mut schedule = Schedule::new(5);
    let (mut p, mut q) = (schedule.proposer(1, "v"), schedule.proposer(2, "w"));
    // Only voter 4 accepts v, in round 1. Then w is chosen with a higher ballot.
    let prepare = p.start();
    let low = sent(schedule.deliver(&mut p, &prepare, &[3, 4, 5]));
    assert_eq!(schedule.deliver(&mut p, &low, &[4]), ProposerAction::Wait);
    let prepare = q.start();
    let accept = sent(schedule.deliver(&mut q, &prepare, &[1, 2, 3]));
    let progress = schedule.deliver(&mut q, &accept, &[1, 2, 3]);
    assert_eq!(decided(&progress), (&value("w"), true));
    // Whatever the order of the promises, only w may be proposed again.
    for order in [[4, 1, 5], [1, 4, 5], [5, 4, 1], [4, 5, 1]] {
        let mut r = schedule.proposer(3, "x");
        let mut refused = r.start();
        for round in 1.. {
            match schedule.deliver(&mut r, &refused, &order) {
                ProposerAction::Send(PaxosRequest::Accept(accept)) => {
                    assert_eq!(accept.value, value("w"), "{order:?}");
                    break;
                }
                _ if round < 9 => refused = r.start(),
                stuck => panic!("{stuck:?}"),
            }
        }
    }
    let mut r = schedule.proposer(3, "x");
    let progress = run(&mut schedule, &mut r, &[4, 1, 5]);
    assert_eq!(decided(&progress), (&value("w"), false));
}

/// Makes attempts with only the voters `to` until there is a decision.
fn run(schedule: &mut Schedule, proposer: &mut Proposer, to: &[usize]) -> ProposerAction {
    for _ in 0..9 {
        let prepare = proposer.start();
        if let ProposerAction::Send(accept) = schedule.deliver(proposer, &prepare, to) {
            return schedule.deliver(proposer, &accept, to);
        }
    }
    panic!("no decision in nine attempts");
}

#[test]
fn duplicate_answers_make_no_majority() {
    let mut schedule = Schedule::new(3);
    let mut p = schedule.proposer(1, "v");
    let prepare = p.start();
    let promise = schedule.ask(1, &prepare);
    assert_eq!(p.receive(node(1), &promise), ProposerAction::Wait);
    assert_eq!(p.receive(node(1), &promise), ProposerAction::Wait, "the same promise twice");
    assert_eq!(p.receive(node(9), &promise), ProposerAction::Wait, "the promise of a node that is no keeper");
    let second = schedule.ask(2, &prepare);
    let accept = sent(p.receive(node(2), &second));
    let accepted = schedule.ask(1, &accept);
    assert_eq!(p.receive(node(1), &accepted), ProposerAction::Wait);
    assert_eq!(p.receive(node(1), &accepted), ProposerAction::Wait, "the same vote twice");
    assert_eq!(p.receive(node(9), &accepted), ProposerAction::Wait, "the vote of a node that is no keeper");
    assert_eq!(p.receive(node(3), &promise), ProposerAction::Wait, "a late promise is no vote");
    let accepted = schedule.ask(3, &accept);
    assert_eq!(decided(&p.receive(node(3), &accepted)), (&value("v"), true));
    assert_eq!(p.receive(node(2), &accepted), ProposerAction::Wait, "told once");
}

#[test]
fn restarted_proposer_cannot_reuse_a_ballot() {
    let mut schedule = Schedule::new(3);
    let mut p = schedule.proposer(1, "v");
    let prepare = p.start();
    let late = sent(schedule.deliver(&mut p, &prepare, &[1, 2]));
    let mut p = schedule.proposer(1, "w");
    let again = p.start();
    assert_eq!(prepare, again, "it has forgotten that it used the ballot");
    assert_eq!(schedule.deliver(&mut p, &again, &[1, 2, 3]), ProposerAction::Wait);
    let prepare = p.start();
    let accept = sent(schedule.deliver(&mut p, &prepare, &[1, 2]));
    let progress = schedule.deliver(&mut p, &accept, &[1, 2]);
    assert_eq!(decided(&progress), (&value("w"), true));
    for number in 1..=3 {
        schedule.ask(number, &late);
    }
}

#[test]
fn votes_of_an_earlier_attempt_are_ignored() {
    let mut schedule = Schedule::new(3);
    let mut p = schedule.proposer(1, "v");
    let prepare = p.start();
    let early = sent(schedule.deliver(&mut p, &prepare, &[1, 2]));
    let vote = schedule.ask(1, &early);
    let prepare = p.start();
    assert_eq!(p.receive(node(1), &vote), ProposerAction::Wait);
    let accept = sent(schedule.deliver(&mut p, &prepare, &[2, 3]));
    assert_eq!(p.receive(node(1), &vote), ProposerAction::Wait);
    assert_eq!(
        schedule.deliver(&mut p, &accept, &[2]),
        ProposerAction::Wait,
        "one vote of the second attempt, one of the first"
    );
}

#[test]
fn majority_refusal_triggers_retry_with_a_higher_ballot() {
    let mut schedule = Schedule::new(5);
    let (mut p, mut q) = (schedule.proposer(1, "v"), schedule.proposer(2, "w"));
    let _ = (q.start(), q.start());
    let high = q.start();
    for number in 1..=3 {
        schedule.ask(number, &high);
    }
    let prepare = p.start();
    let refusal = schedule.ask(1, &prepare);
    assert_eq!(p.receive(node(1), &refusal), ProposerAction::Wait);
    assert_eq!(p.receive(node(1), &refusal), ProposerAction::Wait, "one keeper refuses once");
    assert_eq!(schedule.deliver(&mut p, &prepare, &[4, 5, 2]), ProposerAction::Wait, "two may refuse");
    assert_eq!(schedule.deliver(&mut p, &prepare, &[3]), ProposerAction::Retry);
    assert_eq!(p.start().ballot(), PaxosBallot { round: high.ballot().round + 1, proposer: node(1) });
}

/// One voter accepts a flush, and its proposer gives up. Finishing the instance without that voter excludes the flush.
#[test]
fn abandoned_proposal_is_completed_or_excluded_permanently() {
    for (asked, settled) in [([1, 2], "flush"), ([2, 3], "as it is")] {
        let mut schedule = Schedule::new(3);
        let mut p = schedule.proposer(1, "flush");
        let prepare = p.start();
        let accept = sent(schedule.deliver(&mut p, &prepare, &[1, 2]));
        schedule.ask(1, &accept);
        let mut settling = schedule.proposer(2, "as it is");
        let prepare = settling.start();
        let taken = sent(schedule.deliver(&mut settling, &prepare, &asked));
        assert_eq!(decided(&schedule.deliver(&mut settling, &taken, &asked)).0, &value(settled));
        // The delayed accept finally arrives.
        let late = schedule.ask(3, &accept);
        assert!(matches!(late, PaxosResponse::Nack(_)) || settled == "flush", "{late:?}");
    }
}

#[test]
fn refusal_of_a_duplicate_does_not_end_the_attempt() {
    let mut schedule = Schedule::new(3);
    let mut p = schedule.proposer(1, "v");
    let prepare = p.start();
    schedule.ask(1, &prepare);
    schedule.ask(2, &prepare);
    assert_eq!(schedule.deliver(&mut p, &prepare, &[1, 2]), ProposerAction::Wait, "both promised before");
    let promise = schedule.ask(3, &prepare);
    assert_eq!(
        p.receive(node(3), &promise),
        ProposerAction::Wait,
        "the attempt goes on, with one promise that arrived"
    );
}

#[test]
fn decision_is_accepted_from_any_node() {
    let mut schedule = Schedule::new(3);
    schedule.voters[0].learn(&value("w"));
    let mut p = schedule.proposer(1, "v");
    let prepare = p.start();
    let answer = schedule.ask(1, &prepare);
    assert_eq!(decided(&p.receive(node(1), &answer)), (&value("w"), false));

    let decided_value =
        |instance, text| PaxosResponse::Decided(Decided { instance: Epoch(instance), value: value(text) });
    let mut p = schedule.proposer(1, "v");
    let _ = p.start();
    assert_eq!(p.receive(node(9), &decided_value(1, "old")), ProposerAction::Wait);
    let overtaken = ProposerAction::Overtaken(Decided { instance: Epoch(7), value: value("new") });
    assert_eq!(p.receive(node(9), &decided_value(7, "new")), overtaken);
    assert_eq!(p.receive(node(9), &decided_value(7, "new")), ProposerAction::Wait);
}

#[test]
fn answers_of_another_instance_or_ballot_are_ignored() {
    let voters: BTreeSet<NodeId> = (1..=3).map(node).collect();
    let mut p = Proposer::new(node(1), INSTANCE, voters, value("v"));
    let ballot = p.start().ballot();
    let high = PaxosBallot { round: 90, ..ballot };
    for number in 1..=3 {
        for (instance, ballot) in [(Epoch(3), ballot), (INSTANCE, high), (INSTANCE, PaxosBallot { round: 0, ..ballot })]
        {
            for answer in [
                PaxosResponse::Promise(Promise { instance, ballot, accepted: None }),
                PaxosResponse::Accepted(Accepted { instance, ballot }),
                PaxosResponse::Nack(Nack { instance, ballot, promised: PaxosBallot { round: 99, ..ballot } }),
            ] {
                assert_eq!(p.receive(node(number), &answer), ProposerAction::Wait);
            }
        }
    }
    assert_eq!(p.start().ballot().round, 2);
}

#[test]
fn back_off_grows_and_has_a_limit() {
    let mut p = Proposer::new(node(1), INSTANCE, BTreeSet::from([node(1)]), value("v"));
    let _ = p.start();
    assert!(p.back_off(0).is_zero());
    assert_eq!(p.back_off(1 << 63), MIN_BACK_OFF / 2);
    let _ = p.start();
    assert_eq!(p.back_off(1 << 63), MIN_BACK_OFF);
    for _ in 0..100 {
        let _ = p.start();
        assert!(p.back_off(u64::MAX) < MAX_BACK_OFF);
    }
    assert_eq!(p.back_off(1 << 63), MAX_BACK_OFF / 2);
}

/// A proposer of `own` that has won the instance before, whose only voter it was.
fn last_winner(schedule: &mut Schedule, own: &str) -> Proposer {
    let instance = Epoch(INSTANCE.0 - 1);
    let mut last = Proposer::new(node(3), instance, BTreeSet::from([node(3)]), value("last"));
    let ballot = last.start().ballot();
    let _ = last.receive(node(3), &PaxosResponse::Promise(Promise { instance, ballot, accepted: None }));
    let _ = last.receive(node(3), &PaxosResponse::Accepted(Accepted { instance, ballot }));
    schedule.proposer(3, own).with_round_zero(last.into_round_zero())
}

/// Every set of voters that round zero can reach before, between and after the phases of a rival, who may even propose
/// the same value.
#[test]
fn round_zero_keeps_agreement_and_passes_to_at_most_one_proposer() {
    for (arrivals, rivals_value) in (0..64_usize).flat_map(|arrivals| [(arrivals, "x"), (arrivals, "y")]) {
        let at = |time: usize| Vec::from_iter((1..=3_usize).filter(|voter| (arrivals >> (2 * voter - 2)) & 3 == time));
        let mut schedule = Schedule::new(3);
        let mut winner = last_winner(&mut schedule, "x");
        let mut rival = schedule.proposer(1, rivals_value);
        let zero = winner.start();
        assert!(matches!(zero, PaxosRequest::Accept(_)));
        let _ = schedule.deliver(&mut winner, &zero, &at(0));
        let prepare = rival.start();
        let accept = sent(schedule.deliver(&mut rival, &prepare, &[1, 2]));
        let _ = schedule.deliver(&mut winner, &zero, &at(1));
        assert!(matches!(schedule.deliver(&mut rival, &accept, &[2, 3]), ProposerAction::Decided { .. }));
        let _ = schedule.deliver(&mut winner, &zero, &at(2));
        assert!(winner.into_round_zero().is_none() || rival.into_round_zero().is_none(), "{arrivals}");
    }
}

#[test]
fn round_zero_is_for_one_attempt_in_one_instance() {
    let mut schedule = Schedule::new(3);
    let mut winner = last_winner(&mut schedule, "x");
    assert_eq!(winner.start().ballot().round, 0);
    let prepare = winner.start();
    let accept = sent(schedule.deliver(&mut winner, &prepare, &[1, 2]));
    let _ = schedule.deliver(&mut winner, &accept, &[1, 2]);
    let for_next_instance = winner.into_round_zero();
    assert!(for_next_instance.is_some());
    assert!(matches!(schedule.proposer(3, "y").with_round_zero(for_next_instance).start(), PaxosRequest::Prepare(_)));
}
