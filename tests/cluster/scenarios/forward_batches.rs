//! Tests of forward batches: commands of many connections that are sent to one leader in one message.

use std::time::Duration;

use crate::scenarios::anti_entropy::coordinator_counter;
use crate::sim::client::PendingReply;
use crate::sim::cluster::Overrides;
use crate::sim::faults::{Fault, NAMES};
use crate::sim::machine::PauseKind;
use crate::sim::trio::{Trio, preference_list};

const SECOND: Duration = Duration::from_secs(1);
const CLIENTS: usize = 200;

/// Three nodes, and a hash tag whose keys node 1 leads.
fn found(seed: u64) -> (Trio, String) {
    found_with(seed, &[])
}

fn found_with(seed: u64, overrides: Overrides) -> (Trio, String) {
    let mut trio = Trio::found_with(seed, overrides);
    trio.world.advance(10 * SECOND);
    let tag = (0..200).map(|tag| format!("{{{tag}}}")).find(|tag| preference_list(&mut trio, tag)[0] == 1).unwrap();
    trio.ask(0, &format!("INCR {tag}"));
    (trio, tag)
}

/// Sends node 0 commands from many clients at once. Returns the replies and the number of commands that were batched.
fn ask_concurrently(trio: &mut Trio, commands: impl Fn(usize) -> String) -> (Vec<String>, u64) {
    let before = coordinator_counter(trio, 0, "convoyed");
    let asked: Vec<PendingReply> = (0..CLIENTS).map(|client| trio.send(0, &commands(client))).collect();
    let answers = asked.iter().map(|asked| trio.await_reply(asked).unwrap()).collect();
    (answers, coordinator_counter(trio, 0, "convoyed") - before)
}

#[test]
fn each_client_gets_its_own_reply_and_database() {
    let (mut trio, tag) = found(631);
    let (answers, batched) = ask_concurrently(&mut trio, |client| match client % 5 {
        0 => format!("SELECT 0\nINCR {tag}all"),
        1 => format!("SELECT 0\nLPUSH {tag} wrong"),
        _ => format!("SELECT {}\nINCRBY {tag}{client} {client}", client % 2),
    });
    assert!(batched > CLIENTS as u64 / 4, "{batched}");
    let mut counted = Vec::new();
    for (client, answer) in answers.iter().enumerate() {
        let answer = answer.strip_prefix("+OK\r\n").unwrap();
        match client % 5 {
            0 => counted.push(answer[1..].trim().parse::<usize>().unwrap()),
            1 => assert!(answer.starts_with("-WRONGTYPE"), "{answer}"),
            _ => {
                assert_eq!(answer, format!(":{client}\r\n"));
                assert_eq!(trio.ask(2, &format!("SELECT {}\nEXISTS {tag}{client}", client % 2)), "+OK\r\n:1\r\n");
            }
        }
    }
    counted.sort_unstable();
    assert_eq!(counted, Vec::from_iter(1..=CLIENTS / 5));
}

#[test]
fn batching_continues_during_and_after_a_slow_command() {
    let (mut trio, tag) = found(633);
    let count = |client| format!("INCR {tag}{client}");
    trio.world.machine(NAMES[1]).cpu().set_script_time(SECOND);
    trio.send(1, &format!("EVAL \"for i = 1, 400000 do end return redis.call('incr', KEYS[1])\" 1 {tag}"));
    trio.world.advance(SECOND / 10);
    let slow = trio.send(0, &format!("INCR {tag}"));
    for (expected, is_over) in [(":1\r\n", false), (":2\r\n", true)] {
        trio.world.advance(if is_over { SECOND } else { SECOND * 3 / 10 });
        let (answers, batched) = ask_concurrently(&mut trio, count);
        assert!(answers == vec![expected; CLIENTS] && batched > CLIENTS as u64 / 4, "{batched} {answers:?}");
        assert_eq!(slow.is_finished(), is_over);
    }
    assert_eq!(trio.await_reply(&slow).unwrap(), ":3\r\n");
}

/// The client of a batched command may have given up during the pause, which only its own connection can detect.
#[test]
fn batching_pauses_after_a_process_pause() {
    let (mut trio, tag) = found(634);
    let count = |client| format!("INCR {tag}{client}");
    trio.inject(Fault::Pause(0, PauseKind::Process));
    trio.world.advance(SECOND * 3 / 2);
    trio.inject(Fault::GoOn(0));
    trio.world.advance(SECOND);
    assert_eq!(ask_concurrently(&mut trio, count), (vec![":1\r\n".to_owned(); CLIENTS], 0));
    trio.world.advance(11 * SECOND);
    assert!(ask_concurrently(&mut trio, count).1 > 0);
}

/// A busy node is often silent for a moment. Without batches, it would then get many times the messages.
#[test]
fn commands_for_a_leader_that_has_been_silent_are_batched() {
    let (mut trio, tag) = found(635);
    trio.inject(Fault::Delay(0, 1, 15));
    for round in 1..=5 {
        trio.world.advance(SECOND * 3 / 7);
        let (answers, batched) = ask_concurrently(&mut trio, |client| format!("INCR {tag}{client}"));
        assert_eq!(answers, vec![format!(":{round}\r\n"); CLIENTS]);
        assert!(batched > CLIENTS as u64 * 3 / 4, "{batched} in round {round}");
    }
}

#[test]
fn reactors_share_a_batch_while_the_leader_is_slow() {
    let (mut trio, tag) = found_with(637, &[("reactors", "4")]);
    // The connections take turns among the reactors, so the last three have one each.
    let count_batched = |trio: &mut Trio| {
        let before = coordinator_counter(trio, 0, "convoyed");
        let asked = [0, 1, 2, 3].map(|client| {
            let pending = trio.send(0, &format!("INCR {tag}{client}"));
            trio.world.advance(Duration::from_millis(if client == 0 { 30 } else { 4 }));
            pending
        });
        asked.iter().for_each(|pending| assert!(trio.await_reply(pending).unwrap().starts_with(':')));
        coordinator_counter(trio, 0, "convoyed") - before
    };
    assert_eq!(count_batched(&mut trio), 0);
    trio.inject(Fault::Delay(0, 1, 40));
    trio.inject(Fault::Delay(1, 2, 40));
    (0..30).for_each(|_| drop(trio.ask(0, &format!("INCR {tag}"))));
    assert_eq!(count_batched(&mut trio), 3);
}

#[test]
fn command_that_is_forwarded_to_a_hung_disk_times_out() {
    let (mut trio, tag) = found(636);
    trio.suppress_health_reports();
    trio.world.slow_down(NAMES[1], 60 * SECOND);
    trio.world.advance(SECOND / 10);
    let (begun, reply) = (trio.world.elapsed(), trio.ask(0, &format!("INCR {tag}")));
    assert!(reply.starts_with("-TIMEOUT") && reply.contains("may still take effect"), "{reply}");
    assert!(trio.world.elapsed() - begun < SECOND * 5 / 2);
}
