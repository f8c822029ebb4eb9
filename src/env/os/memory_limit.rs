//! Finds this process's memory limit: the machine's physical memory, or its container's cgroup limit.

use crate::os::platform::native;

/// A memory limit in bytes, by its source.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MemoryLimit {
    /// The limit of the process's cgroup or an ancestor, as in a container.
    Group(u64),
    /// The machine's physical memory.
    Machine(u64),
}

impl MemoryLimit {
    /// The limit in bytes.
    #[must_use]
    pub fn bytes(self) -> u64 {
        match self {
            MemoryLimit::Group(bytes) | MemoryLimit::Machine(bytes) => bytes,
        }
    }
}

/// The lowest memory limit of this process; `None` if it cannot be determined.
#[must_use]
pub fn memory_limit() -> Option<MemoryLimit> {
    native::memory_limit()
}
