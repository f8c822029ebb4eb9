//! The manifest of a backup, and the names of backups and their objects.
//!
//! ```text
//! annulus-backup VERSION SHA-256 of the rest, in hex \n | JSON
//! ```
//!
//! The version covers all objects that the manifest names. Version 2 adds function libraries, and version 3 siblings.
//! The lowest possible one is written, so that an earlier release reads other backups, and never restores a part of one.
//! Users and settings need no version, because they are restored only on request. Nor do the tokens of snapshots.
//!
//! Version 4 marks a backup that steps start from. Releases up to 0.4.0 do not know steps, and their `--keep` leaves alone
//! only what they cannot read.

use std::collections::{BTreeMap, HashMap};

use annulus_frontend::command::BUILT_IN_DEFAULT;
use annulus_frontend::session::DEFAULT_USER;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use indicatif::HumanBytes;
use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};

use crate::backup::error::{BackupError, Result};
use crate::backup::location::{DATA, Location, MANIFESTS};
use crate::backup::progress::contents;
use crate::backup::step::{StepId, StepPart};

const MAGIC: &str = "annulus-backup";
const VERSION: u32 = 4;
const VERSION_WITHOUT_STEP: u32 = 3;
const VERSION_WITHOUT_SIBLINGS: u32 = 2;
const VERSION_WITHOUT_LIBRARIES: u32 = 1;
const UNREADABLE: &str = "is damaged: it is not a manifest";
/// The form of a backup's id: 0 stands for a digit, and x for a hex digit.
const ID_PATTERN: &str = "00000000T000000.000Z-xxxxxxxx";

/// Describes one complete backup.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Manifest {
    pub(super) id: String,
    pub(super) cluster: String,
    /// The time of the snapshot, in milliseconds since the Unix epoch.
    pub(super) time_ms: u64,
    pub(super) ranges: Vec<SlotRange>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(super) libraries: Vec<Base64>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(super) users: Vec<StoredUser>,
    /// The cluster-wide settings.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(super) settings: BTreeMap<String, String>,
    /// Whether `settings` is empty because the cluster had none. Releases up to 0.3.0 do not record that.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(super) has_default_settings: bool,
    /// Whether it was taken during a restore, and so may lack keys. Releases up to 0.4.0 do not record that.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(super) is_partial: bool,
    /// The step that shares its snapshot, if `annulus backup --follow` has taken it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) step: Option<StepId>,
    /// Describes the [versions](crate::backup::value_versions) of its large values, if it has a step and any such values.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) versions: Option<StepPart>,
}

/// What a cluster has beside keys, as in a [`Manifest`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Metadata {
    pub(super) libraries: Vec<Base64>,
    users: Vec<StoredUser>,
    settings: BTreeMap<String, String>,
    has_default_settings: bool,
}

/// Names with their values.
pub(super) type Pairs = Vec<[Vec<u8>; 2]>;

impl Metadata {
    /// `None` stands for what the node has not revealed.
    pub(super) fn new(libraries: &[Vec<u8>], users: Option<Pairs>, settings: Option<Pairs>) -> Metadata {
        let user = |[name, rules]: [Vec<u8>; 2]| StoredUser { name: Base64(name), rules: Base64(rules) };
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
        Metadata {
            libraries: libraries.iter().cloned().map(Base64).collect(),
            users: users
                .map(|listed| StoredUser::with_default(listed.into_iter().map(user).collect()))
                .unwrap_or_default(),
            has_default_settings: settings.as_ref().is_some_and(Vec::is_empty),
            settings: settings.iter().flatten().map(|[name, value]| (text(name), text(value))).collect(),
        }
    }

