//! The options of `dfs up`, `dfs run` and `dfs down`. These commands start and stop a job: a
//! temporary cluster that is mounted at the same directory on a set of hosts.

use std::ffi::OsString;
use std::path::{Path, PathBuf};

use clap::{Args, ValueHint, value_parser};
use dfs_runtime::options::{self, Size};

use crate::failure::Failure;

/// Options that select the hosts and how to connect to them.
#[derive(Args, Clone, Debug)]
#[command(next_help_heading = "Hosts")]
pub struct HostOptions {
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
pub struct Words(pub Vec<String>);

/// Options for starting a job's cluster.
#[derive(Args, Clone, Debug)]
pub struct Start {
    /// RAM that each host contributes, such as 8GiB [default: a quarter of its RAM]
    #[arg(long, value_name = "SIZE", value_parser = options::parse_node_memory)]
    pub memory: Option<Size>,
    /// Run K nodes on each host, 1 to 64, to use more cores. They divide --memory, and use
    /// consecutive ports from --port
    #[arg(long, value_name = "K", default_value_t = 1)]
    #[arg(value_parser = value_parser!(u16).range(1..=64))]
    pub count: u16,
    /// Store the data compressed (LZ4), as with `dfs-mount -o compress`
    #[arg(long)]
    pub compress: bool,
    /// Options for every mount, as for `dfs-mount -o`, such as cache=1GiB
    #[arg(short = 'o', long, value_name = "OPT,...")]
    pub mount_options: Vec<String>,
    /// An option of `dfs-node` for every node, without its dashes, such as replicas=3; repeatable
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
pub struct Up {
    #[command(flatten)]
    pub start: Start,
    /// Mount point; must be empty, and is created if missing
    #[arg(value_name = "DIR", help_heading = None)]
    pub directory: PathBuf,
}

/// Arguments of `dfs run`.
#[derive(Args, Debug)]
pub struct Run {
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
pub struct Down {
    #[command(flatten)]
    pub hosts: HostOptions,
    /// First save the files to this local directory, as with `dfs save`
    #[arg(long, value_name = "TARGET", help_heading = None)]
    pub save: Option<PathBuf>,
    /// The directory given to `dfs up` [default: the only job on this machine]
    #[arg(value_name = "DIR", help_heading = None)]
    pub directory: Option<PathBuf>,
}

impl Start {
    /// Returns the arguments of `dfs-node` that are the same on all hosts.
    pub fn node_arguments(&self) -> Vec<String> {
        let mut arguments = vec![format!("--count={}", self.count)];
        arguments.extend(self.memory.map(|size| format!("--memory={}", size.0)));
        arguments.extend(self.node_options.iter().map(|option| format!("--{option}")));
        arguments
    }

    /// Returns the arguments of `dfs-mount` that are the same on all hosts.
    pub fn mount_arguments(&self) -> Vec<String> {
        let options = self.mount_options.iter().map(|list| format!("-o={list}"));
        options.chain(self.compress.then(|| "--compress".into())).collect()
    }
}

impl HostOptions {
    /// Returns the ssh command and its options.
    pub fn ssh(&self) -> Vec<String> {
        self.ssh.as_ref().map_or(vec!["ssh".into()], |words| words.0.clone())
    }
}

/// Normalizes the job's directory, so that all hosts and commands identify the job by the same
/// path.
pub fn absolute(directory: &Path) -> Result<PathBuf, Failure> {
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
