//! The connections of an import to its node.
//!
//! A node runs the RESTOREs of one connection one after the other, and each waits for the disks of a majority. So a
//! batch with many is spread over several connections.

use std::io;
use std::time::Duration;

use futures_util::future::try_join_all;
use redis_protocol::resp2::types::OwnedFrame;
use tokio::time::timeout;

use crate::cli::Access;
use crate::cli::client::{ErrorReply, NodeClient};
use crate::cli::import::large::encode_request;

/// How long a node may take for a batch.
const TIMEOUT: Duration = Duration::from_secs(60);
const MAX_CONNECTIONS: usize = 8;
/// One more connection is used for every so many requests.
const REQUESTS_PER_CONNECTION: usize = 16;

/// One or more connections to a node.
pub(super) struct Connections {
    address: String,
    access: Access,
    /// Never empty.
    open: Vec<Connection>,
}

struct Connection {
    client: NodeClient,
    database: u64,
}

impl Connections {
    pub(super) async fn open(address: &str, access: &Access) -> io::Result<Connections> {
        let open = vec![Connection::open(address, access).await?];
        Ok(Connections { address: address.to_owned(), access: access.clone(), open })
    }

    /// Sends `count` requests in order, and returns their replies.
    pub(super) async fn pipeline(
        &mut self,
        database: u64,
        requests: &[u8],
        count: usize,
    ) -> io::Result<Vec<OwnedFrame>> {
        self.open[0].pipeline(database, requests, count).await
    }

    /// Sends requests that may run in any order, and returns their replies in the order given.
    pub(super) async fn spread(&mut self, database: u64, requests: &[&[u8]]) -> io::Result<Vec<OwnedFrame>> {
        let wanted = requests.len().div_ceil(REQUESTS_PER_CONNECTION).clamp(1, MAX_CONNECTIONS);
        while self.open.len() < wanted {
            self.open.push(Connection::open(&self.address, &self.access).await?);
        }
        let shares = self.open.iter_mut().zip(requests.chunks(requests.len().div_ceil(wanted).max(1)));
        let sent =
            shares.map(async |(connection, share)| connection.pipeline(database, &share.concat(), share.len()).await);
        Ok(try_join_all(sent).await?.into_iter().flatten().collect())
    }
}

impl Connection {
    async fn open(address: &str, access: &Access) -> io::Result<Connection> {
        let client = timeout(TIMEOUT, NodeClient::connect_with(address, access)).await.map_err(|_| timed_out())??;
        Ok(Connection { client, database: 0 })
    }

    async fn pipeline(&mut self, database: u64, requests: &[u8], count: usize) -> io::Result<Vec<OwnedFrame>> {
        // Not in the same pipeline, which would write to the wrong database if SELECT failed.
        if self.database != database {
            let select = encode_request(&[b"SELECT", database.to_string().as_bytes()]);
            if let Some(OwnedFrame::Error(why)) = self.send(&select, 1).await?.pop() {
                return Err(io::Error::other(format!(
                    "cannot select database {database}: {}",
                    ErrorReply::parse(&why)
                )));
            }
            self.database = database;
        }
        self.send(requests, count).await
    }

    async fn send(&mut self, requests: &[u8], count: usize) -> io::Result<Vec<OwnedFrame>> {
        timeout(TIMEOUT, self.client.pipeline(requests, count)).await.map_err(|_| timed_out())?
    }
}

fn timed_out() -> io::Error {
    io::Error::new(io::ErrorKind::TimedOut, "the node is not responding; run the command again when it is back")
}
