//! GEOSEARCH and GEOSEARCHSTORE, and their older forms GEORADIUS and GEORADIUSBYMEMBER.

use std::ops::{ControlFlow, Range};

use annulus_base::codec::{Items, put_item};
use annulus_base::types::{Args, Span, ValueKind};
use annulus_kv::replica::{Action, Answer, Current, Inputs, Reach};
use annulus_model::collection::Unreadable;
use annulus_model::collection::sorted::{Scored, encode, order};
use annulus_resp::Reply;

use crate::command::collections::try_read;
use crate::command::context::{FinishContext, FinishResult, PlanContext};
use crate::command::error::Result;
use crate::command::geo::geohash::GeoPoint;
use crate::command::geo::index::GeoIndex;
use crate::command::geo::options::{GeoCommand, GeoOrder, GeoOutput, GeoQuery};
use crate::command::geo::{write_distance, write_point};
use crate::command::sorted::{READ, WRITE, params, score_of};
use crate::command::sources::store::{finish_stored, is_stored, plan_store_result};
use crate::command::table::{Command, CommandFlags, CommandGroup, KeyRange};

const STORE: CommandFlags = WRITE.with(CommandFlags::DENYOOM).with(CommandFlags::UNBATCHED).with(CommandFlags::ATOMIC);
const RADIUS_USES: &[&str] = &["RO access", "OW update"];

/// This family's entries in the command table.
pub(in crate::command) static COMMANDS: &[Command] = &[
    Command::new(
        "geosearch key (FROMMEMBER member | FROMLONLAT longitude latitude) (BYRADIUS radius (M | KM | FT | MI) | \
         BYBOX width height (M | KM | FT | MI)) [ASC | DESC] [COUNT count [ANY]] [WITHCOORD] [WITHDIST] [WITHHASH]",
        -7,
        READ,
        (plan_search, finish),
    )
    .keys(KeyRange::ONE)
    .docs(CommandGroup::Geo, "6.2.0", "Finds the members in a circle or a box."),
    Command::new(
        "geosearchstore destination source (FROMMEMBER member | FROMLONLAT longitude latitude) \
         (BYRADIUS radius (M | KM | FT | MI) | BYBOX width height (M | KM | FT | MI)) [ASC | DESC] [COUNT count [ANY]] [STOREDIST]",
        -8,
        STORE,
        (plan_store, finish),
    )
    .keys(KeyRange { first: 1, last: 2, step: 1 })
    .key_flags(&["OW update", "RO access"])
    .docs(CommandGroup::Geo, "6.2.0", "Stores the members in a circle or a box."),
    Command::new(
        "georadius key longitude latitude radius (M | KM | FT | MI) [WITHCOORD] [WITHDIST] [WITHHASH] [COUNT count [ANY]] \
         [ASC | DESC] [STORE key | STOREDIST key]",
        -6,
        STORE,
        (plan_radius, finish),
    )
    .keys(KeyRange::ONE)
    .key_options(&["STORE", "STOREDIST"])
    .key_flags(RADIUS_USES)
    .docs(CommandGroup::Geo, "3.2.0", "Legacy form of GEOSEARCH, by radius from a coordinate."),
    Command::new(
        "georadius_ro key longitude latitude radius (M | KM | FT | MI) [WITHCOORD] [WITHDIST] [WITHHASH] [COUNT count [ANY]] \
         [ASC | DESC]",
        -6,
        READ,
        (plan_radius_ro, finish),
    )
    .keys(KeyRange::ONE)
    .docs(CommandGroup::Geo, "3.2.10", "Read-only variant of GEORADIUS."),
    Command::new(
        "georadiusbymember key member radius (M | KM | FT | MI) [WITHCOORD] [WITHDIST] [WITHHASH] [COUNT count [ANY]] \
         [ASC | DESC] [STORE key | STOREDIST key]",
        -5,
        STORE,
        (plan_by_member, finish),
    )
    .keys(KeyRange::ONE)
    .key_options(&["STORE", "STOREDIST"])
    .key_flags(RADIUS_USES)
    .docs(CommandGroup::Geo, "3.2.0", "Legacy form of GEOSEARCH, by radius from a member."),
    Command::new(
        "georadiusbymember_ro key member radius (M | KM | FT | MI) [WITHCOORD] [WITHDIST] [WITHHASH] [COUNT count [ANY]] \
         [ASC | DESC]",
        -5,
        READ,
        (plan_by_member_ro, finish),
    )
    .keys(KeyRange::ONE)
    .docs(CommandGroup::Geo, "3.2.10", "Read-only variant of GEORADIUSBYMEMBER."),
];

fn plan_search(planning: &mut PlanContext<'_>, args: Args<'_>) -> Result<()> {
    plan(planning, args, GeoCommand::Search)
}

fn plan_store(planning: &mut PlanContext<'_>, args: Args<'_>) -> Result<()> {
    plan(planning, args, GeoCommand::Store)
}

fn plan_radius(planning: &mut PlanContext<'_>, args: Args<'_>) -> Result<()> {
    plan(planning, args, GeoCommand::Radius)
}

fn plan_radius_ro(planning: &mut PlanContext<'_>, args: Args<'_>) -> Result<()> {
    plan(planning, args, GeoCommand::RadiusRo)
}

fn plan_by_member(planning: &mut PlanContext<'_>, args: Args<'_>) -> Result<()> {
    plan(planning, args, GeoCommand::RadiusByMember)
}

fn plan_by_member_ro(planning: &mut PlanContext<'_>, args: Args<'_>) -> Result<()> {
    plan(planning, args, GeoCommand::RadiusByMemberRo)
}

