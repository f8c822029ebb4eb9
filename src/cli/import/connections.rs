//! The connections of an import to a server.
//!
//! At protocol level 1, a node runs the RESTOREs of one connection one after the other, and each waits for the disks of a
//! majority. So a batch with many is spread over several connections.

use std::io;
use std::time::Duration;

use annulus_config::parse_size;
use annulus_model::quorum::ConsistencyLevel;
use futures_util::future::try_join_all;
use redis_protocol::resp2::types::OwnedFrame;
use tokio::time::{Instant, sleep, timeout};

use crate::Access;
use crate::client::{ErrorReply, NodeClient, pairs, unexpected_reply};
use crate::import::fence::{FENCED, Fence};
use crate::import::large::encode_request;
use crate::import::source::parse_slots;
use crate::target::Target;

pub(super) const RETRY_DELAY: Duration = Duration::from_millis(200);
/// How long a node may take for a batch, and how long [`Connections::query`] retries after the first failure.
const TIMEOUT: Duration = Duration::from_secs(60);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// A connection that has been idle for this long is tested before it is used. A server's `timeout` is at least a second.
const IDLE_TEST_AFTER: Duration = Duration::from_millis(500);
const MAX_CONNECTIONS: usize = 8;
/// One more connection is used for every so many requests.
const REQUESTS_PER_CONNECTION: usize = 16;
/// The start of the error that stands in for the replies on a broken connection.
pub(super) const NO_REPLY: &str = "TIMEOUT no reply from ";
/// The beginnings of errors after which the same request can succeed later.
const TRANSIENT_ERRORS: [&str; 6] =
    ["BUSY ", "LOADING ", "TIMEOUT ", "TRYAGAIN ", "UNAVAILABLE ", "ERR the server is shutting down"];

/// One or more connections to a node.
pub(crate) struct Connections {
    /// The node in use, then those that may replace it.
    addresses: Vec<String>,
    has_listed_members: bool,
    server: Server,
    uses_quorums: bool,
    /// Whether only the requests on one key have to stay in order.
    orders_by_key: bool,
    /// Whether a transaction may be open between two calls, so that a connection must not be replaced unnoticed.
    holds_transactions: bool,
    /// The claim of the process on the cluster.
    fence: Option<Fence>,
    /// The claim of an attempt on one collection.
    parts_fence: Option<Fence>,
    open: Vec<Connection>,
}

#[derive(Clone)]
enum Server {
    /// The server that is read.
    Source(Access),
    /// The cluster that is written to.
    Target(Target),
}

struct Connection {
    client: NodeClient,
    database: u64,
    /// When the last request was sent. The server's idle time starts no earlier.
    used_at: Instant,
    reply_timeout: Duration,
}

impl Connections {
    fn new(address: &str, server: Server) -> Connections {
        Connections {
            addresses: vec![address.to_owned()],
            has_listed_members: false,
            server,
            uses_quorums: false,
            orders_by_key: false,
            holds_transactions: false,
            fence: None,
            parts_fence: None,
            open: Vec::new(),
        }
    }

    fn to_target(address: &str, access: &Access) -> Connections {
        Connections::new(address, Server::Target(Target::first_cluster(access)))
    }

    fn is_target(&self) -> bool {
        matches!(self.server, Server::Target(_))
    }

    async fn connected(mut self) -> io::Result<Connections> {
        match self.grow(1).await {
            // The first request waits for a node that is starting.
            Err(error) if self.is_target() && ErrorReply::is_loading(&error) => Ok(self),
            grown => grown.map(|()| self),
        }
    }

    pub(crate) async fn open(address: &str, access: &Access) -> io::Result<Connections> {
        Connections::new(address, Server::Source(access.clone())).connected().await
    }

    /// Opens connections that outlive their node. When one breaks, its requests are answered with `TIMEOUT`, and the
    /// next requests go to another member.
    pub(super) async fn open_target(address: &str, access: &Access) -> io::Result<Connections> {
        Connections::to_target(address, access).connected().await
    }

    /// Like [`Connections::open_target`], but they read and write at `QUORUM`, whatever the cluster's defaults are.
    pub(crate) async fn open_target_at_quorum(address: &str, access: &Access) -> io::Result<Connections> {
        Connections { uses_quorums: true, ..Connections::to_target(address, access) }.connected().await
    }

    /// Returns independent connections to the same nodes, which are opened when needed.
    pub(super) fn duplicate(&self) -> Connections {
        Connections {
            addresses: self.addresses.clone(),
            server: self.server.clone(),
            fence: self.fence.clone(),
            parts_fence: None,
            open: Vec::new(),
            ..*self
        }
    }

