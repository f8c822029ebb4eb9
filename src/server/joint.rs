//! `EXEC` in a cluster, if all that it is about is of one slot: it runs where all meets that computes from these keys, under the locks
//! of all of them, as on a node that is alone. No other command comes in between, and WATCH misses nothing.
//!
//! Another node sends the whole queue there, as one command with a name that no client can send.
//! All other transactions run `apart`.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep};

use crate::causality::Time;
use crate::codec::{Items, put_item};
use crate::command::Flags;
use crate::coordinator::{Cluster, Levels, Repeat, Replied};
use crate::membership::Format;
use crate::quorum::Level;
use crate::replica::{Compared, Failure, Fingerprint};
use crate::server::atomic::{REPLY_BYTES, Watch, key_of, queued_parts};
use crate::server::connection::Reactor;
use crate::server::run::{Part, Stage};
use crate::server::united::FETCHES;
use crate::server::work::Elsewhere;
use crate::session::{Queue, Watched};
use crate::types::{Args, Database, Span, slot_of};
use crate::wire::Verdict;

/// The name of a queue that another node has sent; a client's name has no blank in it.
pub(super) const NAME: &[u8] = b"exec whole";

/// Pause before it is sent again while another member takes over.
const AGAIN: Duration = Duration::from_millis(5);

/// How a transaction has ended that ran as one.
enum End {
    Ran(Watch),
    /// Nothing was done, and it has to run apart.
    Apart,
    /// Nothing was done, and another member has to run it.
    NotFirst,
}

/// A key by which a transaction is one of a single slot; `None` if it is not, or if one of its commands is about more than keys.
fn common_key<'a>(database: Database, parts: &[Part<'a>], watched: &'a [Watched]) -> Option<(Database, &'a [u8])> {
    const OTHERS: [Flags; 7] = [
        Flags::GLOBAL,
        Flags::EVERYONE,
        Flags::RUNS_SCRIPT,
        Flags::PUBSUB,
        Flags::ANY_DATABASE,
        Flags::BLOCKING,
        Flags::STREAMS,
    ];
    let mut keys = Vec::with_capacity(parts.len() + watched.len());
    for Part { resolved, args } in parts {
        let before = keys.len();
        keys.extend(resolved.command.keys_among(*args).map(|index| (database, args.get(index))));
        if keys.len() == before || OTHERS.iter().any(|flag| resolved.command.flags.has(*flag)) {
            return None;
        }
    }
    keys.extend(watched.iter().map(|watched| (watched.database, &*watched.key)));
    let (database, key) = *keys.first()?;
    let slot = slot_of(database, key);
    keys.iter().all(|(database, key)| slot_of(*database, key) == slot).then_some(keys[0])
}

/// The bytes of a queue and of what is watched, as another node reads them.
fn encode(parts: &[Part<'_>], watched: &[Watched]) -> Vec<u8> {
    let mut bytes = Vec::new();
    put_item(&mut bytes, &(watched.len() as u32).to_le_bytes());
    for Watched { database, key, seen } in watched {
        put_item(&mut bytes, &[database.0]);
        put_item(&mut bytes, key);
        put_item(&mut bytes, &seen.hash.to_le_bytes());
        put_item(&mut bytes, &seen.newest.0.to_le_bytes());
    }
    for Part { args, .. } in parts {
        put_item(&mut bytes, &(args.count() as u32).to_le_bytes());
        args.iter().for_each(|argument| put_item(&mut bytes, argument));
    }
    bytes
}

fn decode(bytes: &[u8]) -> Option<(Queue, Vec<Watched>)> {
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
        let (mut bytes, mut spans) = (Vec::new(), Vec::new());
        for _ in 0..count(item)? {
            let argument = items.next()?;
            spans.push(Span::new(bytes.len(), argument.len()));
            bytes.extend_from_slice(argument);
        }
        if spans.is_empty() || !queue.push(Args::new(&bytes, &spans)) {
            return None;
        }
    }
    Some((queue, watched))
}

