//! Tests of `annulus restore` into a cluster that is in use, and of users, settings and siblings in a backup.

use std::thread;

use tempfile::TempDir;

use crate::bootstrap::{all_are_connected, start_cluster_of, wait_until};
use crate::command_line::annulus;
use crate::server::{Server, bulks};

pub(crate) fn back_up(server: &Server, flags: &[&str]) -> (TempDir, String) {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let at = format!("127.0.0.1:{}", server.port());
    let (code, output) = annulus(&[&["backup", "--to", path(&directory), "--at", &at], flags].concat());
    assert_eq!(code, Some(0), "{output}");
    (directory, output)
}

pub(crate) fn path(directory: &TempDir) -> &str {
    directory.path().to_str().expect("a short path")
}

#[track_caller]
pub(crate) fn restore(server: &Server, from: &str, flags: &str, expected_code: i32, expected_text: &str) -> String {
    let at = format!("127.0.0.1:{}", server.port());
    let mut words = vec!["restore", "--from", from, "--at", &at];
    words.extend(flags.split_whitespace());
    let (code, output) = annulus(&words);
    assert!(code == Some(expected_code) && output.contains(expected_text), "{code:?}: {output}");
    output
}

#[track_caller]
pub(crate) fn run(server: &Server, lines: &str) {
    let mut client = server.connect();
    for line in lines.split("; ") {
        let reply = client.line(line);
        assert!(!reply.starts_with('-'), "{line:.60}: {reply}");
    }
}

fn siblings(server: &Server, key: &str) -> Vec<String> {
    bulks(&server.connect().line(&format!("VGET {key}"))).split_off(1)
}

#[test]
fn flushall_is_undone_by_pattern_by_database_and_in_full() {
    undo_flushall(3);
}

#[test]
fn flushall_is_undone_on_five_nodes() {
    undo_flushall(5);
}

fn undo_flushall(size: usize) {
    let nodes = start_cluster_of(size, &["--request-timeout", "5s"]);
    wait_until("that all are connected", || all_are_connected(&nodes));
    let node = &nodes[0];
    wait_until("the latest level", || !node.connect().line("INFO cluster").contains("cluster_protocol_level:1\r"));
    let long = "x".repeat(40_000);
    run(node, &format!("VSET cart '' a; VSET cart '' b; VSET long '' {long}; VSET long '' y"));
    run(node, "MSET {u}1 old {u}2 old; HSET hash f old; SELECT 17; SET other old EX 10000");
    let (backup, output) = back_up(node, &[]);
    assert!(!output.contains("warning") && !output.contains("note"), "{output}");
    let from = path(&backup);
    run(node, "FLUSHALL; SET {u}1 new; HSET hash f new; SET cart new; SET later new");

    restore(node, from, "", 2, "--existing keep");
    restore(node, from, "--existing keep --dry-run", 0, "database 0: would create 2 keys and keep 3");
    restore(node, from, "--existing keep --match {u}*", 0, "1 key written, 1 kept");
    restore(node, from, "--existing keep --match typo*", 0, "found no key to restore");
    restore(node, from, "--existing keep --db 17", 0, "1 key written, 0 kept");
    restore(node, from, "--existing keep", 0, "1 key written, 5 kept");
    let mut client = nodes[1].connect();
    assert_eq!(bulks(&client.line("MGET {u}1 {u}2 cart")), ["new", "old", "new"]);
    client.check(&[("HGET hash f", "$3\r\nnew\r\n")]);
    assert!(siblings(node, "long") == ["y", long.as_str()]);

    restore(node, from, "--existing replace", 0, "6 keys written, 0 kept");
    assert_eq!(bulks(&client.line("MGET {u}1 {u}2 later")), ["old", "old", "new"]);
    assert_eq!(siblings(node, "cart"), ["b", "a"]);
    client.check(&[("HGET hash f", "$3\r\nold\r\n"), ("KEYS annulus:*", "*0\r\n"), ("SELECT 17", "+OK\r\n")]);
    assert!(client.number("TTL other") > 0);
}

