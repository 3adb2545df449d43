//! Definition and parsing of the `dfs` command line. clap uses the doc comments as `--help` text.

pub(crate) mod copy;
mod examples;
pub(crate) mod job;

use std::ffi::OsString;
use std::path::PathBuf;
use std::time::Duration;

use clap::error::{ContextKind, ContextValue, ErrorKind};
use clap::parser::ValueSource;
use clap::{Arg, ArgAction, Args, CommandFactory, FromArgMatches, Parser, Subcommand, ValueHint};
use dfs_proto::types::{Address, ChunkHash};
use dfs_proto::wire::access::Access;
use dfs_runtime::options::unused::UnusedOptions;
use dfs_runtime::options::{self, LogFormat};
use dfs_runtime::secret::Encryption;

use crate::bench;

const SAVE_HELP: &str = "\
The cluster stays available during a save. The save captures the subtree as it was when the \
command started. If you do not own the subtree or have read-only access, files are instead saved \
as they are when read. Saves are incremental: only data missing from TARGET is transferred. \
TARGET/README.txt describes the format. Anyone who can read TARGET can read everything saved.";

const FORK_HELP: &str = "\
A fork uses space only for later changes to it or to the original. It includes everything written \
on any mount before the command started, synced or not. Locks and open files stay with the \
original, and hard links become separate files. For a non-root user, a fork is instant only if \
they own everything in SRC. Otherwise, given paths in a mount, the command copies each file and \
shares its data.";

const RM_HELP: &str = "\
A path in a mount, such as ./build, is removed with the permissions of rm(1), unless you pass \
--nodes or --secret-file. Otherwise, anyone who can connect with write access can remove any file.";

const SNAPSHOT_HELP: &str = "\
`dfs fork DIR/.snap/NAME DST` creates a writable copy of a snapshot, and `dfs rm -r \
DIR/.snap/NAME` removes it. `dfs rm -r DIR` removes DIR with all its snapshots; other tools fail \
with \"Directory not empty\". `.snap` is hidden from directory listings. Without NAME, the command \
lists all snapshots (or those below DIR), how much of their data is no longer in the live \
directory, and how much metadata each one added.";

const DIFF_HELP: &str = "\
Each line has a status letter and a relative path: A = only in NEW, D = only in OLD, M = modified, \
T = type changed. Data, owner, mode and attributes are compared; timestamps are not. Anything \
still shared through a fork or snapshot is skipped without being read. Exit code: 0 = no \
differences, 1 = differences, 2 = error.";

const QUOTA_HELP: &str = "\
Writes that exceed the quota fail with EDQUOT (\"Disk quota exceeded\"), and `df` in the directory \
shows the remaining space. A quota counts every directory entry in the subtree, plus its file's \
allocated space and extended attributes. Forks count in full, and so do snapshots, unless \
root or the user who set the quota took them. Without --files, a quota allows one entry per 512 \
bytes, and at least 4096.

Quotas cannot be nested. Non-root users can set quotas only on their own directories. Limits that \
you omit are unchanged.";

const STATUS_HELP: &str = "\
Columns:
  STORED, CHUNKS  file data on the node
  MEMORY          RAM that the node contributes for file data
  RESIDENT        RAM that its process currently uses
  SCRUBBED        data that the node has re-verified
  CORRUPT         replicas that were corrupted in its memory and replaced
  SILENT          time since the node last responded
  TREE            whether the node holds the metadata (shown only if some nodes do not)";

const SESSIONS_HELP: &str = "\
A mount that is alone in using a file grants its locks locally. They are listed once another \
client accesses the file, as `dfs stat` does. A delegated lock stands for any number of shared \
locks on that mount, even none. `?` means that the client's release is too old to say, or that the \
client has not reached the current leader.";

const EVICT_HELP: &str = "\
Use this when a machine is gone for good, for example after its preemption. It needs an admin key. \
A client that has just been heard from is evicted when its lease ends, within five seconds. A \
mount that is still running then starts a new session, and reports its losses to its programs. \
If a host has a silent mount, as after a reboot, its clients that respond are kept.";

const UP_HELP: &str = "\
Root is not required if users can mount FUSE file systems (package fuse3). The dfs binaries are \
copied to hosts that lack them. ssh must be able to log in without prompting. If the command is \
interrupted, it cleans up on all hosts. To stop the cluster, run `dfs down DIR` on any host. \
With --no-mount, it prints DFS_NODES and DFS_SECRET_FILE for the shell's `eval`.";

