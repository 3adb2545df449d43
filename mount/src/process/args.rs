//! Parses and validates the `dfs-mount` command line, including the `-o` mount options. Usage
//! errors exit with code 2.

use std::ffi::OsString;
use std::path::PathBuf;
use std::time::Duration;

use clap::error::ErrorKind;
use clap::{ArgMatches, CommandFactory, Parser};
use dfs_client::driver;
use dfs_client::environment::{Durability, Placement};
use dfs_client::timeouts::Timeouts;
use dfs_proto::limits;
use dfs_proto::types::{Address, Name};
use dfs_runtime::job_secret::secret_for;
use dfs_runtime::options::{
    LogFormat, Size, parse_addresses, parse_cache, parse_duration, parse_http_address,
    parse_node_memory, parse_size,
};
use dfs_runtime::secret::without_keys;

/// Mounts a dfs cluster as a directory.
#[derive(Clone, Debug, Parser)]
#[command(
    name = "dfs-mount",
    version = dfs_runtime::version::version_text(),
    about = "Mounts a dfs cluster as a directory",
    max_term_width = 100,
    override_usage = "dfs-mount [OPTIONS] [SOURCE] MOUNTPOINT"
)]
struct RawArgs {
    /// Seed node addresses; the other nodes are discovered automatically [default: as for `dfs`,
    /// see `dfs --help`; environment: DFS_NODES]
    #[arg(long, value_name = "ADDR,...", conflicts_with = "embedded")]
    nodes: Option<String>,
    /// Run a cluster of N nodes inside this process (3 if N is omitted)
    #[arg(long, value_name = "N", num_args = 0..=1, require_equals = true,
        default_missing_value = "3",
          value_parser = clap::value_parser!(u16).range(1..=limits::EMBEDDED_NODES_MAX as i64))]
    embedded: Option<u16>,
    /// Total memory for the embedded nodes [default: a quarter of this machine's memory]
    #[arg(long, value_name = "SIZE", requires = "embedded", value_parser = parse_node_memory)]
    memory: Option<Size>,
    /// Stay in the foreground
    #[arg(short, long)]
    foreground: bool,
    /// Comma-separated mount options, including most long options, as in cache=1GiB,op_timeout=20s.
    /// A mount by root is open to all users, subject to file permissions; noallow_other restricts
    /// it to root. Other users' mounts are private; allow_other shares them, if /etc/fuse.conf
    /// permits it
    #[arg(short = 'o', value_name = "OPT,...")]
    options: Vec<String>,
    /// Fail an operation that makes no progress for this long [default: 2m]
    #[arg(long, value_name = "TIME", value_parser = parse_duration)]
    op_timeout: Option<Duration>,
    /// If this mount stops responding, make other machines wait this long before they take its
    /// locks and discard its buffered writes, from 4s to 10m [default: 90s]
    #[arg(long, value_name = "TIME", value_parser = parse_revoke_after)]
    revoke_after: Option<Duration>,
    /// Where new data is stored: local keeps one replica on this machine while its node has room,
    /// and spread uses all nodes evenly [default: local, but spread for files with one replica]
    #[arg(long, value_name = "MODE", value_parser = parse_placement)]
    placement: Option<Placement>,
    /// How long to keep retrying at startup if no node responds
    #[arg(long, value_name = "TIME", default_value = "0s", value_parser = parse_duration)]
    wait: Duration,
    /// Size of the chunk cache
    #[arg(long, value_name = "SIZE", default_value = "256MiB", value_parser = parse_cache)]
    cache: Size,
    /// The kernel's read-ahead window, up to 32MiB. A smaller one suits random samples from mapped
    /// files. Needs root [default: 256KiB]
    #[arg(long, value_name = "SIZE", value_parser = parse_read_ahead)]
    read_ahead: Option<u64>,
    /// Worker threads for hashing, encryption and copies [default: half of the available cores, at
    /// most 8, or 0 with fewer than four cores; environment: DFS_THREADS]
    #[arg(long, value_name = "N", value_parser = driver::parse_threads)]
    threads: Option<usize>,
    /// Forbid raising user.dfs.replicas above N through this mount, even for root
    #[arg(long, value_name = "N",
          value_parser = clap::value_parser!(u8).range(1..=limits::HOLDERS_MAX as i64))]
    max_replicas: Option<u8>,
    /// Protect mounts inside this one, such as a container's other volumes, from being detached
    /// after a system suspend. Names may then be stale for a second
    #[arg(long, overrides_with = "keep_submounts")]
    keep_submounts: bool,
    /// Store the data that this mount writes compressed (LZ4). Any mount can read it
    #[arg(long, overrides_with = "compress")]
    compress: bool,
    /// Let close, rename and link return before they are replicated. That is faster for scratch
    /// work, but the last second of it is lost with this machine
    #[arg(long, overrides_with_all = ["buffered", "durable"])]
    buffered: bool,
    /// Let every change of a name or an attribute wait until it is replicated, not only rename and
    /// link. If this machine vanishes, it then blocks no directory
    #[arg(long, overrides_with_all = ["buffered", "durable"])]
    durable: bool,
    /// Bypass the kernel's caches, so that reads are exact even while another machine resizes the
    /// file. Small reads and stat are slower, and shared mappings need Linux 6.6
    #[arg(long, overrides_with = "nocache")]
    nocache: bool,
    /// Ignore POSIX ACLs in permission checks, and refuse to change them. This saves requests for
    /// users who do not own the files or the root directory
    #[arg(long, overrides_with = "noacl")]
    noacl: bool,
    /// Never use an idle CPU to poll for a program's next request. Polling speeds up programs that
    /// make many small calls
    #[arg(long, overrides_with = "nopoll")]
    nopoll: bool,
    /// Take over the mount at MOUNTPOINT from a running or crashed process, keeping its open files
    /// and bind mounts. If nothing is mounted there, mount as usual
    #[arg(long, overrides_with = "replace", conflicts_with = "embedded")]
    replace: bool,
    /// Like --replace, for a container that is restarted whenever it exits. Share the mount with
    /// successors and a --guard through this Unix socket, and stay idle after being replaced
    #[arg(long, value_name = "SOCKET", conflicts_with = "embedded", requires = "foreground")]
    supervised: Option<PathBuf>,
    /// When taking over, wait only this long for applications to release their file locks.
    /// Descriptors that still hold locks then return EIO, as after a crash
    #[arg(long, value_name = "TIME", value_parser = parse_duration)]
    break_locks_after: Option<Duration>,
    /// Do not mount, but keep the --supervised mount at MOUNTPOINT open while it has no process.
    /// Calls wait for a successor for 10s or the given --op-timeout, and then fail until one
    /// arrives
    #[arg(long, value_name = "SOCKET", conflicts_with_all = ["embedded", "replace", "supervised"])]
    guard: Option<PathBuf>,
    /// Serve this mount's metrics and the cluster status page over HTTP at this address. If the
    /// cluster has a secret, requests need a monitor key (`dfs keygen --role monitor`)
    #[arg(long, value_name = "ADDR", value_parser = parse_http_address)]
    http: Option<Address>,
    /// The cluster secret, or a key derived from it; see `dfs keygen` [fstab: -o secret=FILE;
    /// environment: DFS_SECRET_FILE]
    #[arg(long, value_name = "FILE")]
    secret_file: Option<PathBuf>,
    /// Connect without a secret, and show the pages of --http to every user
    #[arg(long, conflicts_with = "secret_file")]
    insecure: bool,
    /// Log level (error, warn, info, debug, trace) or filter; RUST_LOG overrides it
    #[arg(long, value_name = "LEVEL", default_value = "warn")]
    log: String,
    /// Log format: text or json
    #[arg(long, value_name = "FORMAT", default_value = "text")]
    log_format: LogFormat,
    /// Append log lines to this file instead of syslog (or stderr, with --foreground)
    #[arg(long, value_name = "FILE")]
    log_file: Option<PathBuf>,
    /// [SOURCE] MOUNTPOINT; SOURCE is an address list, or `dfs` for the default
    #[arg(value_name = "[SOURCE] MOUNTPOINT", required = true, num_args = 1..=2)]
    place: Vec<PathBuf>,
}

