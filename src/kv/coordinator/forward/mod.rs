//! Forwarding of commands that another member has to coordinate: choosing the member, retrying, and parsing its
//! replies.
//!
//! Unless it is a GET that this node can coordinate from outside,
//! a single-key command goes to a member of the key's preference list. An update (read-modify-write) goes to the first
//! live member, so that one lock serialises the updates from all nodes. A forwarded command is never forwarded again. A
//! write is retried elsewhere only if none of its bytes were sent, because a member that hangs may execute it when it
//! wakes up, after later writes. A read is retried as soon as the member hangs.

mod piggyback;

use std::borrow::Cow;
use std::ops::Range;
use std::time::Duration;

use annulus_base::types::{Args, Database, Epoch, NodeNumber, slot_of};
use annulus_model::causality::{Ballot, Time};
use annulus_model::quorum::ConsistencyLevel;
use annulus_model::ring::PartitionPlacement;
use futures_util::stream::{FuturesUnordered, StreamExt as _};
use tokio::time::{Instant, timeout, timeout_at};

use crate::coordinator::cluster::{Cluster, ClusterStats};
use crate::coordinator::progress::TIMEOUT_MARGIN;
use crate::coordinator::request::cell_operations;
use crate::coordinator::{Batch, ConsistencyLevels, Coordinator, PendingResponse, Receipt};
use crate::peer::{CallContext, CallError};
use crate::replica::{Action, Failure, Fingerprint, Operation};
use crate::thresholds::Threshold;
use crate::wire::{
    CommandVerdict, ErrorClass, Frame, FrameHeader, ITEMS_LIMIT, MessageBuilder as Items, MessageKind, OutgoingCommand,
    PeerMessage, PeerResponse, Piggyback, RefusalReason, Reply, RespVersion, WatchedFingerprint,
};

/// The longest that the reply of a member with signs of life is awaited.
pub(super) const LONGEST_WAIT: Duration = Duration::from_secs(24 * 3600);

/// The least and the most time between two checks of a member whose reply takes long.
const MIN_LIVENESS_POLL: Duration = Duration::from_millis(20);
const MAX_LIVENESS_POLL: Duration = Duration::from_millis(500);

/// Pause before retrying members that did not execute the command.
const RETRY_PAUSE: Duration = Duration::from_millis(5);

/// When a forwarded command may be retried on another member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ForwardRetry {
    /// Only if none of its bytes were sent. Used for writes.
    IfUnsent,
    /// Like `IfUnsent`, for transactions, whose scripts may run for any time.
    IfUnsentWhileAlive {
        /// The wait ends once the member or its disk has hung for this long. The sender then finds out what has happened.
        hang_timeout: Duration,
    },
    /// Also if the member hangs. Used for reads.
    IfSlow,
    /// Never: a forward batch, which has commands of several connections. Commands that did not run get no reply, and each
    /// connection retries its own.
    Never,
}

/// A command to forward, with the session settings that it runs under.
pub struct OutboundCommand<'a> {
    /// The arguments, starting with the command's name.
    pub args: Args<'a>,
    /// The database of its keys.
    pub database: Database,
    /// The protocol in which the reply is encoded.
    pub protocol: RespVersion,
    /// The read consistency level, as a client writes it.
    pub read_level: Cow<'static, str>,
    /// The write consistency level, as a client writes it.
    pub write_level: Cow<'static, str>,
    /// If set, the command runs only if its key still has this fingerprint.
    pub expected: Option<Fingerprint>,
    /// Whether to request a receipt.
    pub wants_receipt: bool,
    /// Whether to request a verdict.
    pub wants_verdict: bool,
    /// The ballot that this node has promised for the key, and its digest of the key's record.
    pub piggyback: Option<(Ballot, Vec<u8>)>,
    /// Its key, which is not sent separately. If set, [`Failure::NotFirst`] reports a leader that is not among the members.
    pub key: Option<&'a [u8]>,
}

impl<'a> OutboundCommand<'a> {
    /// An unconditional command that requests only its reply.
    #[must_use]
    pub fn new(args: Args<'a>, database: Database, levels: ConsistencyLevels, protocol: RespVersion) -> Self {
        OutboundCommand {
            args,
            database,
            protocol,
            read_level: levels.read.text(),
            write_level: levels.write.text(),
            expected: None,
            wants_receipt: false,
            wants_verdict: false,
            piggyback: None,
            key: None,
        }
    }

