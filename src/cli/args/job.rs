//! The options of `dfs up`, `dfs run` and `dfs down`. These commands start and stop a job: a
//! temporary cluster that is mounted at the same directory on a set of hosts.

use std::ffi::OsString;
use std::path::{Path, PathBuf};

use clap::{Args, ValueHint, value_parser};
use dfs_runtime::entropy;
use dfs_runtime::options::log_level::log_warning;
use dfs_runtime::options::{self, Size};

use crate::failure::Failure;
use crate::output::warn;

/// The options of `dfs-node` that `--node-option` passes on.
const NODE_OPTIONS: [&str; 6] = ["http", "log", "log-file", "log-format", "rate", "replicas"];
/// The default of `dfs-mount --cache`.
const MOUNT_CACHE_BYTES: u64 = 256 << 20;

/// Options that select the hosts and how to connect to them.
#[derive(Args, Clone, Debug)]
#[command(next_help_heading = "Hosts")]
pub(crate) struct HostOptions {
    /// Hosts as ssh destinations, such as a,b,user@c:2222 or node[01-16] [default: the hosts of the
    /// current Slurm, PBS, LSF or Grid Engine job]
    #[arg(long, value_name = "HOST,...", value_hint = ValueHint::Hostname)]
    pub hosts: Vec<String>,
    /// Read the hosts from a file, such as an mpirun host file; - for standard input
    #[arg(long, value_name = "FILE", conflicts_with = "hosts")]
    pub hosts_file: Option<PathBuf>,
    /// The ssh command and its options, such as 'ssh -i key'
    #[arg(long, value_name = "COMMAND", value_parser = parse_command)]
    pub ssh: Option<Words>,
}

/// A command line, split into arguments.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Words(pub Vec<String>);

/// Options for starting a job's cluster.
#[derive(Args, Clone, Debug)]
pub(crate) struct Start {
    /// RAM that each host contributes, such as 8GiB [default: a quarter of its RAM]
    #[arg(long, value_name = "SIZE", value_parser = options::parse_node_memory)]
    pub memory: Option<Size>,
    /// Run K nodes on each host, 1 to 64, to use more cores. They divide --memory, and use
    /// consecutive ports from --port
    #[arg(long, value_name = "K", default_value_t = 1)]
    #[arg(value_parser = value_parser!(u16).range(1..=64))]
    pub count: u16,
    /// Start only the nodes, which needs no FUSE. Use the files through `dfs`, Python or Rust
    #[arg(long)]
    pub no_mount: bool,
    /// Store the data compressed (LZ4), as with `dfs-mount -o compress`
    #[arg(long)]
    pub compress: bool,
    /// Close and rename files faster, at the risk of losing them, as with `dfs-mount -o buffered`
    #[arg(long, conflicts_with = "durable")]
    pub buffered: bool,
    /// Make every change of a name survive a host's loss, as with `dfs-mount -o durable`
    #[arg(long)]
    pub durable: bool,
    /// Options for every mount, as for `dfs-mount -o`, such as cache=1GiB
    #[arg(short = 'o', long, value_name = "OPT,...")]
    pub mount_options: Vec<String>,
    /// An option of `dfs-node` for every node, such as replicas=3; repeatable. NAME is one of http,
    /// log, log-file, log-format, rate and replicas
    #[arg(long = "node-option", value_name = "NAME[=VALUE]")]
    pub node_options: Vec<String>,
    /// Start even if up to N hosts are unreachable or fail to join
    #[arg(long, value_name = "N", default_value_t = 0)]
    pub allow_missing: usize,
    /// Network for cluster traffic, as an interface or address range: ib0, 10.1.0.0/16 [default:
    /// the addresses that ssh connects to]
    #[arg(long, value_name = "NETWORK")]
    pub network: Option<String>,
    /// Port to listen on at every host, if a firewall restricts ports [default: any free port]
    #[arg(long, value_name = "PORT", value_parser = value_parser!(u16).range(1..))]
    pub port: Option<u16>,
    #[command(flatten)]
    pub hosts: HostOptions,
}

/// Arguments of `dfs up`.
#[derive(Args, Debug)]
pub(crate) struct Up {
    #[command(flatten)]
    pub start: Start,
    /// Mount point; must be empty, and is created if missing. With --no-mount, only an optional
    /// name for the job
    #[arg(value_name = "DIR", help_heading = None, required_unless_present = "no_mount")]
    directory: Option<PathBuf>,
}

