//! Trees that consist mostly of shared metadata must not grow much when they are restored.
//!
//! `DFS_SEEDS=n` runs more seeds, starting at `DFS_SEEDS_FROM`.

use std::fs;
use std::path::Path;

use dfs_proto::random::Random;
use dfs_test_support::{Cluster, Mount, Options, TempDir, names, require, seeds, wait_until};

use super::TIMEOUT;
use super::liveness::remove_fork_maps;
use super::random_tree::{assert_same, describe_all, describe_behavior, list};
use crate::cli::fixtures::is_live;

#[derive(Clone, Copy, Debug)]
enum Change {
    Fork,
    /// A fork of a subdirectory or of the whole workspace, inside it.
    ForkInside,
    Snapshot,
    SnapshotInside,
    Add,
    /// A new subdirectory with a hard link, as a compiler leaves it.
    Build,
    Link,
    Edit,
    /// Most files of a directory are removed.
    Clean,
    Rename,
}

const CHANGES: [Change; 10] = [
    Change::Fork,
    Change::ForkInside,
    Change::Snapshot,
    Change::SnapshotInside,
    Change::Add,
    Change::Build,
    Change::Link,
    Change::Edit,
    Change::Clean,
    Change::Rename,
];

/// The number of subdirectories of a template, and of the files in each directory.
type Shape = (u32, u32);

struct Workspaces<'a> {
    cluster: &'a Cluster,
    root: &'a Path,
    random: Random,
    /// The paths that can be changed.
    live: Vec<String>,
    /// The workspaces and snapshots that can be forked.
    sources: Vec<String>,
    /// How many more trees may be forked into each other, which doubles their size.
    nestings: u32,
}

impl Workspaces<'_> {
    /// Creates a template, and then repeats the workflow in random places.
    fn grow(&mut self, (directories, files): Shape, workflow: &[Change]) {
        let length = pick(&mut self.random, &[1, 900]);
        let below = (0..directories).map(|number| format!("template/d{}/d{number}", number % 2));
        for directory in below.chain(["template".into()]).map(|path| self.root.join(path)) {
            fs::create_dir_all(&directory).unwrap();
            for number in 0..files {
                fs::write(directory.join(format!("f{number}")), vec![b'x'; length]).unwrap();
            }
        }

        println!("{directories} directories, {files} files of {length} bytes, {workflow:?}");
        for round in 0..10 {
            let mut current = pick(&mut self.random, &self.live);
            for (step, change) in workflow.iter().enumerate() {
                self.apply(*change, &mut current, &format!("{round}-{step}"));
            }
        }
    }

    fn apply(&mut self, change: Change, workspace: &mut String, name: &str) {
        let directory = self.directory_in(workspace);
        let local = self.root.join(&directory);
        let mut files = Vec::from_iter(names(&local).into_iter().map(|name| local.join(name)));
        files.retain(|path| path.is_file());
        files.sort_by_cached_key(|_| self.random.next());

        match (change, files.first()) {
            (Change::Fork, _) => {
                let source = pick(&mut self.random, &self.sources);
                self.cluster.dfs_ok(&["fork", &source, name]);
                self.live.push(name.into());
                self.sources.push(name.into());
                *workspace = if self.random.chance(3, 4) { name.into() } else { workspace.clone() };
            }
            (Change::ForkInside, _) if self.nestings > 0 => {
                self.nestings -= 1;
                let source = self.directory_in(workspace);
                self.cluster.dfs_ok(&["fork", &source, &format!("{directory}/d{name}")]);
            }
            (Change::Snapshot, _) => {
                self.cluster.dfs_ok(&["snapshot", workspace, name]);
                self.sources.push(format!("{workspace}/.snap/{name}"));
            }
            (Change::SnapshotInside, _) => _ = self.cluster.dfs_ok(&["snapshot", &directory, name]),
            (Change::Build, _) => {
                let target = format!("{directory}/d{name}");
                self.cluster.dfs_ok(&["mkdir", &target]);
                let target = self.root.join(target);
                fs::write(target.join("app-1f"), name).unwrap();
                fs::hard_link(target.join("app-1f"), target.join("app")).unwrap();
            }
            (Change::Link, Some(file)) => fs::hard_link(file, local.join(name)).unwrap(),
            (Change::Edit, Some(file)) => fs::write(file, name).unwrap(),
            (Change::Clean, _) => {
                files.iter().skip(files.len() / 4).for_each(|file| fs::remove_file(file).unwrap());
            }
            (Change::Rename, _) if directory != *workspace => {
                fs::rename(&local, local.with_file_name(format!("d{name}"))).unwrap();
            }
            _ => {
                _ = self
                    .cluster
                    .dfs_input(&["put", "-", &format!("{directory}/{name}")], b"new")
                    .ok()
            }
        }
    }

    fn directory_in(&mut self, workspace: &str) -> String {
        let mut path = workspace.to_string();
        loop {
            let mut below = names(&self.root.join(&path));
            below.retain(|name| name.starts_with('d'));
            if below.is_empty() || self.random.chance(1, 3) {
                return path;
            }
            path = format!("{path}/{}", pick(&mut self.random, &below));
        }
    }
}