    /// Returns the command in its wire form.
    #[must_use]
    pub fn to_wire(&self) -> OutgoingCommand<'_> {
        OutgoingCommand {
            database: self.database,
            protocol: self.protocol,
            read_level: &self.read_level,
            write_level: &self.write_level,
            watched: self.expected.map(|Fingerprint { hash, newest }| WatchedFingerprint { hash, newest }),
            wants_receipt: self.wants_receipt,
            wants_verdict: self.wants_verdict,
            piggyback: self.piggyback.as_ref().map(|(ballot, digest)| Piggyback { ballot: *ballot, answer: digest }),
            arguments: self.args,
        }
    }
}

/// Where and how to forward commands.
#[derive(Clone, Copy)]
pub struct ForwardTarget<'a> {
    /// The eligible members, in order of preference.
    pub members: &'a [NodeNumber],
    /// When another member may be tried.
    pub retry: ForwardRetry,
    /// Collects the receipts that some of the commands request.
    pub receipt: Option<&'a Receipt>,
    /// The epoch in which the members were chosen, if the caller can choose again. Once the epoch changes,
    /// [`Failure::NotFirst`] asks it to.
    pub as_of: Option<Epoch>,
}

/// The reply to a forwarded command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ForwardedReply {
    /// The machine-readable result.
    pub verdict: CommandVerdict,
    /// The bytes for the client.
    pub bytes: Vec<u8>,
    /// The node that ran the command.
    pub node: NodeNumber,
    /// The class of its last error, if the node has sent one.
    pub error: Option<ErrorClass>,
}

impl ForwardedReply {
    /// The class of `reply`, one of the replies in [`ForwardedReply::bytes`], if it is an error.
    #[inline]
    #[must_use]
    pub fn class_of(&self, reply: &[u8]) -> Option<ErrorClass> {
        if reply.first() == Some(&b'-') { self.error.or_else(|| ErrorClass::parse(reply)) } else { None }
    }
}

/// The reply or failure of each forwarded command.
pub type ForwardReplies = Vec<Result<ForwardedReply, Failure>>;

/// A message of forwarded commands, with the terms for sending it.
#[derive(Clone, Copy)]
struct ForwardCall<'a> {
    message: &'a PeerMessage,
    terms: &'a CallContext,
    expected: ExpectedReplies<'a>,
    /// Whether members may still use an older topology and none has refused the request yet.
    has_recent_topology: bool,
    retry: ForwardRetry,
}

impl ForwardCall<'_> {
    fn terms_to_send(&self, cluster: &Cluster) -> CallContext {
        let epoch = if self.has_recent_topology {
            cluster.epoch_to_send(self.message, self.terms.epoch)
        } else {
            self.terms.epoch
        };
        CallContext { epoch, ..*self.terms }
    }

    fn is_for_txn(&self) -> bool {
        matches!(self.retry, ForwardRetry::IfUnsentWhileAlive { .. })
    }

    /// Sends the message to `node`, and returns a future for the answer.
    fn send<'c>(
        &self,
        cluster: &'c Cluster,
        node: NodeNumber,
        terms: CallContext,
    ) -> Result<impl Future<Output = Result<Frame, CallError>> + use<'c>, CallError> {
        let deadline = terms.now + LONGEST_WAIT;
        let answering = cluster.members().request(node, self.message, &CallContext { deadline, ..terms })?;
        let hang_timeout = match self.retry {
            ForwardRetry::IfUnsentWhileAlive { hang_timeout } => Some(hang_timeout),
            ForwardRetry::IfUnsent | ForwardRetry::IfSlow | ForwardRetry::Never => None,
        };
        Ok(async move { await_while_alive(cluster, node, &terms, hang_timeout, answering).await })
    }
}

/// The number of replies to expect, and the receipt to fill in, if any.
#[derive(Clone, Copy)]
struct ExpectedReplies<'a> {
    count: usize,
    receipt: Option<&'a Receipt>,
}

/// The result of one attempt to forward commands.
enum ForwardAttempt {
    Done(ForwardReplies),
    RunLocally,
    /// The reachable members executed nothing, but may accept the commands shortly.
    RetryLater,
    /// No member is reachable.
    Unreachable,
}

