//! A minimal Redis client, used by all command-line tools.

use std::{fmt, io};

use annulus_base::types::plain;
use annulus_env::os::{OsDisk, OsNet};
use annulus_env::tls::{Connector, ConnectorOptions};
use annulus_env::{Net as _, Stream};
use redis_protocol::resp2::decode::decode;
use redis_protocol::resp2::types::OwnedFrame;
use serde_json::{Map, Value};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use crate::address::is_socket_path;

/// Size limit of a reply. The status of a thousand nodes is far smaller.
const MAX_REPLY_BYTES: usize = 16 << 20;
/// An incomplete reply is scanned again after each read, so the buffer starts large.
const FIRST_READ_BYTES: usize = 64 << 10;
/// Limit for arrays within arrays. Decoding and dropping a reply are recursive.
const MAX_REPLY_DEPTH: usize = 32;

/// How a tool connects to nodes and logs in. The default is a plain connection without a password.
#[derive(Clone, Default)]
pub struct Access {
    /// The user, or `None` for the default user.
    pub user: Option<String>,
    /// The password, or empty if there is none.
    pub password: String,
    /// The TLS options, or `None` for a plain connection. Their files are read for each connection, so they may be renewed.
    pub tls: Option<ConnectorOptions>,
}

impl Access {
    /// Returns plain access as the default user.
    #[must_use]
    pub fn with_password(password: &str) -> Access {
        Access { password: password.to_owned(), ..Access::default() }
    }
}

impl fmt::Debug for Access {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("Access").field("user", &self.user).field("tls", &self.tls).finish_non_exhaustive()
    }
}

/// A connection to a node.
pub(crate) struct NodeClient {
    stream: Box<dyn Stream>,
}

/// An error reply from a node.
#[derive(Debug)]
pub(crate) struct ErrorReply {
    code: ErrorCode,
    text: String,
}

/// The code of an error reply, which is its first word. Codes are part of the protocol; the remaining text is for
/// people.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ErrorCode {
    Password,
    Unavailable,
    Loading,
    TlsRequired,
    Other,
}

impl ErrorReply {
    pub(crate) fn parse(reply: &str) -> ErrorReply {
        let code = match reply.split(' ').next() {
            Some("NOAUTH" | "WRONGPASS") => ErrorCode::Password,
            Some("UNAVAILABLE") => ErrorCode::Unavailable,
            Some("LOADING") => ErrorCode::Loading,
            Some("TLSREQUIRED") => ErrorCode::TlsRequired,
            _ => ErrorCode::Other,
        };
        ErrorReply { code, text: plain(reply).to_string() }
    }

    /// Returns whether `error` is a node's reply that it cannot reach enough other nodes.
    pub(crate) fn is_unavailable(error: &io::Error) -> bool {
        ErrorReply::code_of(error) == Some(ErrorCode::Unavailable)
    }

    /// Returns whether `error` is the reply of a node that is starting.
    pub(crate) fn is_loading(error: &io::Error) -> bool {
        ErrorReply::code_of(error) == Some(ErrorCode::Loading)
    }

    /// Returns whether `error` is a reply of a node that has finished starting.
    pub(crate) fn is_from_serving_node(error: &io::Error) -> bool {
        ErrorReply::code_of(error).is_some_and(|code| code != ErrorCode::Loading)
    }

    /// Returns the server's own words if `error` is an error reply, without the hint about flags.
    pub(crate) fn text_of(error: &io::Error) -> Option<&str> {
        Some(&error.get_ref()?.downcast_ref::<ErrorReply>()?.text)
    }

    fn code_of(error: &io::Error) -> Option<ErrorCode> {
        Some(error.get_ref()?.downcast_ref::<ErrorReply>()?.code)
    }
}

impl fmt::Display for ErrorReply {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let hint = match self.code {
            ErrorCode::Password => " Pass the client password with --requirepass, and a user with --user.",
            ErrorCode::TlsRequired => " Pass --tls and --cacert.",
            _ => "",
        };
        write!(formatter, "{}{hint}", self.text)
    }
}

impl std::error::Error for ErrorReply {}

