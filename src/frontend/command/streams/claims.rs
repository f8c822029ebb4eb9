//! XCLAIM, XAUTOCLAIM and the option CLAIM of XREADGROUP: transfers pending entries to another consumer.
//!
//! Source: Redis 7.0.15 `t_stream.c`, for the order in which arguments, key and group are checked.

use annulus_base::types::Args;
use annulus_kv::replica::{Current, Draft, Effect, Inputs};
use annulus_model::collection::Unreadable;
use annulus_model::collection::stream::{
    EntryIndex, GroupRow, NameTag, PendingOwner, PendingRow, StreamEntry, StreamId, StreamView, put_entry,
};
use annulus_resp::{Reply, parse_i64};

use crate::command::arguments::is_word;
use crate::command::context::PlanContext;
use crate::command::error::{CommandError, Result};
use crate::command::limits::{MAX_REPLY_BYTES, REPLY_TOO_LARGE};
use crate::command::streams::groups::mark_seen;
use crate::command::streams::read::no_group;
use crate::command::streams::{
    WRITE, arg_words, entries_in, finish, ids, operand_words, plan_update, reply_entry, sorted_ids, update_stream,
};
use crate::command::table::{Command, CommandFlags, CommandGroup as Family, KeyRange};

/// This family's entries in the command table.
pub(in crate::command) static COMMANDS: &[Command] = &[
    Command::new(
        "xclaim key group consumer min-idle-time id ... [IDLE ms] [TIME unix-time-milliseconds] [RETRYCOUNT count] [FORCE] \
         [JUSTID] [LASTID lastid]",
        -6,
        WRITE.with(CommandFlags::FAST),
        (plan_claim, finish),
    )
    .keys(KeyRange::ONE)
    .key_flags(&["RW update"])
    .docs(Family::Stream, "5.0.0", "Transfers pending entries to another consumer."),
    Command::new(
        "xautoclaim key group consumer min-idle-time start [COUNT count] [JUSTID]",
        -6,
        WRITE.with(CommandFlags::FAST),
        (plan_autoclaim, finish),
    )
    .keys(KeyRange::ONE)
    .key_flags(&["RW delete"])
    .docs(Family::Stream, "6.2.0", "Scans for idle pending entries and transfers them to a consumer."),
];

/// The arguments of XCLAIM.
#[derive(Debug, Default)]
struct ClaimOptions {
    ids: Vec<StreamId>,
    idle_ms: i64,
    delivered_ms: Option<i64>,
    deliveries: Option<u64>,
    is_forced: bool,
    just_ids: bool,
    last: StreamId,
}

impl ClaimOptions {
    /// Parses `arg_words`, the arguments after the command name.
    fn parse(words: &[&[u8]], now_ms: u64) -> Result<ClaimOptions> {
        let number = |index: usize, line| {
            parse_i64(words.get(index).copied().unwrap_or_default()).ok_or(CommandError::text(line))
        };
        let idle_ms = number(3, "ERR Invalid min-idle-time argument for XCLAIM")?.max(0);
        let mut claim = ClaimOptions { idle_ms, ..ClaimOptions::default() };
        claim.ids = words.iter().skip(4).map_while(|id| ids::parse_exact(id).ok()).collect();
        let mut index = 4 + claim.ids.len();
        while let Some(option) = words.get(index) {
            let has_value = index + 1 < words.len();
            if is_word(option, "FORCE") {
                claim.is_forced = true;
            } else if is_word(option, "JUSTID") {
                claim.just_ids = true;
            } else if has_value && is_word(option, "IDLE") {
                index += 1;
                let idle = number(index, "ERR Invalid IDLE option argument for XCLAIM")?;
                claim.delivered_ms = Some((now_ms as i64).wrapping_sub(idle));
            } else if has_value && is_word(option, "TIME") {
                index += 1;
                claim.delivered_ms = Some(number(index, "ERR Invalid TIME option argument for XCLAIM")?);
            } else if has_value && is_word(option, "RETRYCOUNT") {
                index += 1;
                let count = number(index, "ERR Invalid RETRYCOUNT option argument for XCLAIM")?;
                claim.deliveries = u64::try_from(count).ok();
            } else if has_value && is_word(option, "LASTID") {
                index += 1;
                claim.last = ids::parse_exact(words.get(index).copied().unwrap_or_default())?;
            } else {
                return Err(CommandError::quoting("ERR Unrecognized XCLAIM option '", option, "'"));
            }
            index += 1;
        }
        Ok(claim)
    }
}

fn plan_claim(planning: &mut PlanContext<'_>, args: Args<'_>) -> Result<()> {
    plan_update(planning, args, claim)
}