/// The cluster to mount.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Cluster {
    /// Seed nodes. Empty if neither the command line nor the environment specifies any.
    Nodes(Vec<Address>),
    /// All nodes run inside this process.
    Embedded { nodes: usize, memory: u64 },
}

/// Mount options implemented entirely by the kernel, as (name, negated name or "", mount(2) flag).
pub const KERNEL_FLAGS: [(&str, &str, libc::c_ulong); 12] = [
    ("ro", "rw", libc::MS_RDONLY),
    ("nosuid", "suid", libc::MS_NOSUID),
    ("nodev", "dev", libc::MS_NODEV),
    ("noexec", "exec", libc::MS_NOEXEC),
    ("nosymfollow", "symfollow", libc::MS_NOSYMFOLLOW),
    // With `sync`, the kernel sets O_SYNC in each write request.
    ("sync", "async", libc::MS_SYNCHRONOUS),
    ("dirsync", "", libc::MS_DIRSYNC),
    ("noatime", "atime", libc::MS_NOATIME),
    ("nodiratime", "diratime", libc::MS_NODIRATIME),
    ("relatime", "norelatime", libc::MS_RELATIME),
    ("strictatime", "nostrictatime", libc::MS_STRICTATIME),
    ("lazytime", "nolazytime", libc::MS_LAZYTIME),
];