    pub(super) fn checksum(&self) -> String {
        checksum(&serde_json::to_vec(self).expect("it has only strings as map keys"))
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct StoredUser {
    pub(super) name: Base64,
    /// As in an ACL file, with the hashes of passwords.
    pub(super) rules: Base64,
}

impl StoredUser {
    /// The default user of a cluster that has never changed it. A node does not list it.
    pub(super) fn built_in_default() -> StoredUser {
        StoredUser { name: Base64(DEFAULT_USER.to_vec()), rules: Base64(BUILT_IN_DEFAULT.to_vec()) }
    }

    /// Completes the users that a node has listed.
    pub(super) fn with_default(mut users: Vec<StoredUser>) -> Vec<StoredUser> {
        if users.iter().all(|user| user.name.0 != DEFAULT_USER) {
            users.push(StoredUser::built_in_default());
        }
        users
    }
}

/// Text that is stored in base64, because it need not be UTF-8.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(into = "String", try_from = "String")]
pub(super) struct Base64(pub(super) Vec<u8>);

impl From<Base64> for String {
    fn from(text: Base64) -> String {
        STANDARD.encode(text.0)
    }
}

impl TryFrom<String> for Base64 {
    type Error = base64::DecodeError;

    fn try_from(encoded: String) -> Result<Base64, Self::Error> {
        STANDARD.decode(encoded).map(Base64)
    }
}

/// The keys of a range of slots.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct SlotRange {
    /// The first and the last slot.
    pub(super) slots: (u16, u16),
    pub(super) keys: u64,
    /// Oldest first.
    pub(super) layers: Vec<Layer>,
    /// The objects that hold chunks of the current values, by name.
    pub(super) packs: BTreeMap<String, Pack>,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(super) has_siblings: bool,
    /// The token of the snapshot, if the range is a complete copy of it. The next backup asks what has changed since.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) snapshot: Option<String>,
}

/// A sorted run of records.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Layer {
    pub(super) records: u64,
    pub(super) objects: Vec<Object>,
}

/// A data object.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Object {
    pub(super) name: String,
    pub(super) bytes: u64,
}

/// An object of chunks.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Pack {
    pub(super) bytes: u64,
    /// The bytes of the chunks that this backup uses.
    pub(super) used_bytes: u64,
}

/// The sizes of the data objects that a location holds.
pub(super) struct Inventory(HashMap<String, u64>);

impl Inventory {
    pub(super) async fn take(location: &Location) -> Result<Inventory> {
        Ok(Inventory(location.list(DATA).await?.into_iter().map(|object| (object.name, object.bytes)).collect()))
    }

    /// Checks that every object of a range exists and has the right size.
    pub(super) fn check(&self, location: &Location, range: &SlotRange) -> Result<()> {
        range.objects().try_for_each(|(name, bytes)| match self.0.get(name) {
            Some(found) if *found == bytes => Ok(()),
            Some(found) => Err(location.damaged(DATA, name, format!("has {found} bytes instead of {bytes}"))),
            None => Err(location.damaged(DATA, name, "is missing")),
        })
    }
}

impl SlotRange {
    /// Returns the name and size of every object that the range needs.
    pub(super) fn objects(&self) -> impl Iterator<Item = (&str, u64)> {
        let of_layers = self.layers.iter().flat_map(|layer| &layer.objects);
        let packs = self.packs.iter().map(|(name, pack)| (name.as_str(), pack.bytes));
        of_layers.map(|object| (object.name.as_str(), object.bytes)).chain(packs)
    }
}

impl Manifest {
    pub(super) fn set_metadata(&mut self, metadata: Metadata) {
        self.libraries = metadata.libraries;
        self.users = metadata.users;
        self.settings = metadata.settings;
        self.has_default_settings = metadata.has_default_settings;
    }

    /// Returns a line that says that the backup is in this `state`.
    pub(super) fn summary(&self, state: &str) -> String {
        let contents = contents(self.keys(), self.libraries.len());
        format!("backup {} is {state}: {contents}, {}", self.id, HumanBytes(self.bytes()))
    }

    pub(super) fn keys(&self) -> u64 {
        self.ranges.iter().map(|range| range.keys).sum()
    }

