//! The layers of modules inside a crate. Cargo enforces those between crates.

use std::collections::{BTreeMap, BTreeSet};

use crate::rules::expect;
use crate::source::Source;

/// The modules of one crate, lowest layer first. A module may use only the layers before its own.
type Layers = &'static [&'static [&'static str]];

const MODEL: Layers = &[&["causality", "collection", "ring", "paxos", "membership"], &["quorum"]];
const KV: Layers = &[
    &["grace", "planted", "thresholds"],
    &["wire", "ledger", "clock"],
    &["replica", "hints", "peer"],
    &["gossip"],
    &["repair"],
    &["topology"],
    &["coordinator"],
    &["services"],
];
const FRONTEND: Layers = &[&["session"], &["status"], &["command"], &["server"]];

/// The parts of `kv/coordinator`. All may use what its `mod.rs` defines, so calls of `Coordinator`'s methods are not checked.
const COORDINATOR: Layers = &[
    &["backup_token", "cold_reads", "in_flight_work", "large_copy", "receipt", "refusals", "request"],
    &["cluster", "commit_queue", "txn_view"],
    &["peer_calls", "progress", "quarantine", "replica_io"],
    &["cell_loader", "client_memory", "hooks", "leader"],
    &["batch"],
    &["flush_cleanup", "forward", "global", "large_transfer", "snapshot_limit", "uploads"],
    &["catch_up", "local", "repropose"],
    &["replicated", "stats"],
    &["locking", "member_service"],
    &["epochs", "request_class", "scan"],
];

/// The parts that still use later ones. Remove entries; add none.
const BACKWARD_IMPORTS: &[(&str, &[&str])] = &[
    // These two hold the state of later parts.
    ("cluster", &["catch_up", "epochs", "large_transfer", "leader", "quarantine", "stats"]),
    ("commit_queue", &["replicated"]),
    ("txn_view", &["batch"]),
    ("leader", &["catch_up", "replicated"]),
    ("forward", &["replicated"]),
    ("large_transfer", &["catch_up"]),
    ("replicated", &["locking"]),
];

/// Returns the layers of the crate that `path` is in, and the file's top-level module.
fn locate(path: &str) -> Option<(Layers, &str)> {
    let mut parts = path.strip_prefix("src/")?.trim_end_matches(".rs").split('/');
    let (layers, module) = match parts.next()? {
        "model" => (MODEL, parts.next()?),
        "kv" => (KV, parts.next()?),
        "frontend" => (FRONTEND, parts.next()?),
        _ => return None,
    };
    (module != "lib").then_some((layers, module))
}

pub(crate) fn check(source: &Source) -> Vec<String> {
    let Some((layers, module)) = locate(&source.path) else { return Vec::new() };
    let layer_of = |name: &str| layers.iter().position(|layer| layer.contains(&name));
    let Some(own_layer) = layer_of(module) else {
        return vec![source.at(1, &format!("module `{module}` is not in the layer table"))];
    };
    let mut found = Vec::new();
    for mention in &source.mentions {
        let [root, used, ..] = mention.segments.as_slice() else { continue };
        let is_allowed = used == module || layer_of(used).is_some_and(|layer| layer < own_layer);
        if root == "crate" && !is_allowed {
            found.push(source.at(mention.line, &format!("`{module}` may not use `{used}`")));
        }
    }
    found.dedup();
    found
}

/// Returns the part of the coordinator that `path` is in.
fn coordinator_part(path: &str) -> Option<&str> {
    path.strip_prefix("src/kv/coordinator/")?.trim_end_matches(".rs").split('/').next()
}

/// Maps each name that the coordinator's `mod.rs` imports to the part that it comes from.
fn reexports(sources: &[Source]) -> BTreeMap<&str, &str> {
    let roots = sources.iter().filter(|source| coordinator_part(&source.path) == Some("mod"));
    let mut parts = BTreeMap::new();
    for mention in roots.flat_map(|root| &root.mentions).filter(|mention| mention.imported) {
        let names: Vec<&str> = mention.segments.iter().map(String::as_str).collect();
        if let [part, .., name] = names.strip_prefix(&["crate", "coordinator"]).unwrap_or(&names) {
            parts.insert(*name, *part);
        }
    }
    parts
}

/// Checks the order among the parts of the coordinator, outside tests.
pub(crate) fn check_coordinator(sources: &[Source]) -> Vec<String> {
    check_parts(sources, BACKWARD_IMPORTS)
}

fn check_parts(sources: &[Source], exceptions: &[(&str, &[&str])]) -> Vec<String> {
    let layer_of = |name: &str| COORDINATOR.iter().position(|layer| layer.contains(&name));
    let reexports = reexports(sources);
    let allowed: BTreeSet<(&str, &str)> =
        exceptions.iter().flat_map(|(part, used)| used.iter().map(|used| (*part, *used))).collect();
    let mut unused = allowed.clone();
    let mut found = Vec::new();
    for source in sources.iter().filter(|source| !source.is_test(1)) {
        let Some(part) = coordinator_part(&source.path).filter(|part| *part != "mod") else { continue };
        let Some(own_layer) = layer_of(part) else {
            found.push(source.at(1, &format!("part `{part}` is not in the coordinator's layer table")));
            continue;
        };
        for mention in source.mentions.iter().filter(|mention| !source.is_test(mention.line)) {
            let names: Vec<&str> = mention.segments.iter().map(String::as_str).collect();
            let ["crate", "coordinator", name, ..] = names[..] else { continue };
            let used = reexports.get(name).copied().unwrap_or(name);
            if used == part || layer_of(used).is_none_or(|layer| layer < own_layer) {
                continue;
            }
            unused.remove(&(part, used));
            if !allowed.contains(&(part, used)) {
                found.push(source.at(mention.line, &format!("`{part}` may not use `{used}`")));
            }
        }
    }
    found.dedup();
    found.extend(unused.iter().map(|(part, used)| format!("`{part}` no longer uses `{used}`; remove the exception")));
    found
}

#[test]
fn parts_of_the_coordinator_use_only_earlier_ones() {
    let violations = |text: &str, exceptions: &[(&str, &[&str])]| {
        let root =
            Source::parse("src/kv/coordinator/mod.rs", "pub use locking::{LockingTxn}; pub use cluster::Cluster;");
        check_parts(&[root, Source::parse("src/kv/coordinator/batch/plan.rs", text)], exceptions)
    };
    assert!(violations("use crate::coordinator::{Cluster, Coordinator, batch::Batch};", &[]).is_empty());
    for text in ["use crate::coordinator::LockingTxn;", "use crate::coordinator::locking::log::Log;"] {
        assert_eq!(violations(text, &[]), ["src/kv/coordinator/batch/plan.rs:1: `batch` may not use `locking`"]);
        assert!(violations(text, &[("batch", &["locking"])]).is_empty());
    }
    assert_eq!(violations("", &[("batch", &["locking"])]), ["`batch` no longer uses `locking`; remove the exception"]);
}

#[test]
fn only_lower_layers_may_be_used() {
    expect("src/kv/replica/mod.rs", "use crate::{clock::TimeSource, replica::Replica};", &[]);
    expect(
        "src/kv/replica/mod.rs",
        "use crate::{\n wire::Frame,\n repair::{A, B}\n};",
        &["mod.rs:4: `replica` may not use `repair`"],
    );
    expect("src/kv/replica/mod.rs", "fn f() { crate::hints::open() }", &["may not use `hints`"]);
    expect("src/kv/replica/mod.rs", "const X: &str = \"crate::repair\"; // crate::repair", &[]);
    expect("src/kv/coordinator/mod.rs", "use crate::services::Backups;", &["`coordinator` may not use `services`"]);
    expect("src/model/quorum/mod.rs", "use crate::{causality, ring};", &[]);
    expect("src/model/ring/mod.rs", "use crate::quorum::Level;", &["may not use `quorum`"]);
    expect("src/frontend/command/mod.rs", "use crate::server::Server;", &["may not use `server`"]);
    expect("src/storage/wal/mod.rs", "use crate::engine::Engine;", &[]);
    expect("src/kv/unknown/mod.rs", "", &["`unknown` is not in the layer table"]);
}