impl Coordinator {
    /// Whether this node is standalone. This never changes after the start.
    #[inline]
    #[must_use]
    pub fn is_standalone(&self) -> bool {
        self.cluster().is_none()
    }

    /// Returns the members that may execute the command whose operations are `range`, in order of preference, or `None`
    /// if this node may. All of the operations are on one key.
    #[must_use]
    pub fn route(&self, batch: &Batch, input: &[u8], range: Range<usize>) -> Option<Vec<NodeNumber>> {
        let cluster = self.cluster()?;
        let mut operations = cell_operations(batch.requests.get(range.clone())?);
        let first = operations.next()?;
        let view = cluster.borrow_view();
        let is_update = |operation: &Operation| matches!(operation.action, Action::Change(..));
        let updates = is_update(first) || operations.any(is_update);
        if cluster.coordinates_all(&view) && !updates {
            return None;
        }
        let placement = view.topology.placement_at(slot_of(first.database, batch.operand(first.key, input)));
        if updates {
            if cluster.is_preferred_leader(placement) {
                return None;
            }
            let order = cluster.leader_candidates(placement);
            return (order.first() != Some(&cluster.me())).then(|| order.into_vec());
        }
        let is_get = range.len() == 1 && matches!(first.action, Action::Read);
        let is_local =
            cluster.coordinates(placement) || is_get && reads_directly(cluster, placement, batch.levels(range.start));
        (!is_local).then(|| match first.action.is_write() {
            true => cluster.write_coordinators(placement).into_vec(),
            false => cluster.coordinators(placement).into_vec(),
        })
    }

    /// The members that may lead the partition of `key`, in order of preference and possibly including this node. Empty
    /// on a standalone node.
    #[must_use]
    pub fn leader_candidates(&self, database: Database, key: &[u8]) -> Vec<NodeNumber> {
        self.cluster().map_or_else(Vec::new, |cluster| {
            let view = cluster.view();
            cluster.leader_candidates(view.topology.placement_at(slot_of(database, key))).into_vec()
        })
    }

    /// The epoch of the current topology.
    #[must_use]
    pub fn epoch(&self) -> Epoch {
        self.cluster().map_or(Epoch(0), |cluster| cluster.epoch())
    }

    /// Whether this node is a replica of, and may coordinate for, the key of the operations from `first` on.
    #[must_use]
    pub fn coordinates_operation(&self, batch: &Batch, input: &[u8], first: usize) -> bool {
        let first = cell_operations(batch.requests.get(first..).unwrap_or(&[])).next();
        first.is_none_or(|first| self.coordinates_key(first.database, batch.operand(first.key, input)))
    }

    /// Whether this node is a replica of `key` and may coordinate for it.
    #[must_use]
    pub fn coordinates_key(&self, database: Database, key: &[u8]) -> bool {
        self.cluster()
            .is_none_or(|cluster| cluster.coordinates(cluster.view().topology.placement_at(slot_of(database, key))))
    }