const RUN_HELP: &str = "\
The command runs on this machine, where DIR is also mounted, and `dfs run` exits with its exit \
code. Everything in DIR is discarded afterwards, so the command must copy its results elsewhere, \
unless you give --save. If that save fails or is partial, the cluster keeps running and the exit \
code is 1. The command gets the job's cluster in DFS_NODES and DFS_SECRET_FILE.

If the command succeeds, but a host's mount may have lost changes, the exit code is 1.";

const SHELL_HELP: &str = "\
Type commands without the leading `dfs`; `cd` and `pwd` are also available. Quoting works as in \
sh. Tab completes commands and paths, Ctrl-C cancels a command, and Ctrl-D exits. If standard \
input is not a terminal, it is run as a script that stops at the first failure and returns that \
command's exit code, like `sh -e`.";

/// Store, fetch and inspect files in a dfs cluster, and manage the cluster.
#[derive(Debug, Parser)]
#[command(name = "dfs", about, max_term_width = 100, subcommand_required = true)]
#[command(version = dfs_runtime::version::version_text(), mut_subcommands = examples::append)]
pub(crate) struct Cli {
    #[command(flatten)]
    pub global: Global,
    #[command(subcommand)]
    pub command: Command,
    /// Set by `dfs shell`, which passes on all its global options
    #[arg(long, hide = true)]
    from_shell: bool,
}

/// Options that are accepted before or after the subcommand.
#[derive(Args, Clone, Debug)]
#[command(next_help_heading = "Global options")]
pub struct Global {
    /// Seed nodes; the other nodes are discovered from them [default: the cluster of the mount that
    /// holds the current directory. Outside a mount: the node your account runs, the node in
    /// /etc/dfs/node.conf, or 127.0.0.1:7400. If none of these is running: another cluster that
    /// runs or is mounted on this machine, preferring yours to root's]
    #[arg(long = "nodes", global = true, value_name = "ADDR,...", env = "DFS_NODES",
        value_parser = options::parse_addresses)]
    pub named: Vec<Vec<Address>>,
    /// The seed nodes to use: `--nodes`, or the default that `route` discovers.
    #[arg(skip)]
    pub nodes: Vec<Address>,
    /// Print JSON (ls, stat, locate, df, du, quota, diff, snapshot, status, sessions, top, fsck,
    /// put -r, get -r, put --tar, save, restore, bench)
    #[arg(long, global = true)]
    pub json: bool,
    /// Give up on an operation after this long without progress
    #[arg(long, global = true, value_name = "DURATION", default_value = "10s",
        value_parser = options::parse_duration)]
    pub op_timeout: Duration,
    /// Log level: error, warn, info, debug, trace, or a RUST_LOG-style filter
    #[arg(long, global = true, value_name = "LEVEL", default_value = "error")]
    pub log: String,
    /// Log format: text or json
    #[arg(long, global = true, value_name = "FORMAT", default_value = "text")]
    pub log_format: LogFormat,
    /// Log to this file instead of stderr
    #[arg(long, global = true, value_name = "FILE")]
    pub log_file: Option<PathBuf>,
    /// File with the cluster secret or a key derived from it; see `dfs keygen`
    #[arg(
        long,
        global = true,
        value_name = "FILE",
        env = "DFS_SECRET_FILE",
        hide_env_values = true
    )]
    pub secret_file: Option<PathBuf>,
    /// Connect without a secret, even if one is configured
    #[arg(long, global = true)]
    pub insecure: bool,
    /// Whether `named` comes from the environment.
    #[arg(skip)]
    pub are_nodes_inherited: bool,
    /// Whether `secret_file` comes from the environment.
    #[arg(skip)]
    pub is_secret_inherited: bool,
    /// Whether the command line itself names nodes or a key.
    #[arg(skip)]
    pub names_access: bool,
}

impl Global {
    pub fn has_nodes_option(&self) -> bool {
        !self.named.is_empty() && !self.are_nodes_inherited
    }
}

