//! Convoys: commands of several connections that go to one lead at the same moment travel as one message. The lead carries them out as
//! it does a pipeline, with one message to each member for all, so that each costs the cluster much less.
//!
//! A convoy leaves when all connections that are ready have had their turn: nobody waits for company. Its commands share their fate, so
//! they are of keys with the same members; and once a forwarded command takes long, as those of an arc do that cannot be computed,
//! each goes alone for a while.
//!
//! Invariant: what this node holds of the keys is read when the convoy leaves. The lead goes by one answer for all commands on a key,
//! which has to be no older than any of them.
//! Invariant: a command of which nothing was done is handed back, and goes its own way.

use std::cell::{Cell, RefCell};
use std::ops::Range;
use std::rc::Rc;
use std::time::Duration;

use smallvec::SmallVec;
use tokio::sync::oneshot;
use tokio::time::Instant;

use crate::coordinator::{Levels, Repeat, Replied};
use crate::replica::Failure;
use crate::server::connection::Reactor;
use crate::server::replicated::forwarded;
use crate::server::work::Elsewhere;
use crate::types::{Args, Database, NodeNumber, Span};
use crate::wire::Protocol;

/// Commands of one convoy, at most.
const RIDERS: usize = 64;
/// A longer command goes alone.
const RIDER_BYTES: usize = 2 << 10;
/// A forwarded command that takes longer may have held others up.
const LONG: Duration = Duration::from_millis(250);
/// For how long each goes alone after that.
const WARY: Duration = Duration::from_secs(10);

/// The convoys of one reactor.
#[derive(Default)]
pub(super) struct Convoys {
    forming: RefCell<Vec<Convoy>>,
    /// When those have left that are under way, the oldest first.
    left: RefCell<Vec<Instant>>,
    wary_until: Cell<Option<Instant>>,
}

/// What the commands of a convoy have in common.
#[derive(PartialEq, Eq)]
struct Way {
    /// The lead, and behind it the others by their numbers.
    members: SmallVec<[NodeNumber; 8]>,
    levels: Levels,
    database: Database,
    protocol: Protocol,
}

struct Convoy {
    way: Way,
    input: Vec<u8>,
    spans: Vec<Span>,
    riders: Vec<Rider>,
}

struct Rider {
    spans: Range<usize>,
    /// Is told nothing if nothing was done.
    reply: oneshot::Sender<Option<Result<Replied, Failure>>>,
}

impl Convoys {
    /// Takes note of a forwarded command that has ended, and had `begun` then.
    pub(super) fn note(&self, begun: Instant) {
        let now = Instant::now();
        if now - begun > LONG {
            self.wary_until.set(Some(now + WARY));
        }
    }

    /// Whether each goes alone.
    fn is_wary(&self, now: Instant) -> bool {
        self.wary_until.get().is_some_and(|until| now < until)
            || self.left.borrow().first().is_some_and(|left| now - *left > LONG)
    }
}

impl Reactor {
    /// The reply to a command that has gone with those of other connections; `None` if nothing was done of it.
    pub(super) async fn ride(
        self: &Rc<Self>,
        (elsewhere, protocol): (&Elsewhere, Protocol),
        args: Args<'_>,
        now: Instant,
    ) -> Option<Result<Replied, Failure>> {
        let Elsewhere { members, levels, repeat, database, .. } = elsewhere;
        if self.convoys.is_wary(now)
            || *repeat != Repeat::IfUnsent
            || args.iter().map(<[u8]>::len).sum::<usize>() > RIDER_BYTES
        {
            return None;
        }
        let mut members = SmallVec::from_slice(members);
        members.get_mut(1..)?.sort_unstable();
        let (reply, replied) = oneshot::channel();
        self.board(Way { members, levels: *levels, database: *database, protocol }, args, reply);
        let lost = || Some(Err(Failure::TimedOut("this node is stopping; the command may still take effect".into())));
        replied.await.unwrap_or_else(|_| lost())
    }

    fn board(self: &Rc<Self>, way: Way, args: Args<'_>, reply: oneshot::Sender<Option<Result<Replied, Failure>>>) {
        let mut forming = self.convoys.forming.borrow_mut();
        let place = forming.iter().rposition(|convoy| convoy.way == way && convoy.riders.len() < RIDERS);
        let place = place.unwrap_or_else(|| {
            let (input, spans, riders) = (Vec::with_capacity(512), Vec::with_capacity(32), Vec::with_capacity(8));
            forming.push(Convoy { way, input, spans, riders });
            // A task of its own, for a connection may end while others ride with it. It runs behind all that are ready.
            drop(tokio::task::spawn_local(Rc::clone(self).drive()));
            forming.len() - 1
        });
        let Convoy { input, spans, riders, .. } = &mut forming[place];
        let first = spans.len();
        for argument in args.iter() {
            spans.push(Span::new(input.len(), argument.len()));
            input.extend_from_slice(argument);
        }
        riders.push(Rider { spans: first..spans.len(), reply });
    }

    /// Has one of the convoys leave, and hands out its replies.
    async fn drive(self: Rc<Self>) {
        // What has come to the sockets during this turn goes along. Waiting for more costs more than it saves, measured.
        tokio::task::yield_now().await;
        let Some(Convoy { way, input, spans, riders }) = self.convoys.forming.borrow_mut().pop() else { return };
        if self.pulse.is_wary(self.clock.monotonic()) {
            // The process has stood still, perhaps since they boarded: each has to look whether its client is still there.
            return riders.into_iter().for_each(|rider| drop(rider.reply.send(None)));
        }
        let Way { members, levels, database, protocol } = way;
        let arguments: Vec<Args<'_>> =
            riders.iter().map(|rider| Args::new(&input, &spans[rider.spans.clone()])).collect();
        let (enclosed, read_level, write_level) =
            (self.enclose(database, &arguments), levels.read.text(), levels.write.text());
        let commands = forwarded((database, protocol, [&*read_level, &*write_level]), (&arguments, &enclosed), None);
        let left = Instant::now();
        self.convoys.left.borrow_mut().push(left);
        let mut replies = self.services.coordinator.forward_once(members[0], &commands).await.into_iter();
        let mut under_way = self.convoys.left.borrow_mut();
        under_way.iter().position(|other| *other == left).map(|place| under_way.remove(place));
        riders.into_iter().for_each(|rider| drop(rider.reply.send(replies.next())));
    }
}