#[test]
fn collection_that_is_sent_in_parts_appears_at_once() {
    let node = Server::start();
    let mut client = node.connect();
    for _ in 0..170 {
        client.line(&format!("RPUSH list {}", "x".repeat(100_000)));
    }
    let (backup, _) = back_up(&node, &[]);
    let (port, from) = (format!("127.0.0.1:{}", node.port()), path(&backup));
    run(&node, "DEL list; RPUSH list new");
    restore(&node, from, "--existing keep", 0, "0 keys written, 1 kept");
    for (existing, before) in [("replace", 1), ("keep", 0)] {
        thread::scope(|scope| {
            let tool = scope.spawn(|| annulus(&["restore", "--from", from, "--at", &port, "--existing", existing]));
            while !tool.is_finished() {
                let length = client.number("LLEN list");
                assert!(length == before || length == 170, "{length}");
            }
            let (code, output) = tool.join().expect("the restore ends");
            assert_eq!(code, Some(0), "{output}");
        });
        client.check(&[("LLEN list", ":170\r\n"), ("DEL list", ":1\r\n"), ("KEYS *", "*0\r\n")]);
    }
    run(&node, "RPUSH list half-built; SET annulus:restoring:incomplete:list 1");
    restore(&node, from, "--existing keep --in-place", 0, "1 key written, 0 kept");
    client.check(&[("LLEN list", ":170\r\n"), ("KEYS annulus:*", "*0\r\n")]);
}

#[test]
fn collection_above_64_mb_is_restored_beside_existing_keys() {
    let node = Server::start();
    let mut client = node.connect();
    let element = vec![b'x'; 100_000];
    for _ in 0..680 {
        client.call(&[b"RPUSH", b"list", &element]);
    }
    let (backup, _) = back_up(&node, &[]);
    run(&node, "FLUSHALL");
    restore(&node, path(&backup), "--existing keep", 0, "1 key written, 0 kept");
    client.check(&[("RPUSH list new", ":681\r\n"), ("KEYS annulus:*", "*0\r\n")]);
    restore(&node, path(&backup), "--existing keep", 0, "0 keys written, 1 kept");
}

#[test]
fn users_and_settings_return_only_on_request() {
    let node = Server::start();
    run(&node, "ACL SETUSER app on >old (~a +get); RING CONFIG SET slowlog-max-len 7");
    run(&node, "ACL SETUSER tool on >secret %R~* +backup");
    let (_, output) = back_up(&node, &["--user", "tool", "--requirepass", "secret"]);
    assert!(output.contains("the backup has no users: the tool's user needs"), "{output}");
    let (backup, _) = back_up(&node, &[]);
    run(&node, "ACL SETUSER app resetpass >new; ACL DELUSER tool; RING CONFIG SET slowlog-max-len 8");
    let setting = || bulks(&node.connect().line("RING CONFIG GET slowlog-max-len")).remove(1);

    restore(&node, path(&backup), "--existing replace", 0, "is restored");
    restore(&node, path(&backup), "--existing replace --parts users,settings --dry-run", 0, "would set the user `app`");
    restore(&node, path(&backup), "--existing keep --parts users,settings", 0, "is restored");
    run(&node, "AUTH app new; AUTH tool secret");
    assert_eq!(setting(), "8");
    restore(&node, path(&backup), "--existing replace --parts users,settings", 0, "done: set the user `app`");
    run(&node, "AUTH app old; GET a");
    assert!(node.connect().line("AUTH app new").starts_with("-WRONGPASS"));
    assert_eq!(setting(), "7");

    let new = Server::start();
    restore(&new, path(&backup), "--parts keys,functions,users,settings", 0, "is restored");
    run(&new, "AUTH app old; GET a");
    assert_eq!(bulks(&new.connect().line("RING CONFIG GET *")), ["slowlog-max-len", "7"]);
}

const VERSION_3: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/data/backup-3");

#[test]
fn version_3_is_restored() {
    let node = Server::start();
    let advice = "--backup 20261231T062000.000Z-00000003 --parts users,settings --existing replace";
    restore(&node, VERSION_3, "", 0, advice);
    restore(&node, VERSION_3, advice, 0, "is restored");
    assert_eq!(siblings(&node, "cart"), ["eggs", "bread"]);
    assert!(node.connect().line("SIBLINGS cart").contains(":4102444800000\r\n"));
    assert_eq!(bulks(&node.connect().line("RING CONFIG GET *")), ["slowlog-max-len", "7"]);
    run(&node, "AUTH app secret; GET cart");
}

/// A backup with the list `queue` and the string `old`, and steps that edit the list, delete `old` and set `new`.
const VERSION_4: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/data/backup-4");

