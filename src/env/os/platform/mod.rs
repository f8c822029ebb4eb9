//! The calls that differ between operating systems. `linux` and `portable` have the same interface, and `native` is the
//! one in use. macOS uses `portable`, and so does Linux with `--cfg annulus_portable`.
//!
//! Syncing needs nothing here: on macOS, std's `sync_data` and `sync_all` use `F_FULLFSYNC`, and fail where it is
//! unsupported. A plain `fsync`, such as that of rustix, would leave the data in the drive's cache.

#![expect(unsafe_code, reason = "neither std nor rustix has a safe form of some of these calls")]

#[cfg(not(any(target_os = "linux", target_os = "macos")))]
compile_error!("Annulus supports only Linux and macOS");

#[cfg(target_os = "linux")]
#[cfg_attr(annulus_portable, allow(dead_code, unused_imports, reason = "`portable` needs only a part"))]
pub(crate) mod linux;
#[cfg(target_os = "macos")]
mod macos;
#[cfg(any(test, annulus_portable, not(target_os = "linux")))]
pub(crate) mod portable;
#[cfg(test)]
mod tests;

#[cfg(all(target_os = "linux", not(annulus_portable)))]
pub(crate) use linux as native;
#[cfg(any(annulus_portable, not(target_os = "linux")))]
pub(crate) use portable as native;

/// Resizes an anonymous mapping without a copy, and returns its new address. Returns `None`, with the mapping
/// unchanged, if the system cannot do that. Never allocates.
///
/// # Safety
/// The caller owns the whole mapping, which has the length `old`, and does not use the old address after a success.
#[inline]
pub unsafe fn remap(mapping: *mut u8, old: usize, new: usize) -> Option<*mut u8> {
    // SAFETY: the caller's guarantee.
    unsafe { native::remap(mapping, old, new) }
}
