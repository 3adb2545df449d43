//! Adapts the command lines that mount(8) generates for fstab entries and `mount -t`.
//!
//! For the type `dfs`, mount(8) runs `mount.dfs`, a symlink to `dfs-mount`. The short options that
//! mount(8) passes differ from those of `dfs-mount` (`-f` is "fake", not "foreground") and are
//! translated here.
//!
//! For the type `fuse.dfs-mount`, mount(8) goes through mount.fuse(8), which appends `dev,suid`
//! unless the options include `nodev` or `nosuid`. That would let root on one machine become root
//! on the others, so the appended options are stripped. A `dev` or `suid` that the user specified
//! comes earlier in the list and is preserved. Before util-linux 2.39, mount(8) does not forward
//! `dev` and `suid`, so `allow_dev` and `allow_suid` exist as synonyms.

use std::ffi::OsString;
use std::path::{Path, PathBuf};

use clap::Parser;

/// mount(8) looks for `mount.TYPE`.
const NAME: &str = "mount.dfs";
/// How long to wait for a cluster that is still starting, for example after a power failure. Stays
/// below systemd's 90-second mount timeout.
const WAIT: &str = "--wait=75s";

/// Mount a dfs cluster; called by mount(8) for the type dfs.
#[derive(Debug, Parser)]
#[command(name = NAME, version = dfs_runtime::version::version_text())]
struct HelperArgs {
    /// Comma-separated node addresses, or `dfs` for the default
    source: OsString,
    /// Mount point
    directory: OsString,
    /// Mount options, as for dfs-mount
    #[arg(short = 'o', value_name = "OPT,...")]
    options: Vec<OsString>,
    /// Only check the command line
    #[arg(short)]
    fake: bool,
    /// Mount read-only
    #[arg(short)]
    read_only: bool,
    /// Mount read-write (default)
    #[arg(short = 'w')]
    writable: bool,
    /// Ignored: there is no /etc/mtab to write
    #[arg(short = 'n')]
    no_mtab: bool,
    /// Ignored
    #[arg(short)]
    sloppy: bool,
    /// Ignored
    #[arg(short)]
    verbose: bool,
    /// Ignored
    #[arg(short = 't', value_name = "TYPE")]
    kind: Option<OsString>,
    /// Mount in the mount namespace that FILE refers to. The secret and /dev/fuse are opened in
    /// that namespace
    #[arg(short = 'N', value_name = "FILE")]
    namespace: Option<PathBuf>,
}

/// A translated invocation.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Request {
    /// The equivalent `dfs-mount` command line.
    pub words: Vec<OsString>,
    /// Only validate the command line.
    pub fake: bool,
    /// Enter this mount namespace first.
    pub namespace: Option<PathBuf>,
}

/// Translates a command line from mount(8). Other command lines pass through unchanged.
pub(crate) fn translate(words: Vec<OsString>) -> Result<Request, clap::Error> {
    let name = words.first().and_then(|program| Path::new(program).file_name());
    if name.is_none_or(|name| name != NAME) {
        let words = without_added_options(words);
        return Ok(Request { words, fake: false, namespace: None });
    }
    let args = HelperArgs::try_parse_from(words)?;
    let mut words: Vec<OsString> = vec![NAME.into()];
    let options = args.options;
    // Add the default wait only if the user gave no `wait=`. A remount needs no wait either,
    // because it does not connect to the cluster.
    let adds_wait = !options.iter().any(|list| {
        let list = list.to_string_lossy();
        list.split(',').any(|option| option.starts_with("wait=") || option == "remount")
    });
    words.extend(adds_wait.then(|| WAIT.into()));
    words.extend(options.into_iter().flat_map(|list| ["-o".into(), list]));
    words.extend(args.read_only.then(|| "-oro".into()));
    words.extend(["--".into(), args.source, args.directory]);
    Ok(Request { words, fake: args.fake, namespace: args.namespace })
}