    /// Returns the users, or none if they are unknown. Releases up to 0.4.0 leave out an unchanged default user.
    pub(super) fn all_users(&self) -> Vec<StoredUser> {
        if self.users.is_empty() { Vec::new() } else { StoredUser::with_default(self.users.clone()) }
    }

    /// Whether the backup could read the settings, so that any which it lacks had no cluster-wide value.
    pub(super) fn has_settings(&self) -> bool {
        self.has_default_settings || !self.settings.is_empty()
    }

    /// Returns the name and size of every object that the backup needs.
    pub(super) fn objects(&self) -> impl Iterator<Item = (&str, u64)> {
        self.ranges.iter().flat_map(SlotRange::objects)
    }

    /// Returns the size of all its objects, shared ones included.
    pub(super) fn bytes(&self) -> u64 {
        self.objects().map(|(_, bytes)| bytes).sum()
    }

    /// Returns the size of the objects that this backup wrote itself.
    pub(super) fn new_bytes(&self) -> u64 {
        self.objects().filter(|(name, _)| writer_of(name) == Some(&self.id)).map(|(_, bytes)| bytes).sum()
    }

    /// Returns the ids of a location's backups, oldest first.
    pub(super) async fn list(location: &Location) -> Result<Vec<String>> {
        Ok(location.list(MANIFESTS).await?.into_iter().map(|object| object.name).filter(|name| is_id(name)).collect())
    }

    /// Returns `wanted` if the location has that backup, or else the id of the latest one.
    pub(super) async fn choose(location: &Location, wanted: Option<&str>) -> Result<String> {
        let mut ids = Manifest::list(location).await?;
        let why = match (wanted, ids.is_empty()) {
            (Some(id), _) if ids.iter().any(|found| found == id) => return Ok(id.to_owned()),
            (Some(id), _) => format!("{location} has no backup {id}; `annulus backups` lists those that it has"),
            (None, false) => return Ok(ids.pop().unwrap_or_default()),
            (None, true) => match location.list(DATA).await?.iter().rev().find_map(|object| writer_of(&object.name)) {
                Some(id) => {
                    let what = "is missing, so that backup is incomplete; there is no other";
                    return Err(location.damaged(MANIFESTS, id, what));
                }
                None => format!("{location} holds no backup"),
            },
        };
        Err(BackupError::Refused(why))
    }

    pub(super) async fn load(location: &Location, id: &str) -> Result<Manifest> {
        let damaged = |what| location.damaged(MANIFESTS, id, what);
        let manifest = Manifest::decode(&location.get(MANIFESTS, id).await?).map_err(damaged)?;
        if manifest.id == id { Ok(manifest) } else { Err(damaged("is the manifest of another backup".to_owned())) }
    }

    pub(super) async fn store(&self, location: &Location) -> Result<()> {
        let version = if self.step.is_some() {
            VERSION
        } else if self.ranges.iter().any(|range| range.has_siblings) {
            VERSION_WITHOUT_STEP
        } else if self.libraries.is_empty() {
            VERSION_WITHOUT_LIBRARIES
        } else {
            VERSION_WITHOUT_SIBLINGS
        };
        location.put(MANIFESTS, &self.id, add_checksum(self, MAGIC, version)).await
    }

    fn decode(bytes: &[u8]) -> Result<Manifest, String> {
        serde_json::from_str(verify_checksum(bytes, MAGIC, VERSION)?).map_err(|_| UNREADABLE.to_owned())
    }
}

/// Encodes `value` as JSON, after a line with its checksum.
pub(super) fn add_checksum(value: &impl Serialize, magic: &str, version: u32) -> Vec<u8> {
    let json = serde_json::to_string(value).expect("it has only strings as map keys") + "\n";
    format!("{magic} {version} {}\n{json}", checksum(json.as_bytes())).into_bytes()
}

/// Returns the SHA-256 in hex.
pub(super) fn checksum(bytes: &[u8]) -> String {
    Sha256::digest(bytes).iter().map(|byte| format!("{byte:02x}")).collect()
}

