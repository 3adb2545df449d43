//! Gets a job's host list from the command line, a host file, or the batch scheduler.

use std::ffi::OsString;
use std::io;
use std::path::Path;

use dfs_runtime::text;

use super::host_list::{self, HostList, Syntax};
use super::hosts::Host;
use super::parallel::print_status;
use super::scheduler;
use crate::args::job::HostOptions;
use crate::failure::Failure;

/// Slurm's environment variables for the host list: the current name, then the legacy one.
const SLURM_VARIABLES: [&str; 2] = ["SLURM_JOB_NODELIST", "SLURM_NODELIST"];
/// The variables with the path of the host file, in PBS, LSF and Grid Engine.
const FILE_VARIABLES: [&str; 3] = ["PBS_NODEFILE", "LSB_DJOB_HOSTFILE", "PE_HOSTFILE"];
/// LSF's variables with the host list itself.
const LSF_VARIABLES: [&str; 2] = ["LSB_MCPU_HOSTS", "LSB_HOSTS"];

/// Looks up an environment variable.
type Environment<'a> = &'a dyn Fn(&str) -> Option<OsString>;

/// Returns the hosts given in `options`, or else those of the enclosing scheduler job, if any.
pub(crate) fn hosts(options: &HostOptions) -> Result<Option<Vec<Host>>, Failure> {
    if !options.hosts.is_empty() {
        if let Some(file) =
            options.hosts.iter().find(|word| word.contains('/') && Path::new(word).is_file())
        {
            let line = format!("--hosts {file}: is a file; use --hosts-file {file}");
            return Err(Failure::Usage(line));
        }
        Ok(Some(parse(&options.hosts.join("\n"), Syntax::List, "--hosts")?.hosts))
    } else if let Some(file) = &options.hosts_file {
        let origin = file.display().to_string();
        let list = parse(&read(file)?, Syntax::File, &origin)?;
        if let Some(warning) = list.warning {
            print_status(&origin, &warning);
        }
        Ok(Some(list.hosts))
    } else if let Some(nodes) = slurm_nodes(&scheduler::variable)? {
        Ok(Some(scheduler::resolve_slurm_nodes(nodes)))
    } else {
        from_other_scheduler(&scheduler::variable)
    }
}

/// Returns the nodes of a Slurm job. In a heterogeneous job, the plain variable covers only one
/// component, and each component has a numbered variable (`PACK_GROUP` in old Slurm releases).
fn slurm_nodes(environment: Environment) -> Result<Option<Vec<Host>>, Failure> {
    let list = |suffix: &str| {
        SLURM_VARIABLES.iter().find_map(|name| environment(&format!("{name}{suffix}")))
    };
    let component = |index: usize| {
        list(&format!("_HET_GROUP_{index}")).or_else(|| list(&format!("_PACK_GROUP_{index}")))
    };
    let mut lists: Vec<OsString> = (0..).map_while(component).collect();
    let size = environment("SLURM_HET_SIZE").and_then(|size| size.to_str()?.parse().ok());
    if size.is_some_and(|size: usize| size > lists.len().max(1)) {
        return Err(Failure::Usage(format!(
            "SLURM_JOB_NODELIST_HET_GROUP_{} is not set; list the job's hosts with --hosts",
            lists.len()
        )));
    }
    lists.extend(list(""));
    if lists.is_empty() {
        return Ok(None);
    }
    let lists: Vec<_> = lists.iter().map(|list| list.to_string_lossy()).collect();
    Ok(Some(parse(&lists.join("\n"), Syntax::List, SLURM_VARIABLES[0])?.hosts))
}

fn from_other_scheduler(environment: Environment) -> Result<Option<Vec<Host>>, Failure> {
    let first =
        |names: &[&'static str]| names.iter().find_map(|&name| Some((name, environment(name)?)));
    let list = if let Some((name, file)) = first(&FILE_VARIABLES) {
        parse(&read(Path::new(&file))?, Syntax::File, &format!("{name} {}", file.display()))?
    } else if let Some((name, list)) = first(&LSF_VARIABLES) {
        parse(&list.to_string_lossy(), Syntax::File, name)?
    } else {
        return Ok(None);
    };
    Ok(Some(list.hosts))
}

/// Parses a list that must not be empty. Errors start with `origin`.
fn parse(text: &str, syntax: Syntax, origin: &str) -> Result<HostList, Failure> {
    match host_list::parse(text, syntax) {
        Ok(list) if !list.hosts.is_empty() => Ok(list),
        Ok(_) => Err(Failure::Usage(format!("{origin}: no hosts listed"))),
        Err(reason) => Err(Failure::Usage(format!("{origin}: {reason}"))),
    }
}

fn read(file: &Path) -> Result<String, Failure> {
    let text = if file == Path::new("-") { text::read(io::stdin()) } else { text::read_file(file) };
    text.map_err(|error| Failure::local(format!("cannot read {}", file.display()), &error))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn detect(variables: &[(&str, &str)]) -> Result<Option<Vec<Host>>, Failure> {
        let environment = |wanted: &str| {
            variables.iter().find(|(name, _)| *name == wanted).map(|(_, value)| value.into())
        };
        Ok(slurm_nodes(&environment)?.or(from_other_scheduler(&environment)?))
    }

    #[test]
    fn reads_hosts_from_scheduler() {
        let expected = Some(vec![Host::named("n1"), Host::named("n2")]);
        let file = tempfile::NamedTempFile::new().unwrap().into_temp_path();
        std::fs::write(&file, "n1\nn1\nn2\n").unwrap();
        let files = FILE_VARIABLES.map(|name| (name, file.to_str().unwrap()));
        let lists = SLURM_VARIABLES.map(|name| (name, "n[1-2]"));
        for variable in files.into_iter().chain(lists).chain([("LSB_MCPU_HOSTS", "n1 4 n2 4")]) {
            assert_eq!(detect(&[variable]).unwrap(), expected, "{variable:?}");
        }
        assert_eq!(detect(&[]).unwrap(), None);
        let heterogeneous = [
            ("SLURM_HET_SIZE", "2"),
            ("SLURM_JOB_NODELIST", "n1"),
            ("SLURM_JOB_NODELIST_HET_GROUP_0", "n1"),
            ("SLURM_JOB_NODELIST_HET_GROUP_1", "n2"),
        ];
        assert_eq!(detect(&heterogeneous).unwrap(), expected);
        assert!(detect(&heterogeneous[..3]).is_err());
    }
}
