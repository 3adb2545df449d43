//! Changes a tree at random between repeated copies, and compares the results of `dfs put -r` and
//! `dfs get -r` with that of `rsync -aHS`. `DFS_SEED` and `DFS_STEPS` select other runs.

use std::ffi::OsStr;
use std::fs::{self, File, Permissions};
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{FileExt, MetadataExt, PermissionsExt, lchown, symlink};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use dfs_proto::random::Random;
use dfs_test_support::posix::{mknod, tmpfs};
use dfs_test_support::{Cluster, Mount, env_number, install, program, require};
use nix::fcntl::AT_FDCWD;
use nix::sys::stat::{UtimensatFlags, utimensat};
use nix::sys::time::TimeSpec;

use super::fixtures::{describe, text};

const NAMES: &[&[u8]] = &[b"a", b"b", b"c", b"d", b"x.o", b"{y}", b"-\xff\n*", &[b'n'; 255]];
/// Patterns that have the same meaning in rsync and gitignore syntax.
const EXCLUDES: &[&str] = &["--exclude=*.o", "--exclude={y}", "--exclude=[[:punct:]]*"];

struct Source {
    root: PathBuf,
    random: Random,
    user: u32,
    /// Counts the mtimes set so far, to make them unique.
    clock: i64,
}

/// Returns `root` and its descendants, sorted.
fn paths(root: &Path) -> Vec<PathBuf> {
    let mut all = vec![root.to_path_buf()];
    if root.symlink_metadata().unwrap().is_dir() {
        all.extend(fs::read_dir(root).unwrap().flat_map(|entry| paths(&entry.unwrap().path())));
    }
    all.sort();
    all
}

fn remove(path: &Path) {
    let _ = fs::remove_file(path).or_else(|_| fs::remove_dir_all(path));
}

impl Source {
    fn pick<T: Clone>(&mut self, choices: &[T]) -> T {
        choices[self.random.below(choices.len() as u64) as usize].clone()
    }

    /// Makes one change. Fails if it does not apply to the chosen entries.
    fn change(&mut self) -> io::Result<()> {
        let mut all = paths(&self.root);
        let old = self.pick(&all);
        all.retain(|path| path.is_dir() && path.as_os_str().len() < 1000);
        let new = self.pick(&all).join(OsStr::from_bytes(self.pick(NAMES)));
        match self.random.below(14) {
            0 => self.set_owner_and_mode(&old),
            1 => self.touch(&old),
            2 if old.is_file() => self.write(&old).and_then(|()| self.touch(&old)),
            3 if old != self.root => self.create(&old),
            4 if old != self.root => fs::rename(&old, &new),
            5 if old != self.root => fs::remove_file(&old).or_else(|_| fs::remove_dir_all(&old)),
            6..=8 if !old.is_dir() => {
                remove(&new);
                fs::hard_link(&old, &new)
            }
            // Split a hard link without changing the size or mtime.
            9 if !old.is_dir() => {
                let copy = self.root.with_file_name("split");
                assert!(Command::new("cp").arg("-a").args([&old, &copy]).status()?.success());
                fs::rename(copy, old)
            }
            _ => self.create(&new),
        }
    }

    fn create(&mut self, path: &Path) -> io::Result<()> {
        remove(path);
        match self.random.below(12) {
            0..=3 => fs::create_dir(path),
            4 => symlink(format!("missing{}", self.random.below(2)), path),
            5 => mknod(path, self.pick(&[libc::S_IFIFO, libc::S_IFSOCK]), 0),
            6 if self.user == 0 => mknod(path, libc::S_IFCHR, libc::makedev(1, self.pick(&[3, 5]))),
            _ => self.write(path),
        }?;
        self.set_owner_and_mode(path)?;
        self.touch(path)
    }

    fn write(&mut self, path: &Path) -> io::Result<()> {
        let file = File::create(path)?;
        let length = self.pick(&[0, 9, 9, 5000, 70_000]);
        let bytes =
            if self.random.chance(1, 6) { vec![0; length] } else { self.random.bytes(length) };
        let holes = [0, 0, 0, 0, 0, 0, 10_000, 1 << 20];
        file.write_all_at(&bytes, self.pick(&holes))?;
        file.set_len(file.metadata()?.len() + self.pick(&holes))
    }

    fn set_owner_and_mode(&mut self, path: &Path) -> io::Result<()> {
        let owner = if self.user == 0 { self.pick(&[0, 1234]) } else { self.user };
        lchown(path, Some(owner), Some(owner))?;
        let mode = match path.is_dir() {
            true => self.pick(&[0o755, 0o555, 0o500, 0o2775, 0o1777]),
            false => self.pick(&[0o644, 0o400, 0o666, 0o6755]),
        };
        if path.is_symlink() {
            Ok(())
        } else {
            fs::set_permissions(path, Permissions::from_mode(mode))
        }
    }

