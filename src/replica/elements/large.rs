//! A collection that lies in chunks, whatever kind it is of: what an operation asks for is shown to it as a value of the short form,
//! and what it leaves of that gets to its place.

use crate::collection::chunks::{Chunks, Lack};
use crate::collection::list::List;
use crate::collection::long::{LongList, Window};
use crate::collection::sorted::Ranked;
use crate::collection::stream::{Changes, LongStream};
use crate::collection::{Draws, Fields, Form, Members, Named, Spread, Unreadable, Wanted};
use crate::replica::elements::{lists, sorted};
use crate::replica::operation::{Answer, Inputs, Reach};
use crate::types::Kind;

/// What has more bytes, and is no list, is not shown to who only wants a glimpse.
pub(super) const GLIMPSE_BYTES: usize = 64 << 10;

/// What an operation asks with.
#[derive(Clone, Copy)]
pub(super) struct Ask<'a> {
    pub(super) reach: Reach,
    pub(super) inputs: Inputs<'a>,
    /// When expiry is judged, in the time that it is kept in.
    pub(super) own_ms: u64,
}

/// The collection.
pub(super) enum Large {
    List(LongList),
    Set(Spread<Members>),
    Hash(Spread<Fields>),
    SortedSet(Ranked),
    Stream(LongStream),
}

impl Large {
    /// What a value is whose elements lie in chunks. Values longer than `piece` are split.
    pub(super) fn read((kind, value): (Kind, &[u8]), piece: usize) -> Result<Large, Unreadable> {
        Ok(match kind {
            Kind::List => Large::List(LongList::read(value, piece)?),
            Kind::Set => Large::Set(Spread::read(value, piece)?),
            Kind::SortedSet => Large::SortedSet(Ranked::read(value, piece)?),
            Kind::Stream => Large::Stream(LongStream::read(value, piece)?),
            _ => Large::Hash(Spread::read(value, piece)?),
        })
    }

    /// An edition with the elements of `value`.
    pub(super) fn split(
        (kind, value): (Kind, &[u8]),
        made: (u64, usize),
        chunks: &mut impl Chunks,
    ) -> Result<Large, Lack> {
        Ok(match kind {
            Kind::List => Large::List(LongList::split(made, List::read(value)?, chunks)?),
            Kind::Set => Large::Set(Spread::split(made, value, chunks)?),
            Kind::SortedSet => Large::SortedSet(Ranked::split(made, value, chunks)?),
            Kind::Stream => Large::Stream(LongStream::split(made, value, chunks)?),
            _ => Large::Hash(Spread::split(made, value, chunks)?),
        })
    }

    /// Number of elements.
    pub(super) fn len(&self) -> usize {
        match self {
            Large::List(list) => list.count(),
            Large::Set(set) => set.len(),
            Large::Hash(hash) => hash.len(),
            Large::SortedSet(set) => set.len(),
            Large::Stream(stream) => stream.elements(),
        }
    }

    /// Whether it is a stream to which an entry was added.
    pub(super) fn has_new_entries(&self) -> bool {
        matches!(self, Large::Stream(stream) if stream.has_grown())
    }

    /// The chunk that an operation looks into first, if it names an element.
    pub(super) fn first_chunk(&self, ask: &Ask<'_>) -> Option<i64> {
        let name = match ask.reach {
            Reach::Name | Reach::Rank => ask.inputs.operand,
            Reach::Names | Reach::Pairs => ask.inputs.items().next()??,
            _ => return None,
        };
        match self {
            Large::List(_) | Large::Stream(_) => None,
            Large::Set(set) => Some(set.bucket_of(name)),
            Large::Hash(hash) => Some(hash.bucket_of(name)),
            Large::SortedSet(set) => Some(set.bucket_of(name)),
        }
    }

    /// What an operation asks for.
    pub(super) fn open(&mut self, ask: &Ask<'_>, chunks: &mut impl Chunks) -> Result<Window, Lack> {
        match self {
            Large::List(list) => lists::open(list, ask, chunks),
            Large::Set(set) => shown(set, ask, chunks),
            Large::Hash(hash) => shown(hash, ask, chunks),
            Large::SortedSet(set) => sorted::open(set, ask, chunks),
            Large::Stream(stream) => Ok(match ask.reach {
                Reach::All => Window { value: stream.whole(chunks)?, before: 0, after: 0 },
                _ => stream.edge().map(|(edge, before)| Window { value: edge.to_vec(), before, after: 0 })?,
            }),
        }
    }