impl Cli {
    /// Parses this process's arguments, and warns about global options that have no effect.
    pub(crate) fn from_process() -> Result<Cli, clap::Error> {
        let matches = get_matches(Cli::command(), std::env::args_os().collect())?;
        let inherited = ["named", "secret_file"]
            .map(|id| matches.value_source(id) == Some(ValueSource::EnvVariable));
        let mut cli = Cli::from_arg_matches(&matches)?;
        if !cli.from_shell {
            unused_options(&matches).into_iter().for_each(crate::output::warn);
        }
        [cli.global.are_nodes_inherited, cli.global.is_secret_inherited] = inherited;
        cli.global.names_access = ["named", "secret_file"]
            .iter()
            .any(|id| matches.value_source(id) == Some(ValueSource::CommandLine));
        Ok(cli)
    }
}

fn unused_options(matches: &clap::ArgMatches) -> Vec<String> {
    let mut unused = UnusedOptions::new(matches);
    if let Some(name @ ("up" | "run" | "down" | "bench")) = matches.subcommand_name() {
        let when = format!("with `dfs {name}`");
        unused.add(&["secret_file", "insecure", "op_timeout"], &when);
        if unused.is_given("named") {
            unused.warnings.push(format!("--nodes has no effect {when}"));
        }
    } else if unused.is_given("insecure") {
        unused.add(&["secret_file"], "with --insecure");
    }
    unused.warnings
}

/// The subcommand.
#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    #[command(flatten)]
    Cluster(ClusterCommand),
    #[command(flatten)]
    Local(LocalCommand),
    /// Start an interactive shell that runs dfs commands in one session, with relative paths
    #[command(after_help = SHELL_HELP)]
    Shell,
}

