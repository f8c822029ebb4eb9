//! Generates random commands from a seed: every key command that a cluster supports, with all its options.
//!
//! A command is a line of words. `%3` stands for the client's third key, `@3` for the token that VGET returns for it,
//! and `#` for the last DUMP payload. They are filled in when the command is sent.

use crate::sim::faults::Rng;

/// Keys per client; few, so that commands collide.
pub(crate) const KEYS: u64 = 5;

/// Commands that only read, so that an error leaves no outcome unknown.
const READ_ONLY: &str = "LRANGE LINDEX LLEN ZRANGE ZRANK ZCARD GET STRLEN EXISTS TYPE TTL PTTL EXPIRETIME PEXPIRETIME GETRANGE \
                         SUBSTR GETBIT BITCOUNT BITPOS BITFIELD_RO MGET LCS DUMP TOUCH KEYS SCAN RANDOMKEY DBSIZE VGET OBJECT \
                         WATCH UNWATCH HGET HMGET HGETALL HKEYS HLEN HEXISTS HSTRLEN SMEMBERS SMISMEMBER SCARD SINTER SDIFF \
                         SINTERCARD XRANGE XREVRANGE XLEN XPENDING";

/// Weighted templates of commands on keys. `k` is a key, `v` a value, `n` a number, `s` seconds and `m` milliseconds
/// that outlast the run, `b` milliseconds that expire during it, `f` a time far in the future, `o` an offset in a
/// value, and `c` an expiry condition.
const KEY_COMMANDS: &[(u64, &str)] = &[
    (12, "GET k"),
    (12, "SET k v"),
    (4, "SET k n"),
    (3, "SET k v NX"),
    (3, "SET k v XX"),
    (2, "SET k v GET"),
    (2, "SET k v NX GET"),
    (2, "SET k v XX GET PX m"),
    (2, "SET k v KEEPTTL"),
    (3, "SET k v EX s"),
    (4, "SET k v PX b"),
    (2, "SET k v NX PX b"),
    (1, "SET k v EXAT f"),
    (1, "SET k v EXAT 1"),
    (1, "SETNX k v"),
    (1, "SETEX k s v"),
    (1, "PSETEX k b v"),
    (2, "GETSET k v"),
    (4, "GETDEL k"),
    (2, "GETEX k"),
    (2, "GETEX k EX s"),
    (2, "GETEX k PX b"),
    (1, "GETEX k EXAT f"),
    (2, "GETEX k PERSIST"),
    (6, "INCR k"),
    (2, "DECR k"),
    (2, "INCRBY k n"),
    (2, "DECRBY k n"),
    (2, "INCRBYFLOAT k 0.5"),
    (5, "APPEND k v"),
    (3, "SETRANGE k o v"),
    (2, "GETRANGE k o -1"),
    (1, "SUBSTR k 0 o"),
    (2, "STRLEN k"),
    (2, "SETBIT k o 1"),
    (1, "SETBIT k o 0"),
    (1, "GETBIT k o"),
    (1, "BITCOUNT k"),
    (1, "BITPOS k 1"),
    (2, "BITFIELD k INCRBY u8 8 n GET u4 o"),
    (1, "BITFIELD_RO k GET u8 o"),
    (10, "DEL k"),
    (3, "DEL k k k"),
    (2, "UNLINK k k"),
    (3, "EXISTS k k"),
    (1, "TOUCH k k"),
    (1, "TYPE k"),
    (1, "OBJECT ENCODING k"),
    (3, "EXPIRE k s"),
    (2, "EXPIRE k s c"),
    (3, "PEXPIRE k b"),
    (2, "EXPIRE k 0"),
    (1, "EXPIREAT k f"),
    (1, "EXPIREAT k f c"),
    (1, "PEXPIREAT k 1000"),
    (3, "PERSIST k"),
    (3, "TTL k"),
    (2, "PTTL k"),
    (1, "EXPIRETIME k"),
    (1, "PEXPIRETIME k"),
    (3, "MGET k k k"),
    (3, "MSET k v k v"),
    (3, "MSETNX k v k v"),
    (1, "MSETNX k v"),
    (1, "MSETEX 2 k v k v XX KEEPTTL"),
    (1, "INCREX k UBOUND 9 SATURATE"),
    (5, "RENAME k k"),
    (3, "RENAMENX k k"),
    (3, "COPY k k"),
    (2, "COPY k k REPLACE"),
    (2, "BITOP OR k k k"),
    (1, "BITOP NOT k k"),
    (1, "LCS k k"),
    (3, "DUMP k"),
    (2, "RESTORE k 0 #"),
    (2, "RESTORE k m # REPLACE"),
    (2, "EVAL return(redis.call('append',KEYS[1],ARGV[1])) 1 k v"),
    (2, "EVAL return(redis.call('get',KEYS[1])==ARGV[1])and(redis.call('del',KEYS[1])) 1 k v"),
    (6, "RPUSH k v v v v v v"),
    (3, "LPUSH k v v"),
    (3, "LPOP k"),
    (2, "RPOP k 2"),
    (2, "LSET k 3 v"),
    (1, "LTRIM k 1 -2"),
    (1, "LINSERT k BEFORE word v"),
    (1, "LREM k 1 word"),
    (4, "LRANGE k 0 -1"),
    (1, "LINDEX k 4"),
    (1, "LLEN k"),
    (6, "ZADD k n v n word n other n third"),
    (2, "ZINCRBY k n v"),
    (2, "ZREM k v"),
    (2, "ZPOPMIN k"),
    (3, "ZRANGE k 0 -1 WITHSCORES"),
    (1, "ZRANK k word"),
    (1, "ZCARD k"),
    (6, "HSET k v v word v other n third longer-than-the-others"),
    (1, "HSETNX k v v"),
    (2, "HINCRBY k other n"),
    (1, "HINCRBYFLOAT k v 0.5"),
    (2, "HDEL k v v"),
    (1, "HEXPIREAT k f c FIELDS 2 v word"),
    (1, "HPEXPIREAT k 1000 FIELDS 1 v"),
    (1, "HPERSIST k FIELDS 2 v word"),
    (1, "HGET k v"),
    (1, "HMGET k v other"),
    (3, "HGETALL k"),
    (1, "HKEYS k"),
    (1, "HLEN k"),
    (1, "HEXISTS k v"),
    (1, "HSTRLEN k v"),
    (6, "SADD k v v n word other longer-than-the-others"),
    (2, "SREM k v v"),
    (2, "SMOVE k k v"),
    (1, "SUNIONSTORE k k k"),
    (1, "SDIFFSTORE k k k"),
    (3, "SMEMBERS k"),
    (1, "SMISMEMBER k v other"),
    (1, "SCARD k"),
    (1, "SINTER k k"),
    (1, "SDIFF k k"),
    (1, "SINTERCARD 2 k k"),
    (6, "XADD k o field v other longer-than-the-others"),
    (3, "XADD k MAXLEN 3 20-* field v"),
    (1, "XDEL k o 20-1"),
    (1, "XTRIM k MINID o"),
    (2, "XRANGE k - +"),
    (1, "XREVRANGE k + o COUNT 2"),
    (1, "XLEN k"),
    (3, "XGROUP CREATE k group 0 MKSTREAM"),
    (3, "XREADGROUP GROUP group v COUNT 2 STREAMS k >"),
    (1, "XACK k group o 20-0"),
    (1, "XAUTOCLAIM k group v 0 0 JUSTID"),
    (1, "XPENDING k group"),
    (2, "VGET k"),
    (2, "VSET k @ v"),
    (1, "VSET k @ v PX m"),
    (1, "VDEL k @"),
];

