//! Finds, builds and runs the `dfs`, `dfs-node` and `dfs-mount` binaries.

use std::io::{Read, Write};
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};
use std::sync::Once;
use std::time::Duration;

use crate::process::wait_child;

/// A command that runs longer than this is considered hung.
pub const COMMAND_TIMEOUT: Duration = Duration::from_secs(180);

/// The root of the repository.
pub fn workspace_root() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR")).ancestors().nth(2).expect("inside the workspace")
}

/// The path of a dfs binary, in the same profile as the running executable.
///
/// Tests rebuild stale binaries on first use. Benchmarks need a prior `cargo build`. `DFS_BIN`
/// names a directory of binaries to use instead, without building.
pub fn program(name: &str) -> PathBuf {
    static BUILT: Once = Once::new();
    if let Some(directory) = std::env::var_os("DFS_BIN") {
        return workspace_root().join(directory).join(name);
    }
    let mut directory = std::env::current_exe().expect("path of the executable");
    directory.pop();
    // Test executables are in `target/PROFILE/build/PACKAGE/HASH/out`.
    if directory.ends_with("out") {
        directory = directory.ancestors().nth(4).expect("profile directory").to_owned();
        // Cargo builds only the tested package's binary for an integration test.
        if name != "dfs" {
            BUILT.call_once(|| build_binaries(&directory));
        }
    }
    let path = directory.join(name);
    assert!(path.exists(), "{} is missing: run `cargo build` for this profile", path.display());
    path
}

fn build_binaries(directory: &Path) {
    let cargo = std::env::var("CARGO").unwrap_or_else(|_| "cargo".to_string());
    let mut command = Command::new(cargo);
    command.args(["build", "--quiet", "--bins"]).current_dir(workspace_root());
    command.arg("--target-dir").arg(directory.parent().expect("target directory"));
    if directory.ends_with("release") {
        command.arg("--release");
    }
    // Cargo sets these variables for tests. The build script of `ring` tracks them, so passing
    // them on would rebuild most of the workspace.
    for (name, _) in std::env::vars_os() {
        let name = name.to_string_lossy().into_owned();
        if ["CARGO_MANIFEST_", "CARGO_PKG_"].iter().any(|prefix| name.starts_with(prefix)) {
            command.env_remove(name);
        }
    }
    let status = command.status().expect("cargo runs");
    assert!(status.success(), "cannot build the programs under test");
}

/// A command for one of the dfs binaries, with the user's dfs environment variables removed.
pub fn command(name: &str) -> Command {
    let mut command = Command::new(program(name));
    for setting in ["RUST_LOG", "DFS_NODES", "DFS_SECRET_FILE"] {
        command.env_remove(setting);
    }
    command
}

/// Copies a binary with mode 755.
///
/// A subprocess writes the copy to avoid `ETXTBSY`: processes spawned by concurrent tests briefly
/// inherit our descriptors, and a file that is open for writing cannot be executed.
pub fn install(program: &Path, to: &Path) {
    let status = Command::new("install").args(["-m", "755"]).args([program, to]).status();
    assert!(status.expect("install runs").success());
}

/// The command line and output of a finished command.
pub struct CommandResult {
    pub line: String,
    pub output: Output,
}

impl CommandResult {
    /// The exit code, or -1 if the process was killed by a signal.
    pub fn code(&self) -> i32 {
        self.output.status.code().unwrap_or(-1)
    }

    pub fn stderr(&self) -> String {
        String::from_utf8_lossy(&self.output.stderr).into_owned()
    }

    pub fn stdout(&self) -> String {
        String::from_utf8_lossy(&self.output.stdout).into_owned()
    }

    /// Asserts success and returns stdout.
    pub fn ok(self) -> Vec<u8> {
        let stdout = String::from_utf8_lossy(&self.output.stdout);
        assert_eq!(self.code(), 0, "`{}` failed: {}{stdout:.2000}", self.line, self.stderr());
        self.output.stdout
    }

    /// Asserts success and returns stdout as a string.
    pub fn text(self) -> String {
        String::from_utf8(self.ok()).expect("UTF-8")
    }

    /// Asserts exit code 1, empty stdout and exactly one line on stderr. Returns that line.
    pub fn failed(&self) -> String {
        assert_eq!(self.code(), 1, "`{}`: exit code {}: {}", self.line, self.code(), self.stderr());
        assert!(self.output.stdout.is_empty(), "`{}`: unexpected stdout", self.line);
        assert_eq!(
            self.stderr().lines().count(),
            1,
            "`{}`: expected one line, got {:?}",
            self.line,
            self.stderr()
        );
        self.stderr()
    }
}

/// Runs `dfs` with `--nodes`.
pub fn dfs_with(nodes: &str, arguments: &[&str], input: Option<&[u8]>) -> CommandResult {
    let mut all = vec!["--nodes", nodes];
    all.extend(arguments);
    run("dfs", &all, input)
}

/// Runs a dfs binary to completion. Panics after [`COMMAND_TIMEOUT`].
pub fn run(name: &str, arguments: &[&str], input: Option<&[u8]>) -> CommandResult {
    let mut command = command(name);
    command.args(arguments).stdin(if input.is_some() { Stdio::piped() } else { Stdio::null() });
    let mut child =
        command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().expect("program starts");
    let feeder = child.stdin.take().zip(input.map(<[u8]>::to_vec)).map(|(mut stdin, bytes)| {
        std::thread::spawn(move || {
            let _ = stdin.write_all(&bytes); // The command may exit without reading it all.
        })
    });
    let stdout = drain(child.stdout.take().expect("piped"));
    let stderr = drain(child.stderr.take().expect("piped"));
    let line = format!("{name} {}", arguments.join(" "));
    let status = wait_child(&mut child, COMMAND_TIMEOUT, &format!("`{line}` exits"));
    if let Some(feeder) = feeder {
        let _ = feeder.join();
    }
    let output = Output {
        status,
        stdout: stdout.join().expect("reader"),
        stderr: stderr.join().expect("reader"),
    };
    CommandResult { line, output }
}

fn drain(mut stream: impl Read + Send + 'static) -> std::thread::JoinHandle<Vec<u8>> {
    std::thread::spawn(move || {
        let mut bytes = Vec::new();
        let _ = stream.read_to_end(&mut bytes);
        bytes
    })
}