impl NodeClient {
    /// Connects to any server at `HOST:PORT`, and authenticates if `access` has a user or a password. This is for the source of
    /// an import; a connection to Annulus comes from [`Target::connect`](crate::target::Target::connect).
    pub(crate) async fn connect_unchecked(address: &str, access: &Access) -> io::Result<NodeClient> {
        let connector = access.tls.as_ref().map(|options| Connector::load(&OsDisk, options));
        let connector = connector.transpose().map_err(io::Error::other)?;
        let mut stream = connect(address).await?;
        if let Some(connector) = connector {
            stream = Box::new(connector.connect(host_of(address), stream).await?);
        }
        let mut client = NodeClient { stream };
        match (&access.user, access.password.as_str()) {
            (Some(user), password) => drop(client.call(&["AUTH", user, password]).await?),
            (None, "") => {}
            (None, password) => drop(client.call(&["AUTH", password]).await?),
        }
        Ok(client)
    }

    #[cfg(test)]
    pub(crate) fn from_stream(stream: Box<dyn Stream>) -> NodeClient {
        NodeClient { stream }
    }

    /// Returns the connection, for an exchange that does not consist of requests and replies.
    pub(crate) fn into_stream(self) -> Box<dyn Stream> {
        self.stream
    }

    /// Sends one command and returns its reply. An error reply becomes an `Err`.
    pub(crate) async fn call(&mut self, words: &[&str]) -> io::Result<OwnedFrame> {
        let stream = &mut self.stream;
        let mut request = format!("*{}\r\n", words.len());
        words.iter().for_each(|word| request.push_str(&format!("${}\r\n{word}\r\n", word.len())));
        stream.write_all(request.as_bytes()).await?;
        stream.flush().await?;
        let mut received = Vec::new();
        while received.len() < MAX_REPLY_BYTES {
            if stream.read_buf(&mut received).await? == 0 {
                return Err(io::Error::new(
                    io::ErrorKind::UnexpectedEof,
                    "connection closed before a reply was received",
                ));
            }
            match decode_reply(&received)? {
                Some((OwnedFrame::Error(text), _)) => return Err(io::Error::other(ErrorReply::parse(&text))),
                Some((frame, _)) => return Ok(frame),
                None => {}
            }
        }
        Err(unexpected_reply())
    }

    /// Sends `count` encoded requests and returns every reply, including error replies.
    pub(crate) async fn pipeline(&mut self, requests: &[u8], count: usize) -> io::Result<Vec<OwnedFrame>> {
        self.stream.write_all(requests).await?;
        self.stream.flush().await?;
        let mut received = Vec::with_capacity(FIRST_READ_BYTES);
        let mut read = 0;
        let mut replies = Vec::with_capacity(count);
        while replies.len() < count {
            match decode_reply(received.get(read..).unwrap_or_default())? {
                Some((frame, bytes)) => {
                    replies.push(frame);
                    read += bytes;
                }
                None if self.stream.read_buf(&mut received).await? == 0 => {
                    return Err(io::Error::new(
                        io::ErrorKind::UnexpectedEof,
                        "connection closed before a reply was received",
                    ));
                }
                None => {}
            }
        }
        Ok(replies)
    }
}

/// Returns the first reply in `bytes` and its length, or `None` if it is incomplete.
fn decode_reply(bytes: &[u8]) -> io::Result<Option<(OwnedFrame, usize)>> {
    if skip_frame(bytes, 0)?.is_none() { Ok(None) } else { decode(bytes).map_err(|_| unexpected_reply()) }
}

/// Returns what follows a frame that lies within `depth` arrays, or `None` if the frame is incomplete.
fn skip_frame(bytes: &[u8], depth: usize) -> io::Result<Option<&[u8]>> {
    if depth > MAX_REPLY_DEPTH {
        let why = format!("a reply is nested more than {MAX_REPLY_DEPTH} levels deep");
        return Err(io::Error::new(io::ErrorKind::InvalidData, why));
    }
    let Some((&kind, body)) = bytes.split_first() else { return Ok(None) };
    if !b"+-:$*".contains(&kind) {
        return Err(unexpected_reply());
    }
    let Some(end) = body.windows(2).position(|pair| pair == b"\r\n") else { return Ok(None) };
    let line = &body[..end];
    let mut rest = &body[end + 2..];
    if !matches!(kind, b'$' | b'*') || line == b"-1" {
        return Ok(Some(rest));
    }
    let length: usize = String::from_utf8_lossy(line).parse().map_err(|_| unexpected_reply())?;
    if kind == b'$' {
        return Ok(rest.get(length.saturating_add(2)..));
    }
    for _ in 0..length {
        let Some(after) = skip_frame(rest, depth + 1)? else { return Ok(None) };
        rest = after;
    }
    Ok(Some(rest))
}