/// Commands that need a session with the cluster. Paths refer to the cluster's namespace (`/a/b`)
/// unless stated otherwise.
#[derive(Debug, Subcommand)]
pub(crate) enum ClusterCommand {
    /// Upload local files and wait until they are replicated (`-` is standard input)
    #[command(after_help = copy::PUT_HELP)]
    Put {
        /// Local file, or - for standard input
        #[arg(required = true)]
        src: Vec<PathBuf>,
        /// Destination file or directory in the cluster
        path: OsString,
        /// Store the data compressed (LZ4). It reads back unchanged, with any client
        #[arg(long)]
        compress: bool,
        #[command(flatten)]
        options: copy::Options,
    },
    /// Download a file (`-` is standard output)
    #[command(after_help = copy::GET_HELP)]
    Get {
        path: OsString,
        /// Local destination file or directory, or - for standard output
        #[arg(default_value = ".")]
        dst: PathBuf,
        #[command(flatten)]
        options: copy::Options,
        /// With --tar: keep all holes. By default, a file needs 8 MiB of holes to keep them
        #[arg(long, requires = "tar", conflicts_with_all = ["recursive", "no_sparse"])]
        sparse: bool,
        /// With --tar: store all holes as zeros. BusyBox and npm cannot extract sparse members
        #[arg(long, requires = "tar", conflicts_with = "recursive")]
        no_sparse: bool,
    },
    /// Concatenate files to standard output
    Cat {
        #[arg(required = true, value_name = "PATH")]
        paths: Vec<OsString>,
    },
    /// List a directory, one name per line
    #[command(disable_help_flag = true, args = human_readable_flags())]
    Ls {
        /// Show which nodes store each file
        #[arg(long = "where")]
        holders: bool,
        /// Also show mode, link count, owner, group, size and modification time, like `ls -lh`
        #[arg(short, long)]
        long: bool,
        /// Ignored: names that begin with a dot are always listed
        #[arg(short, long, hide = true)]
        all: bool,
        /// [default: the root, or the current directory of `dfs shell`]
        path: Option<OsString>,
    },
    /// Create directories
    Mkdir {
        /// Create missing parents, and do not fail if the directory exists
        #[arg(short, long)]
        parents: bool,
        #[arg(required = true, value_name = "PATH")]
        paths: Vec<OsString>,
    },
    /// Remove files and empty directories
    #[command(after_help = RM_HELP)]
    Rm {
        /// Remove directories and their contents
        #[arg(short, long, visible_short_alias = 'R')]
        recursive: bool,
        /// Ignore paths that do not exist
        #[arg(short, long)]
        force: bool,
        /// Do not ask before emptying the root. The command asks only on a terminal, even with -f
        #[arg(long)]
        yes: bool,
        #[arg(required = true, value_name = "PATH")]
        paths: Vec<OsString>,
    },
    /// Create an instant, writable copy-on-write clone of a directory
    #[command(after_help = FORK_HELP)]
    Fork {
        src: OsString,
        /// Path of the fork; must not exist
        dst: OsString,
    },
    /// Create a read-only snapshot of a directory at DIR/.snap/NAME, or list snapshots
    #[command(after_help = SNAPSHOT_HELP)]
    Snapshot { dir: Option<OsString>, name: Option<OsString> },
    /// List the paths that differ between two directories
    #[command(after_help = DIFF_HELP)]
    Diff { old: OsString, new: OsString },
    /// Show the total size of directories and their contents
    #[command(disable_help_flag = true, args = human_readable_flags())]
    Du {
        /// Also show each subdirectory, down to N levels below PATH
        #[arg(short, long, alias = "max-depth", value_name = "N", default_value_t = 0)]
        depth: u32,
        /// Add a column with the allocated size, which excludes holes and includes preallocation
        #[arg(long)]
        allocated: bool,
        /// Show one row per owner, with allocated sizes; lists every directory
        #[arg(long)]
        by_owner: bool,
        #[arg(required = true, value_name = "PATH")]
        paths: Vec<OsString>,
    },
    /// Set or show a directory's quota
    #[command(after_help = QUOTA_HELP)]
    Quota {
        dir: OsString,
        /// Size limit, such as 20GiB; `none` removes the quota
        size: Option<String>,
        /// Maximum number of files, directories and other entries
        #[arg(long, value_name = "N")]
        files: Option<u64>,
    },
    /// Rename a file or directory, or move it into a directory
    Mv { from: OsString, to: OsString },
    /// Show file attributes and lock holders
    Stat {
        #[arg(required = true, value_name = "PATH")]
        paths: Vec<OsString>,
    },
    /// Show where a file's data is stored, one line per extent
    Locate { path: OsString },
    /// Show size and free space after replication
    #[command(disable_help_flag = true, args = human_readable_flags())]
    Df {
        /// Split the used space into files, snapshots, saves, removed files that are still open,
        /// reservations and metadata
        #[arg(long)]
        breakdown: bool,
    },
    /// Show health, nodes, voters, leader and memory
    #[command(after_help = STATUS_HELP)]
    Status {
        /// Refresh every second until Ctrl-C
        #[arg(short, long)]
        watch: bool,
    },
    /// List mounts and other clients: host, mount point, release, state, locks and removed files
    #[command(after_help = SESSIONS_HELP)]
    Sessions,
    /// Stop waiting for a client: release its locks and discard its buffered changes
    #[command(after_help = EVICT_HELP)]
    Evict {
        /// A client ID, or a host name or address for its clients, as shown by `dfs sessions`
        #[arg(value_hint = ValueHint::Hostname)]
        client: String,
    },
    /// Wait until everything written so far is committed
    Sync,
    /// Back up a subtree to a local directory; see also `dfs restore`
    #[command(after_help = SAVE_HELP)]
    Save {
        /// Keep only the last N saves of this subtree (counted per source cluster)
        #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
        keep: Option<u32>,
        /// Skip files whose data is lost
        #[arg(long)]
        partial: bool,
        /// Expected interval between saves, such as 10m; `dfs status` warns when one is overdue (0s
        /// turns the warning off)
        #[arg(long, value_name = "TIME", value_parser = options::parse_duration)]
        every: Option<Duration>,
        /// Save an empty directory even if the last save, of another cluster, has files
        #[arg(long)]
        allow_empty: bool,
        /// Have the node with --saves save the whole tree, and wait until it has
        #[arg(long, conflicts_with_all = ["keep", "partial", "every", "allow_empty", "target"])]
        now: bool,
        /// Local directory for saves
        #[arg(required_unless_present = "now")]
        target: Option<PathBuf>,
        /// Directory to save [default: the root]
        path: Option<OsString>,
    },
    /// Restore files from a `dfs save` backup; never overwrites existing files
    Restore {
        /// Name of a save in TARGET/saves [default: the newest that contains PATH; without PATH, a
        /// save from an earlier cluster is preferred]
        #[arg(long, value_name = "NAME")]
        save: Option<String>,
        /// Restore to this path in the cluster instead of the original one
        #[arg(long, value_name = "NEW_PATH", conflicts_with = "check")]
        to: Option<OsString>,
        /// Skip damaged or missing files
        #[arg(long)]
        partial: bool,
        /// Verify the save by reading all its data, without restoring anything
        #[arg(long, conflicts_with = "partial")]
        check: bool,
        /// Store the data compressed (LZ4)
        #[arg(long, conflicts_with = "check")]
        compress: bool,
        /// Local directory that contains the saves
        target: PathBuf,
        /// File or directory to restore [default: the entire save]
        path: Option<OsString>,
    },
    /// Stop the cluster and its mounts, discarding all data unless a node has --saves
    ///
    /// Asks for confirmation only if both standard input and standard error are terminals. If
    /// either is redirected, as in `dfs shutdown 2>log`, it stops the cluster without asking.
    Shutdown {
        /// Do not ask for confirmation
        #[arg(long)]
        yes: bool,
        /// Skip the final save of a cluster with --saves, discarding the changes since the last one
        #[arg(long)]
        no_save: bool,
    },
    /// Monitor nodes and clients: operations, latency, busy and contended paths (`?` shows keys)
    Top,
    /// Check metadata and replicas, repair them where possible, and list lost files
    Fsck,
    /// Move a node's data and vote to other nodes and wait until it has left, or remove a dead node
    Drain {
        /// Node address or ID, as shown by `dfs status`
        #[arg(value_hint = ValueHint::Hostname)]
        node: String,
    },
    /// Check whether a node can be stopped right now without data loss (exit code 0 if so)
    CanStop {
        /// Assume that the node gets SIGTERM and time to hand over data that has no other replica
        #[arg(long)]
        graceful: bool,
        /// Node address or ID, as shown by `dfs status`
        #[arg(value_hint = ValueHint::Hostname)]
        node: String,
    },
    /// Inject faults into a cluster whose nodes were started with --debug-faults
    #[command(hide = true)]
    Debug {
        #[command(subcommand)]
        action: Debug,
    },
}