fn pick<T: Clone>(random: &mut Random, items: &[T]) -> T {
    items[random.below(items.len() as u64) as usize].clone()
}

/// Runs a command, and returns its debug log.
fn run(cluster: &Cluster, command: &str, saves: &Path) -> String {
    let filter = "dfs_cli::commands::save=debug";
    let result = cluster.dfs(&["--log", filter, command, saves.to_str().unwrap()]);
    assert_eq!(result.code(), 0, "{}", result.stderr());
    result.stderr()
}

fn number_in(log: &str, field: &str) -> u64 {
    let value = log.split_whitespace().find_map(|word| word.strip_prefix(field));
    value.unwrap_or_else(|| panic!("no {field} in {log}")).parse().unwrap()
}

fn usage(cluster: &Cluster, key: &str) -> u64 {
    cluster.dfs_json(&["df"])[key].as_u64().unwrap()
}

fn check_restore(random: Random, shape: Shape, workflow: &[Change]) {
    let start =
        || Cluster::start_with(1, Options { unix: true, memory: "64MiB", ..Options::default() });
    let (saves, original) = (TempDir::new(), start());
    let mount = Mount::new(&original);
    let (live, sources) = (vec!["template".into()], vec!["template".into()]);
    Workspaces { cluster: &original, root: mount.path(), random, live, sources, nestings: 3 }
        .grow(shape, workflow);
    original.dfs_ok(&["sync"]);
    let expected = describe_all(mount.path());
    drop(mount);
    let before = usage(&original, "metadata_used");

    let save_logs = [(); 2].map(|()| run(&original, "save", saves.path()));
    let restore = || {
        let restored = start();
        let log = run(&restored, "restore", saves.path());

        // The working directories are freed in the background.
        let planned = number_in(&log, "inodes=");
        wait_until(TIMEOUT, "the planned inodes", || usage(&restored, "inodes") <= planned);
        assert_same(&expected, &describe_all(Mount::new(&restored).path()));
        restored.dfs_ok(&["fsck"]);
        (restored, planned)
    };

    let (restored, planned) = restore();
    let after = || usage(&restored, "metadata_used");
    println!("{before} bytes of metadata, then {}", after());
    wait_until(TIMEOUT, "shared metadata", || after() <= before * 3 / 2);
    for log in &save_logs {
        assert!(planned <= number_in(log, "inodes_max="), "{planned} inodes, after {log}");
    }
    let behavior = |cluster| describe_behavior(Mount::new(cluster).path());
    assert_same(&behavior(&original), &behavior(&restored));

    // Without the map, forks become copies, for which this cluster has room.
    remove_fork_maps(saves.path());
    let (restored, _) = restore();
    let mount = Mount::new(&restored);
    let (_, mut shared) = list(mount.path());
    shared.retain(|file| !is_live(file));
    assert!(shared.is_empty(), "{shared:?} are shared");
}

#[test]
fn forks_that_have_added_hard_links_stay_shared() {
    require!(Fuse);
    check_restore(Random::new(1), (0, 60), &[Change::Fork, Change::Build]);
}

#[test]
fn random_workflows_stay_shared() {
    require!(Fuse);
    for seed in seeds(0..2) {
        println!("DFS_SEED={seed}");
        let mut random = Random::new(seed).fork();
        let shape = pick(&mut random, &[(0, 50), (2, 16), (8, 5)]);
        let mut workflow = vec![pick(&mut random, &[Change::Fork, Change::Fork, Change::Snapshot])];
        workflow.extend((0..1 + random.below(4)).map(|_| pick(&mut random, &CHANGES)));
        check_restore(random, shape, &workflow);
    }
}
