//! CONSISTENCY LAST and CONSISTENCY RECEIPTS: how each replica handled a connection's last command on keys.
//!
//! Receipts have a cost, so they are recorded only for connections that enable them or that request all of COMMAND
//! DOCS, as redis-cli does before it shows its prompt.
//!
//! Each replica is one line of `name=value` pairs, as in CLIENT LIST, which is short enough to read and easy to split
//! at spaces and `=`.

use annulus_base::types::Args;
use annulus_kv::coordinator::{KeyReceipt, ReplicaReceipt};
use annulus_model::causality::{ClockSlew, Time};
use annulus_model::ring::Topology;
use annulus_resp::Reply;

use crate::command::arguments::is_word;
use crate::command::cluster::versions::node_name;
use crate::command::context::{FinishContext, FinishResult, PlanContext};
use crate::command::error::{CommandError, Result};

/// The reply to LAST if receipts are off.
const RECEIPTS_OFF: CommandError = CommandError::text(
    "ERR tracing is off for this connection; send CONSISTENCY RECEIPTS ON to trace subsequent commands",
);

/// `CONSISTENCY RECEIPTS ON|OFF`.
pub(in crate::command) fn plan_receipts(planning: &mut PlanContext<'_>, args: Args<'_>) -> Result<()> {
    let is_enabled = match args.get(2) {
        word if is_word(word, "ON") => true,
        word if is_word(word, "OFF") => false,
        _ => return Err(CommandError::SYNTAX),
    };
    planning.session.receipts.set_enabled(is_enabled);
    Ok(())
}

/// `CONSISTENCY LAST`.
pub(in crate::command) fn finish_last(finishing: &mut FinishContext<'_>) -> FinishResult {
    let receipts = &finishing.session.receipts;
    if !receipts.is_enabled() {
        return finishing.fail(&RECEIPTS_OFF);
    }
    let keys = receipts.last().map(|receipt| receipt.keys()).unwrap_or_default();
    let (topology, slew) = (finishing.services.topology.topology(), finishing.batch.now().slew);
    finishing.reply.array(keys.len());
    keys.iter().for_each(|key| reply_key_receipt(&mut finishing.reply, key, (&topology, slew)));
    FinishResult::Done
}

fn reply_key_receipt(reply: &mut Reply<'_>, receipt: &KeyReceipt, (topology, slew): (&Topology, ClockSlew)) {
    let written = receipt.version.map(|(node, time)| {
        let time = format_utc(slew.to_wall_ms(Time(time).wall_ms()));
        format!("node={} time={time}", node_name(topology, node))
    });
    reply.map(7);
    for (field, value) in [
        ("command", Some(receipt.command.as_bytes())),
        ("key", Some(&receipt.key[..])),
        ("level", Some(receipt.level.as_bytes())),
        ("milliseconds", Some(format_ms(receipt.waited_us).as_bytes())),
        ("coordinator", Some(node_name(topology, receipt.coordinator).as_bytes())),
        ("version", written.as_deref().map(str::as_bytes)),
    ] {
        reply.bulk(field.as_bytes());
        match value {
            Some(value) => reply.bulk(value),
            None => reply.null(),
        }
    }
    reply.bulk(b"replicas");
    reply.array(receipt.replicas.len());
    receipt.replicas.iter().for_each(|replica| reply.bulk(replica_line(replica, topology).as_bytes()));
}

/// `node=node-2 dc=dc1 answer=stale ms=0.41 repair=done`.
fn replica_line(replica: &ReplicaReceipt, topology: &Topology) -> String {
    let ReplicaReceipt { node, answer, after_us, repair } = *replica;
    let dc = topology.member(node).map_or("", |member| &member.dc);
    let mut line = format!("node={} dc={dc} answer={}", node_name(topology, node), answer.label());
    if answer.has_responded() {
        line += &format!(" ms={}", format_ms(after_us));
    }
    if let Some(repair) = repair {
        line += &format!(" repair={}", repair.label());
    }
    line
}

fn format_ms(us: u64) -> String {
    format!("{}.{:02}", us / 1000, us % 1000 / 10)
}

/// Formats milliseconds since the Unix epoch as an ISO 8601 timestamp.
///
/// Source: Howard Hinnant, "chrono-Compatible Low-Level Date Algorithms", `civil_from_days`, for days since 1970.
fn format_utc(at_ms: u64) -> String {
    let (days, ms) = (at_ms / 86_400_000 + 719_468, at_ms % 86_400_000);
    let (era, day_of_era) = (days / 146_097, days % 146_097);
    let year_of_era = (day_of_era - day_of_era / 1_460 + day_of_era / 36_524 - day_of_era / 146_096) / 365;
    let day_of_year = day_of_era - (365 * year_of_era + year_of_era / 4 - year_of_era / 100);
    // Years start in March here, so that the leap day comes last.
    let from_march = (5 * day_of_year + 2) / 153;
    let day = day_of_year - (153 * from_march + 2) / 5 + 1;
    let month = if from_march < 10 { from_march + 3 } else { from_march - 9 };
    let year = era * 400 + year_of_era + u64::from(month <= 2);
    let (hour, minute, second) = (ms / 3_600_000, ms / 60_000 % 60, ms / 1000 % 60);
    format!("{year:04}-{month:02}-{day:02}T{hour:02}:{minute:02}:{second:02}.{:03}Z", ms % 1000)
}

#[cfg(test)]
mod tests {
    use super::{format_ms, format_utc};

    #[test]
    fn formats_timestamps_and_durations() {
        for (at_ms, expected) in [
            (0, "1970-01-01T00:00:00.000Z"),
            (951_782_399_999, "2000-02-28T23:59:59.999Z"),
            (951_782_400_000, "2000-02-29T00:00:00.000Z"),
            (1_798_761_599_050, "2026-12-31T23:59:59.050Z"),
            (4_107_542_400_000, "2100-03-01T00:00:00.000Z"),
        ] {
            assert_eq!(format_utc(at_ms), expected);
        }
        assert_eq!([0, 49, 1_050, 2_000_999].map(format_ms), ["0.00", "0.04", "1.05", "2000.99"]);
    }
}
