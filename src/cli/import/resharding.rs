//! Detects that a Redis Cluster is moving slots.
//!
//! `CLUSTER SLOTS` shows neither a half-moved slot nor a primary that has no slot yet. To a replica, a key that migrates
//! looks deleted. Each primary lists its open slots only in its own line of `CLUSTER NODES`, so all have to be asked.

use std::collections::BTreeSet;
use std::io;
use std::net::SocketAddr;

use annulus_base::types::plain;

use crate::Access;
use crate::client::ErrorReply;
use crate::import::connections::into_bytes;
use crate::import::error::LiveError;
use crate::import::source::{Primary, SourceClient, join_address, source_error};

/// A line of `CLUSTER NODES`.
struct NodeLine<'a> {
    /// `ip:port@bus-port,hostname`
    endpoint: &'a str,
    flags: &'a str,
    /// Ranges, and open slots as `[slot->-node]` or `[slot-<-node]`.
    slots: Vec<&'a str>,
}

impl NodeLine<'_> {
    fn has_flag(&self, flag: &str) -> bool {
        self.flags.split(',').any(|found| found == flag)
    }

    /// A failed primary stays listed without slots after its replica has replaced it, and serves nothing.
    fn is_primary_without_slots(&self) -> bool {
        self.has_flag("master") && self.slots.is_empty() && !self.has_flag("fail") && !self.has_flag("noaddr")
    }

    fn address(&self, prefers_hostname: bool) -> Option<String> {
        let (ip, port) = self.endpoint.split('@').next()?.rsplit_once(':')?;
        let hostname = self.endpoint.split(',').nth(1).filter(|name| prefers_hostname && !name.is_empty());
        Some(join_address(&plain(hostname.unwrap_or(ip)), port.parse().ok()?))
    }
}

/// One server's reply to `CLUSTER NODES`.
pub(super) struct ClusterNodes(String);

impl ClusterNodes {
    pub(super) async fn read(server: &mut SourceClient) -> io::Result<ClusterNodes> {
        let reply = into_bytes(server.call(&["CLUSTER", "NODES"]).await.map_err(name_missing_permission)?)?;
        Ok(ClusterNodes(String::from_utf8_lossy(&reply).into_owned()))
    }

    fn lines(&self) -> impl Iterator<Item = NodeLine<'_>> {
        self.0.lines().filter_map(|line| {
            let mut words = line.split_whitespace();
            Some(NodeLine { endpoint: words.nth(1)?, flags: words.next()?, slots: words.skip(5).collect() })
        })
    }

    /// Returns a slot that the server is migrating or importing.
    pub(super) fn open_slot(&self) -> Option<u16> {
        self.lines()
            .flat_map(|line| line.slots)
            .find_map(|word| word.strip_prefix('[')?.split('-').next()?.parse().ok())
    }
}

/// No other command shows open slots, so the import cannot go on without this one.
fn name_missing_permission(error: io::Error) -> io::Error {
    if !ErrorReply::text_of(&error).is_some_and(|why| why.starts_with("NOPERM ")) {
        return error;
    }
    let advice = "The import needs CLUSTER NODES to notice slots that are moving: grant its user `+cluster|nodes` on every \
                  server of the source, including replicas";
    io::Error::new(io::ErrorKind::PermissionDenied, format!("{error}. {advice}"))
}

/// Fails if keys may be elsewhere than at the `owners` of their slots, or a primary cannot be asked.
pub(super) async fn check_not_resharding(owners: &[Primary], access: &Access) -> Result<(), LiveError> {
    let mut waiting: Vec<String> = owners.iter().map(|owner| owner.address.clone()).collect();
    let mut seen: BTreeSet<String> = waiting.iter().cloned().collect();
    let prefers_hostname = waiting.iter().all(|address| address.parse::<SocketAddr>().is_err());
    while let Some(address) = waiting.pop() {
        let nodes = check_primary(&address, access).await.map_err(|error| source_error(&address, &error))?;
        let others = nodes.lines().filter(NodeLine::is_primary_without_slots);
        waiting.extend(
            others.filter_map(|line| line.address(prefers_hostname)).filter(|other| seen.insert(other.clone())),
        );
    }
    Ok(())
}

async fn check_primary(address: &str, access: &Access) -> io::Result<ClusterNodes> {
    let mut server = SourceClient::connect(address, access).await?;
    let nodes = ClusterNodes::read(&mut server).await?;
    if let Some(slot) = nodes.open_slot() {
        return Err(io::Error::other(format!(
            "the cluster is moving a slot ({slot}); wait until it has finished, or run `redis-cli --cluster fix`"
        )));
    }
    let has_no_slots = nodes.lines().any(|line| line.has_flag("myself") && line.is_primary_without_slots());
    if has_no_slots && server.info("keyspace").await?.lines().any(|line| line.starts_with("db")) {
        return Err(stray_keys_error());
    }
    Ok(nodes)
}

/// The error for a primary on which an abandoned migration has left keys.
pub(super) fn stray_keys_error() -> io::Error {
    io::Error::other("it has keys of a slot that it does not own; move them to the slot's primary, or delete them")
}