    /// Sends `commands` to the first reachable one of `whom.members`, which runs them in order. Returns the replies to a prefix: as
    /// many commands as fit into one message and whose replies fit into one response. The others did not run. The prefix can be empty
    /// only with [`ForwardRetry::Never`].
    ///
    /// Returns `None` if this node is the first reachable member. Nothing ran then, and the caller must run the commands.
    pub async fn forward(&self, target: ForwardTarget<'_>, commands: &[OutboundCommand<'_>]) -> Option<ForwardReplies> {
        let ForwardTarget { members, retry: repeat, receipt, as_of } = target;
        let Some(cluster) = self.cluster() else { return Some(fail_all(commands.len(), &no_member_error())) };
        let is_batch = repeat == ForwardRetry::Never;
        let (message, count) = encode_commands(commands.iter().map(OutboundCommand::to_wire), is_batch);
        if !is_batch {
            ClusterStats::add(&cluster.stats().forwarded, count as u64);
        }
        let begun = Instant::now();
        let deadline = begun + cluster.options().timeout + TIMEOUT_MARGIN;
        let mut has_recent_topology = cluster.topology_is_recent(begun);
        loop {
            let terms = self.forward_terms(cluster, Instant::now(), deadline);
            let call = ForwardCall {
                message: &message,
                terms: &terms,
                expected: ExpectedReplies { count, receipt },
                has_recent_topology,
                retry: repeat,
            };
            let reported = match repeat {
                ForwardRetry::IfSlow => self.send_hedged(cluster, members, call).await,
                _ => self.send_at_most_once(cluster, members, call).await,
            };
            if is_batch {
                // A command that did not run is counted when its connection forwards it again.
                let replies = if let ForwardAttempt::Done(replies) = reported { replies } else { Vec::new() };
                let answered = replies.iter().filter(|reply| !matches!(reply, Err(Failure::NotFirst))).count() as u64;
                ClusterStats::add(&cluster.stats().forwarded, answered);
                ClusterStats::add(&cluster.stats().batch_forwarded, if count > 1 { answered } else { 0 });
                return Some(replies);
            }
            // Nothing was executed. Reachable members may briefly be on another topology; if none is reachable, waiting
            // does not help.
            let is_outdated = |as_of: Epoch| as_of != self.epoch() || self.has_leader_outside(members, commands);
            match reported {
                ForwardAttempt::Done(replies) => return Some(replies),
                ForwardAttempt::RunLocally => return None,
                // The members may have lost the key for good.
                ForwardAttempt::RetryLater | ForwardAttempt::Unreachable if as_of.is_some_and(is_outdated) => {
                    return Some(fail_all(count, &Failure::NotFirst));
                }
                ForwardAttempt::RetryLater if Instant::now() + RETRY_PAUSE < begun + cluster.options().timeout => {}
                ForwardAttempt::RetryLater if repeat == ForwardRetry::IfSlow => {
                    let late = Failure::TimedOut("no replica of the key answered in time".into());
                    return Some(fail_all(count, &late));
                }
                ForwardAttempt::RetryLater | ForwardAttempt::Unreachable => {
                    return Some(fail_all(count, &cluster.no_coordinator_error()));
                }
            }
            has_recent_topology = false;
            tokio::time::sleep(RETRY_PAUSE).await;
        }
    }

    /// Whether the first command's leader has come up since `members` were chosen. They may then keep refusing it.
    fn has_leader_outside(&self, members: &[NodeNumber], commands: &[OutboundCommand<'_>]) -> bool {
        let Some(&OutboundCommand { database, key: Some(key), .. }) = commands.first() else { return false };
        self.leader_candidates(database, key).first().is_some_and(|leader| !members.contains(leader))
    }

    fn forward_terms(&self, cluster: &Cluster, now: Instant, deadline: Instant) -> CallContext {
        // The receiver uses the timestamp to measure the transit time, so an unreliable clock sends none.
        let time = if cluster.trusts_clock() { self.replica.clock().hlc_now() } else { Time::ZERO };
        CallContext { epoch: cluster.view().topology.epoch(), time, now, deadline }
    }

    /// Sends the commands to one of `members`, and tries the next only if that one executed nothing.
    async fn send_at_most_once(
        &self,
        cluster: &Cluster,
        members: &[NodeNumber],
        call: ForwardCall<'_>,
    ) -> ForwardAttempt {
        let mut reported = ForwardAttempt::Unreachable;
        let mut epoch_mismatch = false;
        for node in members {
            if *node == cluster.me() {
                return ForwardAttempt::RunLocally;
            }
            if epoch_mismatch && !cluster.members().pace(*node).is_active() {
                // The topologies will converge sooner than this member answers.
                continue;
            }
            if !probe_liveness(cluster, *node, call.terms).await {
                reported = ForwardAttempt::RetryLater;
                continue;
            }
            let terms = call.terms_to_send(cluster);
            let answer = match call.send(cluster, *node, terms) {
                Ok(answering) => answering.await,
                Err(error) => Err(error),
            };
            match answer {
                Ok(frame) => match self.parse_replies(cluster, *node, &frame, call.expected) {
                    Some(replies) => return ForwardAttempt::Done(replies),
                    // They have waited there for so long that the members have to be chosen again.
                    None if !call.is_for_txn() && Instant::now() >= terms.deadline => {
                        return ForwardAttempt::Done(fail_all(call.expected.count, &Failure::NotFirst));
                    }
                    // The member uses the same topology but cannot validate the older epoch. That is no reason to fail
                    // over.
                    None if terms.epoch < frame.header.epoch && frame.header.epoch == call.terms.epoch => {
                        return ForwardAttempt::RetryLater;
                    }
                    None => {
                        (reported, epoch_mismatch) =
                            (ForwardAttempt::RetryLater, epoch_mismatch || frame.header.epoch != terms.epoch)
                    }
                },
                Err(error) if error.maybe_sent() => {
                    let text = format!("{} {error}; the command may still take effect", cluster.node_name(*node));
                    return ForwardAttempt::Done(fail_all(call.expected.count, &Failure::TimedOut(text.into())));
                }
                // Its send queue is full, perhaps only briefly. The next member would refuse an update while this one leads.
                Err(CallError::Overloaded) if cluster.is_responsive(*node) => return ForwardAttempt::RetryLater,
                Err(CallError::Overloaded) => reported = ForwardAttempt::RetryLater,
                Err(_) => {}
            }
        }
        reported
    }

    /// Sends the commands to one of `members`, and also to the next as soon as that one hangs or fails. The first
    /// answer is used.
    async fn send_hedged(&self, cluster: &Cluster, members: &[NodeNumber], call: ForwardCall<'_>) -> ForwardAttempt {
        let mut asked = FuturesUnordered::new();
        let mut reported = ForwardAttempt::Unreachable;
        let mut epoch_mismatch = false;
        for (index, node) in members.iter().enumerate() {
            let terms = call.terms_to_send(cluster);
            let is_last = index + 1 == members.len();
            match call.send(cluster, *node, terms) {
                Ok(answering) => asked.push(async move { (*node, terms.epoch, answering.await) }),
                Err(error) => {
                    if matches!(error, CallError::Overloaded) {
                        reported = ForwardAttempt::RetryLater;
                    }
                    // The earlier members may only be slow.
                    if !is_last {
                        continue;
                    }
                }
            }
            loop {
                let pace = cluster.members().pace(*node);
                // A member that is briefly on another topology can be retried soon.
                let limit = if is_last && !epoch_mismatch { LONGEST_WAIT } else { pace.stall_timeout() };
                match timeout(limit, asked.next()).await {
                    Ok(Some((from, sent_epoch, Ok(frame)))) => {
                        match self.parse_replies(cluster, from, &frame, call.expected) {
                            Some(replies) if matches!(replies.first(), Some(Err(Failure::TimedOut(_)))) => {
                                reported = ForwardAttempt::Done(replies);
                            }
                            Some(replies) => return ForwardAttempt::Done(replies),
                            None => {
                                (reported, epoch_mismatch) =
                                    (ForwardAttempt::RetryLater, epoch_mismatch || frame.header.epoch != sent_epoch)
                            }
                        }
                    }
                    Ok(Some((.., Err(_)))) => reported = ForwardAttempt::RetryLater,
                    Ok(None) => break,
                    Err(_) if is_last || cluster.members().pace(*node).is_stalled() => break,
                    Err(_) => {}
                }
            }
        }
        reported
    }

    /// Parses the replies in an answer that this node produced itself, and merges its receipts into `receipt`.
    #[must_use]
    pub fn parse_local_replies(&self, answer: &PeerMessage, count: usize, receipt: Option<&Receipt>) -> ForwardReplies {
        let Some(cluster) = self.cluster() else { return fail_all(count, &no_member_error()) };
        let kind = answer.kind();
        let epoch = cluster.view().topology.epoch();
        let time = self.replica.clock().hlc_now();
        let frame = Frame {
            header: FrameHeader { kind, request: 0, epoch, time, time_left_ms: 0 },
            body: answer.body().to_vec().into(),
        };
        let replies = self.parse_replies(cluster, cluster.me(), &frame, ExpectedReplies { count, receipt });
        replies.unwrap_or_else(|| fail_all(count, &Failure::NotFirst))
    }

    /// Parses the replies in an answer. Returns `None` if nothing was executed and another member may be tried.
    fn parse_replies(
        &self,
        cluster: &Cluster,
        node: NodeNumber,
        frame: &Frame,
        ExpectedReplies { count, receipt }: ExpectedReplies<'_>,
    ) -> Option<ForwardReplies> {
        self.replica.clock().observe(frame.header.time, cluster.options().max_skew);
        match PeerResponse::decode(frame) {
            // The member may not coordinate these commands and has executed none.
            Ok(PeerResponse::Forward(items))
                if items.len() == count && items.clone().all(|item| is_not_member(&item)) =>
            {
                None
            }
            Ok(PeerResponse::Forward(items)) if items.len() == count => {
                let has_room = |reply: &Reply<'_>| !is_refused(reply, RefusalReason::Busy);
                if let Some(receipt) = receipt {
                    items.clone().for_each(|item| merge_receipt(&item, receipt));
                }
                let replies: ForwardReplies =
                    items.take_while(has_room).map(|reply| parse_reply(node, reply)).collect();
                (!replies.is_empty()).then_some(replies)
            }
            Ok(PeerResponse::Refused(refused)) => {
                if refused.refusal.reason == RefusalReason::OtherEpoch {
                    cluster.members().on_topology_mismatch(node, refused.payload);
                }
                None
            }
            _ => {
                let reported = format!("{} sent an invalid response", cluster.node_name(node));
                Some(vec![Err(Failure::TimedOut(reported.into())); count])
            }
        }
    }
}