fn claim(current: Option<Current<'_>>, inputs: &Inputs<'_>, draft: &mut Draft<'_>) -> Effect {
    update_stream((current, inputs), draft, |reply, stream, changes| {
        let words = operand_words(inputs);
        let [key, name, claimant, ..] = words[..] else { return Ok(Effect::Keep) };
        let before = stream.group(name)?.ok_or_else(|| no_group(key, name, ""))?;
        let claim = ClaimOptions::parse(&words, inputs.now_ms)?;
        changes.set_group(Some(&before), &GroupRow { last: before.last.max(claim.last), ..before.clone() });
        let (group, consumer, now_ms) = (before.tag(), NameTag::new(claimant), inputs.now_ms as i64);
        let delivered_ms = claim.delivered_ms.filter(|time| (0..=now_ms).contains(time)).unwrap_or(now_ms) as u64;
        let ids = sorted_ids(claim.ids.iter().copied());
        let (found, mut pending) = (stream.find(&ids)?, stream.pending_by_ids(group, &ids)?);
        let (index, mut claimed) = (EntryIndex::new(&found)?, Vec::new());
        for id in claim.ids {
            let Some(entry) = index.find(id) else {
                // The entry was deleted, so drop it from the pending list.
                changes.set_pending(pending.remove(&id).as_ref(), None);
                continue;
            };
            let deliveries = match pending.get(&id) {
                // An earlier delivery may have had a later time than this command.
                Some(old) if now_ms.saturating_sub(old.delivered_ms as i64).max(0) >= claim.idle_ms => old.deliveries,
                None if claim.is_forced => 1,
                _ => continue,
            };
            let deliveries = claim.deliveries.unwrap_or(deliveries.saturating_add(u64::from(!claim.just_ids)));
            let new = PendingRow { group, consumer, id, delivered_ms, deliveries };
            changes.set_pending(pending.insert(id, new).as_ref(), Some(&new));
            claimed.push(entry);
        }
        if claimed.is_empty() {
            mark_seen(stream, changes, group, claimant, inputs)?;
        } else {
            stream.touch_consumer((group, claimant), inputs.now_ms, changes)?;
        }
        reply.array(claimed.len());
        let start = reply.buffered_bytes();
        for entry in &claimed {
            reply_claimed(reply, entry, claim.just_ids);
            if reply.buffered_bytes() - start > MAX_REPLY_BYTES {
                return Err(REPLY_TOO_LARGE);
            }
        }
        Ok(Effect::Write)
    })
}

fn reply_claimed(reply: &mut Reply<'_>, entry: &StreamEntry<'_>, just_ids: bool) {
    if just_ids { ids::reply(reply, entry.id) } else { reply_entry(reply, entry) }
}

/// The number of pending entries that XAUTOCLAIM scans for each one that it may claim.
const SCAN_FACTOR: usize = 10;

/// Parses XAUTOCLAIM: the minimum idle time, the start ID, the count and JUSTID.
fn parse_autoclaim(words: &[&[u8]]) -> Result<(i64, StreamId, usize, bool)> {
    let word = |index: usize| words.get(index).copied().unwrap_or_default();
    let idle_ms = parse_i64(word(3)).ok_or(CommandError::text("ERR Invalid min-idle-time argument for XAUTOCLAIM"))?;
    let start = ids::parse_start(word(4))?;
    let (mut count, mut just_ids, mut index) = (100, false, 5);
    while index < words.len() {
        if is_word(word(index), "COUNT") && index + 1 < words.len() {
            index += 1;
            let given = parse_i64(word(index)).filter(|count| (1..=i64::MAX / 16).contains(count));
            count = given.ok_or(CommandError::text("ERR COUNT must be > 0"))? as usize;
        } else if is_word(word(index), "JUSTID") {
            just_ids = true;
        } else {
            return Err(CommandError::SYNTAX);
        }
        index += 1;
    }
    Ok((idle_ms.max(0), start, count, just_ids))
}

fn plan_autoclaim(planning: &mut PlanContext<'_>, args: Args<'_>) -> Result<()> {
    parse_autoclaim(&arg_words(args))?;
    plan_update(planning, args, autoclaim)
}

