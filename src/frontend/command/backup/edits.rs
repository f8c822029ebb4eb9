//! Translates the edits of a large value into Redis commands, so that their encoding does not become a backup format.

use std::collections::{BTreeMap, BTreeSet};

use annulus_base::codec::Reader;
use annulus_base::types::ValueKind;
use annulus_kv::services::ValueEdits;
use annulus_model::causality::ClockSlew;
use annulus_model::collection::edits::{CollectionEdit, removed_indexes};
use annulus_model::collection::list::{List, ListEnd};
use annulus_model::collection::sorted::SortedSet;
use annulus_model::collection::stream::{GroupRows, NameTag, StreamChanges, StreamId};
use annulus_model::collection::{Hash, Set, Unreadable};
use annulus_resp::{Protocol, Reply, format_double};

/// A command names at most this many elements, so that any target accepts it.
const MAX_ELEMENTS: usize = 512;

/// Why there are no commands.
enum Untranslatable {
    /// No command does what the edit does.
    NoCommand,
    Unreadable,
}

impl From<Unreadable> for Untranslatable {
    fn from(_: Unreadable) -> Self {
        Untranslatable::Unreadable
    }
}

/// The commands for one key, each as a RESP array.
pub(super) struct EditCommands<'a> {
    key: &'a [u8],
    /// Differs from all elements.
    placeholder: &'a [u8],
    slew: ClockSlew,
    count: usize,
    out: Vec<u8>,
}

/// The names of groups and consumers.
type Names = BTreeMap<NameTag, Vec<u8>>;

fn text(value: impl ToString) -> Vec<u8> {
    value.to_string().into_bytes()
}

fn id_text(id: StreamId) -> Vec<u8> {
    format!("{}-{}", id.ms, id.seq).into_bytes()
}

fn list_elements(list: &[u8]) -> Result<Vec<&[u8]>, Unreadable> {
    List::read(list)?.elements().collect()
}

impl<'a> EditCommands<'a> {
    pub(super) fn new(key: &'a [u8], placeholder: &'a [u8], slew: ClockSlew) -> Self {
        EditCommands { key, placeholder, slew, count: 0, out: Vec::new() }
    }

    /// Returns the number of commands and their encoding, or `None` if an edit has no command.
    pub(super) fn translate(mut self, edits: &ValueEdits) -> Result<Option<(usize, Vec<u8>)>, Unreadable> {
        let mut reader = Reader::new(&edits.edits);
        let mut all = Vec::new();
        while !reader.is_empty() {
            all.push(CollectionEdit::decode(&mut reader)?);
        }
        let translated = match edits.kind {
            ValueKind::Stream => self.put_stream(&all, edits),
            kind => all.into_iter().try_for_each(|edit| self.put_edit(kind, edit)),
        };
        match translated {
            Ok(()) => Ok(Some((self.count, self.out))),
            Err(Untranslatable::NoCommand) => Ok(None),
            Err(Untranslatable::Unreadable) => Err(Unreadable),
        }
    }

    fn put(&mut self, name: &str, arguments: &[impl AsRef<[u8]>]) {
        let mut reply = Reply::new(&mut self.out, Protocol::Resp2);
        reply.array(2 + arguments.len());
        reply.bulk(name.as_bytes());
        reply.bulk(self.key);
        arguments.iter().for_each(|argument| reply.bulk(argument.as_ref()));
        self.count += 1;
    }

    /// Writes as many commands as `arguments` need, of which each element has `width`.
    fn put_many(&mut self, name: &str, arguments: &[impl AsRef<[u8]>], width: usize) {
        arguments.chunks(MAX_ELEMENTS * width).for_each(|part| self.put(name, part));
    }

