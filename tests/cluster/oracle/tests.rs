//! Tests of the model and the search on written histories.

use crate::oracle::history::{Form, Operation, Outcome, Request};
use crate::oracle::model::{Evictable, State, Tolerance};
use crate::oracle::report::verify;
use crate::oracle::search::{Verdict, check};
use crate::oracle::values::Expected;
use crate::sim::faults::Rng;
use crate::sim::resp_value::RespValue;

/// Parses a reply. Strings start with a quote, and the elements of a nested array are separated by bare commas.
fn reply(text: &str, separator: &str) -> RespValue {
    match (text.split_at(1), text.parse()) {
        (_, Ok(number)) => RespValue::Integer(number),
        (("[", rest), _) => {
            RespValue::Array(rest[..rest.len() - 1].split_terminator(separator).map(|one| reply(one, ",")).collect())
        }
        (("'", rest), _) => RespValue::Bulk(rest.into()),
        (("-", rest), _) => RespValue::Error(rest.into()),
        _ if text == "nil" => RespValue::Nil,
        _ => RespValue::Simple(text.into()),
    }
}

/// Parses operations such as `0 5 1: Multi(GET a; GET b) -> [nil, nil]`, separated by bars. The numbers are the call, the
/// return and the connection. Without them, operation n runs from 10 n to 10 n + 1 on connection 0.
fn history(text: &str) -> Vec<Operation> {
    let operations = text.split(" | ").zip(0..).map(|(line, index)| {
        let default = format!("{} {} 0", 10 * index, 10 * index + 1);
        let (numbers, line) = line.split_once(": ").unwrap_or((&default, line));
        let numbers = Vec::from_iter(numbers.split(' ').map(|number| number.parse::<i64>().unwrap()));
        let (request, replied) = line.split_once(" -> ").unwrap();
        let (name, commands) = request.trim_end_matches(')').split_once('(').unwrap_or(("Plain", request));
        let forms = [Form::Plain, Form::Multi, Form::Watched, Form::Call, Form::Pcall];
        let form = forms.into_iter().find(|form| format!("{form:?}") == name).unwrap();
        Operation {
            connection: numbers[2] as usize,
            node: "one",
            request: Request::parse(form, commands),
            outcome: Outcome::of(form, reply(replied, ", ")),
            call_ms: numbers[0],
            return_ms: numbers[1],
        }
    });
    operations.collect()
}

/// Asserts that a history is valid with each of `valid` in the place of its `?`, and with none of `invalid`.
#[track_caller]
fn expect(text: &str, valid: &[&str], invalid: &[&str]) {
    for part in valid.iter().chain(invalid) {
        let result = verify(&history(&text.replace('?', part)), Tolerance::default());
        assert_eq!(result.is_ok(), valid.contains(part), "{part}: {result:?}");
    }
}

#[test]
fn model_knows_each_type() {
    expect("SET a 1 -> OK | SET a 5 NX -> nil | APPEND a 0 -> 2 | INCR a -> ?", &["11"], &["2", "'11"]);
    expect("RPUSH a x y -> 2 | LMOVE a b LEFT RIGHT -> 'x | LPOP a -> 'y | KEYS * -> ?", &["['b]"], &["['a, 'b]"]);
    expect("HSET a f 1 g 2 -> 2 | HGETALL a -> ?", &["['g, '2, 'f, '1]"], &["['g, '1, 'f, '2]", "['f, '1]"]);
    expect("SADD a x y -> 2 | SMOVE a b x -> 1 | SUNIONSTORE a a b -> 2 | SINTER a b -> ?", &["['x]"], &["[]"]);
    expect("ZADD a 2 x 1 y -> 2 | BZPOPMIN a 1 -> ?", &["['a, 'y, '1]"], &["['a, 'x, '2]", "nil"]);
    expect("XADD a * f x -> '9-1 | XADD a * f y -> ?", &["'9-2", "'10-0"], &["'9-1", "'8-5"]);
    expect("XADD a * f x -> '1-0 | XADD a * f y -> '1-1 | XTRIM a MAXLEN 1 -> 1 | XLEN a -> ?", &["1"], &["2"]);
    expect("SADD a x -> 1 | RENAME a b -> OK | GET b -> ?", &["-WRONGTYPE Operation"], &["nil", "-ERR other"]);
}

