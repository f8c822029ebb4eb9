//! VGET, VSET, VDEL and SIBLINGS: reads of all versions of a key, and writes that supersede exactly the versions read.
//!
//! Two clients that write with the token of the same VGET have not seen each other's values. Both values are kept as
//! siblings until a write with a token that covers them replaces them.

use std::borrow::Cow;

use annulus_base::types::{Args, NodeNumber, Span, ValueKind};
use annulus_kv::replica::{Action, Existed, Moment, Operand, Outcome};
use annulus_kv::wire::ErrorKind;
use annulus_model::causality::{RecordView, Version};
use annulus_model::collection::without_expired;
use annulus_model::ring::Topology;

use crate::command::arguments::ExpiryForm;
use crate::command::context::{FinishContext, FinishResult, PlanContext};
use crate::command::error::{CommandError, Result};
use crate::command::payload;
use crate::command::role::CommandRole;
use crate::command::table::{Command, CommandFlags, CommandGroup, KeyRange};
use crate::command::token::TokenScope;

const READ: CommandFlags = CommandFlags::READONLY.with(CommandFlags::FAST);
const WRITE: CommandFlags = CommandFlags::WRITE.with(CommandFlags::FAST);

/// This family's entries in the command table.
pub(in crate::command) static COMMANDS: &[Command] = &[
    Command::new("vget key", 2, READ, (plan_versions, finish_vget)).keys(KeyRange::ONE).docs(
        CommandGroup::Generic,
        "annulus",
        "Returns a token, then the value of every sibling, starting with the one that GET returns. If the key has no \
         value, returns only the token. A collection is a pair of its type and its DUMP payload.",
    ),
    Command::new(
        "vset key token value [EX seconds | PX milliseconds | EXAT unix-time-seconds | PXAT unix-time-milliseconds]",
        -4,
        WRITE.with(CommandFlags::DENYOOM),
        (plan_vset, finish_vset),
    ).also(CommandFlags::PLAIN_WRITE).role(CommandRole::VersionedWrite)
    .keys(KeyRange::ONE)
    .key_flags(&["OW update"])
    .docs(
        CommandGroup::Generic,
        "annulus",
        "Replaces the versions that a VGET token covers. Returns a new token and 1 if no other sibling remains, \
         otherwise nil and the number of siblings. An empty token covers nothing.",
    ),
    Command::new("vdel key token", 3, WRITE, (plan_vdel, finish_vdel)).also(CommandFlags::PLAIN_WRITE).role(CommandRole::VersionedWrite).keys(KeyRange::ONE).key_flags(&["RM delete"]).docs(
        CommandGroup::Generic,
        "annulus",
        "Deletes the versions that a VGET token covers and keeps the others. Returns 1 if there was a value, else 0.",
    ),
    Command::new("siblings key", 2, READ, (plan_versions, finish_siblings)).keys(KeyRange::ONE).docs(
        CommandGroup::Generic,
        "annulus",
        "Returns a map per sibling, starting with the one that GET returns: value, dot (the ID of the write), node, \
         time and expiry. Times are Unix milliseconds; -1 means no expiry.",
    ),
];

fn plan_versions(planning: &mut PlanContext<'_>, args: Args<'_>) -> Result<()> {
    planning.push_op(args, 1, Action::Versions);
    Ok(())
}

/// Verifies the token at argument 2 and stores its context as an operand.
fn plan_token(planning: &mut PlanContext<'_>, args: Args<'_>) -> Result<Operand> {
    let scope = TokenScope { database: planning.session.database, key: args.get(1) };
    let context = planning.services.tokens.verify(scope, args.get(2))?;
    Ok(planning.batch.store(&context))
}

fn plan_vset(planning: &mut PlanContext<'_>, args: Args<'_>) -> Result<()> {
    let expiry = match args.count() {
        4 => None,
        6 => {
            let form = ExpiryForm::from_option(args.get(4)).ok_or(CommandError::SYNTAX)?;
            Some(form.parse_deadline(args.get(5), form.begin(planning.batch), "vset")?)
        }
        _ => return Err(CommandError::SYNTAX),
    };
    let token = plan_token(planning, args)?;
    planning.push_op(args, 1, Action::ReplaceCovered { token, value: Operand::Input(args.span(3)), expiry });
    Ok(())
}

fn plan_vdel(planning: &mut PlanContext<'_>, args: Args<'_>) -> Result<()> {
    let token = plan_token(planning, args)?;
    let signed = Operand::Input(args.span(2));
    planning.push_op(args, 1, Action::RemoveCovered { token, signed });
    Ok(())
}

fn finish_vset(finishing: &mut FinishContext<'_>) -> FinishResult {
    let Outcome::Replaced { versions, context: single_context } = finishing.batch.outcome(finishing.first) else {
        return FinishResult::Done;
    };
    let token = single_context.map(|context| sign(finishing, finishing.batch.bytes(context)));
    finishing.reply.array(2);
    match token {
        Some(token) => finishing.reply.bulk(token.as_bytes()),
        None => finishing.reply.null(),
    }
    finishing.reply.integer(versions as i64);
    FinishResult::Done
}