/// Whether a node that is no replica reads a quorum itself, which saves a round trip. Forwarding needs a link to only one
/// replica, and at weaker levels it reads where the client's writes went.
fn reads_directly(cluster: &Cluster, placement: &PartitionPlacement, levels: ConsistencyLevels) -> bool {
    [levels.read, levels.write] == [ConsistencyLevel::Quorum; 2]
        && cluster.is_ready()
        && !cluster.may_be_quarantined()
        && !placement.is_moving()
        && placement.nodes().all(|node| node != cluster.me() && cluster.is_responsive(node))
}

/// Encodes as many commands as fit into one message, and returns it with their number.
fn encode_commands<'a>(commands: impl Iterator<Item = OutgoingCommand<'a>>, is_batch: bool) -> (PeerMessage, usize) {
    let mut items = Items::new(MessageKind::Forward);
    for command in commands {
        items.push(&command);
        if items.count() >= ITEMS_LIMIT || items.body_bytes() >= Threshold::FrameBytes.get() {
            break;
        }
    }
    let count = items.count();
    items.set_shared(is_batch && count > 1);
    (items.finish(), count)
}

/// Whether a reply says that its sender may not coordinate the command.
fn is_not_member(reply: &Reply<'_>) -> bool {
    is_refused(reply, RefusalReason::NotMember)
}

