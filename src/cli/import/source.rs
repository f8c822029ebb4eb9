//! The running Redis or Valkey that an import reads, and the primaries that it consists of.

use std::io;
use std::time::Duration;

use annulus_base::types::{hash_slot, plain};
use redis_protocol::resp2::types::OwnedFrame;
use serde::{Deserialize, Serialize};
use tokio::time::timeout;

use crate::Access;
use crate::client::{ErrorReply, NodeClient, host_of};
use crate::import::connections::into_bytes;
use crate::import::error::LiveError;
use crate::import::resharding::check_not_resharding;

/// How long the source may take to accept a connection or to answer a short command.
const TIMEOUT: Duration = Duration::from_secs(5);

/// The slots of a primary, as sorted ranges of first and last slot. Empty for a server that is not in a cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct Slots(Vec<(u16, u16)>);

impl Slots {
    pub(super) fn is_cluster(&self) -> bool {
        !self.0.is_empty()
    }

    pub(super) fn has_key(&self, key: &[u8]) -> bool {
        if !self.is_cluster() {
            return true;
        }
        let slot = hash_slot(key).0;
        self.0.get(self.0.partition_point(|(_, last)| *last < slot)).is_some_and(|(first, _)| *first <= slot)
    }
}

/// A server with a replication stream of its own.
#[derive(Clone, Debug, Default)]
pub(super) struct Primary {
    pub(super) address: String,
    pub(super) slots: Slots,
    /// The addresses of its replicas in a cluster.
    pub(super) replicas: Vec<String>,
}

/// Parses the reply to `CLUSTER SLOTS` from the server at `asked`. The primaries are sorted by their slots.
pub(super) fn parse_slots(reply: &OwnedFrame, asked: &str) -> Option<Vec<Primary>> {
    use OwnedFrame::{Array, BulkString, Integer};
    let address = |node: &OwnedFrame| {
        let Array(node) = node else { return None };
        let [host, Integer(port), ..] = node.as_slice() else { return None };
        // A server that does not know its own address is at the one that was asked.
        let host = match host {
            BulkString(host) if !host.is_empty() => plain(std::str::from_utf8(host).ok()?).to_string(),
            _ => host_of(asked).to_owned(),
        };
        Some(join_address(&host, *port))
    };
    let (Array(ranges), mut primaries) = (reply, Vec::<Primary>::new()) else { return None };
    for range in ranges {
        let Array(range) = range else { return None };
        let [Integer(first), Integer(last), primary, replicas @ ..] = range.as_slice() else { return None };
        let (range, primary) = ((u16::try_from(*first).ok()?, u16::try_from(*last).ok()?), address(primary)?);
        match primaries.iter_mut().find(|known| known.address == primary) {
            Some(known) => known.slots.0.push(range),
            None => {
                let replicas = replicas.iter().filter_map(address).collect();
                primaries.push(Primary { address: primary, slots: Slots(vec![range]), replicas });
            }
        }
    }
    primaries.iter_mut().for_each(|primary| primary.slots.0.sort_unstable());
    primaries.sort_by(|one, other| one.slots.cmp(&other.slots));
    Some(primaries)
}

pub(super) fn join_address(host: &str, port: i64) -> String {
    if host.contains(':') { format!("[{host}]:{port}") } else { format!("{host}:{port}") }
}

/// The server that `--from` names.
#[derive(Clone, Debug)]
pub(super) struct Source {
    pub(super) address: String,
    pub(super) access: Access,
}

impl Source {
    /// Returns the server itself, or the primaries of its cluster that own slots. Fails unless those have all keys.
    pub(super) async fn primaries(&self) -> Result<Vec<Primary>, LiveError> {
        let owners = self.slot_owners().await?;
        if !owners.iter().any(|owner| owner.slots.is_cluster()) {
            return Ok(owners);
        }
        check_not_resharding(&owners, &self.access).await?;
        // A migration may have ended just before the check.
        self.slot_owners().await
    }

    async fn slot_owners(&self) -> Result<Vec<Primary>, LiveError> {
        let found = async {
            let mut server = SourceClient::connect(&self.address, &self.access).await?;
            let info = server.info("cluster").await?;
            if info_field(&info, "collection_max_bytes").is_some() {
                return Err(io::Error::other("it is an Annulus node; copy a cluster with `annulus backup`"));
            }
            if info_field(&info, "cluster_enabled") == Some("1") {
                return server.primaries().await;
            }
            Ok(vec![Primary { address: self.address.clone(), ..Primary::default() }])
        };
        found.await.map_err(|error| source_error(&self.address, &error))
    }
}

/// A connection to one server of the source, for short commands.
pub(super) struct SourceClient {
    pub(super) client: NodeClient,
    pub(super) address: String,
}

impl SourceClient {
    pub(super) async fn connect(address: &str, access: &Access) -> io::Result<SourceClient> {
        let client = timeout(TIMEOUT, NodeClient::connect_unchecked(address, access)).await??;
        Ok(SourceClient { client, address: address.to_owned() })
    }

    pub(super) async fn call(&mut self, words: &[&str]) -> io::Result<OwnedFrame> {
        timeout(TIMEOUT, self.client.call(words)).await?
    }

    pub(super) async fn info(&mut self, section: &str) -> io::Result<String> {
        Ok(String::from_utf8_lossy(&into_bytes(self.call(&["INFO", section]).await?)?).into_owned())
    }

    pub(super) async fn primaries(&mut self) -> io::Result<Vec<Primary>> {
        let primaries = parse_slots(&self.call(&["CLUSTER", "SLOTS"]).await?, &self.address);
        primaries.filter(|found| !found.is_empty()).ok_or_else(|| io::Error::other("its cluster has no slots assigned"))
    }
}

/// Returns a field of a reply to INFO.
pub(crate) fn info_field<'a>(info: &'a str, name: &str) -> Option<&'a str> {
    info.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':'))
}

/// Returns the databases that a reply to INFO lists, and database 0, because a proxy may list none.
pub(super) fn databases_with_keys(info: &str) -> Vec<u64> {
    let listed = info.lines().filter_map(|line| line.strip_prefix("db")?.split_once(':')?.0.parse::<u64>().ok());
    listed.filter(|number| *number != 0).chain([0]).collect()
}

/// Describes a failure of the source at `address`, with the flags that concern the source.
pub(super) fn source_error(address: &str, error: &io::Error) -> LiveError {
    use io::ErrorKind::{ConnectionReset, InvalidData, UnexpectedEof};
    let text = error.to_string();
    let what = match ErrorReply::text_of(error) {
        Some(why) if why.starts_with("NOAUTH") || why.starts_with("WRONGPASS") => {
            format!("{why} Pass its password with --from-pass-file, and a user with --from-user.")
        }
        Some(why) => why.to_owned(),
        None if error.kind() == InvalidData && text.starts_with("unexpected reply") => {
            "unexpected reply: it is not a Redis or Valkey server".to_owned()
        }
        None if text.contains("requires a client certificate") => format!("{text}; pass --from-cert and --from-key"),
        None if matches!(error.kind(), ConnectionReset | UnexpectedEof) => {
            format!("{text}; if it uses TLS, write rediss://, and pass --from-cert if it asks for a certificate")
        }
        None => ["cacert", "cert", "key", "sni", "insecure"]
            .iter()
            .fold(text, |text, flag| text.replace(&format!("--{flag}"), &format!("--from-{flag}"))),
    };
    LiveError::Failed(format!("source {address}: {what}"))
}
