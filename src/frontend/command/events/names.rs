//! Which keyspace events a command causes, given what its operations did.
//!
//! Source: the keyspace notifications page of the Redis manual, checked against Redis 7.0.15.

use annulus_base::types::Args;
use annulus_kv::replica::WriteTrace;

use crate::command::arguments::{integer, is_word};
use crate::command::events::EventClasses;
use crate::command::table::{Command, CommandGroup};

/// A keyspace event of the key that one write operation has changed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Event {
    pub(super) class: EventClasses,
    pub(super) name: &'static str,
}

const fn generic(name: &'static str) -> Event {
    Event { class: EventClasses::GENERIC, name }
}

pub(super) const NEW: Event = Event { class: EventClasses::NEW_KEY, name: "new" };
pub(super) const KEY_MISS: Event = Event { class: EventClasses::KEY_MISS, name: "keymiss" };
pub(super) const FIELDS_EXPIRED: Event = Event { class: EventClasses::HASH, name: "hexpired" };
const EXPIRED: Event = Event { class: EventClasses::EXPIRED, name: "expired" };
const DEL: Event = generic("del");
const EXPIRE: Event = generic("expire");

/// One write operation of a command.
pub(super) struct TracedWrite<'a> {
    pub(super) command: &'a Command,
    pub(super) args: Args<'a>,
    pub(super) trace: WriteTrace,
    /// Whether the key is the command's first argument, in the connection's database.
    pub(super) is_first_key: bool,
}

