//! Keeps the manual's list of the missing commands of Redis 7.2 true.

use std::collections::BTreeSet;

use crate::server::{Server, bulks};

/// The reply of Redis 7.2.11 to `COMMAND LIST`, sorted.
const REDIS_COMMANDS: &str = include_str!("../data/redis-7.2-commands.txt");
const PAGE: &str = include_str!("../../docs/differences.md");

/// The names in the first column of the table whose header starts with `header`, written as `COMMAND LIST` does.
fn listed(header: &str) -> BTreeSet<String> {
    let rows = PAGE.lines().skip_while(|line| !line.starts_with(header)).skip(2);
    let cells = rows.map_while(|row| row.strip_prefix("| ")?.split_once(" | "));
    let names = cells.flat_map(|(names, reason)| {
        assert!(reason.len() > 10, "{names} needs a reason");
        names.split(", ")
    });
    names.map(|name| name.to_lowercase().replace(' ', "|")).collect()
}

#[test]
fn the_manual_lists_every_missing_command_of_redis() {
    let server = Server::start();
    let mut client = server.connect();
    let refused = listed("| Always refused |");
    assert!(!refused.is_empty());
    for name in refused {
        let line = match name.as_str() {
            "swapdb" | "psync" => format!("{name} 0 1"),
            _ => name.replace('|', " "),
        };
        let reply = client.line(&line);
        assert!(reply.starts_with("-ERR") && !reply.contains("unknown") && !reply.contains("arguments"), "{reply}");
    }
    let known = BTreeSet::from_iter(bulks(&client.line("COMMAND LIST")));
    let missing: BTreeSet<String> =
        REDIS_COMMANDS.lines().map(str::to_owned).filter(|it| !known.contains(it)).collect();
    let listed = listed("| Unknown command |");
    let (unlisted, present): (Vec<_>, Vec<_>) =
        (missing.difference(&listed).collect(), listed.difference(&missing).collect());
    assert!(
        unlisted.is_empty() && present.is_empty(),
        "add to docs/differences.md: {unlisted:?}; remove from it: {present:?}"
    );
}

#[test]
fn tools_find_no_replicas() {
    let server = Server::start();
    let mut client = server.connect();
    let id = client.line("CLUSTER MYID").lines().nth(1).expect("a bulk string").to_owned();
    client.check(&[
        (&format!("CLUSTER REPLICAS {id}"), "*0\r\n"),
        ("CLUSTER SLAVES other", "-ERR Unknown node other\r\n"),
        ("CLUSTER SAVECONFIG", "+OK\r\n"),
        ("LOLWUT", "$17\r\nRedis ver. 7.4.0\n\r\n"),
        ("MEMORY MALLOC-STATS", "$45\r\nStats not supported for the current allocator\r\n"),
    ]);
}