/// Connects to the first resolved address that accepts. A node need not listen on every address of `localhost`.
async fn connect(place: &str) -> io::Result<Box<dyn Stream>> {
    if is_socket_path(place) {
        return OsNet::connect_unix(place.as_ref()).await;
    }
    let mut refused = io::Error::from(io::ErrorKind::AddrNotAvailable);
    for address in OsNet.resolve(place).await? {
        match OsNet.connect(address).await {
            Ok(stream) => return Ok(stream),
            Err(error) => refused = error,
        }
    }
    Err(refused)
}

/// Returns the host of `HOST:PORT`, without the brackets of an IPv6 address.
pub(super) fn host_of(address: &str) -> &str {
    address.rsplit_once(':').map_or(address, |(host, _)| host).trim_matches(['[', ']'])
}

/// The error for a reply that does not come from a compatible node.
pub(crate) fn unexpected_reply() -> io::Error {
    io::Error::new(
        io::ErrorKind::InvalidData,
        "unexpected reply: the server is not an Annulus node, or runs another version",
    )
}

/// Converts a flat array of names and values to a JSON object, and any other frame to its plain JSON value.
pub(crate) fn pairs(frame: OwnedFrame) -> Value {
    let OwnedFrame::Array(items) = frame else { return value(frame) };
    let mut items = items.into_iter();
    let mut object = Map::new();
    while let (Some(name), Some(item)) = (items.next(), items.next()) {
        object.insert(text(&value(name)), value(item));
    }
    Value::Object(object)
}

/// Converts a nested map, which arrives as a flat list of names and values, to a JSON object.
pub(crate) fn object(list: &Value) -> Map<String, Value> {
    let items = list.as_array().map_or(&[][..], Vec::as_slice);
    items.as_chunks::<2>().0.iter().map(|pair| (text(&pair[0]), pair[1].clone())).collect()
}

/// Converts a frame to JSON. Arrays become lists.
fn value(frame: OwnedFrame) -> Value {
    match frame {
        OwnedFrame::Array(items) => items.into_iter().map(value).collect(),
        OwnedFrame::Integer(number) => number.into(),
        OwnedFrame::BulkString(bytes) | OwnedFrame::SimpleString(bytes) => {
            plain(&String::from_utf8_lossy(&bytes)).into()
        }
        OwnedFrame::Error(text) => plain(&text).into(),
        OwnedFrame::Null => Value::Null,
    }
}

/// Formats a value for display.
pub(crate) fn text(value: &Value) -> String {
    value.as_str().map_or_else(|| value.to_string(), str::to_owned)
}

#[cfg(test)]
mod tests {
    use std::io;

    use super::{ErrorReply, decode_reply};

    #[test]
    fn replies_are_decoded_once_complete_unless_deeply_nested() {
        let reply = b"*5\r\n*1\r\n$4\r\n*1\r\n\r\n*-1\r\n$-1\r\n*0\r\n:1\r\n";
        assert!((0..reply.len()).all(|end| matches!(decode_reply(&reply[..end]), Ok(None))));
        assert!(matches!(decode_reply(reply), Ok(Some((_, length))) if length == reply.len()));
        let error = decode_reply(&b"*1\r\n".repeat(100_000)).expect_err("too deep");
        assert!(error.to_string().contains("nested"), "{error}");
    }

    #[test]
    fn errors_are_classified_by_reply_code_only() {
        let is_unavailable = |reply| ErrorReply::is_unavailable(&io::Error::other(ErrorReply::parse(reply)));
        assert_eq!(
            ["UNAVAILABLE too few", "UNAVAILABLES", "ERR UNAVAILABLE"].map(is_unavailable),
            [true, false, false]
        );
        assert!(!ErrorReply::is_unavailable(&io::Error::other("UNAVAILABLE does not answer")));
    }
}