#[test]
fn groups_deliver_each_entry_once() {
    let setup = "XGROUP CREATE a g 0 MKSTREAM -> OK | XADD a 1-0 f x -> '1-0";
    let read = "XREADGROUP GROUP g c COUNT 1 STREAMS a >";
    expect(&format!("{setup} | {read} -> ?"), &["-TIMEOUT late"], &["nil"]);
    expect(&format!("{setup} | XACK a g 1-0 -> ?"), &["0"], &["1"]);
    let delivered = format!("{setup} | {read} -> -TIMEOUT late | XCLAIM a g d 0 1-0 JUSTID -> ['1-0]");
    expect(&format!("{delivered} | {read} -> nil | XACK a g 1-0 -> 1 | XACK a g 1-0 -> ?"), &["0"], &["1"]);
    expect(&format!("XADD a 1-0 f x -> '1-0 | {read} -> ?"), &["-NOGROUP none"], &["nil"]);
}

#[test]
fn fields_expire_once_and_may_still_be_counted() {
    let setup = "HSET a f 1 g 2 -> 2 | HPEXPIRE a ? FIELDS 1 f -> [1]";
    expect(&format!("{setup} | HGET a f -> nil"), &["5"], &["50"]);
    expect(&format!("{setup} | HINCRBY a f 1 -> 2 | HGETALL a -> ['g, '2]"), &["15"], &["5", "50"]);
    expect(&format!("{setup} | HSET a f 3 -> 0 | HGET a f -> nil"), &[], &["15"]);
    expect("HSET a f 1 g 2 -> 2 | HPEXPIRE a 5 FIELDS 1 f -> [1] | HLEN a -> ?", &["1", "2"], &["0"]);
    expect("HSET a f 1 -> 1 | HPEXPIRE a 5 FIELDS 1 f -> [1] | EXISTS a -> 0 | EXISTS a -> ?", &["0"], &["1"]);
    expect("HSET a f 1 -> 1 | HPEXPIRE a 50 FIELDS 1 f -> [1] | HPTTL a FIELDS 1 f -> [?]", &["40"], &["-1", "-2"]);
}

#[test]
fn time_increases_among_transactions_that_change_a_key() {
    let first = "Multi(TIME; INCR a) -> [['7,'5], 1]";
    expect(&format!("{first} | Multi(TIME; INCR a) -> [[?], 2]"), &["'7,'6", "'8,'0"], &["'7,'5", "'6,'9"]);
    expect(&format!("{first} | Multi(TIME; INCR b) -> [[?], 1]"), &["'7,'5"], &["'7,'1000000"]);
}

#[test]
fn only_evictable_keys_vanish_and_none_returns() {
    let is_valid =
        |text: &str, evictable| verify(&history(text), Tolerance { evictable, ..Tolerance::default() }).is_ok();
    assert!(is_valid("SET a 1 -> OK | GET a -> nil", Evictable::AllKeys));
    assert!(!is_valid("SET a 1 -> OK | GET a -> nil | GET a -> '1", Evictable::AllKeys));
    assert!(!is_valid("Multi(SET a 1; GET a) -> [OK, nil]", Evictable::AllKeys));
    assert!(is_valid("SET a 1 PX 999 -> OK | GET a -> nil", Evictable::KeysWithTtl));
    assert!(!is_valid("SET a 1 -> OK | GET a -> nil", Evictable::KeysWithTtl));
}

#[test]
fn stranded_set_cannot_follow_an_overwrite() {
    let is_valid = |later: &str| {
        let mut history = history(&format!("SET a 1 -> -TIMEOUT late | {later} | GET a -> '1"));
        history[0].outcome = Outcome::Stranded;
        verify(&history, Tolerance::default()).is_ok()
    };
    assert!(
        ["GET a -> nil", "APPEND a 7 -> 1", "DEL a -> 0", "MSET a 2 b 2 -> -TIMEOUT late"].into_iter().all(is_valid)
    );
    assert!(!["SET a 2 -> OK", "MSET a 2 b 2 -> OK", "Multi(DEL a; DEL b) -> [1, 0]"].into_iter().any(is_valid));
}

