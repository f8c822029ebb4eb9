//! What two members say to each other when they compare their copies: cold messages of [`TOPIC`].
//!
//! ```text
//! request   0 u8 | life u64, of the asker       answer: the life before that u64, as the member asked has heard of it; zero if it has not
//! request   1 u8 | question
//! request   2 u8 | step u8 | time u64 | arcs u16 each                    answer: 1 for each arc of which it is done, else 0
//! request   5 u8 | question                                              the answer ends with a u8: 1 if the copies that it tells of do not count
//! request   3 and 4 u8                                                   what copies add up to: see `sums`
//! question  arc u16 | purge floor u64 | reaped until u64 | from, prefixed | to, prefixed | count, varint | count x mark u64
//! answer    purge floor u64 | fence u64 | next, prefixed; none at the end of the stretch
//!           unknown marks, a bit for each, lowest first | count, varint | count x (database u8, key prefixed, record prefixed)
//! ```
//!
//! Little endian. `from`, `to` and `next` are keys of the engine; the marks are those of [`crate::causality::mark`], in the order of
//! these keys. The answer holds what none of the marks stands for, of the stretch up to `next`; marks of later keys are to be sent
//! again. Answers are not read as they come: [`Answer::decode`] checks all of one, and its records are views of the frame.

use crate::causality::{Common, Time};
use crate::codec::{DecodeError, Reader, put_bytes, put_u16, put_u64, put_varint};
use crate::repair::sums;
use crate::replica::PurgeStep;
use crate::storage::ScanRange;
use crate::types::{ArcId, Database, Incarnation};
use crate::wire::{self, Frame, Message};

/// The topic of these messages.
pub const TOPIC: u8 = 3;

/// Most marks of a question: half a megabyte.
pub(super) const MARKS: usize = 1 << 16;

/// What the asker has of a stretch of an arc.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Question {
    /// Whether the answer is to say if the copies that it tells of count.
    pub(super) asks_for_doubt: bool,
    pub(super) arc: ArcId,
    pub(super) common: Common,
    pub(super) range: ScanRange,
    pub(super) marks: Vec<u64>,
}

/// What the member asked has of it beside that.
#[derive(Clone, Debug)]
pub(super) struct Answer<'a> {
    /// Its purge floor of the arc. If it is greater than that of the question, nothing else is told.
    pub(super) floor: Time,
    pub(super) fence: Time,
    /// Where the answer ends; `None` at the end of the stretch.
    pub(super) next: Option<&'a [u8]>,
    /// Whether its copies may lack what others count on.
    pub(super) is_aside: bool,
    unknown: &'a [u8],
    records: Reader<'a>,
    count: usize,
}

/// A record that the asker has not, or not so.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Told<'a> {
    pub(super) database: Database,
    pub(super) key: &'a [u8],
    pub(super) record: &'a [u8],
}

impl Question {
    fn encode(&self) -> Vec<u8> {
        let Question { asks_for_doubt, arc, common, range, marks } = self;
        let mut bytes = Vec::with_capacity(64 + range.from.len() + range.to.len() + 8 * marks.len());
        bytes.push(if *asks_for_doubt { 5 } else { 1 });
        put_u16(&mut bytes, arc.0);
        put_u64(&mut bytes, common.floor.0);
        put_u64(&mut bytes, common.until_ms);
        put_bytes(&mut bytes, &range.from);
        put_bytes(&mut bytes, &range.to);
        put_varint(&mut bytes, marks.len() as u64);
        marks.iter().for_each(|mark| put_u64(&mut bytes, *mark));
        bytes
    }

    fn decode(bytes: &[u8], asks_for_doubt: bool) -> Option<Question> {
        let mut reader = Reader::new(bytes);
        let question = Question::read(&mut reader).ok()??;
        reader.end().ok()?;
        Some(Question { asks_for_doubt, ..question })
    }

    fn read(reader: &mut Reader<'_>) -> Result<Option<Question>, DecodeError> {
        let arc = ArcId(reader.u16()?);
        let common = Common { floor: Time(reader.u64()?), until_ms: reader.u64()? };
        let range = ScanRange { from: reader.prefixed()?.to_vec(), to: reader.prefixed()?.to_vec() };
        let count = usize::try_from(reader.varint()?).unwrap_or(usize::MAX);
        if count > MARKS || count * 8 != reader.remaining() {
            return Ok(None);
        }
        let marks = (0..count).map(|_| reader.u64()).collect::<Result<_, _>>()?;
        Ok(Some(Question { asks_for_doubt: false, arc, common, range, marks }))
    }
}

