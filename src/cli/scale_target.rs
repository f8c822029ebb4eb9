//! Fetches the desired node count from a running cluster with `RING SCALE`. Used by `annulus local --scale` and
//! `annulus scaler`.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::time::Duration;

use serde_json::{Map, Value};
use tokio::time::timeout;

use crate::client::{object, pairs, text, unexpected_reply};
use crate::target::Target;

const REPLY_TIMEOUT: Duration = Duration::from_secs(3);

/// A parsed `RING SCALE` reply.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct ScaleTarget {
    /// The autoscale mode. The node counts should be acted on only if it is `on`. Empty while no node makes scaling
    /// decisions.
    pub(crate) mode: String,
    /// For each data centre, the desired node count and the names of its nodes.
    pub(crate) dcs: BTreeMap<String, (u32, BTreeSet<String>)>,
    /// The client addresses of the nodes.
    pub(crate) addresses: Vec<String>,
    /// Recent scaling decisions with their times, oldest first.
    pub(crate) decisions: Vec<(u64, String)>,
}

impl ScaleTarget {
    /// Queries the node at a `HOST:PORT` address.
    pub(crate) async fn fetch(address: &str, target: &Target) -> io::Result<ScaleTarget> {
        let asking = async { target.connect(address).await?.call(&["RING", "SCALE"]).await };
        let timed_out = |_| io::Error::new(io::ErrorKind::TimedOut, format!("{address} is not responding"));
        match pairs(timeout(REPLY_TIMEOUT, asking).await.map_err(timed_out)??) {
            Value::Object(reply) => Ok(ScaleTarget::parse(&reply)),
            _ => Err(unexpected_reply()),
        }
    }

    fn parse(reply: &Map<String, Value>) -> ScaleTarget {
        let list = |name| reply.get(name).and_then(Value::as_array).into_iter().flatten().map(object);
        let word = |object: &Map<String, Value>, name| object.get(name).map(text).unwrap_or_default();
        let number = |object: &Map<String, Value>, name| object.get(name).and_then(Value::as_u64).unwrap_or(0);
        let dcs = list("data-centres").map(|dc| (word(&dc, "dc"), (number(&dc, "wanted") as u32, BTreeSet::new())));
        let mut dcs: BTreeMap<String, (u32, BTreeSet<String>)> = dcs.collect();
        for node in list("nodes") {
            if let Some((_, names)) = dcs.get_mut(&word(&node, "dc")) {
                names.insert(word(&node, "name"));
            }
        }
        let mut decisions: Vec<(u64, String)> =
            list("decisions").map(|decision| (number(&decision, "at-ms"), word(&decision, "says"))).collect();
        decisions.reverse();
        let addresses = list("nodes").map(|node| word(&node, "clients")).collect();
        ScaleTarget { mode: word(reply, "autoscale"), dcs, addresses, decisions }
    }
}

#[cfg(test)]
mod tests {
    use redis_protocol::resp2::decode::decode;
    use serde_json::Value;

    use super::ScaleTarget;
    use crate::client::pairs;

    #[test]
    fn parses_ring_scale_reply() {
        let text = "*8\n$9\nautoscale\n$2\non\n$12\ndata-centres\n*1\n*4\n$2\ndc\n$3\ndc1\n$6\nwanted\n:4\n$5\nnodes\n*1\n*6\n\
                    $4\nname\n$2\nn1\n$2\ndc\n$3\ndc1\n$7\nclients\n$3\na:1\n$9\ndecisions\n*2\n*4\n$5\nat-ms\n:8\n$4\nsays\n$1\nb\n\
                    *4\n$5\nat-ms\n:7\n$4\nsays\n$1\na\n";
        let frame = decode(text.replace('\n', "\r\n").as_bytes()).expect("RESP").expect("whole").0;
        let Value::Object(reply) = pairs(frame) else { panic!("no map") };
        let target = ScaleTarget::parse(&reply);
        assert_eq!(target.dcs["dc1"], (4, ["n1".to_owned()].into()));
        assert_eq!((target.mode.as_str(), target.addresses), ("on", vec!["a:1".to_owned()]));
        assert_eq!(target.decisions, [(7, "a".to_owned()), (8, "b".to_owned())]);
        assert_eq!(ScaleTarget::parse(&serde_json::Map::new()), ScaleTarget::default());
    }
}
