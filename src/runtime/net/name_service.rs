//! Restricts NSS lookups in statically linked binaries.
//!
//! glibc loads a shared library for each source in `/etc/nsswitch.conf` (`myhostname`, `mdns`,
//! `resolve`, `sss` and so on). In a static binary, those libraries pull in the system's glibc as a
//! second copy, and a version mismatch crashes the first lookup. Only `files` and `dns` are built
//! in.
//!
//! Static binaries therefore resolve hosts only through `/etc/hosts` and DNS, and users and groups
//! only through `/etc/passwd` and `/etc/group`.
#![allow(unsafe_code, reason = "calls into glibc in static builds")]

/// Restricts a static binary to the built-in NSS sources; does nothing in a dynamic one. Call this
/// first in `main`.
pub fn use_built_in_sources() {
    #[cfg(all(target_feature = "crt-static", target_env = "gnu"))]
    for (database, sources) in
        [(c"hosts", c"files dns"), (c"passwd", c"files"), (c"group", c"files")]
    {
        // SAFETY: the strings are NUL-terminated, and no other thread is running yet.
        let result = unsafe { __nss_configure_lookup(database.as_ptr(), sources.as_ptr()) };
        assert_eq!(result, 0, "glibc rejected a built-in NSS database or source");
    }
}

#[cfg(all(target_feature = "crt-static", target_env = "gnu"))]
unsafe extern "C" {
    /// Declared in glibc's `nss.h`.
    fn __nss_configure_lookup(
        database: *const libc::c_char,
        sources: *const libc::c_char,
    ) -> libc::c_int;
}