/// `nosuid,nodev`: prevents local privilege escalation through files stored in the cluster.
pub const NOSUID_NODEV: libc::c_ulong = libc::MS_NOSUID | libc::MS_NODEV;

/// Options that are accepted and ignored. Most are meant for mount(8), systemd or other fstab
/// consumers. The rest have no effect on FUSE, which has no inode versions and prints nothing for
/// `silent` to suppress.
const IGNORED_OPTIONS: [&str; 20] = [
    "defaults",
    "auto",
    "noauto",
    "user",
    "nouser",
    "users",
    "nousers",
    "owner",
    "noowner",
    "group",
    "nogroup",
    "_netdev",
    "nofail",
    "default_permissions",
    "iversion",
    "noiversion",
    "silent",
    "loud",
    "nomand",
    "seclabel",
];

/// Long options that are also accepted in `-o` (spelled with `_` or `-`), for use in fstab.
const LONG_OPTIONS: [&str; 13] = [
    "break-locks-after",
    "cache",
    "http",
    "log",
    "log-file",
    "log-format",
    "max-replicas",
    "op-timeout",
    "placement",
    "read-ahead",
    "revoke-after",
    "threads",
    "wait",
];

/// Likewise, for those without a value.
const SWITCHES: &[&str] = &[
    "buffered",
    "durable",
    "insecure",
    "keep_submounts",
    "keep-submounts",
    "noacl",
    "nocache",
    "nopoll",
    "replace",
];

/// The parsed `-o` options.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MountOptions {
    /// Flags for mount(2), from [`KERNEL_FLAGS`].
    pub flags: libc::c_ulong,
    /// Change the flags of an existing mount.
    pub remount: bool,
    /// The explicit `allow_other` or `noallow_other` setting, if any. When root mounts,
    /// [`MountOptions::allows_other_users`] gives the effective setting.
    pub allow_other: Option<bool>,
    /// SELinux context options, verbatim.
    pub selinux_contexts: Vec<String>,
    /// The value of `secret=`. [`Args::secret_file`] holds the effective setting.
    pub secret_file: Option<PathBuf>,
    pub fsname: String,
    pub subtype: String,
    /// How stale cached directory entries and attributes may be. With zero, changes by other mounts
    /// are visible immediately.
    pub relaxed: Duration,
    /// The name under which every directory exposes its snapshots.
    pub snapdir: Option<Name>,
    /// Whether to allow ID-mapped bind mounts (`MOUNT_ATTR_IDMAP`).
    pub idmap: bool,
}

impl MountOptions {
    /// Whether a mount by root is open to all users. As with other file systems, that is the
    /// default. With `suid` or `dev`, opening the mount to all users requires an explicit
    /// `allow_other`, because anyone who can write to the cluster could plant a setuid-root binary
    /// or a device file.
    pub fn allows_other_users(&self) -> bool {
        self.allow_other.unwrap_or(self.flags & NOSUID_NODEV == NOSUID_NODEV)
    }

    /// The flags that a mount by this user gets.
    pub(super) fn applied_flags(&self) -> libc::c_ulong {
        if nix::unistd::geteuid().is_root() { self.flags } else { self.flags | NOSUID_NODEV }
    }

    /// The options that last for the life of a mount.
    pub(super) fn fixed(&self) -> String {
        let is_shared = match nix::unistd::geteuid().is_root() {
            true => self.allows_other_users(),
            false => self.allow_other == Some(true),
        };
        let options = is_shared.then_some("allow_other").into_iter();
        let options = options.chain(self.idmap.then_some("idmap"));
        Vec::from_iter(options.chain(self.selinux_contexts.iter().map(String::as_str))).join(",")
    }
}