impl Reactor {
    /// Runs a transaction as one, here or where its keys are computed; `None`, with nothing done, if it has to run apart.
    pub(super) async fn run_jointly(
        &self,
        stage: &mut Stage<'_>,
        parts: &[Part<'_>],
        watched: &[Watched],
    ) -> Option<Watch> {
        let coordinator = &self.services.coordinator;
        // Only a verdict tells what became of a queue.
        let can = |cluster: &&Arc<Cluster>| cluster.has_ballots() && cluster.members().read(Format::VERDICTS);
        let cluster = coordinator.cluster().filter(can)?;
        let (database, until) = (stage.session.database, Instant::now() + cluster.options().timeout);
        let key = common_key(database, parts, watched)?;
        let (levels, mut buffer) = (stage.chosen_levels(), Vec::new());
        loop {
            let as_of = cluster.view().topology.epoch();
            let members = coordinator.changers(key);
            if members.first() == Some(&cluster.me()) {
                match stage.run_whole(parts, watched).await {
                    End::Ran(watch) => return Some(watch),
                    End::NotFirst if Instant::now() < until => {
                        sleep(AGAIN).await;
                        continue;
                    }
                    End::NotFirst => {
                        stage.refuse_all(parts, &Failure::NotFirst);
                        return Some(Watch::Unchanged);
                    }
                    End::Apart => return None,
                }
            }
            if buffer.is_empty() {
                buffer = [NAME, &encode(parts, watched)].concat();
            }
            let spans = [Span::new(0, NAME.len()), Span::new(NAME.len(), buffer.len() - NAME.len())];
            let elsewhere = Elsewhere { members, as_of, levels, repeat: Repeat::IfUnsent, database };
            let args = Args::new(&buffer, &spans);
            let replied = self.carry_out_one(&elsewhere, stage.session, (args, None), None).await;
            let verdict = replied.as_ref().map(|reply| reply.verdict);
            if matches!(verdict, Ok(Verdict::NotFirst) | Err(Failure::NotFirst)) && Instant::now() < until {
                sleep(AGAIN).await;
                continue;
            }
            match replied {
                Ok(Replied { verdict: Verdict::Changed, .. }) => return Some(Watch::Changed),
                Ok(Replied { verdict: Verdict::Apart, .. }) => return None,
                Ok(Replied { verdict: Verdict::NotFirst, .. }) => stage.refuse_all(parts, &Failure::NotFirst),
                // Whoever was not asked for a verdict tells so that it did not run.
                Ok(reply) if reply.bytes.is_empty() => return None,
                Ok(reply) => stage.output.extend_from_slice(&reply.bytes),
                Err(failure) => stage.refuse_all(parts, &failure),
            }
            return Some(Watch::Unchanged);
        }
    }
}

impl Stage<'_> {
    /// Those of the connection: the batch has none before a command of the queue is planned.
    fn chosen_levels(&self) -> Levels {
        Levels { read: self.session.levels.read().0, write: self.session.levels.write().0 }
    }

    /// Runs a queue that another node has sent. Its replies are one behind the other; there is none if it did not run.
    pub(super) async fn run_sent(&mut self, bytes: &[u8]) -> Verdict {
        let Some((queue, watched)) = decode(bytes) else {
            self.reply().error("ERR this is no transaction");
            return Verdict::Failed;
        };
        self.session.in_exec = true;
        let verdict = match self.run_whole(&queued_parts(&queue), &watched).await {
            End::Ran(Watch::Unchanged) => return Verdict::Done,
            End::Ran(Watch::Changed) => Verdict::Changed,
            End::Ran(Watch::Unknown(_)) | End::Apart => Verdict::Apart,
            End::NotFirst => Verdict::NotFirst,
        };
        self.output.clear();
        verdict
    }

