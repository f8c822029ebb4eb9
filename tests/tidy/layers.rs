//! The layers of modules inside a crate. Cargo enforces those between crates.

use crate::rules::expect;
use crate::source::Source;

/// The modules of one crate, lowest layer first. A module may use only the layers before its own.
type Layers = &'static [&'static [&'static str]];

const MODEL: Layers = &[&["causality", "collection", "ring", "paxos", "membership"], &["quorum"]];
const KV: Layers = &[
    &["planted", "thresholds"],
    &["wire", "ledger", "clock"],
    &["replica", "hints", "peer"],
    &["gossip"],
    &["repair"],
    &["topology"],
    &["coordinator"],
    &["services"],
];
const FRONTEND: Layers = &[&["session"], &["status"], &["command"], &["server"]];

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