/// The validated command line.
#[derive(Clone, Debug)]
pub struct Args {
    pub cluster: Cluster,
    /// The mount point.
    pub point: PathBuf,
    pub foreground: bool,
    pub options: MountOptions,
    /// In order of precedence: `--secret-file`, `-o secret=`, `DFS_SECRET_FILE`.
    pub secret_file: Option<PathBuf>,
    /// Do not fall back to a local node's secret.
    pub insecure: bool,
    /// How long to keep retrying at startup while no node responds. Each attempt may take up to
    /// `op_timeout`, even if `wait` is shorter.
    ///
    /// If `wait` is zero, there are no retries. Startup then also fails before the first attempt if
    /// a quick probe finds every node's host unresponsive or unresolvable.
    pub wait: Duration,
    pub cache: u64,
    /// Where to serve metrics and the status page.
    pub http: Option<Address>,
    pub log: String,
    pub log_format: LogFormat,
    pub log_file: Option<PathBuf>,
    pub max_replicas: Option<u8>,
    pub keep_submounts: bool,
    pub compress: bool,
    pub durability: Durability,
    pub nocache: bool,
    pub noacl: bool,
    pub nopoll: bool,
    pub read_ahead: Option<u64>,
    pub threads: usize,
    /// Also set by `--supervised`.
    pub replace: bool,
    pub supervised: Option<PathBuf>,
    pub break_locks_after: Option<Duration>,
    pub guard: Option<PathBuf>,
    pub revoke_after: Option<Duration>,
    pub timeouts: Timeouts,
    /// Tells the options that were given from defaults.
    pub matches: ArgMatches,
    pub placement: Option<Placement>,
    /// Set once the nodes have been searched for, because the user named none.
    pub are_nodes_discovered: bool,
}

/// The clap definition, for `--help`, error messages and the man page.
pub fn definition() -> clap::Command {
    RawArgs::command()
}

/// Parses the command line. `environment` looks up `DFS_NODES` and `DFS_SECRET_FILE`. As usual with
/// clap, `--help` and `--version` are returned as errors.
pub fn parse(
    words: impl IntoIterator<Item = OsString>,
    environment: impl Fn(&str) -> Option<String>,
) -> Result<Args, clap::Error> {
    let (raw, matches) = with_long_options(words.into_iter().collect())?;
    let environment = |name: &str| environment(name).filter(|value| !value.is_empty());
    let failover_time =
        2 * (limits::SESSION_LEASE + limits::SESSION_MARGIN) + limits::ELECTION_TIMEOUT;
    let op_timeout = Timeouts::of_mount(raw.op_timeout).call;
    if op_timeout < failover_time {
        return usage_error(format!(
            "--op-timeout {op_timeout:?} is too short: a failover can take {failover_time:?}, so \
             use at least that"
        ));
    }
    let (source, point) = match raw.place.as_slice() {
        [source, point] => (Some(source.to_string_lossy().into_owned()), point.clone()),
        [point] => (None, point.clone()),
        _ => return usage_error("expected [SOURCE] MOUNTPOINT".into()),
    };
    let fsname = source.clone().unwrap_or_else(|| "dfs".into());
    let options = mount_options(&raw.options.join(","), fsname)?;
    let cluster = match raw.embedded {
        Some(nodes) => {
            if source.as_deref().is_some_and(|source| source != "dfs") {
                let text = "--embedded cannot be used with SOURCE; to set the number of nodes, \
                    use --embedded=N";
                return usage_error(text.into());
            }
            Cluster::Embedded {
                nodes: nodes.into(),
                memory: raw.memory.map_or_else(dfs_runtime::options::memory_default, |size| size.0),
            }
        }
        None => {
            let source_addresses = source.filter(|source| source != "dfs");
            if source_addresses.is_some() && raw.nodes.is_some() {
                return usage_error("--nodes cannot be used with a SOURCE address list".into());
            }
            let text = source_addresses.or(raw.nodes).or_else(|| environment("DFS_NODES"));
            Cluster::Nodes(match text {
                Some(text) => parse_addresses(&text)
                    .or_else(|error| usage_error(subdirectory_hint(&text).unwrap_or(error)))?,
                None => Vec::new(),
            })
        }
    };
    let nodes = if let Cluster::Nodes(nodes) = &cluster { &nodes[..] } else { &[] };
    let secret_file = raw
        .secret_file
        .or_else(|| options.secret_file.clone())
        .or_else(|| secret_for(nodes, environment("DFS_SECRET_FILE")?.into()))
        .filter(|_| !raw.insecure);
    let durability = match (raw.durable, raw.buffered) {
        (true, _) => Durability::Durable,
        // Embedded nodes end with the mount, so waiting for them would gain nothing.
        (_, is_buffered) if is_buffered || raw.embedded.is_some() => Durability::Buffered,
        _ => Durability::Safe,
    };
    let default = || driver::default_threads(environment(driver::THREADS_VARIABLE));
    let RawArgs { foreground, insecure, wait, log, log_format, log_file, .. } = raw;
    Ok(Args {
        cluster,
        point,
        foreground,
        options,
        secret_file,
        insecure,
        wait,
        cache: raw.cache.0,
        http: raw.http,
        log,
        log_format,
        log_file,
        are_nodes_discovered: false,
        max_replicas: raw.max_replicas,
        keep_submounts: raw.keep_submounts,
        compress: raw.compress,
        durability,
        nocache: raw.nocache,
        noacl: raw.noacl,
        nopoll: raw.nopoll,
        read_ahead: raw.read_ahead,
        threads: raw.threads.map_or_else(default, Ok).or_else(usage_error)?,
        replace: raw.replace || raw.supervised.is_some(),
        supervised: raw.supervised,
        break_locks_after: raw.break_locks_after,
        guard: raw.guard,
        revoke_after: raw.revoke_after,
        timeouts: Timeouts::of_mount(raw.op_timeout),
        matches,
        placement: raw.placement,
    })
}

