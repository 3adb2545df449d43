//! Compares forks and snapshots with plain copies on tmpfs. Root and two ordinary users make random
//! changes through two mounts, while trees are forked, limited by quotas and removed, and snapshots
//! are promoted (moved out of `.snap`, which makes them writable).
//!
//! `DFS_SEEDS=n` runs more seeds, starting at `DFS_SEEDS_FROM`, with `DFS_STEPS` steps each.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File, Permissions};
use std::io::{self, Write};
use std::os::unix::fs::{FileExt, PermissionsExt, lchown, symlink};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, SystemTime};

use dfs::Client;
use dfs_proto::random::Random;
use dfs_proto::wire::quota::{QuotaLimits, QuotaUsage};
use dfs_test_support::posix::*;
use dfs_test_support::{
    Cluster, Mount, TempDir, env_number, mixed_bytes, names, require, wait_until,
};

use super::observe::{EXPLICIT_TIMES, observe, observe_all};
use super::{start_cluster, text};

/// Owns the root directory of every tree.
const OWNER: User = User { uid: 1001, gid: 1001, groups: &[], umask: 0o002 };
const GROUP_MEMBER: User = User { uid: 1002, gid: 1002, groups: &[1001], umask: 0o002 };
/// Entry counts for the large directory. The seed selects one.
const ENTRIES: [u64; 4] = [5000, 20, 520, 1100];
const TREES_MAX: usize = 4;
const AMPLE_QUOTA: QuotaLimits = QuotaLimits { bytes: Some(100 << 20), files: Some(20_000) };
const TIMEOUT: Duration = Duration::from_secs(60);

/// Makes the change that `seed` selects. Links and renames go from `path` to `other`.
fn change(seed: u64, path: &Path, other: &Path) -> (&'static str, io::Result<()>) {
    let mut random = Random::new(seed);
    let scale = [100, 5000, 100_000, 1_200_000][random.below(4) as usize];
    let offset = random.below(scale);
    let length = 1 + random.below(scale.min(100_000));
    let data = mixed_bytes(random.next(), length as usize);
    let open = || File::options().read(true).write(true).open(path);
    let mode = [0o775, 0o777, 0o750, 0o1777, 0o2775][random.below(5) as usize];
    let punch = libc::FALLOC_FL_PUNCH_HOLE | libc::FALLOC_FL_KEEP_SIZE;
    let time = SystemTime::UNIX_EPOCH + Duration::from_secs(random.below(EXPLICIT_TIMES));
    match random.below(20) {
        0 | 1 => ("replace", fs::write(other, data)),
        2 => ("write", open().and_then(|file| file.write_all_at(&data, offset))),
        3 => (
            "append",
            File::options().append(true).open(path).and_then(|mut file| file.write_all(&data)),
        ),
        4 => ("truncate", open().and_then(|file| file.set_len(offset))),
        5 => ("punch", open().and_then(|file| fallocate(&file, punch, offset, length))),
        6 => ("mkdir", fs::create_dir(other)),
        7 => ("rmdir", fs::remove_dir(path)),
        8 | 9 => ("unlink", fs::remove_file(path)),
        10 | 11 => ("rename", fs::rename(path, other)),
        12 => ("exchange", rename2(path, other, libc::RENAME_EXCHANGE)),
        13 => ("link", fs::hard_link(path, other)),
        14 => ("symlink", symlink(format!("missing/{offset}"), other)),
        15 => ("chmod", fs::set_permissions(path, Permissions::from_mode(mode))),
        16 => ("chown", lchown(path, Some(1001 + offset as u32 % 2), None)),
        17 => ("setxattr", set_xattr(path, "user.note", &data[..data.len().min(200)], 0)),
        18 => (
            "setfacl",
            set_xattr(
                path,
                ACCESS_ACL,
                &acl_with_user(7, GROUP_MEMBER.uid, offset as u16 % 8, 7, 7, 5),
                0,
            ),
        ),
        _ => ("utimes", File::open(path).and_then(|file| file.set_modified(time))),
    }
}

