//! Unparsed RESP2 replies: reading them from a connection and finding their boundaries.

use std::time::Duration;

use annulus_env::Stream;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::time::timeout;

/// Longer than any node takes to report its own timeout.
pub(crate) const CLIENT_TIMEOUT: Duration = Duration::from_secs(8);

/// Sends `request`, one or several commands, and returns the given number of replies. Returns `None` if the connection
/// broke or timed out, which leaves their outcome unknown.
pub(crate) async fn ask(stream: &mut dyn Stream, request: &str, replies: usize) -> Option<String> {
    ask_within(CLIENT_TIMEOUT, stream, request, replies).await
}

/// Like [`ask`], with another timeout.
pub(crate) async fn ask_within(
    limit: Duration,
    stream: &mut dyn Stream,
    request: &str,
    replies: usize,
) -> Option<String> {
    stream.write_all(request.as_bytes()).await.ok()?;
    let mut bytes = Vec::new();
    let read = async {
        loop {
            if let Some(end) = end_of(&bytes, replies) {
                bytes.truncate(end);
                return Some(());
            }
            if stream.read_buf(&mut bytes).await.ok()? == 0 {
                return None;
            }
        }
    };
    timeout(limit, read).await.ok()??;
    Some(String::from_utf8_lossy(&bytes).into_owned())
}

/// Sends `request`, and returns all that arrives until the connection is closed.
pub(crate) async fn ask_until_closed(stream: &mut dyn Stream, request: &str) -> Option<String> {
    stream.write_all(request.as_bytes()).await.ok()?;
    let mut text = String::new();
    stream.read_to_string(&mut text).await.ok()?;
    Some(text)
}

/// The offset at which the given number of RESP2 replies end, if all are complete.
pub(crate) fn end_of(bytes: &[u8], replies: usize) -> Option<usize> {
    let (mut at, mut left) = (0, replies as i64);
    while left > 0 {
        let line = bytes.get(at..)?.windows(2).position(|pair| pair == b"\r\n")?;
        let text = std::str::from_utf8(&bytes[at + 1..at + line]).unwrap();
        let kind = bytes[at];
        at += line + 2;
        left -= 1;
        match kind {
            b'$' if text != "-1" => at += text.parse::<usize>().unwrap() + 2,
            b'*' => left += text.parse::<i64>().unwrap().max(0),
            _ => {}
        }
    }
    (at <= bytes.len()).then_some(at)
}

/// The value in the reply to a GET, or `None` if the key is absent. Fails on an error or a missing reply.
pub(crate) fn bulk_value(reply: Option<&str>) -> Result<Option<&str>, &str> {
    match reply {
        Some("$-1\r\n") => Ok(None),
        Some(text) if text.starts_with('$') => Ok(text.split("\r\n").nth(1)),
        Some(text) => Err(text),
        None => Err("nothing"),
    }
}

#[test]
fn finds_reply_boundaries() {
    let all = b"+OK\r\n:12\r\n$5\r\nab\r\nc\r\n*2\r\n$-1\r\n*1\r\n$0\r\n\r\n-ERR no\r\n";
    let ends = [5, 10, 21, 40, 49];
    for (count, end) in (1..).zip(ends) {
        assert_eq!(end_of(all, count), Some(end), "{count}");
        assert_eq!(end_of(&all[..end - 1], count), None, "{count}");
    }
    assert_eq!(end_of(all, 6), None);
    assert_eq!((bulk_value(Some("$2\r\nab\r\n")), bulk_value(Some("$-1\r\n"))), (Ok(Some("ab")), Ok(None)));
    assert_eq!((bulk_value(Some("-ERR\r\n")), bulk_value(None)), (Err("-ERR\r\n"), Err("nothing")));
}