/// What is asked.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Request {
    /// Which life of the asker came before this one?
    Life(Incarnation),
    /// What do you have beside this?
    Compare(Question),
    /// Do a step of a purge round.
    Purge(Purge),
    /// What do your copies add up to?
    Sums(sums::Question),
}

/// A step of a purge round.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Purge {
    pub(super) step: PurgeStep,
    pub(super) time: Time,
    pub(super) arcs: Vec<ArcId>,
}

impl Purge {
    fn encode(&self) -> Vec<u8> {
        let mut bytes = vec![2, self.step as u8];
        put_u64(&mut bytes, self.time.0);
        self.arcs.iter().for_each(|arc| put_u16(&mut bytes, arc.0));
        bytes
    }

    fn decode(bytes: &[u8]) -> Option<Purge> {
        let mut reader = Reader::new(bytes);
        let step = match reader.u8().ok()? {
            0 => PurgeStep::Close,
            1 => PurgeStep::Vote,
            2 => PurgeStep::Fence,
            3 => PurgeStep::Floor,
            _ => return None,
        };
        let time = Time(reader.u64().ok()?);
        let count = reader.remaining() / 2;
        let arcs = (0..count).map(|_| reader.u16().map(ArcId)).collect::<Result<_, _>>().ok()?;
        reader.end().ok()?;
        Some(Purge { step, time, arcs })
    }
}

impl Request {
    pub(super) fn encode(&self) -> Vec<u8> {
        match self {
            Request::Life(life) => [&[0][..], &life.0.to_le_bytes()].concat(),
            Request::Compare(question) => question.encode(),
            Request::Purge(purge) => purge.encode(),
            Request::Sums(question) => question.encode(),
        }
    }

    /// `None` if the bytes are none.
    pub(super) fn decode(bytes: &[u8]) -> Option<Request> {
        match bytes.split_first()? {
            (0, life) => Some(Request::Life(Incarnation(u64::from_le_bytes(life.try_into().ok()?)))),
            (tag @ (1 | 5), question) => Question::decode(question, *tag == 5).map(Request::Compare),
            (2, purge) => Purge::decode(purge).map(Request::Purge),
            (&(sums::ARCS | sums::LEAVES_OF), _) => sums::Question::decode(bytes).map(Request::Sums),
            _ => None,
        }
    }
}

/// The message that asks which life came before `life`, the one at hand.
#[must_use]
pub fn ask_life(life: Incarnation) -> Message {
    Message::cold(TOPIC, &Request::Life(life).encode())
}

/// What a member has answered to that; `None` if it is no answer.
#[must_use]
pub fn told_life(frame: &Frame) -> Option<Incarnation> {
    match wire::Answer::decode(frame) {
        Ok(wire::Answer::Cold { topic: TOPIC, bytes }) => Some(Incarnation(u64::from_le_bytes(bytes.try_into().ok()?))),
        _ => None,
    }
}

/// An answer that grows record by record.
pub(super) struct Reply {
    records: Vec<u8>,
    count: usize,
}

impl Reply {
    pub(super) fn new() -> Self {
        Reply { records: Vec::new(), count: 0 }
    }

    pub(super) fn push(&mut self, told: Told<'_>) {
        self.records.push(told.database.0);
        put_bytes(&mut self.records, told.key);
        put_bytes(&mut self.records, told.record);
        self.count += 1;
    }

    pub(super) fn bytes(&self) -> usize {
        self.records.len()
    }

    /// The whole answer; `unknown` says of each mark whether it stands for nothing.
    pub(super) fn finish(self, (floor, fence): (Time, Time), next: Option<&[u8]>, unknown: &[bool]) -> Vec<u8> {
        let mut bytes = Vec::with_capacity(64 + unknown.len() / 8 + self.records.len());
        put_u64(&mut bytes, floor.0);
        put_u64(&mut bytes, fence.0);
        put_bytes(&mut bytes, next.unwrap_or_default());
        let bits = |eight: &[bool]| (0..).zip(eight).fold(0, |bits, (place, bit)| bits | u8::from(*bit) << place);
        bytes.extend(unknown.chunks(8).map(bits));
        put_varint(&mut bytes, self.count as u64);
        bytes.extend(self.records);
        bytes
    }
}

