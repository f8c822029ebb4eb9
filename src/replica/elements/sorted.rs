//! Large sorted sets under operations.

use crate::collection::Draws;
use crate::collection::chunks::{Chunks, Lack};
use crate::collection::long::Window;
use crate::collection::sorted::{Range, Ranked, trimmed};
use crate::replica::elements::large::{Ask, GLIMPSE_BYTES, NOTHING, names};
use crate::replica::operation::{Answer, Reach};

/// In sorted sets of so many elements members need not lie in their order for a range of them: what Redis answers then follows from all.
const FEW: usize = 512;
/// Bit of an operation's first number: a range is read from behind.
const REVERSE: i64 = 4;

/// What an operation has to see of a sorted set.
pub(super) fn open(set: &Ranked, ask: &Ask<'_>, chunks: &mut impl Chunks) -> Result<Window, Lack> {
    let (count, [first, second, _]) = (set.len(), ask.inputs.numbers);
    let wanted = usize::try_from(second).unwrap_or(usize::MAX);
    // Of some that lie anywhere it is only told that there are others.
    let some = |value| Window { value, before: count.max(1), after: 0 };
    let part = match ask.reach {
        Reach::Nothing | Reach::Sought => return Ok(Window { value: NOTHING.to_vec(), before: count, after: 0 }),
        Reach::Glimpse if set.bytes() > GLIMPSE_BYTES => Some(NOTHING.to_vec()),
        Reach::Name | Reach::Names | Reach::Pairs => Some(set.pick(&names(ask.reach, &ask.inputs), chunks)?),
        Reach::Drawn => set.draw((first, Draws::new(second as u64)), chunks)?,
        Reach::Page => set.page((first as u64, wanted), chunks)?,
        Reach::Rank => {
            return Ok(match set.rank(ask.inputs.operand, chunks)? {
                Some((value, before)) => Window { value, before, after: count.saturating_sub(before + 1) },
                None => some(NOTHING.to_vec()),
            });
        }
        _ => None,
    };
    if let Some(value) = part {
        return Ok(some(value));
    }
    let places = match ask.reach {
        Reach::End if first == 0 => 0..wanted.min(count),
        Reach::End => count - wanted.min(count)..count,
        Reach::Ranged => selected(set, ask, chunks)?.unwrap_or(0..count),
        _ => 0..count,
    };
    let (before, after) = (places.start, count.saturating_sub(places.end));
    Ok(Window { value: set.slice(places, chunks)?, before, after })
}

/// Answers how many elements lie in a range; `None` if that follows from all of them.
pub(super) fn counted(set: &Ranked, ask: &Ask<'_>, chunks: &mut impl Chunks) -> Result<Option<Answer>, Lack> {
    Ok(selected(set, ask, chunks)?.map(|places| Answer::Integer(places.len() as i64)))
}

/// The places that an operation is about; `None` if they follow from all elements.
fn selected(set: &Ranked, ask: &Ask<'_>, chunks: &mut impl Chunks) -> Result<Option<std::ops::Range<usize>>, Lack> {
    let (range, [bits, offset, count]) = (Range::decode(ask.inputs.operand)?, ask.inputs.numbers);
    if matches!(range, Range::Members(_)) && set.len() <= FEW {
        return Ok(None);
    }
    let is_reverse = bits & REVERSE > 0;
    let mut places = set.places(&range, chunks)?;
    if is_reverse && matches!(range, Range::Places(..)) {
        places = set.len() - places.end..set.len() - places.start;
    }
    Ok(Some(trimmed(places, is_reverse, (offset, count))))
}
