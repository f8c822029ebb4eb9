//! A batch in a cluster: the operations of all its commands are carried out in the same rounds of messages; commands that
//! another member has to coordinate go to it, neighbours in one message.
//!
//! Invariant: commands of a connection take effect in their order, but for those that `neighbours` has carried out together: what comes
//! before a forwarded command is through before that is sent, and what comes after it begins when its reply is here.

use std::borrow::Cow;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use smallvec::SmallVec;
use tokio::time::{Instant, sleep};

use crate::causality::Ballot;
use crate::command::{Command, CommandError, Flags, Resolved, resolve};
use crate::coordinator::{Receipt, Repeat, Replied, Replies, Whom};
use crate::membership::Format;
use crate::replica::{Failure, Fingerprint, LOOK_AHEAD};
use crate::resp::Protocol;
use crate::server::connection::{Connection, Ended, Reactor};
use crate::server::forwarded::ForwardedService;
use crate::server::neighbours::Together;
use crate::server::receipts::{last_on_keys, pass};
use crate::server::run::{Part, protocol_of};
use crate::server::work::{Elsewhere, Entry, EntryStep, Work};
use crate::session::Session;
use crate::types::{Args, Database};
use crate::wire::{self, Enclosed, Forwarded, Seen};

/// Pause before a command is sent again whose key is between two first members.
const AGAIN: Duration = Duration::from_millis(2);

/// The ballot that this node has promised for a key, and what it holds of it; nothing without a ballot.
type Enclosure = (Option<Ballot>, Vec<u8>);

/// Room for the digest of most records.
const DIGEST_BYTES: usize = 128;

impl Connection {
    /// Whether the command that was just planned, with operations from `first` on, is this node's to carry out. If not, what
    /// was planned is forgotten.
    pub(super) fn route(&self, work: &mut Work, first: usize, resolved: Resolved) -> EntryStep {
        let coordinator = &self.reactor.services.coordinator;
        let Command { keys, counter, group, .. } = resolved.command;
        let is_alone = resolved.command.flags.has(Flags::ALONE);
        if coordinator.is_alone() || keys.last != keys.first || *counter > 0 || is_alone {
            return EntryStep::Finish(resolved);
        }
        let as_of = coordinator.epoch();
        match coordinator.route(&work.batch, &work.input, first..work.batch.len()) {
            Some(members) => {
                // Where it goes to it may be unknown.
                if group.has_kinds()
                    && let Err(error) = self.reactor.services.check_kinds()
                {
                    work.batch.forget(first);
                    return EntryStep::Refuse(error, Some(resolved));
                }
                let (levels, database) = (work.batch.levels(first), self.session.database);
                let repeat =
                    if resolved.command.flags.has(Flags::READONLY) { Repeat::IfSlow } else { Repeat::IfUnsent };
                work.batch.forget(first);
                EntryStep::Forward(resolved, Elsewhere { members, as_of, levels, repeat, database })
            }
            None => EntryStep::Finish(resolved),
        }
    }

    /// Carries out a batch of a node that is one of several.
    pub(super) async fn run_replicated(&mut self, work: &mut Work) -> Result<(), Ended> {
        let mut index = 0;
        work.batch.compute_as_first();
        let mut reach = usize::MAX;
        while index < work.entries.len() {
            let now = self.reactor.clock.monotonic();
            if index > 0 && self.reactor.pulse.is_wary(now) && self.is_closed(work).await {
                return Err(Ended);
            }
            if let Some(together) = Together::of(work, index) {
                index = together.commands.end;
                Box::pin(self.run_together(work, together)).await?;
                continue;
            }
            index += self.run_next(work, index..work.entries.len(), &mut reach).await?;
        }
        Ok(())
    }

    /// Carries out the first of some commands, as many as go the same way; how many were. `reach` is how many are forwarded together, if the
    /// replies of the last ones left no room for more.
    pub(super) async fn run_next(
        &mut self,
        work: &mut Work,
        commands: Range<usize>,
        reach: &mut usize,
    ) -> Result<usize, Ended> {
        let first = commands.start;
        let members = forwarded_to(work, first);
        let same = commands.take_while(|next| forwarded_to(work, *next) == members).count();
        let Some(elsewhere) = members.cloned() else {
            self.run_here(work, first..first + same).await?;
            return Ok(same);
        };
        let sent = same.min(*reach);
        let replied = self.run_forwarded(work, first..first + sent, &elsewhere).await?;
        *reach = if replied < sent { 2 * replied } else { reach.saturating_mul(2) };
        Ok(replied)
    }