    /// Like [`Connections::duplicate`]. Unless a call fails, the next one uses the same connection.
    pub(crate) fn duplicate_for_transactions(&self) -> Connections {
        Connections { holds_transactions: true, ..self.duplicate() }
    }

    /// Closes the connections. The next request opens another.
    pub(crate) fn close(&mut self) {
        self.open.clear();
    }

    /// Closes the connections. Those that replace them read and write at `QUORUM`.
    pub(super) fn require_quorums(&mut self) {
        self.uses_quorums = true;
        self.open.clear();
    }

    /// Lets the connections that are opened from now on write the keys of one slot concurrently. To keep them in order, a
    /// node would run a transaction, which logs each value.
    pub(super) fn order_by_key(&mut self) {
        self.orders_by_key = true;
    }

    /// Closes the connections. Those that replace them have this fence.
    pub(super) fn set_fence(&mut self, fence: Option<Fence>) {
        self.fence = fence;
        self.open.clear();
    }

    /// Like [`Connections::set_fence`], for a second fence.
    pub(super) fn set_parts_fence(&mut self, fence: Option<Fence>) {
        self.parts_fence = fence;
        self.open.clear();
    }

    /// Sends `count` requests in order, and returns their replies. They must do no harm if they run late.
    pub(crate) async fn pipeline(
        &mut self,
        database: u64,
        requests: &[u8],
        count: usize,
    ) -> io::Result<Vec<OwnedFrame>> {
        let replies = match self.grow(1).await {
            Ok(()) => self.open[0].pipeline(database, requests, count).await,
            Err(error) => Err(error),
        };
        self.fail_over(replies, count)
    }

    /// Like [`Connections::pipeline`], for writes of keys, which may take `extra` time. It fails if the node neither replies nor
    /// closes the connection, because that node may run them when it recovers, over the writes of clients.
    pub(super) async fn write(
        &mut self,
        database: u64,
        (requests, count): (&[u8], usize),
        extra: Duration,
    ) -> io::Result<Vec<OwnedFrame>> {
        if let Err(error) = self.grow(1).await {
            return self.fail_over(Err(error), count);
        }
        let replies = self.open[0].pipeline_slow(database, (requests, count), extra).await;
        self.fail_over_unless_hung(replies, count)
    }

    /// Like [`Connections::write`], for requests that may run in any order. Returns their replies in the order given.
    pub(super) async fn spread(&mut self, database: u64, requests: &[&[u8]]) -> io::Result<Vec<OwnedFrame>> {
        // A restore has a sender for each range, so more connections would only make its transactions smaller.
        let most = if self.orders_by_key { 1 } else { MAX_CONNECTIONS };
        let wanted = requests.len().div_ceil(REQUESTS_PER_CONNECTION).clamp(1, most);
        if let Err(error) = self.grow(wanted).await {
            return self.fail_over(Err(error), requests.len());
        }
        let shares = self.open.iter_mut().zip(requests.chunks(requests.len().div_ceil(wanted).max(1)));
        let sent =
            shares.map(async |(connection, share)| connection.pipeline(database, &share.concat(), share.len()).await);
        let replies = try_join_all(sent).await.map(|replies| replies.into_iter().flatten().collect());
        self.fail_over_unless_hung(replies, requests.len())
    }

    /// Sends independent, idempotent requests, and repeats those that fail with a transient error. Other error
    /// replies are returned.
    pub(crate) async fn query(&mut self, database: u64, requests: &[Vec<u8>]) -> io::Result<Vec<OwnedFrame>> {
        let (mut first_failure, mut replies) = (None, vec![OwnedFrame::Null; requests.len()]);
        let mut waiting: Vec<usize> = (0..requests.len()).collect();
        while !waiting.is_empty() {
            let bytes = waiting.iter().map(|index| requests[*index].as_slice()).collect::<Vec<_>>().concat();
            let received = self.pipeline(database, &bytes, waiting.len()).await?;
            for (index, reply) in std::mem::take(&mut waiting).into_iter().zip(received) {
                match error(&reply).filter(|why| is_transient(why)) {
                    Some(why) if first_failure.get_or_insert_with(Instant::now).elapsed() >= TIMEOUT => {
                        return Err(reply_error(why));
                    }
                    Some(_) => waiting.push(index),
                    None => replies[index] = reply,
                }
            }
            if !waiting.is_empty() {
                sleep(RETRY_DELAY).await;
            }
        }
        Ok(replies)
    }