fn plan(planning: &mut PlanContext<'_>, args: Args<'_>, form: GeoCommand) -> Result<()> {
    let words = planning.pack(args);
    planning.push_op(
        args,
        form.source(),
        Action::Examine(search, params([form as i64, 0, 0], (Reach::SortedSeek, words))),
    );
    Ok(())
}

/// A member that matches a search.
struct GeoMatch {
    /// Its position in the buffer of member names.
    member: Range<usize>,
    score: f64,
    distance: f64,
}

/// Answers a list: the output options, then member, score and distance of each match. An error is answered as bytes,
/// because it may quote arguments.
fn search(current: Option<Current<'_>>, inputs: &Inputs<'_>, arena: &mut Vec<u8>) -> Answer {
    let [form, ..] = inputs.numbers;
    let (mut buffer, mut spans) = (Vec::with_capacity(inputs.operand.len()), Vec::new());
    for word in inputs.items().flatten() {
        spans.push(Span::new(buffer.len(), word.len()));
        buffer.extend_from_slice(word);
    }
    let args = Args::new(&buffer, &spans);
    try_read(|| {
        let set = current.map(|current| GeoIndex::open(current, inputs)).transpose()?;
        let query = match GeoQuery::parse(args, GeoCommand::from_number(form), set.as_ref()) {
            Ok(query) => query,
            Err(error) => return Ok(error.to_answer(arena)),
        };
        let mut members = Vec::new();
        let found = set.map_or(Ok(Vec::new()), |set| find_matches(&set, &query, &mut members))?;
        let start = arena.len();
        put_item(arena, &encode_output(query.output));
        for GeoMatch { member, score, distance } in found {
            put_item(arena, &members[member]);
            put_item(arena, &score.to_le_bytes());
            put_item(arena, &(distance / query.unit).to_le_bytes());
        }
        Ok(Answer::list_from(start, arena))
    })
}

/// Returns the matches in the requested order, and appends their names to `members`.
fn find_matches(
    set: &GeoIndex<'_>,
    query: &GeoQuery,
    members: &mut Vec<u8>,
) -> std::result::Result<Vec<GeoMatch>, Unreadable> {
    let enough = if query.accepts_any { query.count } else { usize::MAX };
    let (mut found, mut result) = (Vec::new(), Ok(()));
    for scores in query.shape.score_ranges(query.centre) {
        if found.len() == enough {
            break;
        }
        // Go on after an error, so that the missing chunks of all ranges are fetched together.
        result = result.and(set.scan((scores, enough), |element| {
            if let Some(distance) = query.shape.distance(query.centre, GeoPoint::from_score(element.score)) {
                let member = members.len()..members.len() + element.member.len();
                members.extend_from_slice(element.member);
                found.push(GeoMatch { member, score: element.score, distance });
            }
            if found.len() == enough { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
        }));
    }
    result?;
    let by_distance = |one: &GeoMatch, another: &GeoMatch| one.distance.total_cmp(&another.distance);
    match query.order {
        GeoOrder::Any => {}
        GeoOrder::Nearest => found.sort_by(by_distance),
        GeoOrder::Farthest => found.sort_by(|one, another| by_distance(another, one)),
    }
    if query.count > 0 {
        found.truncate(query.count);
    }
    Ok(found)
}

fn encode_output(output: GeoOutput) -> [u8; 5] {
    let GeoOutput { distance, score, coordinates: place, target, stores_distance } = output;
    let bits = [distance, score, place, stores_distance].into_iter().fold(0, |bits, bit| bits << 1 | u8::from(bit));
    let [a, b, c, d, ..] = target.unwrap_or(0).to_le_bytes();
    [bits, a, b, c, d]
}

fn decode_output(bytes: &[u8]) -> GeoOutput {
    let Some((&[bits, ref target @ ..], _)) = bytes.split_first_chunk::<5>() else { return GeoOutput::default() };
    let has = |bit: u8| bits >> bit & 1 == 1;
    let target = Some(u32::from_le_bytes(*target) as usize).filter(|target| *target > 0);
    GeoOutput { distance: has(3), score: has(2), coordinates: has(1), target, stores_distance: has(0) }
}

fn finish(finishing: &mut FinishContext<'_>) -> FinishResult {
    if is_stored(finishing) {
        return finish_stored(finishing);
    }
    let span = match finishing.answer(0) {
        Answer::List(span) => span,
        _ => return finishing.reply_answer(0),
    };
    let mut items = Items::new(finishing.batch.bytes(span));
    let output = decode_output(items.next_bytes());
    let count = items.count() / 3;
    let found = (0..count).map(|_| (items.next_bytes(), score_of(items.next_bytes()), score_of(items.next_bytes())));
    if let Some(target) = output.target {
        let stored = |(member, score, distance)| (if output.stores_distance { distance } else { score }, member);
        let mut elements: Vec<Scored<'_>> = found.map(stored).collect();
        elements.sort_unstable_by(|one, another| order(*one, *another));
        let mut value = Vec::new();
        encode(&elements, &mut value);
        return plan_store_result(finishing, target, (ValueKind::SortedSet, &value));
    }
    finishing.reply.array(count);
    found.for_each(|found| write_match(&mut finishing.reply, output, found));
    FinishResult::Done
}

/// Writes a member with the requested details.
fn write_match(reply: &mut Reply<'_>, output: GeoOutput, (member, score, distance): (&[u8], f64, f64)) {
    let more = usize::from(output.distance) + usize::from(output.score) + usize::from(output.coordinates);
    if more > 0 {
        reply.array(1 + more);
    }
    reply.bulk(member);
    if output.distance {
        write_distance(reply, distance);
    }
    if output.score {
        reply.integer(score as i64);
    }
    if output.coordinates {
        write_point(reply, GeoPoint::from_score(score));
    }
}