#[test]
fn order_respects_real_time() {
    expect("0 5 1: SET a 1 -> OK | ? 9 2: GET a -> nil", &["4"], &["5"]);
    expect("0 99 1: SET a 1 -> OK | GET a -> '1 | GET a -> ?", &["'1"], &["nil"]);
    expect("0 5 1: INCR a -> 1 | 0 5 2: INCR a -> ?", &["2"], &["1"]);
}

#[test]
fn order_respects_pipelines() {
    let holder = "SET lock 1 -> OK | SET n 1 -> OK | DEL lock -> 1";
    expect(&format!("{holder} | 5 50 1: SET lock 2 NX -> OK | 5 50 ?: GET n -> nil"), &["2"], &["1"]);
}

#[test]
fn slot_order_binds_only_the_keys_of_one_slot() {
    let text =
        "0 99 1: SET {a}1 1 -> OK | 0 99 1: SET {c}1 1 -> OK | 0 99 1: SET ? 1 -> OK | GET ? -> '1 | GET {a}1 -> nil";
    expect(text, &[], &["{a}2", "{b}2"]);
    let tolerance = Tolerance { slot_order: true, ..Tolerance::default() };
    assert_eq!(["{a}2", "{b}2"].map(|key| verify(&history(&text.replace('?', key)), tolerance).is_ok()), [false, true]);
}

#[test]
fn errors_are_taken_at_their_word() {
    let refusals = ["-UNAVAILABLE down", "-TIMEOUT it was not executed", "-ERR exceed max-pair-bytes"];
    expect("SET a 1 -> ? | GET a -> nil | GET a -> '1", &["-TIMEOUT late"], &refusals);
    expect("SET a 1 -> ? | GET a -> nil", &refusals, &["OK", "-ERR unheard of"]);
    expect("INCR a -> -TIMEOUT late | GET a -> ?", &["nil", "'1"], &["'2"]);
    expect("GET a -> ? | INCR a -> -TIMEOUT late", &["nil"], &["'1"]);
}

#[test]
fn transactions_are_atomic() {
    let timeout = "Multi(INCR a; INCR b) -> [-TIMEOUT late, -TIMEOUT late] | MGET a b -> ?";
    expect(timeout, &["[nil, nil]", "['1, '1]"], &["['1, nil]"]);
    expect("Multi(INCR a; KEYS *) -> [1, ?]", &["['a]"], &["-ERR keys-reply-max"]);
    expect("Call(INCR a; LPOP a; INCR a) -> -WRONGTYPE | GET a -> ?", &["'1"], &["nil", "'2"]);
    expect("Pcall(INCR a; LPOP a; INCR a) -> [1, -WRONGTYPE, ?]", &["2"], &["1"]);
}

#[test]
fn random_draws_have_one_result() {
    let script = "SADD a x y -> 2 | Call(SPOP a; INCR job$) -> -TIMEOUT late | SMEMBERS a -> ['x] | GET ? -> '1";
    expect(script, &["joby"], &["jobx"]);
    expect("Call(RANDOM; INCR a$) -> [?, 1] | GET a1 -> '1", &["1"], &["0"]);
}

#[test]
fn keys_expire_once_on_time_and_between_requests() {
    expect("SET a 1 PX ? -> OK | GET a -> nil", &["5", "10"], &["20"]);
    expect("SET a 1 PX ? -> OK | GET a -> '1", &["10", "20"], &["5"]);
    expect("SET a 1 PX 50 -> OK | PTTL a -> ?", &["40"], &["50", "30", "-1"]);
    expect("0 99 1: SET a 1 PX 5 -> OK | GET a -> '1 | GET a -> nil | GET a -> ?", &["nil"], &["'1"]);
    expect("0 99 1: Multi(SET a 5 PX 1 NX; INCR a) -> [OK, ?]", &["6"], &["1"]);
    expect("SET a 1 PX 10 -> OK | Multi(GET a; GET a) -> ?", &["['1, '1]", "[nil, nil]"], &["['1, nil]"]);
}

