//! Generates random commands from a seed: every command on keys, with most of its options.
//!
//! A command is a line of words. `%3` stands for the client's third key, `@3` for the token that VGET returns for it,
//! `#` for the last DUMP payload, and `^` for another database. They are filled in when the command is sent.

use crate::sim::faults::Rng;

/// Keys per family; few, so that commands collide.
const KEYS: u64 = 3;
/// One key in this many is that of any family in use, and probably has the wrong type.
const STRAY_KEY_ODDS: u64 = 12;
/// Longer than any string that a grant always includes.
const LONG_VALUE_BYTES: usize = 300;

/// The script that the templates of EVALSHA name, and the library for those of FCALL.
pub(crate) const SCRIPT: &str = "return(redis.call('strlen',KEYS[1]))";
pub(crate) const LIBRARY: &str = "#!lua name=random\n\
    redis.register_function('append', function(keys, args) return redis.call('append', keys[1], args[1]) end)\n\
    redis.register_function{function_name = 'get', flags = {'no-writes'}, \
        callback = function(keys) return redis.call('get', keys[1]) end}";

/// Commands that only read, so that an error leaves no outcome unknown.
const READ_ONLY: &str = "LRANGE LINDEX LLEN ZRANGE ZRANK ZCARD GET STRLEN EXISTS TYPE TTL PTTL EXPIRETIME PEXPIRETIME GETRANGE \
                         SUBSTR GETBIT BITCOUNT BITPOS BITFIELD_RO MGET LCS DUMP TOUCH KEYS SCAN RANDOMKEY DBSIZE VGET OBJECT \
                         WATCH UNWATCH HGET HMGET HGETALL HKEYS HLEN HEXISTS HSTRLEN SMEMBERS SMISMEMBER SCARD SINTER SDIFF \
                         SINTERCARD XRANGE XREVRANGE XLEN XPENDING MEMORY EVAL_RO EVALSHA_RO FCALL_RO SIBLINGS LPOS SORT_RO \
                         ZSCORE ZMSCORE ZCOUNT ZLEXCOUNT ZREVRANK ZREVRANGE ZRANGEBYSCORE ZREVRANGEBYSCORE ZRANGEBYLEX \
                         ZREVRANGEBYLEX ZRANDMEMBER ZSCAN ZUNION ZINTER ZDIFF ZINTERCARD HVALS HRANDFIELD HSCAN HTTL HPTTL \
                         HEXPIRETIME HPEXPIRETIME SISMEMBER SRANDMEMBER SSCAN SUNION XREAD XINFO GEODIST GEOHASH GEOPOS \
                         GEORADIUS_RO GEORADIUSBYMEMBER_RO GEOSEARCH JSON.GET JSON.MGET JSON.RESP JSON.TYPE JSON.OBJKEYS \
                         JSON.OBJLEN JSON.STRLEN JSON.ARRLEN JSON.ARRINDEX JSON.DEBUG BF.EXISTS BF.MEXISTS BF.CARD BF.INFO \
                         BF.DEBUG BF.SCANDUMP DIGEST";

/// Weighted templates of commands. `k` is a key, `v` a value, `l` a long one, `n` a number, `s` seconds and `m` milliseconds
/// that outlast the run, `b` milliseconds that expire during it, `f` a time far in the future, `o` an offset in a
/// value, `h` the offset of a bit beyond 2 KB, and `c` an expiry condition.
///
/// A command that picks random elements, or pages, asks for all of them, so that its reply can be compared.
type Templates = &'static [(u64, &'static str)];

/// The commands of each family share keys.
const FAMILIES: [Templates; FAMILY_COUNT] = [
    STRING_COMMANDS,
    BITMAP_COMMANDS,
    LIST_COMMANDS,
    SORTED_SET_COMMANDS,
    HASH_COMMANDS,
    SET_COMMANDS,
    STREAM_COMMANDS,
    GEO_COMMANDS,
    HYPERLOGLOG_COMMANDS,
    JSON_COMMANDS,
    BLOOM_COMMANDS,
];
pub(crate) const FAMILY_COUNT: usize = 11;

/// Commands on keys of any type.
const ANY_COMMANDS: Templates = &[
    (5, "DEL k"),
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
    (5, "RENAME k k"),
    (3, "RENAMENX k k"),
    (3, "COPY k k"),
    (2, "COPY k k REPLACE"),
    (3, "DUMP k"),
    (2, "RESTORE k 0 #"),
    (2, "RESTORE k m # REPLACE"),
    (1, "MOVE k ^"),
    (1, "OBJECT FREQ k"),
    (1, "OBJECT IDLETIME k"),
    (1, "OBJECT REFCOUNT k"),
    (1, "MEMORY USAGE k"),
    (1, "EVAL return(redis.call('exists',KEYS[1],KEYS[2],KEYS[3])+redis.call('del',KEYS[1],KEYS[2])) 3 k k k"),
];

