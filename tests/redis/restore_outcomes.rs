//! Tests that `annulus restore` exits with 0 only if everything is restored, and lists what it has not written.

use std::cell::Cell;
use std::process::{Command, Stdio};
use std::sync::mpsc::{Receiver, Sender};
use std::time::{SystemTime, UNIX_EPOCH};

use serde_json::{Value, json};
use tempfile::TempDir;

use crate::backup_tools::delaying_proxy;
use crate::bootstrap::{start_cluster, wait_until};
use crate::command_line::annulus;
use crate::restore_live::{back_up, path, restore, run};
use crate::server::{Server, bulks};

const MARKER: &str = "annulus:unfinished-restore";
const AS_TOOL: &str = "--user tool --requirepass word";
/// Hash tags in the first and in the last of a backup's eight ranges of slots.
const FIRST_RANGE: &str = "{3}";
const LAST_RANGE: &str = "{a}";

fn marker(node: &Server) -> Value {
    let reply = node.connect().line(&format!("GET {MARKER}"));
    reply.lines().nth(1).and_then(|json| serde_json::from_str(json).ok()).unwrap_or_default()
}

fn settings(node: &Server) -> Vec<String> {
    bulks(&node.connect().line("RING CONFIG GET *"))
}

/// Returns a backup with `count` keys that start with `secret`, and two others.
fn backup_with_secrets(count: usize) -> TempDir {
    let node = Server::start();
    let secrets: Vec<String> = (0..count).map(|key| format!("secret{FIRST_RANGE}{key} old")).collect();
    run(&node, &format!("MSET {} open{FIRST_RANGE} old open{LAST_RANGE} delayed", secrets.join(" ")));
    back_up(&node, &[]).0
}

/// Runs a restore that skips the secrets, and kills it after the first range, while the last one is held up.
/// Dropping the result lets the last one pass.
fn interrupt_restore(
    node: &Server,
    from: &str,
    flags: &str,
    is_recorded: impl Fn(&Value) -> bool,
) -> Receiver<Sender<()>> {
    run(node, "ACL SETUSER tool on >word ~open* ~annulus:* +@all");
    let (proxy, delayed) = delaying_proxy(node, "delayed");
    let mut tool = Command::new(env!("CARGO_BIN_EXE_annulus"))
        .args(["restore", "--from", from, "--at", &proxy, "--skip-refused"])
        .args(AS_TOOL.split(' ').chain(flags.split_whitespace()))
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .spawn()
        .expect("the program was built");
    wait_until("the first range", || node.connect().number(&format!("EXISTS open{FIRST_RANGE}")) == 1);
    wait_until("that the restore records it", || is_recorded(&marker(node)));
    assert!(tool.try_wait().expect("it was started").is_none(), "the restore has ended by itself");
    tool.kill().expect("it runs");
    tool.wait().expect("it ends");
    delayed
}

fn has_progress(marker: &Value) -> bool {
    marker["positions"][0].as_array().is_some_and(|position| !position.is_empty())
}

#[test]
fn resumed_restore_sends_the_keys_that_an_earlier_run_has_skipped() {
    let backup = backup_with_secrets(3);
    let target = Server::start();
    run(&target, &format!("SET open{FIRST_RANGE} new"));
    let flags = format!("--existing keep --backup {}", backup_id(path(&backup)));
    let _delayed = interrupt_restore(&target, path(&backup), &flags, has_progress);
    let output = restore(&target, path(&backup), &flags, 0, "resuming");
    assert_eq!(target.connect().number("DBSIZE"), 5);
    assert!(output.contains("earlier runs have listed 1 key") && output.contains("4 keys written, 1 kept"), "{output}");
}

#[test]
fn resumed_restore_fails_while_a_skipped_key_is_still_refused() {
    let backup = backup_with_secrets(3);
    let target = Server::start();
    let _delayed = interrupt_restore(&target, path(&backup), "", has_progress);
    restore(&target, path(&backup), AS_TOOL, 1, "refused the key secret");
    let output = restore(&target, path(&backup), &format!("{AS_TOOL} --skip-refused"), 1, "restored except for 3 keys");
    assert_eq!(output.matches("refused the key secret").count(), 3, "{output}");
}

#[test]
fn more_skipped_keys_than_the_marker_records_are_sent_again() {
    let backup = backup_with_secrets(300);
    let target = Server::start();
    // Nothing shows that the first range has ended, so this waits for several chances to record it.
    let polls = Cell::new(0);
    let _delayed = interrupt_restore(&target, path(&backup), "", |_| polls.replace(polls.get() + 1) > 100);
    restore(&target, path(&backup), "", 0, "resuming");
    assert_eq!(target.connect().number("DBSIZE"), 302);
}

#[test]
fn progress_that_exceeds_the_size_limit_does_not_stop_a_restore() {
    let backup = backup_with_secrets(100);
    let target = Server::with(&["--max-pair-bytes", "1KB"]);
    let polls = Cell::new(0);
    let _delayed = interrupt_restore(&target, path(&backup), "", |_| polls.replace(polls.get() + 1) > 100);
    restore(&target, path(&backup), "", 0, "resuming");
    assert_eq!(target.connect().number("DBSIZE"), 102);
}

fn backup_id(from: &str) -> String {
    let (_, listed) = annulus(&["backups", "--from", from, "--json"]);
    let listed: Value = serde_json::from_str(&listed).expect("JSON");
    listed[0]["id"].as_str().expect("one backup").to_owned()
}

