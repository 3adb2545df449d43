//! Creates a mount that is attached nowhere, and ends with its descriptor. That needs root.

use std::ffi::CStr;
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd, RawFd};
use std::ptr::null;

use nix::errno::Errno;

/// For both `fsopen(2)` and `fsmount(2)`.
const CLOSE_ON_EXEC: libc::c_uint = 1;
const FSCONFIG_SET_STRING: libc::c_uint = 1;
const FSCONFIG_CMD_CREATE: libc::c_uint = 6;

/// Returns an `O_PATH` descriptor of the new mount's root.
pub(crate) fn mount(fs_type: &CStr, options: &[(&CStr, &CStr)]) -> nix::Result<OwnedFd> {
    // SAFETY: system calls with NUL-terminated strings that outlive them. This process owns the
    // descriptors that they return.
    unsafe {
        let own = |result| Errno::result(result).map(|fd| OwnedFd::from_raw_fd(fd as RawFd));
        let context = own(libc::syscall(libc::SYS_fsopen, fs_type.as_ptr(), CLOSE_ON_EXEC))?;
        let context = context.as_raw_fd();

        let set =
            |(key, value): &(&CStr, &CStr)| (FSCONFIG_SET_STRING, key.as_ptr(), value.as_ptr());
        let create = (FSCONFIG_CMD_CREATE, null(), null());
        for (command, key, value) in options.iter().map(set).chain([create]) {
            Errno::result(libc::syscall(libc::SYS_fsconfig, context, command, key, value, 0))?;
        }
        own(libc::syscall(libc::SYS_fsmount, context, CLOSE_ON_EXEC, 0))
    }
}