fn is_refused(reply: &Reply<'_>, reason: RefusalReason) -> bool {
    matches!(reply, Reply::Refused(refusal) if refusal.reason == reason)
}

fn merge_receipt(reply: &Reply<'_>, receipt: &Receipt) {
    if let Reply::WithReceipt { receipt: reported, .. }
    | Reply::WithVerdict { receipt: reported, .. }
    | Reply::WithError { receipt: reported, .. } = reply
        && !reported.is_empty()
    {
        receipt.merge_remote(reported);
    }
}

fn parse_reply(node: NodeNumber, reply: Reply<'_>) -> Result<ForwardedReply, Failure> {
    match reply {
        Reply::Bytes(bytes) | Reply::WithReceipt { reply: bytes, .. } => {
            let error = ErrorClass::parse(bytes);
            Ok(ForwardedReply { verdict: CommandVerdict::of_reply(bytes, error), bytes: bytes.to_vec(), node, error })
        }
        Reply::WithVerdict { verdict, reply, .. } => {
            Ok(ForwardedReply { verdict, bytes: reply.to_vec(), node, error: None })
        }
        Reply::WithError { class, verdict, reply, .. } => {
            Ok(ForwardedReply { verdict, bytes: reply.to_vec(), node, error: Some(class) })
        }
        Reply::Refused(refusal) if refusal.reason == RefusalReason::Late => {
            let reported = "the command reached its coordinator after the deadline, according to the two nodes' \
                            clocks; it was not executed";
            Err(Failure::not_executed(reported))
        }
        Reply::Refused(refusal) if refusal.reason == RefusalReason::NotMember => Err(Failure::NotFirst),
        Reply::Refused(refusal) if refusal.reason == RefusalReason::Failed => {
            Err(Failure::TimedOut(format!("{}; the command may still take effect", refusal.text).into()))
        }
        Reply::Refused(_) => Err(no_member_error()),
    }
}