/// Commands that need no session with the cluster.
#[derive(Debug, Subcommand)]
pub(crate) enum LocalCommand {
    /// Start a cluster on a set of hosts over ssh, and mount it on all of them
    #[command(after_help = UP_HELP)]
    Up(job::Up),
    /// Start a cluster like `dfs up`, run a command, then stop the cluster
    #[command(after_help = RUN_HELP)]
    Run(job::Run),
    /// Stop a cluster started by `dfs up` on all its hosts, discarding its data
    Down(job::Down),
    /// Helper process that `dfs up` and `dfs down` start on each host
    #[command(hide = true)]
    JobHelper { place: PathBuf },
    /// Child process in which a node with --saves restores or saves
    #[command(hide = true)]
    SaveTask { directory: PathBuf, order: String },
    /// Unmount a directory, and wait until its data is flushed and the mount process has exited
    Umount {
        /// Mount point
        dir: PathBuf,
    },
    /// Form a new cluster from the surviving nodes' data after a permanent loss of quorum
    Recover {
        /// Perform the recovery instead of only printing the plan
        #[arg(long)]
        yes: bool,
    },
    /// Benchmark and compare directories on any file systems
    #[command(after_help = bench::workloads::help())]
    Bench(bench::options::Options),
    /// Check this machine for setup problems that affect nodes or mounts
    Doctor,
    /// Generate a cluster secret, to be copied to all its machines (`-` is standard output)
    Keygen {
        /// Derive a restricted key from the cluster secret in --secret-file: monitor (only metrics
        /// and status page), reader (read-only), client (read and write), or admin (can also manage
        /// the cluster)
        #[arg(long, value_name = "ROLE", value_parser = parse_role)]
        role: Option<KeyRole>,
        /// Which traffic to encrypt: secure = everything; integrity = everything except the data of
        /// larger files (faster)
        #[arg(long, value_name = "LEVEL", default_value = "secure", conflicts_with = "role")]
        encryption: Encryption,
        file: PathBuf,
    },
}

/// What a derived key is for.
#[derive(Clone, Copy, Debug)]
pub(crate) enum KeyRole {
    Monitor,
    Access(Access),
}

fn parse_role(text: &str) -> Result<KeyRole, &'static str> {
    if text == "monitor" {
        return Ok(KeyRole::Monitor);
    }
    text.parse().map(KeyRole::Access).map_err(|_| "expected monitor, reader, client or admin")
}