#[test]
fn progress_of_an_older_release_is_resumed_without_losing_its_skipped_keys() {
    let source = Server::start();
    run(&source, "MSET skipped 1 written 2");
    let (backup, _) = back_up(&source, &[]);
    let target = Server::start();
    let positions = json!(vec![[255_u8; 4]; 8]);
    let marker = format!(r#"{{"backup":"{}","run":1,"positions":{positions}}}"#, backup_id(path(&backup)));
    run(&target, &format!("SET written 2; SET {MARKER} {marker}"));
    restore(&target, path(&backup), "", 0, "resuming");
    assert_eq!(bulks(&target.connect().line("MGET skipped written")), ["1", "2"]);
    assert_eq!(target.connect().number("DBSIZE"), 2);
}

#[test]
fn kept_keys_of_every_size_are_listed() {
    let node = Server::start();
    for _ in 0..12 {
        run(&node, &format!("RPUSH large {}", "x".repeat(100_000)));
    }
    run(&node, "MSET string 1 deleted 1; SELECT 3; HSET hash f 1");
    let (backup, _) = back_up(&node, &[]);
    run(&node, "DEL deleted");
    let output = restore(&node, path(&backup), "--existing keep", 0, "1 key written, 3 kept");
    let mut kept: Vec<&str> = output.lines().filter_map(|line| line.strip_prefix("kept: ")).collect();
    kept.sort_unstable();
    assert_eq!(kept, ["hash [database 3]", "large [database 0]", "string [database 0]"]);
}

#[test]
fn hash_whose_fields_have_expired_does_not_delete_the_present_one() {
    let node = Server::start();
    let mut client = node.connect();
    let sizes = [("small", 1), ("chunked", 3), ("large", 40)];
    let mut hashes = Vec::new();
    for (key, fields) in sizes {
        let value = "x".repeat(if fields == 1 { 1 } else { 30_000 });
        let names: Vec<String> = (0..fields).map(|field| field.to_string()).collect();
        for key in [key.to_owned(), format!("{key}-partly")] {
            names.iter().for_each(|name| run(&node, &format!("HSET {key} {name} {value}")));
            hashes.push((key, format!("FIELDS {fields} {}", names.join(" "))));
        }
        run(&node, &format!("HSET {key}-partly lasting old"));
    }
    let expiry = SystemTime::now().duration_since(UNIX_EPOCH).expect("after 1970").as_millis() + 10_000;
    hashes.iter().for_each(|(key, fields)| run(&node, &format!("HPEXPIREAT {key} {expiry} {fields}")));
    run(&node, &format!("SET string old PXAT {expiry}"));
    let (backup, output) = back_up(&node, &[]);
    assert!(output.contains("7 keys"), "{output}");
    wait_until("the expiry", || node.connect().number("EXISTS string") == 0);
    for (key, _) in sizes {
        run(&node, &format!("HSET {key} lasting new; HSET {key}-partly lasting new"));
    }
    run(&node, "SET string new");

    let output = restore(&node, path(&backup), "--existing replace", 0, "is restored");
    for (key, _) in sizes {
        assert_eq!(bulks(&client.line(&format!("HGETALL {key}"))), ["lasting", "new"], "{key}");
        assert_eq!(bulks(&client.line(&format!("HGETALL {key}-partly"))), ["lasting", "old"], "{key}");
        assert!(output.contains(&format!("expired: {key} [database 0]")), "{output}");
    }
    assert!(output.contains("expired: string [") && output.contains("3 keys written, 0 kept, 4 expired"), "{output}");
    restore(&node, path(&backup), "--existing replace --dry-run", 0, "would skip 4 keys");
}

#[test]
fn settings_that_were_at_their_default_are_restored() {
    const FLAGS: &str = "--existing replace --parts settings";
    let nodes = start_cluster(&["--request-timeout", "5s"]);
    let node = &nodes[0];
    wait_until("a write", || node.connect().line("SET key 1") == "+OK\r\n");
    let (without_settings, _) = back_up(node, &[]);
    run(node, "RING CONFIG SET autoscale advise slowlog-max-len 7");
    let (with_settings, _) = back_up(node, &[]);
    run(node, "RING CONFIG SET max-data-bytes 1GB maxmemory-policy allkeys-lru autoscale on autoscale-max 3");
    let changed = settings(node);

    restore(node, path(&with_settings), "--existing keep --parts settings", 0, "is restored");
    restore(node, path(&with_settings), &format!("{FLAGS} --dry-run"), 0, "would");
    assert_eq!(settings(node), changed);
    restore(node, path(&with_settings), FLAGS, 0, "is restored");
    assert_eq!(settings(node), ["autoscale", "advise", "slowlog-max-len", "7"]);
    for node in &nodes {
        wait_until("that eviction is off", || node.connect().line("INFO memory").contains("max_data_bytes:0\r"));
    }
    let output = restore(node, path(&without_settings), FLAGS, 0, "done: reset `slowlog-max-len`");
    assert!(!output.contains("warning") && settings(node).is_empty(), "{output}");
}

#[test]
fn settings_stay_if_the_backup_could_not_read_them() {
    let node = Server::start();
    run(&node, "ACL SETUSER tool on >word %R~* +backup -backup|settings; RING CONFIG SET slowlog-max-len 7");
    let (backup, _) = back_up(&node, &["--user", "tool", "--requirepass", "word"]);
    restore(&node, path(&backup), "--existing replace --parts settings", 1, "these are unchanged: `slowlog-max-len`");
    assert_eq!(settings(&node), ["slowlog-max-len", "7"]);
}
