//! What two members say to each other about their sums.
//!
//! ```text
//! arcs     3 u8 | sum u64 | arcs, a bit for each        answer   1 u8                                  theirs add up to the same
//!                                                                0 u8 | arcs, a bit for each | a sum u64 for each of these
//! leaves   4 u8 | arc u16                               answer   count, varint | count x (database u8, leaves, varint | leaves x u64)
//! ```
//!
//! Little endian, bits lowest first. The sum of several arcs is the hash of theirs in order. An arc of which not all has been found since
//! the start is left out of the answer, and has no answer when it is asked for its leaves: no bytes at all.

use xxhash_rust::xxh3::Xxh3;

use crate::codec::{Reader, put_u16, put_u64, put_varint};
use crate::storage::{LEAVES, Leaves};
use crate::types::{ArcId, Database, SLOTS};

/// What is asked.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(in crate::repair) enum Question {
    /// Do these arcs add up to this?
    Arcs(u64, Vec<ArcId>),
    /// What do the leaves of this one add up to?
    Leaves(ArcId),
}

/// The numbers by which these questions begin, among those of their topic.
pub(in crate::repair) const ARCS: u8 = 3;
pub(in crate::repair) const LEAVES_OF: u8 = 4;

impl Question {
    pub(in crate::repair) fn encode(&self) -> Vec<u8> {
        let mut bytes = Vec::new();
        match self {
            Question::Arcs(sum, arcs) => {
                bytes.push(ARCS);
                put_u64(&mut bytes, *sum);
                put_arcs(&mut bytes, arcs);
            }
            Question::Leaves(arc) => {
                bytes.push(LEAVES_OF);
                put_u16(&mut bytes, arc.0);
            }
        }
        bytes
    }

    pub(in crate::repair) fn decode(bytes: &[u8]) -> Option<Question> {
        let mut reader = Reader::new(bytes);
        let question = match reader.u8().ok()? {
            ARCS => Question::Arcs(reader.u64().ok()?, read_arcs(reader.rest())?),
            LEAVES_OF => {
                let arc = ArcId(reader.u16().ok()?);
                reader.end().ok()?;
                Question::Leaves(arc)
            }
            _ => return None,
        };
        Some(question)
    }
}

/// One number for the sums of several arcs.
pub(super) fn together(sums: impl Iterator<Item = u64>) -> u64 {
    let mut hasher = Xxh3::new();
    sums.for_each(|sum| hasher.update(&sum.to_le_bytes()));
    hasher.digest()
}

/// The answer to [`Question::Arcs`]; `sum_of` tells the sums here.
pub(in crate::repair) fn answer_arcs(sum: u64, arcs: &[ArcId], sum_of: impl Fn(ArcId) -> Option<u64>) -> Vec<u8> {
    let known: Vec<(ArcId, u64)> = arcs.iter().filter_map(|arc| Some((*arc, sum_of(*arc)?))).collect();
    let sums = || known.iter().map(|(_, sum)| *sum);
    if known.len() == arcs.len() && together(sums()) == sum {
        return vec![1];
    }
    let mut bytes = vec![0];
    let count = known.last().map_or(0, |(arc, _)| usize::from(arc.0) / 8 + 1);
    put_varint(&mut bytes, count as u64);
    put_arcs(&mut bytes, &known.iter().map(|(arc, _)| *arc).collect::<Vec<_>>());
    sums().for_each(|sum| put_u64(&mut bytes, sum));
    bytes
}

/// What was answered to [`Question::Arcs`].
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Sums {
    /// All are alike.
    Same,
    /// These sums are those there.
    Each(Vec<(ArcId, u64)>),
}

impl Sums {
    pub(super) fn decode(bytes: &[u8]) -> Option<Sums> {
        let mut reader = Reader::new(bytes);
        if reader.u8().ok()? == 1 {
            reader.end().ok()?;
            return Some(Sums::Same);
        }
        let count = usize::try_from(reader.varint().ok()?).ok()?;
        let arcs = read_arcs(reader.bytes(count).ok()?)?;
        let sums = arcs.into_iter().map(|arc| Some((arc, reader.u64().ok()?))).collect::<Option<_>>()?;
        reader.end().ok()?;
        Some(Sums::Each(sums))
    }
}