    fn put_edit(&mut self, kind: ValueKind, edit: CollectionEdit<'_>) -> Result<(), Untranslatable> {
        match (kind, edit) {
            (ValueKind::List, CollectionEdit::End { end, removed, added }) => {
                let mut added = list_elements(added)?;
                let (kept, push) = match end {
                    ListEnd::Left => {
                        added.reverse();
                        ([removed as i64, -1], "LPUSH")
                    }
                    ListEnd::Right => ([0, -1 - removed as i64], "RPUSH"),
                };
                if removed > 0 {
                    self.put("LTRIM", &kept.map(text));
                }
                self.put_many(push, &added, 1);
            }
            (ValueKind::List, CollectionEdit::SetIndex(index, element)) => {
                self.put("LSET", &[&text(index)[..], list_elements(element)?.first().ok_or(Unreadable)?]);
            }
            (ValueKind::List, CollectionEdit::Trim(start, stop)) => self.put("LTRIM", &[start, stop].map(text)),
            (ValueKind::List, CollectionEdit::Remove(gaps)) => {
                let indexes = removed_indexes(gaps)?;
                for index in &indexes {
                    self.put("LSET", &[&text(index)[..], self.placeholder]);
                }
                self.put("LREM", &[&text(indexes.len())[..], self.placeholder]);
            }
            (ValueKind::Set, CollectionEdit::Named { removed, added }) => {
                for (command, members) in [("SREM", removed), ("SADD", added)] {
                    let members = Set::decode_or_empty(Some(members))?;
                    let names = members.elements().map(|member| member.map(|member| member.name));
                    self.put_many(command, &names.collect::<Result<Vec<_>, _>>()?, 1);
                }
            }
            (ValueKind::Hash, CollectionEdit::Named { removed, added }) => self.put_fields(removed, added)?,
            (ValueKind::SortedSet, CollectionEdit::Named { removed, added }) => self.put_scores(removed, added)?,
            (ValueKind::ChunkedString, CollectionEdit::Overwrite(offset, bytes)) => {
                self.put("SETRANGE", &[&text(offset)[..], bytes]);
            }
            // It only pads a string that is shorter.
            (ValueKind::ChunkedString, CollectionEdit::Extend(len @ 1..)) => {
                self.put("SETRANGE", &[text(len - 1), vec![0]]);
            }
            _ => return Err(Untranslatable::NoCommand),
        }
        Ok(())
    }

    fn put_fields(&mut self, removed: &[u8], added: &[u8]) -> Result<(), Untranslatable> {
        let fields = |hash| Hash::decode_or_empty(Some(hash))?.elements().collect::<Result<Vec<_>, _>>();
        let added = fields(added)?;
        if added.iter().any(|field| field.external.is_some()) {
            return Err(Untranslatable::NoCommand);
        }
        self.put_many("HDEL", &Vec::from_iter(fields(removed)?.iter().map(|field| field.name)), 1);
        self.put_many("HSET", &Vec::from_iter(added.iter().flat_map(|field| [field.name, field.value])), 2);
        for field in added {
            if let Some(expiry) = field.expiry {
                self.put("HPEXPIREAT", &[&text(self.slew.to_wall_ms(expiry))[..], b"FIELDS", b"1", field.name]);
            }
        }
        Ok(())
    }

    fn put_scores(&mut self, removed: &[u8], added: &[u8]) -> Result<(), Unreadable> {
        let members = SortedSet::read(removed)?.elements().map(|element| element.map(|element| element.member));
        self.put_many("ZREM", &members.collect::<Result<Vec<_>, _>>()?, 1);
        let mut pairs = Vec::new();
        for element in SortedSet::read(added)?.elements() {
            let element = element?;
            let mut score = Vec::new();
            format_double(element.score, &mut score);
            pairs.extend([score, element.member.to_vec()]);
        }
        self.put_many("ZADD", &pairs, 2);
        Ok(())
    }