fn autoclaim(current: Option<Current<'_>>, inputs: &Inputs<'_>, draft: &mut Draft<'_>) -> Effect {
    update_stream((current, inputs), draft, |reply, stream, changes| {
        let words = operand_words(inputs);
        let [key, name, claimant, ..] = words[..] else { return Ok(Effect::Keep) };
        let (idle_ms, start, count, just_ids) = parse_autoclaim(&words)?;
        let group = stream.group(name)?.ok_or_else(|| no_group(key, name, ""))?.tag();
        let (holder, consumer, count) =
            (PendingOwner::Group(group), NameTag::new(claimant), count.min(stream.max_read_count()));
        let attempts = count.saturating_mul(SCAN_FACTOR).min(stream.max_read_count());
        let is_idle = |old: &PendingRow| inputs.now_ms.saturating_sub(old.delivered_ms) as i64 >= idle_ms;
        // Fetch one extra entry, which provides the next cursor.
        let pending = stream.pending(
            holder,
            &stream.pending_ranks(holder, (start, StreamId::MAX))?,
            attempts.saturating_add(1),
        )?;
        // The scan stops no later than at the `count`th idle entry.
        let idle = pending.iter().zip(1..).filter(|(old, _)| is_idle(old)).nth(count - 1);
        let tried = pending.iter().take(idle.map_or(attempts, |(_, tried)| attempts.min(tried)));
        let (found, sought) = stream.find_limited(&tried.clone().map(|old| old.id).collect::<Vec<_>>())?;
        let (index, mut claimed, mut deleted, mut done) = (EntryIndex::new(&found)?, Vec::new(), Vec::new(), 0);
        for old in tried.take(sought) {
            if claimed.len() + deleted.len() == count {
                break;
            }
            done += 1;
            match index.find(old.id) {
                None => {
                    changes.set_pending(Some(old), None);
                    deleted.push(old.id);
                }
                Some(entry) if is_idle(old) => {
                    let deliveries = old.deliveries.saturating_add(u64::from(!just_ids));
                    let new = PendingRow { consumer, delivered_ms: inputs.now_ms, deliveries, ..*old };
                    changes.set_pending(Some(old), Some(&new));
                    claimed.push(entry);
                }
                Some(_) => {}
            }
        }
        if claimed.is_empty() {
            mark_seen(stream, changes, group, claimant, inputs)?;
        } else {
            stream.touch_consumer((group, claimant), inputs.now_ms, changes)?;
        }
        reply.array(3);
        ids::reply(reply, pending.get(done).map_or(StreamId::default(), |next| next.id));
        reply.array(claimed.len());
        claimed.iter().for_each(|entry| reply_claimed(reply, entry, just_ids));
        reply.array(deleted.len());
        deleted.iter().for_each(|id| ids::reply(reply, *id));
        Ok(Effect::Write)
    })
}

/// Parses the milliseconds of CLAIM.
pub(super) fn parse_min_idle(argument: &[u8]) -> Result<u64> {
    let milliseconds =
        parse_i64(argument).ok_or(CommandError::text("ERR min-idle-time is not an integer or out of range"))?;
    u64::try_from(milliseconds).map_err(|_| CommandError::text("ERR min-idle-time must be a positive integer"))
}

/// Pending entries that XREADGROUP can claim.
#[derive(Default)]
pub(super) struct Claimable {
    /// The longest idle comes first.
    pub(super) rows: Vec<PendingRow>,
    /// Their encoded entries, in the same order.
    pub(super) entries: Vec<u8>,
}

/// Returns the group's pending entries, without those that a trim has removed from the stream.
pub(super) fn untrimmed_pending(
    stream: &StreamView<'_>,
    group: NameTag,
) -> std::result::Result<Vec<PendingRow>, Unreadable> {
    if stream.count() == 0 {
        return Ok(Vec::new());
    }
    let owner = PendingOwner::Group(group);
    stream.pending(owner, &stream.pending_ranks(owner, (stream.totals()?.first, StreamId::MAX))?, usize::MAX)
}

/// Returns up to `count` idle pending entries that have not been deleted. This reads the group's whole pending list.
pub(super) fn claimable(
    stream: &StreamView<'_>,
    group: NameTag,
    min_idle_ms: u64,
    count: usize,
    now_ms: u64,
) -> std::result::Result<Claimable, Unreadable> {
    let mut idle = untrimmed_pending(stream, group)?;
    idle.retain(|row| now_ms.saturating_sub(row.delivered_ms) >= min_idle_ms);
    idle.sort_by_key(|row| row.delivered_ms);
    let count = count.min(stream.max_read_count());
    let mut claimable = Claimable::default();
    let mut sought = 0;
    while claimable.rows.len() < count && sought < idle.len() {
        // The pages double, so that many deleted entries cause few lookups.
        let page = &idle[sought..idle.len().min(sought.saturating_add(count.max(sought)))];
        sought += page.len();
        let found = stream.find(&sorted_ids(page.iter().map(|row| row.id)))?;
        let entries = entries_in(&found)?;
        for row in page {
            if claimable.rows.len() < count
                && let Ok(index) = entries.binary_search_by_key(&row.id, |entry| entry.id)
            {
                claimable.rows.push(*row);
                put_entry(row.id, entries[index].fields_and_values(), &mut claimable.entries);
            }
        }
    }
    Ok(claimable)
}