    async fn run_here(&mut self, work: &mut Work, run: Range<usize>) -> Result<(), Ended> {
        let (until, planned) = (work.entries[run.end - 1].operations.end, work.batch.arena_bytes());
        for index in run {
            // What follows goes with it, as far as there is room for what it reads.
            while work.batch.done() < work.entries[index].operations.end {
                self.reactor.services.coordinator.carry_some(&mut work.batch, &work.input, until).await;
            }
            match self.overtaken(work, index) {
                Some(elsewhere) => drop(self.run_forwarded(work, index..index + 1, &elsewhere).await?),
                None => self.run_entry(work, index).await?,
            }
            if work.output.len() > self.output_limit() {
                self.deliver(work).await?;
            }
            // Unless the outcomes of commands behind it are there too.
            if work.batch.done() == work.entries[index].operations.end {
                work.batch.truncate_arena(planned);
            }
        }
        Ok(())
    }

    /// Where the command at `index` has to go if nothing was done here, because another member has become the one to do it.
    fn overtaken(&self, work: &Work, index: usize) -> Option<Elsewhere> {
        let entry = work.entries.get(index)?;
        match work.batch.failure(entry.operations.start, entry.operations.end) {
            Some(Failure::NotFirst) => self.elsewhere(work, index),
            _ => None,
        }
    }

    /// Whom the command at `index`, which computes from the old value of its key, goes to now.
    fn elsewhere(&self, work: &Work, index: usize) -> Option<Elsewhere> {
        let entry = work.entries.get(index)?;
        let Entry { spans, operations, step } = entry;
        let args = Args::new(&work.input, &work.spans[spans.clone()]);
        let coordinator = &self.reactor.services.coordinator;
        let database = work.database_of(entry)?;
        let (as_of, members) = (coordinator.epoch(), coordinator.changers((database, first_key(args)?)));
        let levels = match step {
            EntryStep::Forward(_, elsewhere) => elsewhere.levels,
            _ => work.batch.levels(operations.start),
        };
        Some(Elsewhere { members, as_of, levels, repeat: Repeat::IfUnsent, database })
    }

    /// Has commands carried out elsewhere, in their order; how many were.
    async fn run_forwarded(
        &mut self,
        work: &mut Work,
        run: Range<usize>,
        elsewhere: &Elsewhere,
    ) -> Result<usize, Ended> {
        let (receipt, begun) = (work.batch.receipt().cloned(), Instant::now());
        if run.len() == 1 && receipt.is_none() {
            let args = Args::new(&work.input, &work.spans[work.entries[run.start].spans.clone()]);
            if let Some(reply) = self.reactor.ride((elsewhere, wire_protocol(&self.session)), args, begun).await {
                self.reactor.convoys.note(begun);
                return self.take_reply(work, run.start, reply).await.map(|()| 1);
            }
            if self.reactor.pulse.is_wary(self.reactor.clock.monotonic()) && self.is_closed(work).await {
                return Err(Ended);
            }
        }
        let told = receipt.as_ref().and_then(|_| last_on_keys(work)).filter(|index| run.contains(index));
        if let Some((receipt, index)) = receipt.as_ref().zip(told) {
            let Entry { spans, step, .. } = &work.entries[index];
            let args = Args::new(&work.input, &work.spans[spans.clone()]);
            step.command().into_iter().for_each(|resolved| pass(receipt, &Part { resolved, args }, elsewhere));
        }
        let arguments = |index: usize| Args::new(&work.input, &work.spans[work.entries[index].spans.clone()]);
        let arguments: Vec<Args<'_>> = run.clone().map(arguments).collect();
        let told = told.map(|index| index - run.start);
        let receipt = receipt.as_deref().zip(told);
        let replies = self.reactor.carry_out_some(elsewhere, &self.session, (&arguments, receipt)).await;
        let replied = replies.len();
        if run.len() == 1 {
            self.reactor.convoys.note(begun);
        }
        for (index, reply) in run.zip(replies) {
            self.take_reply(work, index, reply).await?;
        }
        Ok(replied)
    }