/// Strips the `dev,suid` that mount.fuse(8) appended. Its invocations have the form `dfs-mount
/// SOURCE MOUNTPOINT -o LIST`, where LIST starts with `rw` or `ro`. A remount is left alone: its
/// list reflects the existing mount, so the appended options are accurate.
fn without_added_options(mut words: Vec<OsString>) -> Vec<OsString> {
    if let [_, _, _, option, last] = &mut words[..]
        && option == "-o"
        && let Some(list) = last.to_str()
        && list.split(',').next().is_some_and(|first| ["rw", "ro"].contains(&first))
        && !list.split(',').any(|option| option == "remount")
    {
        let list = list.strip_suffix(",suid").unwrap_or(list);
        *last = list.strip_suffix(",dev").unwrap_or(list).into();
    }
    words
}

#[cfg(test)]
mod tests {
    use super::*;

    fn translated(line: &str) -> Result<Request, clap::Error> {
        translate(line.split(' ').map(Into::into).collect())
    }

    #[test]
    fn translates_mount_helper_arguments() {
        for (line, expected, fake) in [
            ("dfs-mount -f /mnt", "dfs-mount -f /mnt", false),
            ("/sbin/mount.dfs a:1,b:1 /mnt", "mount.dfs --wait=75s -- a:1,b:1 /mnt", false),
            (
                "/sbin/mount.dfs a:1 /mnt -s -f -n -v -o rw,_netdev -t dfs",
                "mount.dfs --wait=75s -o rw,_netdev -- a:1 /mnt",
                true,
            ),
            ("mount.dfs a:1 /mnt -sn -r", "mount.dfs --wait=75s -oro -- a:1 /mnt", false),
            ("mount.dfs a:1 /mnt -o wait=1s,rw", "mount.dfs -o wait=1s,rw -- a:1 /mnt", false),
            (
                "mount.dfs a:1 /mnt -o rw,suid,dev",
                "mount.dfs --wait=75s -o rw,suid,dev -- a:1 /mnt",
                false,
            ),
        ] {
            let request = translated(line).unwrap();
            let words: Vec<_> = request.words.iter().filter_map(|word| word.to_str()).collect();
            assert_eq!((words.join(" ").as_str(), request.fake), (expected, fake), "{line}");
            assert!(crate::process::args::parse(request.words, |_| None).is_ok(), "{line}");
        }
        assert!(translated("mount.dfs /mnt").is_err());
        let inside = translated("mount.dfs a:1 /mnt -o rw -N /proc/7/fd/4").unwrap();
        assert_eq!(inside.namespace, Some("/proc/7/fd/4".into()));
    }

    #[test]
    fn suid_and_dev_require_explicit_options() {
        const BOTH: libc::c_ulong = libc::MS_NOSUID | libc::MS_NODEV;
        // Option lists as passed by mount.fuse(8) with util-linux 2.38 and 2.41.
        for (list, expected) in [
            ("rw,dev,suid", BOTH),
            ("ro,_netdev,allow_other,dev,suid", BOTH),
            ("rw,nodev,suid", BOTH),
            ("rw,nosuid,dev", BOTH),
            ("rw,nosuid,nodev", BOTH),
            ("rw,suid,dev,dev,suid", 0),
            ("rw,suid,dev,suid", libc::MS_NODEV),
            ("rw,noexec,nodev,suid,suid", libc::MS_NODEV),
            ("rw,allow_suid,allow_dev,dev,suid", 0),
            ("rw,allow_dev,dev,suid", libc::MS_NOSUID),
            ("rw,remount,dev,suid", 0),
        ] {
            let words = translated(&format!("dfs-mount a:1 /mnt -o {list}")).unwrap().words;
            let args = crate::process::args::parse(words, |_| None).unwrap();
            assert_eq!(args.options.flags & BOTH, expected, "{list}");
        }
        // Command lines typed by a user are left alone.
        for line in ["dfs-mount -o rw,dev,suid /mnt", "dfs-mount a:1 /mnt -o dev,suid"] {
            let words = translated(line).unwrap().words;
            let args = crate::process::args::parse(words, |_| None).unwrap();
            assert_eq!(args.options.flags & BOTH, 0, "{line}");
        }
    }
}
