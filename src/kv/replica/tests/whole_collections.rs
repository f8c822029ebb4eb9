//! Tests of the small collections that repairs send with all their elements.

use annulus_base::types::{Database, ValueKind};
use annulus_model::causality::Record;
use annulus_model::collection::{Element, Hash};
use annulus_storage::{Access, Begin};

use crate::replica::large::CHUNK_TOMBSTONE;
use crate::replica::tests::deltas::{assert_stored, list, pair, pop, push};
use crate::replica::tests::harness::TestReplica;
use crate::replica::tests::replication::{REPAIR, merge_record, read_record};
use crate::replica::{Action, MAX_TXN_BYTES, MergeResult, Operand, Replica, is_small, lacks_elements};

fn cell(key: &str) -> Vec<u8> {
    Replica::cell(Database(0), key.as_bytes())
}

fn for_repair(node: &TestReplica, key: &str) -> Record {
    let mut bytes = Vec::new();
    node.replica.large().read_for_repair(&cell(key), &mut bytes).expect("readable");
    Record::decode(bytes).expect("a record")
}

fn store_hash(node: &TestReplica, key: &str, fields: usize) {
    let names: Vec<String> = (0..fields).map(|number| format!("{number:100}")).collect();
    let elements: Vec<_> =
        names.iter().map(|name| Element { name: name.as_bytes(), value: b"v", expiry: None, external: None }).collect();
    let mut value = Vec::new();
    Hash::put_all(&mut value, &elements);
    node.apply(0, key, Action::Store { kind: ValueKind::Hash, value: Operand::default(), expiry: None }, &value);
}

#[test]
fn collection_is_sent_whole_only_if_it_is_small_unchanged_and_complete() {
    let (source, target) = pair();
    (0..400).for_each(|number| drop(push(&source, number)));
    source.compact();
    assert_stored(&target, &for_repair(&source, "list"));
    assert!(list(&target).len() == 400 && list(&target) == list(&source));

    // The sender has read the record, and a write comes before it reads the chunks.
    let fetched = source.replica.fetch(vec![cell("list")]).expect("a sound disk");
    let mut stored = Vec::new();
    let copy = &mut |bytes: Option<&[u8]>| stored = bytes.expect("a record").to_vec();
    _ = source.replica.engine().read(&cell("list"), fetched.first(), copy).expect("readable");
    drop(push(&source, 400));
    let mut sent = Vec::new();
    source.replica.large().put_for_repair(&cell("list"), &Record::decode(stored).expect("a record").view(), &mut sent);
    assert!(lacks_elements(&Record::decode(sent).expect("a record").view()));

    let (source, _) = pair();
    store_hash(&source, "small", 100);
    assert!(!lacks_elements(&for_repair(&source, "small").view()));
    source.compact();
    let fetched = source.replica.fetch(vec![cell("small")]).expect("a sound disk");
    let key = cell("small");
    let (chunk, _) = source.chunks().swap_remove(0);
    let Ok(Begin::Ready(mut locked)) =
        source.replica.engine().begin(&[&key], &fetched, (Access::Change, MAX_TXN_BYTES))
    else {
        panic!("the key was fetched")
    };
    locked.put_companion(chunk, CHUNK_TOMBSTONE, -1);
    locked.commit().expect("a sound disk");
    assert!(lacks_elements(&for_repair(&source, "small").view()), "a bucket is lost");

    source.compact();
    store_hash(&source, "large", 650);
    let large = for_repair(&source, "large");
    assert!(lacks_elements(&large.view()) && !is_small(&large.view()));
}

#[test]
fn prepared_whole_version_shows_only_once_its_header_is_merged() {
    for is_salvaged in [false, true] {
        let (source, target) = pair();
        (0..400).for_each(|number| assert_stored(&target, &push(&source, number)));
        drop(pop(&source, 10));
        let header = read_record(&source, "list");
        assert_eq!(merge_record(&target, "list", &header.view(), REPAIR), MergeResult::MissingBase);
        target.replica.large().prepare_whole(&[(cell("list"), for_repair(&source, "list"))]).expect("readable");
        assert_eq!(list(&target).len(), 400);
        if is_salvaged {
            assert!(
                target
                    .replica
                    .salvage(&crate::replica::Damage::unknown(target.replica.layout()))
                    .expect("a sound disk")
            );
            assert_eq!(merge_record(&target, "list", &header.view(), REPAIR), MergeResult::MissingBase);
        } else {
            assert_stored(&target, &header);
            target.replica.large_store().forget_stored(&cell("list"), &header.view());
            target.compact_all();
            assert!(list(&target).len() == 390 && list(&target) == list(&source));
        }
    }
}
