//! `annulus status`: shows a running node's view of its cluster, as a table or as JSON.
//!
//! It uses ordinary client commands (RING and RING NODES), so it works wherever redis-cli does.

use std::io;
use std::time::Duration;

use annulus_node::Error;
use redis_protocol::resp2::types::OwnedFrame;
use serde_json::{Map, Value};
use tokio::runtime::Builder;

use crate::client::{Access, object, pairs, text, unexpected_reply};
use crate::target::Target;

const REPLY_TIMEOUT: Duration = Duration::from_secs(10);
/// The field of the RING reply that has one map for each data centre.
const DC_LOSS_FIELD: &str = "data-centre-loss";
/// The field of the RING reply that maps each data centre to its replication factor. Older releases have none.
const FACTORS_FIELD: &str = "replicas-by-dc";
/// The field of the RING reply that has one map for each concern. Older releases have none.
const REMEDIES_FIELD: &str = "remedies";

/// One node's view of its cluster.
#[derive(Clone, Debug)]
pub struct ClusterStatus {
    ring: Map<String, Value>,
    nodes: Vec<Map<String, Value>>,
}

/// Queries the node at a `HOST:PORT` address, authenticating if a password is given.
///
/// # Errors
/// Fails if there is no reply, or the reply does not come from a node.
pub fn cluster_status(address: &str, password: &str) -> Result<ClusterStatus, Error> {
    cluster_status_with(address, &Access::with_password(password))
}

/// Like [`cluster_status`], with a user or TLS.
///
/// # Errors
/// Fails if there is no reply, or the reply does not come from a node.
pub fn cluster_status_with(address: &str, access: &Access) -> Result<ClusterStatus, Error> {
    let failed = |source| Error::Machine { tried: "cannot query the node", source };
    let runtime = Builder::new_current_thread().enable_all().build().map_err(failed)?;
    let target = Target::any_node(access);
    let asking = async {
        let timed_out = |_| io::Error::new(io::ErrorKind::TimedOut, format!("{address} is not responding"));
        tokio::time::timeout(REPLY_TIMEOUT, fetch_status(address, &target)).await.map_err(timed_out)?
    };
    runtime.block_on(asking).map_err(failed)
}

pub(crate) async fn fetch_status(address: &str, target: &Target) -> io::Result<ClusterStatus> {
    let mut client = target.connect(address).await?;
    let Value::Object(mut ring) = pairs(client.call(&["RING"]).await?) else { return Err(unexpected_reply()) };
    for field in [DC_LOSS_FIELD, REMEDIES_FIELD] {
        if let Some(Value::Array(maps)) = ring.get_mut(field) {
            maps.iter_mut().for_each(|map| *map = Value::Object(object(map)));
        }
    }
    if let Some(factors) = ring.get_mut(FACTORS_FIELD) {
        *factors = Value::Object(object(factors));
    }
    let OwnedFrame::Array(nodes) = client.call(&["RING", "NODES"]).await? else { return Err(unexpected_reply()) };
    let nodes = nodes.into_iter().map(|node| match pairs(node) {
        Value::Object(node) => Ok(node),
        _ => Err(unexpected_reply()),
    });
    let mut nodes = nodes.collect::<io::Result<Vec<_>>>()?;
    nodes.sort_by_cached_key(|node| ["dc", "zone", "name"].map(|name| node.get(name).map(text)));
    Ok(ClusterStatus { ring, nodes })
}

impl ClusterStatus {
    /// Formats the complete report as JSON.
    #[must_use]
    pub fn json(&self) -> String {
        let mut all = self.ring.clone();
        all.insert("members".into(), self.nodes.iter().cloned().map(Value::Object).collect());
        format!("{:#}\n", Value::Object(all))
    }