/// Subcommands of `dfs debug`.
#[derive(Debug, Subcommand)]
pub(crate) enum Debug {
    /// Flip a bit in one replica of a chunk
    Flip {
        /// Chunk hash, as shown by `dfs locate`
        hash: ChunkHash,
        /// Index of the bit to flip
        #[arg(long, default_value_t = 0)]
        bit: u64,
        /// Node ID or address [default: the first node that holds the chunk]
        #[arg(long)]
        node: Option<String>,
    },
    /// Silently drop one replica of a chunk
    Drop {
        /// Chunk hash, as shown by `dfs locate`
        hash: ChunkHash,
        /// Node ID or address [default: the first node that holds the chunk]
        #[arg(long)]
        node: Option<String>,
    },
    /// Verify the hash of every chunk now
    Scrub {
        /// Node ID or address [default: all nodes]
        #[arg(long)]
        node: Option<String>,
    },
}

/// Frees `-h` for the meaning that it has in ls(1), du(1) and df(1). It is ignored, because sizes
/// always have units.
fn human_readable_flags() -> [Arg; 2] {
    [
        Arg::new("human-readable").short('h').action(ArgAction::SetTrue).hide(true),
        Arg::new("help").long("help").action(ArgAction::Help).help("Print help"),
    ]
}

/// Parses a command line, and adds tips to the errors for common mistakes.
pub(crate) fn parse<P: Parser>(
    words: impl IntoIterator<Item = impl Into<OsString>>,
) -> Result<P, clap::Error> {
    let words = words.into_iter().map(Into::into).collect();
    P::from_arg_matches_mut(&mut get_matches(P::command(), words)?)
}

/// The non-generic part of [`parse`], so that it is compiled only once.
fn get_matches(
    definition: clap::Command,
    words: Vec<OsString>,
) -> Result<clap::ArgMatches, clap::Error> {
    let mut definition = options::without_empty_variables(definition);
    definition.build();
    with_plain_usage(definition)
        .try_get_matches_from(words)
        .map_err(suggest_other_commands)
        .map_err(explain_missing_target)
        .map_err(explain_separators)
}

/// Points to the right command when the user tries one that `dfs` does not have. For `mount`, clap
/// would otherwise suggest `umount`.
fn suggest_other_commands(mut error: clap::Error) -> clap::Error {
    let Some(ContextValue::String(word)) = error.get(ContextKind::InvalidSubcommand) else {
        return error;
    };
    let tip = match word.as_str() {
        "mount" => "`dfs-mount DIR` mounts the cluster",
        "start" | "node" | "join" => "`dfs-node` runs a node; see `dfs-node --help`",
        "stop" | "leave" => "`dfs drain NODE` stops a node, `dfs shutdown` the whole cluster",
        "cp" => "`dfs put` copies into the cluster, `dfs get` out of it",
        _ => return error,
    };
    error.remove(ContextKind::SuggestedSubcommand);
    error.insert(ContextKind::Suggested, ContextValue::StyledStrs(vec![tip.into()]));
    error
}

/// Corrects the error for `put FILE`: clap assigns the only path to the destination and reports a
/// missing source, when in fact the destination is missing.
fn explain_missing_target(mut error: clap::Error) -> clap::Error {
    let source = ContextValue::Strings(vec!["<SRC>...".to_string()]);
    if error.get(ContextKind::InvalidArg) == Some(&source) {
        let target = ContextValue::Strings(vec!["<PATH>".to_string()]);
        error.insert(ContextKind::InvalidArg, target);
        let tip = "add a destination in the cluster, as in `dfs put notes.txt /notes.txt`";
        error.insert(ContextKind::Suggested, ContextValue::StyledStrs(vec![tip.into()]));
    }
    error
}

/// Explains the "unexpected argument" in `up --hosts a b DIR` (missing comma) and `run DIR make`
/// (missing `--`).
fn explain_separators(mut error: clap::Error) -> clap::Error {
    let is_job_command = |usage: &ContextValue| {
        let usage = usage.to_string();
        ["dfs up ", "dfs run "].iter().any(|command| usage.contains(command))
    };
    let is_word = |word: &ContextValue| !word.to_string().starts_with('-');
    if error.kind() == ErrorKind::UnknownArgument
        && error.get(ContextKind::Usage).is_some_and(is_job_command)
        && error.get(ContextKind::InvalidArg).is_some_and(is_word)
    {
        let tip = "separate hosts with commas, and put the command after `--`, as in `dfs run \
            --hosts a,b /tmp/job -- make`";
        error.insert(ContextKind::Suggested, ContextValue::StyledStrs(vec![tip.into()]));
    }
    error
}