#[test]
fn version_4_is_restored_with_its_steps() {
    let node = Server::start();
    restore(&node, VERSION_4, "--time latest", 0, "is restored: 2 keys written");
    node.connect().check(&[
        ("LLEN queue", ":101\r\n"),
        ("LINDEX queue -1", "$4\r\nlast\r\n"),
        ("EXISTS old", ":0\r\n"),
        ("PEXPIRETIME new", ":4102444800000\r\n"),
    ]);
}

#[test]
fn ambiguous_requests_change_nothing() {
    let node = Server::start();
    restore(&node, VERSION_3, "--existing replace", 2, "taken from another cluster");
    restore(&node, VERSION_3, "--parts users --db 0", 2, "must include keys");
    let marker = br#"{"backup":"20261231T062000.000Z-00000003 --existing keep","run":1,"positions":[]}"#;
    node.connect().call(&[b"SET", b"annulus:unfinished-restore", marker]);
    for flags in ["", "--existing replace", "--existing keep --db 0"] {
        restore(&node, VERSION_3, flags, 2, "holds an unfinished restore");
    }
    node.connect().check(&[("EXISTS cart", ":0\r\n")]);
}

#[test]
fn changed_default_user_is_restored() {
    for other_users in ["PING", "ACL SETUSER app on >word"] {
        let node = Server::start();
        run(&node, other_users);
        let (backup, _) = back_up(&node, &[]);
        run(&node, "ACL SETUSER default -get >new");
        restore(&node, path(&backup), "--pass new --existing keep --parts users", 0, "is restored");
        assert!(node.connect().line("PING").starts_with("-NOAUTH"));
        let advice = "ACL SETUSER default on requirepass";
        restore(&node, path(&backup), "--pass new --existing replace --parts users", 0, advice);
        assert!(node.connect().line("PING").starts_with("-NOAUTH"));
        run(&node, &format!("AUTH new; GET a; {advice}"));
        run(&node, "GET a; CONFIG SET requirepass own; ACL SETUSER default -get");
        let output = restore(&node, path(&backup), "--pass own --existing replace --parts users", 0, "is restored");
        assert!(!output.contains(advice), "{output}");
        run(&node, "AUTH own; GET a");
    }
}

#[test]
fn restore_never_opens_the_default_user() {
    let node = Server::start();
    run(&node, "ACL SETUSER admin on >word ~* +@all; ACL SETUSER default nopass resetkeys ~a -set");
    let (backup, _) = back_up(&node, &["--user", "admin", "--pass", "word"]);
    let flags = "--user admin --pass word --existing replace --parts users";
    for change in ["off", "on >new ~b (+set ~*)"] {
        run(&node, &format!("AUTH admin word; ACL SETUSER default {change}"));
        restore(&node, path(&backup), flags, 0, "ACL SETUSER default on nopass");
        assert!(node.connect().line("PING").starts_with("-NOAUTH"), "{change}");
    }
    let mut client = node.connect();
    client.check(&[("AUTH new", "+OK\r\n"), ("GET a", "$-1\r\n")]);
    assert!(["GET b", "SET a 1"].iter().all(|line| client.line(line).starts_with("-NOPERM")));
}

#[test]
fn default_user_is_restored_from_a_backup_that_leaves_it_out() {
    let node = Server::start();
    run(&node, "ACL SETUSER default -get");
    restore(&node, VERSION_3, "--parts users", 0, "is restored");
    run(&node, "GET a");
}

#[test]
fn advice_for_a_kept_key_overwrites_only_that_key() {
    let node = Server::start();
    let keys = ["cart[1]", "cart1", "a*", "a?", "ab", r"b\c", "bc"];
    let set_all = |value: &str| {
        let sets = keys.map(|key| format!("SET {key} {value}")).join("; ");
        run(&node, &format!("{sets}; SELECT 1; {sets}"));
    };
    set_all("old");
    let (backup, _) = back_up(&node, &[]);
    set_all("new");
    let output = restore(&node, path(&backup), "--existing keep", 0, "kept: cart[1] [database 0]");
    let advice = output.lines().find_map(|line| line.split_once("to overwrite it, use ")).expect("advice").1;
    for key in ["cart[1]", "a*", "a?", r"b\c"] {
        restore(&node, path(&backup), &advice.replace(" N", " 0").replace("KEY", key), 0, ": 1 key written");
    }
    let mut client = node.connect();
    let read_all = format!("MGET {}", keys.join(" "));
    assert_eq!(bulks(&client.line(&read_all)), ["old", "new", "old", "old", "new", "old", "new"]);
    client.line("SELECT 1");
    assert_eq!(bulks(&client.line(&read_all)), ["new"; 7]);
}
