//! Checks whether other users can read a file.

use std::path::Path;

use rustix::fs::{Mode, stat};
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
