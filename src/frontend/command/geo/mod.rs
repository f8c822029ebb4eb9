//! Geospatial commands: GEOADD, GEODIST, GEOHASH, GEOPOS. A location is a sorted set member whose score encodes its
//! coordinates.
//!
//! Source: Redis 7.0.15 `geo.c`.

mod area;
mod geohash;
mod index;
mod options;
pub(super) mod search;

use annulus_base::codec::Items;
use annulus_base::types::Args;
use annulus_kv::replica::Answer;
use annulus_resp::{LongDouble, Reply, parse_double};
use smallvec::SmallVec;

use crate::command::arguments::is_word;
use crate::command::context::{FinishContext, FinishResult, PlanContext};
use crate::command::error::{CommandError, Result};
use crate::command::geo::geohash::GeoPoint;
use crate::command::sorted::add::{Options, plan_add};
use crate::command::sorted::read::plan_scores;
use crate::command::sorted::{READ, WRITE, finish_score, score_of};
use crate::command::table::{Command, CommandFlags, CommandGroup, KeyRange};

/// This family's entries in the command table.
pub(super) static COMMANDS: &[Command] = &[
    Command::new(
        "geoadd key [NX | XX] [CH] (longitude latitude member) ...",
        -5,
        WRITE.with(CommandFlags::DENYOOM),
        (plan_geoadd, finish_score),
    )
    .keys(KeyRange::ONE)
    .key_flags(&["RW update"])
    .docs(CommandGroup::Geo, "3.2.0", "Adds members with their coordinates to a geospatial index."),
    Command::new("geodist key member1 member2 [M | KM | FT | MI]", -4, READ, (plan_geodist, finish_geodist))
        .keys(KeyRange::ONE)
        .docs(CommandGroup::Geo, "3.2.0", "Returns the distance between two members."),
    Command::new("geohash key [member ...]", -2, READ, (plan_scores, finish_geohash)).keys(KeyRange::ONE).docs(
        CommandGroup::Geo,
        "3.2.0",
        "Returns the positions of members as standard geohash strings.",
    ),
    Command::new("geopos key [member ...]", -2, READ, (plan_scores, finish_geopos)).keys(KeyRange::ONE).docs(
        CommandGroup::Geo,
        "3.2.0",
        "Returns the longitude and latitude of members.",
    ),
];

/// Parses the longitude and latitude at arguments `index` and `index + 1`.
fn parse_point(args: Args<'_>, index: usize) -> Result<GeoPoint> {
    let coordinate = |index| parse_double(args.get(index)).ok_or(CommandError::NOT_FLOAT);
    let point = GeoPoint { longitude: coordinate(index)?, latitude: coordinate(index + 1)? };
    if point.is_on_map() {
        return Ok(point);
    }
    let GeoPoint { longitude, latitude } = point;
    Err(CommandError::line(format!("ERR invalid longitude,latitude pair {longitude:.6},{latitude:.6}")))
}

/// Parses a distance unit and returns its length in metres.
fn parse_unit(argument: &[u8]) -> Result<f64> {
    let units = [("M", 1.0), ("KM", 1000.0), ("FT", 0.3048), ("MI", 1609.34)];
    let named = units.into_iter().find(|(name, _)| is_word(argument, name));
    named.map(|(_, metres)| metres).ok_or(CommandError::text("ERR unsupported unit provided. please use M, KM, FT, MI"))
}

fn plan_geoadd(planning: &mut PlanContext<'_>, args: Args<'_>) -> Result<()> {
    let mut options = Options::default();
    let is_option = |word: &[u8]| ["NX", "XX", "CH"].iter().any(|name| is_word(word, name));
    let first = 2 + args.iter().skip(2).take_while(|word| is_option(word) && options.parse_word(word)).count();
    let words = args.count() - first;
    if !words.is_multiple_of(3) || options.rule.only_new && options.rule.only_existing {
        return Err(CommandError::SYNTAX);
    }
    let points = (first..args.count()).step_by(3).map(|index| Ok((parse_point(args, index)?.score(), index + 2)));
    let scored: SmallVec<(f64, usize), 1> = points.collect::<Result<_>>()?;
    if scored.is_empty() {
        return Err(CommandError::SYNTAX);
    }
    plan_add(planning, args, options, &scored);
    Ok(())
}

fn plan_geodist(planning: &mut PlanContext<'_>, args: Args<'_>) -> Result<()> {
    match args.count() {
        4 => {}
        5 => drop(parse_unit(args.get(4))?),
        _ => return Err(CommandError::SYNTAX),
    }
    plan_scores(planning, args.first(4))
}

fn finish_geodist(finishing: &mut FinishContext<'_>) -> FinishResult {
    let Answer::List(span) = finishing.answer(0) else { return finishing.reply_answer(0) };
    let metres = if finishing.args.count() == 5 { parse_unit(finishing.args.get(4)).unwrap_or(1.0) } else { 1.0 };
    let scores = Items::new(finishing.batch.bytes(span));
    let mut points = scores.map(|score| score.map(|score| GeoPoint::from_score(score_of(score))));
    match (points.next().flatten(), points.next().flatten()) {
        (Some(one), Some(another)) => write_distance(&mut finishing.reply, one.distance(another) / metres),
        _ => finishing.reply.null(),
    }
    FinishResult::Done
}

/// Writes a distance with four decimals, which is precise enough even in kilometres.
fn write_distance(reply: &mut Reply<'_>, distance: f64) {
    reply.bulk(format!("{distance:.4}").as_bytes());
}

fn write_point(reply: &mut Reply<'_>, point: GeoPoint) {
    reply.array(2);
    reply.long_double(LongDouble::from(point.longitude));
    reply.long_double(LongDouble::from(point.latitude));
}

fn finish_geohash(finishing: &mut FinishContext<'_>) -> FinishResult {
    finish_points(finishing, |reply, point| match point {
        Some(point) => reply.bulk(&point.geohash()),
        None => reply.null(),
    })
}

fn finish_geopos(finishing: &mut FinishContext<'_>) -> FinishResult {
    finish_points(finishing, |reply, point| match point {
        Some(point) => write_point(reply, point),
        None => reply.null_array(),
    })
}

/// Writes the position of each requested member.
fn finish_points(finishing: &mut FinishContext<'_>, write: fn(&mut Reply<'_>, Option<GeoPoint>)) -> FinishResult {
    let Answer::List(span) = finishing.answer(0) else { return finishing.reply_answer(0) };
    let scores = Items::new(finishing.batch.bytes(span));
    finishing.reply.array(scores.count());
    scores.for_each(|score| write(&mut finishing.reply, score.map(|score| GeoPoint::from_score(score_of(score)))));
    FinishResult::Done
}