/// Commands about the connection or about all keys, which are never put in a transaction.
const NON_TXN_COMMANDS: &[(u64, &str)] = &[
    (3, "WATCH k"),
    (1, "UNWATCH"),
    (3, "DBSIZE"),
    (2, "KEYS *"),
    (3, "SCAN"),
    (2, "RANDOMKEY"),
    (2, "FLUSHDB"),
    (1, "FLUSHALL"),
];

/// Commands that need their keys in one slot.
const SAME_SLOT_COMMANDS: &[(u64, &str)] = &[
    (4, "LMOVE k k LEFT RIGHT"),
    (2, "RPOPLPUSH k k"),
    (2, "ZUNIONSTORE k 2 k k"),
    (4, "EVAL return(redis.call('mset',KEYS[1],ARGV[1],KEYS[2],ARGV[1])) 2 k k v"),
    (2, "EVAL return(redis.call('exists',KEYS[1],KEYS[2],KEYS[3])+redis.call('del',KEYS[1],KEYS[2])) 3 k k k"),
];

/// Commands that are sent together on one connection.
pub(crate) type CommandLines = Vec<String>;

/// Generates a command, a pipeline or a transaction.
pub(crate) fn random_request(rng: &mut Rng) -> CommandLines {
    match rng.below(24) {
        0 => {
            let mut lines = vec!["MULTI".to_owned()];
            lines.extend((0..1 + rng.below(4)).map(|_| random_line(rng, KEY_COMMANDS)));
            lines.retain(|line| !line.contains(['@', '#']));
            lines.push("EXEC".into());
            lines
        }
        1 | 2 => (0..2 + rng.below(6))
            .map(|_| random_line(rng, KEY_COMMANDS))
            .filter(|line| !line.contains(['@', '#']))
            .collect(),
        3 | 4 => vec![random_line(rng, NON_TXN_COMMANDS)],
        _ => vec![random_line(rng, KEY_COMMANDS)],
    }
}