    fn put_stream(&mut self, edits: &[CollectionEdit<'_>], value: &ValueEdits) -> Result<(), Untranslatable> {
        let mut names = Names::from_iter(value.names.iter().map(|name| (NameTag::new(name), name.to_vec())));
        // An edit says how many entries it trims, and XTRIM needs to know how many remain.
        let mut len = value.count;
        let mut newest_first = Vec::new();
        for edit in edits.iter().rev() {
            let CollectionEdit::Stream(changes) = edit else { return Err(Untranslatable::NoCommand) };
            let changes = StreamChanges::read(changes)?;
            // The new version may no longer have these.
            for rows in [changes.group_rows(false)?, changes.group_rows(true)?] {
                names.extend(rows.groups.into_iter().map(|group| (group.tag(), group.name)));
                names.extend(rows.consumers.into_iter().map(|consumer| (consumer.tag(), consumer.name)));
            }
            let before = (len + changes.trimmed + changes.removed.len()).checked_sub(changes.appended().count());
            newest_first.push((changes, len));
            len = before.ok_or(Unreadable)?;
        }
        for (index, (changes, len)) in newest_first.iter().enumerate().rev() {
            let mut has_appended = false;
            for entry in changes.appended() {
                let entry = entry?;
                let mut words = vec![id_text(entry.id)];
                words.extend(entry.fields_and_values().map(<[u8]>::to_vec));
                self.put("XADD", &words);
                has_appended = true;
            }
            self.put_groups(changes, &names)?;
            self.put_many("XDEL", &Vec::from_iter(changes.removed.iter().copied().map(id_text)), 1);
            if changes.trimmed > 0 {
                self.put("XTRIM", &[text("MAXLEN"), text(len)]);
            }
            if index == 0 || !has_appended {
                let counts = [text("ENTRIESADDED"), text(changes.added), text("MAXDELETEDID")];
                self.put("XSETID", &[&[id_text(changes.last)], &counts[..], &[id_text(changes.max_deleted)]].concat());
            }
        }
        Ok(())
    }

    fn put_xgroup(&mut self, subcommand: &str, arguments: &[&[u8]]) {
        let mut reply = Reply::new(&mut self.out, Protocol::Resp2);
        reply.array(3 + arguments.len());
        [b"XGROUP", subcommand.as_bytes(), self.key].iter().chain(arguments).for_each(|word| reply.bulk(word));
        self.count += 1;
    }

    /// No command sets when a consumer was last seen, so the target uses its own time.
    fn put_groups(&mut self, changes: &StreamChanges, names: &Names) -> Result<(), Untranslatable> {
        let name = |tag: NameTag| names.get(&tag).map(Vec::as_slice).ok_or(Untranslatable::NoCommand);
        let old = changes.group_rows(false)?;
        let new = changes.group_rows(true)?;
        if let Some(group) = changes.destroyed {
            self.put_xgroup("DESTROY", &[name(group)?]);
        }
        for group in &new.groups {
            let exists = old.groups.iter().any(|old| old.name == group.name);
            let read = group.read.map_or_else(|| text(-1), text);
            let arguments = [&group.name[..], &id_text(group.last), b"ENTRIESREAD", &read];
            self.put_xgroup(if exists { "SETID" } else { "CREATE" }, &arguments);
        }
        let is_in = |rows: &GroupRows, group: NameTag, name: &[u8]| {
            rows.consumers.iter().any(|consumer| consumer.group == group && consumer.name == name)
        };
        for (subcommand, rows, others) in [("CREATECONSUMER", &new, &old), ("DELCONSUMER", &old, &new)] {
            for consumer in &rows.consumers {
                if !is_in(others, consumer.group, &consumer.name) && changes.destroyed != Some(consumer.group) {
                    self.put_xgroup(subcommand, &[name(consumer.group)?, &consumer.name]);
                }
            }
        }
        let claimed = BTreeSet::from_iter(new.pending.iter().map(|entry| (entry.group, entry.id)));
        for entry in &old.pending {
            if !claimed.contains(&(entry.group, entry.id)) && changes.destroyed != Some(entry.group) {
                self.put("XACK", &[name(entry.group)?, &id_text(entry.id)]);
            }
        }
        for entry in &new.pending {
            let owner = [name(entry.group)?, name(entry.consumer)?, b"0", &id_text(entry.id)];
            let delivery = [&b"TIME"[..], &text(entry.delivered_ms), b"RETRYCOUNT", &text(entry.deliveries)];
            self.put("XCLAIM", &[&owner[..], &delivery, &[&b"FORCE"[..], b"JUSTID"]].concat());
        }
        Ok(())
    }
}
