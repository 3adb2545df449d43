//! Builds the ssh command that runs a script on a job's host, and turns ssh errors into advice.

use std::ffi::OsString;
use std::path::Path;
use std::process::Command;

use serde::{Deserialize, Serialize};

use super::hosts::Host;
use super::scheduler;

/// Default ssh options. The user's options come first and therefore take precedence. The keepalives
/// detect a dead host within 15 s. Without `ControlMaster=no`, ssh could stay in the background as
/// a multiplexing master and hold our pipes open.
const OPTIONS: &[&str] = &[
    "BatchMode=yes",
    "ConnectTimeout=10",
    "ServerAliveInterval=5",
    "ServerAliveCountMax=3",
    "ControlMaster=no",
    // Suppresses warnings and the login banner.
    "LogLevel=ERROR",
    "RequestTTY=no",
    "RemoteCommand=none",
    // Parallel connections would compete for the forwarded ports.
    "ClearAllForwardings=yes",
    "ForwardX11=no",
    "PermitLocalCommand=no",
    // Make OpenSSH before 8.7 ignore the remaining options. This overrides any `IgnoreUnknown` in
    // the user's configuration, so use `*` to cover the user's patterns too.
    "IgnoreUnknown=*",
    "SessionType=default",
    "StdinNull=no",
    "ForkAfterAuthentication=no",
];

/// How to run ssh.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Ssh {
    /// The command and its options.
    #[serde(rename = "ssh")]
    pub words: Vec<String>,
    /// The base for relative paths in the command and in ssh's configuration files. Not a
    /// `PathBuf`, which can only be serialized if it is UTF-8.
    working_directory: Option<OsString>,
}

impl Ssh {
    /// Records the current directory as ssh's working directory, unless it is inside `mount_point`,
    /// where ssh would keep the mount busy.
    pub(crate) fn new(words: Vec<String>, mount_point: &Path) -> Ssh {
        let directory = std::env::current_dir().ok().filter(|path| !path.starts_with(mount_point));
        Ssh { words, working_directory: directory.map(Into::into) }
    }
}

/// Returns a command that runs `script` with `sh`: over ssh, or locally if `host` is `None`. The
/// script passes through an unknown login shell, so it must be one line without single quotes,
/// backslashes or exclamation marks.
pub(crate) fn command(ssh: &Ssh, host: Option<&Host>, script: &str) -> Command {
    assert!(
        !script.contains(['\'', '\\', '!', '\n']),
        "script contains characters that a login shell could interpret"
    );
    let Some(host) = host else {
        let mut command = Command::new("sh");
        // Unset `SSH_CONNECTION`. The variable describes the user's own login, whose address other
        // hosts may not reach.
        command.args(["-c", script]).env_remove("SSH_CONNECTION");
        return command;
    };
    let mut command = Command::new(&ssh.words[0]);
    command.args(&ssh.words[1..]);
    // The directory may have been removed, or be inaccessible on this host.
    if let Some(directory) = &ssh.working_directory
        && Path::new(directory).join(".").is_dir()
    {
        command.current_dir(directory);
    }
    command.args(OPTIONS.iter().flat_map(|option| ["-o", option]));
    // Inside a scheduler job, do not reuse a multiplexed ssh connection. It may belong to another
    // job (pam_slurm_adopt), and our processes would be killed when that job ends. Elsewhere, allow
    // reuse, because it may be the only way to log in without a prompt.
    if scheduler::is_inside_job() {
        command.args(["-o", "ControlPath=none"]);
    }
    command.args(host.port.map(|port| format!("-p{port}")));
    command.arg("--").arg(host.destination()).arg(format!("exec sh -c '{script}'"));
    command
}

/// Turns the stderr output of ssh into a one-line error with advice.
pub(crate) fn explain(host: &Host, stderr: &str) -> String {
    let has = |part: &str| stderr.contains(part);
    let name = host.destination();
    let ssh_args = host.port.map_or(String::new(), |port| format!("-p {port} ")) + &name;
    if has("HOST IDENTIFICATION HAS CHANGED") {
        return format!(
            "host key has changed; if that is expected, remove the old one: ssh-keygen -R {}",
            host.name
        );
    }
    if has("Host key verification failed") || has("host key is known") {
        return format!("host key is unknown; connect once manually and accept it: ssh {ssh_args}");
    }
    if has("Permission denied (") {
        return format!(
            "ssh cannot log in without a password; install your key (ssh-copy-id {ssh_args}), or \
            load it (ssh-add)"
        );
    }
    let is_full = |line: &&str| line.contains("No space left") || line.contains("quota exceeded");
    if let Some(line) = stderr.lines().find(is_full) {
        return format!("not enough space for the binaries: {}", line.trim());
    }
    if has("GLIBC_") {
        return "the host's C library is too old for these binaries; use a static build \
                (examples/deploy/package/build)"
            .into();
    }
    last_line(stderr)
}

/// Returns the last line, which states the cause. Earlier lines may be a login banner.
fn last_line(stderr: &str) -> String {
    let line = stderr.lines().map(str::trim).rfind(|line| !line.is_empty());
    let line =
        line.unwrap_or("connection closed without a message; the host or network may have failed");
    ["ssh: ", "dfs: "].iter().fold(line, |line, start| line.trim_start_matches(start)).to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn words(command: &Command) -> Vec<String> {
        let words = std::iter::once(command.get_program()).chain(command.get_args());
        words.map(|word| word.to_string_lossy().into_owned()).collect()
    }

    #[test]
    fn user_options_come_first() {
        let host = &crate::commands::job::hosts::parse_host("ann@a:2222").unwrap();
        let ssh = Ssh::new(["ssh", "-o", "BatchMode=no"].map(String::from).into(), Path::new("/x"));
        let words = words(&command(&ssh, Some(host), "echo a"));
        assert_eq!(words[..5], ["ssh", "-o", "BatchMode=no", "-o", "BatchMode=yes"]);
        assert_eq!(words[words.len() - 4..], ["-p2222", "--", "ann@a", "exec sh -c 'echo a'"]);
    }

    #[test]
    fn errors_include_advice() {
        let host = Host { port: Some(22), ..Host::named("a") };
        for (stderr, expected) in [
            ("Host key verification failed.\r\n", "manually and accept it: ssh -p 22 a"),
            ("ann@a: Permission denied (publickey,password).\r\n", "ssh-copy-id -p 22 a"),
            ("@ WARNING: REMOTE HOST IDENTIFICATION HAS CHANGED! @\n...", "ssh-keygen -R a"),
            ("tar: dfs: Cannot write: No space left on device\ntar: x", "not enough space"),
            ("welcome\nssh: Could not resolve hostname a: unknown\r\n\n", "Could not resolve"),
            ("", "without a message"),
        ] {
            let line = explain(&host, stderr);
            assert!(line.contains(expected) && !line.contains('\n'), "{line}");
        }
    }
}
