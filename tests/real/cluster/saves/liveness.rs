//! What was live is restored as live, and what was a fork as a fork.

use std::fs;
use std::path::Path;
use std::process::Command;

use dfs_proto::random::Random;
use dfs_test_support::{Cluster, Mount, Options, TempDir, program, require, wait_until};

use super::TIMEOUT;
use super::random_tree::{assert_same, describe_all, describe_behavior, fill, list};
use crate::cli::fixtures::is_live;

/// Defines `tree DIRECTORY...`, and a `dfs` that takes paths in the cluster.
const PRELUDE: &str = r#"
    dfs() { "$DFS" --nodes "$NODES" "$@"; }
    tree() { for top; do mkdir -p $top/lib; echo text | tee $top/{,lib/}{1..12}; done; }
"#;

/// Sources of several kinds, whose forks sort before and after them.
const SOURCES: &str = r#"
    tree plain snapshotted edited linked pristine outer/inner
    ln linked/1 linked/link; cp -a plain copy
    for top in snapshotted copy outer outer/inner; do dfs snapshot /$top v1; done
    for top in snapshotted edited linked pristine; do
        dfs fork /$top /a-$top; dfs fork /$top /z-$top
    done
    echo changed | tee edited/1 {a,z}-pristine/1
    mv outer moved; dfs snapshot / all
"#;

struct Site {
    mount: Mount,
    cluster: Cluster,
}

impl Site {
    fn start() -> Self {
        let options = Options { unix: true, memory: "32MiB", ..Options::default() };
        let cluster = Cluster::start_with(1, options);
        Site { mount: Mount::new(&cluster), cluster }
    }

    /// Runs a script in the mount, with the backup directory in `$SAVES`. Returns its stderr.
    fn run(&self, saves: &TempDir, script: &str) -> String {
        let mut bash = Command::new("bash");
        bash.args(["-ec", &format!("{PRELUDE}{script}")]).current_dir(self.mount.path());
        bash.env("DFS", program("dfs")).env("NODES", self.cluster.addresses());

        let output = bash.env("SAVES", saves.path()).output().unwrap();
        let errors = String::from_utf8_lossy(&output.stderr).into_owned();
        assert!(output.status.success(), "{script}: {errors}");
        errors
    }

    fn behavior(&self, path: &str) -> Vec<String> {
        describe_behavior(&self.mount.path().join(path))
    }

    fn fill(&self) {
        fill(&self.mount.path().join("filler"), &mut Random::new(1));
    }

    /// Restores a save of this site into a new one, which must be indistinguishable.
    fn restored_from(&self, saves: &TempDir) -> Site {
        let new = Site::start();
        new.run(saves, "dfs restore $SAVES");

        assert_same(&describe_all(self.mount.path()), &describe_all(new.mount.path()));
        assert_same(&self.behavior(""), &new.behavior(""));
        new
    }

    /// Restores a save of this site without its map. Returns the new site, and the restore's notes.
    fn restored_without_map(&self, saves: &TempDir) -> (Site, String) {
        remove_fork_maps(saves.path());
        let new = Site::start();
        let notes = new.run(saves, "dfs restore $SAVES");

        assert_same(&describe_all(self.mount.path()), &describe_all(new.mount.path()));
        (new, notes)
    }

    fn assert_all_live(&self) {
        let (_, mut files) = list(self.mount.path());
        files.retain(|file| !is_live(file));
        assert!(files.is_empty(), "{files:?} are shared");
    }

    fn usage(&self, key: &str) -> u64 {
        self.cluster.dfs_json(&["df"])[key].as_u64().unwrap()
    }
}

/// Turns saves into those of release 0.6.0.
pub fn remove_fork_maps(saves: &Path) {
    for entry in fs::read_dir(saves.join("saves")).unwrap() {
        let path = entry.unwrap().path();
        let mut save: serde_json::Value =
            serde_json::from_slice(&fs::read(&path).unwrap()).unwrap();
        save.as_object_mut().unwrap().remove("forks");
        fs::write(path, save.to_string()).unwrap();
    }
}

#[test]
fn sources_and_forks_keep_their_roles() {
    require!(Fuse);
    let (saves, site) = (TempDir::new(), Site::start());
    site.run(&saves, SOURCES);
    site.run(
        &saves,
        r#"tree gone; dfs fork /gone /orphan; dfs rm -r /gone
        for name in a m z; do dfs fork /plain /$name; done
        tree own; dfs mv /own /m/own; dfs put - /m/added <<<new; dfs snapshot /m v1
        dfs fork /m /n; mv plain $'\xfe'; mv z $'\xff'; dfs save $SAVES"#,
    );
    remove_fork_maps(saves.path());
    site.run(&saves, "dfs save $SAVES");
    let site = site.restored_from(&saves);

    // This swap changes no fingerprint.
    site.run(&saves, "dfs fork /copy /twin; dfs save $SAVES");
    site.run(&saves, "mv copy old; mv twin copy; mv old twin; dfs save $SAVES");
    let site = site.restored_from(&saves);

    for path in ["snapshotted", "moved/inner", "m", "m/own", "n/own"] {
        site.run(&saves, &format!("dfs restore $SAVES /{path} --to /part"));
        assert_same(&site.behavior(path), &site.behavior("part"));
        site.run(&saves, "dfs rm -r /part");
    }
}

