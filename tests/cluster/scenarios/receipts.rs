//! Tests of what CONSISTENCY LAST reports for commands on a three-node cluster.

use std::cell::RefCell;
use std::net::SocketAddr;
use std::rc::Rc;
use std::time::Duration;

use crate::scenarios::schedules::hold_anti_entropy;
use crate::sim::faults::{Fault, NAMES};
use crate::sim::machine::CrashKind;
use crate::sim::net::ip;
use crate::sim::raw_replies::ask;
use crate::sim::trio::{PORT, Trio};

/// The receipt of one key.
#[derive(Debug, Default, PartialEq, Eq)]
struct ParsedReceipt {
    command: String,
    key: String,
    level: String,
    coordinator: String,
    writer: String,
    /// For example `a:stored b:hint`, sorted by name.
    replicas: String,
}

/// Runs the commands on `node`, waits for their background work, and returns the reply to CONSISTENCY LAST.
fn receipts_after(trio: &mut Trio, node: usize, commands: &[&str]) -> Vec<ParsedReceipt> {
    let (reply, shared) = (Rc::new(RefCell::new(None)), Rc::new(commands.join("\r\n")));
    let (answer, count) = (Rc::clone(&reply), commands.len());
    let name =
        (0..).map(|number| format!("reader-{number}")).find(|name| trio.world.events.count(name, "asks") == 0).unwrap();
    trio.world.add_host(&name, move |host| {
        let (answer, commands) = (Rc::clone(&answer), Rc::clone(&shared));
        async move {
            let mut stream = host.boot.env.net.connect(SocketAddr::new(ip(NAMES[node]), PORT)).await.unwrap();
            host.log("asks");
            let commands = format!("CONSISTENCY RECEIPTS ON\r\n{commands}\r\n");
            host.log(&format!("{:?}", ask(&mut *stream, &commands, 1 + count).await));
            // Longer than the write timeout.
            tokio::time::sleep(Duration::from_secs(4)).await;
            *answer.borrow_mut() = ask(&mut *stream, "CONSISTENCY LAST\r\n", 1).await;
            host.log("was told");
        }
    });
    trio.world.advance_until(Duration::from_secs(30), |events| events.count(&name, "was told") > 0);
    let reply = reply.borrow_mut().take().unwrap();
    let texts: Vec<&str> = reply.split("\r\n").filter(|line| !line.starts_with(['$', '*'])).collect();
    texts.split(|text| *text == "command").skip(1).map(parse_receipt).collect()
}

fn parse_receipt(texts: &[&str]) -> ParsedReceipt {
    let field = |name: &str| texts.iter().position(|text| *text == name).map(|at| texts[at + 1].to_owned()).unwrap();
    let pair = |line: &str, name: &str| {
        line.split(' ').find_map(|pair| pair.strip_prefix(name).map(str::to_owned)).unwrap_or_default()
    };
    let replica = |line: &&&str| {
        let repair = pair(line, "repair=");
        let repair = if repair.is_empty() { repair } else { format!("+{repair}") };
        format!("{}:{}{repair}", pair(line, "node="), pair(line, "answer="))
    };
    let mut replicas: Vec<String> =
        texts.iter().filter(|text| text.contains(" answer=")).map(|text| replica(&text)).collect();
    replicas.sort();
    ParsedReceipt {
        command: texts[0].to_owned(),
        key: field("key"),
        level: field("level"),
        coordinator: field("coordinator"),
        writer: pair(&field("version"), "node="),
        replicas: replicas.join(" "),
    }
}

fn expected(command: &str, (coordinator, writer): (usize, usize), replicas: &str) -> ParsedReceipt {
    let named = |replica: &str| {
        let (number, answer) = replica.split_once(':').unwrap();
        format!("{}:{answer}", NAMES[number.parse::<usize>().unwrap() - 1])
    };
    let mut replicas: Vec<String> = replicas.split(' ').map(named).collect();
    replicas.sort();
    let (coordinator, writer) = (NAMES[coordinator].to_owned(), NAMES[writer].to_owned());
    ParsedReceipt {
        command: command.into(),
        key: "k".into(),
        level: "QUORUM".into(),
        coordinator,
        writer,
        replicas: replicas.join(" "),
    }
}

