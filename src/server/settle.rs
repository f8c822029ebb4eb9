//! From a batch that was carried out to replies that may be sent: the wait until what they show is durable, or for the others that are
//! ready too.
//!
//! All connections of a reactor wait here at the same time. Each with a whole set of buffers, they would push one another out of the
//! processor's cache; so one that has only a few short replies left keeps just these, and the next one works with the same set.
//!
//! Invariant: no reply leaves before what it shows is durable.

use std::time::Duration;

use smallvec::SmallVec;

use crate::command::say_announced;
use crate::coordinator::Unsettled;
use crate::resp::Reply;
use crate::server::connection::{Connection, Ended, PROMPT_OUTPUT_BYTES};
use crate::server::run::protocol_of;
use crate::server::turn::go_last;
use crate::server::work::Work;
use crate::status::{Call, Took};
use crate::types::Stamp;

/// Replies that wait by themselves, and their bytes, at most: more commands share the cost of their buffers.
const FEW_REPLIES: usize = 32;
const FEW_BYTES: usize = 4 << 10;

/// A batch that was carried out.
#[derive(Clone, Copy)]
pub(super) struct Executed {
    /// When that was over.
    pub(super) at: Duration,
    /// What each of its commands took, but for those that took long.
    pub(super) share_ns: u64,
    /// Whether scripts or transactions were among them, whose messages go out once they are durable.
    pub(super) is_atomic: bool,
}

/// What has to be durable before replies are sent.
#[derive(Clone, Copy)]
struct Owed {
    position: Stamp,
    /// Whether the connection has written some of it itself.
    is_own: bool,
}

/// What a connection has while it waits.
enum Kept {
    All(Box<Work>),
    Replies { output: Box<[u8]>, count: usize, calls: SmallVec<[Call; 1]> },
}

impl Connection {
    /// Waits until the replies of `work` may be sent, and counts its calls; the buffers that have the replies then.
    pub(super) async fn settle(&mut self, mut work: Box<Work>, executed: Executed) -> Result<Box<Work>, Ended> {
        let owed = self.owed(&work);
        if owed.is_none() {
            // Before others run, or their messages would overtake these.
            self.conclude(&mut work, executed);
        }
        let is_prompt = owed.is_none() && (work.output.len() > PROMPT_OUTPUT_BYTES || !self.turn.has_begun());
        let kept = if is_prompt { Kept::All(work) } else { self.keep(work) };
        let (settled, ready) = match owed {
            Some(owed) => self.wait_durable(owed, executed.at).await,
            None if is_prompt => (Ok(()), executed.at),
            None => (Ok(()), self.let_others_catch_up().await),
        };
        let mut work =
            self.resume(kept, Took { share_ns: executed.share_ns, wait: ready.saturating_sub(self.arrived) });
        settled.or_else(|unsettled| self.refuse_replies(&mut work, &unsettled))?;
        if owed.is_some() {
            self.conclude(&mut work, executed);
        }
        Ok(work)
    }

    /// Does what follows once a batch is durable.
    #[inline]
    fn conclude(&self, work: &mut Work, executed: Executed) {
        if executed.is_atomic && work.batch.announced_bytes() > 0 {
            say_announced(&self.reactor.services, &work.batch.take_announced(), work.batch.now_ms());
        }
        if let Some(receipt) = work.batch.receipt() {
            receipt.end();
        }
    }

    /// Sends the replies written so far, once what they show is durable.
    pub(super) async fn deliver(&mut self, work: &mut Work) -> Result<(), Ended> {
        self.deliver_or_refuse(work).await.map(drop)
    }

    /// The same where the last of them is not complete. If errors take their place the connection ends, for its command would go on.
    pub(super) async fn deliver_part(&mut self, work: &mut Work) -> Result<(), Ended> {
        work.replies += 1;
        let is_delivered = self.deliver_or_refuse(work).await?;
        work.is_torn = true;
        if is_delivered { Ok(()) } else { Err(Ended) }
    }