#[test]
fn roles_are_recorded_beyond_one_reply() {
    require!(Fuse);
    let (saves, site) = (TempDir::new(), Site::start());
    site.run(
        &saves,
        r#"tree source; dfs fork /source /fork
        printf 'mkdir /fork/d%s\n' {1..520} | dfs shell
        dfs put - /fork/last <<<new; touch fork/d{1,512,513,520}/file
        dfs snapshot /fork v1; dfs save $SAVES"#,
    );

    site.restored_from(&saves);
}

#[test]
fn forks_in_older_saves_become_copies() {
    require!(Fuse);
    let (saves, site) = (TempDir::new(), Site::start());
    site.run(&saves, &format!("{SOURCES} dfs save $SAVES"));

    let (new, notes) = site.restored_without_map(&saves);

    assert!(!notes.contains("warning"), "{notes}");
    new.assert_all_live();
}

#[test]
fn roles_survive_a_save_without_a_snapshot() {
    require!(Fuse);
    let (saves, site) = (TempDir::new(), Site::start());
    site.run(
        &saves,
        r#"tree m; dfs fork /m /a; dfs fork /m /z; dfs snapshot /a v1
        dfs put - /.snap <<<'in the way'; dfs --json save $SAVES | grep '"instant":false'"#,
    );

    site.restored_from(&saves);
    site.restored_without_map(&saves).0.assert_all_live();
}

#[test]
fn restored_directories_can_be_changed_in_a_full_cluster() {
    require!(Fuse);
    let (saves, site) = (TempDir::new(), Site::start());
    site.run(
        &saves,
        r#"tree env; touch env/{13..300}; mkdir -p runs/{1..100}
        dfs snapshot / v1; dfs fork /env /a; dfs save $SAVES"#,
    );
    let site = site.restored_from(&saves);

    site.fill();
    site.run(
        &saves,
        r#"echo next | dd of=env/1 conv=notrunc,fsync
        chmod 700 env/2 runs/2; mv env/3 env/4; rm env/5; rmdir runs/5"#,
    );
}

/// Release 0.6.0 restored such trees, and users could then fill the memory that this had saved.
#[test]
fn older_save_that_fits_only_as_forks_is_restored_with_a_warning() {
    require!(Fuse, Attr);
    let (saves, site) = (TempDir::new(), Site::start());
    site.run(
        &saves,
        r#"mkdir -p source/{1..5}; touch source/{1..5}/{1..15}
        setfattr -n user.large -v $(printf %050000d 0) source/*/*
        dfs fork /source /env; dfs snapshot /env v1; dfs rm -r /source"#,
    );
    wait_until(TIMEOUT, "the source's memory", || site.usage("inodes") < 90);
    site.fill();
    site.run(&saves, "dfs save $SAVES");
    site.restored_from(&saves);

    let (_, notes) = site.restored_without_map(&saves);

    assert!(notes.contains("were restored as forks"), "{notes}");
}

#[test]
fn older_save_of_a_full_cluster_with_forks_and_snapshots_fits_again() {
    require!(Fuse, Attr);
    let (saves, site) = (TempDir::new(), Site::start());
    site.run(
        &saves,
        r#"tree env; setfattr -n user.large -v $(printf %030000d 0) env/lib/*
        dfs snapshot /env v1
        for job in job{1..20}; do dfs fork /env /$job; dfs put - /$job/out <<<$job; done
        dfs snapshot /job1 v1; dfs fork /job1 /again; echo changed >job2/1"#,
    );
    site.fill();
    site.run(&saves, "dfs save $SAVES");

    let (new, notes) = site.restored_without_map(&saves);

    assert!(notes.contains("were restored as forks"), "{notes}");
    wait_until(TIMEOUT, "shared metadata", || new.usage("used") <= site.usage("used"));
    new.cluster.dfs_ok(&["fsck"]);
}

#[test]
fn touching_a_fork_makes_it_live_and_keeps_its_snapshots() {
    require!(Fuse);
    let (saves, site) = (TempDir::new(), Site::start());
    site.run(&saves, "tree source; dfs fork /source /env; dfs snapshot /env v1");
    let before = describe_all(site.mount.path());
    assert!(!is_live(&site.mount.path().join("env/lib/1")));

    site.run(&saves, "find env -exec touch -ach {} +");

    assert_same(&site.behavior("source"), &site.behavior("env"));
    assert_same(&before, &describe_all(site.mount.path()));
}
