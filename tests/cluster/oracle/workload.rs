//! Draws the keys and the requests of one round.
//!
//! In a template, `K` is a key and `J` the other key of its type. `V` is a new number, `E` a new element, `M` one of a few
//! members, `T` a TTL, `W` a time to block, `B` a value above the size limit, and `P` a pattern for all keys of the round.
//! `I` is a new stream id, `A` a recent one, `C` a consumer, and `U` a new value that is an upload.

use crate::oracle::history::{Command, Form, PADDING, Request};
use crate::oracle::mix::{Feature, Mix};
use crate::sim::faults::Rng;

/// The commands of one data type. Templates are separated by commas.
struct Family {
    feature: Option<Feature>,
    /// The first letter of its keys.
    letter: char,
    /// Reads a whole value.
    read: &'static str,
    /// The first two are writes.
    templates: &'static str,
    optional: &'static [(Feature, &'static str)],
}

static FAMILIES: [Family; 9] = [
    Family {
        feature: None,
        letter: 's',
        read: "GET K",
        templates: "SET K V,INCR K,SET K V,SET K V,SET K V NX,SET K V XX,SET K V GET,INCR K,APPEND K 7,GETDEL K,STRLEN K,\
                    MSET K V J V,MGET K J,MSETNX K V J V",
        optional: &[
            (Feature::Ttls, "SET K V PX T,SET K V PX T,SET K V PX T NX,SET K V KEEPTTL"),
            (Feature::SizeLimits, "SETRANGE K 1100 x"),
            (Feature::Chunks, "SETRANGE K 3999 xy"),
            (Feature::Uploads, "SET K U,SET K U,SET K U NX,SET K U GET,SETRANGE K 13000 x,SETRANGE K 40000 x"),
            (Feature::Bitmaps, "BITOP OR K K J,BITOP OR K J K,BITOP OR K J,SET K E,SET K E"),
        ],
    },
    Family {
        feature: Some(Feature::Lists),
        letter: 'l',
        read: "LRANGE K 0 -1",
        templates: "RPUSH K E,RPUSH K E E E,LPUSH K E,LPOP K,RPOP K,LLEN K,LINDEX K 1,LTRIM K 0 2,LMOVE K J LEFT RIGHT",
        optional: &[(Feature::Blocking, "BLPOP K W,BLMOVE K J LEFT RIGHT W"), (Feature::SizeLimits, "RPUSH K E B")],
    },
    Family {
        feature: Some(Feature::Hashes),
        letter: 'h',
        read: "HGETALL K",
        templates: "HSET K M V,HSET K M V M V M V,HSETNX K M V,HINCRBY K M 1,HDEL K M,HGET K M,HLEN K",
        optional: &[
            (Feature::SizeLimits, "HSET K M V B V"),
            (Feature::Uploads, "HSET K M U,HSET K M U M V M U,HSETNX K M U"),
            (
                Feature::FieldTtls,
                "HPEXPIRE K T FIELDS 1 M,HPEXPIRE K T FIELDS 1 M,HPEXPIRE K T FIELDS 1 M,\
                                  HPTTL K FIELDS 1 M,HPERSIST K FIELDS 1 M",
            ),
        ],
    },
    Family {
        feature: Some(Feature::Sets),
        letter: 'e',
        read: "SMEMBERS K",
        templates: "SADD K M,SADD K M M E,SREM K M,SPOP K,SISMEMBER K M,SCARD K,SMOVE K J M,SINTER K J,\
                    SINTER K,SUNIONSTORE K K J",
        optional: &[],
    },
    Family {
        feature: Some(Feature::SortedSets),
        letter: 'z',
        read: "ZRANGE K 0 -1 WITHSCORES",
        templates: "ZADD K V M,ZADD K V M V M V E,ZINCRBY K 1 M,ZREM K M,ZPOPMIN K,ZSCORE K M,ZCARD K",
        optional: &[(Feature::Blocking, "BZPOPMIN K W")],
    },
    Family {
        feature: Some(Feature::Streams),
        letter: 'x',
        read: "XRANGE K - +",
        templates: "XADD K * f E,XADD K * f E,XTRIM K MAXLEN 2,XLEN K,XREAD STREAMS K 0",
        optional: &[],
    },
    Family {
        feature: Some(Feature::ConsumerGroups),
        letter: 'g',
        read: "XPENDING K g",
        templates: "XADD K I f E,XGROUP CREATE K g 0 MKSTREAM,XADD K I f E,XADD K I f E,XTRIM K MAXLEN 2,XRANGE K - +,\
                    XREADGROUP GROUP g C COUNT 1 STREAMS K >,XREADGROUP GROUP g C COUNT 1 STREAMS K >,\
                    XREADGROUP GROUP g C COUNT 2 STREAMS K >,XREADGROUP GROUP g C COUNT 3 STREAMS K 0,\
                    XACK K g A,XACK K g A,XCLAIM K g C 0 A JUSTID",
        optional: &[],
    },
    Family {
        feature: Some(Feature::Json),
        letter: 'j',
        read: "JSON.GET K",
        templates: "JSON.SET K . V,JSON.SET K . V NX,JSON.NUMINCRBY K . 1,JSON.NUMINCRBY K . 1,JSON.SET K . V XX,JSON.DEL K,\
                    JSON.MSET K . V J . V,JSON.MGET K J .",
        optional: &[],
    },
    // The filter has several chunks, and so low an error rate that the model can be a set.
    Family {
        feature: Some(Feature::BloomFilters),
        letter: 'b',
        read: "BF.CARD K",
        templates: "BF.INSERT K CAPACITY 2000 ERROR 1e-9 ITEMS M,BF.INSERT K CAPACITY 2000 ERROR 1e-9 ITEMS M E,\
                    BF.EXISTS K M,BF.EXISTS K M",
        optional: &[],
    },
];