    /// Does what an operation asks for itself instead of showing anything; the answer if it does.
    pub(super) fn carry_out(
        &mut self,
        ask: &Ask<'_>,
        arena: &mut Vec<u8>,
        chunks: &mut impl Chunks,
    ) -> Result<Option<Answer>, Lack> {
        let numbers = ask.inputs.numbers;
        match (ask.reach, self) {
            (Reach::Kept, Large::List(list)) => lists::keep(list, numbers, chunks).map(Some),
            (Reach::Turned, Large::List(list)) => lists::turn(list, numbers, arena, chunks).map(Some),
            (Reach::Counted, Large::SortedSet(set)) => sorted::counted(set, ask, chunks),
            (Reach::Swept, Large::Hash(hash)) => {
                let [from, until_ms, _] = numbers;
                let next = hash.sweep(from as u32, until_ms as u64, chunks)?;
                Ok(Some(next.map_or(Answer::Nil, |next| Answer::Integer(i64::from(next)))))
            }
            _ => Ok(None),
        }
    }

    /// Puts `part` in the place of what was shown.
    pub(super) fn close(
        &mut self,
        ask: &Ask<'_>,
        (window, part): (&Window, &[u8]),
        chunks: &mut impl Chunks,
    ) -> Result<(), Lack> {
        match self {
            Large::List(list) => lists::close(list, ask, (window, part.to_vec()), chunks),
            Large::Set(set) => set.change(&window.value, part, chunks),
            Large::Hash(hash) => hash.change(&window.value, part, chunks),
            Large::SortedSet(set) => set.change(&window.value, part, chunks),
            Large::Stream(stream) => stream.change(&Changes::read(part)?, chunks),
        }
    }

    /// What lies in the key's cell then; `None` if nothing is left.
    pub(super) fn encode(&mut self, own_ms: u64, chunks: &mut impl Chunks) -> Result<Option<Vec<u8>>, Lack> {
        let mut value = Vec::with_capacity(HEAD_BYTES);
        match self {
            Large::List(list) => list.encode(&mut value)?,
            Large::Stream(stream) => stream.encode(&mut value)?,
            Large::Set(set) => match set.shorten(own_ms, chunks)? {
                Some(short) => value = short,
                None => set.encode(&mut value),
            },
            Large::Hash(hash) => match hash.shorten(own_ms, chunks)? {
                Some(short) => value = short,
                None => hash.encode(&mut value),
            },
            Large::SortedSet(set) => match set.shorten(chunks)? {
                Some(short) => value = short,
                None => set.encode(&mut value),
            },
        }
        Ok(Some(value).filter(|value| value != NOTHING))
    }
}

/// What lies in the cell of a set's or a hash's key has fewer bytes.
const HEAD_BYTES: usize = 64;
/// A collection of the short form without elements.
pub(super) const NOTHING: &[u8] = &[0];

/// Runs the function of an operation, which is lent the rows of a long stream if it asks for them.
pub(super) fn lend<T>(
    large: Option<&Large>,
    ask: &Ask<'_>,
    chunks: &mut impl Chunks,
    run: impl FnOnce(&Inputs<'_>) -> T,
) -> Result<T, Lack> {
    match large {
        Some(Large::Stream(stream)) if ask.reach == Reach::Sought => {
            stream.lend(chunks, |rows| run(&Inputs { rows: Some(rows), ..ask.inputs }))
        }
        _ => Ok(run(&ask.inputs)),
    }
}

/// The names that an operation is about.
pub(super) fn names<'a>(reach: Reach, inputs: &Inputs<'a>) -> Wanted<'a> {
    match reach {
        Reach::Name => Wanted::names(std::iter::once(inputs.operand)),
        Reach::Pairs => Wanted::names(inputs.items().step_by(2).flatten()),
        _ => Wanted::names(inputs.items().flatten()),
    }
}

/// What an operation has to see of a set or a hash.
fn shown<F: Form>(spread: &Spread<F>, ask: &Ask<'_>, chunks: &mut impl Chunks) -> Result<Window, Lack> {
    let ([first, second, _], now_ms) = (ask.inputs.numbers, ask.own_ms);
    let part = match ask.reach {
        Reach::Nothing | Reach::Sought => Some(NOTHING.to_vec()),
        Reach::Glimpse if spread.size().0 > GLIMPSE_BYTES => Some(NOTHING.to_vec()),
        Reach::Name | Reach::Names | Reach::Pairs => {
            Some(spread.pick(&names(ask.reach, &ask.inputs), now_ms, chunks)?)
        }
        Reach::Drawn => spread.draw((first, Draws::new(second as u64)), now_ms, chunks)?,
        Reach::Page => spread.page((first as u64, usize::try_from(second).unwrap_or(usize::MAX)), now_ms, chunks)?,
        _ => None,
    };
    let Some(value) = part else { return Ok(Window { value: spread.whole(now_ms, chunks)?, before: 0, after: 0 }) };
    // One more than those that are hidden, perhaps, if some were drawn twice: that it is a part is what counts.
    let hidden = spread.len().saturating_sub(Named::<F>::of(Some(&value))?.len()).max(1);
    Ok(Window { value, before: hidden, after: 0 })
}
