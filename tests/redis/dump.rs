//! Tests of DUMP and RESTORE, with payloads from real Redis and Valkey servers.

use crate::server::Server;

/// Payloads from Redis 7.0.15 for `12` (without its checksum) and for a hundred times `x`.
const INTEGER: &[u8] = b"\x00\xc0\x0c\x0a\x00";
const PACKED: &[u8] = b"\x00\xc3\x09\x40\x64\x01xx\xe0\x57\x00\x01xx\x0a\x00\x5d\xb7\xf6\x63\xbb\x08\x62\x5f";

#[test]
fn dump_and_restore_round_trip() {
    let server = Server::start();
    let mut client = server.connect();
    let values: [&[u8]; 6] = [b"12", b"-70000", b"3000000000", b"", b"\x00\xff\r\n", &[b'y'; 70_000]];
    for value in values {
        assert_eq!(client.call(&[b"SET", b"a", value]), b"+OK\r\n");
        let reply = client.call(&[b"DUMP", b"a"]);
        let head = reply.iter().position(|byte| *byte == b'\n').expect("a bulk") + 1;
        let payload = &reply[head..reply.len() - 2];
        assert_eq!(client.call(&[b"RESTORE", b"b", b"0", payload, b"REPLACE"]), b"+OK\r\n");
        assert_eq!(client.call(&[b"GET", b"b"]), client.call(&[b"GET", b"a"]));
    }
    client.line("SET a 12");
    assert!(client.call(&[b"DUMP", b"a"]).starts_with(&[b"$13\r\n", INTEGER].concat()));
}

#[test]
fn restore_checks_arguments_in_redis_order() {
    let server = Server::start();
    let mut client = server.connect();
    let damaged = [&PACKED[..PACKED.len() - 1], b"!"].concat();
    for (key, ttl, payload, options, expected) in [
        ("a", "0", PACKED, "", "+OK\r\n"),
        ("a", "x", PACKED, "", "-BUSYKEY Target key name already exists.\r\n"),
        ("a", "x", PACKED, "NOSUCH", "-ERR syntax error\r\n"),
        ("a", "x", PACKED, "REPLACE", "-ERR value is not an integer or out of range\r\n"),
        ("a", "-1", &damaged, "REPLACE", "-ERR Invalid TTL value, must be >= 0\r\n"),
        ("a", "0", &damaged, "REPLACE", "-ERR DUMP payload version or checksum are wrong\r\n"),
        ("a", "0", b"", "REPLACE", "-ERR DUMP payload version or checksum are wrong\r\n"),
        ("b", "0", PACKED, "IDLETIME -1", "-ERR Invalid IDLETIME value, must be >= 0\r\n"),
        ("b", "0", PACKED, "FREQ 256", "-ERR Invalid FREQ value, must be >= 0 and <= 255\r\n"),
        ("b", "0", PACKED, "FREQ 1 IDLETIME 1", "-ERR syntax error\r\n"),
        ("b", "4102444800000", PACKED, "ABSTTL FREQ 255", "+OK\r\n"),
        ("c", "1000", PACKED, "ABSTTL IDLETIME 5", "+OK\r\n"),
        ("d", "100000", PACKED, "", "+OK\r\n"),
        // The expiry overflows. Redis replies OK and loses the key.
        ("a", "9223372036854775807", PACKED, "REPLACE", "-ERR invalid expire time in 'restore' command\r\n"),
        ("e", "9223372036854775000", PACKED, "", "-ERR invalid expire time in 'restore' command\r\n"),
        ("e", "9223372036854775807", PACKED, "ABSTTL", "+OK\r\n"),
    ] {
        let mut words = vec![&b"RESTORE"[..], key.as_bytes(), ttl.as_bytes(), payload];
        words.extend(options.split_whitespace().map(str::as_bytes));
        assert_eq!(String::from_utf8_lossy(&client.call(&words)), expected, "{key} {ttl} {options}");
    }
    client.check(&[
        ("GET a", &format!("$100\r\n{}\r\n", "x".repeat(100))),
        ("PEXPIRETIME b", ":4102444800000\r\n"),
        ("EXISTS c", ":0\r\n"),
    ]);
    assert!((95..=100).contains(&client.number("TTL d")));
    // An already expired payload still replaces the key, which deletes it.
    assert_eq!(client.call(&[b"RESTORE", b"a", b"1000", PACKED, b"ABSTTL", b"REPLACE"]), b"+OK\r\n");
    client.check(&[("EXISTS a", ":0\r\n")]);
}

