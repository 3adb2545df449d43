//! The secret of a job, which its programs inherit in `DFS_SECRET_FILE`. It fits only the job's own
//! nodes. Its path contains the host's name, but launchers such as srun pass it to all hosts.

use std::env;
use std::fs::{self, DirEntry};
use std::net::ToSocketAddrs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use dfs_proto::types::Address;
use nix::unistd::geteuid;

const SECRET: &str = "DFS_SECRET_FILE";
/// `ID;NODES;FILE`, where `FILE` is the value that [`SECRET`] had outside the job, if any.
const JOB: &str = "DFS_JOB";

/// The variables through which programs find a job's cluster.
pub fn job_variables(nodes: &[Address], secret: &Path) -> [(&'static str, String); 3] {
    let nodes = Vec::from_iter(nodes.iter().map(Address::to_string)).join(",");
    let outer = env::var_os(SECRET).unwrap_or_default();
    let job = format!("{};{nodes};{}", job_id(secret).unwrap_or_default(), outer.display());
    [("DFS_NODES", nodes), (SECRET, secret.display().to_string()), (JOB, job)]
}

/// The ID of the job that the environment names.
pub fn inherited_job() -> Option<String> {
    Some(env::var(JOB).ok()?.split_once(';')?.0.to_string())
}

/// The secret file to use for `nodes`, given the one in the environment. A job's secret must not
/// keep the job from using another cluster.
pub fn secret_for(nodes: &[Address], inherited: PathBuf) -> Option<PathBuf> {
    let job = env::var(JOB).unwrap_or_default();
    let [id, members, outer] = Vec::from_iter(job.splitn(3, ';'))[..] else {
        return Some(inherited);
    };
    let members = Vec::from_iter(members.split(','));
    if job_id(&inherited) != Some(id) || nodes.iter().any(|it| is_among(&it.to_string(), &members))
    {
        return Some(inherited);
    }
    (!outer.is_empty()).then(|| outer.into())
}

/// Whether `node` is one of `members`, possibly under another name.
pub fn is_among(node: &str, members: &[&str]) -> bool {
    let resolve = |address: &&str| address.to_socket_addrs().into_iter().flatten();
    members.contains(&node)
        || resolve(&node).any(|target| members.iter().flat_map(resolve).any(|it| it == target))
}

/// If `path` is a job's secret on another host, returns the same job's secret on this one.
pub(crate) fn local_copy(path: &Path) -> Option<PathBuf> {
    let job = job_id(path).filter(|_| !path.exists())?;
    // Anybody can create a directory or a link with a matching name in /tmp.
    let is_own = |entry: &DirEntry| {
        entry.metadata().is_ok_and(|it| it.is_dir() && it.uid() == geteuid().as_raw())
    };
    let secret = |entry: &DirEntry| entry.path().join("secret");
    let mut entries = fs::read_dir(path.parent()?.parent()?).ok()?.flatten();
    entries.find(|entry| job_id(&secret(entry)) == Some(job) && is_own(entry)).as_ref().map(secret)
}

/// Parses `dfs-job-USER-HOST-ID/secret`.
fn job_id(secret: &Path) -> Option<&str> {
    let directory = secret.parent().filter(|_| secret.ends_with("secret"))?.file_name()?;
    directory.to_str()?.strip_prefix("dfs-job-")?.rsplit('-').next()
}
