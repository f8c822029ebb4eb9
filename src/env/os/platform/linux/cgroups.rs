//! Finds the cgroup directories (versions 1 and 2) from which this process's limits can be read.
//!
//! All ancestors of its cgroup count. A container cannot see above its part of the hierarchy, and finds its own limit
//! at the root.

use std::path::{Path, PathBuf};

/// Reads a file, if it exists.
pub(super) type ReadFileFn<'a> = &'a dyn Fn(&Path) -> Option<String>;

/// The cgroup version, which determines the names and formats of the limit files.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum CgroupVersion {
    V1,
    V2,
}

/// The directories of all cgroups that may limit this process through `controller`.
pub(super) fn cgroup_dirs(controller: &str, read: ReadFileFn<'_>) -> Vec<(PathBuf, CgroupVersion)> {
    let files = read(Path::new("/proc/self/cgroup")).zip(read(Path::new("/proc/self/mountinfo")));
    let Some((groups, mounts)) = files else { return Vec::new() };
    let mounts = mounts.lines().filter_map(|line| Mount::parse(line, controller));
    mounts.flat_map(|mount| mount.dirs(&groups, controller)).collect()
}

/// A mounted cgroup hierarchy.
struct Mount<'a> {
    /// The cgroup at the root of the mount.
    root: &'a str,
    mount_point: &'a str,
    version: CgroupVersion,
}

impl<'a> Mount<'a> {
    /// Parses a line of `/proc/self/mountinfo` (`proc(5)`), if it describes a hierarchy that may have the controller.
    fn parse(line: &'a str, controller: &str) -> Option<Self> {
        let (mount, filesystem) = line.split_once(" - ")?;
        let mut fields = mount.split(' ').skip(3);
        let (root, mount_point) = (fields.next()?, fields.next()?);
        let mut fields = filesystem.split(' ');
        let version = match (fields.next()?, fields.nth(1)?) {
            ("cgroup2", _) => CgroupVersion::V2,
            ("cgroup", options) if options.split(',').any(|option| option == controller) => CgroupVersion::V1,
            _ => return None,
        };
        Some(Mount { root, mount_point, version })
    }

    /// The directories from the process's cgroup up to the root.
    fn dirs(&self, groups: &str, controller: &str) -> Vec<(PathBuf, CgroupVersion)> {
        let group = groups.lines().find_map(|line| {
            let (controllers, group) = line.split_once(':')?.1.split_once(':')?;
            let is_this = match self.version {
                CgroupVersion::V1 => controllers.split(',').any(|name| name == controller),
                CgroupVersion::V2 => controllers.is_empty(),
            };
            is_this.then_some(group)
        });
        let Some(group) = group else { return Vec::new() };
        // A container without its own cgroup namespace sees host paths; its cgroup is then the root of the mount.
        let inside = Path::new(group).strip_prefix(self.root).unwrap_or(Path::new(""));
        let mount_point = Path::new(self.mount_point);
        let dir = |part: &Path| (mount_point.join(part.strip_prefix("/").unwrap_or(part)), self.version);
        inside.ancestors().map(dir).collect()
    }
}