/// Generates a command on keys of one slot, either by itself or in a transaction.
pub(crate) fn random_slot_request(rng: &mut Rng) -> CommandLines {
    let mut lines = vec![random_line(rng, SAME_SLOT_COMMANDS)];
    if rng.below(3) == 0 {
        lines.insert(0, "MULTI".into());
        lines.extend(["GET k", "INCR k"].map(|more| random_line(rng, &[(1, more)])));
        lines.push("EXEC".into());
    }
    lines
}

fn random_line(rng: &mut Rng, lines: &[(u64, &str)]) -> String {
    let mut drawn = rng.below(lines.iter().map(|(weight, _)| weight).sum());
    let picked = lines.iter().find(|(weight, _)| {
        let is_it = drawn < *weight;
        drawn = drawn.saturating_sub(*weight);
        is_it
    });
    let mut last = 0;
    let words = picked.unwrap().1.split(' ').map(|word| match word {
        "k" => {
            last = rng.below(KEYS);
            format!("%{last}")
        }
        "@" => format!("@{last}"),
        "v" => ["7", "12", "word", "0", "longer-than-the-others"][rng.below(5) as usize].to_owned(),
        "n" => (rng.below(40) as i64 - 10).to_string(),
        "s" => (1000 + rng.below(100_000)).to_string(),
        "m" => (1_000_000 + rng.below(100_000_000)).to_string(),
        "b" => (200 + rng.below(4000)).to_string(),
        "f" => (4_102_444_800 + rng.below(1000)).to_string(),
        "o" => rng.below(20).to_string(),
        "c" => ["NX", "XX", "GT", "LT"][rng.below(4) as usize].to_owned(),
        word => word.to_owned(),
    });
    words.collect::<Vec<_>>().join(" ")
}

pub(crate) fn command_name(line: &str) -> &str {
    line.split(' ').next().unwrap_or_default()
}

/// Whether a command changes nothing but its connection.
pub(crate) fn is_read_only(line: &str) -> bool {
    READ_ONLY.split(' ').any(|name| name == command_name(line))
}

/// Whether a command is about all keys of its database.
pub(crate) fn is_keyspace_wide(line: &str) -> bool {
    matches!(command_name(line), "KEYS" | "SCAN" | "RANDOMKEY" | "DBSIZE" | "FLUSHDB" | "FLUSHALL")
}

/// The number of keys in a command.
pub(crate) fn key_count(line: &str) -> usize {
    line.matches('%').count()
}

/// The TTL in milliseconds that a command sets, if it is short.
pub(crate) fn short_ttl_ms(line: &str) -> Option<u64> {
    let words: Vec<&str> = line.split(' ').collect();
    let place = match words[0] {
        "PSETEX" | "PEXPIRE" => Some(2),
        _ => words.iter().position(|word| *word == "PX").map(|place| place + 1),
    };
    place.and_then(|place| words[place].parse().ok()).filter(|ms| *ms < 10_000)
}

#[test]
fn all_templates_are_drawn_and_filled_in() {
    let mut rng = Rng(1);
    let lines: Vec<String> = (0..2000).flat_map(|_| random_request(&mut rng)).collect();
    for (_, template) in KEY_COMMANDS.iter().chain(NON_TXN_COMMANDS) {
        assert!(lines.iter().any(|line| command_name(line) == command_name(template)), "{template}");
    }
    assert!(
        lines.iter().all(|line| !line.split(' ').any(|word| word.len() == 1 && word.chars().all(char::is_lowercase)))
    );
    assert_eq!(
        (short_ttl_ms("SET %1 v NX PX 300"), short_ttl_ms("PEXPIRE %1 900"), short_ttl_ms("SET %1 7")),
        (Some(300), Some(900), None)
    );
}
