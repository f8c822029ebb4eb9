//! The wire format of a forwarded transaction: one pseudo-command, with a name that no client can send.
//!
//! ```text
//! arguments   name | body | one of the keys, to identify the partition; absent if it is not in the command's database
//! name        see [`NAMES`]
//! body        items: number of watched keys | for each: database, key, hash, time | for each command: number of arguments, arguments
//! database    one byte; for an absent key, then `Watched::checked_until`, which the previous release omits and ignores
//! ```

use annulus_base::codec::{Items, put_item};
use annulus_base::types::{Args, Database};
use annulus_kv::replica::Fingerprint;
use annulus_model::causality::Time;

use crate::command::OwnedArgs;
use crate::session::{CommandQueue, Watched};

/// How a transaction is to run on the leader of its log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::server) struct Routing {
    /// Whether it is an `EXEC` rather than one command.
    pub(super) is_exec: bool,
    /// Whether it needs the global log, whatever keys it declares.
    pub(super) is_global: bool,
}

impl Routing {
    pub(super) const EXEC: Routing = Routing { is_exec: true, is_global: false };
    pub(super) const COMMAND: Routing = Routing { is_exec: false, is_global: false };
}

/// No real command has a space in its name. The first is only received: it is an `EXEC` on one slot, from a node of the previous
/// release that is starting and has not yet learned that all members lock keys.
const NAMES: [(&[u8], Option<Routing>); 5] = [
    (b"exec whole", None),
    (b"txn exec", Some(Routing::EXEC)),
    (b"txn command", Some(Routing::COMMAND)),
    (b"txn global exec", Some(Routing { is_exec: true, is_global: true })),
    (b"txn global command", Some(Routing { is_exec: false, is_global: true })),
];

/// The routing of a forwarded transaction, or `None` for any other command. Its body is the first argument.
pub(in crate::server) fn encoded_exec(args: Args<'_>) -> Option<(Option<Routing>, &[u8])> {
    let (_, routing) = NAMES.iter().find(|(name, _)| args.count() >= 2 && args.get(0) == *name)?;
    Some((*routing, args.get(1)))
}

/// The index of the key among the arguments of a forwarded `EXEC`, if it has one.
pub(in crate::server) fn routing_key_index(args: Args<'_>) -> Option<usize> {
    encoded_exec(args).map(|_| 2).filter(|index| *index < args.count())
}

/// The pseudo-command for a transaction.
pub(super) fn encode_exec<'a>(
    commands: impl Iterator<Item = Args<'a>>,
    watched: &[Watched],
    routing: Routing,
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
    for args in commands {
        put_item(&mut bytes, &(args.count() as u32).to_le_bytes());
        args.iter().for_each(|argument| put_item(&mut bytes, argument));
    }
    let name = NAMES.iter().filter(|(_, named)| *named == Some(routing)).map(|(name, _)| *name);
    name.chain([&bytes[..]]).chain(key).collect()
}

/// The commands and the watched keys in a body. `None` if it is malformed.
pub(super) fn decode_exec(bytes: &[u8]) -> Option<(CommandQueue, Vec<Watched>)> {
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
    while let Some(item) = items.next() {
        let command: OwnedArgs = (0..count(item)?).map(|_| items.next()).collect::<Option<_>>()?;
        if command.args().count() == 0 {
            return None;
        }
        queue.push_unlimited(command.args());
    }
    Some((queue, watched))
}

#[cfg(test)]
mod tests {
    use annulus_base::types::Database;
    use annulus_kv::replica::Fingerprint;
    use annulus_model::causality::Time;

    use super::{NAMES, decode_exec, encode_exec, encoded_exec, routing_key_index};
    use crate::command::OwnedArgs;
    use crate::session::Watched;

    #[test]
    fn a_transaction_survives_a_round_trip() {
        let seen = Fingerprint { hash: 7, newest: Time(9) };
        let watched =
            [Watched { database: Database(3), key: b"w".to_vec(), fingerprint: seen, checked_until: Some(Time(5)) }];
        let commands = ["SET a 1", "INCR b"].map(|line| line.split(' ').map(str::as_bytes).collect::<OwnedArgs>());
        let routings = NAMES.into_iter().filter_map(|(_, routing)| routing);
        for (routing, key) in routings.zip([Some(&b"a"[..]), None].into_iter().cycle()) {
            let sent = encode_exec(commands.iter().map(OwnedArgs::args), &watched, routing, key);
            let (named, body) = encoded_exec(sent.args()).expect("a transaction");
            assert_eq!(named, Some(routing));
            assert_eq!(routing_key_index(sent.args()).map(|index| sent.args().get(index)), key);
            let (queue, read) = decode_exec(body).expect("what was sent");
            assert_eq!((read[0].database, &*read[0].key, read[0].fingerprint), (Database(3), &b"w"[..], seen));
            assert_eq!(read[0].checked_until, Some(Time(5)));
            let is_same = |(index, sent): (usize, &OwnedArgs)| queue.command(index).iter().eq(sent.args().iter());
            assert!(queue.count() == 2 && commands.iter().enumerate().all(is_same));
        }
        assert!(encoded_exec(commands[0].args()).is_none());
        assert!(decode_exec(b"").is_none() && decode_exec(&[5, 1, 0, 0, 0]).is_none());
    }
}
