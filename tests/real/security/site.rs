//! A cluster with a secret and a mount, on which scripts run as users without a key.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::process::Command;

use dfs_test_support::{Cluster, CommandResult, Mount, Options, TempDir, install, program, run};

use crate::cli::DETACH_OTHER_MOUNTS;

/// Defines `ann COMMAND`, `bob COMMAND`, `refuses TEXT COMMAND`, `says TEXT COMMAND` and
/// `silent COMMAND`.
pub(super) const PRELUDE: &str = r#"
    ann() { setpriv --reuid=1001 --regid=2001 --groups=2002 "$@"; }
    bob() { setpriv --reuid=1002 --regid=2003 --groups=2002 "$@"; }
    says() { said=$(set +x; "${@:2}" 2>&1); [[ $said == *"$1"* ]]; }
    silent() { said=$(set +x; "$@" 2>&1); [[ -z $said ]]; }
    refuses() {
        if said=$(set +x; "${@:2}" 2>&1); then return 1; fi
        [[ $said == *"$1"* ]]
    }
"#;

/// A secured cluster with the directory `team`, which belongs to Ann.
pub struct Site {
    pub mount: Mount,
    pub cluster: Cluster,
    pub temp: TempDir,
    pub key: &'static str,
}

impl Site {
    pub fn start(mount: fn(&[&str]) -> Mount, options: &str) -> Site {
        let temp = TempDir::new();
        fs::set_permissions(temp.path(), Permissions::from_mode(0o755)).unwrap();
        install(&program("dfs"), &temp.path().join("dfs"));
        let key: &str = temp.path().join("key").display().to_string().leak();
        run("dfs", &["keygen", key], None).ok();
        let extra = vec!["--secret-file", key];
        let cluster = Cluster::start_with(1, Options { extra, ..Options::default() });
        let mount = mount(&["--secret-file", key, "-o", options, &cluster.addresses()]);
        let site = Site { mount, cluster, temp, key };
        site.run("chmod 755 .; install -d -o 1001 -g 2001 team").ok();
        site
    }

    /// Runs a script as root in the mount `$M`. `$ADMIN` has the key.
    pub fn run(&self, script: &str) -> CommandResult {
        self.run_with(Command::new("bash"), script)
    }

    /// Likewise in a new mount namespace, without the mounts of other tests.
    pub fn run_isolated(&self, script: &str) {
        let mut unshare = Command::new("unshare");
        unshare.args(["--mount", "bash"]);
        self.run_with(unshare, &format!("{DETACH_OTHER_MOUNTS}\n{script}")).ok();
    }

    fn run_with(&self, mut bash: Command, script: &str) -> CommandResult {
        let (temp, nodes) = (self.temp.path(), self.cluster.addresses());
        bash.args(["-exc", &format!("{PRELUDE}{script}")]).current_dir(self.mount.path());
        bash.env_clear().env("PATH", format!("{}:/usr/bin:/usr/sbin:/bin", temp.display()));
        bash.env("ADMIN", format!("dfs --nodes {nodes} --secret-file {}", self.key));
        let output = bash.env("M", self.mount.path()).env("T", temp).output().unwrap();
        CommandResult { line: script.into(), output }
    }
}