/// Payloads from Redis 8.8.0 and Valkey 9.1.0 for a hash with the fields `a`, which expires in 2100, and `b`; and from
/// Redis for an array.
const REDIS_HASH: &[u8] = b"\x19\x00\xd8\xc3,\xbb\x03\x00\x00\x1d\x1d\x00\x00\x00\x06\x00\x81a\x02\x01\x01\xf4\x00\xd8\xc3,\xbb\x03\x00\x00\t\x81b\x02\x02\x01\x00\x01\xff\x0e\x00\xfc\x89\x95\xe3:\x83\x16<";
const VALKEY_HASH: &[u8] = b"\x16\x02\x01a\xc0\x01\x00\xd8\xc3,\xbb\x03\x00\x00\x01b\xc0\x02\xff\xff\xff\xff\xff\xff\xff\xffP\x00__+\xc0\xa7\xe3\xb8\xd3";
const ARRAY: &[u8] = b"\x1c\x02\x01\x01\x00\x03\x01x\x01\x03\x01y\x0e\x00!\xb8\xc0w\x0b`\xdb>";

#[test]
fn payloads_of_redis_8_and_valkey_9_are_restored() {
    let server = Server::start();
    let mut client = server.connect();
    let mut with_metadata = [b"\xf3\x01meta\x02\x07\x05\x01x\0", &REDIS_HASH[..REDIS_HASH.len() - 8]].concat();
    with_metadata.extend(annulus_base::codec::crc64_redis(&with_metadata).to_le_bytes());
    for payload in [REDIS_HASH, VALKEY_HASH, &with_metadata] {
        assert_eq!(client.call(&[b"RESTORE", b"h", b"0", payload]), b"+OK\r\n");
        client.check(&[
            ("HMGET h a b", "*2\r\n$1\r\n1\r\n$1\r\n2\r\n"),
            ("HPEXPIRETIME h FIELDS 2 a b", "*2\r\n:4102444800000\r\n:-1\r\n"),
            ("DEL h", ":1\r\n"),
        ]);
    }
    let refused = b"-ERR the payload contains an array (type 28), which is not supported\r\n";
    assert_eq!(client.call(&[b"RESTORE", b"a", b"0", ARRAY]), refused);
}

#[test]
fn payloads_are_judged_by_their_type_and_not_their_version() {
    const NAMES: &[u8] = b"\0\x12\x12\0\0\0\x02\0\x83age\x04\x84name\x05\xff";
    const VALUES: &[u8] = b"\x10\x10\0\0\0\x03\0\x07\x01\x2a\x01\x83ada\x04\xff";
    let server = Server::start();
    let mut client = server.connect();
    let unchecked = |body: &[u8], version: u16| [body, &version.to_le_bytes(), &[0; 8]].concat();
    let checked = |body: &[u8], version: u16| {
        let mut payload = [body, &version.to_le_bytes()].concat();
        payload.extend(annulus_base::codec::crc64_redis(&payload).to_le_bytes());
        payload
    };
    let plain = b"\x04\x02\x03age\xc0\x2a\x04name\x03ada";
    let array = b"\x1f\x01\x02\x03age\x04name\xc0\x2a\x03ada";
    for payload in [
        checked(plain, 15),
        checked(plain, 30),
        checked(plain, 81),
        checked(&[b"\x1d", NAMES, VALUES].concat(), 15),
        checked(&[b"\x1f", NAMES, b"\xc0\x2a\x03ada"].concat(), 15),
        // As Redis 8.10 replicates HIMPORT.
        unchecked(array, 15),
    ] {
        assert_eq!(client.call(&[b"RESTORE", b"h", b"0", &payload]), b"+OK\r\n", "{payload:?}");
        client.check(&[("HMGET h age name", "*2\r\n$2\r\n42\r\n$3\r\nada\r\n"), ("DEL h", ":1\r\n")]);
    }
    assert_eq!(
        client.call(&[b"RESTORE", b"h", b"0", &checked(&VALKEY_HASH[..VALKEY_HASH.len() - 10], 81)]),
        b"+OK\r\n"
    );
    client.check(&[("HPEXPIRETIME h FIELDS 2 a b", "*2\r\n:4102444800000\r\n:-1\r\n")]);
    for (payload, expected) in [
        (unchecked(plain, 10), "version or checksum are wrong"),
        (checked(b"\x17\x01\x02/a\x01\x01f\x011", 81), "a path hash (type 23), which is not supported"),
        (checked(b"\x21\0", 16), "unknown type 33, which is not supported"),
        (checked(array, 82), "unknown type 31, which is not supported"),
        // Only a file has the templates that these refer to.
        (checked(&[b"\x1e", VALUES].concat(), 15), "Bad data format"),
        (checked(b"\x20\x07\xc0\x2a\x03ada", 15), "Bad data format"),
        (checked(&[&b"\x1d\x01\x01\x03age"[..], VALUES].concat(), 15), "Bad data format"),
        (checked(&[&b"\x1d\x01\x03\x01a\x01b\x01c"[..], VALUES].concat(), 15), "Bad data format"),
        (checked(&[&b"\x1d\x01\x02\x01a\x01a"[..], VALUES].concat(), 15), "Bad data format"),
    ] {
        let reply = String::from_utf8_lossy(&client.call(&[b"RESTORE", b"bad", b"0", &payload])).into_owned();
        assert!(reply.starts_with("-ERR ") && reply.contains(expected), "{payload:?}: {reply}");
    }
    client.check(&[("EXISTS bad", ":0\r\n")]);
}