/// What the first client of a round with consumer groups sends for each stream.
const GROUP_SETUP: [&str; 3] = ["XGROUP CREATE K g 0 MKSTREAM", "XADD K I f E", "XADD K I f E"];

const ANY_TYPE: &str = "DEL K,DEL K,DEL K J,EXISTS K,EXISTS K J,TYPE K,RENAME K J,COPY K J REPLACE";
const TTLS: &str = "PEXPIRE K T,PEXPIRE K T,PTTL K,PERSIST K";

/// Requests that a client sends in one write.
pub(crate) type Pipeline = Vec<Request>;

pub(crate) struct Workload {
    mix: Mix,
    rng: Rng,
    round: usize,
    families: Vec<&'static Family>,
    /// The forms of its requests, repeated by their frequency.
    forms: Vec<Form>,
    has_one_slot: bool,
    /// Whether most pipelines come from [`Workload::write_then_read`].
    is_crosswise: bool,
    padding: String,
    values: u64,
    stream_ids: u64,
    flushes_left: u64,
    /// Whether all pipelines come from [`Workload::race_with_flush`].
    is_flush_race: bool,
    /// The strings that such a race or a schedule has written.
    extra_keys: Vec<String>,
    extra_hashes: Vec<String>,
}

impl Workload {
    pub(crate) fn new(mix: &Mix, round: usize, mut rng: Rng) -> Workload {
        let allowed = Vec::from_iter(FAMILIES.iter().filter(|family| family.feature.is_none_or(|one| mix.has(one))));
        let mut families = vec![rng.pick(&allowed)];
        families.push(rng.pick(&[&FAMILIES[0], &FAMILIES[0], allowed[allowed.len() - 1], families[0]]));
        families.dedup_by_key(|family| family.letter);
        let mut forms = vec![Form::Plain; rng.pick(&[1, 4, 8, 40])];
        forms.extend([Form::Multi; 2].into_iter().filter(|_| mix.has(Feature::Multi)));
        forms.extend([Form::Call, Form::Pcall].into_iter().filter(|_| mix.has(Feature::Scripts)));
        Workload {
            has_one_slot: mix.has(Feature::HashTags) && rng.one_in(2),
            padding: PADDING.repeat(rng.pick(&[0, 30, 200])),
            flushes_left: u64::from(mix.has(Feature::Flushes) && rng.one_in(3)),
            is_crosswise: mix.has(Feature::Pipelines) && rng.one_in(5),
            is_flush_race: mix.has(Feature::FlushRaces) && rng.one_in(4),
            extra_keys: Vec::new(),
            extra_hashes: Vec::new(),
            values: 0,
            stream_ids: 0,
            mix: mix.clone(),
            rng,
            round,
            families,
            forms,
        }
    }

    /// For a round that overlaps others, whose histories would lack its flushes.
    pub(crate) fn forbid_flushes(&mut self) {
        self.flushes_left = 0;
        self.is_flush_race = false;
    }

    /// Gives each key a slot of its own.
    pub(crate) fn spread_keys(&mut self) {
        self.has_one_slot = false;
    }

