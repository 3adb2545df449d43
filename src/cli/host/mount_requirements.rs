//! Checks the prerequisites for FUSE mounts on this machine, for `dfs doctor` and `dfs up`.

use std::fs::OpenOptions;
use std::io;

use nix::unistd::geteuid;

use crate::failure::error_text;

/// The result of one check. `fix` is a shell command that resolves the issue.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Finding {
    Passed(String),
    /// Nodes and mounts work, but with a limitation.
    Note {
        message: String,
        fix: String,
    },
    /// A node or a mount cannot work.
    Problem {
        message: String,
        fix: String,
    },
}

impl Finding {
    pub(crate) fn is_problem(&self) -> bool {
        matches!(self, Finding::Problem { .. })
    }
}

/// Fails if this user cannot mount anything here.
pub(crate) fn check() -> Result<(), String> {
    match [check_fuse_device(), check_fusermount()].into_iter().find(Finding::is_problem) {
        Some(Finding::Problem { message, fix }) => Err(format!("{message}; {fix}")),
        _ => Ok(()),
    }
}

pub(crate) fn note(message: impl Into<String>, fix: impl Into<String>) -> Finding {
    Finding::Note { message: message.into(), fix: fix.into() }
}

pub(crate) fn problem(message: impl Into<String>, fix: impl Into<String>) -> Finding {
    Finding::Problem { message: message.into(), fix: fix.into() }
}

/// Checks that this user can open `/dev/fuse`.
pub(crate) fn check_fuse_device() -> Finding {
    match OpenOptions::new().read(true).write(true).open("/dev/fuse") {
        Ok(_) => Finding::Passed("/dev/fuse can be used".into()),
        Err(error) if error.kind() == io::ErrorKind::NotFound => problem(
            "/dev/fuse is missing, so nothing can be mounted (in a container: start it with \
            --device /dev/fuse)",
            "modprobe fuse",
        ),
        Err(error) => problem(
            format!(
                "/dev/fuse cannot be opened ({}), so nothing can be mounted",
                error_text(&error)
            ),
            "sudo chmod 666 /dev/fuse",
        ),
    }
}

fn in_path(program: &str) -> bool {
    let path = std::env::var_os("PATH").unwrap_or_default();
    std::env::split_paths(&path).any(|directory| directory.join(program).is_file())
}

/// Checks for `fusermount3`, which non-root users need in order to mount.
pub(crate) fn check_fusermount() -> Finding {
    if in_path("fusermount3") {
        return Finding::Passed("fusermount3 lets ordinary users mount".into());
    }
    let fix = ["apt-get", "dnf", "zypper", "apk"].into_iter().find(|tool| in_path(tool));
    let verb = if fix == Some("apk") { "add" } else { "install" };
    let fix = format!("sudo {} {verb} fuse3", fix.unwrap_or("apt-get"));
    let message = "fusermount3 is missing, so only root can mount";
    if geteuid().is_root() { note(message, fix) } else { problem(message, fix) }
}