    /// Replies to a forwarded command what came of it.
    pub(super) async fn take_reply(
        &mut self,
        work: &mut Work,
        index: usize,
        mut reply: Result<Replied, Failure>,
    ) -> Result<(), Ended> {
        if matches!(reply, Err(Failure::NotFirst)) {
            reply = Box::pin(self.try_again(work, index)).await;
        }
        let before = work.output.len();
        match reply {
            Ok(reply) => work.output.extend_from_slice(&reply.bytes),
            Err(failure) => self.stage(work).0.reply().error(&*CommandError::from(&failure).0),
        }
        self.end_entry(work, index, before);
        if work.output.len() > self.output_limit() {
            self.deliver(work).await?;
        }
        Ok(())
    }

    /// Has one command carried out by whoever has to now: the order of its key's members changed while it was on its way.
    async fn try_again(&self, work: &Work, index: usize) -> Result<Replied, Failure> {
        let Some(elsewhere) = self.elsewhere(work, index) else { return Err(Failure::NotFirst) };
        let spans = &work.spans[work.entries[index].spans.clone()];
        let receipt = work.batch.receipt().cloned();
        let args = Args::new(&work.input, spans);
        self.reactor.carry_out_one(&elsewhere, &self.session, (args, None), receipt.as_deref()).await
    }
}