    /// Formats the report as a table.
    #[must_use]
    pub fn text(&self) -> String {
        let field = |object: &Map<String, Value>, name| object.get(name).map(text).unwrap_or_default();
        let partitions = self.ring.get("arcs").and_then(Value::as_u64).unwrap_or(1).max(1);
        let head = ["node", "clients", "dc", "zone", "weight", "share", "hints", "state", ""];
        let mut rows = vec![head.map(str::to_owned)];
        for node in &self.nodes {
            let held = node.get("arcs").and_then(Value::as_u64).unwrap_or(0);
            let share = format!("{:.1} %", held as f64 * 100.0 / partitions as f64);
            let [name, clients, dc, zone, weight, hints, state] =
                ["name", "clients", "dc", "zone", "weight", "hints", "state"].map(|name| field(node, name));
            rows.push([name, clients, dc, zone, weight, share, hints, state, self.remarks(node)]);
        }
        let [nodes, epoch, replicas, moving] =
            ["nodes", "epoch", "replicas", "moving-arcs"].map(|name| field(&self.ring, name));
        let factors = self.ring.get(FACTORS_FIELD).and_then(Value::as_object);
        let replicas = match factors.filter(|factors| factors.values().any(|factor| text(factor) != replicas)) {
            Some(factors) => {
                Vec::from_iter(factors.iter().map(|(dc, factor)| format!("{factor} in {dc}"))).join(" and ")
            }
            None => format!("{replicas} per data centre"),
        };
        let level =
            self.ring.get("protocol-level").map(|level| format!(", protocol level {level}")).unwrap_or_default();
        let mut text = format!(
            "{nodes} nodes, epoch {epoch}, replication factor {replicas}, {moving} of {partitions} partitions moving{level}\n\n"
        );
        rows.iter().for_each(|row| text.push_str(&format_row(row, &rows)));
        let sections = [
            ("if a data centre is lost", self.dc_loss_lines(partitions)),
            ("in progress", self.progress()),
            ("in progress on the queried node", self.lines("scans")),
            ("upgrade", self.lines("upgrade")),
            ("warnings from the queried node", self.lines("concerns")),
            ("advisories", self.lines("advisories")),
        ];
        for (heading, lines) in sections {
            if !lines.is_empty() {
                text.push_str(&format!("\n{heading}:\n"));
                lines.iter().for_each(|line| text.push_str(&format!("  {line}\n")));
            }
        }
        text
    }

    /// Returns progress lines for joining and leaving nodes and for moving partitions. A node on an older release
    /// reports none.
    #[must_use]
    pub(crate) fn progress(&self) -> Vec<String> {
        self.lines("progress")
    }

    /// Describes the effect of losing each data centre, if there are several.
    fn dc_loss_lines(&self, partitions: u64) -> Vec<String> {
        let losses = self.ring.get(DC_LOSS_FIELD).and_then(Value::as_array).filter(|losses| losses.len() > 1);
        let line = |loss: &Value| {
            let [dc, short, voters, left, remedy] =
                ["dc", "arcs-without-quorum", "voters", "voters-left", "remedy"].map(|name| text(&loss[name]));
            let quorum = if short == "0" {
                "stays available".to_owned()
            } else {
                format!("fails for {short} of {partitions} partitions")
            };
            format!("{dc}: QUORUM {quorum}, {left} of {voters} voters left; if it never returns: {remedy}")
        };
        losses.into_iter().flatten().map(line).collect()
    }

    fn lines(&self, name: &str) -> Vec<String> {
        self.ring.get(name).and_then(Value::as_array).into_iter().flatten().map(text).collect()
    }

    /// Returns the value of the field `name` for each node.
    pub(crate) fn node_values<'a>(&'a self, name: &'a str) -> impl Iterator<Item = String> + 'a {
        self.nodes.iter().map(move |node| node.get(name).map(text).unwrap_or_default())
    }

    /// Returns the remarks shown next to a node's state.
    fn remarks(&self, node: &Map<String, Value>) -> String {
        let is_open = |node: &Map<String, Value>, word| node.get("password").is_some_and(|value| value == word);
        let open = is_open(node, "no") && self.nodes.iter().any(|node| is_open(node, "yes"));
        let open = open.then(|| "no password set: all keys are accessible through this node".to_owned());
        let others = Some(health_remark(node)).filter(|remark| !remark.is_empty());
        others.into_iter().chain(open).collect::<Vec<_>>().join("; ")
    }
}