#[test]
fn a_receipt_names_each_replica_and_what_it_answered() {
    let mut trio = Trio::found(80);
    let all = expected("SET", (0, 0), "1:stored 2:stored 3:stored");
    assert_eq!(receipts_after(&mut trio, 0, &["GET other", "SET k v", "PING"]), [all], "of the last command on keys");
    let shown = receipts_after(&mut trio, 1, &["GET k"]);
    assert_eq!((shown[0].writer.as_str(), shown[0].replicas.matches(":value").count()), (NAMES[0], 2), "{shown:?}");
    // A replica that is down gets a hint, and read repair updates it when it returns.
    trio.inject(Fault::Die(2, CrashKind::Kill));
    trio.world.advance(Duration::from_secs(1));
    let hinted = expected("SET", (1, 1), "1:stored 2:stored 3:hint");
    assert_eq!(receipts_after(&mut trio, 1, &["SET k w"]), [hinted]);
}

#[test]
fn receipt_shows_read_repair() {
    let mut trio = Trio::found(81);
    hold_anti_entropy(&mut trio);
    trio.expect_ok(0, "SET k v");
    trio.isolate(2);
    trio.expect_ok(1, "SET k w");
    // The node with the hint would deliver it at once, so it stays down.
    trio.inject(Fault::Die(1, CrashKind::Kill));
    trio.inject(Fault::Heal);
    // Waits until it is detected as down.
    trio.world.advance(Duration::from_secs(5));
    trio.retry_until_ok(2, "QUORUM", "EXISTS other");
    let repaired = expected("GET", (2, 1), "1:value 3:stale+done");
    assert_eq!(receipts_after(&mut trio, 2, &["GET k"]), [repaired]);
    assert_eq!(trio.local_get(2, "k").as_deref(), Some("w"));
}

#[test]
fn receipt_comes_from_the_actual_coordinator() {
    let mut trio = Trio::found(82);
    trio.world.advance(Duration::from_secs(5));
    let counted: Vec<ParsedReceipt> = (0..3).flat_map(|node| receipts_after(&mut trio, node, &["INCR k"])).collect();
    assert_eq!(counted.len(), 3);
    for receipt in &counted {
        assert_eq!(
            (&receipt.coordinator, &receipt.writer),
            (&counted[0].coordinator, &counted[0].coordinator),
            "{receipt:?}"
        );
        assert!(receipt.command == "INCR" && receipt.replicas.matches(":stored").count() >= 2, "{receipt:?}");
    }
    let renamed = receipts_after(&mut trio, 0, &["SET {k}a 1", "RENAME {k}a {k}b"]);
    let keys: Vec<&str> = renamed.iter().map(|receipt| receipt.key.as_str()).collect();
    assert!(keys == ["{k}a", "{k}b"] && renamed.iter().all(|receipt| receipt.command == "RENAME"), "{renamed:?}");
}

#[test]
fn transaction_receipt_covers_all_commands() {
    let mut trio = Trio::found(83);
    let commands = ["CONSISTENCY NEXT READ ONE WRITE ALL", "MULTI", "SET a 1", "MGET b c", "DEL a", "SET k v", "EXEC"];
    for node in 0..3 {
        let receipt = receipts_after(&mut trio, node, &commands);
        let lines: Vec<String> =
            receipt.iter().map(|receipt| format!("{} {} {}", receipt.command, receipt.key, receipt.level)).collect();
        assert_eq!(lines, ["DEL a ALL", "MGET b ALL", "MGET c ALL", "SET k ALL"]);
        assert!(receipt[3].replicas.matches(":stored").count() >= 2, "{receipt:?}");
        assert_eq!(receipt[1].replicas.matches(":stored").count(), 0, "{receipt:?}");
    }
}

#[test]
fn receipt_of_a_refused_exec_names_the_watched_key_and_its_writer() {
    let mut trio = Trio::found(85);
    trio.world.advance(Duration::from_secs(3));
    for (node, name) in (0..).zip(NAMES) {
        let receipts = receipts_after(&mut trio, node, &["WATCH w", "SET w x", "MULTI", "INCR a", "INCR b", "EXEC"]);
        assert!(matches!(&receipts[..], [only] if only.key == "w" && only.writer == name), "{receipts:?}");
    }
}

#[test]
fn reads_with_receipts_survive_topology_changes() {
    let mut trio = Trio::found(84);
    // The first node learns of each change after the others have adopted it.
    [1, 2].into_iter().for_each(|other| trio.inject(Fault::Delay(0, other, 15)));
    for round in 0..12 {
        let flushing = trio.send(1, "FLUSHDB");
        trio.world.advance(Duration::from_millis(5 * round));
        assert_eq!(trio.ask(0, "CONSISTENCY RECEIPTS ON\nGET k"), "+OK\r\n$-1\r\n");
        assert_eq!(trio.await_reply(&flushing).as_deref(), Some("+OK\r\n"));
    }
}