/// The answer to [`Question::Leaves`].
pub(in crate::repair) fn answer_leaves(leaves: Option<Leaves>) -> Vec<u8> {
    let Some(leaves) = leaves else { return Vec::new() };
    let mut bytes = Vec::with_capacity(16 + leaves.values().map(|leaves| 8 * leaves.len() + 4).sum::<usize>());
    put_varint(&mut bytes, leaves.len() as u64);
    for (database, leaves) in leaves {
        bytes.push(database);
        put_varint(&mut bytes, leaves.len() as u64);
        leaves.iter().for_each(|leaf| put_u64(&mut bytes, *leaf));
    }
    bytes
}

/// What was answered to that; `None` if the bytes say nothing.
pub(super) fn read_leaves(bytes: &[u8]) -> Option<Leaves> {
    let mut reader = Reader::new(bytes);
    let mut leaves = Leaves::new();
    for _ in 0..reader.varint().ok()? {
        let database = reader.u8().ok().filter(|database| Database(*database).is_stored())?;
        let count = usize::try_from(reader.varint().ok()?).ok()?;
        let is_possible = count <= usize::from(SLOTS) * LEAVES && 8 * count <= reader.remaining();
        let sums = is_possible.then(|| (0..count).map(|_| reader.u64().ok()).collect::<Option<Vec<_>>>())??;
        leaves.insert(database, sums.into_boxed_slice());
    }
    reader.end().ok()?;
    Some(leaves)
}

fn put_arcs(bytes: &mut Vec<u8>, arcs: &[ArcId]) {
    let begin = bytes.len();
    for arc in arcs {
        let place = begin + usize::from(arc.0) / 8;
        bytes.resize(bytes.len().max(place + 1), 0);
        bytes[place] |= 1 << (arc.0 % 8);
    }
}

fn read_arcs(bytes: &[u8]) -> Option<Vec<ArcId>> {
    let is_set = |arc: &u16| bytes.get(usize::from(arc / 8)).is_some_and(|bits| bits & (1 << (arc % 8)) != 0);
    let count = u16::try_from(8 * bytes.len()).ok().filter(|count| *count <= SLOTS)?;
    Some((0..count).filter(is_set).map(ArcId).collect())
}

#[cfg(test)]
mod tests {
    use super::{Question, Sums, answer_arcs, answer_leaves, read_leaves, together};
    use crate::codec::any_bytes;
    use crate::storage::Leaves;
    use crate::types::ArcId;

    #[test]
    fn questions_and_answers_read_back() {
        let arcs = vec![ArcId(0), ArcId(9), ArcId(1023)];
        for question in [Question::Arcs(7, arcs.clone()), Question::Arcs(0, vec![]), Question::Leaves(ArcId(1023))] {
            assert_eq!(Question::decode(&question.encode()), Some(question));
        }
        let sum_of = |arc: ArcId| Some(u64::from(arc.0) * 3);
        let same = together(arcs.iter().filter_map(|arc| sum_of(*arc)));
        assert_eq!(Sums::decode(&answer_arcs(same, &arcs, sum_of)), Some(Sums::Same));
        let each = |sums: &[(u16, u64)]| Some(Sums::Each(sums.iter().map(|(arc, sum)| (ArcId(*arc), *sum)).collect()));
        assert_eq!(Sums::decode(&answer_arcs(1, &arcs, sum_of)), each(&[(0, 0), (9, 27), (1023, 3069)]));
        let knows_one = |arc: ArcId| sum_of(arc).filter(|_| arc.0 == 9);
        assert_eq!(Sums::decode(&answer_arcs(same, &arcs, knows_one)), each(&[(9, 27)]));
        assert_eq!(Sums::decode(&answer_arcs(same, &arcs, |_| None)), each(&[]));
        let leaves = Leaves::from([(0, vec![1, 2].into()), (15, vec![3].into())]);
        assert_eq!(read_leaves(&answer_leaves(Some(leaves.clone()))), Some(leaves));
        assert_eq!(read_leaves(&answer_leaves(None)), None);
        assert!(Question::Arcs(7, (0..1024).map(ArcId).collect()).encode().len() < 250, "as long as all is well");
    }

    #[test]
    fn any_bytes_are_answered_or_refused() {
        let samples = vec![
            Question::Arcs(7, vec![ArcId(3)]).encode(),
            answer_arcs(1, &[ArcId(3)], |_| Some(2)),
            answer_leaves(Some(Leaves::from([(0, vec![1, 2].into())]))),
        ];
        any_bytes::check(samples, |bytes| {
            let _ = (Question::decode(bytes), Sums::decode(bytes), read_leaves(bytes));
        });
    }
}
