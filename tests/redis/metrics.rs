//! Tests that `/metrics` exports every metric in the catalogue, with values that match the clients' activity.

use std::collections::BTreeSet;
use std::io::Write as _;
use std::process::{Command, Stdio};

use annulus_base::metrics::{self, catalogue};

use crate::bootstrap::{all_are_connected, start_cluster, wait_until};
use crate::server::Server;

/// Returns the value of the sample named `start`.
fn sample(text: &str, start: &str) -> Option<f64> {
    text.lines().find_map(|line| line.strip_prefix(start)?.strip_prefix(' ')?.parse().ok())
}

/// Returns the catalogue's metrics that `text` does not contain.
fn missing(text: &str) -> Vec<&'static str> {
    let is_shown = |name: &str| {
        text.lines().any(|line| line.strip_prefix("# TYPE ").is_some_and(|rest| rest.starts_with(&format!("{name} "))))
    };
    metrics::all().map(|metric| metric.name).filter(|name| !is_shown(name)).collect()
}

#[test]
fn nodes_write_every_metric_of_the_catalogue() {
    let never_salvaged = catalogue::SUSPECT_DATA.name;
    let first_compared_later = "annulus_copies_alike_age_seconds";
    let pki = crate::tls::pki::Pki::new("ca");
    let flags = pki.flags("node") + " --tls-http optional";
    let flags: Vec<&str> = flags.split(' ').collect();
    let nodes = start_cluster(&flags);
    wait_until("that all are connected", || all_are_connected(&nodes));
    for node in &nodes {
        let mut client = node.connect();
        client.check(&[("SET a 1", "+OK\r\n"), ("GET a", "$1\r\n1\r\n")]);
        assert!(client.line("NONSENSE").starts_with("-ERR"));
        let mut missing = missing(&node.http("/metrics"));
        missing.retain(|name| *name != first_compared_later);
        assert_eq!(missing, [never_salvaged]);
    }
    wait_until("that copies were compared", || {
        nodes.iter().any(|node| !missing(&node.http("/metrics")).contains(&first_compared_later))
    });
    let standalone = Server::with(&flags);
    let mut client = standalone.connect();
    assert!(client.line("NONSENSE").starts_with("-ERR"));
    client.check(&[("GET a", "$-1\r\n")]);
    let is_cluster_only = |name: &&str| {
        ["hints", "handoff", "exchange", "coordinated", "peer", "copies", "move"].iter().any(|word| name.contains(word))
    };
    let (cluster_only, others): (Vec<_>, Vec<_>) =
        missing(&standalone.http("/metrics")).into_iter().partition(is_cluster_only);
    assert_eq!((cluster_only.len(), others), (31, vec![never_salvaged]), "{cluster_only:?}");
}

/// The warnings of `promtool` about older metric names are known. Only CI must have the tool.
#[test]
fn promtool_reports_only_known_problems() {
    let server = Server::start();
    server.connect().check(&[("SET a 1", "+OK\r\n")]);
    let answer = server.http("/metrics");
    let (_, text) = answer.split_once("\r\n\r\n").expect("a head, then a body");
    let promtool =
        Command::new("promtool").args(["check", "metrics"]).stdin(Stdio::piped()).stderr(Stdio::piped()).spawn();
    let Ok(mut promtool) = promtool else {
        assert!(std::env::var_os("CI").is_none(), "promtool is not installed");
        return;
    };
    promtool.stdin.take().expect("a pipe").write_all(text.as_bytes()).expect("it reads");
    let output = promtool.wait_with_output().expect("a child of this process");
    let complaints: BTreeSet<String> = String::from_utf8_lossy(&output.stderr).lines().map(str::to_owned).collect();
    let known: BTreeSet<String> = include_str!("../data/metrics-known.txt").lines().map(str::to_owned).collect();
    assert_eq!(complaints, known);
}

