//! Tests of multi-step commands, such as RENAME and COPY, that race with other commands on the same keys. Every
//! acknowledged write ends up in one place, and a contested key has one winner.

use std::time::Duration;

use crate::sim::trio::{PendingReply, Trio};

/// The DUMP payload of a hundred `x`, from Redis 7.0.15.
pub(crate) const PAYLOAD: &str =
    r#""\x00\xc3\x09\x40\x64\x01xx\xe0\x57\x00\x01xx\x0a\x00\x5d\xb7\xf6\x63\xbb\x08\x62\x5f""#;

/// Pairs of key names: one in a single slot and one in two slots.
const PAIRS: [(&str, &str); 2] = [("old{%}", "new{%}"), ("old%", "new%")];

fn pair((old, new): &(&str, &str), round: u64) -> (String, String) {
    let round = round.to_string();
    (old.replace('%', &round), new.replace('%', &round))
}

#[test]
fn set_during_rename_lands_under_one_name() {
    for names in &PAIRS {
        let mut trio = Trio::found(80);
        for round in 0..36 {
            let (old, new) = pair(names, round);
            trio.expect_ok(0, &format!("SET {old} before"));
            let rename = trio.send(round as usize % 3, &format!("RENAME {old} {new}"));
            trio.world.advance(Duration::from_millis(round % 12));
            let set = trio.send((round as usize + 1) % 3, &format!("SET {old} beside"));
            let answers = [&rename, &set].map(|asked| trio.await_reply(asked).unwrap());
            assert_eq!(answers, ["+OK\r\n", "+OK\r\n"]);
            let left = [trio.get(2, &old), trio.get(2, &new)].map(|value| value.unwrap_or_default());
            let expected = [["beside", "before"], ["", "beside"]];
            assert!(expected.iter().any(|expected| left == *expected), "{old}: {left:?}\n{}", trio.world.events.text());
        }
    }
}

#[test]
fn set_during_getdel_is_returned_or_kept() {
    let mut trio = Trio::found(83);
    for round in 0..60 {
        let key = format!("box{round}");
        trio.expect_ok(0, &format!("SET {key} before"));
        let take = trio.send(round as usize % 3, &format!("GETDEL {key}"));
        trio.world.advance(Duration::from_millis(round % 7));
        let set = trio.send((round as usize + 1) % 3, &format!("SET {key} beside"));
        let answers = [&take, &set].map(|asked| trio.await_reply(asked).unwrap());
        let left = trio.get(2, &key);
        let is_kept = match (&*answers[0], left.as_deref()) {
            ("$6\r\nbefore\r\n", left) => left == Some("beside"),
            (taken, left) => taken == "$6\r\nbeside\r\n" && left.is_none(),
        };
        assert!(is_kept && answers[1] == "+OK\r\n", "{key}: {answers:?} {left:?}\n{}", trio.world.events.text());
    }
}

#[test]
fn increments_continue_from_a_concurrent_set() {
    let mut trio = Trio::found(84);
    for round in 0..20 {
        let key = format!("count{round}");
        trio.expect_ok(0, &format!("SET {key} 1000"));
        let mut counting: Vec<PendingReply> =
            (0..9).map(|client| trio.send(client % 3, &format!("INCR {key}"))).collect();
        trio.world.advance(Duration::from_millis(round % 6));
        let set = trio.send(round as usize % 3, &format!("SET {key} 0"));
        counting.extend((0..9).map(|client| trio.send(client % 3, &format!("INCR {key}"))));
        assert!(counting.iter().all(|asked| trio.await_reply(asked).unwrap().starts_with(':')));
        assert_eq!(trio.await_reply(&set).as_deref(), Some("+OK\r\n"));
        let left = trio.get(2, &key).and_then(|value| value.parse::<u64>().ok());
        assert!(left.is_some_and(|left| left <= 18), "{key}: {left:?}\n{}", trio.world.events.text());
    }
}

#[test]
fn renamed_counter_keeps_each_increment_once() {
    for names in &PAIRS {
        let mut trio = Trio::found(81);
        for round in 0..12 {
            let (old, new) = pair(names, round);
            let count = |trio: &mut Trio| -> Vec<PendingReply> {
                (0..15).map(|client| trio.send(client % 3, &format!("INCR {old}"))).collect()
            };
            trio.expect_ok(0, &format!("SET {old} 0"));
            let mut counting = count(&mut trio);
            trio.world.advance(Duration::from_millis(round % 8));
            let rename = trio.send(round as usize % 3, &format!("RENAME {old} {new}"));
            counting.extend(count(&mut trio));
            trio.world.advance(Duration::from_millis(2));
            counting.extend(count(&mut trio));
            let counted = counting.iter().filter(|asked| trio.await_reply(asked).unwrap().starts_with(':')).count();
            assert_eq!((trio.await_reply(&rename).as_deref(), counted), (Some("+OK\r\n"), 45));
            let left = [trio.get(2, &old), trio.get(2, &new)];
            let sum: usize = left.iter().flatten().map(|value| value.parse::<usize>().unwrap()).sum();
            assert_eq!(sum, counted, "{old}: {left:?}\n{}", trio.world.events.text());
        }
    }
}

#[test]
fn contested_key_has_one_winner_through_any_node() {
    let mut trio = Trio::found(82);
    let commands = [
        "MSETNX lock% @".to_owned(),
        "MSETNX lock{%} @ more{%} @".to_owned(),
        "RENAMENX mine@{%} lock{%}".to_owned(),
        "RENAMENX mine@{%} lock%".to_owned(),
        "COPY mine@{%} lock{%}".to_owned(),
        "COPY mine@{%} lock%".to_owned(),
        "COPY mine@{%} lock{%} DB 1".to_owned(),
        format!("RESTORE lock% 0 {PAYLOAD}"),
        "SET lock% @ NX".to_owned(),
    ];
    for (kind, command) in commands.iter().enumerate() {
        for round in 0..15_usize {
            let id = format!("{kind}-{round}");
            let begin = |trio: &mut Trio, who: usize, node: usize| {
                let command = command.replace('%', &id).replace('@', &who.to_string());
                trio.send(node, &command)
            };
            for who in 0..2 {
                trio.expect_ok(0, &format!("SET mine{who}{{{id}}} {who}"));
            }
            let one = begin(&mut trio, 0, round % 3);
            trio.world.advance(Duration::from_millis(round as u64 % 5));
            let other = begin(&mut trio, 1, (round + round / 3) % 3);
            let answers = [one, other].map(|asked| trio.await_reply(&asked).unwrap());
            let won = answers.iter().filter(|answer| [":1\r\n", "+OK\r\n"].contains(&answer.as_str())).count();
            assert_eq!(won, 1, "{command}: {answers:?}\n{}", trio.world.events.text());
        }
    }
}