impl Reactor {
    /// The replies to the first of some commands, from the member of `elsewhere` that has to carry them out: as many as have room. With
    /// a receipt stands which of them tells what was done.
    pub(super) async fn carry_out_some(
        &self,
        elsewhere: &Elsewhere,
        session: &Session,
        (arguments, receipt): (&[Args<'_>], Option<(&Receipt, usize)>),
    ) -> Replies {
        let Elsewhere { members, as_of, levels, repeat, database } = elsewhere;
        let coordinator = &self.services.coordinator;
        if members.is_empty() {
            let nobody = coordinator.cluster().map_or(Failure::Stopping, |cluster| cluster.nobody());
            return vec![Err(nobody); arguments.len()];
        }
        let (read_level, write_level) = (levels.read.text(), levels.write.text());
        // A receipt tells of all who were asked.
        let can_enclose = *repeat == Repeat::IfUnsent && receipt.is_none();
        let enclosed = if can_enclose { self.enclose(*database, arguments) } else { Vec::new() };
        let told = receipt.filter(|_| self.can_send(Format::RECEIPTS)).map(|(_, told)| told);
        let choices = (*database, wire_protocol(session), [&*read_level, &*write_level]);
        let commands = forwarded(choices, (arguments, &enclosed), told);
        let receipt = receipt.map(|(receipt, _)| receipt);
        let whom = Whom { members, repeat: *repeat, receipt, as_of: Some(*as_of) };
        match coordinator.forward(whom, &commands).await {
            Some(replies) => replies,
            None => Box::pin(self.take_over(&commands, receipt)).await,
        }
    }

    /// The reply to one command on one key, from the member of `elsewhere` that has to carry it out, be it this node. Should another
    /// one have become the one to do it meanwhile, from that.
    pub(super) async fn carry_out_one(
        &self,
        elsewhere: &Elsewhere,
        session: &Session,
        (arguments, seen): (Args<'_>, Option<Fingerprint>),
        receipt: Option<&Receipt>,
    ) -> Result<Replied, Failure> {
        let Elsewhere { members, as_of, levels, repeat, database } = elsewhere;
        let command = Forwarded {
            database: *database,
            protocol: wire_protocol(session),
            read_level: &levels.read.text(),
            write_level: &levels.write.text(),
            seen: seen.map(|Fingerprint { hash, newest }| Seen { hash, newest }),
            wants_receipt: receipt.is_some() && self.can_send(Format::RECEIPTS),
            wants_verdict: self.can_send(Format::VERDICTS),
            enclosed: None,
            arguments,
        };
        let coordinator = &self.services.coordinator;
        let timeout = coordinator.cluster().map_or(Duration::ZERO, |cluster| cluster.options().timeout);
        let (until, mut members, mut as_of) = (Instant::now() + timeout, Cow::Borrowed(members), *as_of);
        loop {
            let whom = Whom { members: &members, repeat: *repeat, receipt, as_of: Some(as_of) };
            let replies = match coordinator.forward(whom, &[command]).await {
                Some(replies) => replies,
                None => Box::pin(self.take_over(&[command], receipt)).await,
            };
            let reply = replies.into_iter().next().unwrap_or(Err(Failure::Stopping));
            let is_over = !matches!(reply, Err(Failure::NotFirst)) || Instant::now() >= until;
            let Some(key) = Some(arguments).filter(|_| !is_over).and_then(first_key) else { return reply };
            sleep(AGAIN).await;
            (as_of, members) = (coordinator.epoch(), Cow::Owned(coordinator.changers((command.database, key))));
        }
    }

    /// What this node holds of the keys of commands, each with the ballot that it has promised.
    pub(super) fn enclose(&self, database: Database, commands: &[Args<'_>]) -> Vec<Enclosure> {
        let coordinator = &self.services.coordinator;
        if !coordinator.encloses() {
            return Vec::new();
        }
        let keys: SmallVec<[_; 8]> = commands.iter().map(|command| first_key(*command)).collect();
        if keys.len() > 1 {
            let first = keys.iter().flatten().take(LOOK_AHEAD).map(|key| (database, *key));
            coordinator.replica().look_ahead_at(&first.collect::<SmallVec<[_; LOOK_AHEAD]>>());
        }
        let enclose = |key: Option<&[u8]>| {
            let mut answer = Vec::with_capacity(DIGEST_BYTES);
            (key.and_then(|key| coordinator.enclose((database, key), &self.commit, &mut answer)), answer)
        };
        keys.into_iter().map(enclose).collect()
    }

    /// Carries out commands that were to be forwarded, because whoever comes before this node hangs: as many of them as have
    /// room for their replies.
    async fn take_over(&self, commands: &[Forwarded<'_>], receipt: Option<&Receipt>) -> Replies {
        let Reactor { services, clock, commit, .. } = self;
        let service = ForwardedService::new(Arc::clone(services), Arc::clone(clock), Arc::clone(commit));
        let timeout = services.coordinator.cluster().map_or(Duration::ZERO, |cluster| cluster.options().timeout);
        let answer = service.answer(commands, (Instant::now() + timeout, None)).await;
        services.coordinator.own_replies(&answer, commands.len(), receipt)
    }

    /// Whether all members read `format`.
    fn can_send(&self, format: Format) -> bool {
        self.services.coordinator.cluster().is_some_and(|cluster| cluster.members().read(format))
    }
}

/// Commands as they are sent with the choices of their connections, and with what was enclosed for each. The one at `told` wants a receipt.
pub(super) fn forwarded<'a>(
    (database, protocol, [read_level, write_level]): (Database, wire::Protocol, [&'a str; 2]),
    (arguments, enclosed): (&[Args<'a>], &'a [Enclosure]),
    told: Option<usize>,
) -> Vec<Forwarded<'a>> {
    let command = |(index, arguments): (usize, _)| Forwarded {
        database,
        protocol,
        read_level,
        write_level,
        seen: None,
        wants_receipt: told == Some(index),
        wants_verdict: false,
        enclosed: enclosed.get(index).and_then(|(ballot, answer)| Some(Enclosed { ballot: (*ballot)?, answer })),
        arguments,
    };
    arguments.iter().copied().enumerate().map(command).collect()
}

fn wire_protocol(session: &Session) -> wire::Protocol {
    match protocol_of(session) {
        Protocol::Resp2 => wire::Protocol::Resp2,
        Protocol::Resp3 => wire::Protocol::Resp3,
    }
}

/// The first key that a command names.
fn first_key(args: Args<'_>) -> Option<&[u8]> {
    let key = resolve(args).ok()?.command.keys_among(args).next()?;
    Some(args.get(key))
}

/// Where the command at `index` has to go, if this node may not carry it out.
fn forwarded_to(work: &Work, index: usize) -> Option<&Elsewhere> {
    match &work.entries.get(index)?.step {
        EntryStep::Forward(_, elsewhere) => Some(elsewhere),
        _ => None,
    }
}
