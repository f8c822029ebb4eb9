//! The wire format of a forwarded transaction: one pseudo-command, with a name that no client can send.
//!
//! ```text
//! arguments   name | body | one of the keys, to identify the partition; absent if it is not in the command's database
//! name        "txn attempt " | kind u8 | flags u8 | the attempt's header
//! flags       bit 0: sources are omitted, bits 1 and 2: the [`LogRole`], bit 3: report script keys
//! body        items: number of watched keys | for each: database, key, hash, time | for each command: number of arguments, arguments
//! number      u32; the highest bit of a command's says that it begins an execution unit
//! database    one byte; for an absent key, then `Watched::checked_until`
//! ```

use annulus_base::codec::{Items, put_item};
use annulus_base::types::{Args, Database};
use annulus_kv::coordinator::LogRole;
use annulus_kv::replica::Fingerprint;
use annulus_model::causality::Time;

use crate::command::OwnedArgs;
use crate::server::forward::Envelope;
use crate::server::txn::route::TxnKind;
use crate::session::{CommandQueue, Watched};

/// How a transaction is to run on the leader of its log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::server) struct TxnHeader<'a> {
    pub(super) kind: TxnKind,
    /// Whether the sender repeats it with the sources of its scripts if the leader lacks one.
    pub(super) omits_sources: bool,
    /// Whether the replies have to come with the keys that its scripts have used.
    pub(super) wants_script_keys: bool,
    /// The header of the attempt, which names the log.
    pub(super) attempt: &'a [u8],
    pub(super) role: LogRole,
}

const STARTS_UNIT: u32 = 1 << 31;
const WANTS_SCRIPT_KEYS: u8 = 1 << 3;
/// No real command has a space in its name.
const ATTEMPT: &[u8] = b"txn attempt ";

impl TxnHeader<'_> {
    pub(in crate::server) fn from_name(name: &[u8]) -> Option<TxnHeader<'_>> {
        let [kind, flags, attempt @ ..] = name.strip_prefix(ATTEMPT)? else { return None };
        Some(TxnHeader {
            kind: [TxnKind::Command, TxnKind::Exec, TxnKind::Pipeline].into_iter().find(|it| *it as u8 == *kind)?,
            omits_sources: flags & 1 != 0,
            wants_script_keys: flags & WANTS_SCRIPT_KEYS != 0,
            attempt,
            role: [LogRole::Only, LogRole::Ordinary, LogRole::Long]
                .into_iter()
                .find(|it| *it as u8 == (flags & !WANTS_SCRIPT_KEYS) >> 1)?,
        })
    }

    pub(in crate::server) fn name(self) -> Vec<u8> {
        let flags = u8::from(self.omits_sources) | (self.role as u8) << 1;
        let flags = if self.wants_script_keys { flags | WANTS_SCRIPT_KEYS } else { flags };
        [ATTEMPT, &[self.kind as u8, flags], self.attempt].concat()
    }
}

/// The pseudo-command for a transaction.
pub(super) fn encode_exec<'a>(
    commands: impl Iterator<Item = Args<'a>>,
    unit_starts: &[bool],
    watched: &[Watched],
    header: TxnHeader<'_>,
    key: Option<&[u8]>,
) -> OwnedArgs {
    let mut bytes = Vec::new();
    put_item(&mut bytes, &(watched.len() as u32).to_le_bytes());
    for Watched { database, key, fingerprint: seen, checked_until } in watched {
        let mut head = vec![database.0];
        head.extend(checked_until.iter().flat_map(|time| time.0.to_le_bytes()));
        put_item(&mut bytes, &head);
        put_item(&mut bytes, key);
        put_item(&mut bytes, &seen.hash.to_le_bytes());
        put_item(&mut bytes, &seen.newest.0.to_le_bytes());
    }
    for (index, args) in commands.enumerate() {
        let mark = if unit_starts.get(index) == Some(&true) { STARTS_UNIT } else { 0 };
        put_item(&mut bytes, &(args.count() as u32 | mark).to_le_bytes());
        args.iter().for_each(|argument| put_item(&mut bytes, argument));
    }
    Envelope::Txn { header, body: &bytes, key }.encode()
}