const STRING_COMMANDS: Templates = &[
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
    (3, "MGET k k k"),
    (3, "MSET k v k v"),
    (3, "MSETNX k v k v"),
    (1, "MSETNX k v"),
    (1, "MSETEX 2 k v k v XX KEEPTTL"),
    (1, "INCREX k UBOUND 9 SATURATE"),
    (1, "LCS k k"),
    (2, "EVAL return(redis.call('append',KEYS[1],ARGV[1])) 1 k v"),
    (2, "EVAL return(redis.call('get',KEYS[1])==ARGV[1])and(redis.call('del',KEYS[1])) 1 k v"),
    (2, "VGET k"),
    (2, "VSET k @ v"),
    (1, "VSET k @ v PX m"),
    (1, "VDEL k @"),
    (6, "SET k l"),
    (2, "MSET k l k v"),
    (2, "SETRANGE k 2100 v"),
    (1, "DELEX k IFEQ v"),
    (1, "DELEX k IFNE v"),
    (1, "DELIFEQ k v"),
    (2, "EVAL return(redis.call('mset',KEYS[1],ARGV[1],KEYS[2],ARGV[1])) 2 k k v"),
    (1, "EVAL_RO return(redis.call('get',KEYS[1])) 1 k"),
    (1, "EVALSHA b18940720238cb8d730c0324a37f0ac90425e8e1 1 k"),
    (1, "EVALSHA_RO b18940720238cb8d730c0324a37f0ac90425e8e1 1 k"),
    (1, "FCALL append 1 k v"),
    (1, "FCALL_RO get 1 k"),
    (1, "SIBLINGS k"),
];

const BITMAP_COMMANDS: Templates = &[
    (2, "SETBIT k o 1"),
    (1, "SETBIT k o 0"),
    (1, "GETBIT k o"),
    (1, "BITCOUNT k"),
    (1, "BITPOS k 1"),
    (2, "BITFIELD k INCRBY u8 8 n GET u4 o"),
    (1, "BITFIELD_RO k GET u8 o"),
    (2, "BITOP OR k k k"),
    (1, "BITOP NOT k k"),
    (1, "BITOP ONE k k k k"),
    (1, "BITOP DIFF k k k"),
    (1, "DIGEST k"),
    (1, "SET k v IFDNE 0123456789abcdef"),
    (8, "SETBIT k h 1"),
    (8, "SET k l"),
    (2, "SET k v"),
    (4, "GET k"),
    (2, "STRLEN k"),
    (2, "MGET k k"),
    (1, "APPEND k v"),
    (1, "GETRANGE k o 1500"),
    (1, "GETBIT k h"),
    (1, "BITCOUNT k o -1 BIT"),
    (1, "BITPOS k 1 o"),
    (1, "BITPOS k 0"),
    (1, "BITFIELD k SET u16 h 777 GET i8 o"),
    (3, "BITOP AND k k k"),
    (3, "BITOP XOR k k k k"),
    (3, "EVAL return(redis.call('bitop','or',KEYS[1],KEYS[2],KEYS[3])) 3 k k k"),
    (2, "EVAL return(redis.call('bitop','or',ARGV[1],ARGV[2],ARGV[3])) 0 k k k"),
];

const LIST_COMMANDS: Templates = &[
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
    (1, "LPUSHX k v"),
    (1, "RPUSHX k v v"),
    (1, "LPOS k v COUNT 0"),
    (1, "LPOS k v RANK -1"),
    (3, "LMOVE k k LEFT RIGHT"),
    (2, "RPOPLPUSH k k"),
    (1, "LMPOP 2 k k RIGHT COUNT 2"),
    (1, "BLPOP k k 0.01"),
    (1, "BRPOP k k 0.01"),
    (1, "BLMOVE k k RIGHT LEFT 0.01"),
    (1, "BRPOPLPUSH k k 0.01"),
    (1, "BLMPOP 0.01 2 k k LEFT"),
    (1, "SORT k ALPHA LIMIT 1 4"),
    (1, "SORT k ALPHA DESC STORE k"),
    (1, "SORT_RO k ALPHA"),
];