    /// Whether the replies were sent, and not errors in their place.
    async fn deliver_or_refuse(&mut self, work: &mut Work) -> Result<bool, Ended> {
        let begun = self.reactor.clock.monotonic();
        let (settled, ready) = match self.owed(work) {
            Some(owed) => self.wait_durable(owed, begun).await,
            None => (Ok(()), begun),
        };
        let is_delivered = settled.is_ok();
        settled.or_else(|unsettled| self.refuse_replies(work, &unsettled))?;
        self.send(work).await?;
        let sent = self.reactor.clock.monotonic();
        self.waited += sent.saturating_sub(begun);
        // How fast a client reads is its own affair.
        self.arrived += sent.saturating_sub(ready);
        Ok(is_delivered)
    }

    #[inline]
    fn owed(&self, work: &Work) -> Option<Owed> {
        let position = work.batch.position();
        (!self.reactor.commit.is_durable(position)).then(|| Owed { position, is_own: work.batch.writes() })
    }

    /// Gives the buffers back if a few short replies are all that is left in them.
    #[inline]
    fn keep(&self, work: Box<Work>) -> Kept {
        let Work { input, entries, batch, output, replies, is_torn, long, .. } = &*work;
        let is_over = input.is_empty() && !is_torn && batch.announced_bytes() == 0 && batch.receipt().is_none();
        if !is_over || !long.is_empty() || entries.len() > FEW_REPLIES || output.len() > FEW_BYTES {
            return Kept::All(work);
        }
        let mut calls = SmallVec::with_capacity(entries.len());
        work.calls(0..entries.len()).for_each(|call| calls.push(call));
        let kept = Kept::Replies { output: output[..].into(), count: *replies, calls };
        self.reactor.pool.give(work);
        kept
    }

    /// Counts the calls that were kept; buffers with their replies.
    #[inline]
    fn resume(&self, kept: Kept, took: Took) -> Box<Work> {
        let stats = &self.reactor.services.stats;
        match kept {
            Kept::All(work) => {
                self.count_calls(&work, took);
                work
            }
            Kept::Replies { output, count, calls } => {
                stats.count_batch(calls.iter().copied(), took);
                let mut work = self.reactor.pool.take();
                work.output.extend_from_slice(&output);
                work.replies = count;
                work
            }
        }
    }

    /// Waits from `begun` until what is owed is durable, or will not be soon; the time then.
    async fn wait_durable(&mut self, owed: Owed, begun: Duration) -> (Result<(), Unsettled>, Duration) {
        let commit = &self.reactor.commit;
        if owed.is_own {
            commit.slow_down().await;
        }
        let settled = commit.wait(owed.position).await;
        self.turn.end();
        let now = self.reactor.clock.monotonic();
        if settled.is_ok() {
            self.reactor.services.stats.count_commit_wait(now.saturating_sub(begun));
        }
        (settled, now)
    }

    /// Lets the connections that are ready too carry out their requests before any reply is sent; the time after that. A client that is
    /// woken by one reply sends one request and sleeps again; woken by many, it answers them all. Redis does the same. With 50 clients
    /// it halves the changes of context, and a `GET` costs server and client a tenth less processor time.
    async fn let_others_catch_up(&mut self) -> Duration {
        go_last().await;
        self.turn.end();
        self.reactor.clock.monotonic()
    }

    /// Where the disk has no space for what was written, that is put in the place of every reply that was not sent yet.
    #[cold]
    fn refuse_replies(&self, work: &mut Work, unsettled: &Unsettled) -> Result<(), Ended> {
        // Of a reply that is half sent nothing can take the place.
        if !matches!(unsettled, Unsettled::Full(_)) || work.is_torn {
            return Err(Ended);
        }
        let error = format!("MISCONF {unsettled}");
        work.output.clear();
        for _ in 0..work.replies {
            Reply::new(&mut work.output, protocol_of(&self.session)).error(&error);
            self.reactor.services.stats.count_error(error.as_bytes(), None);
        }
        drop(work.batch.take_announced());
        Ok(())
    }
}