    /// Runs `parts` under the locks of all their keys, unless these would have to hold too much, or too few members can be asked.
    async fn run_whole(&mut self, parts: &[Part<'_>], watched: &[Watched]) -> End {
        let before = self.output.len();
        for _ in 0..FETCHES {
            match self.try_whole(parts, watched).await {
                Ok(end) => return end,
                // Elements had to be fetched, or the lead has changed.
                Err(Failure::Long) => {
                    self.output.truncate(before);
                    drop(self.batch.take_announced());
                }
                Err(failure) => {
                    self.output.truncate(before);
                    self.refuse_all(parts, &failure);
                    return End::Ran(Watch::Unchanged);
                }
            }
        }
        End::NotFirst
    }

    async fn try_whole(&mut self, parts: &[Part<'_>], watched: &[Watched]) -> Result<End, Failure> {
        let database = self.session.database;
        let named = parts.iter().flat_map(|part| {
            let keys = part.resolved.command.keys_among(part.args);
            keys.map(move |index| (database, part.args.get(index).to_vec()))
        });
        let keys: Vec<_> = named.chain(watched.iter().map(|key| (key.database, key.key.clone()))).collect();
        let levels = self.chosen_levels();
        self.batch.set_levels(levels);
        let needs_majority = matches!(levels.write, Level::Quorum | Level::EachQuorum | Level::All);
        let Stage { session, services, batch, output, is_counted, .. } = self;
        let (is_counted, services, mut watch) = (*is_counted, *services, Watch::Unchanged);
        let united = services.coordinator.unite(batch, &[], &keys, |locked, batch| {
            let (now, replica) = (batch.now(), services.coordinator.replica());
            for key in watched {
                if let Compared::Changed(position) = replica.compare(locked, key_of(key), now) {
                    batch.raise_position(position);
                    watch = Watch::Changed;
                    return false;
                }
            }
            let mut stage = Stage { session, services, batch, output, is_alone: true, is_counted };
            for part in parts {
                let kept = stage.batch.arena_bytes();
                stage.run_locked(locked, part, REPLY_BYTES);
                stage.batch.truncate_arena(kept);
            }
            true
        });
        let united = united.await;
        // Run apart, its watched keys are compared at a majority whatever the level.
        self.batch.reset_levels();
        Ok(match united {
            Ok(true) => End::Ran(watch),
            Ok(false) => End::Apart,
            // At a level that needs no majority each command may still be carried out.
            Err(Failure::Unavailable(_)) if !needs_majority => End::Apart,
            Err(Failure::NotFirst | Failure::Deposed | Failure::Moved) => End::NotFirst,
            Err(failure) => return Err(failure),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::{common_key, decode, encode};
    use crate::causality::Time;
    use crate::command::resolve;
    use crate::replica::Fingerprint;
    use crate::server::forwarded::tests::words;
    use crate::server::run::Part;
    use crate::session::Watched;
    use crate::types::{Args, Database};

    #[test]
    fn a_transaction_is_sent_whole_if_all_of_it_is_of_one_slot() {
        let watched = |key: &str| Watched {
            database: Database(3),
            key: key.into(),
            seen: Fingerprint { hash: 7, newest: Time(9) },
        };
        for (lines, other, expected) in [
            (&["SET {t}a 1", "INCR {t}b"][..], "t", true),
            (&["SET {t}a 1", "INCR {t}b"], "u", false),
            (&["SET {t}a 1", "INCR u"], "t", false),
            (&["SET {t}a 1", "PING"], "t", false),
            (&["SET {t}a 1", "FLUSHALL"], "t", false),
        ] {
            let spans: Vec<_> = lines.iter().map(|line| words(line)).collect();
            let args = || lines.iter().zip(&spans).map(|(line, spans)| Args::new(line.as_bytes(), spans));
            let parts: Vec<_> = args().map(|args| Part { resolved: resolve(args).expect("a command"), args }).collect();
            let watched = [watched(other)];
            assert_eq!(common_key(Database(3), &parts, &watched).is_some(), expected, "{lines:?}");
            let (queue, read) = decode(&encode(&parts, &watched)).expect("what was sent");
            assert_eq!(
                (read[0].database, &*read[0].key, read[0].seen),
                (Database(3), other.as_bytes(), watched[0].seen)
            );
            let same = |(index, args): (usize, Args<'_>)| queue.command(index).iter().eq(args.iter());
            assert!(queue.count() == lines.len() && args().enumerate().all(same));
        }
        assert!(decode(b"").is_none() && decode(&[5, 1, 0, 0, 0]).is_none());
    }
}