    /// The rounds of a run use the same few partitions, so that new writes meet the collection of old tombstones.
    fn key(&self, name: &str) -> String {
        let salt = self.mix.seed % 100;
        let round = self.round;
        if self.has_one_slot { format!("{{{salt}}}{name}:{round}") } else { format!("{{{name}.{salt}}}:{round}") }
    }

    fn keys_of(&self, family: &Family) -> [String; 2] {
        [0, 1].map(|number| self.key(&format!("{}{number}", family.letter)))
    }

    pub(crate) fn keys(&self) -> Vec<String> {
        self.families.iter().flat_map(|family| self.keys_of(family)).collect()
    }

    /// One for plain commands and one for transactions, because a plain PUBLISH may overtake that of a transaction.
    pub(crate) fn channels(&self) -> [String; 2] {
        ["plain", "committed"].map(|name| format!("{name}:{}", self.round))
    }

    fn draws(&mut self, feature: Feature, one_in: u64) -> bool {
        self.mix.has(feature) && self.rng.one_in(one_in)
    }

    fn fill(&mut self, template: &str, keys: &[String; 2]) -> Command {
        let mut command = Command::parse(template);
        for word in &mut command.words {
            self.values += u64::from(word == "V" || word == "E" || word == "U");
            self.stream_ids += u64::from(word == "I");
            *word = match word.as_str() {
                "K" => keys[0].clone(),
                "J" => keys[1].clone(),
                "V" => (self.values * 100).to_string(),
                "E" => format!("v{}{}", self.values, self.padding),
                "M" => format!("m{}{}", self.rng.below(3), self.padding),
                "T" => self.rng.pick(&[2, 10, 30, 100, 1000, 100_000]).to_string(),
                "W" => self.rng.pick(&["0.01", "0.05", "0.2"]).to_owned(),
                "B" => format!("big{}", PADDING.repeat(1100)),
                "U" => format!("u{0}{1}{0}", self.values, PADDING.repeat(self.rng.pick(&[1100, 4000, 9000]))),
                "I" => format!("{}-0", self.stream_ids),
                "A" => format!("{}-0", self.stream_ids.saturating_sub(self.rng.below(6)).max(1)),
                "C" => format!("c{}", self.rng.below(2)),
                "P" => format!("*:{}", self.round),
                _ => continue,
            };
        }
        command
    }

    fn command(&mut self, form: Form) -> Command {
        let family = self.rng.pick(&self.families);
        let owner = if self.draws(Feature::MixedTypes, 4) { self.rng.pick(&self.families) } else { family };
        let mut keys = self.keys_of(owner);
        keys.rotate_left(self.rng.below(2) as usize);
        let publish = format!("PUBLISH {} V", self.channels()[usize::from(form != Form::Plain)]);
        let lists = match self.rng.below(20) {
            0 if self.flushes_left > 0 => {
                self.flushes_left -= 1;
                vec!["FLUSHDB,FLUSHALL"]
            }
            1 if form != Form::Plain && self.draws(Feature::Listing, 3) => vec!["KEYS P"],
            2 | 3 if self.mix.has(Feature::Publish) => vec![&publish[..]],
            4 | 5 if self.mix.has(Feature::Ttls) => vec![TTLS],
            6 | 7 => vec![ANY_TYPE],
            8..13 => vec![family.read],
            _ => {
                let optional = family.optional.iter().filter(|(feature, _)| self.mix.has(*feature));
                optional.map(|(_, templates)| *templates).chain([family.templates]).collect()
            }
        };
        let template = self.rng.pick(&Vec::from_iter(lists.iter().flat_map(|list| list.split(','))));
        let mut command = self.fill(template, &keys);
        let is_multi_key =
            ["MSET", "MGET", "JSON.MGET", "DEL", "EXISTS"].contains(&command.name()) && command.keys().len() > 1;
        let is_blocking = template.ends_with(" W");
        let is_atomic = self.has_one_slot || !self.mix.has(Feature::SlotOrdering);
        let is_allowed = match form {
            Form::Plain => !is_multi_key || self.mix.has(Feature::MultiKey) && is_atomic,
            Form::Multi | Form::Watched => true,
            Form::Call | Form::Pcall => !is_blocking,
        };
        if !is_allowed {
            return self.command(form);
        }
        command.is_script =
            matches!(form, Form::Multi | Form::Watched) && !is_blocking && self.draws(Feature::Scripts, 8);
        command
    }