    fn touch(&mut self, path: &Path) -> io::Result<()> {
        self.clock += 1;
        let time = TimeSpec::new(self.pick(&[1, 1_700_000_000, 5_000_000_000]), self.clock);
        Ok(utimensat(AT_FDCWD, path, &time, &time, UtimensatFlags::NoFollowSymlink)?)
    }
}

/// Describes the name, type and contents of each entry.
fn contents(root: &Path) -> String {
    let line = |path: &PathBuf| {
        let kind = path.symlink_metadata().unwrap().mode() & libc::S_IFMT;
        let hash = path.is_file().then(|| blake3::hash(&fs::read(path).unwrap()));
        format!("{:?} {kind:o} {hash:?} {:?}\n", path.strip_prefix(root), path.read_link().ok())
    };
    paths(root).iter().map(line).collect()
}

fn compare_with_rsync(user: u32) {
    let seed = dfs_test_support::seeds(1..2).start;
    let cluster = Cluster::start_insecure(1);
    let mount = Mount::new(&cluster);
    let local = tmpfs();
    let [root, dfs, by_rsync, by_get] =
        ["src", "dfs", "rsync", "get"].map(|name| local.path().join(name));
    install(&program("dfs"), &dfs);
    for directory in [&root, &by_rsync, &by_get] {
        fs::create_dir(directory).unwrap();
        lchown(directory, Some(user), Some(user)).unwrap();
    }
    cluster.dfs_ok(&["mkdir", "/put"]);
    let run = |program: &Path, arguments: &[&str], options: &[&str]| {
        let mut command = Command::new("timeout");
        command.arg("60").arg(program);
        command.args(arguments).args(options).env("DFS_NODES", cluster.addresses());
        command.uid(user).gid(user).current_dir(local.path()).output().unwrap()
    };
    let mut source = Source { root, random: Random::new(seed + u64::from(user)), user, clock: 0 };
    for step in 0..env_number("DFS_STEPS").unwrap_or(16) {
        (0..20).for_each(|_| drop(source.change()));
        // `--delete` refuses an empty source.
        source.create(&source.root.join("last")).unwrap();
        let is_mirror = step % 2 == 1;
        let mut options = Vec::new();
        options.extend((is_mirror || source.random.chance(1, 2)).then_some("--delete"));
        options.extend(EXCLUDES.iter().filter(|_| !is_mirror && source.random.chance(1, 2)));
        let context = format!("seed {seed}, step {step}, {options:?}");
        // rsync does not split hard links in an existing copy, so metadata is compared only in
        // steps where rsync copies from scratch.
        let expected = by_rsync.join("src");
        if is_mirror {
            remove(&expected);
        }
        let view = if is_mirror { describe } else { contents };
        // With -H, rsync 3.5 can abort if it cannot replace a directory with a hard link.
        let flags = if is_mirror { "-aHS" } else { "-aS" };
        let rsync =
            run(Path::new("rsync"), &[flags, "--modify-window=-1", "src", "rsync"], &options);
        assert!(rsync.status.success() || !is_mirror, "{context}: {rsync:?}");
        let expected = view(&expected);
        cluster.dfs_ok(&["put", "-r", "--delete", text(&source.root), "/"]);
        for (command, copy) in [
            (["--json", "put", "-r", "src", "/put"], mount.path().join("put/src")),
            (["--json", "get", "-r", "/src", "get"], by_get.join("src")),
        ] {
            let output = run(&dfs, &command, &options);
            let context = format!("{context}, {command:?}: {output:?}, {rsync:?}");
            assert_eq!(output.status.success(), rsync.status.success(), "{context}");
            if !output.status.success() && options.contains(&"--delete") {
                continue; // Unlike rsync, dfs deletes nothing after an error.
            }
            let found = view(&copy);
            found.lines().zip(expected.lines()).for_each(|(a, b)| assert_eq!(a, b, "{context}"));
            assert_eq!(found, expected, "{context}");
            let again = run(&dfs, &command, &options).stdout;
            let again: serde_json::Value = serde_json::from_slice(&again).unwrap();
            assert!(again["copied"] == 0 && again["updated"] == 0, "{context}: {again}");
        }
    }
}

#[test]
fn copies_match_rsync_as_root() {
    require!(Fuse, Rsync);
    compare_with_rsync(0);
}

#[test]
fn copies_match_rsync_as_ordinary_user() {
    require!(Fuse, Rsync);
    compare_with_rsync(2345);
}
