//! How libraries are stored in the cluster-wide metadata, and which sets of libraries are valid.
//!
//! ```text
//! key     library/NAME
//! value   postcard: format (1) | length of the text | the text, compressed with zstd | functions
//!         function: name | optional description | flags
//! ```
//!
//! Invariant: libraries take at most half of the metadata, so that users and settings always have the other half.
//! Invariant: no two functions have the same name, ignoring case.

use std::collections::BTreeSet;

use annulus_model::ring::{MAX_METADATA_BYTES, Metadata};
use annulus_script::{FunctionInfo, LibrarySource, SourceError};
use serde::{Deserialize, Serialize};

const PREFIX: &[u8] = b"library/";
const FORMAT: u8 = 1;
const COMPRESSION_LEVEL: i32 = 9;

/// Maximum size of the keys and values of all libraries.
const MAX_STORED_BYTES: usize = MAX_METADATA_BYTES / 2;
/// Maximum size of their texts, which every node keeps in memory.
pub(super) const MAX_SOURCE_BYTES: usize = 8 << 20;

/// A library with its functions.
pub(crate) struct Library {
    pub source: LibrarySource,
    pub functions: Vec<FunctionInfo>,
    /// Its value in the metadata.
    pub(super) stored: Vec<u8>,
}

#[derive(Serialize, Deserialize)]
struct Stored<'a> {
    format: u8,
    text_bytes: usize,
    compressed: &'a [u8],
    #[serde(borrow)]
    functions: Vec<(&'a str, Option<&'a [u8]>, u8)>,
}

impl Stored<'_> {
    fn parse(value: &[u8]) -> Option<Stored<'_>> {
        let stored: Stored<'_> = postcard::from_bytes(value).ok()?;
        (stored.format == FORMAT && stored.text_bytes <= MAX_SOURCE_BYTES).then_some(stored)
    }
}

impl Library {
    pub(super) fn new(source: LibrarySource, functions: Vec<FunctionInfo>) -> Library {
        let compressed = zstd::bulk::compress(source.text(), COMPRESSION_LEVEL).expect("the level is valid");
        let listed =
            functions.iter().map(|function| (&*function.name, function.description.as_deref(), function.flags));
        let stored = Stored {
            format: FORMAT,
            text_bytes: source.text().len(),
            compressed: &compressed,
            functions: listed.collect(),
        };
        let stored = postcard::to_vec(&stored).expect("encoding into memory cannot fail");
        Library { source, functions, stored }
    }

    pub(super) fn decode(value: &[u8]) -> Option<Library> {
        let stored = Stored::parse(value)?;
        let source = LibrarySource::new(&zstd::bulk::decompress(stored.compressed, stored.text_bytes).ok()?).ok()?;
        let functions = stored.functions.into_iter().map(|(name, description, flags)| FunctionInfo {
            name: name.to_owned(),
            description: description.map(<[u8]>::to_vec),
            flags,
        });
        Some(Library { source, functions: functions.collect(), stored: value.to_vec() })
    }
}

pub(super) fn key(name: &[u8]) -> Vec<u8> {
    [PREFIX, name].concat()
}

/// Returns the name and the value of each library.
pub(super) fn entries(metadata: &Metadata) -> impl Iterator<Item = (&[u8], &[u8])> {
    metadata.iter().filter_map(|(key, value)| Some((key.strip_prefix(PREFIX)?, &value[..])))
}

pub(super) fn stored_bytes(metadata: &Metadata) -> usize {
    entries(metadata).map(|(name, value)| PREFIX.len() + name.len() + value.len()).sum()
}

pub(super) fn remove_all(metadata: &mut Metadata) {
    metadata.retain(|key, _| !key.starts_with(PREFIX));
}

/// Adds `libraries`, in place of those with the same names.
///
/// # Errors
/// The error line for the client. The metadata must then be discarded.
pub(super) fn insert(metadata: &mut Metadata, libraries: &[Library]) -> Result<(), SourceError> {
    for library in libraries {
        metadata.remove(&key(library.source.name.as_bytes()));
    }
    let (mut names, mut text_bytes) = (BTreeSet::new(), 0);
    for other in entries(metadata).filter_map(|(_, value)| Stored::parse(value)) {
        names.extend(other.functions.iter().map(|(name, ..)| name.to_ascii_lowercase()));
        text_bytes += other.text_bytes;
    }
    for Library { source, functions, stored } in libraries {
        if metadata.insert(key(source.name.as_bytes()), stored.clone()).is_some() {
            return Err(format!("ERR Library '{}' already exists", source.name).into());
        }
        if let Some(taken) = functions.iter().find(|function| !names.insert(function.name.to_ascii_lowercase())) {
            return Err(format!("ERR Function {} already exists", taken.name).into());
        }
        text_bytes += source.text().len();
    }
    if text_bytes > MAX_SOURCE_BYTES {
        return Err(SourceError::Limit(format!(
            "ERR all function libraries would take {text_bytes} bytes; the limit is {MAX_SOURCE_BYTES}"
        )));
    }
    check_stored_bytes(stored_bytes(metadata))?;
    let total: usize = metadata.iter().map(|(key, value)| key.len() + value.len()).sum();
    if total > MAX_METADATA_BYTES {
        return Err(SourceError::Limit(format!(
            "ERR function libraries, users and cluster-wide settings would take {total} bytes; the limit is \
             {MAX_METADATA_BYTES}"
        )));
    }
    Ok(())
}

pub(super) fn check_stored_bytes(bytes: usize) -> Result<(), SourceError> {
    if bytes <= MAX_STORED_BYTES {
        return Ok(());
    }
    Err(SourceError::Limit(format!(
        "ERR all function libraries would take at least {bytes} bytes after compression; the limit is {MAX_STORED_BYTES}"
    )))
}

#[cfg(test)]
mod tests {
    use annulus_script::FunctionInfo;

    use super::Library;

    const FORMAT_1: &[u8] = include_bytes!("../../../../tests/data/library-1.bin");

    #[test]
    fn format_1_is_read() {
        let library = Library::decode(FORMAT_1).expect("a library");
        let function = FunctionInfo { name: "Seven".into(), description: Some(b"d".to_vec()), flags: 1 };
        assert_eq!((&*library.source.name, library.functions), ("golden", vec![function]));
        assert!(library.source.text().ends_with(b"return 7 end}"));
        assert!((0..FORMAT_1.len()).all(|bytes| Library::decode(&FORMAT_1[..bytes]).is_none()));
    }
}
