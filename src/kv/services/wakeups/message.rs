//! The messages that register blocked clients and wake them.
//!
//! ```text
//! request   purpose u8 | item ..
//! item      database u8 | varint length, key | awaited | demand
//! awaited   0 (list) | 1 (sorted set) | 2 (stream entries) | 3, varint length, name (consumer group)
//! demand    0 (none) | 1, varint microseconds waited, varint milliseconds and varint sequence number of a stream ID
//! answer    empty or, to a check, one byte per item: 1 if the key has something for it
//! ```

use std::time::Duration;

use annulus_base::codec::{Reader, put_bytes, put_varint};
use annulus_base::types::{DATABASES, Database};
use annulus_model::collection::stream::StreamId;

use crate::replica::{Awaited, Demand, Interest, Replica};

/// Maximum number of items in a request.
const MAX_ITEMS: usize = 512;
/// A request takes no further item once its keys are this long.
const TARGET_BYTES: usize = 256 << 10;

/// What a request asks for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Purpose {
    /// Registers the items that have a demand, and cancels the others.
    Register = 0,
    /// Asks for which items the receiver's replica has something.
    Check = 1,
    /// A check that also renews the registrations.
    Renew = 2,
    /// Wakes the receiver's clients.
    Wake = 3,
}

/// An interest, with the demand of the sender's clients if there are any.
pub(super) type Item = (Interest, Option<Demand>);

/// A request about blocked clients.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct WakeupRequest {
    pub(super) purpose: Purpose,
    pub(super) items: Vec<Item>,
}

impl WakeupRequest {
    /// Takes as many of `items` as fit into one request. Returns `None` if there are none.
    pub(super) fn fill(purpose: Purpose, items: &mut impl Iterator<Item = Item>) -> Option<WakeupRequest> {
        let mut taken = Vec::new();
        let mut bytes = 0;
        while taken.len() < MAX_ITEMS
            && bytes < TARGET_BYTES
            && let Some(item) = items.next()
        {
            bytes += item.0.bytes();
            taken.push(item);
        }
        (!taken.is_empty()).then_some(WakeupRequest { purpose, items: taken })
    }

    pub(super) fn encode(&self) -> Vec<u8> {
        let mut out = vec![self.purpose as u8];
        for (interest, demand) in &self.items {
            let (database, key) = interest.key();
            out.push(database.0);
            put_bytes(&mut out, key);
            out.push(match interest.awaited {
                Awaited::List => 0,
                Awaited::SortedSet => 1,
                Awaited::Entries => 2,
                Awaited::Group(_) => 3,
            });
            if let Some(group) = interest.awaited.group() {
                put_bytes(&mut out, group);
            }
            out.push(u8::from(demand.is_some()));
            if let Some(Demand { waited, after }) = demand {
                let waited = u64::try_from(waited.as_micros()).unwrap_or(u64::MAX);
                [waited, after.ms, after.seq].into_iter().for_each(|number| put_varint(&mut out, number));
            }
        }
        out
    }

    /// Returns `None` if `bytes` is malformed.
    pub(super) fn decode(bytes: &[u8]) -> Option<WakeupRequest> {
        let mut reader = Reader::new(bytes);
        let purposes = [Purpose::Register, Purpose::Check, Purpose::Renew, Purpose::Wake];
        let purpose = *purposes.get(usize::from(reader.u8().ok()?))?;
        let mut items = Vec::new();
        while !reader.is_empty() && items.len() < MAX_ITEMS {
            items.push(read_item(&mut reader)?);
        }
        reader.is_empty().then_some(WakeupRequest { purpose, items })
    }
}

fn read_item(reader: &mut Reader<'_>) -> Option<Item> {
    let database = Database(reader.u8().ok().filter(|number| *number < DATABASES)?);
    let cell = Replica::cell(database, reader.prefixed().ok()?);
    let awaited = match reader.u8().ok()? {
        0 => Awaited::List,
        1 => Awaited::SortedSet,
        2 => Awaited::Entries,
        3 => Awaited::Group(reader.prefixed().ok()?.to_vec()),
        _ => return None,
    };
    let demand = match reader.u8().ok()? {
        0 => None,
        1 => Some(Demand {
            waited: Duration::from_micros(reader.varint().ok()?),
            after: StreamId { ms: reader.varint().ok()?, seq: reader.varint().ok()? },
        }),
        _ => return None,
    };
    Some((Interest { cell, awaited }, demand))
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use annulus_base::codec::any_bytes;
    use annulus_base::types::Database;
    use annulus_model::collection::stream::StreamId;

    use super::{Item, MAX_ITEMS, Purpose, TARGET_BYTES, WakeupRequest};
    use crate::replica::{Awaited, Demand, Interest, Replica};

    fn item(key: &[u8], awaited: Awaited, demand: Option<Demand>) -> Item {
        (Interest { cell: Replica::cell(Database(17), key), awaited }, demand)
    }

    #[test]
    fn encoding_is_stable_and_any_bytes_are_refused_or_read() {
        let demand = Demand { waited: Duration::from_micros(5), after: StreamId { ms: 6, seq: 7 } };
        let items = vec![
            item(b"l", Awaited::List, None),
            item(b"z", Awaited::SortedSet, None),
            item(b"s", Awaited::Entries, Some(demand)),
            item(b"s", Awaited::Group(b"g".to_vec()), None),
        ];
        let request = WakeupRequest { purpose: Purpose::Renew, items };
        let bytes = b"\x02\x11\x01l\0\0\x11\x01z\x01\0\x11\x01s\x02\x01\x05\x06\x07\x11\x01s\x03\x01g\0";
        assert_eq!(request.encode(), bytes);
        assert_eq!(WakeupRequest::decode(bytes), Some(request));
        any_bytes::check(vec![bytes.to_vec()], |bytes| {
            assert!(WakeupRequest::decode(bytes).is_none_or(|request| request.encode() == bytes));
        });
    }

    #[test]
    fn requests_are_limited_in_items_and_bytes() {
        let sizes = |key_bytes: usize, count: usize| {
            let mut items = std::iter::repeat_n(item(&vec![0; key_bytes], Awaited::List, None), count);
            let requests = std::iter::from_fn(|| WakeupRequest::fill(Purpose::Register, &mut items));
            requests.map(|request| WakeupRequest::decode(&request.encode()).unwrap().items.len()).collect::<Vec<_>>()
        };
        assert_eq!(sizes(1, MAX_ITEMS + 1), [MAX_ITEMS, 1]);
        assert_eq!(sizes(TARGET_BYTES / 2, 3), [2, 1]);
    }
}