/// The contents of a body.
pub(super) struct DecodedTxn {
    pub(super) queue: CommandQueue,
    pub(super) unit_starts: Vec<bool>,
    pub(super) watched: Vec<Watched>,
}

/// Returns `None` if the body is malformed.
pub(super) fn decode_exec(bytes: &[u8]) -> Option<DecodedTxn> {
    let mut items = Items::new(bytes).map(Option::unwrap_or_default);
    let count = |item: &[u8]| Some(u32::from_le_bytes(item.try_into().ok()?));
    let mut watched = Vec::new();
    for _ in 0..count(items.next()?)? {
        let (database, time) = items.next()?.split_first()?;
        let database = Database(*database);
        let checked_until = time.try_into().ok().map(u64::from_le_bytes).map(Time);
        let key = items.next()?.to_vec();
        let mut word = || Some(u64::from_le_bytes(items.next()?.try_into().ok()?));
        let seen = Fingerprint { hash: word()?, newest: Time(word()?) };
        watched.push(Watched { database, key, fingerprint: seen, checked_until });
    }
    let mut queue = CommandQueue::default();
    let mut unit_starts = Vec::new();
    while let Some(item) = items.next() {
        let number = count(item)?;
        if number & STARTS_UNIT != 0 {
            unit_starts.resize(queue.count(), false);
            unit_starts.push(true);
        }
        let command: OwnedArgs = (0..number & !STARTS_UNIT).map(|_| items.next()).collect::<Option<_>>()?;
        if command.args().count() == 0 {
            return None;
        }
        queue.push_unlimited(command.args());
    }
    Some(DecodedTxn { queue, unit_starts, watched })
}

#[cfg(test)]
mod tests {
    use annulus_base::types::Database;
    use annulus_kv::replica::Fingerprint;
    use annulus_model::causality::Time;

    use super::{DecodedTxn, Envelope, LogRole, TxnHeader, TxnKind, decode_exec, encode_exec};
    use crate::command::OwnedArgs;
    use crate::session::Watched;

    #[test]
    fn a_transaction_survives_a_round_trip() {
        let seen = Fingerprint { hash: 7, newest: Time(9) };
        let watched =
            [Watched { database: Database(3), key: b"w".to_vec(), fingerprint: seen, checked_until: Some(Time(5)) }];
        let commands = ["SET a 1", "INCR b"].map(|line| line.split(' ').map(str::as_bytes).collect::<OwnedArgs>());
        let header = TxnHeader {
            kind: TxnKind::Pipeline,
            omits_sources: true,
            wants_script_keys: true,
            attempt: b"id",
            role: LogRole::Long,
        };
        for key in [Some(&b"a"[..]), None] {
            let sent = encode_exec(commands.iter().map(OwnedArgs::args), &[false, true], &watched, header, key);
            let Some(Envelope::Txn { header: named, body, key: routed }) = Envelope::decode(sent.args()) else {
                panic!("not a transaction")
            };
            assert_eq!((named, routed), (header, key));
            let DecodedTxn { queue, unit_starts, watched: read } = decode_exec(body).expect("what was sent");
            assert_eq!(unit_starts, [false, true]);
            assert_eq!((read[0].database, &*read[0].key, read[0].fingerprint), (Database(3), &b"w"[..], seen));
            assert_eq!(read[0].checked_until, Some(Time(5)));
            let is_same = |(index, sent): (usize, &OwnedArgs)| queue.command(index).iter().eq(sent.args().iter());
            assert!(queue.count() == 2 && commands.iter().enumerate().all(is_same));
        }
        assert!(Envelope::decode(commands[0].args()).is_none());
        assert!(decode_exec(b"").is_none() && decode_exec(&[5, 1, 0, 0, 0]).is_none());
    }
}