const SORTED_SET_COMMANDS: Templates = &[
    (6, "ZADD k n v n word n other n third"),
    (2, "ZINCRBY k n v"),
    (2, "ZREM k v"),
    (2, "ZPOPMIN k"),
    (3, "ZRANGE k 0 -1 WITHSCORES"),
    (1, "ZRANK k word"),
    (1, "ZCARD k"),
    (4, "ZADD k GT CH n v n longer-than-the-others n fourth n fifth"),
    (1, "ZADD k XX INCR n v"),
    (1, "ZSCORE k v"),
    (1, "ZMSCORE k v other"),
    (1, "ZCOUNT k n +inf"),
    (1, "ZLEXCOUNT k - +"),
    (1, "ZREVRANK k v WITHSCORE"),
    (1, "ZRANGE k n -inf BYSCORE REV LIMIT 1 3"),
    (1, "ZREVRANGE k 0 3"),
    (1, "ZRANGEBYSCORE k n 20 WITHSCORES"),
    (1, "ZREVRANGEBYSCORE k +inf n"),
    (1, "ZRANGEBYLEX k - +"),
    (1, "ZREVRANGEBYLEX k + -"),
    (1, "ZRANDMEMBER k 1000"),
    (1, "ZSCAN k 0 COUNT 1000"),
    (1, "ZPOPMAX k 2"),
    (1, "ZMPOP 2 k k MIN COUNT 2"),
    (1, "BZPOPMIN k k 0.01"),
    (1, "BZPOPMAX k k 0.01"),
    (1, "BZMPOP 0.01 2 k k MAX"),
    (1, "ZREMRANGEBYRANK k 1 3"),
    (1, "ZREMRANGEBYSCORE k n 10"),
    (1, "ZREMRANGEBYLEX k - +"),
    (1, "ZUNION 2 k k WITHSCORES"),
    (1, "ZINTER 2 k k AGGREGATE MAX WITHSCORES"),
    (1, "ZDIFF 2 k k"),
    (1, "ZINTERCARD 2 k k"),
    (2, "ZUNIONSTORE k 2 k k"),
    (1, "ZINTERSTORE k 2 k k WEIGHTS 2 -1"),
    (1, "ZDIFFSTORE k 2 k k"),
    (1, "ZRANGESTORE k k 1 -1"),
];

const HASH_COMMANDS: Templates = &[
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
    (2, "HMSET k v v fourth longer-than-the-others"),
    (1, "HVALS k"),
    (1, "HRANDFIELD k 1000"),
    (1, "HSCAN k 0 COUNT 1000"),
    (1, "HEXPIRE k s FIELDS 2 v other"),
    (1, "HPEXPIRE k m FIELDS 1 v"),
    (1, "HTTL k FIELDS 2 v word"),
    (1, "HPTTL k FIELDS 2 v other"),
    (1, "HEXPIRETIME k FIELDS 2 v word"),
    (1, "HPEXPIRETIME k FIELDS 2 v other"),
    (1, "HGETDEL k FIELDS 2 v other"),
    (1, "HGETEX k EX s FIELDS 1 v"),
    (1, "HGETEX k PERSIST FIELDS 2 v word"),
    (1, "HSETEX k FNX EX s FIELDS 1 v v"),
    (1, "HSETEX k KEEPTTL FIELDS 2 v v word n"),
];

const SET_COMMANDS: Templates = &[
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
    (1, "SISMEMBER k v"),
    (1, "SRANDMEMBER k 1000"),
    (1, "SPOP k 1000"),
    (1, "SSCAN k 0 COUNT 1000"),
    (1, "SUNION k k"),
    (1, "SINTERSTORE k k k"),
    (1, "SORT k ALPHA"),
];

const STREAM_COMMANDS: Templates = &[
    (6, "XADD k o field v other longer-than-the-others"),
    (3, "XADD k MAXLEN 3 20-* field v"),
    (1, "XDEL k o 20-1"),
    (1, "XTRIM k MINID o"),
    (1, "XTRIM k MAXLEN 1 ACKED"),
    (1, "XADD k DELREF MAXLEN 2 20-* field v"),
    (2, "XRANGE k - +"),
    (1, "XREVRANGE k + o COUNT 2"),
    (1, "XLEN k"),
    (3, "XGROUP CREATE k group 0 MKSTREAM"),
    (3, "XREADGROUP GROUP group v COUNT 2 STREAMS k >"),
    (1, "XACK k group o 20-0"),
    (1, "XAUTOCLAIM k group v 0 0 JUSTID"),
    (1, "XPENDING k group"),
    (1, "XREAD COUNT 3 STREAMS k k o 0"),
    (1, "XREAD BLOCK 10 STREAMS k o"),
    (1, "XREADGROUP GROUP group v STREAMS k 0"),
    (1, "XCLAIM k group v 0 o 20-0 JUSTID"),
    (1, "XDELEX k DELREF IDS 2 o 20-1"),
    (1, "XACKDEL k group IDS 2 o 20-0"),
    (1, "XSETID k 20-500"),
    (1, "XGROUP CREATECONSUMER k group v"),
    (1, "XGROUP DELCONSUMER k group v"),
    (1, "XGROUP SETID k group o"),
    (1, "XGROUP DESTROY k group"),
    (1, "XINFO STREAM k"),
    (1, "XINFO GROUPS k"),
    (1, "XINFO CONSUMERS k group"),
];

