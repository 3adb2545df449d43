//! Deploys this machine's dfs binaries to a job's hosts, so that all hosts run the same version.
//!
//! A host that has identical binaries at the same path, from a package or a shared file system,
//! uses those. Other hosts get temporary copies for the lifetime of the cluster.

use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::failure::error_text;

use super::state_dir::BASES;

const NAMES: [&str; 3] = ["dfs", "dfs-node", "dfs-mount"];
/// The bootstrap script prints this, followed by the CPU architecture, to request the binaries.
pub(crate) const COPY_REQUEST: &str = "dfs-copy ";
/// The bootstrap script prints this if the host has no job to stop.
pub(crate) const NO_JOB: &str = "dfs-nothing";

/// Block size of a tar archive.
const BLOCK_BYTES: u64 = 512;

/// Whether a connection is for starting or stopping a job.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Purpose {
    Up,
    Down,
}

/// The local `dfs`, `dfs-node` and `dfs-mount` binaries.
#[derive(Clone, Debug)]
pub(crate) struct Binaries {
    directory: PathBuf,
    /// Output of sha256sum(1) for the concatenated binaries.
    checksum: String,
    /// The size of each, in bytes.
    sizes: [u64; 3],
}

impl Binaries {
    /// Finds the binaries in the directory of the current executable.
    pub(crate) fn local() -> Result<Binaries, String> {
        let local_path = std::env::current_exe().map_err(|error| error.to_string())?;
        let directory = local_path.parent().unwrap_or(Path::new("/")).to_path_buf();
        let mut sizes = [0; 3];
        for (name, size) in NAMES.iter().zip(&mut sizes) {
            let found = fs::metadata(directory.join(name)).ok().filter(fs::Metadata::is_file);
            let display_path = directory.display();
            let missing = || {
                format!("{name} not found next to dfs in {display_path}; install all three there")
            };
            *size = found.ok_or_else(missing)?.len();
        }
        let mut command = Command::new("sh");
        command.args(["-c", "cd \"$0\" && cat dfs dfs-node dfs-mount | sha256sum"]).arg(&directory);
        let output = command.output().map_err(|error| format!("sh: {}", error_text(&error)))?;
        let checksum = String::from_utf8_lossy(&output.stdout).trim().to_string();
        if checksum.is_empty() {
            return Err("cannot checksum the binaries: sha256sum failed; install coreutils".into());
        }
        Ok(Binaries { directory, checksum, sizes })
    }

    /// Total size in MB.
    pub(crate) fn megabytes(&self) -> u64 {
        self.sizes.iter().sum::<u64>() / 1_000_000
    }

    /// Returns the bootstrap script for one host. It finds or creates the job's state directory,
    /// requests the binaries if necessary, and runs `dfs job-helper`. [`super::ssh::command`] lists
    /// the characters that the script must avoid.
    ///
    /// In the script, `$t` is a candidate state directory and `$s` is the chosen one. `has DIR`
    /// checks that DIR contains our binaries, and `serve DIR` runs the helper from there.
    pub(crate) fn script(&self, job_id: &str, purpose: Purpose, is_local: bool) -> String {
        let bases = BASES.join(" ");
        // Check the path and owner after `cd`, to defeat symlink attacks. Running the empty script
        // `try` detects `noexec` file systems.
        let enter = "cd -P \"$t\" && [ \"$(pwd -P)\" = \"$t\" ] && [ -O . ] || continue";
        let each_base = format!("for d in {bases} $HOME; do b=$(cd -P $d && pwd -P) || continue");
        // A state directory's name includes the host name, which can change. So recognize our
        // directory by the host ID (`$m`, see `Record::host_id`) in its `job` file.
        let is_ours = match purpose {
            Purpose::Up => "grep -qF \"$m\" job",
            Purpose::Down => "[ \"$t\" = $b/$n ] || grep -qF \"$m\" job",
        };
        let find = format!(
            "m=\"$(cat /proc/sys/kernel/random/boot_id) $(readlink /proc/self/ns/uts)\"; \
            {each_base}; for t in $b/dfs-job-$u-*-{job_id}; do {enter}; seen=1; \
            {is_ours} && s=$t && break 2; done; done 2>/dev/null"
        );
        // For `dfs down`, skip the helper only if there is no trace of the job: no state directory,
        // process or dfs mount. Processes and mounts can outlive the directory. A directory with
        // another host name counts too, because it may be ours from before a reboot. The brackets
        // in `[s]ecret` keep the pattern from matching this script's own command line.
        let exit_if_clean = match purpose {
            Purpose::Up => String::new(),
            Purpose::Down => format!(
                "[ $seen ] || grep -qs \"{job_id}/[s]ecret\" /proc/[0-9]*/cmdline || \
                grep -q \" fuse.dfs.*user_id=$u,\" /proc/mounts || {{ echo {NO_JOB}; exit 0; }};"
            ),
        };
        let create = format!(
            "{each_base}; t=$b/$n; mkdir -m 700 $t; {enter}; echo >try; chmod 700 try; \
            ./try && s=$t; rm -f try; [ $s ] && break; cd /; rmdir $t; done 2>/dev/null"
        );
        let missing = "echo cannot write and run binaries in /tmp or any fallback >&2; exit 1";
        let local_path = self.directory.to_str().filter(|path| is_shell_safe(path));
        let local_path = local_path.filter(|_| is_local || !is_world_writable(&self.directory));
        let local_path = local_path.unwrap_or_default();
        let checksum = &self.checksum;
        let bytes = self.archive_bytes();
        // The first `echo` terminates any partial line from the login shell. `serve` runs `rmdir`
        // after the helper exits, because on NFS the helper cannot remove the directory that holds
        // its own binary.
        format!(
            "echo; u=$(id -u); n=dfs-job-$u-$(uname -n)-{job_id}; s=; seen=; {find}; \
            {exit_if_clean} [ $s ] || {create}; cd /; \
            [ $s ] || {{ {missing}; }}; \
            has() {{ c=$( (cd $1 && cat dfs dfs-node dfs-mount) 2>/dev/null | sha256sum); \
            [ \"$c\" = \"{checksum}\" ]; }}; \
            serve() {{ $1/dfs job-helper $s; rmdir $s 2>/dev/null; exit 0; }}; \
            for p in {local_path} $s; do has $p && serve $p; done; echo {COPY_REQUEST}$(uname -m); \
            head -c {bytes} | tar -C $s -xf - && has $s && $s/dfs --version >/dev/null && \
            serve $s; \
            rm -f $s/dfs $s/dfs-node $s/dfs-mount; rmdir $s; exit 1"
        )
    }