/// Parses the command line, treating long options inside `-o` as regular arguments.
fn with_long_options(mut words: Vec<OsString>) -> Result<(RawArgs, ArgMatches), clap::Error> {
    let mut raw = RawArgs::try_parse_from(&words)?;
    let list = raw.options.join(",");
    let (long, short): (Vec<_>, Vec<_>) =
        split_options(&list).into_iter().partition(|word| long_option(word).is_some());
    if !long.is_empty() {
        // Insert the long options after `argv[0]`.
        let first = 1.min(words.len());
        words.splice(first..first, long.iter().filter_map(|word| long_option(word)));
        raw = RawArgs::try_parse_from(&words)?;
    }
    raw.options = vec![short.join(",")];
    Ok((raw, definition().try_get_matches_from(words)?))
}

/// Explains an invalid source in the style of NFS: `host:/dir`.
fn subdirectory_hint(source: &str) -> Option<String> {
    let (hosts, directory) = source.split_once('/').filter(|_| !source.contains("unix:"))?;
    let hosts = hosts.trim_end_matches(':');
    (parse_addresses(hosts).is_ok() && !directory.starts_with('/')).then(|| {
        format!(
            "invalid address '{source}': dfs mounts the whole tree. Mount {hosts} at /mnt/dfs, for \
             example, and add a bind mount: mount --bind /mnt/dfs/{directory} MOUNTPOINT"
        )
    })
}

/// The kernel counts in pages. A smaller value usually means that the unit was forgotten.
fn parse_read_ahead(text: &str) -> Result<u64, String> {
    let bytes = parse_size(text)?;
    let is_valid = bytes == 0 || (4 << 10..=32 << 20).contains(&bytes);
    if is_valid { Ok(bytes) } else { Err("expected 0, or 4KiB to 32MiB".into()) }
}

fn parse_placement(text: &str) -> Result<Placement, String> {
    match text {
        "local" => Ok(Placement::Local),
        "spread" => Ok(Placement::Spread),
        _ => Err("expected local or spread".into()),
    }
}

fn parse_revoke_after(text: &str) -> Result<Duration, String> {
    let delay = parse_duration(text)?;
    let allowed = limits::SESSION_LEASE..=limits::SESSION_EXPIRY_DELAY;
    if allowed.contains(&delay) { Ok(delay) } else { Err("expected 4s to 10m".into()) }
}

/// Converts `op_timeout=20s` to `--op-timeout=20s`.
fn long_option(word: &str) -> Option<OsString> {
    // The spelling of Btrfs and F2FS.
    if matches!(word, "compress" | "compress=lz4") {
        return Some("--compress".into());
    }
    if SWITCHES.contains(&word) {
        return Some(format!("--{}", word.replace('_', "-")).into());
    }
    let (name, value) = word.split_once('=')?;
    let name = name.replace('_', "-");
    LONG_OPTIONS.contains(&name.as_str()).then(|| format!("--{name}={value}").into())
}

/// Splits at unquoted commas. A quoted SELinux context may contain commas.
fn split_options(list: &str) -> Vec<&str> {
    let mut quoted = false;
    let words = list.split(|letter| {
        quoted ^= letter == '"';
        letter == ',' && !quoted
    });
    words.map(str::trim).filter(|word| !word.is_empty()).collect()
}

fn usage_error<T>(text: String) -> Result<T, clap::Error> {
    Err(definition().error(ErrorKind::ValueValidation, without_keys(&text)))
}