impl<'a> Answer<'a> {
    /// The answer to a question of `marks` marks; `None` if the bytes are none.
    pub(super) fn decode(bytes: &'a [u8], marks: usize) -> Option<Answer<'a>> {
        let mut reader = Reader::new(bytes);
        let (floor, fence) = (Time(reader.u64().ok()?), Time(reader.u64().ok()?));
        let next = reader.prefixed().ok()?;
        let unknown = reader.bytes(marks.div_ceil(8)).ok()?;
        let count = usize::try_from(reader.varint().ok()?).ok().filter(|count| *count <= reader.remaining())?;
        let records = reader;
        for _ in 0..count {
            read_told(&mut reader)?;
        }
        let is_aside = reader.remaining() > 0 && reader.u8().ok()? != 0;
        reader.end().ok()?;
        let next = Some(next).filter(|next| !next.is_empty());
        Some(Answer { floor, fence, next, is_aside, unknown, records, count })
    }

    /// Whether the mark at `index` stands for nothing there.
    pub(super) fn is_unknown(&self, index: usize) -> bool {
        self.unknown.get(index / 8).is_some_and(|byte| byte & (1 << (index % 8)) != 0)
    }

    /// The records, in the order of the engine's keys.
    pub(super) fn records(&self) -> impl Iterator<Item = Told<'a>> + Clone + use<'a> {
        let mut reader = self.records;
        // Cannot fail: all were checked when this was made.
        (0..self.count).map_while(move |_| read_told(&mut reader))
    }
}

fn read_told<'a>(reader: &mut Reader<'a>) -> Option<Told<'a>> {
    let database = Database(reader.u8().ok()?);
    let (key, record) = (reader.prefixed().ok()?, reader.prefixed().ok()?);
    database.is_stored().then_some(Told { database, key, record })
}

#[cfg(test)]
mod tests {
    use super::{Answer, Question, Reply, Request, Told};
    use crate::causality::{Common, Time};
    use crate::codec::any_bytes;
    use crate::storage::ScanRange;
    use crate::types::{ArcId, Database, Incarnation};

    fn question() -> Request {
        Request::Compare(Question {
            asks_for_doubt: false,
            arc: ArcId(0x0102),
            common: Common { floor: Time(3), until_ms: 4 },
            range: ScanRange { from: b"from".into(), to: b"to".into() },
            marks: vec![5, u64::MAX],
        })
    }

    #[test]
    fn questions_and_answers_read_back() {
        let Request::Compare(plain) = question() else { panic!("it is one") };
        let asks_more = Request::Compare(Question { asks_for_doubt: true, ..plain });
        for request in [question(), asks_more, Request::Life(Incarnation(7))] {
            assert_eq!(Request::decode(&request.encode()), Some(request));
        }
        let told = [("a", "record"), ("b", "")].map(|(key, record)| Told {
            database: Database(7),
            key: key.as_bytes(),
            record: record.as_bytes(),
        });
        let mut reply = Reply::new();
        told.into_iter().for_each(|told| reply.push(told));
        let unknown: Vec<bool> = (0..19).map(|index| index % 3 == 0).collect();
        let bytes = reply.finish((Time(8), Time(9)), Some(b"next"), &unknown);
        let answer = Answer::decode(&bytes, 19).expect("an answer");
        assert_eq!((answer.floor, answer.fence, answer.next), (Time(8), Time(9), Some(&b"next"[..])));
        assert_eq!((0..19).map(|index| answer.is_unknown(index)).collect::<Vec<_>>(), unknown);
        assert_eq!(answer.records().collect::<Vec<_>>(), told);
        assert!(!answer.is_aside && Answer::decode(&[&bytes[..], &[1]].concat(), 19).is_some_and(|told| told.is_aside));
        assert!(Answer::decode(&bytes, 200).is_none() && Answer::decode(&bytes[..bytes.len() - 1], 19).is_none());
    }

    #[test]
    fn the_bytes_are_those_of_their_format() {
        let text: String = question().encode().iter().map(|byte| format!("{byte:02x}")).collect();
        let expected = "010201030000000000000004000000000000000466726f6d02746f020500000000000000ffffffffffffffff";
        assert_eq!(text, expected);
    }

    #[test]
    fn any_bytes_are_refused_or_read() {
        let mut reply = Reply::new();
        reply.push(Told { database: Database(1), key: b"key", record: b"record" });
        let samples = vec![question().encode(), reply.finish((Time(1), Time(2)), None, &[true; 9])];
        any_bytes::check(samples, |bytes| {
            if let Some(Request::Compare(question)) = Request::decode(bytes) {
                assert!(question.marks.len() <= bytes.len() / 8);
            }
            if let Some(answer) = Answer::decode(bytes, 9) {
                assert!(answer.records().count() <= bytes.len() && !answer.is_unknown(1 << 20));
            }
        });
    }
}