    /// Size of the archive from [`Binaries::write`]: a header block per file, its data padded to
    /// whole blocks, and two empty blocks at the end.
    fn archive_bytes(&self) -> u64 {
        let blocks = self.sizes.iter().map(|size| 1 + size.div_ceil(BLOCK_BYTES)).sum::<u64>();
        (blocks + 2) * BLOCK_BYTES
    }

    /// Writes the binaries as a tar archive.
    pub(crate) fn write(&self, to: impl Write) -> io::Result<()> {
        let mut archive = tar::Builder::new(to);
        for (name, &size) in NAMES.iter().zip(&self.sizes) {
            let mut header = tar::Header::new_ustar();
            header.set_size(size);
            header.set_mode(0o700);
            let file = File::open(self.directory.join(name))?.take(size);
            archive.append_data(&mut header, name, file)?;
        }
        archive.into_inner().map(drop)
    }
}

/// Whether other users could plant their own binaries at this path on another host.
fn is_world_writable(directory: &Path) -> bool {
    let may_write = |path: &Path| fs::metadata(path).is_ok_and(|found| found.mode() & 0o002 != 0);
    BASES.iter().any(|base| directory.starts_with(base)) || directory.ancestors().any(may_write)
}

/// Whether the path is safe to use unquoted in any shell.
fn is_shell_safe(path: &str) -> bool {
    path.chars().all(|c| c.is_ascii_alphanumeric() || "/._+-".contains(c))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn binaries(directory: &Path) -> Binaries {
        Binaries {
            directory: directory.into(),
            checksum: "1  -".into(),
            sizes: [1_999_999, 512, 1],
        }
    }

    #[test]
    fn script_is_portable() {
        let binaries = binaries(Path::new("/usr/bin"));
        assert_eq!(binaries.megabytes(), 2);
        for purpose in [Purpose::Up, Purpose::Down] {
            let script = binaries.script("0123", purpose, false);
            assert!(!script.contains(['\'', '\\', '!', '\n']), "{script}");
            let parsed = Command::new("sh").args(["-n", "-c", &script]).output().unwrap();
            assert!(parsed.status.success() && parsed.stderr.is_empty(), "{parsed:?}");
        }
    }

    #[test]
    fn ignores_remote_binaries_in_world_writable_directories() {
        let script = |path, is_local| binaries(Path::new(path)).script("0", Purpose::Up, is_local);
        assert!(script("/usr/bin", false).contains("in /usr/bin $s"));
        assert!(
            !script("/tmp/x", false).contains("/tmp/x") && script("/tmp/x", true).contains("/x")
        );
    }

    #[test]
    fn archive_size_matches_prediction() {
        let directory = tempfile::tempdir().unwrap();
        let binaries = binaries(directory.path());
        for (name, size) in NAMES.iter().zip(binaries.sizes) {
            fs::write(directory.path().join(name), vec![0; size as usize]).unwrap();
        }
        let mut archive = Vec::new();
        binaries.write(&mut archive).unwrap();
        assert_eq!(archive.len() as u64, binaries.archive_bytes());
    }
}