/// Returns a remark on a node's clock or reachability.
fn health_remark(node: &Map<String, Value>) -> String {
    let clock_off_ms = node.get("clock-off-ms").and_then(Value::as_i64).unwrap_or(0);
    if clock_off_ms != 0 {
        let side = if clock_off_ms > 0 { "ahead" } else { "behind" };
        return format!("its clock is {} ms {side}", clock_off_ms.unsigned_abs());
    }
    let accusers = node.get("accusers").and_then(Value::as_array).filter(|accusers| !accusers.is_empty());
    match accusers {
        Some(accusers) => format!("heartbeats missed by {}", accusers.iter().map(text).collect::<Vec<_>>().join(", ")),
        None if node.get("self").map(text).as_deref() == Some("1") => "queried".to_owned(),
        None => String::new(),
    }
}

fn format_row(row: &[String; 9], rows: &[[String; 9]]) -> String {
    let widths = (0..row.len()).map(|column| rows.iter().map(|row| row[column].chars().count()).max().unwrap_or(0));
    let cells: Vec<String> = row.iter().zip(widths).map(|(cell, width)| format!("{cell:<width$}")).collect();
    format!("{}\n", cells.join("  ").trim_end())
}

#[cfg(test)]
mod tests {
    use redis_protocol::resp2::decode::decode;
    use serde_json::Value;

    use super::ClusterStatus;
    use crate::client::pairs;

    #[test]
    fn status_renders_as_table_and_json() {
        let object = |text: &str| match pairs(decode(text.as_bytes()).unwrap().unwrap().0) {
            Value::Object(object) => object,
            other => panic!("{other}"),
        };
        let ring = object(
            "*10\r\n$8\r\nconcerns\r\n*1\r\n$4\r\nhelp\r\n$5\r\nepoch\r\n:2\r\n$5\r\nnodes\r\n:1\r\n$4\r\narcs\r\n:1024\r\n$8\r\nreplicas\r\n:3\r\n",
        );
        let node = |text: &str| object(&text.replace('\n', "\r\n"));
        let one = node(
            "*16\n$4\nname\n$2\nn1\n$4\narcs\n:512\n$4\nself\n:1\n$2\ndc\n$3\ndc1\n$4\nzone\n$1\nz\n$5\nhints\n:0\n\
             $5\nstate\n$2\nup\n$8\naccusers\n*0\n",
        );
        let two = node(
            "*12\n$4\nname\n$2\nn2\n$4\narcs\n:512\n$4\nself\n:0\n$5\nhints\n:17\n$5\nstate\n$4\ndown\n\
             $8\naccusers\n*2\n$2\nn1\n$2\nn3\n",
        );
        let cluster_status = ClusterStatus { ring, nodes: vec![one, two] };
        let text = cluster_status.text();
        assert!(
            text.starts_with("1 nodes, epoch 2") && text.ends_with("\n\nwarnings from the queried node:\n  help\n"),
            "{text}"
        );
        let rows: Vec<Vec<&str>> = text.lines().skip(2).map(|line| line.split_whitespace().collect()).collect();
        assert_eq!(rows[0], ["node", "clients", "dc", "zone", "weight", "share", "hints", "state"]);
        assert_eq!(rows[1], ["n1", "dc1", "z", "50.0", "%", "0", "up", "queried"]);
        assert_eq!(rows[2], ["n2", "50.0", "%", "17", "down", "heartbeats", "missed", "by", "n1,", "n3"]);
        assert!(text.contains("\nn2                       "), "columns stand below each other: {text}");
        let json: Value = serde_json::from_str(&cluster_status.json()).unwrap();
        assert_eq!((&json["epoch"], &json["members"][0]["name"]), (&Value::from(2), &Value::from("n1")));
        assert_eq!(json["members"][1]["accusers"], serde_json::json!(["n1", "n3"]));
    }
}
