//! A gRPC client for etcd over a minimal HTTP/2 implementation. The load costs etcd as much as its own client's would,
//! while the client uses almost no CPU.
//!
//! As in gRPC libraries, a connection's first request adds its headers to the server's dynamic table, and later
//! requests refer to them by index. Responses are judged by their frame headers: a successful request has a DATA frame
//! before its trailers, and a failed one has only trailers. Flow control: the server may send 2 GB on a connection
//! before it would need a window update. The client stays far below the server's minimum window of 64 KB, because each
//! batch is answered before the next is sent. See RFC 9113 (HTTP/2), RFC 7541 (header compression) and etcd's
//! rpc.proto.

use std::collections::HashMap;

use crate::count::{self, Count};
use crate::protocol::{Dialect, Outcome, Request};

const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";

const DATA: u8 = 0;
const HEADERS: u8 = 1;
const RESET: u8 = 3;
const SETTINGS: u8 = 4;
const PING: u8 = 6;
const GO_AWAY: u8 = 7;
const WINDOW: u8 = 8;

const END_STREAM: u8 = 1;
const ACKNOWLEDGES: u8 = 1;
const END_HEADERS: u8 = 4;

const FRAME_HEAD: usize = 9;
const INITIAL_WINDOW: u16 = 4;
const MOST: u32 = i32::MAX as u32;
const USUAL_WINDOW: u32 = 65_535;

const PUT: &str = "/etcdserverpb.KV/Put";
const RANGE: &str = "/etcdserverpb.KV/Range";
const TXN: &str = "/etcdserverpb.KV/Txn";

/// The HTTP/2 stream state of one connection.
#[derive(Default)]
pub struct Etcd {
    /// ID of the last opened stream.
    stream: u32,
    /// Number of streams that have not ended.
    open: usize,
    /// Number of streams that have delivered a message and have not ended.
    succeeded: usize,
    /// The path stored in the server's dynamic table.
    path: Option<&'static str>,
    /// Increments in progress, by stream ID.
    counting: HashMap<u32, Count>,
}

impl Dialect for Etcd {
    fn begin(&mut self, out: &mut Vec<u8>) {
        out.extend_from_slice(PREFACE);
        let mut settings = INITIAL_WINDOW.to_be_bytes().to_vec();
        settings.extend_from_slice(&MOST.to_be_bytes());
        put_frame(out, (SETTINGS, 0), 0, &settings);
        put_frame(out, (WINDOW, 0), 0, &(MOST - USUAL_WINDOW).to_be_bytes());
    }

    fn ask(&mut self, requests: &[Request<'_>], out: &mut Vec<u8>) {
        for request in requests {
            match request {
                Request::Set(key, value) => self.open_stream(out, PUT, &message(&[(1, key), (2, value)])),
                Request::Get(key) => self.open_stream(out, RANGE, &message(&[(1, key)])),
                Request::Count(key) => self.go_on_counting(out, Count::of(key)),
                Request::Unlock(..) => unreachable!("a load of these is refused"),
            }
        }
    }

    fn take(&mut self, input: &mut Vec<u8>, out: &mut Vec<u8>) -> Outcome<bool> {
        let mut position = 0;
        while let Some(frame) = frame_at(&input[position..]) {
            position += FRAME_HEAD + frame.body.len();
            self.receive(&frame, out)?;
        }
        input.drain(..position);
        Ok(self.open == 0)
    }
}

impl Etcd {
    fn open_stream(&mut self, out: &mut Vec<u8>, path: &'static str, message: &[u8]) {
        self.stream = if self.stream == 0 { 1 } else { self.stream + 2 };
        self.open += 1;
        let headers = self.headers(path);
        put_frame(out, (HEADERS, END_HEADERS), self.stream, &headers);
        put_frame(out, (DATA, END_STREAM), self.stream, message);
    }

    fn go_on_counting(&mut self, out: &mut Vec<u8>, count: Count) {
        let (path, fields) = match count.next() {
            count::Next::Read(fields) => (RANGE, fields),
            count::Next::Write(fields) => (TXN, fields),
            count::Next::Done => return,
        };
        self.open_stream(out, path, &framed(&fields));
        self.counting.insert(self.stream, count);
    }