#[test]
fn histograms_agree_with_the_calls() {
    let server = Server::with(&["--durability", "sync"]);
    let mut client = server.connect();
    for _ in 0..7 {
        client.check(&[("SET a 1", "+OK\r\n"), ("SET b 1 EX 100", "+OK\r\n"), ("SET a 2 XX", "+OK\r\n")]);
    }
    client.send_bytes("GET a\r\n".repeat(100).as_bytes());
    (0..100).for_each(|_| assert_eq!(client.reply(), b"$1\r\n2\r\n"));
    client.check(&[
        ("CONSISTENCY READ ONE", "+OK\r\n"),
        ("GET a", "$1\r\n2\r\n"),
        ("MULTI", "+OK\r\n"),
        ("INCR a", "+QUEUED\r\n"),
        ("EXEC", "*1\r\n:3\r\n"),
        ("DBSIZE", ":2\r\n"),
    ]);
    let text = server.http("/metrics");
    let of = |part: &str, labels: &str| {
        let name = format!("annulus_command_duration_seconds_{part}{{{labels}}}");
        sample(&text, &name).unwrap_or_else(|| panic!("{name}: {text}"))
    };
    for (family, level, calls) in [
        ("read", "QUORUM", 100.0),
        ("read", "ONE", 1.0),
        ("write", "QUORUM", 14.0),
        ("update", "QUORUM", 7.0),
        ("transaction", "QUORUM", 1.0),
        ("whole", "ONE", 1.0),
    ] {
        let labels = format!("family=\"{family}\",level=\"{level}\"");
        let (count, sum) = (of("count", &labels), of("sum", &labels));
        assert_eq!(count, calls, "{family} at {level}");
        let buckets = metrics::BOUNDS_NS.map(|bound| {
            let bound = bound as f64 / 1e9;
            (bound, of("bucket", &format!("{labels},le=\"{bound}\"")))
        });
        assert!(buckets.is_sorted_by_key(|(_, below)| *below), "{buckets:?}");
        assert_eq!(of("bucket", &format!("{labels},le=\"+Inf\"")), count);
        // Each observation exceeds the previous bucket's bound and is at most its own.
        let mut least = (0.0, 0.0, 0.0);
        for (bound, below) in buckets {
            least = (least.0 + (below - least.1) * least.2, below, bound);
        }
        assert!(sum > least.0, "{sum} s, {buckets:?}");
    }
    let calls = sample(&text, "annulus_command_calls_total{command=\"set\"}");
    assert_eq!(calls, Some(21.0));
    // Each write was acknowledged only once it was durable, so each had its own fsync.
    let syncs = sample(&text, "annulus_log_sync_duration_seconds_count").unwrap_or_default();
    let commits = sample(&text, "annulus_commit_duration_seconds_count").unwrap_or_default();
    assert!(syncs >= 22.0 && commits == 22.0, "{syncs} syncs, {commits} waits");
}

#[test]
fn quorums_are_counted_by_result() {
    let mut nodes = start_cluster(&[]);
    wait_until("that all are connected", || all_are_connected(&nodes));
    let mut client = nodes[0].connect();
    let quorums =
        |node: &Server, labels: &str| sample(&node.http("/metrics"), &format!("annulus_quorums_total{{{labels}}}"));
    let failed = "kind=\"write\",level=\"QUORUM\",result=\"unavailable\"";
    assert_eq!(quorums(&nodes[0], failed), Some(0.0), "it is there before the first");
    client.check(&[("SET a 1", "+OK\r\n"), ("SET b 1", "+OK\r\n"), ("GET a", "$1\r\n1\r\n")]);
    assert_eq!(quorums(&nodes[0], "kind=\"write\",level=\"QUORUM\",result=\"met\""), Some(2.0));
    assert_eq!(quorums(&nodes[0], "kind=\"read\",level=\"QUORUM\",result=\"met\""), Some(1.0));
    let text = nodes[0].http("/metrics");
    let partitions = sample(&text, "annulus_arcs");
    assert!(partitions > Some(0.0) && sample(&text, "annulus_arcs_without_quorum") == Some(0.0), "{text}");
    assert_eq!(sample(&text, "annulus_writable"), Some(1.0));
    for node in &mut nodes[1..] {
        node.signal(rustix::process::Signal::KILL);
        node.wait_until_it_ends();
    }
    wait_until("that writes are refused at once", || client_is_refused(&nodes[0]));
    assert!(quorums(&nodes[0], failed) >= Some(1.0));
    let text = nodes[0].http("/metrics");
    assert_eq!(
        (sample(&text, "annulus_arcs_without_quorum"), sample(&text, "annulus_writable")),
        (partitions, Some(0.0))
    );
}

fn client_is_refused(node: &Server) -> bool {
    node.connect().line("SET a 2").starts_with("-UNAVAILABLE")
}
