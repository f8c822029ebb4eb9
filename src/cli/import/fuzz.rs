//! Random dumps and payloads with the types of Redis 8.10 and Valkey 9.2, for the import's parser and RESTORE's decoder.
//! `PROPTEST_CASES=100000` runs more cases, and `PROPTEST_RNG_SEED=n` repeats a run.

use std::collections::BTreeMap;

use annulus_frontend::command::payload::{decode, put_length, with_footer};
use annulus_model::causality::ClockSlew;
use annulus_model::collection::Hash;
use proptest::collection::{btree_map, vec};
use proptest::prelude::{ProptestConfig, Strategy, any, prop_oneof, proptest};
use proptest::sample::{Index, select};

use crate::import::error::RdbError;
use crate::import::large::SendError;
use crate::import::rdb::{RdbItem, RdbParser, RdbValue};
use crate::import::reader::RdbReader;

const LIMIT: usize = 1 << 16;

type Fields = BTreeMap<Vec<u8>, Vec<u8>>;

/// A hash and the way it is encoded.
#[derive(Clone, Debug)]
struct TemplateHash {
    fields: Fields,
    code: u8,
    id: u8,
    has_packed_names: bool,
}

fn template_hash(codes: &'static [u8]) -> impl Strategy<Value = TemplateHash> {
    let word = || prop_oneof![vec(any::<u8>(), 0..60), any::<i32>().prop_map(|number| number.to_string().into_bytes())];
    (btree_map(word(), word(), 1..80), select(codes), 0..128u8, any::<bool>())
        .prop_map(|(fields, code, id, has_packed_names)| TemplateHash { fields, code, id, has_packed_names })
}

fn length(count: usize) -> Vec<u8> {
    let mut out = Vec::new();
    put_length(count as u64, &mut out);
    out
}

fn strings<'a>(words: impl Iterator<Item = &'a Vec<u8>>) -> Vec<u8> {
    words.flat_map(|word| [length(word.len()), word.clone()].concat()).collect()
}

/// Encodes a listpack, as a string, of an optional small number and short words.
fn listpack<'a>(number: Option<u8>, words: impl Iterator<Item = &'a Vec<u8>>) -> Vec<u8> {
    let mut elements: Vec<Vec<u8>> = number.iter().map(|number| vec![*number, 1]).collect();
    elements
        .extend(words.map(|word| [&[0x80 | word.len() as u8][..], &word[..], &[word.len() as u8 + 1][..]].concat()));
    let body = elements.concat();
    let size = body.len() + 7;
    let header = [&(size as u32).to_le_bytes()[..], &(elements.len() as u16).to_le_bytes()[..]].concat();
    [length(size), header, body, vec![0xFF]].concat()
}

impl TemplateHash {
    fn plain_names(&self) -> Vec<u8> {
        [length(self.fields.len()), strings(self.fields.keys())].concat()
    }

    fn value(&self) -> Vec<u8> {
        let names = match self.code {
            29 | 31 if self.has_packed_names => [vec![0], listpack(None, self.fields.keys())].concat(),
            29 | 31 => [vec![1], self.plain_names()].concat(),
            30 => Vec::new(),
            _ => length(usize::from(self.id)),
        };
        let values =
            if self.code <= 30 { listpack(Some(self.id), self.fields.values()) } else { strings(self.fields.values()) };
        [names, values].concat()
    }

    fn body(&self) -> Vec<u8> {
        [vec![self.code], self.value()].concat()
    }

    /// A dump without a checksum, which has the hash twice.
    fn dump(&self) -> Vec<u8> {
        let template = [vec![242], length(usize::from(self.id)), self.plain_names()].concat();
        let pair = [vec![self.code, 1, b'k'], self.value()].concat();
        [b"REDIS0015".to_vec(), template, pair.repeat(2), vec![0xFF], vec![0; 8]].concat()
    }
}

/// A dump without a checksum, which has a path hash and then an ordinary one.
fn path_hash_dump(paths: &[Fields]) -> Vec<u8> {
    let mut dump = [b"VALKEY081\x17\x01p".to_vec(), length(paths.len())].concat();
    for fields in paths {
        let words = fields.iter().flat_map(|(name, value)| [name, value]);
        dump.extend([b"\x02/a".to_vec(), length(fields.len()), strings(words)].concat());
    }
    [dump, b"\x04\x01k\x01\x01f\x01v\xff".to_vec(), vec![0; 8]].concat()
}

fn paths() -> impl Strategy<Value = Vec<Fields>> {
    vec(btree_map(vec(any::<u8>(), 0..80), vec(any::<u8>(), 0..80), 0..5), 0..5)
}

