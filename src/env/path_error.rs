//! Wraps an I/O error with the attempted action and the path, keeping the original error as its source.
//!
//! Invariant: the error kind is preserved, so that callers can distinguish a full disk (`StorageFull`) from a broken
//! one. An exceeded quota counts as a full disk: freeing space helps, and the disk is healthy.

use std::error::Error;
use std::fmt;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use rustix::io::Errno;

#[derive(Debug)]
struct PathError {
    action: &'static str,
    path: PathBuf,
    source: io::Error,
}

impl fmt::Display for PathError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "cannot {} {}: {}", self.action, self.path.display(), self.source)
    }
}

impl Error for PathError {
    fn source(&self) -> Option<&(dyn Error + 'static)> {
        Some(&self.source)
    }
}

/// Wraps `source` with the action that failed on `path`.
pub(crate) fn path_error(action: &'static str, path: &Path, source: impl Into<io::Error>) -> io::Error {
    let source = source.into();
    let kind = match source.kind() {
        ErrorKind::QuotaExceeded => ErrorKind::StorageFull,
        // On macOS this differs from `EOPNOTSUPP`, and std has no kind for it.
        _ if Errno::from_io_error(&source) == Some(Errno::NOTSUP) => ErrorKind::Unsupported,
        kind => kind,
    };
    io::Error::new(kind, PathError { action, path: path.to_owned(), source })
}

#[cfg(test)]
mod tests {
    use std::io::ErrorKind;
    use std::path::Path;

    use rustix::io::Errno;

    use super::path_error;

    #[test]
    fn error_names_the_path_and_keeps_the_kind() {
        let failure = |errno: Errno| path_error("write to", Path::new("/data/log"), errno);
        let (full, quota, broken) = (failure(Errno::NOSPC), failure(Errno::DQUOT), failure(Errno::IO));
        assert_eq!([full.kind(), quota.kind()], [ErrorKind::StorageFull; 2]);
        assert_eq!(failure(Errno::NOTSUP).kind(), ErrorKind::Unsupported);
        assert_ne!(broken.kind(), ErrorKind::StorageFull);
        assert!(full.to_string().starts_with("cannot write to /data/log: No space left on device"), "{full}");
        assert!(std::error::Error::source(full.get_ref().expect("wraps an error")).is_some());
    }
}
