//! The classes of keyspace events, as `notify-keyspace-events` spells them.

use std::fmt;

/// A set of event classes and of the two kinds of channels.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct EventClasses(pub u32);

/// The letter of each bit, in the order in which Redis prints them.
const LETTERS: &[u8] = b"g$lshzxetdnKEm";

impl EventClasses {
    pub(super) const GENERIC: EventClasses = EventClasses::of(b"g");
    pub(super) const STRING: EventClasses = EventClasses::of(b"$");
    pub(super) const LIST: EventClasses = EventClasses::of(b"l");
    pub(super) const SET: EventClasses = EventClasses::of(b"s");
    pub(super) const HASH: EventClasses = EventClasses::of(b"h");
    pub(super) const SORTED_SET: EventClasses = EventClasses::of(b"z");
    pub(super) const EXPIRED: EventClasses = EventClasses::of(b"x");
    pub(super) const EVICTED: EventClasses = EventClasses::of(b"e");
    pub(super) const STREAM: EventClasses = EventClasses::of(b"t");
    pub(super) const MODULE: EventClasses = EventClasses::of(b"d");
    pub(super) const NEW_KEY: EventClasses = EventClasses::of(b"n");
    pub(super) const KEY_MISS: EventClasses = EventClasses::of(b"m");
    pub(super) const KEYSPACE: EventClasses = EventClasses::of(b"K");
    pub(super) const KEYEVENT: EventClasses = EventClasses::of(b"E");
    /// What `A` stands for.
    const ALL: EventClasses = EventClasses::of(b"g$lshzxetd");

    /// The reason why a value is refused.
    pub const INVALID: &str = "Invalid event class character. Use 'Ag$lshzxeKEtmdn'.";

    /// Returns the classes with these letters. Other letters are ignored.
    const fn of(letters: &[u8]) -> EventClasses {
        let (mut bits, mut pair) = (0, 0);
        while pair < letters.len() * LETTERS.len() {
            let bit = pair % LETTERS.len();
            bits |= ((letters[pair / LETTERS.len()] == LETTERS[bit]) as u32) << bit;
            pair += 1;
        }
        EventClasses(bits)
    }

    /// Parses the value of `notify-keyspace-events`.
    pub fn parse(text: &str) -> Option<EventClasses> {
        let class = |letter| if letter == b'A' { EventClasses::ALL } else { EventClasses::of(&[letter]) };
        text.bytes().map(class).try_fold(0, |all, one| (one.0 != 0).then_some(all | one.0)).map(EventClasses)
    }

    /// Whether all of `other` is in this set.
    pub(super) fn has(self, other: EventClasses) -> bool {
        self.0 & other.0 == other.0
    }

    /// Whether any event is published, which takes a class and a kind of channel.
    pub fn is_enabled(self) -> bool {
        let channels = EventClasses::KEYSPACE.0 | EventClasses::KEYEVENT.0;
        self.0 & channels != 0 && self.0 & !channels != 0
    }
}

impl fmt::Display for EventClasses {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut rest = self.0;
        if self.has(EventClasses::ALL) {
            f.write_str("A")?;
            rest &= !EventClasses::ALL.0;
        }
        let letters = LETTERS.iter().enumerate().filter(|(bit, _)| rest & (1 << bit) != 0);
        letters.into_iter().try_for_each(|(_, letter)| write!(f, "{}", char::from(*letter)))
    }
}

#[cfg(test)]
mod tests {
    use super::EventClasses;

    #[test]
    fn classes_are_printed_in_canonical_form() {
        let canonical = |text| EventClasses::parse(text).map(|classes| classes.to_string());
        for (text, printed) in [("", ""), ("Egx", "gxE"), ("KEA", "AKE"), ("mdtexzhsl$gEK", "AKEm"), ("AnK", "AnK")] {
            assert_eq!(canonical(text).as_deref(), Some(printed));
        }
        assert_eq!((canonical("Q"), canonical("K E"), canonical("é")), (None, None, None));
    }
}