impl TracedWrite<'_> {
    /// Returns the operation's events in order, apart from `new`.
    pub(super) fn events(&self) -> Vec<Event> {
        let WriteTrace { has_written, existed, exists, has_side_effect, .. } = self.trace;
        let (own, name) = (|name| Event { class: self.class(), name }, self.command.name);
        if !has_written {
            return self.event_without_write().map(own).into_iter().collect();
        }
        let deleted = (existed && !exists).then_some(DEL);
        let events = match name {
            "rename" | "renamenx" => [Some(generic(if self.is_first_key { "rename_from" } else { "rename_to" })), None],
            "move" => [Some(generic(if self.is_first_key { "move_from" } else { "move_to" })), None],
            // A short TTL can pass before the write reaches its leader. The value is then never stored.
            "set" | "setex" | "psetex" if !exists => return vec![own("set"), EXPIRE, EXPIRED],
            "set" | "setex" | "psetex" | "vset" => [Some(own("set")), self.sets_expiry().then_some(EXPIRE)],
            _ if !exists && self.has_positive_ttl() => [Some(EXPIRE), Some(EXPIRED)],
            "xadd" => [Some(own("xadd")), has_side_effect.then(|| own("xtrim"))],
            "xreadgroup" | "xclaim" | "xautoclaim" => [has_side_effect.then(|| own("xgroup-createconsumer")), None],
            "xdelex" | "xackdel" => [has_side_effect.then(|| own("xdel")), None],
            "msetex" if !exists => return vec![EXPIRE, own("set"), EXPIRED],
            "msetex" => [self.sets_expiry().then_some(EXPIRE), Some(own("set"))],
            "increx" if exists => {
                let ttl = if self.trace.has_expiry { EXPIRE } else { generic("persist") };
                [Some(own(self.name())), has_side_effect.then_some(ttl)]
            }
            "xack" | "pfcount" => [None, None],
            "json.del" | "json.forget" => [Some(own("json.del")), None],
            "vdel" => [existed.then_some(DEL), None],
            _ if !exists && !self.removes_elements() => [deleted, None],
            "getex" if !self.trace.has_expiry => [Some(generic("persist")), None],
            "getex" | "expire" | "pexpire" | "expireat" | "pexpireat" => [Some(EXPIRE), None],
            "lmove" | "blmove" | "rpoplpush" | "brpoplpush" => {
                return self.list_move().into_iter().flatten().map(own).chain(deleted).collect();
            }
            "hsetex" if has_side_effect => return [own("hset"), own("hdel")].into_iter().chain(deleted).collect(),
            "hsetex" => [Some(own("hset")), self.has_expiry_option(2).then(|| own("hexpire"))],
            _ => [Some(own(self.name())), deleted],
        };
        events.into_iter().flatten().collect()
    }

    /// Redis announces a few commands even if they change nothing.
    fn event_without_write(&self) -> Option<&'static str> {
        let is_announced = matches!(self.command.name, "ltrim" | "hset" | "hmset" | "hincrby" | "hincrbyfloat");
        (is_announced && self.trace.exists).then(|| self.name())
    }

    fn class(&self) -> EventClasses {
        match self.command.group {
            CommandGroup::List => EventClasses::LIST,
            CommandGroup::Set => EventClasses::SET,
            CommandGroup::Hash => EventClasses::HASH,
            CommandGroup::SortedSet | CommandGroup::Geo => EventClasses::SORTED_SET,
            CommandGroup::Stream => EventClasses::STREAM,
            CommandGroup::Json | CommandGroup::Bloom => EventClasses::MODULE,
            CommandGroup::Generic if self.command.name == "sort" => EventClasses::LIST,
            CommandGroup::Generic => EventClasses::GENERIC,
            _ => EventClasses::STRING,
        }
    }

    /// The name of the command's main event.
    fn name(&self) -> &'static str {
        match self.command.name {
            "setnx" | "getset" | "mset" | "msetnx" | "bitop" => "set",
            "increx" if self.has_option(2, "BYFLOAT") => "incrbyfloat",
            "incr" | "decr" | "decrby" | "increx" => "incrby",
            "bitfield" => "setbit",
            "pfmerge" => "pfadd",
            "copy" => "copy_to",
            "sort" => "sortstore",
            "lpushx" => "lpush",
            "rpushx" => "rpush",
            "blpop" => "lpop",
            "brpop" => "rpop",
            "lmpop" | "blmpop" if self.pops_from("LEFT") => "lpop",
            "lmpop" | "blmpop" => "rpop",
            "smove" if self.is_first_key => "srem",
            "smove" => "sadd",
            "hmset" | "hsetnx" => "hset",
            "hgetdel" => "hdel",
            "hgetex" if self.has_option(2, "PERSIST") => "hpersist",
            "hgetex" | "hexpire" | "hpexpire" | "hexpireat" | "hpexpireat" if self.keeps_fields() => "hexpire",
            "hgetex" | "hexpire" | "hpexpire" | "hexpireat" | "hpexpireat" => "hdel",
            "zincrby" => "zincr",
            "zadd" if self.is_zadd_incr() => "zincr",
            "geoadd" => "zadd",
            "bzpopmin" => "zpopmin",
            "bzpopmax" => "zpopmax",
            "zmpop" | "bzmpop" if self.pops_from("MIN") => "zpopmin",
            "zmpop" | "bzmpop" => "zpopmax",
            "georadius" | "georadiusbymember" => "georadiusstore",
            "create" => "xgroup-create",
            "setid" => "xgroup-setid",
            "destroy" => "xgroup-destroy",
            "createconsumer" => "xgroup-createconsumer",
            "delconsumer" => "xgroup-delconsumer",
            name => name,
        }
    }

    /// Whether the command deletes a key by emptying it, and so has an event of its own before `del`.
    fn removes_elements(&self) -> bool {
        use CommandGroup::{Hash, List, Set, SortedSet};
        matches!(self.command.group, List | Set | Hash | SortedSet) && !self.command.name.ends_with("store")
    }

    /// Whether the command gives an existing key a relative TTL, which Redis never finds to have passed.
    fn has_positive_ttl(&self) -> bool {
        match self.command.name {
            "expire" | "pexpire" => integer(self.args.get(2)).is_ok_and(|ttl| ttl > 0),
            "getex" => self.has_option(2, "EX") || self.has_option(2, "PX"),
            _ => false,
        }
    }

    /// Whether a command that sets field TTLs has deleted no field.
    fn keeps_fields(&self) -> bool {
        self.trace.exists && !self.trace.has_side_effect
    }

    fn sets_expiry(&self) -> bool {
        match self.command.name {
            "set" => self.has_expiry_option(3) && self.trace.has_expiry,
            "msetex" => self.has_expiry_option(self.command.counted_key_indexes(self.args).end),
            "vset" => self.trace.has_expiry,
            _ => true,
        }
    }

    fn has_expiry_option(&self, first: usize) -> bool {
        ["EX", "PX", "EXAT", "PXAT"].into_iter().any(|word| self.has_option(first, word))
    }

    /// Whether `word` is among the arguments from `first` on, before any list of hash fields.
    fn has_option(&self, first: usize, word: &str) -> bool {
        let mut options = self.args.iter().skip(first).take_while(|argument| !is_word(argument, "FIELDS"));
        options.any(|argument| is_word(argument, word))
    }

    fn is_zadd_incr(&self) -> bool {
        let is_option =
            |word: &&[u8]| ["NX", "XX", "GT", "LT", "CH", "INCR"].iter().any(|option| is_word(word, option));
        self.args.iter().skip(2).take_while(is_option).any(|option| is_word(option, "INCR"))
    }

    /// Whether the word after the counted keys is `end`.
    fn pops_from(&self, end: &str) -> bool {
        is_word(self.args.get(self.command.counted_key_indexes(self.args).end), end)
    }

    /// The push and the pop of a move between lists, as far as they concern this key.
    fn list_move(&self) -> [Option<&'static str>; 2] {
        let has_ends = self.command.name.ends_with("move");
        let pop = if has_ends && is_word(self.args.get(3), "LEFT") { "lpop" } else { "rpop" };
        let push = if has_ends && is_word(self.args.get(4), "RIGHT") { "rpush" } else { "lpush" };
        let is_destination = !self.is_first_key || self.args.get(1) == self.args.get(2);
        [is_destination.then_some(push), self.is_first_key.then_some(pop)]
    }

    /// Whether Redis announces the source of this command before its destination, which Annulus writes first.
    pub(super) fn is_source_first(command: &Command) -> bool {
        matches!(command.name, "rename" | "renamenx" | "move" | "smove")
    }
}

#[cfg(test)]
mod tests {
    use annulus_base::types::{Args, Span};
    use annulus_kv::replica::WriteTrace;

    use super::TracedWrite;
    use crate::command::table::commands;

    fn events_of_removal(line: &str) -> Vec<&'static str> {
        let (mut spans, mut start) = (Vec::new(), 0);
        for word in line.split(' ') {
            spans.push(Span::new(start, word.len()));
            start += word.len() + 1;
        }
        let args = Args::new(line.as_bytes(), &spans);
        let command = commands().find(|command| command.name.as_bytes() == args.get(0)).expect("a command");
        let trace = WriteTrace { has_written: true, existed: true, ..WriteTrace::default() };
        let write = TracedWrite { command, args, trace, is_first_key: true };
        write.events().iter().map(|event| event.name).collect()
    }

    #[test]
    fn relative_ttl_that_has_passed_is_an_expiry() {
        for line in ["pexpire k 1", "expire k 1", "getex k PX 1"] {
            assert_eq!(events_of_removal(line), ["expire", "expired"], "{line}");
        }
        for line in ["pexpire k 0", "expire k -1", "pexpireat k 1", "getex k PXAT 1"] {
            assert_eq!(events_of_removal(line), ["del"], "{line}");
        }
    }
}