    fn request(&mut self, form: Form) -> Request {
        let count = if form == Form::Plain { 1 } else { 1 + self.rng.below(4) };
        let mut commands = Vec::from_iter((0..count).map(|_| self.command(form)));
        let is_script = matches!(form, Form::Call | Form::Pcall);
        if is_script && self.draws(Feature::RandomScripts, 4) {
            let family = self.rng.pick(&self.families);
            let [source, _] = self.keys_of(family);
            let keys = [source, self.key("s$")];
            let draw =
                if family.feature == Some(Feature::Sets) { "SPOP K" } else { self.rng.pick(&["RANDOM", "EXISTS K"]) };
            commands.extend([draw, "INCR J"].map(|template| self.fill(template, &keys)));
        }
        if is_script && self.draws(Feature::SlowScripts, 10) {
            commands.insert(self.rng.below(count) as usize, Command::parse("SPIN"));
        }
        if form != Form::Plain && self.draws(Feature::Times, 2) {
            commands.insert(0, Command::parse("TIME"));
        }
        Request { form, commands }
    }

    /// What a client does next. It waits for the replies to each pipeline before it sends the following one.
    pub(crate) fn next_pipelines(&mut self) -> Vec<Pipeline> {
        if self.is_flush_race {
            return self.race_with_flush();
        }
        if let Some(family) = self.families.iter().find(|family| family.letter == 'g' && self.stream_ids == 0) {
            let keys = self.keys_of(family);
            let templates = keys.iter().flat_map(|key| GROUP_SETUP.map(|template| (template, key)));
            return templates.map(|(template, key)| vec![self.plain(template, key)]).collect();
        }
        if self.is_crosswise && !self.rng.one_in(4) {
            return vec![self.write_then_read()];
        }
        if self.draws(Feature::UndoneWrites, 30) {
            return self.watch_undone_write();
        }
        if self.draws(Feature::Watch, 8) {
            let keys = self.keys();
            let watch = Request::parse(Form::Plain, &format!("WATCH {}", self.rng.pick(&Vec::from_iter(&keys))));
            return vec![vec![watch, self.request(Form::Plain)], vec![self.request(Form::Watched)]];
        }
        let length = if self.draws(Feature::Pipelines, 2) { 2 + self.rng.below(3) as usize } else { 1 };
        let mut pipeline = Pipeline::new();
        while pipeline.len() < length {
            let form = self.rng.pick(&self.forms);
            pipeline.push(self.request(form));
        }
        vec![pipeline]
    }

    /// The first client writes a key and flushes. The others write fresh keys and then read the first: if it is still
    /// there, the flush must remove theirs too.
    fn race_with_flush(&mut self) -> Vec<Pipeline> {
        let key = self.key(&format!("race{}", self.extra_keys.len()));
        let second = self.extra_keys.first().map_or("FLUSHDB".to_owned(), |first| format!("GET {first}"));
        let commands = [format!("SET {key} 1"), second];
        self.extra_keys.push(key);
        commands.map(|text| vec![Request::parse(Form::Plain, &text)]).to_vec()
    }

    /// Only a tombstone shows that the watched key has changed.
    fn watch_undone_write(&mut self) -> Vec<Pipeline> {
        let family = self.families[0];
        let keys = self.keys_of(family);
        let templates = ["DEL K", "WATCH K", family.templates.split(',').next().unwrap(), "DEL K"];
        let plain = templates.map(|template| Request { form: Form::Plain, commands: vec![self.fill(template, &keys)] });
        vec![plain.to_vec(), vec![self.request(Form::Watched)]]
    }

    /// A write and then a read of the other key. If two clients do this crosswise, one must see the other's write.
    fn write_then_read(&mut self) -> Pipeline {
        let family = self.families[0];
        let mut keys = self.keys_of(family);
        keys.rotate_left(self.rng.below(2) as usize);
        let write = self.rng.pick(&Vec::from_iter(family.templates.split(',').take(2)));
        let commands = [write, &family.read.replace('K', "J")].map(|template| self.fill(template, &keys));
        commands.map(|command| Request { form: Form::Plain, commands: vec![command] }).to_vec()
    }

    fn plain(&mut self, template: &str, key: &str) -> Request {
        Request { form: Form::Plain, commands: vec![self.fill(template, &[key.to_owned(), key.to_owned()])] }
    }