fn finish_vdel(finishing: &mut FinishContext<'_>) -> FinishResult {
    let existed = matches!(finishing.batch.outcome(finishing.first), Outcome::Deleted(Existed::Yes));
    finishing.reply.integer(i64::from(existed));
    FinishResult::Done
}

fn finish_vget(finishing: &mut FinishContext<'_>) -> FinishResult {
    with_siblings(finishing, |finishing, record, siblings| {
        let mut context = Vec::new();
        record.context().encode(&mut context);
        let token = sign(finishing, &context);
        finishing.reply.array(1 + siblings.len());
        finishing.reply.bulk(token.as_bytes());
        siblings.iter().for_each(|sibling| reply_value(finishing, sibling));
    })
}

fn finish_siblings(finishing: &mut FinishContext<'_>) -> FinishResult {
    with_siblings(finishing, |finishing, _, siblings| {
        finishing.reply.array(siblings.len());
        siblings.iter().for_each(|sibling| reply_sibling(finishing, sibling));
    })
}

/// A version, and what a reply shows of its value: a string, or the DUMP payload of a collection.
struct Sibling<'a> {
    version: Version<'a>,
    value: Cow<'a, [u8]>,
}

impl<'a> Sibling<'a> {
    fn new(version: Version<'a>, now: Moment) -> Result<Sibling<'a>> {
        if version.kind == ValueKind::String {
            return Ok(Sibling { version, value: Cow::Borrowed(version.payload) });
        }
        let unexpired =
            if version.kind == ValueKind::Hash { without_expired(version.payload, now.own_ms()) } else { None };
        let dump = payload::encode(version.kind, unexpired.as_deref().unwrap_or(version.payload), now.slew)?;
        Ok(Sibling { version, value: Cow::Owned(dump) })
    }
}

/// A collection comes with its type, so that no client takes it for a string.
fn reply_value(finishing: &mut FinishContext<'_>, Sibling { version, value }: &Sibling<'_>) {
    if version.kind != ValueKind::String {
        finishing.reply.array(2);
        finishing.reply.bulk(version.kind.name().as_bytes());
    }
    finishing.reply.bulk(value);
}

fn reply_sibling(finishing: &mut FinishContext<'_>, sibling: &Sibling<'_>) {
    let version = &sibling.version;
    let slew = finishing.batch.now().slew;
    let writer = node_name(&finishing.services.topology.topology(), version.dot.actor.node());
    finishing.reply.map(5);
    finishing.reply.bulk(b"value");
    reply_value(finishing, sibling);
    let reply = &mut finishing.reply;
    reply.bulk(b"dot");
    reply.bulk(version.dot.to_string().as_bytes());
    reply.bulk(b"node");
    reply.bulk(writer.as_bytes());
    reply.bulk(b"time");
    reply.integer(version.dot.time.wall_ms() as i64);
    reply.bulk(b"expiry");
    reply.integer(version.expiry.map_or(-1, |expiry| slew.to_wall_ms(expiry) as i64));
}

/// Returns the display name of a node, which may no longer be a member.
pub(in crate::command) fn node_name(topology: &Topology, number: NodeNumber) -> String {
    match topology.member(number) {
        Some(member) => member.name.clone(),
        // The node has been removed, so only its number is known.
        None => format!("removed-{}", number.0),
    }
}

/// Returns the siblings, starting with the one that GET returns.
fn sorted_siblings<'a>(record: &RecordView<'a>, now: Moment) -> Result<Vec<Sibling<'a>>> {
    let mut versions: Vec<_> = record.values().collect();
    versions.sort_unstable_by_key(|version| std::cmp::Reverse(version.order()));
    versions.into_iter().map(|version| Sibling::new(version, now)).collect()
}

/// Decodes the record that was read and passes it to `reply` with its siblings.
fn with_siblings(
    finishing: &mut FinishContext<'_>,
    reply: impl FnOnce(&mut FinishContext<'_>, &RecordView<'_>, &[Sibling<'_>]),
) -> FinishResult {
    let Outcome::Record(span) = finishing.batch.outcome(finishing.first) else { return FinishResult::Done };
    let bytes = copy_bytes(finishing, span);
    match RecordView::decode(&bytes) {
        Ok(record) => match sorted_siblings(&record, finishing.batch.now()) {
            Ok(siblings) => reply(finishing, &record, &siblings),
            Err(error) => return finishing.fail(&error),
        },
        Err(error) => {
            let line = format!("MISCONF a record cannot be read: {error}");
            return finishing.fail(&CommandError::built(ErrorKind::Limit, line));
        }
    }
    FinishResult::Done
}

fn copy_bytes(finishing: &FinishContext<'_>, span: Span) -> Vec<u8> {
    finishing.batch.bytes(span).to_vec()
}

fn sign(finishing: &FinishContext<'_>, context: &[u8]) -> String {
    let scope = TokenScope { database: finishing.session.database, key: finishing.args.get(1) };
    finishing.services.tokens.sign(scope, context)
}
