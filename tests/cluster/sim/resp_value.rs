//! Parsed RESP2 replies, and their comparison across servers that may legitimately differ in details.

use std::fmt;
use std::net::SocketAddr;
use std::time::Duration;

use annulus_env::Stream;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::time::timeout;

use crate::sim::net::ip;
use crate::sim::trio::PORT;
use crate::sim::world::Host;

/// Longer than any node takes to report its own timeout.
const CLIENT_TIMEOUT: Duration = Duration::from_secs(8);
/// By how many milliseconds two servers may differ in a remaining TTL.
pub(crate) const TTL_TOLERANCE_MS: u64 = 2500;
/// The types in a DUMP whose elements have no order.
const RDB_SET: u8 = 2;
const RDB_HASH: u8 = 4;
const RDB_HASH_WITH_TTLS: u8 = 24;
const RDB_STREAMS: [u8; 3] = [15, 19, 21];
/// The commands whose replies have no order.
const UNORDERED: [&str; 11] = [
    "KEYS",
    "HKEYS",
    "HVALS",
    "HRANDFIELD",
    "SMEMBERS",
    "SINTER",
    "SDIFF",
    "SUNION",
    "SPOP",
    "SRANDMEMBER",
    "ZRANDMEMBER",
];
/// The fields of a reply that depend on the server's clock, name or layout.
const LOCAL_FIELDS: [&str; 8] =
    ["idle", "inactive", "radix-tree-keys", "radix-tree-nodes", "dot", "node", "time", "expiry"];

/// A RESP2 reply.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum RespValue {
    Simple(String),
    Error(String),
    Integer(i64),
    Bulk(Vec<u8>),
    Nil,
    Array(Vec<RespValue>),
}

impl fmt::Debug for RespValue {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            RespValue::Simple(text) => write!(out, "{text}"),
            RespValue::Error(text) => write!(out, "-{text}"),
            RespValue::Integer(number) => write!(out, "{number}"),
            RespValue::Bulk(bytes) => write!(out, "\"{}\"", bytes.escape_ascii()),
            RespValue::Nil => write!(out, "nothing"),
            RespValue::Array(list) => list.fmt(out),
        }
    }
}

impl RespValue {
    /// Parses the first reply in `bytes` and returns it with its length, or `None` if it is incomplete.
    pub(crate) fn parse(bytes: &[u8]) -> Option<(RespValue, usize)> {
        let line = bytes.windows(2).position(|pair| pair == b"\r\n")?;
        let text = String::from_utf8_lossy(&bytes[1..line]).into_owned();
        let mut end = line + 2;
        let count = || text.parse::<i64>().unwrap();
        let answer = match bytes[0] {
            b'+' => RespValue::Simple(text),
            b'-' => RespValue::Error(text),
            b':' => RespValue::Integer(count()),
            b'$' | b'*' if text == "-1" => RespValue::Nil,
            b'$' => {
                let begin = end;
                end += count() as usize + 2;
                RespValue::Bulk(bytes.get(begin..end)?[..end - begin - 2].to_vec())
            }
            b'*' => {
                let mut list = Vec::new();
                for _ in 0..count() {
                    let (answer, length) = RespValue::parse(&bytes[end..])?;
                    list.push(answer);
                    end += length;
                }
                RespValue::Array(list)
            }
            other => panic!("a reply begins with {other}"),
        };
        Some((answer, end))
    }

    /// Whether it is or contains an error that matches `is_it`.
    pub(crate) fn has_error(&self, is_it: impl Fn(&str) -> bool + Copy) -> bool {
        match self {
            RespValue::Error(text) => is_it(text),
            RespValue::Array(list) => list.iter().any(|answer| answer.has_error(is_it)),
            _ => false,
        }
    }