    /// Returns new keys for strings, which only [`Workload::reads`] uses by itself.
    pub(crate) fn add_strings(&mut self, count: usize) -> Vec<String> {
        let first = self.extra_keys.len();
        let keys = Vec::from_iter((first..first + count).map(|number| self.key(&format!("t{number}"))));
        self.extra_keys.extend(keys.clone());
        keys
    }

    /// Like [`Workload::add_strings`], for hashes.
    pub(crate) fn add_hashes(&mut self, count: usize) -> Vec<String> {
        let first = self.extra_hashes.len();
        let keys = Vec::from_iter((first..first + count).map(|number| self.key(&format!("table{number}"))));
        self.extra_hashes.extend(keys.clone());
        keys
    }

    /// A few transactions on new counters, whose replies show if one has run twice.
    pub(crate) fn counting_transactions(&mut self) -> Vec<Pipeline> {
        let keys = self.add_strings(2);
        let form = self.rng.pick(&[Form::Multi, Form::Call]);
        vec![vec![Request::parse(form, &format!("INCR {}; INCR {}", keys[0], keys[1]))]; 3]
    }

    pub(crate) fn lone_sets(&mut self, keys: &[String]) -> Vec<Pipeline> {
        keys.iter().map(|key| vec![self.plain("SET K V", key)]).collect()
    }

    /// Replaces or deletes each key: one by one, in a pipeline, in MULTI, or with commands on two keys.
    pub(crate) fn overwrites(&mut self, keys: &[String]) -> Vec<Pipeline> {
        let templates = Vec::from_iter(keys.iter().map(|_| self.rng.pick(&["SET K V", "SET K V", "DEL K"])));
        let requests = Vec::from_iter(keys.iter().zip(templates).map(|(key, template)| self.plain(template, key)));
        let is_atomic = self.has_one_slot || !self.mix.has(Feature::SlotOrdering);
        match self.rng.below(4) {
            0 => requests.into_iter().map(|request| vec![request]).collect(),
            1 => {
                let commands = requests.into_iter().flat_map(|request| request.commands).collect();
                vec![vec![Request { form: Form::Multi, commands }]]
            }
            2 if is_atomic => {
                let pairs = keys.as_chunks().0.iter().zip(["MSET K V J V", "DEL K J"].into_iter().cycle());
                let commands = pairs.map(|(pair, template)| self.fill(template, pair));
                commands.map(|command| vec![Request { form: Form::Plain, commands: vec![command] }]).collect()
            }
            _ => vec![requests],
        }
    }

    /// Reads all values.
    pub(crate) fn reads(&self) -> Vec<Request> {
        let mut reads = Vec::new();
        for family in &self.families {
            let keys = if self.mix.has(Feature::MixedTypes) { self.keys() } else { self.keys_of(family).to_vec() };
            reads.extend(keys.iter().map(|key| Request::parse(Form::Plain, &family.read.replace('K', key))));
        }
        reads.extend(self.extra_keys.iter().map(|key| Request::parse(Form::Plain, &format!("GET {key}"))));
        reads.extend(self.extra_hashes.iter().map(|key| Request::parse(Form::Plain, &format!("HGETALL {key}"))));
        reads
    }

    /// Takes each path of a write, and needs the leader and the lock of each key, but keeps the values.
    pub(crate) fn probes(&self) -> Vec<Request> {
        let probe = self.key("probe");
        let transaction = format!("EXISTS {}; INCR {probe}", self.keys().join(" "));
        let plain = self.keys().into_iter().map(|key| format!("PERSIST {key}")).chain([format!("SET {probe} 1")]);
        let transactions = [Form::Multi, Form::Call].map(|form| Request::parse(form, &transaction));
        plain.map(|text| Request::parse(Form::Plain, &text)).chain(transactions).collect()
    }
}

/// A slow script that writes `keys`, and reads of them.
pub(crate) fn slow_script(keys: &[String]) -> Vec<Pipeline> {
    let writes = Vec::from_iter(keys.iter().map(|key| format!("INCR {key}"))).join("; ");
    let reads = keys.iter().map(|key| vec![Request::parse(Form::Plain, &format!("GET {key}"))]);
    [vec![Request::parse(Form::Call, &format!("{writes}; SPIN"))]].into_iter().chain(reads).collect()
}

/// Writes to the partitions of hash tags, which makes them due for tombstone collection.
pub(crate) fn writes_beside(tags: &[String]) -> Vec<Pipeline> {
    tags.iter().map(|tag| vec![Request::parse(Form::Plain, &format!("SET {tag}beside 1"))]).collect()
}
