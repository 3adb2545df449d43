//! Calls the batch scheduler's tools: `scontrol` for Slurm's host names, and `pbs_attach` so that
//! PBS tracks our processes.

use std::ffi::OsString;
use std::net::ToSocketAddrs;
use std::path::{Path, PathBuf};
use std::process::Command;

use dfs_runtime::{config_file, text};

use super::hosts::{Host, parse_host};
use super::parallel::{CONNECTIONS_MAX, parallel, print_status};
use crate::failure::error_text;

/// One of these is set inside a Slurm, PBS, LSF or Grid Engine job.
const JOB_VARIABLES: [&str; 6] =
    ["SLURM_JOB_ID", "SLURM_JOB_NODELIST", "PBS_JOBID", "PBS_NODEFILE", "LSB_JOBID", "PE_HOSTFILE"];
/// How long a tool may run, as an argument for timeout(1).
const TOOL_TIMEOUT: &str = "20s";

/// Returns an environment variable, unless it is empty.
pub(crate) fn variable(name: &str) -> Option<OsString> {
    std::env::var_os(name).filter(|value| !value.is_empty())
}

pub(crate) fn is_inside_job() -> bool {
    JOB_VARIABLES.iter().any(|name| variable(name).is_some())
}

/// Translates Slurm node names, which need not be host names, to ssh destinations.
pub(crate) fn resolve_slurm_nodes(nodes: Vec<Host>) -> Vec<Host> {
    let Some(scontrol) = find_in_path("scontrol") else { return nodes };
    let names: Vec<&str> = nodes.iter().map(|node| node.name.as_str()).collect();
    let table = run(&scontrol, &["--oneliner", "show", "node", &names.join(",")]);
    let table = table.unwrap_or_else(|reason| {
        print_status("dfs", &format!("{reason}; using Slurm's node names as host names"));
        String::new()
    });
    let resolves = |name: &str| (name, 0).to_socket_addrs().is_ok();
    parallel(nodes, CONNECTIONS_MAX, |node| {
        slurm_host(&table, &node.name, resolves).unwrap_or(node)
    })
}

/// Looks up a node in the output of `scontrol show node`. Prefers its host name, which is more
/// likely to be in `known_hosts` than its address.
fn slurm_host(table: &str, node: &str, resolves: impl Fn(&str) -> bool) -> Option<Host> {
    let record = table.split("NodeName=").find(|text| text.split(' ').next() == Some(node))?;
    let field = |key| record.split_whitespace().find_map(|word| word.strip_prefix(key));
    let name = field("NodeHostName=").unwrap_or(node);
    let address = field("NodeAddr=").filter(|&address| address != name && !resolves(name));
    parse_host(address.unwrap_or(name)).ok()
}

/// Makes PBS kill the session of process `pid` when the job ends. PBS tracks processes by session
/// ID, so it does not know about daemons or anything started through ssh.
pub(crate) fn attach_to_pbs_job(job_id: &str, pid: u32) -> Result<(), String> {
    // PBS is often missing from the `PATH` of a non-interactive login.
    let configured = || {
        let file = text::read_lossy(variable("PBS_CONF_FILE").unwrap_or("/etc/pbs.conf".into()));
        let file = file.ok()?;
        let prefix = config_file::settings(&file).find(|line| line.name == "PBS_EXEC")?.value?;
        Some(Path::new(prefix).join("bin/pbs_attach"))
    };
    let program = find_in_path("pbs_attach").or_else(configured).ok_or("pbs_attach not found")?;
    run(&program, &["-j", job_id, "-p", &pid.to_string()]).map(drop)
}

fn find_in_path(name: &str) -> Option<PathBuf> {
    let path = variable("PATH")?;
    std::env::split_paths(&path).map(|directory| directory.join(name)).find(|file| file.is_file())
}

/// Runs a tool and returns its stdout.
fn run(program: &Path, arguments: &[&str]) -> Result<String, String> {
    let failed = |reason: &str| format!("{} failed: {reason}", program.display());
    let output = Command::new("timeout").arg(TOOL_TIMEOUT).arg(program).args(arguments).output();
    let output = output.map_err(|error| failed(&error_text(&error)))?;
    if output.status.success() {
        return Ok(text::decode(&output.stdout));
    }
    Err(failed(&text::lines(&output.stderr[..]).last().unwrap_or(output.status.to_string())))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slurm_nodes_map_to_host_names_or_addresses() {
        let table = "NodeName=n10 Arch=x86_64 NodeAddr=10.0.0.10 NodeHostName=b OS=Linux 6.1\n\
            NodeName=n1 Arch=x86_64 NodeAddr=10.0.0.1 NodeHostName=a OS=Linux 6.1\n";
        let host = |node| slurm_host(table, node, |name| name == "a");
        assert_eq!(host("n1"), Some(Host::named("a")));
        assert_eq!(host("n10"), Some(Host::named("10.0.0.10")));
        assert_eq!(host("n2"), None);
    }
}