fn fail_all(count: usize, failure: &Failure) -> ForwardReplies {
    vec![Err(failure.clone()); count]
}

/// Whether `node` is responsive enough to be sent a write, which cannot be recalled. Pings it unless it was heard from
/// very recently.
pub(super) async fn probe_liveness(cluster: &Cluster, node: NodeNumber, terms: &CallContext) -> bool {
    let pace = cluster.members().pace(node);
    if pace.is_active() {
        return true;
    }
    if pace.is_unresponsive() {
        return false;
    }
    let now = Instant::now();
    let terms = CallContext { now, deadline: terms.deadline.min(now + pace.liveness_timeout()), ..*terms };
    match cluster.members().request(node, &PeerMessage::ping(), &terms) {
        Ok(answering) => answering.await.is_ok(),
        // The real request will hit the same error.
        Err(_) => true,
    }
}

/// Awaits the answer of `node` while that node works. Without `hang_timeout`, it waits at least until the deadline.
async fn await_while_alive(
    cluster: &Cluster,
    node: NodeNumber,
    context: &CallContext,
    hang_timeout: Option<Duration>,
    mut answering: PendingResponse,
) -> Result<Frame, CallError> {
    let mut next_check = hang_timeout.map_or(context.deadline, |hang_timeout| context.now + hang_timeout);
    loop {
        if let Ok(answer) = timeout_at(next_check, &mut answering).await {
            return answer;
        }
        let pace = cluster.members().pace(node);
        let limit = match hang_timeout {
            Some(hang_timeout) => hang_timeout.max(pace.liveness_timeout()),
            // A short stall must not end the wait for a command that has already run for long.
            None => cluster.options().timeout / 2,
        };
        if pace.ping_overdue >= limit || hang_timeout.is_some() && cluster.has_hung_disk(node) {
            return Err(CallError::TimedOut);
        }
        // It cannot count as hung any sooner, and under overload thousands of commands wait here.
        next_check =
            Instant::now() + limit.saturating_sub(pace.ping_overdue).clamp(MIN_LIVENESS_POLL, MAX_LIVENESS_POLL);
    }
}