    /// Whether it is equivalent to `other` as a reply to `command`.
    pub(crate) fn is_equivalent(&self, other: &RespValue, command: &str) -> bool {
        let name = command.split(' ').next().unwrap_or_default();
        match (name, self, other) {
            ("TTL" | "EXPIRETIME", RespValue::Integer(one), RespValue::Integer(other)) if *one > 0 && *other > 0 => {
                one.abs_diff(*other) <= TTL_TOLERANCE_MS.div_ceil(1000)
            }
            ("PTTL" | "PEXPIRETIME", RespValue::Integer(one), RespValue::Integer(other)) if *one > 0 && *other > 0 => {
                one.abs_diff(*other) <= TTL_TOLERANCE_MS
            }
            ("HTTL" | "HPTTL" | "HEXPIRETIME" | "HPEXPIRETIME", RespValue::Array(one), RespValue::Array(other)) => {
                one.len() == other.len()
                    && one.iter().zip(other).all(|(one, other)| one.is_equivalent(other, &name[1..]))
            }
            (_, RespValue::Array(one), RespValue::Array(other)) if UNORDERED.contains(&name) => {
                sorted(one, 1) == sorted(other, 1)
            }
            ("HSCAN" | "SSCAN" | "ZSCAN", RespValue::Array(one), RespValue::Array(other)) => {
                one[0] == other[0]
                    && one[1].is_equivalent(&other[1], if name == "SSCAN" { "SMEMBERS" } else { "HGETALL" })
            }
            ("MEMORY", RespValue::Integer(_), RespValue::Integer(_)) => true,
            ("OBJECT", RespValue::Integer(_), RespValue::Integer(_)) if command.contains("IDLETIME") => true,
            ("XINFO" | "SIBLINGS", _, _) => self.without_local_fields() == other.without_local_fields(),
            ("HGETALL", RespValue::Array(one), RespValue::Array(other)) => sorted(one, 2) == sorted(other, 2),
            // A chunked hash can keep the format for field TTLs after it lost the last one, as a listpack does in Redis.
            ("DUMP", RespValue::Bulk(one), RespValue::Bulk(other))
                if matches!([one[0], other[0]], [RDB_HASH_WITH_TTLS, RDB_HASH] | [RDB_HASH, RDB_HASH_WITH_TTLS]) =>
            {
                nonzero_field_bytes(one) == nonzero_field_bytes(other)
            }
            ("DUMP", RespValue::Bulk(one), RespValue::Bulk(other)) if matches!(one[0], RDB_SET | RDB_HASH) => {
                one[0] == other[0] && dump_bytes(one) == dump_bytes(other)
            }
            // These contain times: the expiries of fields, and those of deliveries to consumers.
            ("DUMP", RespValue::Bulk(one), RespValue::Bulk(other))
                if one[0] == RDB_HASH_WITH_TTLS || RDB_STREAMS.contains(&one[0]) && has_consumer_group(one) =>
            {
                one[0] == other[0]
            }
            // Each server has its own tokens.
            ("VGET" | "VSET", RespValue::Array(one), RespValue::Array(other)) => one.get(1..) == other.get(1..),
            _ => self == other,
        }
    }

    /// Replaces the values of [`LOCAL_FIELDS`] in all maps.
    fn without_local_fields(&self) -> RespValue {
        let RespValue::Array(list) = self else { return self.clone() };
        let mut list = Vec::from_iter(list.iter().map(RespValue::without_local_fields));
        for pair in list.chunks_mut(2) {
            if let [RespValue::Bulk(name), value] = pair
                && LOCAL_FIELDS.iter().any(|field| field.as_bytes() == name)
            {
                *value = RespValue::Nil;
            }
        }
        RespValue::Array(list)
    }
}

/// The bytes of a DUMP without its checksum, sorted, because chunked and inline collections order their elements differently.
fn dump_bytes(dump: &[u8]) -> Vec<u8> {
    let mut bytes = dump[..dump.len() - size_of::<u64>()].to_vec();
    bytes.sort_unstable();
    bytes
}

/// The sorted bytes of the fields in the DUMP of a hash, without zeros, which stand for "no TTL".
fn nonzero_field_bytes(dump: &[u8]) -> Vec<u8> {
    let header = if dump[0] == RDB_HASH_WITH_TTLS { 1 + size_of::<u64>() } else { 1 };
    let mut bytes = dump[header..dump.len() - size_of::<u16>() - size_of::<u64>()].to_vec();
    bytes.retain(|byte| *byte != 0);
    bytes.sort_unstable();
    bytes
}

fn has_consumer_group(dump: &[u8]) -> bool {
    dump.windows(5).any(|name| name == b"group")
}