#[test]
fn watch_notices_every_change() {
    let changes = ["INCR a -> 2", "FLUSHALL -> OK", "DEL a -> 1 | SET a 1 -> OK"];
    expect("SET a 1 -> OK | WATCH a -> OK | ? | Watched(INCR b) -> [1]", &["INCR c -> 1"], &changes);
    expect("SET a 1 PX ? -> OK | WATCH a -> OK | Watched(INCR b) -> [1]", &["5", "50"], &["15"]);
    expect("WATCH a -> -UNAVAILABLE down | Watched(INCR b) -> ?", &["nil", "-EXECABORT no"], &["[1]"]);
    expect("WATCH a -> OK | Watched(INCR b) -> nil | GET b -> ?", &["nil"], &["'1"]);
}

#[test]
fn messages_arrive_at_most_once_in_commit_order() {
    let sent = "0 9 1: Multi(INCR a; PUBLISH c x) -> [1, 1] | 0 9 2: Multi(INCR a; PUBLISH c y) -> [2, 1]";
    let invalid = ["z", "x -> OK | RECEIVE c x", "y -> OK | RECEIVE c x"];
    expect(&format!("{sent} | RECEIVE c ? -> OK"), &["y", "x -> OK | RECEIVE c y"], &invalid);
    expect("LUA PUBLISH c x -> ?", &["1"], &["0"]);
}

#[test]
fn report_omits_what_does_not_matter() {
    let text = "SADD other x -> 1 | Multi(INCR a; SCARD other) -> [1, 1] | STRLEN a -> 1 | GET a -> nil | DEL a -> 1";
    let report = verify(&history(text), Tolerance::default()).unwrap_err();
    assert!(report.contains("Multi(INCR a) -> [1]") && report.contains("GET a -> nothing"), "{report}");
    assert!(!["other", "STRLEN", "DEL"].iter().any(|word| report.contains(word)), "{report}");
}

/// Tries all orders.
fn has_order(rest: &[Operation], state: &State) -> bool {
    let can_be_first = |index: usize| {
        let mut others = rest.to_vec();
        let first = others.remove(index);
        let fits = |expected: &Expected| first.reply().is_none_or(|reply| expected.matches(reply));
        others.iter().all(|other| other.latest_ms() > first.call_ms)
            && rest[..index].iter().all(|earlier| earlier.connection != first.connection || earlier.reply().is_none())
            && (state.results(&first, Tolerance::default()).iter())
                .any(|(expected, next)| fits(expected) && has_order(&others, next))
    };
    rest.iter().all(|operation| operation.reply().is_none()) || (0..rest.len()).any(can_be_first)
}

#[test]
fn search_agrees_with_trying_all_orders() {
    let lines = "SET ? 1 -> OK | GET ? -> '1 | GET ? -> nil | INCR ? -> 1 | INCR ? -> 2 | DEL ? -> 1 | FLUSHDB -> OK | \
                 INCR ? -> -TIMEOUT late | RENAME ? a -> -TIMEOUT late | Multi(INCR ?; EXISTS b) -> [1, 1]";
    let lines = Vec::from_iter(lines.split(" | "));
    let mut rng = Rng(1);
    let mut valid = 0;
    for _ in 0..1500 {
        let mut text = Vec::new();
        for connection in 0..3 {
            let call = rng.below(4);
            let mut end = call + 1;
            for _ in 0..2 {
                end += rng.below(4);
                let line =
                    lines[rng.below(lines.len() as u64) as usize].replace('?', ["a", "b"][rng.below(2) as usize]);
                text.push(format!("{call} {end} {connection}: {line}"));
            }
        }
        let history = history(&text.join(" | "));
        let is_valid = matches!(check(&history, Tolerance::default(), usize::MAX), Verdict::Valid);
        assert_eq!(is_valid, has_order(&history, &State::default()), "{text:#?}");
        valid += usize::from(is_valid);
    }
    assert!((200..1300).contains(&valid), "{valid}");
}