fn no_member_error() -> Failure {
    Failure::Unavailable("no replica of the key is reachable to run the command".into())
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use annulus_base::types::{Args, Database, NodeNumber, Span};
    use tokio::time::Instant;

    use super::parse_reply;
    use crate::coordinator::replicated::tests::TestCluster;
    use crate::coordinator::{ConsistencyLevels, ForwardRetry, ForwardTarget, OutboundCommand};
    use crate::replica::Failure;
    use crate::wire::{CommandVerdict, ErrorClass, ErrorKind, Refusal, RefusalReason, Reply, RespVersion};

    #[test]
    fn possibly_applied_command_is_not_reported_as_refused() {
        let refused = |reason, text| parse_reply(NodeNumber(1), Reply::Refused(Refusal { reason, text }));
        let reported = refused(RefusalReason::Failed, "the log has ended");
        assert!(
            matches!(&reported, Err(Failure::TimedOut(timeout)) if timeout.text.ends_with("may still take effect")),
            "{reported:?}"
        );
        assert!(matches!(refused(RefusalReason::Failed, ""), Err(Failure::TimedOut(_))), "whatever the text says");
        assert!(matches!(refused(RefusalReason::NotMember, ""), Err(Failure::NotFirst)), "nothing was done");
        assert!(
            matches!(refused(RefusalReason::Fenced, "the log has ended"), Err(Failure::Unavailable(_))),
            "nor here"
        );
    }

    #[test]
    fn explicit_verdict_overrides_reply_bytes() {
        let verdict = |reported| parse_reply(NodeNumber(1), reported).expect("a reply").verdict;
        let changed = &b"-CHANGED the key has changed\r\n"[..];
        assert_eq!(verdict(Reply::Bytes(changed)), CommandVerdict::Changed);
        for reported in [CommandVerdict::Done, CommandVerdict::Sequential] {
            assert_eq!(verdict(Reply::WithVerdict { verdict: reported, reply: changed, receipt: b"" }), reported);
        }
    }

    #[test]
    fn explicit_class_overrides_reply_bytes() {
        let reply = &b"-TIMEOUT it was not executed\r\n"[..];
        let class_of = |sent| parse_reply(NodeNumber(1), sent).expect("a reply").class_of(reply);
        let verdict = CommandVerdict::Failed;
        let typed = Reply::WithError { class: ErrorClass::OTHER, verdict, reply, receipt: b"" };
        assert_eq!(class_of(typed), Some(ErrorClass::OTHER));
        for untyped in [Reply::Bytes(reply), Reply::WithVerdict { verdict, reply, receipt: b"" }] {
            assert_eq!(class_of(untyped), Some(ErrorClass::no_effect(ErrorKind::Timeout)));
        }
    }

    #[test]
    fn reports_a_leader_that_was_not_chosen() {
        let trio = TestCluster::with_size(4, 3);
        let coordinator = &trio.members[3].coordinator;
        let spans = [Span { start: 0, len: 4 }, Span { start: 4, len: 1 }];
        let arguments = Args::new(b"INCRk", &spans);
        let mut incr = [OutboundCommand::new(arguments, Database(0), ConsistencyLevels::default(), RespVersion::Resp2)];
        incr[0].key = Some(arguments.get(1));
        let as_of = Some(coordinator.epoch());
        let target = ForwardTarget { members: &[], retry: ForwardRetry::IfUnsent, receipt: None, as_of };
        let replies = trio.run(coordinator.forward(target, &incr));
        assert!(matches!(replies.as_deref(), Some([Err(Failure::NotFirst)])), "{replies:?}");
    }

    /// Forwards a read from member 3 to members 1 and 2, and returns the one that has answered it.
    fn forward_read(trio: &TestCluster) -> Result<NodeNumber, Failure> {
        let spans = [Span { start: 0, len: 3 }, Span { start: 3, len: 1 }];
        let arguments = Args::new(b"GETk", &spans);
        let get = [OutboundCommand::new(arguments, Database(0), ConsistencyLevels::default(), RespVersion::Resp2)];
        let members = &[NodeNumber(1), NodeNumber(2)];
        let target = ForwardTarget { members, retry: ForwardRetry::IfSlow, receipt: None, as_of: None };
        let mut replies = trio.run(trio.members[2].coordinator.forward(target, &get)).expect("it is forwarded");
        replies.remove(0).map(|reply| reply.node)
    }

    #[test]
    fn read_goes_to_the_next_member_if_a_disk_fails() {
        let trio = TestCluster::new();
        trio.fail_forwarded(3, 1);
        assert_eq!(forward_read(&trio).expect("the second answers"), NodeNumber(2));
    }

    #[test]
    fn read_waits_for_a_slow_member_if_the_last_is_unreachable() {
        let trio = TestCluster::new();
        trio.isolate(2);
        trio.stall_answers(3, Duration::from_millis(100));
        assert_eq!(forward_read(&trio).expect("the first answers"), NodeNumber(1));
    }

    #[test]
    fn fails_at_once_without_reachable_members() {
        let trio = TestCluster::with_size(4, 3);
        trio.isolate(4);
        let spans = [Span { start: 0, len: 3 }, Span { start: 3, len: 1 }];
        let arguments = Args::new(b"GETk", &spans);
        let get = [OutboundCommand::new(arguments, Database(0), ConsistencyLevels::default(), RespVersion::Resp2)];
        let forwarded = async |members: &[NodeNumber], repeat: ForwardRetry| {
            let begun = Instant::now();
            let replies = trio.members[3]
                .coordinator
                .forward(ForwardTarget { members, retry: repeat, receipt: None, as_of: None }, &get)
                .await;
            assert!(matches!(replies.as_deref(), Some([Err(Failure::Unavailable(_))])), "{replies:?}");
            begun.elapsed()
        };
        for members in [&[1, 2, 3][..], &[2], &[]] {
            let members: Vec<NodeNumber> = members.iter().map(|number| NodeNumber(*number)).collect();
            for repeat in [ForwardRetry::IfUnsent, ForwardRetry::IfSlow] {
                let waited = trio.run(forwarded(&members, repeat));
                assert!(waited < Duration::from_millis(5), "{members:?}: {waited:?}");
            }
        }
    }
}