impl Up {
    /// The path that identifies the job. Without DIR, each call invents a new one.
    pub(crate) fn choose_directory(&self) -> Result<PathBuf, Failure> {
        if let Some(directory) = &self.directory {
            return absolute(directory);
        }
        let random = entropy::draw().map_err(|error| Failure::new(error.to_string()))?;
        Ok(format!("/job-{:08x}", u32::from_ne_bytes(random)).into())
    }
}

/// Arguments of `dfs run`.
#[derive(Args, Debug)]
pub(crate) struct Run {
    #[command(flatten)]
    pub up: Up,
    /// Save the files to this local directory after the command has ended, as with `dfs save`
    #[arg(long, value_name = "TARGET", help_heading = None)]
    pub save: Option<PathBuf>,
    /// Command to run on this machine
    #[arg(last = true, required = true, value_hint = ValueHint::CommandWithArguments)]
    #[arg(help_heading = None)]
    pub command: Vec<OsString>,
}

/// Arguments of `dfs down`.
#[derive(Args, Debug)]
pub(crate) struct Down {
    #[command(flatten)]
    pub hosts: HostOptions,
    /// First save the files to this local directory, as with `dfs save`
    #[arg(long, value_name = "TARGET", help_heading = None)]
    pub save: Option<PathBuf>,
    /// The directory given to `dfs up` [default: the job in DFS_JOB, or the only one here]
    #[arg(value_name = "DIR", help_heading = None)]
    pub directory: Option<PathBuf>,
}

impl Start {
    /// Refuses the mount and node options that cannot work in a job at `directory`. The programs
    /// check the values themselves.
    pub(crate) fn check_options(&self, directory: &Path) -> Result<(), Failure> {
        if self.no_mount && !self.mount_arguments().is_empty() {
            warn("-o, --compress, --buffered and --durable have no effect with --no-mount".into());
        }
        let point = (!self.no_mount).then_some(directory);
        let check = |flag: &str, option: &str, refusal: fn(&str) -> Option<String>| {
            let (name, value) = split_option(option);
            if flag != "-o" && name == "log" {
                log_warning(value).into_iter().for_each(warn);
            }
            let is_log_file = name == "log-file";
            let reason = if is_log_file { log_file_refusal(value, point) } else { refusal(&name) };
            // The value is left out, because it may be a key.
            let typed = &option[..name.len()];
            reason.map_or(Ok(()), |reason| Err(Failure::Usage(format!("{flag} {typed}: {reason}"))))
        };
        self.each_mount_option().try_for_each(|option| check("-o", option, mount_refusal))?;
        self.node_options.iter().try_for_each(|option| check("--node-option", option, node_refusal))
    }

    fn each_mount_option(&self) -> impl Iterator<Item = &str> {
        self.mount_options.iter().flat_map(|list| list.split(',')).map(str::trim)
    }

    /// Returns the arguments of `dfs-node` that are the same on all hosts.
    pub(crate) fn node_arguments(&self) -> Vec<String> {
        let mut arguments = vec![format!("--count={}", self.count)];
        arguments.extend(self.memory.map(|size| format!("--memory={}", size.0)));
        for option in &self.node_options {
            let (name, _) = split_option(option);
            arguments.push(format!("--{name}{}", &option[name.len()..]));
        }
        arguments
    }

    /// Returns the arguments of `dfs-mount` that are the same on all hosts.
    pub(crate) fn mount_arguments(&self) -> Vec<String> {
        let options = self.mount_options.iter().map(|list| format!("-o={list}"));
        let switches = [
            (self.compress, "--compress"),
            (self.buffered, "--buffered"),
            (self.durable, "--durable"),
        ];
        let given = switches.into_iter().filter(|(is_given, _)| *is_given);
        options.chain(given.map(|(_, switch)| switch.into())).collect()
    }

    /// The size of each mount's cache.
    pub(crate) fn cache_bytes(&self) -> u64 {
        let given = self.each_mount_option().map(split_option).filter(|(name, _)| name == "cache");
        let size = given.last().and_then(|(_, size)| options::parse_size(size).ok());
        size.unwrap_or(MOUNT_CACHE_BYTES)
    }

    /// Whether the mount options name a log file.
    pub(crate) fn has_mount_log(&self) -> bool {
        self.each_mount_option().any(|option| split_option(option).0 == "log-file")
    }
}

/// Splits `NAME[=VALUE]`. Returns the name with `-` for each `_`.
fn split_option(option: &str) -> (String, &str) {
    let (name, value) = option.split_once('=').unwrap_or((option, ""));
    (name.replace('_', "-"), value)
}

const OWN_SECRET: &str = "a job always creates and uses its own secret";