/// Makes errors show the same usage line as `--help`. By default, clap includes every option given
/// on the command line or in the environment, which makes them look required.
fn with_plain_usage(mut definition: clap::Command) -> clap::Command {
    let line = definition.render_usage().ansi().to_string();
    let line = line.split_once(' ').map_or("", |(_title, line)| line).to_string();
    definition.override_usage(line).mut_subcommands(with_plain_usage)
}

impl ClusterCommand {
    /// Whether the command supports `--json`.
    pub(crate) fn supports_json(&self) -> bool {
        matches!(
            self,
            ClusterCommand::Ls { .. }
                | ClusterCommand::Stat { .. }
                | ClusterCommand::Locate { .. }
                | ClusterCommand::Df { .. }
                | ClusterCommand::Du { .. }
                | ClusterCommand::Diff { .. }
                | ClusterCommand::Snapshot { name: None, .. }
                | ClusterCommand::Quota { .. }
                | ClusterCommand::Status { .. }
                | ClusterCommand::Sessions
                | ClusterCommand::Top
                | ClusterCommand::Fsck
                | ClusterCommand::Save { .. }
                | ClusterCommand::Restore { .. }
        ) || self.is_recursive_copy()
            || matches!(self, ClusterCommand::Put { options, .. } if options.tar)
    }

    /// Whether this is `put -r` or `get -r`.
    pub(crate) fn is_recursive_copy(&self) -> bool {
        matches!(self, ClusterCommand::Put { options, .. } | ClusterCommand::Get { options, .. }
            if options.recursive)
    }

    /// Whether the command only reports on files. It then takes nothing from an unresponsive mount.
    pub(crate) fn inspects_files(&self) -> bool {
        use ClusterCommand::*;
        match self {
            Ls { .. } | Stat { .. } | Locate { .. } | Du { .. } | Diff { .. } | Fsck => true,
            Snapshot { name: None, .. } | Quota { size: None, files: None, .. } => true,
            Put { options, .. } | Get { options, .. } => options.dry_run,
            _ => false,
        }
    }

    /// Likewise, for the commands that are not about the current files.
    pub(crate) fn ignores_files(&self) -> bool {
        use ClusterCommand::*;
        matches!(self, Df { .. } | Status { .. } | Sessions | Top | CanStop { .. } | Drain { .. })
            || matches!(self, Restore { check: true, .. })
    }

    /// Whether the command works before a new cluster has restored its files.
    pub(crate) fn works_before_restore(&self) -> bool {
        use ClusterCommand::{CanStop, Df, Drain, Restore, Shutdown, Top};
        matches!(
            self,
            Restore { .. } | Shutdown { .. } | Drain { .. } | CanStop { .. } | Top | Df { .. }
        )
    }

    /// Whether the command requires the cluster to have a leader.
    pub(crate) fn needs_leader(&self) -> bool {
        !matches!(self, ClusterCommand::Status { .. })
    }
}

