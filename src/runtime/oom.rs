//! Makes Linux's OOM killer choose a job before its file system. By default it kills the largest
//! process, which is a node or a mount if the job has many workers.

use std::ffi::CStr;
use std::fs;

use nix::fcntl::{OFlag, open};
use nix::sys::stat::Mode;

const ADJUSTMENT: &CStr = c"/proc/self/oom_score_adj";

/// Protects this process and its future children, if it has `CAP_SYS_RESOURCE` and the
/// administrator has not chosen a protection. -1000 would leave a full container without a victim.
pub fn avoid_oom_killer() {
    if fs::read(&*ADJUSTMENT.to_string_lossy()).is_ok_and(|value| !value.starts_with(b"-")) {
        adjust_oom_score(b"-900");
    }
}

/// Sets the `oom_score_adj` of this process and its future children to a decimal number. Raising it
/// needs no privileges. This is async-signal-safe.
pub fn adjust_oom_score(value: &[u8]) {
    let file = open(ADJUSTMENT, OFlag::O_WRONLY | OFlag::O_CLOEXEC, Mode::empty());
    let _ = file.and_then(|file| nix::unistd::write(file, value));
}