/// Why a job's mounts cannot take this option.
fn mount_refusal(name: &str) -> Option<String> {
    let reason = match name {
        "secret" | "secret-file" | "insecure" => OWN_SECRET,
        "remount" | "replace" | "break-locks-after" => "a job always creates new mounts",
        "subtype" => "`dfs down` recognizes a job's mounts by their type",
        _ => return None,
    };
    Some(reason.into())
}

/// Why a job's nodes cannot take this option.
fn node_refusal(name: &str) -> Option<String> {
    let reason = match name {
        _ if NODE_OPTIONS.contains(&name) => return None,
        "secret-file" | "insecure" => OWN_SECRET,
        "memory" | "count" => return Some(format!("use --{name} instead")),
        "listen" | "advertise" => "each host has its own address; use --network and --port",
        "bootstrap" | "join" | "peers" => "a job always forms a new cluster from its hosts",
        "zone" => "each host is its own zone, so that replicas are on different hosts",
        "saves" | "save-every" | "save-keep" | "linger" => {
            "a job's nodes are killed when it ends; use --save of `dfs run` or `dfs down`"
        }
        _ => return Some(format!("expected one of {}", NODE_OPTIONS.join(", "))),
    };
    Some(reason.into())
}

/// Why the processes of a job that is mounted at `point` cannot log to this file.
fn log_file_refusal(file: &str, point: Option<&Path>) -> Option<String> {
    if !Path::new(file).is_absolute() {
        return Some("expected an absolute path, because each host opens the file".into());
    }
    let point = point.filter(|point| Path::new(file).starts_with(point))?;
    Some(format!("the mount at {} would hide this file", point.display()))
}

impl HostOptions {
    /// Returns the ssh command and its options.
    pub(crate) fn ssh(&self) -> Vec<String> {
        self.ssh.as_ref().map_or(vec!["ssh".into()], |words| words.0.clone())
    }
}

/// Normalizes the job's directory, so that all hosts and commands identify the job by the same
/// path.
pub(crate) fn absolute(directory: &Path) -> Result<PathBuf, Failure> {
    let path = std::path::absolute(directory)
        .map_err(|error| Failure::local(directory.display(), &error))?;
    // Strips any trailing slash.
    let path: PathBuf = path.components().collect();
    if path.to_str().is_none() || path.parent().is_none() {
        let display_path = path.display();
        return Err(Failure::Usage(format!(
            "{display_path}: choose another directory, such as /tmp/dfs"
        )));
    }
    Ok(path)
}

fn parse_command(text: &str) -> Result<Words, String> {
    let words = shlex::split(text).filter(|words| !words.is_empty());
    words.map(Words).ok_or_else(|| "expected a command such as 'ssh -i key'".into())
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    struct Line {
        #[command(flatten)]
        start: Start,
    }

    fn parse(line: &str) -> Start {
        Line::parse_from(["up"].into_iter().chain(line.split(' '))).start
    }

    #[test]
    fn options_that_cannot_work_are_refused() {
        for (line, expected) in [
            ("-o noatime,secret=/key", "-o secret: a job always creates"),
            ("-o ro -o secret_file=/key", "-o secret_file: a job always creates"),
            ("-o insecure", "own secret"),
            ("-o remount", "new mounts"),
            ("-o subtype=x", "by their type"),
            ("-o log_file=mount.log", "absolute path"),
            ("-o log-file=/tmp/job/log", "would hide"),
            ("--node-option log_file=/tmp/job/log", "would hide"),
            ("--node-option secret-file=/key", "own secret"),
            ("--node-option count=2", "use --count"),
            ("--node-option listen=127.0.0.1:1", "--network"),
            ("--node-option saves=/saves", "--save of"),
            ("--node-option zone=a", "own zone"),
            ("--node-option config=/node.conf", "--node-option config: expected one of"),
            ("--node-option help", "expected one of"),
        ] {
            let failure = parse(line).check_options(Path::new("/tmp/job")).unwrap_err();
            let is_expected = matches!(&failure, Failure::Usage(text) if text.contains(expected));
            assert!(is_expected, "{line}: {failure}");
        }
    }

    #[test]
    fn other_options_are_passed_on() {
        let start = parse("-o ro,log_file=/tmp/job.log --node-option log_file=/tmp/a_b");
        assert!(start.check_options(Path::new("/tmp/job")).is_ok());
        assert_eq!(start.node_arguments(), ["--count=1", "--log-file=/tmp/a_b"]);
        assert_eq!(start.mount_arguments(), ["-o=ro,log_file=/tmp/job.log"]);
        assert!(start.has_mount_log() && !parse("-o log=info").has_mount_log());
    }
}