impl LocalCommand {
    /// Whether the command supports `--json`.
    pub(crate) fn supports_json(&self) -> bool {
        matches!(self, LocalCommand::Bench(_))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(line: &str) -> Result<Cli, clap::Error> {
        super::parse(line.split_whitespace())
    }

    #[test]
    fn definition_is_valid() {
        Cli::command().debug_assert();
    }

    /// A flattened group's heading also applies to the fields that follow it.
    #[test]
    fn positional_arguments_are_under_no_group_heading() {
        for command in Cli::command().get_subcommands() {
            for argument in command.get_positionals() {
                assert_eq!(argument.get_help_heading(), None, "{command} {}", argument.get_id());
            }
        }
    }

    #[test]
    fn every_command_parses() {
        let lines = "put a /b|put a b /c|put - /b|get /a -|get /a|put -r a /b|\
            put -rn --delete --exclude *.o --exclude /b a b /c|get -r /a|get -R --delete /a b|\
            cat /a|cat /a /b|ls|ls /|ls \
            --where /|ls -la|mkdir /d|mkdir -p /d/e /f|rm /a|rm -r /a|rm -rf /a /b|mv /a /b|\
                     fork /a /b|snapshot /a n|snapshot /a|snapshot|diff /a /b|du /a /b|\
                     du -d 2 /a|stat /a|locate /a|df|status|status --watch|sync|\
                     save t|save --keep 6 t /a|restore t|restore --save n --partial t /a|\
                     restore --check t|\
                     up --hosts a,b d|run d -- make -j|down|down --hosts a d|\
                     umount d|shutdown|shutdown --yes|sessions|top|fsck|drain n|can-stop n|recover|\
                     evict host|\
                     recover --yes|keygen f|keygen --role reader -|keygen --role monitor -|bench|\
                     bench a b --quick --only stat,write|shell|\
                     debug scrub --node n";
        for line in lines.split('|') {
            assert!(parse(&format!("dfs {line}")).is_ok(), "{line}");
            assert!(
                parse(&format!(
                    "dfs --nodes unix:/x,[::1]:7 --json {line} --op-timeout 500ms --log info"
                ))
                .is_ok(),
                "{line}"
            );
        }
    }

    #[test]
    fn short_h_means_human_readable_as_in_coreutils() {
        for command in ["ls -l", "du /a", "df"] {
            assert!(parse(&format!("dfs {command} -h")).is_ok(), "{command}");
            let help = parse(&format!("dfs {command} --help")).unwrap_err();
            assert_eq!(help.kind(), ErrorKind::DisplayHelp, "{command}");
        }
    }

    #[test]
    fn usage_line_omits_optional_flags() {
        for (line, usage) in [
            ("--json --nodes n:1 put a", "dfs put [OPTIONS] <SRC>... <PATH>"),
            ("--log info mkdir --parents", "dfs mkdir [OPTIONS] <PATH>..."),
            ("--json", "dfs [OPTIONS] <COMMAND>"),
        ] {
            let words = format!("dfs {line}");
            let error = super::parse::<Cli>(words.split(' ')).unwrap_err().to_string();
            assert!(error.contains(&format!("\nUsage: {usage}\n")), "{error}");
        }
    }

    #[test]
    fn put_reports_missing_destination() {
        let error_text = |line: &str| parse(line).unwrap_err().to_string();
        let message = error_text("dfs put notes.txt");
        assert!(message.contains("not provided:\n  <PATH>\n"), "{message}");
        assert!(message.contains("as in `dfs put notes.txt /notes.txt`"), "{message}");
        assert!(error_text("dfs put").contains("not provided:\n  <SRC>...\n  <PATH>\n"));
        assert!(error_text("dfs get").contains("not provided:\n  <PATH>\n"));
    }

    #[test]
    fn unknown_commands_get_tips() {
        let error_text = |line: &str| parse(line).unwrap_err().to_string();
        let message = error_text("dfs mount /mnt/dfs");
        assert!(
            message.contains("tip: `dfs-mount DIR`") && !message.contains("umount"),
            "{message}"
        );
        assert!(error_text("dfs cp a /b").contains("tip: `dfs put`"));
        assert!(error_text("dfs statu").contains("'status'"));
    }

    #[test]
    fn extra_job_argument_explains_separators() {
        for line in ["up --hosts a b /tmp/job", "run --hosts a /tmp/job make"] {
            let message = parse(&format!("dfs {line}")).unwrap_err().to_string();
            assert!(message.contains("--hosts a,b /tmp/job -- make"), "{message}");
        }
        assert!(!parse("dfs up --wrong").unwrap_err().to_string().contains("-- make"));
    }

    #[test]
    fn rejects_invalid_usage() {
        for line in [
            "",
            "nonsense",
            "put a",
            "put --delete a /b",
            "get --exclude x /a",
            "cat",
            "--nodes 7400 ls",
            "--op-timeout soon ls",
            "rm",
            "du",
            "fork /a",
            "diff /a",
            "save",
            "save --keep 0 t",
            "ls --from /",
            "bench --only nothing",
            "bench --rounds 0",
            "keygen --role king f",
            "keygen --encryption none f",
            "up",
            "up --hosts a --hosts-file f d",
            "run d",
            "run d make",
        ] {
            assert!(parse(&format!("dfs {line}")).is_err(), "{line}");
        }
    }
}
