//! Opens every connection of a tool to Annulus, and checks what answers.
//!
//! An address proves nothing. The default port is also Redis's, and a node's address may since have been given to another
//! node or cluster, even while a tool runs.
//!
//! Invariant: the checks use the connection that the tool then uses, and change nothing on any server.

use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use annulus_env::os::OsDisk;
use annulus_kv::ledger::Ledger;
use annulus_node::Error;
use parking_lot::Mutex;
use redis_protocol::resp2::types::OwnedFrame;

use crate::client::{Access, ErrorReply, NodeClient, pairs};

/// The nodes that a tool may connect to. Clones share what they learn about the cluster.
#[derive(Clone)]
pub(crate) struct Target {
    access: Access,
    /// `None` if any cluster will do.
    cluster: Option<Arc<Mutex<KnownCluster>>>,
    node: Option<KnownNode>,
}

/// Empty until a node has identified itself.
#[derive(Default)]
struct KnownCluster {
    id: Option<String>,
    /// Node ids are random, so they identify the cluster to a user who may not read its id.
    members: BTreeSet<String>,
}

#[derive(Clone)]
struct KnownNode {
    id: String,
    data: PathBuf,
}

/// What a node has revealed. Up to release 0.4.0, that depends on the permissions of the user.
#[derive(Default)]
struct Identity {
    cluster: Option<String>,
    node: Option<String>,
    members: BTreeSet<String>,
}

impl Target {
    /// Any node of any cluster, for a question about whichever node has an address.
    pub(crate) fn any_node(access: &Access) -> Target {
        Target { access: access.clone(), cluster: None, node: None }
    }

    /// The members of the cluster that the first connection reaches.
    pub(crate) fn first_cluster(access: &Access) -> Target {
        Target { cluster: Some(Arc::default()), ..Target::any_node(access) }
    }

    /// Only the node whose data directory is `data`.
    pub(crate) fn node_of(data: &Path, access: &Access) -> Result<Target, Error> {
        let facts = Ledger::peek(&OsDisk, data)?;
        let node = KnownNode { id: facts.node_id.to_string(), data: data.to_owned() };
        let cluster = KnownCluster { id: Some(facts.cluster_id.to_string()), members: [node.id.clone()].into() };
        Ok(Target { access: access.clone(), cluster: Some(Arc::new(Mutex::new(cluster))), node: Some(node) })
    }

    /// Returns a target that accepts every member of this one's cluster. `ids` are those of its current members.
    pub(crate) fn with_members(&self, ids: impl Iterator<Item = String>) -> Target {
        if let Some(cluster) = &self.cluster {
            cluster.lock().members.extend(ids);
        }
        Target { node: None, ..self.clone() }
    }

    /// Returns whether members of the cluster can be told from other nodes.
    pub(crate) fn knows_cluster(&self) -> bool {
        self.cluster.as_ref().is_some_and(|cluster| !cluster.lock().is_empty())
    }

    /// Returns the id of the cluster, once a node has stated it.
    pub(crate) fn cluster_id(&self) -> Option<String> {
        self.cluster.as_ref()?.lock().id.clone()
    }

    /// Connects to `HOST:PORT`, logs in, and checks the product, the cluster and the node.
    ///
    /// A node that is starting does not know its identity yet. Unless any node will do, the error is then its `LOADING`.
    pub(crate) async fn connect(&self, address: &str) -> io::Result<NodeClient> {
        let mut client = NodeClient::connect_unchecked(address, &self.access).await?;
        let stated = Identity::from_hello(&mut client).await?;
        if stated.is_none() && !has_ring_command(&mut client).await? {
            return Err(wrong_target(format!(
                "the server at {address} is not an Annulus node; pass the client address of a node with --at"
            )));
        }
        let Some(cluster) = &self.cluster else { return Ok(client) };
        let found = match stated {
            Some(found) => found,
            None => Identity::from_older_node(&mut client, cluster).await?,
        };
        if let Some(node) = &self.node {
            node.check(&found).map_err(|why| wrong_target(format!("the node at {address} {why}")))?;
        }
        cluster.lock().admit(found).map_err(|why| wrong_target(format!("the node at {address} {why}")))?;
        Ok(client)
    }
}

impl KnownNode {
    fn check(&self, found: &Identity) -> Result<(), String> {
        let data = self.data.display();
        match &found.node {
            Some(id) if *id == self.id => Ok(()),
            Some(id) => Err(format!("has the id {id}, but {data} belongs to the node {}", self.id)),
            None => Err(format!("may not be that of {data}; to find out, the user needs +ring|nodes")),
        }
    }
}