/// Returns the JSON in the result of [`add_checksum`], or what is wrong with it.
pub(super) fn verify_checksum<'a>(bytes: &'a [u8], magic: &str, max_version: u32) -> Result<&'a str, String> {
    let (head, json) = str::from_utf8(bytes).ok().and_then(|text| text.split_once('\n')).ok_or(UNREADABLE)?;
    let mut words = head.splitn(3, ' ');
    let (true, Some(Ok(version))) = (words.next() == Some(magic), words.next().map(str::parse::<u32>)) else {
        return Err(UNREADABLE.to_owned());
    };
    if !(1..=max_version).contains(&version) {
        return Err(format!("has format version {version}, but this release reads only versions up to {max_version}"));
    }
    if words.next() != Some(&checksum(json.as_bytes())) {
        return Err("is damaged: checksum mismatch".to_owned());
    }
    Ok(json)
}

/// Returns the id of a backup. Ids sort by time.
pub(super) fn new_id(time_ms: u64, random: u32) -> String {
    let (year, month, day) = civil_date(time_ms / 86_400_000);
    let (seconds, ms) = (time_ms / 1000 % 86_400, time_ms % 1000);
    let (hour, minute, second) = (seconds / 3600, seconds / 60 % 60, seconds % 60);
    format!("{year:04}{month:02}{day:02}T{hour:02}{minute:02}{second:02}.{ms:03}Z-{random:08x}")
}

/// Converts days since 1970 to a year, a month and a day.
fn civil_date(mut days: u64) -> (u64, u64, u64) {
    let is_leap = |year: u64| year.is_multiple_of(4) && (!year.is_multiple_of(100) || year.is_multiple_of(400));
    let mut year = 1970;
    while year < 9999 && days >= 365 + u64::from(is_leap(year)) {
        days -= 365 + u64::from(is_leap(year));
        year += 1;
    }
    let mut month = 1;
    for length in [31, 28 + u64::from(is_leap(year)), 31, 30, 31, 30, 31, 31, 30, 31, 30] {
        if days < length {
            break;
        }
        days -= length;
        month += 1;
    }
    (year, month, days + 1)
}

pub(super) fn is_id(text: &str) -> bool {
    let matches = |(byte, pattern): (u8, u8)| match pattern {
        b'0' => byte.is_ascii_digit(),
        b'x' => byte.is_ascii_hexdigit(),
        literal => byte == literal,
    };
    text.len() == ID_PATTERN.len() && text.bytes().zip(ID_PATTERN.bytes()).all(matches)
}

/// Returns the id of the backup that wrote a data object, or `None` for a file that no backup wrote.
pub(super) fn writer_of(object: &str) -> Option<&str> {
    let (id, number) = object.strip_suffix(".keys").or_else(|| object.strip_suffix(".chunks"))?.rsplit_once('-')?;
    (is_id(id) && number.parse::<u64>().is_ok()).then_some(id)
}

#[cfg(test)]
mod tests {
    use super::{is_id, new_id, writer_of};

    #[test]
    fn ids_show_the_time_in_utc() {
        assert_eq!(new_id(0, 1), "19700101T000000.000Z-00000001");
        assert_eq!(new_id(1_709_251_199_999, 0xab), "20240229T235959.999Z-000000ab");
        assert_eq!(new_id(4_102_444_799_000, u32::MAX), "20991231T235959.000Z-ffffffff");
        assert!(is_id(&new_id(1_709_251_199_999, 0xab)));
    }

    #[test]
    fn foreign_files_have_no_writer() {
        let id = new_id(0, 1);
        assert_eq!(writer_of(&format!("{id}-7.chunks")), Some(id.as_str()));
        for name in ["notes.txt", "my-1.keys", &format!("{id}-7.keys.bak"), &format!("{id}-copy.keys")] {
            assert_eq!(writer_of(name), None, "{name}");
        }
    }
}
