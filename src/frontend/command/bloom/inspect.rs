//! BF.CARD, BF.INFO and BF.DEBUG.

use annulus_base::types::{Args, ValueKind};
use annulus_resp::{Protocol, Reply};

use crate::command::arguments::is_word;
use crate::command::bloom::layout::Layer;
use crate::command::bloom::{Call, NOT_FOUND, examine, plan_read};
use crate::command::context::PlanContext;
use crate::command::error::{CommandError, Result};

/// What Redis adds to the size of the bits, for a filter and for each layer.
const FILTER_OVERHEAD_BYTES: u64 = 32;
const LAYER_OVERHEAD_BYTES: u64 = 64;

pub(super) fn plan_card(planning: &mut PlanContext<'_>, args: Args<'_>) -> Result<()> {
    plan_read(planning, args, Some(ValueKind::String), |current, inputs, arena| examine(card, current, inputs, arena))
}

fn card(call: &Call<'_>, reply: &mut Reply<'_>) -> Result<()> {
    reply.integer(call.filter()?.map_or(0, |filter| filter.items as i64));
    Ok(())
}

pub(super) fn plan_info(planning: &mut PlanContext<'_>, args: Args<'_>) -> Result<()> {
    if args.count() > 3 {
        return Err(CommandError::wrong_arity(None, "bf.info"));
    }
    plan_read(planning, args, Some(ValueKind::String), |current, inputs, arena| examine(info, current, inputs, arena))
}

fn info(call: &Call<'_>, reply: &mut Reply<'_>) -> Result<()> {
    let filter = call.filter()?.ok_or(NOT_FOUND)?;
    let sum = |number: fn(&Layer) -> u64| filter.layers.iter().map(number).sum::<u64>();
    let mut fields = vec![
        ("CAPACITY", "Capacity", Some(sum(|layer| layer.capacity))),
        ("SIZE", "Size", Some(FILTER_OVERHEAD_BYTES + sum(|layer| LAYER_OVERHEAD_BYTES + layer.bytes))),
        ("FILTERS", "Number of filters", Some(filter.layers.len() as u64)),
        ("ITEMS", "Number of items inserted", Some(filter.items)),
        ("EXPANSION", "Expansion rate", filter.is_scaling().then_some(filter.expansion.into())),
    ];
    fields.retain(|(option, ..)| call.words.iter().all(|word| is_word(word, option)));
    if fields.is_empty() {
        return Err(CommandError::text("ERR Invalid information value"));
    }
    let has_names = call.words.is_empty() || call.protocol == Protocol::Resp3;
    if has_names {
        reply.map(fields.len())
    } else {
        reply.array(1)
    }
    for (_, name, number) in fields {
        if has_names {
            reply.simple(name);
        }
        match number {
            Some(number) => reply.integer(number as i64),
            None => reply.null(),
        }
    }
    Ok(())
}

pub(super) fn plan_debug(planning: &mut PlanContext<'_>, args: Args<'_>) -> Result<()> {
    plan_read(planning, args, Some(ValueKind::String), |current, inputs, arena| examine(debug, current, inputs, arena))
}

fn debug(call: &Call<'_>, reply: &mut Reply<'_>) -> Result<()> {
    let filter = call.filter()?.ok_or(NOT_FOUND)?;
    reply.array(1 + filter.layers.len());
    reply.bulk(format!("size:{}", filter.items).as_bytes());
    for Layer { bytes, bits, items, error_rate, hashes, capacity, .. } in filter.layers {
        let ratio = six_digits(error_rate);
        let sizes = format!("bytes:{bytes} bits:{bits} hashes:{hashes} hashwidth:64");
        reply.bulk(format!("{sizes} capacity:{capacity} size:{items} ratio:{ratio}").as_bytes());
    }
    Ok(())
}

/// Formats a number between 0 and 1 like `%g`.
fn six_digits(rate: f64) -> String {
    let rounded: f64 = format!("{rate:.5e}").parse().unwrap_or(rate);
    match format!("{rounded:e}").split_once("e-") {
        Some((digits, exponent)) if rounded < 1e-4 => format!("{digits}e-{exponent:0>2}"),
        _ => rounded.to_string(),
    }
}