impl KnownCluster {
    fn is_empty(&self) -> bool {
        self.id.is_none() && self.members.is_empty()
    }

    fn shares_member(&self, found: &Identity) -> bool {
        !self.members.is_disjoint(&found.members)
    }

    /// Checks that a node belongs to this cluster, and learns from it.
    fn admit(&mut self, found: Identity) -> Result<(), &'static str> {
        let is_member = match (&self.id, &found.cluster) {
            (Some(known), Some(id)) => known == id,
            _ => self.is_empty() || self.shares_member(&found),
        };
        if !is_member && found.members.is_empty() {
            return Err("runs an older release, which names its cluster only to a user with +info or +ring|nodes");
        }
        if !is_member {
            return Err("belongs to another cluster than the one that this command began with");
        }
        self.id = self.id.take().or(found.cluster);
        self.members.extend(found.members);
        Ok(())
    }
}

impl Identity {
    /// Neither permissions, a script nor CLIENT PAUSE hold up HELLO. Returns `None` if the server does not know the option, is
    /// starting or wants a password.
    async fn from_hello(client: &mut NodeClient) -> io::Result<Option<Identity>> {
        let declined = ["ERR Syntax error", "ERR unknown command", "NOAUTH ", "NOPERM "];
        let Some(reply) = call_unless(client, &["HELLO", "2", "WITHIDS"], &declined).await? else { return Ok(None) };
        let reply = pairs(reply);
        let (Some(cluster), Some(node)) = (reply["cluster-id"].as_str(), reply["node-id"].as_str()) else {
            return Ok(None);
        };
        Ok(Some(Identity {
            cluster: Some(cluster.to_owned()),
            node: Some(node.to_owned()),
            members: [node.to_owned()].into(),
        }))
    }

    /// Asks no more than it needs, because each refusal is an entry in the node's ACL LOG.
    async fn from_older_node(client: &mut NodeClient, known: &Mutex<KnownCluster>) -> io::Result<Identity> {
        let mut found = Identity::default();
        if let Some(OwnedFrame::Array(nodes)) = call_unless(client, &["RING", "NODES"], &["NOPERM "]).await? {
            for node in nodes.into_iter().map(pairs) {
                let Some(id) = node["id"].as_str() else { continue };
                found.members.insert(id.to_owned());
                if node["self"] == 1 {
                    found.node = Some(id.to_owned());
                }
            }
        }
        if found.node.is_some() && known.lock().shares_member(&found) {
            return Ok(found);
        }
        if let Some(OwnedFrame::BulkString(info)) = call_unless(client, &["INFO", "cluster"], &["NOPERM "]).await? {
            let info = String::from_utf8_lossy(&info);
            let field = |prefix: &str| info.lines().find_map(|line| line.strip_prefix(prefix)).map(str::to_owned);
            found.cluster = field("cluster_id:");
            found.node = field("node_id:");
            found.members.extend(found.node.clone());
        }
        Ok(found)
    }
}

/// Every release has RING KEY, and counts its arguments before a login, permissions, a pause or its own start matter.
async fn has_ring_command(client: &mut NodeClient) -> io::Result<bool> {
    let Err(error) = client.call(&["RING", "KEY"]).await else { return Ok(false) };
    match ErrorReply::text_of(&error) {
        Some(reply) if reply.starts_with("ERR wrong number of arguments") => Ok(true),
        Some(reply) if reply.starts_with("ERR ") => Ok(false),
        _ => Err(error),
    }
}

/// Sends a command. Returns `None` if its reply is an error with one of these beginnings.
async fn call_unless(client: &mut NodeClient, words: &[&str], errors: &[&str]) -> io::Result<Option<OwnedFrame>> {
    let is_listed = |reply: &str| errors.iter().any(|start| reply.starts_with(start));
    match client.call(words).await {
        Err(error) if ErrorReply::text_of(&error).is_some_and(is_listed) => Ok(None),
        reply => reply.map(Some),
    }
}

/// Describes the failure of an `action` at `address`, and names that only once.
pub(crate) fn failure_at(action: &str, address: &str, why: &str) -> String {
    if why.contains(address) {
        format!("cannot {action}: {why}")
    } else {
        format!("cannot {action} at {address}: {why}")
    }
}

fn wrong_target(why: String) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, why)
}
