//! The modes of files: who can read them, and what type they have.

use std::path::Path;

use rustix::fs::{FileType, Mode, stat};
use rustix::process::geteuid;

/// Whether users other than the owner may read the file at `path`; `false` if that cannot be determined.
///
/// The group of another user's file does not count: that is how root, or Kubernetes, grants access to a service.
#[must_use]
pub fn others_can_read(path: &Path) -> bool {
    stat(path).is_ok_and(|stat| {
        let is_granted = stat.st_uid != geteuid().as_raw();
        Mode::from_raw_mode(stat.st_mode).intersects(if is_granted { Mode::ROTH } else { Mode::RGRP | Mode::ROTH })
    })
}

/// Makes the files that this process creates from now on accessible only to their owner, whatever library creates them.
pub fn keep_new_files_private() {
    rustix::process::umask(Mode::RWXG | Mode::RWXO);
}

/// Whether `path` leads to something other than a regular file, such as a directory, a device or a pipe.
#[must_use]
pub fn is_special_file(path: &Path) -> bool {
    stat(path).is_ok_and(|stat| !FileType::from_raw_mode(stat.st_mode).is_file())
}
