//! Values that may be too large for memory.

use std::borrow::Cow;
use std::io;
use std::sync::Arc;

use annulus_env::File;
use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::import::{ReadAt, temporary_file};

/// The bytes of a value.
#[derive(Clone)]
pub(super) enum Blob {
    Memory(Bytes),
    /// They are read when needed.
    Stored {
        source: Arc<dyn ReadAt>,
        size: u64,
    },
}

impl Blob {
    pub(super) fn size(&self) -> u64 {
        match self {
            Blob::Memory(bytes) => bytes.len() as u64,
            Blob::Stored { size, .. } => *size,
        }
    }

    /// Returns up to `count` bytes from `offset`, which must not lie beyond the end.
    pub(super) fn read(&self, offset: u64, count: u64) -> io::Result<Cow<'_, [u8]>> {
        let count = count.min(self.size() - offset) as usize;
        match self {
            Blob::Memory(bytes) => Ok(Cow::Borrowed(&bytes[offset as usize..][..count])),
            Blob::Stored { source, .. } => {
                let mut bytes = vec![0; count];
                source.read_at(&mut bytes, offset)?;
                Ok(Cow::Owned(bytes))
            }
        }
    }

    pub(super) fn read_all(&self) -> io::Result<Cow<'_, [u8]>> {
        self.read(0, u64::MAX)
    }

    /// Returns the RDB type of a value.
    pub(super) fn type_code(&self) -> io::Result<u8> {
        self.read(0, 1)?.first().copied().ok_or_else(|| io::Error::other("a stored value is empty"))
    }

    pub(super) fn into_source(self) -> Arc<dyn ReadAt> {
        match self {
            Blob::Memory(bytes) => Arc::new(Vec::from(bytes)),
            Blob::Stored { source, .. } => source,
        }
    }
}

/// A place in a [`Spool`].
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(super) struct Extent {
    pub(super) offset: u64,
    pub(super) size: u64,
}

/// A temporary file that only grows. It is created by the first write.
#[derive(Clone, Default)]
pub(super) struct Spool {
    file: Option<Arc<dyn File>>,
    size: u64,
}

impl Spool {
    pub(super) fn append(&mut self, bytes: &[u8]) -> io::Result<Extent> {
        let folder = std::env::temp_dir;
        let failed = |error: io::Error| {
            let why =
                format!("cannot write a temporary file in {}: {error}; set TMPDIR to another", folder().display());
            io::Error::new(error.kind(), why)
        };
        let file = match &self.file {
            Some(file) => file,
            None => self.file.insert(temporary_file(&folder()).map_err(failed)?.into()),
        };
        file.write_at(bytes, self.size).map_err(failed)?;
        let extent = Extent { offset: self.size, size: bytes.len() as u64 };
        self.size += extent.size;
        Ok(extent)
    }

    pub(super) fn blob(&self, extent: Extent) -> Blob {
        match &self.file {
            Some(file) => {
                let source = Arc::new(FilePart { file: Arc::clone(file), offset: extent.offset });
                Blob::Stored { source, size: extent.size }
            }
            None => Blob::Memory(Bytes::new()),
        }
    }
}

struct FilePart {
    file: Arc<dyn File>,
    offset: u64,
}

impl ReadAt for FilePart {
    fn read_at(&self, bytes: &mut [u8], offset: u64) -> io::Result<()> {
        self.file.read_at(bytes, self.offset + offset)
    }
}
