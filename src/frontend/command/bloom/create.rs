//! The options with which BF.RESERVE and BF.INSERT create a filter.

use annulus_resp::{parse_double, parse_i64};

use crate::command::arguments::is_word;
use crate::command::bloom::TOO_LARGE;
use crate::command::bloom::layout::Filter;
use crate::command::bloom::valkey::{self, Seeded};
use crate::command::error::{CommandError, Result};

const MAX_EXPANSION: i64 = 32_768;

/// The parameters of a new filter. The defaults are those of Redis.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) struct Creation {
    capacity: u64,
    error_rate: f64,
    expansion: u32,
    is_scaling: bool,
    /// These two make a filter of Valkey, which sends them to its replicas.
    seed: Option<[u8; 32]>,
    tightening: Option<f64>,
}

impl Default for Creation {
    fn default() -> Self {
        Creation { capacity: 100, error_rate: 0.01, expansion: 2, is_scaling: true, seed: None, tightening: None }
    }
}

fn is_rate(number: &f64) -> bool {
    *number > 0.0 && *number < 1.0
}

impl Creation {
    /// Parses the arguments after the key of BF.RESERVE.
    pub(super) fn of_reserve(words: &[&[u8]]) -> Result<Creation> {
        let (error_rate, capacity, options) = match words {
            [error_rate, capacity, options @ ..] if options.len() <= 3 => (error_rate, capacity, options),
            _ => return Err(CommandError::wrong_arity(None, "bf.reserve")),
        };
        let error_rate = parse_double(error_rate).ok_or(CommandError::text("ERR bad error rate"))?;
        if !is_rate(&error_rate) {
            return Err(CommandError::text("ERR (0 < error rate range < 1)"));
        }
        let capacity = parse_i64(capacity).ok_or(CommandError::text("ERR bad capacity"))?;
        if capacity <= 0 {
            return Err(CommandError::text("ERR (capacity should be larger than 0)"));
        }
        let is_scaling = !options.iter().any(|option| is_word(option, "NONSCALING"));
        let mut creation = Creation { capacity: capacity as u64, error_rate, is_scaling, ..Creation::default() };
        if let Some(index) = options.iter().position(|option| is_word(option, "EXPANSION")) {
            let expansion = options.get(index + 1).ok_or(CommandError::text("ERR no expansion"))?;
            creation.expansion = match parse_i64(expansion) {
                Some(..=0) => return Err(CommandError::text("ERR expansion should be greater or equal to 1")),
                Some(_) if !is_scaling => return Err(CommandError::text("ERR Nonscaling filters cannot expand")),
                Some(expansion @ ..=MAX_EXPANSION) => expansion as u32,
                _ => return Err(CommandError::text("ERR bad expansion")),
            };
        }
        Ok(creation)
    }

    /// Parses the arguments after the key of BF.INSERT. Returns no creation for NOCREATE, and the items.
    pub(super) fn of_insert<'a>(mut words: &'a [&'a [u8]]) -> Result<(Option<Creation>, &'a [&'a [u8]])> {
        let mut creation = Creation::default();
        let mut may_create = true;
        let wrong_arity = || CommandError::wrong_arity(None, "bf.insert");
        loop {
            // So Valkey replicates BF.RESERVE.
            if words.is_empty() && creation.seed.is_some() {
                return Ok((may_create.then_some(creation), words));
            }
            let mut next = || words.split_off_first().copied().ok_or_else(wrong_arity);
            let option = next()?;
            if is_word(option, "ITEMS") {
                return if words.is_empty() { Err(wrong_arity()) } else { Ok((may_create.then_some(creation), words)) };
            } else if is_word(option, "NOCREATE") {
                may_create = false;
            } else if is_word(option, "NONSCALING") {
                creation.is_scaling = false;
            } else if is_word(option, "ERROR") {
                creation.error_rate =
                    parse_double(next()?).filter(is_rate).ok_or(CommandError::text("ERR Bad error rate"))?;
            } else if is_word(option, "CAPACITY") {
                let capacity = parse_i64(next()?).filter(|capacity| *capacity > 0);
                creation.capacity = capacity.ok_or(CommandError::text("ERR Bad capacity"))? as u64;
            } else if is_word(option, "EXPANSION") {
                let expansion = parse_i64(next()?).filter(|expansion| (1..=MAX_EXPANSION).contains(expansion));
                creation.expansion = expansion.ok_or(CommandError::text("ERR Bad expansion"))? as u32;
            } else if is_word(option, "SEED") {
                creation.seed = Some(next()?.try_into().map_err(|_| CommandError::text("ERR invalid seed"))?);
            } else if is_word(option, "TIGHTENING") {
                let tightening = parse_double(next()?).filter(is_rate);
                creation.tightening = Some(tightening.ok_or(CommandError::text("ERR bad tightening ratio"))?);
            } else {
                return Err(CommandError::text("ERR Unknown argument received"));
            }
        }
    }

    /// Returns the empty filter, if it takes at most `max_bytes`.
    pub(super) fn filter(self, max_bytes: usize) -> Result<Filter> {
        let filter = match (self.seed, self.tightening) {
            (None, None) => Filter::new(self.capacity, self.error_rate, self.expansion, self.is_scaling),
            (None, Some(_)) => return Err(CommandError::text("ERR TIGHTENING needs a SEED")),
            (Some(seed), tightening) => {
                let seeded = Seeded { seed, tightening: tightening.unwrap_or(0.5) };
                let expansion = if self.is_scaling { self.expansion } else { 0 };
                let layer = valkey::new_layer(self.capacity, self.error_rate);
                layer.and_then(|layer| Filter::of_valkey(seeded, expansion, vec![layer]))
            }
        };
        filter.filter(|filter| filter.stored_bytes() <= max_bytes).ok_or(TOO_LARGE)
    }
}
