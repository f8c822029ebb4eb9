//! What a dump says about the server that saved it, and whether it is only a part of that server's or cluster's data.

use annulus_base::types::{SLOTS, hash_slot};
use annulus_resp::parse_i64;

use crate::import::display_key;

/// From this RDB version on, a node of a cluster marks its dumps. Earlier ones are recognised by their keys.
const FIRST_MARKED_VERSION: u16 = 12;
/// Keys in this many slots do not leave a gap of [`MIN_GAP_SLOTS`] by chance.
const MIN_USED_SLOTS: usize = 500;
const MIN_GAP_SLOTS: usize = SLOTS as usize / 4;

/// The origin of a dump.
pub(super) struct DumpOrigin {
    version: u16,
    /// The name and version of the server.
    server: Option<String>,
    /// Seconds since the Unix epoch.
    saved_at: Option<i64>,
    is_aof_base: bool,
    is_marked_as_cluster: bool,
    has_other_databases: bool,
    /// By slot, whether it has a key. Empty before the first key.
    used_slots: Vec<bool>,
}

impl DumpOrigin {
    pub(super) fn new(version: u16) -> DumpOrigin {
        DumpOrigin {
            version,
            server: None,
            saved_at: None,
            is_aof_base: false,
            is_marked_as_cluster: false,
            has_other_databases: false,
            used_slots: Vec::new(),
        }
    }

    /// Takes an auxiliary field.
    pub(super) fn note_field(&mut self, name: &[u8], value: &[u8]) {
        match name {
            b"valkey-ver" => self.server = Some(format!("Valkey {}", display_key(value))),
            b"redis-ver" if self.server.is_none() => self.server = Some(format!("Redis {}", display_key(value))),
            b"ctime" => self.saved_at = parse_i64(value),
            b"aof-base" | b"aof-preamble" => self.is_aof_base = value == b"1",
            b"slot-info" | b"cluster-asm-task" => self.is_marked_as_cluster = true,
            _ => {}
        }
    }

    /// Records that the dump has the sizes of a slot, which only a node of a cluster saves.
    pub(super) fn note_slot_sizes(&mut self) {
        self.is_marked_as_cluster = true;
    }

    pub(super) fn note_database(&mut self, number: u64) {
        self.has_other_databases |= number > 0;
    }

    pub(super) fn note_key(&mut self, key: &[u8]) {
        self.used_slots.resize(usize::from(SLOTS), false);
        self.used_slots[usize::from(hash_slot(key).0)] = true;
    }

    /// Returns a line with the server and the age of the dump.
    pub(super) fn describe(&self, now_ms: u64) -> String {
        let server = self.server.as_deref().unwrap_or("an unnamed server");
        let when = match self.saved_at.map(|saved_at| ((now_ms / 1000) as i64).saturating_sub(saved_at)) {
            None => "at an unknown time".to_owned(),
            Some(age @ 0..) => format!("{} ago", rounded(age.unsigned_abs())),
            Some(age) => format!("{} ahead of this machine's clock", rounded(age.unsigned_abs())),
        };
        format!("the dump was saved by {server} {when} (RDB version {})", self.version)
    }

    /// Returns the reasons to think that the dump lacks data.
    pub(super) fn warnings(&self) -> Vec<String> {
        const OTHER_PRIMARIES: &str = "Import the dump of every primary, or use `annulus import --from`";
        let mut warnings = Vec::new();
        if self.is_aof_base {
            warnings.push(
                "this is the base file of an AOF, so it lacks all writes since the AOF was last rewritten. Create a \
                 complete dump with SAVE or `redis-cli --rdb FILE`"
                    .to_owned(),
            );
        }
        if self.is_marked_as_cluster {
            warnings.push(format!(
                "a node of a cluster saved this dump, so it has only the keys of that node's slots. {OTHER_PRIMARIES}"
            ));
        } else if let Some(gap) = self.unlikely_gap() {
            warnings.push(format!(
                "{gap} consecutive slots have no key, so a node of a cluster seems to have saved this dump. \
                 {OTHER_PRIMARIES}"
            ));
        }
        warnings
    }

    /// Returns the longest run of empty slots, if only a node of a cluster would have it.
    fn unlikely_gap(&self) -> Option<usize> {
        let used = self.used_slots.iter().filter(|is_used| **is_used).count();
        if self.version >= FIRST_MARKED_VERSION || self.has_other_databases || used < MIN_USED_SLOTS {
            return None;
        }
        self.used_slots.split(|is_used| *is_used).map(<[bool]>::len).max().filter(|gap| *gap >= MIN_GAP_SLOTS)
    }
}

/// Formats a duration in the largest unit of which it has at least two.
fn rounded(seconds: u64) -> String {
    let units = [("days", 86_400), ("hours", 3600), ("minutes", 60)];
    match units.into_iter().find(|(_, length)| seconds >= 2 * length) {
        Some((unit, length)) => format!("{} {unit}", seconds / length),
        None if seconds == 1 => "1 second".to_owned(),
        None => format!("{seconds} seconds"),
    }
}
