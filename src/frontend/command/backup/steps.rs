//! BACKUP STEP, CHANGES, VALUE and EDITS: the protocol with which a follower reads the difference between two snapshots.

use std::ops::RangeInclusive;
use std::sync::Arc;

use annulus_base::types::{Args, DATABASES, Database, Slot};
use annulus_kv::services::{StepStart, ValueVersion};
use annulus_resp::{Protocol, Reply};

use crate::command::arguments::{integer, is_word};
use crate::command::backup::edits::EditCommands;
use crate::command::backup::{PageFormat, StartReply, parse_options, parse_token};
use crate::command::context::PlanContext;
use crate::command::error::{CommandError, Result};
use crate::command::keys::dump::pieces::encode_piece;

pub(super) fn plan_step(planning: &mut PlanContext<'_>, args: Args<'_>) -> Result<()> {
    let is_readable = args.count() == 4 && is_word(args.get(3), "READABLE");
    if args.count() > 3 && !is_readable {
        return Err(CommandError::SYNTAX);
    }
    let positions = args.get(2).to_vec();
    let backups = Arc::clone(&planning.services.backups);
    let cluster = planning.services.topology.topology().cluster();
    let start_reply = StartReply::new(planning);
    planning.batch.wait_for_bytes(async move {
        let StepStart { start, positions, flushed, whole, untrusted, cursor } =
            backups.step(cluster, &positions, is_readable).await?;
        let mut out = Vec::new();
        let reply = &mut Reply::new(&mut out, start_reply.protocol);
        start_reply.put(&start, 5, reply);
        reply.bulk(b"positions");
        reply.bulk(&positions);
        reply.bulk(b"flushed");
        reply.array(flushed.len());
        flushed.iter().for_each(|database| reply.integer(i64::from(database.0)));
        reply.bulk(b"whole");
        put_slots(&whole, reply);
        reply.bulk(b"cursor");
        reply.bulk(cursor.as_deref().unwrap_or_default());
        reply.bulk(b"untrusted");
        put_slots(&untrusted, reply);
        Ok(out)
    });
    Ok(())
}

fn put_slots(ranges: &[RangeInclusive<Slot>], reply: &mut Reply<'_>) {
    reply.array(2 * ranges.len());
    ranges.iter().flat_map(|slots| [slots.start(), slots.end()]).for_each(|slot| reply.integer(i64::from(slot.0)));
}

pub(super) fn plan_changes(planning: &mut PlanContext<'_>, args: Args<'_>) -> Result<()> {
    let token = parse_token(args.get(2))?;
    let cursor = args.get(3).to_vec();
    let options = parse_options(args, 4, &["SIBLINGS", "VERSIONS"])?;
    let format = PageFormat::new(planning, &options);
    let backups = Arc::clone(&planning.services.backups);
    planning.batch.wait_for_bytes(async move {
        let page = backups.read_changes(&token, &cursor, options, encode_piece).await?;
        format.encode(&backups, page).await
    });
    Ok(())
}

fn parse_database(argument: &[u8]) -> Result<Database> {
    let number = u8::try_from(integer(argument)?).ok().filter(|number| *number < DATABASES);
    number.map(Database).ok_or(CommandError::text("ERR DB index is out of range"))
}

pub(super) fn plan_value(planning: &mut PlanContext<'_>, args: Args<'_>) -> Result<()> {
    let token = parse_token(args.get(2))?;
    let database = parse_database(args.get(3))?;
    let key = args.get(4).to_vec();
    let cursor = args.get(5).to_vec();
    let options = parse_options(args, 6, &["SIBLINGS", "VERSIONS"])?;
    let format = PageFormat::new(planning, &options);
    let backups = Arc::clone(&planning.services.backups);
    planning.batch.wait_for_bytes(async move {
        let page = backups.read_value(&token, database, &key, &cursor, options, encode_piece).await?;
        format.encode(&backups, page).await
    });
    Ok(())
}

pub(super) fn plan_edits(planning: &mut PlanContext<'_>, args: Args<'_>) -> Result<()> {
    let token = parse_token(args.get(2))?;
    let database = parse_database(args.get(3))?;
    let key = args.get(4).to_vec();
    let base = ValueVersion::from_bytes(args.get(5)).ok_or(CommandError::text("ERR invalid version of a value"))?;
    let protocol = if planning.session.protocol == 3 { Protocol::Resp3 } else { Protocol::Resp2 };
    let slew = planning.batch.now().slew;
    let backups = Arc::clone(&planning.services.backups);
    planning.batch.wait_for_bytes(async move {
        let edits = backups.read_edits(&token, database, &key, base).await?;
        let encode = move || {
            // The token is random and later than all elements, so none of them contains it.
            let placeholder = format!("annulus:removed:{token}");
            let commands = EditCommands::new(&key, placeholder.as_bytes(), slew);
            let mut out = Vec::new();
            let reply = &mut Reply::new(&mut out, protocol);
            match edits.map(|edits| commands.translate(&edits)).transpose()?.flatten() {
                Some((count, bytes)) => {
                    reply.array(count);
                    reply.raw(&bytes);
                }
                None => reply.null_array(),
            }
            Ok(out)
        };
        backups.in_background(encode).await
    });
    Ok(())
}