/// Returns the fields that RESTORE finds in a payload.
fn restored(payload: &[u8]) -> Option<Fields> {
    let (_, value) = decode(payload, (LIMIT, ClockSlew::default())).ok()?;
    let hash = Hash::decode_or_empty(Some(&value)).ok()?;
    hash.elements().map(|field| field.ok().map(|field| (field.name.to_vec(), field.value.to_vec()))).collect()
}

/// Returns the fields that a node would get for a value, or `None` if it is refused.
fn sent(value: RdbValue) -> Option<Fields> {
    match value {
        RdbValue::Payload(payload) => restored(&payload),
        RdbValue::Large(large) => match large.single_payload() {
            Ok(payload) => restored(&payload?),
            Err(SendError::Refused(_)) => None,
            Err(SendError::Failed(error)) => panic!("a value that was scanned cannot be read again: {error}"),
        },
        RdbValue::Refused(_) => None,
    }
}

fn imported(dump: Vec<u8>, limit: usize) -> Result<Vec<Option<Fields>>, RdbError> {
    let mut parser = RdbParser::new(RdbReader::from_bytes(dump), limit)?;
    let mut values = Vec::new();
    loop {
        match parser.next()? {
            RdbItem::Pair(pair) => values.push(sent(pair.value)),
            RdbItem::End => return Ok(values),
            _ => {}
        }
    }
}

/// Like [`sent`], for a reply to DUMP.
fn scanned(payload: Vec<u8>) -> Result<Option<Fields>, RdbError> {
    match RdbParser::parse_payload(b"k".to_vec(), None, payload)? {
        RdbItem::Pair(pair) => Ok(sent(pair.value)),
        _ => panic!("a payload is a key"),
    }
}

fn damage() -> impl Strategy<Value = Vec<(Index, u8)>> {
    let byte = prop_oneof![any::<u8>(), select(&[0u8, 1, 29, 30, 31, 32, 0x80, 0x81, 0xC3, 242, 0xFF][..])];
    vec((any::<Index>(), byte), 1..4)
}

fn damaged(mut bytes: Vec<u8>, damage: &[(Index, u8)]) -> Vec<u8> {
    for (place, byte) in damage {
        *place.get_mut(&mut bytes) = *byte;
    }
    bytes
}

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn template_hashes_in_a_dump_keep_their_fields(hash in template_hash(&[29, 30, 31, 32]), limit in 0..3000usize) {
        assert_eq!(imported(hash.dump(), limit).expect("a valid dump"), vec![Some(hash.fields.clone()); 2]);
    }

    #[test]
    fn template_hashes_in_a_payload_keep_their_fields(hash in template_hash(&[29, 31])) {
        let payload = with_footer(hash.body(), 15);
        assert_eq!(restored(&payload).as_ref(), Some(&hash.fields));
        assert_eq!(scanned(payload).expect("a valid payload").as_ref(), Some(&hash.fields));
    }

    #[test]
    fn path_hashes_are_skipped(paths in paths()) {
        let next = Fields::from([(b"f".to_vec(), b"v".to_vec())]);
        assert_eq!(imported(path_hash_dump(&paths), LIMIT).expect("a valid dump"), [None, Some(next)]);
    }

    #[test]
    fn unknown_type_in_a_payload_refuses_only_its_key(code in 33..200u8, value in vec(any::<u8>(), 0..40)) {
        assert_eq!(scanned(with_footer([vec![code], value].concat(), 16)).expect("a refused key"), None);
    }

    #[test]
    fn truncated_dumps_are_refused(hash in template_hash(&[29, 30, 31, 32]), paths in paths(), end in any::<Index>()) {
        for mut dump in [hash.dump(), path_hash_dump(&paths)] {
            dump.truncate(end.index(dump.len()));
            assert!(matches!(imported(dump, LIMIT), Err(RdbError::Truncated { .. } | RdbError::NotRdb)));
        }
    }

    /// The first pass of an import has the limit 0, and has to find every error before the second one writes.
    #[test]
    fn both_passes_agree_on_a_damaged_dump(
        hash in template_hash(&[29, 30, 31, 32]),
        paths in paths(),
        damage in damage(),
    ) {
        for dump in [hash.dump(), path_hash_dump(&paths)] {
            let dump = damaged(dump, &damage);
            assert_eq!(imported(dump.clone(), 0).ok(), imported(dump, LIMIT).ok());
        }
    }

    #[test]
    fn import_and_restore_agree_on_a_damaged_payload(hash in template_hash(&[29, 31]), damage in damage()) {
        let payload = with_footer([vec![hash.code], damaged(hash.value(), &damage)].concat(), 15);
        if let Ok(fields) = scanned(payload.clone()) {
            assert_eq!(fields, restored(&payload));
        }
    }
}
