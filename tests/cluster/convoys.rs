//! Commands of many connections that go to one lead together.

use std::time::Duration;

use crate::asking::Asked;
use crate::copies::count_of;
use crate::faults::{Fault, NAMES};
use crate::machine::Pause;
use crate::schedules::list_of;
use crate::trio::Trio;

const SECOND: Duration = Duration::from_secs(1);
const CLIENTS: usize = 200;

/// Three nodes, and a tag whose keys node 1 computes.
fn found(seed: u64) -> (Trio, String) {
    let mut trio = Trio::found(seed);
    trio.world.pass(10 * SECOND);
    let tag = (0..200).map(|tag| format!("{{{tag}}}")).find(|tag| list_of(&mut trio, tag)[0] == 1).unwrap();
    trio.ask(0, &format!("INCR {tag}"));
    (trio, tag)
}

/// The answers to what many clients ask of node 0 at once, and how many of them had company.
fn crowd(trio: &mut Trio, commands: impl Fn(usize) -> String) -> (Vec<String>, u64) {
    let before = count_of(trio, 0, "convoyed");
    let asked: Vec<Asked> = (0..CLIENTS).map(|client| trio.begin(0, &commands(client))).collect();
    let answers = asked.iter().map(|asked| trio.end(asked).unwrap()).collect();
    (answers, count_of(trio, 0, "convoyed") - before)
}

#[test]
fn each_gets_its_own_reply_from_its_own_database() {
    let (mut trio, tag) = found(631);
    let (answers, convoyed) = crowd(&mut trio, |client| match client % 5 {
        0 => format!("SELECT 0\nINCR {tag}all"),
        1 => format!("SELECT 0\nLPUSH {tag} wrong"),
        _ => format!("SELECT {}\nINCRBY {tag}{client} {client}", client % 2),
    });
    assert!(convoyed > CLIENTS as u64 / 4, "{convoyed}");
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
fn nobody_travels_in_company_while_a_convoy_takes_long() {
    let (mut trio, tag) = found(633);
    [0, 2].into_iter().for_each(|node| trio.world.delay(NAMES[1], NAMES[node], Some(SECOND / 7)));
    let slow = trio.begin(0, &format!("INCR {tag}"));
    trio.world.pass(SECOND * 27 / 100);
    assert!(!slow.is_over());
    assert_eq!(crowd(&mut trio, |client| format!("INCR {tag}{client}")), (vec![":1\r\n".to_owned(); CLIENTS], 0));
}

#[test]
fn after_a_command_that_took_long_each_goes_alone_for_a_while() {
    let (mut trio, tag) = found(632);
    let count = |client| format!("INCR {tag}{client}");
    trio.world.delay(NAMES[0], NAMES[1], Some(SECOND / 6));
    assert_eq!(trio.ask(0, &format!("INCR {tag}")), ":2\r\n");
    trio.world.delay(NAMES[0], NAMES[1], Some(SECOND / 1000));
    trio.world.pass(SECOND);
    assert_eq!(crowd(&mut trio, count), (vec![":1\r\n".to_owned(); CLIENTS], 0));
    trio.world.pass(10 * SECOND);
    let (answers, convoyed) = crowd(&mut trio, count);
    assert!(answers == vec![":2\r\n"; CLIENTS] && convoyed > 0, "{convoyed} {answers:?}");
}

/// Whoever has boarded may have been given up by its client, which only its own connection can tell.
#[test]
fn after_its_node_has_stood_still_each_goes_alone_for_a_while() {
    let (mut trio, tag) = found(634);
    let count = |client| format!("INCR {tag}{client}");
    trio.strike(Fault::Pause(0, Pause::Process));
    trio.world.pass(SECOND * 3 / 2);
    trio.strike(Fault::GoOn(0));
    trio.world.pass(SECOND);
    assert_eq!(crowd(&mut trio, count), (vec![":1\r\n".to_owned(); CLIENTS], 0));
    trio.world.pass(11 * SECOND);
    assert!(crowd(&mut trio, count).1 > 0);
}