    fn headers(&mut self, path: &'static str) -> Vec<u8> {
        // ":method: POST" and ":scheme: http" from the static table.
        let mut headers = vec![0x83, 0x86];
        if self.path == Some(path) {
            // The first request's headers, added to the dynamic table in order. The newest has index 62.
            headers.extend_from_slice(&[0xC1, 0xC0, 0xBF, 0xBE]);
            return headers;
        }
        if self.path.is_some() {
            // A different path is sent without indexing. The other headers come from the table.
            headers.extend_from_slice(&[4, path.len() as u8]);
            headers.extend_from_slice(path.as_bytes());
            headers.extend_from_slice(&[0xC0, 0xBF, 0xBE]);
            return headers;
        }
        self.path = Some(path);
        // Added to the dynamic table. Name index 4 is ":path", 1 is ":authority", 31 is "content-type", and 0 means
        // that a literal name follows.
        for (name, words) in
            [(4, &[path][..]), (1, &["localhost"]), (31, &["application/grpc"]), (0, &["te", "trailers"])]
        {
            headers.push(0x40 | name);
            for word in words {
                headers.push(word.len() as u8);
                headers.extend_from_slice(word.as_bytes());
            }
        }
        headers
    }

    fn receive(&mut self, frame: &Frame<'_>, out: &mut Vec<u8>) -> Outcome<()> {
        match frame.kind {
            DATA => {
                // A response may span several frames.
                let count = self.counting.get_mut(&frame.stream);
                self.succeeded += usize::from(count.is_none_or(|count| count.take(frame.body)));
            }
            SETTINGS if frame.flags & ACKNOWLEDGES == 0 => put_frame(out, (SETTINGS, ACKNOWLEDGES), 0, &[]),
            PING if frame.flags & ACKNOWLEDGES == 0 => put_frame(out, (PING, ACKNOWLEDGES), 0, frame.body),
            RESET | GO_AWAY => return Err(format!("etcd ended a stream: {:?}", frame.body).into()),
            _ => {}
        }
        if matches!(frame.kind, DATA | HEADERS) && frame.flags & END_STREAM != 0 {
            self.open = self.open.checked_sub(1).ok_or("an answer that nobody asked for")?;
            self.succeeded = self.succeeded.checked_sub(1).ok_or("etcd answered an error")?;
            if let Some(mut count) = self.counting.remove(&frame.stream) {
                count.end()?;
                self.go_on_counting(out, count);
            }
        }
        Ok(())
    }
}

/// A fully received frame.
struct Frame<'a> {
    kind: u8,
    flags: u8,
    stream: u32,
    body: &'a [u8],
}

fn frame_at(bytes: &[u8]) -> Option<Frame<'_>> {
    let (head, rest) = bytes.split_at_checked(FRAME_HEAD)?;
    let length = u32::from_be_bytes([0, head[0], head[1], head[2]]) as usize;
    let stream = u32::from_be_bytes([head[5], head[6], head[7], head[8]]);
    Some(Frame { kind: head[3], flags: head[4], stream, body: rest.get(..length)? })
}

fn put_frame(out: &mut Vec<u8>, (kind, flags): (u8, u8), stream: u32, body: &[u8]) {
    out.extend_from_slice(&(body.len() as u32).to_be_bytes()[1..]);
    out.extend_from_slice(&[kind, flags]);
    out.extend_from_slice(&stream.to_be_bytes());
    out.extend_from_slice(body);
}

/// Encodes an uncompressed, length-prefixed gRPC message from numbered bytes fields.
fn message(fields: &[(u8, &[u8])]) -> Vec<u8> {
    let mut out = Vec::new();
    fields.iter().for_each(|(number, bytes)| count::put_bytes(&mut out, *number, bytes));
    framed(&out)
}

fn framed(fields: &[u8]) -> Vec<u8> {
    let mut out = vec![0];
    out.extend_from_slice(&(fields.len() as u32).to_be_bytes());
    out.extend_from_slice(fields);
    out
}

#[cfg(test)]
mod tests {
    use super::{
        ACKNOWLEDGES, DATA, END_HEADERS, END_STREAM, Etcd, HEADERS, PING, frame_at, framed, message, put_frame,
    };
    use crate::protocol::{Dialect, Request};