const GEO_COMMANDS: Templates = &[
    (12, "GEOADD k n n v n n word n n other n n longer-than-the-others"),
    (2, "GEOADD k XX CH n n v"),
    (2, "GEODIST k v word km"),
    (2, "GEOHASH k v other"),
    (2, "GEOPOS k v other"),
    (2, "GEORADIUS k n n 2000 km ASC WITHDIST"),
    (2, "GEORADIUS k n n 3000 km STORE k"),
    (2, "GEORADIUS_RO k n n 2000 km DESC"),
    (2, "GEORADIUSBYMEMBER k word 2000 km ASC COUNT 3"),
    (2, "GEORADIUSBYMEMBER_RO k word 2000 km ASC WITHCOORD"),
    (2, "GEOSEARCH k FROMLONLAT n n BYBOX 4000 3000 km ASC"),
    (2, "GEOSEARCHSTORE k k FROMMEMBER word BYRADIUS 3000 km"),
];

const HYPERLOGLOG_COMMANDS: Templates =
    &[(12, "PFADD k v n o s"), (4, "PFCOUNT k"), (4, "PFCOUNT k k"), (4, "PFMERGE k k k")];

const JSON_COMMANDS: Templates = &[
    (12, r#"JSON.SET k $ {"a":[1,2.5,"x"],"b":{"a":[],"c":true},"d":"text","e":3}"#),
    (2, "JSON.SET k $ [] NX"),
    (3, "JSON.SET k $.b.new n"),
    (1, "JSON.SET k .e n XX"),
    (2, r#"JSON.MERGE k $ {"b":{"c":null,"f":1},"g":[]}"#),
    (2, "JSON.MSET k $.e n k $ {} k $.d n"),
    (2, "JSON.DEL k $..a"),
    (1, "JSON.FORGET k"),
    (1, "JSON.CLEAR k $.*"),
    (6, "JSON.GET k"),
    (2, "JSON.GET k INDENT _ $..a .d"),
    (3, "JSON.MGET k k k $.e"),
    (1, "JSON.RESP k"),
    (1, "JSON.TYPE k $..*"),
    (1, "JSON.OBJKEYS k"),
    (1, "JSON.OBJLEN k $.b"),
    (1, "JSON.STRLEN k .d"),
    (1, r#"JSON.STRAPPEND k $.d "more""#),
    (1, "JSON.TOGGLE k $..c"),
    (3, "JSON.NUMINCRBY k $..e n"),
    (1, "JSON.NUMMULTBY k .e 0.5"),
    (1, "JSON.NUMPOWBY k $.a[0] 2"),
    (1, "JSON.ARRLEN k $..a"),
    (1, "JSON.ARRINDEX k $.a n"),
    (3, "JSON.ARRAPPEND k $..a n n"),
    (1, "JSON.ARRINSERT k $.a o n"),
    (1, "JSON.ARRPOP k .a n"),
    (1, "JSON.ARRTRIM k $..a 1 o"),
    (1, "JSON.DEBUG MEMORY k"),
    (2, "EVAL return(redis.call('json.numincrby',KEYS[1],'$.e',1)) 1 k"),
];

/// A filter for 1,000 items is in chunks, and one for 2 soon has several layers.
const BLOOM_COMMANDS: Templates = &[
    (3, "BF.RESERVE k 0.001 1000"),
    (2, "BF.RESERVE k 0.01 2 EXPANSION 3"),
    (1, "BF.RESERVE k 0.01 3 NONSCALING"),
    (1, "BF.INSERT k CAPACITY 3 SEED 0123456789abcdef0123456789abcdef"),
    (6, "BF.ADD k n"),
    (4, "BF.MADD k v n s"),
    (3, "BF.INSERT k CAPACITY 5000 ITEMS n s"),
    (1, "BF.INSERT k NOCREATE ITEMS v"),
    (3, "BF.EXISTS k v"),
    (3, "BF.MEXISTS k v n n"),
    (2, "BF.CARD k"),
    (2, "BF.INFO k"),
    (1, "BF.DEBUG k"),
    (2, "BF.SCANDUMP k o"),
    (1, "BF.LOADCHUNK k 30 v"),
    (1, "GET k"),
    (2, "EVAL return(redis.call('bf.add',KEYS[1],ARGV[1])) 1 k n"),
];

/// Commands about the connection or about all keys, which are never put in a transaction.
const NON_TXN_COMMANDS: Templates = &[
    (3, "WATCH k"),
    (1, "UNWATCH"),
    (3, "DBSIZE"),
    (2, "KEYS *"),
    (3, "SCAN"),
    (2, "RANDOMKEY"),
    (2, "FLUSHDB"),
    (1, "FLUSHALL"),
];

/// Commands that are sent together on one connection.
pub(crate) type CommandLines = Vec<String>;

/// Generates the commands of some families.
pub(crate) struct CommandGenerator {
    pub(crate) rng: Rng,
    /// Indexes below [`FAMILY_COUNT`]. One that is repeated is drawn more often.
    pub(crate) families: Vec<usize>,
}

impl CommandGenerator {
    /// Generates a command, a pipeline or a transaction.
    pub(crate) fn request(&mut self) -> CommandLines {
        match self.rng.below(24) {
            0 | 1 => [vec!["MULTI".into()], self.lines(1, 4), vec!["EXEC".into()]].concat(),
            2 | 3 => self.lines(2, 7),
            4 => {
                let family = self.rng.pick(&self.families);
                vec![self.line(family, NON_TXN_COMMANDS)]
            }
            _ => vec![self.key_command()],
        }
    }

    /// Commands that need no earlier reply.
    fn lines(&mut self, least: u64, most: u64) -> CommandLines {
        let count = least + self.rng.below(most - least + 1);
        std::iter::repeat_with(|| self.key_command())
            .filter(|line| !line.contains(['@', '#']))
            .take(count as usize)
            .collect()
    }

    fn key_command(&mut self) -> String {
        let family = self.rng.pick(&self.families);
        let templates = if self.rng.below(4) == 0 { ANY_COMMANDS } else { FAMILIES[family] };
        self.line(family, templates)
    }

    fn line(&mut self, family: usize, templates: Templates) -> String {
        let rng = &mut self.rng;
        let mut drawn = rng.below(templates.iter().map(|(weight, _)| weight).sum());
        let picked = templates.iter().find(|(weight, _)| {
            let is_it = drawn < *weight;
            drawn = drawn.saturating_sub(*weight);
            is_it
        });
        let mut last = 0;
        let words = picked.unwrap().1.split(' ').map(|word| match word {
            "k" => {
                let family = if rng.below(STRAY_KEY_ODDS) == 0 { rng.pick(&self.families) } else { family };
                last = family as u64 * KEYS + rng.below(KEYS);
                format!("%{last}")
            }
            "@" => format!("@{last}"),
            "v" => rng.pick(&["7", "12", "word", "0", "longer-than-the-others"]).to_owned(),
            "l" => rng.pick(&["ab", "xyz"]).chars().cycle().take(LONG_VALUE_BYTES).collect(),
            "n" => (rng.below(40) as i64 - 10).to_string(),
            "s" => (1000 + rng.below(100_000)).to_string(),
            "m" => (1_000_000 + rng.below(100_000_000)).to_string(),
            "b" => (200 + rng.below(4000)).to_string(),
            "f" => (4_102_444_800 + rng.below(1000)).to_string(),
            "o" => rng.below(20).to_string(),
            "h" => (17_000 + rng.below(3000)).to_string(),
            "c" => rng.pick(&["NX", "XX", "GT", "LT"]).to_owned(),
            word => word.to_owned(),
        });
        words.collect::<Vec<_>>().join(" ")
    }
}

fn all_templates() -> impl Iterator<Item = &'static str> {
    FAMILIES.into_iter().chain([ANY_COMMANDS, NON_TXN_COMMANDS]).flatten().map(|(_, template)| *template)
}

/// Whether a command is generated. `name` is as `COMMAND` reports it, such as `xinfo|groups`.
pub(crate) fn has_template(name: &str) -> bool {
    let prefix = format!("{} ", name.to_uppercase().replace('|', " "));
    all_templates().any(|template| template.starts_with(&prefix))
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
    let mut generator = CommandGenerator { rng: Rng(1), families: (0..FAMILY_COUNT).collect() };
    let lines: Vec<String> = (0..20_000).flat_map(|_| generator.request()).collect();
    for template in all_templates() {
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