    /// Like [`Connections::query`] for one command. An error reply becomes an `Err`.
    pub(crate) async fn call(&mut self, database: u64, words: &[&[u8]]) -> io::Result<OwnedFrame> {
        checked(self.query(database, &[encode_request(words)]).await?.pop().ok_or_else(unexpected_reply)?)
    }

    /// Returns the next keys of a SCAN and advances `cursor`, which starts as [`first_cursor`]. `None` means the end.
    pub(crate) async fn scan(&mut self, database: u64, cursor: &mut Cursor) -> io::Result<Option<Vec<Vec<u8>>>> {
        let Some(at) = cursor.take() else { return Ok(None) };
        let words: [&[u8]; 6] = [b"SCAN", &at, b"COUNT", b"1000", b"SCOPE", b"CLUSTER"];
        let mut reply = None;
        if self.is_target() {
            reply = self.query(database, &[encode_request(&words)]).await?.pop();
        }
        // A node that does not know SCOPE always scans the whole cluster.
        let reply = match reply.filter(|reply| error(reply) != Some("ERR syntax error")) {
            Some(reply) => checked(reply)?,
            None => self.call(database, &words[..4]).await?,
        };
        let keys;
        (*cursor, keys) = scan_page(reply)?;
        Ok(Some(keys))
    }

    /// Makes sure that the first `count` connections are open.
    async fn grow(&mut self, count: usize) -> io::Result<()> {
        let mut tested = 0;
        while !self.holds_transactions && tested < count.min(self.open.len()) {
            if self.open[tested].is_open().await? {
                tested += 1;
            } else {
                self.open.remove(tested);
            }
        }
        while self.open.len() < count {
            let mut connection = Connection::open(&self.addresses[0], &self.server).await?;
            self.list_members(&mut connection).await?;
            if self.uses_quorums {
                connection.use_quorums().await?;
            } else if self.is_target() {
                connection.raise_weak_levels().await?;
            }
            if self.is_target() {
                connection.set_ordering(b"SLOT").await?;
            }
            if self.orders_by_key {
                connection.set_ordering(b"KEY").await?;
            }
            // A node of 0.3.0 keeps only the last.
            let fences: Vec<&Fence> = self.parts_fence.iter().chain(&self.fence).collect();
            if !fences.is_empty() {
                let requests = Fence::requests(&fences);
                Fence::check_replies(&connection.send(&requests.concat(), requests.len()).await?)?;
            }
            self.open.push(connection);
        }
        Ok(())
    }

    /// Learns the members from the first node, provided that they can be recognised: behind a forwarded port, a member's
    /// address may lead elsewhere.
    async fn list_members(&mut self, connection: &mut Connection) -> io::Result<()> {
        let Server::Target(target) = &self.server else { return Ok(()) };
        if self.has_listed_members || !target.knows_cluster() {
            return Ok(());
        }
        let members = connection.members(&self.addresses[0]).await?;
        for member in members {
            if !self.addresses.contains(&member) {
                self.addresses.push(member);
            }
        }
        self.has_listed_members = true;
        Ok(())
    }

    fn fail_over_unless_hung(
        &mut self,
        replies: io::Result<Vec<OwnedFrame>>,
        count: usize,
    ) -> io::Result<Vec<OwnedFrame>> {
        match replies {
            Err(error) if error.kind() == io::ErrorKind::TimedOut => {
                self.open.clear();
                Err(error)
            }
            replies => self.fail_over(replies, count),
        }
    }

    fn fail_over(&mut self, replies: io::Result<Vec<OwnedFrame>>, count: usize) -> io::Result<Vec<OwnedFrame>> {
        let is_refusal = |error: &io::Error| {
            error.kind() == io::ErrorKind::InvalidInput
                || ErrorReply::text_of(error).is_some_and(|why| !is_transient(why))
        };
        match replies {
            Err(error) if self.is_target() && !is_refusal(&error) => {
                let reply = OwnedFrame::Error(format!("{NO_REPLY}{}: {error}", self.addresses[0]));
                self.open.clear();
                self.addresses.rotate_left(1);
                Ok(vec![reply; count])
            }
            replies => replies,
        }
    }
}

impl Connection {
    async fn open(address: &str, server: &Server) -> io::Result<Connection> {
        let connected = match server {
            Server::Source(access) => timeout(CONNECT_TIMEOUT, NodeClient::connect_unchecked(address, access)).await,
            Server::Target(target) => timeout(CONNECT_TIMEOUT, target.connect(address)).await,
        };
        let client = connected.map_err(|_| timed_out())??;
        Ok(Connection { client, database: 0, used_at: Instant::now(), reply_timeout: TIMEOUT })
    }