fn mount_options(list: &str, fsname: String) -> Result<MountOptions, clap::Error> {
    let words = split_options(list);
    let mut options = MountOptions {
        // Like every FUSE mount, default to `nosuid,nodev`.
        flags: NOSUID_NODEV,
        remount: words.contains(&"remount"),
        allow_other: None,
        selinux_contexts: Vec::new(),
        secret_file: None,
        fsname,
        subtype: "dfs-mount".into(),
        relaxed: Duration::ZERO,
        snapdir: None,
        idmap: false,
    };
    for option in words {
        let flag = KERNEL_FLAGS.iter().find(|(on, off, _)| [*on, *off].contains(&option));
        if let Some((on, _, flag)) = flag {
            options.flags &= !flag;
            if *on == option {
                options.flags |= flag;
            }
            if option == "relatime" {
                options.flags &= !libc::MS_NOATIME;
            }
            continue;
        }
        if IGNORED_OPTIONS.contains(&option) || option.starts_with("x-") || option.starts_with("X-")
        {
            continue;
        }
        match option.split_once('=').unwrap_or((option, "")) {
            ("allow_other", "") => options.allow_other = Some(true),
            // Spellings used by other FUSE file systems.
            ("noallow_other" | "no_allow_other" | "no-allow-other", "") => {
                options.allow_other = Some(false)
            }
            ("remount", "") => {}
            ("compress", _) => {
                return usage_error(format!("-o {option}: only LZ4 is supported; use -o compress"));
            }
            ("idmap", "") => options.idmap = true,
            // Synonyms for `suid` and `dev`, which mount(8) before util-linux 2.39 does not pass
            // on.
            ("allow_suid", "") => options.flags &= !libc::MS_NOSUID,
            ("allow_dev", "") => options.flags &= !libc::MS_NODEV,
            ("secret" | "secret-file" | "secret_file", file) if !file.is_empty() => {
                options.secret_file = Some(file.into())
            }
            ("fsname", name) if !name.is_empty() => options.fsname = name.into(),
            ("subtype", name) if !name.is_empty() => options.subtype = name.into(),
            ("relaxed", seconds) => match seconds.parse::<u32>() {
                Ok(seconds) => options.relaxed = Duration::from_secs(seconds.into()),
                Err(_) => {
                    return usage_error(format!(
                        "-o relaxed={seconds}: expected whole seconds, such as relaxed=5"
                    ));
                }
            },
            ("snapdir", "") => options.snapdir = Some(Name::snapshots()),
            ("snapdir", name) => match Name::new(name) {
                Ok(name) => options.snapdir = Some(name),
                Err(_) => {
                    return usage_error(format!(
                        "-o snapdir={name}: expected a name such as .snap"
                    ));
                }
            },
            ("context" | "fscontext" | "defcontext" | "rootcontext", _) => {
                options.selinux_contexts.push(option.into())
            }
            ("comment" | "user" | "helper" | "uhelper", _) => {}
            // Ignore these options on a remount, where mount(8) passes back every option that the
            // kernel reports.
            ("user_id" | "group_id" | "max_read" | "blksize", _) if options.remount => {}
            _ => return usage_error(format!("unknown mount option '{option}'")),
        }
    }
    Ok(options)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn revoke_after_is_between_the_lease_and_the_eviction() {
        let seconds = |text| parse_revoke_after(text).ok().map(|delay| delay.as_secs());
        assert_eq!(["3s", "4s", "10m", "601s"].map(seconds), [None, Some(4), Some(600), None]);
    }

    fn parsed(line: &str) -> Result<Args, clap::Error> {
        parse(line.split(' ').map(Into::into), |_| None)
    }

    fn is_usage_error(line: &str) -> bool {
        matches!(parsed(line), Err(error) if error.exit_code() == 2)
    }

    #[test]
    fn max_replicas_is_a_flag_and_an_option() {
        for option in ["--max-replicas 2", "-o max_replicas=2", "-o ro,max-replicas=2"] {
            let line = format!("dfs-mount {option} /mnt");
            let words: Vec<OsString> = line.split(' ').map(Into::into).collect();
            assert_eq!(parse(words.clone(), |_| None).unwrap().max_replicas, Some(2));
            assert!(parsed(&line).is_ok());
        }
        for count in ["0", "9", "many"] {
            assert!(is_usage_error(&format!("dfs-mount -o max_replicas={count} /mnt")));
        }
    }

    #[test]
    fn durability_is_safe_unless_chosen_or_embedded() {
        for (options, expected) in [
            ("-o rw", Durability::Safe),
            ("-o buffered", Durability::Buffered),
            ("--embedded=3", Durability::Buffered),
            ("--embedded=3 --durable", Durability::Durable),
            ("-o buffered,durable", Durability::Durable),
            ("-o durable,buffered", Durability::Buffered),
        ] {
            assert_eq!(
                parsed(&format!("dfs-mount {options} /mnt")).unwrap().durability,
                expected,
                "{options}"
            );
        }
    }

    #[test]
    fn read_ahead_is_zero_or_at_least_a_page() {
        for size in ["0", "4KiB", "32MiB"] {
            assert!(parsed(&format!("dfs-mount -o read_ahead={size} /mnt")).is_ok());
        }
        for size in ["64", "4095", "33MiB", "much"] {
            assert!(is_usage_error(&format!("dfs-mount -o read_ahead={size} /mnt")));
        }
    }

    #[test]
    fn threads_come_from_flag_option_or_environment() {
        let threads = |line: &str, variable: &str| {
            let words: Vec<OsString> = line.split(' ').map(Into::into).collect();
            parse(words, |name| (name == driver::THREADS_VARIABLE).then(|| variable.into()))
                .ok()
                .map(|args| args.threads)
        };
        assert_eq!(threads("dfs-mount --threads 0 /mnt", "5"), Some(0));
        assert_eq!(threads("dfs-mount -o ro,threads=3 /mnt", "many"), Some(3));
        assert_eq!(threads("dfs-mount /mnt", "5"), Some(5));
        assert_eq!(threads("dfs-mount /mnt", "many"), None);
        assert!(is_usage_error("dfs-mount -o threads=33 /mnt"));
    }

    #[test]
    fn nodes_come_from_flag_or_source() {
        let short =
            parsed("dfs-mount --nodes a:1,unix:/b -o ro,nosuid -o allow_other /mnt").unwrap();
        let nodes: Vec<Address> = vec!["a:1".parse().unwrap(), "unix:/b".parse().unwrap()];
        assert_eq!(short.cluster, Cluster::Nodes(nodes.clone()));
        assert_eq!(
            short.options.flags,
            libc::MS_RDONLY | libc::MS_NOSUID | libc::MS_NODEV,
            "no setuid and no devices unless asked for"
        );
        assert!(short.options.allow_other == Some(true) && !short.foreground);
        assert_eq!((short.options.fsname.as_str(), short.point), ("dfs", PathBuf::from("/mnt")));
        let long = parsed(
            "dfs-mount a:1,unix:/b /mnt -o \
            rw,noatime,_netdev,x-systemd.automount,fsname=f,subtype=s",
        )
        .unwrap();
        assert_eq!(long.cluster, Cluster::Nodes(nodes));
        assert_eq!((long.options.fsname.as_str(), long.options.subtype.as_str()), ("f", "s"));
        assert_ne!(long.options.flags & libc::MS_NOATIME, 0);
        let default = parsed("dfs-mount dfs /mnt").unwrap();
        assert_eq!(default.cluster, Cluster::Nodes(Vec::new()));
        assert_eq!((default.timeouts.call, default.cache), (Duration::from_secs(120), 256 << 20));
    }

    #[test]
    fn given_timeout_counts_even_if_it_equals_the_default() {
        for (option, seconds) in [("-f", 10), ("--op-timeout=2m", 120), ("-oop_timeout=2m", 120)] {
            let words = ["dfs-mount", "--guard=/socket", option, "/mnt"].map(OsString::from);
            let timeouts = parse(words.clone(), |_| None).unwrap().timeouts;
            assert_eq!(timeouts.startup.as_secs(), seconds, "{option}");
        }
    }

    #[test]
    fn environment_provides_defaults() {
        let environment = |name: &str| (name == "DFS_NODES").then(|| "h:9".to_string());
        let args = parse(["dfs-mount".into(), "/mnt".into()], environment).unwrap();
        assert_eq!(args.cluster, Cluster::Nodes(vec!["h:9".parse().unwrap()]));
        let args =
            parse(["dfs-mount".into(), "--embedded".into(), "/mnt".into()], environment).unwrap();
        assert!(matches!(args.cluster, Cluster::Embedded { nodes: 3, .. }));
        let secret = |name: &str| (name == "DFS_SECRET_FILE").then(|| "f".to_string());
        let secret_file = |line: &str| {
            parse(line.split(' ').map(Into::into), secret).unwrap().secret_file.unwrap()
        };
        assert_eq!(secret_file("dfs-mount /mnt"), PathBuf::from("f"));
        for name in ["secret", "secret-file", "secret_file"] {
            let line = format!("dfs-mount -o ro,{name}=/g /mnt");
            assert_eq!(secret_file(&line), PathBuf::from("/g"));
        }
        assert_eq!(secret_file("dfs-mount --secret-file h -o secret=g /mnt"), PathBuf::from("h"));
        for line in ["dfs-mount --insecure /mnt", "dfs-mount a /mnt -o rw,insecure"] {
            assert_eq!(parse(line.split(' ').map(Into::into), secret).unwrap().secret_file, None);
        }
    }

    #[test]
    fn long_options_are_accepted_as_mount_options() {
        let args = parsed("dfs-mount dfs /mnt -o ro,cache=1GiB,op_timeout=20s,wait=1m").unwrap();
        assert_eq!((args.cache, args.timeouts.call), (1 << 30, Duration::from_secs(20)));
        assert_eq!(args.wait, Duration::from_secs(60));
        assert_ne!(args.options.flags & libc::MS_RDONLY, 0);
        for line in ["-o cache=much /mnt", "--cache 1G -o cache=2G /mnt", "-o foreground=1 /mnt"] {
            assert!(is_usage_error(&format!("dfs-mount {line}")), "{line}");
        }
    }

    #[test]
    fn embedded() {
        let args = parsed("dfs-mount --embedded=5 --memory 1GiB -f /mnt").unwrap();
        assert_eq!(args.cluster, Cluster::Embedded { nodes: 5, memory: 1 << 30 });
        assert!(args.foreground);
        for line in [
            "--embedded=0 /mnt",
            "--embedded --nodes a:1 /mnt",
            "--memory 1G /mnt",
            "--embedded a:1 /mnt",
        ] {
            assert!(is_usage_error(&format!("dfs-mount {line}")), "{line}");
        }
    }

    #[test]
    fn usage_errors() {
        for line in [
            "dfs-mount",
            "dfs-mount a:1 /mnt c",
            "dfs-mount --op-timeout 9s /mnt",
            "dfs-mount -o nonsense /mnt",
            "dfs-mount -o relaxed /mnt",
            "dfs-mount -o relaxed=soon /mnt",
            "dfs-mount -o snapdir=a/b /mnt",
            "dfs-mount --nodes 7400 /mnt",
            "dfs-mount --nodes a:1 b:2 /mnt",
            "dfs-mount --cache many /mnt",
            "dfs-mount --frobnicate /mnt",
        ] {
            assert!(is_usage_error(line), "{line}");
        }
        assert_eq!(
            parsed("dfs-mount -o relaxed=5 /mnt").unwrap().options.relaxed,
            Duration::from_secs(5)
        );
        let snapdir = |line| parsed(line).unwrap().options.snapdir.map(|name| name.to_string());
        assert_eq!(snapdir("dfs-mount /mnt"), None);
        assert_eq!(snapdir("dfs-mount -o snapdir /mnt").as_deref(), Some(".snap"));
        assert_eq!(snapdir("dfs-mount -o snapdir=.old /mnt").as_deref(), Some(".old"));
    }

    #[test]
    fn root_mount_defaults_to_allow_other_without_suid_or_dev() {
        for (list, expected) in [
            ("rw", true),
            ("noallow_other", false),
            ("no_allow_other", false),
            ("allow_other,no-allow-other", false),
            ("suid", false),
            ("rw,dev", false),
            ("rw,allow_other,dev,suid", true),
            ("dev,suid,nosuid,nodev", true),
        ] {
            let options = parsed(&format!("dfs-mount dfs /mnt -o {list}")).unwrap().options;
            assert_eq!(options.allows_other_users(), expected, "{list}");
        }
    }

    #[test]
    fn options_of_mount_and_fstab_are_accepted() {
        let options =
            |list: &str| parsed(&format!("dfs-mount dfs /mnt -o {list}")).unwrap().options;
        let plain = options("rw");
        for (on, off, flag) in KERNEL_FLAGS {
            assert_eq!(options(on).flags & flag, flag, "{on}");
            if !off.is_empty() {
                assert_eq!(options(&format!("{on},{off}")).flags & flag, 0, "{on},{off}");
            }
        }
        assert_eq!(options("noatime,relatime").flags & libc::MS_NOATIME, 0);
        // Options that are meant for other tools or have no effect.
        for list in [
            IGNORED_OPTIONS.join(",").as_str(),
            "x-systemd.automount,X-mount.mkdir=0755,comment=a,user=me,uhelper=fuse",
        ] {
            assert_eq!(options(list), plain, "{list}");
        }
        // Commas between quotes belong to the value.
        let context = options("context=\"u:r:t:s0:c1,c2\",ro");
        assert_eq!(context.selinux_contexts, ["context=\"u:r:t:s0:c1,c2\""]);
        assert_ne!(context.flags & libc::MS_RDONLY, 0);
        // Options that the kernel adds are accepted only with `remount`.
        assert!(options("ro,user_id=0,group_id=0,allow_other,remount").remount);
        for list in ["user_id=0", "mand", "bind", "ro=1", "remount=1", "allow_other=1"] {
            assert!(is_usage_error(&format!("dfs-mount -o {list} /mnt")), "{list}");
        }
    }
}
