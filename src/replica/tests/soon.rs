//! Keys that are locked when they are first needed.

use crate::replica::Soon;
use crate::replica::tests::life::{Life, key_set};

#[test]
fn only_a_few_keys_are_locked_late() {
    let (life, names) = (Life::first(1), ["a", "b", "c", "d", "e"]);
    let (few, many) = (key_set(&names[..4]), key_set(&names));
    assert!(Soon::new(&life.replica, &few).is_some_and(|mut soon| soon.lock().is_some()));
    assert!(Soon::new(&life.replica, &many).is_none());
}

#[test]
fn a_key_that_another_one_has_locked_is_refused_for_good() {
    let (life, keys) = (Life::first(1), key_set(&["a"]));
    let mut soon = Soon::new(&life.replica, &keys).expect("one key");
    let other = life.lock(&keys);
    assert!(soon.lock().is_none() && soon.is_refused());
    drop(other);
    assert!(soon.lock().is_none());
}