/// A directory in the cluster, and its plain copy.
#[derive(Clone)]
struct Tree {
    path: String,
    copy: PathBuf,
}

impl Tree {
    fn is_snapshot(&self) -> bool {
        self.path.contains("/.snap/")
    }

    fn contains(&self, other: &Tree) -> bool {
        Path::new(&other.path).starts_with(&self.path)
    }
}

struct Run<'a> {
    cluster: &'a Cluster,
    client: &'a Client,
    mounts: &'a [Mount; 2],
    local: TempDir,
    random: Random,
    trees: Vec<Tree>,
}

impl Run<'_> {
    fn pick<T: Clone>(&mut self, items: &[T]) -> T {
        items[self.random.below(items.len() as u64) as usize].clone()
    }

    /// The path on a random mount.
    fn mounted(&mut self, path: &str) -> PathBuf {
        self.mounts[self.random.below(2) as usize].path().join(&path[1..])
    }

    fn populate(&mut self, entries: u64) {
        let tree = Tree { path: "/first".into(), copy: self.local.path().join("first") };
        for root in [&self.mounted(&tree.path), &tree.copy] {
            as_user(OWNER, || {
                for (directory, count) in [("large", entries), ("a", 2), ("a/b", 2), ("a/b/c", 5)] {
                    fs::create_dir_all(root.join(directory)).unwrap();
                    for number in 0..count {
                        let length = if number % 50 < 2 { 10 + number % 2 * 20_000 } else { 0 };
                        let data = mixed_bytes(number, length as usize);
                        fs::write(root.join(format!("{directory}/{number}")), data).unwrap();
                    }
                }
            });
        }
        self.trees.push(tree);
    }

    fn step(&mut self, name: &str) {
        let tree = self.pick(&self.trees.clone());
        match self.random.below(10) {
            0..3 => self.fork(&tree, format!("/{name}"), name),
            3 | 4 if tree.is_snapshot() => self.promote(&tree, format!("/{name}")),
            3..6 if !tree.is_snapshot() => {
                self.fork(&tree, format!("{}/.snap/{name}", tree.path), name)
            }
            6 | 7 if !tree.is_snapshot() => self.exhaust_quota(&tree, name),
            8 if !tree.is_snapshot() => self.snapshot_as_owner(&tree),
            _ => self.compare_diff(&tree),
        }
        while self.trees.len() > TREES_MAX {
            let tree = self.pick(&self.trees.clone());
            if !self.trees.iter().all(|other| tree.contains(other)) {
                self.remove(&tree);
            }
        }
        let writable: Vec<Tree> =
            self.trees.iter().filter(|tree| !tree.is_snapshot()).cloned().collect();
        for _ in 0..self.random.below(50) {
            let tree = self.pick(&writable);
            self.change(&tree);
        }
    }

    /// Picks a random existing path in the tree. On reaching an empty directory, it may instead
    /// return a new name inside that directory.
    fn pick_path(&mut self, tree: &Tree) -> PathBuf {
        let mut path = PathBuf::new();
        loop {
            let names = names(&tree.copy.join(&path));
            path.push(if names.is_empty() { "only".into() } else { self.pick(&names) });
            if !tree.copy.join(&path).is_dir() || self.random.chance(1, 6) {
                return path;
            }
        }
    }

    fn change(&mut self, tree: &Tree) {
        let path = self.pick_path(tree);
        let mut other = self.pick_path(tree);
        if self.random.chance(2, 3) {
            other.set_file_name(format!("new{}", self.random.below(20)));
        }
        let user = self.pick(&[ROOT, OWNER, OWNER, GROUP_MEMBER]);
        let seed = self.random.next();
        let [found, expected] = [&self.mounted(&tree.path), &tree.copy].map(|root| {
            // Refresh the kernel's cached attributes, which it uses for ownership checks. See
            // `mount/src/fs/translate/owner_only.rs`.
            let _ = [&path, &other].map(|path| fs::symlink_metadata(root.join(path)));
            let (call, result) =
                as_user(user, || change(seed, &root.join(&path), &root.join(&other)));
            (call, result.map_err(|error| error.raw_os_error()))
        });
        println!("user {} in {}: {path:?} {other:?} {expected:?}", user.uid, tree.path);
        assert_eq!(found, expected);
        // Leave most changes unobserved, so that some are still buffered at the next fork.
        if self.random.chance(1, 4) {
            assert_eq!(
                observe(&self.mounted(&tree.path).join(&path)),
                observe(&tree.copy.join(&path))
            );
        }
    }

    fn fork(&mut self, source: &Tree, path: String, name: &str) {
        println!("fork {} to {path}", source.path);
        let tree = Tree { path, copy: self.local.path().join(name) };
        if tree.is_snapshot() {
            fs::create_dir(self.mounted(&tree.path)).unwrap();
        } else {
            self.client.fork(source.path.as_bytes(), tree.path.as_bytes()).unwrap();
        }
        let arguments = ["-a", "--no-preserve=links", text(&source.copy), text(&tree.copy)];
        assert!(Command::new("cp").args(arguments).status().unwrap().success());
        self.trees.push(tree);
    }

    fn promote(&mut self, snapshot: &Tree, path: String) {
        println!("promote {} to {path}", snapshot.path);
        self.client.rename(snapshot.path.as_bytes(), path.as_bytes()).unwrap();
        self.trees.retain(|tree| tree.path != snapshot.path);
        self.trees.push(Tree { path, ..snapshot.clone() });
    }

    /// Takes a short-lived snapshot, which may count against the quota while it exists.
    fn snapshot_as_owner(&mut self, tree: &Tree) {
        let snapshot = Tree { path: format!("{}/.snap/own", tree.path), ..tree.clone() };
        let path = self.mounted(&snapshot.path);
        as_user(OWNER, || fs::create_dir(&path)).unwrap();
        for _ in 0..20 {
            let file = self.pick_path(tree);
            let [found, expected] = [&self.mounted(&snapshot.path), &tree.copy]
                .map(|root| Some(observe(&root.join(&file))?.content));
            assert_eq!(found, expected, "{file:?} in {}", snapshot.path);
        }
        as_user(OWNER, || fs::remove_dir(&path)).unwrap();
    }

    /// Waits until the tree's quota counts `entries`. Returns `None` if there is no quota.
    fn quota_usage(&self, tree: &Tree, entries: u64) -> Option<QuotaUsage> {
        let path = tree.path.as_bytes();
        assert_eq!(self.client.totals(path).unwrap().names, entries, "{}", tree.path);
        let usage = || Some(self.client.quota(path).unwrap()?.counted);
        wait_until(TIMEOUT, "the quota counts each entry once", || {
            usage().is_none_or(|usage| usage.names == entries)
        });
        usage()
    }

    /// Sets a tight quota and checks that exactly the expected number of files fit. The tree keeps
    /// an ample quota afterwards.
    fn exhaust_quota(&mut self, tree: &Tree, name: &str) {
        const FILE_BYTES: u64 = 64 << 10;
        let set = |limits| self.client.set_quota(tree.path.as_bytes(), Some(limits)).unwrap();
        set(AMPLE_QUOTA);
        let usage = self.quota_usage(tree, observe_all(&tree.copy).len() as u64 - 1).unwrap();
        let room = self.random.below(6);
        let limits = match self.random.chance(1, 2) {
            true => QuotaLimits { files: Some(usage.names + room), bytes: None },
            false => {
                QuotaLimits { bytes: Some(usage.blocks * 512 + room * FILE_BYTES), files: None }
            }
        };
        println!("limit {} to {room} more files: {limits:?}", tree.path);
        set(limits);
        let data = mixed_bytes(self.random.next(), FILE_BYTES as usize);
        let files: Vec<PathBuf> = (0..=room)
            .map(|number| self.mounted(&format!("{}/{name}-{number}", tree.path)))
            .collect();
        let (excess, fitting) = files.split_last().unwrap();
        as_user(OWNER, || {
            for file in fitting {
                let result = fs::write(file, &data);
                let quota = || self.client.quota(tree.path.as_bytes());
                assert!(result.is_ok(), "{file:?}: {result:?}; {usage:?}, and now {:?}", quota());
            }
            assert_eq!(errno(fs::write(excess, &data)), libc::EDQUOT);
            files
                .iter()
                .filter(|file| file.exists())
                .for_each(|file| fs::remove_file(file).unwrap());
        });
        set(AMPLE_QUOTA);
    }

    fn compare_diff(&mut self, old: &Tree) {
        let new = self.pick(&self.trees.clone());
        let sides = [old, &new].map(|tree| observe_all(&tree.copy));
        let differs = |path: &&PathBuf| {
            let [before, after] = sides.each_ref().map(|side| Some(&side.get(*path)?.content));
            // The diff lists an added or deleted directory, but not its contents.
            let has_parent = |tree: &Tree| tree.copy.join(path).parent().is_some_and(Path::is_dir);
            before != after && has_parent(old) && has_parent(&new)
        };
        let expected: BTreeSet<&str> =
            sides.iter().flat_map(BTreeMap::keys).filter(differs).map(|path| text(path)).collect();
        let result = self.cluster.dfs(&["diff", &old.path, &new.path]);
        let output = result.stdout();
        let found: BTreeSet<&str> =
            output.lines().map(|line| line[2..].trim_end_matches('/')).collect();
        assert_eq!(found, expected, "diff {} {}: {}", old.path, new.path, result.stderr());
        assert_eq!(result.code(), i32::from(!expected.is_empty()));
    }

    /// Compares a tree and its snapshots with their copies, then removes them.
    fn remove(&mut self, root: &Tree) {
        println!("remove {}", root.path);
        let removed: Vec<Tree> = self.trees.extract_if(.., |tree| root.contains(tree)).collect();
        for tree in removed {
            let found = observe_all(&self.mounted(&tree.path));
            let expected = observe_all(&tree.copy);
            for path in found.keys().chain(expected.keys()) {
                assert_eq!(found.get(path), expected.get(path), "{path:?} in {}", tree.path);
            }
            if !tree.is_snapshot() {
                self.quota_usage(&tree, expected.len() as u64 - 1);
            }
            fs::remove_dir_all(&tree.copy).unwrap();
        }
        self.client.remove_tree(root.path.as_bytes()).unwrap();
    }
}

#[test]
fn forks_match_plain_copies() {
    require!(Fuse);
    let cluster = &start_cluster();
    let nodes = cluster.addresses();
    let mounts = &[(); 2].map(|()| Mount::with(&["--nodes", &nodes, "-o", "snapdir"]));
    fs::set_permissions(mounts[0].path(), Permissions::from_mode(0o777)).unwrap();
    let client = &Client::connect(&[nodes.parse().unwrap()], Default::default()).unwrap();
    for seed in dfs_test_support::seeds(0..3) {
        println!("to replay: DFS_SEEDS_FROM={seed} DFS_SEEDS=1");
        let mut run = Run {
            cluster,
            client,
            mounts,
            local: tmpfs(),
            random: Random::new(seed),
            trees: Vec::new(),
        };
        run.populate(ENTRIES[seed as usize % ENTRIES.len()]);
        for step in 0..env_number("DFS_STEPS").unwrap_or(20) {
            run.step(&format!("tree{step}"));
        }
        cluster.dfs_ok(&["fsck"]);
        while let Some(tree) = run.trees.last().cloned() {
            run.remove(&tree);
        }
    }
    wait_until(TIMEOUT, "all inodes are freed", || client.space().unwrap().inodes == 1);
}