    fn answers(streams: &[(u32, bool)]) -> Vec<u8> {
        let mut bytes = Vec::new();
        for (stream, succeeds) in streams {
            if *succeeds {
                put_frame(&mut bytes, (HEADERS, END_HEADERS), *stream, b"headers");
                put_frame(&mut bytes, (DATA, 0), *stream, &message(&[]));
            }
            put_frame(&mut bytes, (HEADERS, END_HEADERS | END_STREAM), *stream, b"trailers");
        }
        bytes
    }

    #[test]
    fn batch_completes_when_its_last_stream_ends() {
        let (mut etcd, mut out) = (Etcd::default(), Vec::new());
        etcd.ask(&[Request::Get(b"a"), Request::Get(b"b")], &mut out);
        let answers = answers(&[(3, true), (1, true)]);
        let mut input = Vec::new();
        for (index, byte) in answers.iter().enumerate() {
            input.push(*byte);
            let is_answered = etcd.take(&mut input, &mut out).expect("these are answers");
            assert_eq!(is_answered, index + 1 == answers.len(), "after byte {index}");
        }
    }

    /// An increment is a read followed by a transaction that writes if the key is unchanged.
    #[test]
    fn increment_uses_two_streams_and_retries_on_conflict() {
        let (mut etcd, mut out) = (Etcd::default(), Vec::new());
        etcd.ask(&[Request::Count(b"a")], &mut out);
        let answer = |stream, fields: &[u8]| {
            let mut bytes = Vec::new();
            put_frame(&mut bytes, (HEADERS, END_HEADERS), stream, b"headers");
            // Split the message over two frames.
            let whole = framed(fields);
            let (first, second) = whole.split_at(whole.len() / 2);
            put_frame(&mut bytes, (DATA, 0), stream, first);
            put_frame(&mut bytes, (DATA, 0), stream, second);
            put_frame(&mut bytes, (HEADERS, END_HEADERS | END_STREAM), stream, b"trailers");
            bytes
        };
        let key_value = [&[0x12, 6][..], &[0x18, 9, 0x2A, 2], b"41"].concat();
        for (stream, fields, is_done) in
            [(1, &key_value[..], false), (3, &[], false), (5, &key_value, false), (7, &[0x10, 1], true)]
        {
            out.clear();
            let is_answered = etcd.take(&mut answer(stream, fields), &mut out).expect("an answer");
            assert_eq!((is_answered, out.is_empty()), (is_done, is_done), "stream {stream}");
            assert_eq!(out.ends_with(b"42"), stream == 1 || stream == 5, "one more than what was read");
        }
    }

    #[test]
    fn trailers_without_data_are_an_error() {
        let (mut etcd, mut out) = (Etcd::default(), Vec::new());
        etcd.ask(&[Request::Get(b"a")], &mut out);
        assert!(etcd.take(&mut answers(&[(1, false)]), &mut out).is_err());
        assert!(Etcd::default().take(&mut answers(&[(1, true)]), &mut out).is_err(), "nobody has asked");
    }

    #[test]
    fn ping_is_echoed() {
        let (mut etcd, mut ping, mut out) = (Etcd::default(), Vec::new(), Vec::new());
        put_frame(&mut ping, (PING, 0), 0, b"12345678");
        assert!(etcd.take(&mut ping, &mut out).expect("a ping"), "nothing is awaited");
        let pong = frame_at(&out).expect("a frame");
        assert_eq!((pong.kind, pong.flags, pong.body), (PING, ACKNOWLEDGES, &b"12345678"[..]));
    }

    #[test]
    fn messages_are_valid_protobuf() {
        let long = [7; 300];
        assert_eq!(message(&[(1, b"k"), (2, b"vw")]), b"\0\0\0\0\x07\x0A\x01k\x12\x02vw");
        assert_eq!(message(&[(2, &long)])[..8], [0, 0, 0, 1, 47, 0x12, 0xAC, 0x02]);
    }

    #[test]
    fn later_requests_use_indexed_headers() {
        let (mut etcd, mut first, mut second) = (Etcd::default(), Vec::new(), Vec::new());
        etcd.ask(&[Request::Get(b"a")], &mut first);
        etcd.ask(&[Request::Get(b"a")], &mut second);
        let head = frame_at(&second).expect("a frame");
        assert_eq!((head.kind, head.body), (HEADERS, &[0x83, 0x86, 0xC1, 0xC0, 0xBF, 0xBE][..]));
        let full = frame_at(&first).expect("a frame").body;
        assert!(full.windows(22).any(|words| words == b"/etcdserverpb.KV/Range"));
    }
}
