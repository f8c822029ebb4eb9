//! A transaction on its way to the member that runs it: one command with a name that no client can send.
//!
//! ```text
//! arguments   "exec whole" | queue | one of its keys, if that is in the database of the command: it tells which arc it is about
//! queue       items: count of watched keys | each: database, key, hash, time | each command: count of arguments, these
//! ```

use crate::causality::Time;
use crate::codec::{Items, put_item};
use crate::command::Made;
use crate::replica::Fingerprint;
use crate::session::{Queue, Watched};
use crate::types::{Args, Database};

/// A client's name has no blank in it.
const NAME: &[u8] = b"exec whole";

/// The queue in a forwarded command, if it is a transaction.
pub(in crate::server) fn queue_of(args: Args<'_>) -> Option<&[u8]> {
    (args.count() >= 2 && args.get(0) == NAME).then(|| args.get(1))
}

/// Where the key of such a command stands, if it has one.
pub(in crate::server) fn key_among(args: Args<'_>) -> Option<usize> {
    queue_of(args).map(|_| 2).filter(|index| *index < args.count())
}

/// The command that stands for `commands`.
pub(super) fn pack<'a>(commands: impl Iterator<Item = Args<'a>>, watched: &[Watched], key: Option<&[u8]>) -> Made {
    let mut bytes = Vec::new();
    put_item(&mut bytes, &(watched.len() as u32).to_le_bytes());
    for Watched { database, key, seen } in watched {
        put_item(&mut bytes, &[database.0]);
        put_item(&mut bytes, key);
        put_item(&mut bytes, &seen.hash.to_le_bytes());
        put_item(&mut bytes, &seen.newest.0.to_le_bytes());
    }
    for args in commands {
        put_item(&mut bytes, &(args.count() as u32).to_le_bytes());
        args.iter().for_each(|argument| put_item(&mut bytes, argument));
    }
    [NAME, &bytes].into_iter().chain(key).collect()
}

/// The commands of a queue, and what is watched.
pub(super) fn unpack(bytes: &[u8]) -> Option<(Queue, Vec<Watched>)> {
    let mut items = Items::new(bytes).map(Option::unwrap_or_default);
    let count = |item: &[u8]| Some(u32::from_le_bytes(item.try_into().ok()?));
    let mut watched = Vec::new();
    for _ in 0..count(items.next()?)? {
        let (database, key) = (Database(*items.next()?.first()?), items.next()?.to_vec());
        let mut word = || Some(u64::from_le_bytes(items.next()?.try_into().ok()?));
        let seen = Fingerprint { hash: word()?, newest: Time(word()?) };
        watched.push(Watched { database, key, seen });
    }
    let mut queue = Queue::default();
    while let Some(item) = items.next() {
        let command: Made = (0..count(item)?).map(|_| items.next()).collect::<Option<_>>()?;
        if command.args().count() == 0 || !queue.push(command.args()) {
            return None;
        }
    }
    Some((queue, watched))
}

#[cfg(test)]
mod tests {
    use super::{key_among, pack, queue_of, unpack};
    use crate::causality::Time;
    use crate::command::Made;
    use crate::replica::Fingerprint;
    use crate::session::Watched;
    use crate::types::Database;

    #[test]
    fn a_transaction_arrives_as_it_was_sent() {
        let seen = Fingerprint { hash: 7, newest: Time(9) };
        let watched = [Watched { database: Database(3), key: b"w".to_vec(), seen }];
        let commands = ["SET a 1", "INCR b"].map(|line| line.split(' ').map(str::as_bytes).collect::<Made>());
        for key in [Some(&b"a"[..]), None] {
            let sent = pack(commands.iter().map(Made::args), &watched, key);
            assert_eq!(key_among(sent.args()).map(|index| sent.args().get(index)), key);
            let (queue, read) = queue_of(sent.args()).and_then(unpack).expect("what was sent");
            assert_eq!((read[0].database, &*read[0].key, read[0].seen), (Database(3), &b"w"[..], seen));
            let is_same = |(index, sent): (usize, &Made)| queue.command(index).iter().eq(sent.args().iter());
            assert!(queue.count() == 2 && commands.iter().enumerate().all(is_same));
        }
        assert!(queue_of(commands[0].args()).is_none());
        assert!(unpack(b"").is_none() && unpack(&[5, 1, 0, 0, 0]).is_none());
    }
}