    /// Returns whether the server has kept the connection while it was idle. Every user may send HELLO.
    async fn is_open(&mut self) -> io::Result<bool> {
        if self.used_at.elapsed() < IDLE_TEST_AFTER {
            return Ok(true);
        }
        match self.send_one(&[b"HELLO"]).await {
            Err(error) if error.kind() == io::ErrorKind::TimedOut => Err(error),
            reply => Ok(reply.is_ok()),
        }
    }

    /// Returns the client addresses of the members, as far as the user may ask for them.
    async fn members(&mut self, address: &str) -> io::Result<Vec<String>> {
        if let Some(primaries) = parse_slots(&self.send_one(&[b"CLUSTER", b"SLOTS"]).await?, address) {
            return Ok(primaries.into_iter().map(|primary| primary.address).collect());
        }
        // With `cluster-mode no`, only RING names them.
        let nodes = into_items(self.send_one(&[b"RING", b"NODES"]).await?).unwrap_or_default();
        Ok(nodes.into_iter().filter_map(|node| Some(pairs(node)["clients"].as_str()?.to_owned())).collect())
    }

    /// Replaces default levels that are a fixed number of replicas with quorums, because the tools read what they have
    /// written. A user who may not run CONSISTENCY keeps the defaults.
    async fn raise_weak_levels(&mut self) -> io::Result<()> {
        let levels = pairs(self.send_one(&[b"CONSISTENCY"]).await?);
        for name in ["read", "write"] {
            let quorum = match levels[name].as_str().and_then(|level| level.parse::<ConsistencyLevel>().ok()) {
                Some(ConsistencyLevel::LocalOne) => "LOCAL_QUORUM",
                Some(level) if !level.has_query() => "QUORUM",
                _ => continue,
            };
            self.send_one(&[b"CONSISTENCY", name.as_bytes(), quorum.as_bytes()]).await?;
        }
        Ok(())
    }

    /// Lets the node write different keys concurrently. That affects only speed, so the error of an earlier release is ignored.
    async fn set_ordering(&mut self, ordering: &[u8]) -> io::Result<()> {
        self.send_one(&[b"CONSISTENCY", b"ORDERING", ordering]).await.map(drop)
    }

    async fn use_quorums(&mut self) -> io::Result<()> {
        match checked(self.send_one(&[b"CONSISTENCY", b"READ", b"QUORUM", b"WRITE", b"QUORUM"]).await?) {
            Err(error) if is_unknown_command(&error) => Err(unexpected_reply()),
            reply => reply.map(drop),
        }
    }

    async fn pipeline(&mut self, database: u64, requests: &[u8], count: usize) -> io::Result<Vec<OwnedFrame>> {
        // Not in the same pipeline, which would write to the wrong database if SELECT failed.
        if self.database != database {
            let select = encode_request(&[b"SELECT", database.to_string().as_bytes()]);
            if let Some(OwnedFrame::Error(why)) = self.send(&select, 1).await?.pop() {
                if is_transient(&why) {
                    return Err(reply_error(&why));
                }
                return Err(io::Error::new(
                    io::ErrorKind::InvalidInput,
                    format!("cannot select database {database}: {}", ErrorReply::parse(&why)),
                ));
            }
            self.database = database;
        }
        self.send(requests, count).await
    }

    async fn pipeline_slow(
        &mut self,
        database: u64,
        (requests, count): (&[u8], usize),
        extra: Duration,
    ) -> io::Result<Vec<OwnedFrame>> {
        self.reply_timeout = TIMEOUT + extra;
        let replies = self.pipeline(database, requests, count).await;
        self.reply_timeout = TIMEOUT;
        replies
    }

    async fn send_one(&mut self, words: &[&[u8]]) -> io::Result<OwnedFrame> {
        self.send(&encode_request(words), 1).await?.pop().ok_or_else(unexpected_reply)
    }

    async fn send(&mut self, requests: &[u8], count: usize) -> io::Result<Vec<OwnedFrame>> {
        self.used_at = Instant::now();
        let replies =
            timeout(self.reply_timeout, self.client.pipeline(requests, count)).await.map_err(|_| timed_out())??;
        match replies.last().and_then(error) {
            Some(why) if why.starts_with(FENCED) => Err(reply_error(why)),
            _ => Ok(replies),
        }
    }
}

fn timed_out() -> io::Error {
    io::Error::new(io::ErrorKind::TimedOut, "the node is not responding; run the command again when it is back")
}

pub(crate) fn is_transient(error: &str) -> bool {
    TRANSIENT_ERRORS.iter().any(|start| error.starts_with(start))
}

