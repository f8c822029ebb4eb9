//! Parses the bounds of a sorted set range, which are ranks, scores or members.

use annulus_model::collection::sorted::{LexBound, LexRange, ScoreRange, SortedRange};
use annulus_resp::parse_bound;

use crate::command::arguments::integer;
use crate::command::error::{CommandError, Result, c_string};

/// The kind of a range's bounds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum BoundKind {
    /// Ranks.
    Rank = 0,
    /// Scores: `(1.5`, `-inf`.
    Score = 1,
    /// Members: `[a`, `(b`, `+`.
    Lex = 2,
}

impl BoundKind {
    /// Returns the kind with this discriminant.
    pub(super) fn from_number(number: i64) -> BoundKind {
        match number {
            1 => BoundKind::Score,
            2 => BoundKind::Lex,
            _ => BoundKind::Rank,
        }
    }

    /// Parses the range from `min` to `max`.
    pub(super) fn parse_range<'a>(self, min: &'a [u8], max: &'a [u8]) -> Result<SortedRange<'a>> {
        match self {
            BoundKind::Rank => Ok(SortedRange::Ranks(integer(min)?, integer(max)?)),
            BoundKind::Score => {
                let wrong = CommandError::text("ERR min or max is not a float");
                let bounds = parse_score_bound(min).and_then(|min| Some((min, parse_score_bound(max)?)));
                let ((min, is_above_min), (max, is_below_max)) = bounds.ok_or(wrong)?;
                Ok(SortedRange::Scores(ScoreRange {
                    min,
                    max,
                    is_min_exclusive: is_above_min,
                    is_max_exclusive: is_below_max,
                }))
            }
            BoundKind::Lex => {
                let wrong = CommandError::text("ERR min or max not valid string range item");
                let bounds = parse_lex_bound(min).and_then(|min| Some(LexRange { min, max: parse_lex_bound(max)? }));
                bounds.map(SortedRange::Lex).ok_or(wrong)
            }
        }
    }
}

/// Parses a score bound, and whether it is exclusive.
fn parse_score_bound(text: &[u8]) -> Option<(f64, bool)> {
    match text {
        [b'(', score @ ..] => Some((parse_bound(score)?, true)),
        score => Some((parse_bound(score)?, false)),
    }
}

fn parse_lex_bound(text: &[u8]) -> Option<LexBound<'_>> {
    match text {
        [b'(', member @ ..] => Some(LexBound::Excluded(member)),
        [b'[', member @ ..] => Some(LexBound::Included(member)),
        text => match c_string(text) {
            b"-" => Some(LexBound::Min),
            b"+" => Some(LexBound::Max),
            _ => None,
        },
    }
}