/// Sorts groups of `size` replies.
fn sorted(list: &[RespValue], size: usize) -> Vec<&[RespValue]> {
    let mut sorted = Vec::from_iter(list.chunks(size));
    sorted.sort();
    sorted
}

/// Encodes a command as clients send it.
pub(crate) fn encode_command(words: &[Vec<u8>]) -> Vec<u8> {
    let mut bytes = format!("*{}\r\n", words.len()).into_bytes();
    for word in words {
        bytes.extend(format!("${}\r\n", word.len()).into_bytes());
        bytes.extend(word);
        bytes.extend(b"\r\n");
    }
    bytes
}

/// Sends `count` commands and returns their replies. Returns `None` if the connection broke or timed out, which leaves
/// their outcome unknown.
pub(crate) async fn ask(stream: &mut dyn Stream, requests: &[u8], count: usize) -> Option<Vec<RespValue>> {
    stream.write_all(requests).await.ok()?;
    let (mut bytes, mut answers) = (Vec::new(), Vec::new());
    let reading = async {
        while answers.len() < count {
            if let Some((answer, length)) = RespValue::parse(&bytes) {
                answers.push(answer);
                bytes.drain(..length);
            } else if stream.read_buf(&mut bytes).await.ok()? == 0 {
                return None;
            }
        }
        Some(())
    };
    timeout(CLIENT_TIMEOUT, reading).await.ok()??;
    Some(answers)
}

/// Sends one command to a node on a new connection. Returns `None` if there is no reply.
pub(crate) async fn ask_once(host: &Host, node: &str, line: &str) -> Option<RespValue> {
    let connecting = host.boot.env.net.connect(SocketAddr::new(ip(node), PORT));
    let mut stream = timeout(Duration::from_secs(1), connecting).await.ok()?.ok()?;
    ask(&mut *stream, format!("{line}\r\n").as_bytes(), 1).await?.pop()
}

#[test]
fn parses_only_complete_replies() {
    let bytes = b"*5\r\n$-1\r\n:12\r\n$4\r\n\r\n\xff\0\r\n+OK\r\n*1\r\n-ERR no\r\n:1\r\n";
    let (answer, end) = RespValue::parse(bytes).unwrap();
    assert_eq!(
        (format!("{answer:?}"), end),
        (r#"[nothing, 12, "\r\n\xff\x00", OK, [-ERR no]]"#.into(), bytes.len() - 4)
    );
    assert!((1..end).all(|length| RespValue::parse(&bytes[..length]).is_none()));
    assert!(answer.has_error(|text| text == "ERR no") && !answer.has_error(|text| text == "OK"));
}

#[test]
fn equivalence_tolerates_only_unspecified_differences() {
    let number = RespValue::Integer;
    let list = |words: &[&str]| RespValue::Array(words.iter().map(|word| RespValue::Bulk((*word).into())).collect());
    let dump = |value: &[u8]| RespValue::Bulk([value, &[7; 10]].concat());
    let plain = || dump(b"\x04\x01\x01f\x01v");
    for (command, one, other, expected) in [
        ("DUMP k", dump(b"\x18\x01\0\0\0\0\0\0\0\x01\0\x01f\x01v"), plain(), true),
        ("DUMP k", dump(b"\x18\x01\0\0\0\0\0\0\0\x01\x09\x01f\x01v"), plain(), false),
        ("DUMP k", plain(), dump(b"\x18\x01\0\0\0\0\0\0\0\x01\0\x01f\x01w"), false),
        ("TTL k", number(100), number(99), true),
        ("TTL k", number(100), number(90), false),
        ("TTL k", number(-1), number(1), false),
        ("PTTL k", number(5000), number(3000), true),
        ("INCR k", number(100), number(99), false),
        ("KEYS *", list(&["a", "b"]), list(&["b", "a"]), true),
        ("KEYS *", list(&["a", "b"]), list(&["b"]), false),
        ("MGET a b", list(&["a", "b"]), list(&["b", "a"]), false),
        ("VGET k", list(&["token", "v"]), list(&["other", "v"]), true),
        ("VGET k", list(&["token", "v"]), list(&["token", "v", "w"]), false),
    ] {
        assert_eq!(one.is_equivalent(&other, command), expected, "{command}: {one:?} {other:?}");
    }
}