/// Returns whether the server lacks a command or subcommand.
pub(super) fn is_unknown_command(error: &io::Error) -> bool {
    ErrorReply::text_of(error).is_some_and(|why| why.to_ascii_lowercase().starts_with("err unknown "))
}

/// Returns the text of an error reply.
pub(crate) fn error(reply: &OwnedFrame) -> Option<&str> {
    if let OwnedFrame::Error(why) = reply { Some(why) } else { None }
}

pub(super) fn reply_error(why: &str) -> io::Error {
    io::Error::other(ErrorReply::parse(why))
}

/// Turns an error reply into an `Err`.
pub(super) fn checked(reply: OwnedFrame) -> io::Result<OwnedFrame> {
    error(&reply).map(reply_error).map_or(Ok(reply), Err)
}

pub(crate) fn into_bytes(reply: OwnedFrame) -> io::Result<Vec<u8>> {
    match checked(reply)? {
        OwnedFrame::BulkString(bytes) | OwnedFrame::SimpleString(bytes) => Ok(bytes),
        _ => Err(unexpected_reply()),
    }
}

pub(super) fn into_integer(reply: OwnedFrame) -> io::Result<i64> {
    if let OwnedFrame::Integer(number) = checked(reply)? { Ok(number) } else { Err(unexpected_reply()) }
}

pub(super) fn into_items(reply: OwnedFrame) -> io::Result<Vec<OwnedFrame>> {
    if let OwnedFrame::Array(items) = checked(reply)? { Ok(items) } else { Err(unexpected_reply()) }
}

pub(super) fn into_strings(reply: OwnedFrame) -> io::Result<Vec<Vec<u8>>> {
    into_items(reply)?.into_iter().map(into_bytes).collect()
}

/// Parses the reply to CONFIG GET of one size.
pub(super) fn into_size(reply: OwnedFrame) -> io::Result<usize> {
    let value = into_strings(reply)?.pop().unwrap_or_default();
    let size = str::from_utf8(&value).ok().and_then(parse_size);
    size.map(|bytes| bytes as usize).ok_or_else(unexpected_reply)
}

/// The cursor of a scan, or `None` once it has ended.
pub(crate) type Cursor = Option<Vec<u8>>;

pub(crate) fn first_cursor() -> Cursor {
    Some(b"0".to_vec())
}

/// Splits the reply of a scan into its next cursor and its items.
pub(crate) fn scan_page(reply: OwnedFrame) -> io::Result<(Cursor, Vec<Vec<u8>>)> {
    let [cursor, items] = into_items(reply)?.try_into().map_err(|_| unexpected_reply())?;
    Ok((Some(into_bytes(cursor)?).filter(|cursor| cursor != b"0"), into_strings(items)?))
}

#[cfg(test)]
mod tests {
    use std::io;
    use std::time::Duration;

    use tokio::io::DuplexStream;
    use tokio::time::Instant;

    use super::{Connection, Connections, NO_REPLY, TIMEOUT, error};
    use crate::Access;
    use crate::client::NodeClient;

    /// Returns connections to a target with two members, and the first member's end.
    fn target() -> (Connections, DuplexStream) {
        let (near, far) = tokio::io::duplex(1024);
        let client = NodeClient::from_stream(Box::new(near));
        let mut target = Connections::to_target("first", &Access::default());
        target.addresses.push("second".to_owned());
        target.open.push(Connection { client, database: 0, used_at: Instant::now(), reply_timeout: TIMEOUT });
        (target, far)
    }

    #[tokio::test(start_paused = true)]
    async fn writes_go_to_another_member_only_if_the_first_has_closed_the_connection() {
        let part = (&b"RPUSH list a\r\n"[..], 1);
        let (mut hung, _node) = target();
        let failure = hung.write(0, part, Duration::ZERO).await.unwrap_err();
        assert_eq!(failure.kind(), io::ErrorKind::TimedOut);

        let (mut hung, _node) = target();
        assert_eq!(hung.spread(0, &[part.0]).await.unwrap_err().kind(), io::ErrorKind::TimedOut);

        let (mut dead, node) = target();
        drop(node);
        let replies = dead.write(0, part, Duration::ZERO).await.unwrap();
        assert!(error(&replies[0]).is_some_and(|why| why.starts_with(NO_REPLY)));
        assert_eq!(dead.addresses[0], "second");

        let (mut hung, _node) = target();
        let replies = hung.pipeline(0, b"GET key\r\n", 1).await.unwrap();
        assert!(error(&replies[0]).is_some_and(|why| why.starts_with(NO_REPLY)));
        assert_eq!(hung.addresses[0], "second");
    }
}
