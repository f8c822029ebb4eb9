//! Tells the client's node which keys a forwarded transaction has written, for `WAIT`. Only the executor knows the keys
//! of a script.
//!
//! The replies are preceded by [`MARKER`] and the encoded keys. Without them, any
//! key may have been written. A transaction that has flushed puts [`FLUSH_MARKER`] and its [`Flushes`] first.
//! While clients track keys, each written version comes before all that, for `NOLOOP`: [`DOT_MARKER`], actor u64, time u64.
//! If the client tracks keys, the very first are those that its scripts have used: [`SCRIPT_KEYS_MARKER`], the keys, prefixed.

use annulus_base::codec::{Reader, put_bytes, put_u64};
use annulus_kv::coordinator::ForwardedReply;
use annulus_kv::replica::FeedTopics;
use annulus_kv::wire::CommandVerdict;
use annulus_model::causality::{Actor, Dot, Time};
use annulus_model::quorum::ConsistencyLevel;

use crate::command::CommandFlags;
use crate::server::pipeline::command::{ExecContext, ParsedCommand};
use crate::server::txn::keys::{needs_whole_store, txn_keys};
use crate::server::txn::route::ClusterTxn;
use crate::session::{Flushes, KeyUse};

/// No RESP reply starts with this byte.
const MARKER: u8 = 0;
/// Nor with this one.
const FLUSH_MARKER: u8 = 1;
/// Likewise.
const DOT_MARKER: u8 = 2;
/// Likewise, but sent only on request.
const SCRIPT_KEYS_MARKER: u8 = 3;
const MARKED_DOT_BYTES: usize = 17;

fn decode_dot(marked: &[u8]) -> Option<Dot> {
    let mut reader = Reader::new(marked.strip_prefix(&[DOT_MARKER])?);
    Some(Dot { actor: Actor::from_bits(reader.u64().ok()?), time: Time(reader.u64().ok()?) })
}

impl ExecContext<'_> {
    /// Puts the keys that the session has written before its replies.
    pub(super) fn attach_written_keys(&mut self) {
        self.log_forwarded_flushes();
        let header = self.written_keys();
        self.output.splice(..0, header);
    }

    /// What precedes the replies.
    pub(super) fn written_keys(&mut self) -> Vec<u8> {
        let mut header = Vec::new();
        if let Some(keys) = &self.session.script_keys {
            header.push(SCRIPT_KEYS_MARKER);
            put_bytes(&mut header, &keys.encode());
        }
        let coordinator = &self.services.coordinator;
        if coordinator.replica().changes().active().has(FeedTopics::KEYS) {
            for dot in self.batch.traces().own_dots() {
                header.push(DOT_MARKER);
                put_u64(&mut header, dot.actor.bits());
                put_u64(&mut header, dot.time.0);
            }
        }
        if !self.session.flushes.is_empty() {
            header.push(FLUSH_MARKER);
            header.extend(self.session.flushes.0.to_le_bytes());
        }
        header.push(MARKER);
        self.session.writes.encode(&mut header);
        header
    }

    /// Records the keys that the scripts of `txn` have used on its executor, and removes them from its replies.
    pub(super) fn detach_script_keys(&mut self, txn: ClusterTxn<'_>, reply: &mut ForwardedReply) {
        let Some(keys) = &mut self.session.script_keys else { return };
        let mut reader = Reader::new(&reply.bytes);
        if let (Ok(SCRIPT_KEYS_MARKER), Ok(encoded)) = (reader.u8(), reader.prefixed()) {
            keys.add_encoded(encoded);
            let length = reader.offset();
            reply.bytes.drain(..length);
        } else if reply.verdict == CommandVerdict::Done {
            // Without a report, only the declared keys are known.
            for ParsedCommand { resolved, args } in txn.commands.iter().filter(|part| part.is_script()) {
                resolved.command.key_indexes(*args).for_each(|index| keys.add(KeyUse::Read, args.get(index)));
            }
        }
    }

    /// Records the keys that an executor has written, and removes them from its replies.
    pub(super) fn detach_written_keys(&mut self, reply: &mut ForwardedReply) {
        let dots: Vec<Dot> = reply.bytes.chunks(MARKED_DOT_BYTES).map_while(decode_dot).collect();
        reply.bytes.drain(..dots.len() * MARKED_DOT_BYTES);
        self.batch.traces().add_own_dots(&dots);
        let session = &mut *self.session;
        let now = self.batch.now();
        if let Some([FLUSH_MARKER, flushes @ ..]) = reply.bytes.first_chunk::<9>().copied() {
            session.flushes.merge(Flushes(u64::from_le_bytes(flushes)));
            reply.bytes.drain(..=flushes.len());
        }
        let encoded = reply.bytes.strip_prefix(&[MARKER]);
        match encoded.and_then(|encoded| session.writes.add_encoded(encoded, now)).map(<[u8]>::len) {
            Some(rest) => {
                if encoded.is_some_and(|encoded| encoded.starts_with(&[0])) {
                    // It may have been a flush, which waits for a majority, whatever the level.
                    session.record_write(ConsistencyLevel::Quorum);
                }
                reply.bytes.drain(..reply.bytes.len() - rest);
            }
            None if matches!(reply.verdict, CommandVerdict::Done | CommandVerdict::Failed) => {
                session.writes.add_any_key(now);
            }
            None => {}
        }
    }

    /// Records what a transaction may have written if its executor has not said how it ended.
    pub(super) fn record_unanswered(&mut self, txn: ClusterTxn<'_>) {
        self.audit_unanswered(txn.commands);
        let may_write = |part: &&ParsedCommand<'_>| {
            let flags = part.resolved.command.flags;
            flags.has(CommandFlags::WRITE) || part.is_script() && !flags.has(CommandFlags::READONLY)
        };
        let session = &mut *self.session;
        let now = self.batch.now();
        if !txn.commands.iter().any(|part| may_write(&part)) {
            return;
        }
        if txn.commands.iter().filter(may_write).any(|part| part.is_script() || needs_whole_store(part)) {
            session.writes.add_any_key(now);
        }
        for (database, key) in txn_keys(session.database, txn.commands, &[]) {
            session.writes.add_key(database, key, now);
        }
        session.record_write(txn.levels.write);
        session.writes.add_timeout();
    }
}
