//! Differential tests of `dfs put --tar` and `dfs get --tar` against real archivers, on seeded
//! random trees. `DFS_SEEDS` sets the number of trees.

use std::ffi::OsStr;
use std::fs::{self, File, Permissions};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{FileExt, PermissionsExt, lchown, symlink};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};

use dfs_proto::random::Random;
use dfs_test_support::posix::*;
use dfs_test_support::{Cluster, Mount, install, program, require};
use nix::fcntl::AT_FDCWD;
use nix::sys::stat::{UtimensatFlags, utimensat};
use nix::sys::time::TimeSpec;

use super::fixtures::describe;

const ROOT: u32 = 0;
const USER: u32 = 2345;
const TEAM: u32 = 77;

/// Commands that archive the current directory to standard output. Old formats cannot store every
/// entry, so the exit status is ignored.
const WRITERS: &[&str] = &[
    "tar -c -H v7 .",
    "tar -c -H ustar .",
    "tar -c -H oldgnu -S .",
    "tar -c -H gnu -S -V label --owner=daemon:4000 --group=no-such-group:4001 .",
    "tar -c -H gnu -g /dev/null .",
    "tar -c -H posix --sparse-version=0.0 -V label .",
    "tar -c -H posix --sparse-version=0.1 -g /dev/null --pax-option=gid=4002 .",
    "tar -c -H posix --sparse-version=1.0 --acls --xattrs .",
    "tar -c . .",
    "find . ! -type d -print0 | tar -c --null -T -",
    "find . -depth -print0 | tar -c --null --no-recursion -T -",
    "bsdtar -cf - --format v7 .",
    "bsdtar -cf - --format ustar .",
    "bsdtar -cf - --format gnutar .",
    "bsdtar -cf - --format pax .",
    "bsdtar -cf - .",
    "busybox tar -c .",
    "python_tar USTAR",
    "python_tar GNU",
    "python_tar PAX",
    "export GIT_DIR=$(mktemp -dp ..) GIT_WORK_TREE=.; git init -q; git add .
     git archive $(git -c user.name=a -c user.email=a commit-tree -m a $(git write-tree))",
];
const COMPRESSORS: [&str; 4] = ["gzip", "zstd", "xz -1", "bzip2"];

const FUNCTIONS: &str = r#"
python_tar() {
    python3 -c "import sys, tarfile
with tarfile.open(fileobj=sys.stdout.buffer, mode='w|', format=tarfile.$1_FORMAT) as tar:
    def storable(member):
        try:
            return member.tobuf(tar.format) and member
        except ValueError:
            return None
    tar.add('.', filter=storable)"
}
python_untar() {
    python3 -c "import sys, tarfile
tar = tarfile.open(sys.argv[1])
tar.extraction_filter = lambda member, _: member
tar.extractall()" "$1"
}
npm_untar() {
    node -e "require(require.resolve('tar', {paths: ['$(realpath "$(command -v npm)")']}))
        .x({file: '$1', sync: true, strict: true})"
}
"#;

/// A cluster, and a scratch directory in which `cluster` is a link to its mount.
struct Setup {
    _mount: Mount,
    cluster: Cluster,
    scratch: tempfile::TempDir,
}

impl Setup {
    fn new() -> Self {
        let cluster = Cluster::start_insecure(1);
        let mount = Mount::new(&cluster);
        let scratch = tempfile::tempdir().unwrap();
        fs::set_permissions(scratch.path(), Permissions::from_mode(0o755)).unwrap();
        install(&program("dfs"), &scratch.path().join("dfs"));
        symlink(mount.path(), scratch.path().join("cluster")).unwrap();
        Setup { _mount: mount, cluster, scratch }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.scratch.path().join(name)
    }

    fn run_as(&self, user: u32, script: &str) -> Output {
        let mut bash = Command::new("bash");
        bash.args(["-c", &format!("{FUNCTIONS}umask 022; {script}")]);
        bash.env("DFS_NODES", self.cluster.addresses()).env("LC_ALL", "C.UTF-8");
        bash.current_dir(self.scratch.path()).uid(user).gid(user).output().unwrap()
    }

    /// Asserts that every command succeeds, and returns the output.
    fn run(&self, script: &str) -> String {
        let output = self.run_as(ROOT, &format!("set -e; {script}"));
        assert!(output.status.success(), "{script}: {output:?}");
        output.stdout.escape_ascii().to_string().replace(r"\n", "\n")
    }

    /// Extracts `a.tar` with GNU tar and with dfs, into directories set up by the command
    /// `prepare`, and compares the results.
    fn compare(&self, user: u32, prepare: &str, random: &mut Random, context: &str) {
        let umask = pick(random, &["022", "002", "077"]);
        let compress = if random.chance(1, 3) { pick(random, &COMPRESSORS) } else { "cat" };
        let context = format!("{context}; {prepare}; umask {umask}; {compress}");
        self.run(&format!(
            "rm -rf out cluster/out; mkdir out cluster/out; chown {user}:{TEAM} out cluster/out
             {prepare} out cluster/out"
        ));
        let run = |script: &str| self.run_as(user, &format!("umask {umask}; {script}"));
        // With --acls, GNU tar ignores the umask and inherited ACLs.
        let acls = if user == ROOT { "--acls" } else { "" };
        let tar = run(&format!("tar -xf a.tar -C out --delay-directory-restore --xattrs {acls}"));
        if random.chance(1, 3) {
            let length = random.below(fs::metadata(self.path("a.tar")).unwrap().len());
            run(&format!("head -c {length} a.tar | ./dfs put --tar - /out"));
        }
        let put = run(&format!("{compress} <a.tar | ./dfs put --tar - /out"));
        let context = format!("{context}\n{tar:?}\n{put:?}");
        assert_eq!(put.status.code(), Some(i32::from(!tar.status.success())), "{context}");
        // Directories that are not archive members get the extraction time, which differs between
        // runs.
        self.run("find out cluster/out -type d -mtime -1 -exec touch -d @0 {} +");
        assert_same(&describe(&self.path("out")), &describe(&self.path("cluster/out")), &context);
    }

    /// Lists what every archiver restores: names, types, links and content. Python copies a
    /// dangling symlink instead of hard-linking it, so the link counts of symlinks are left out.
    fn content(&self, directory: &str) -> String {
        self.run(&format!(
            r"cd {directory}; find . -type d -print -o -type l -printf '%p %l\n' \
                -o -printf '%p %y %n\n' -type f -exec cksum {{}} + | sort"
        ))
    }
}

fn assert_same(expected: &str, found: &str, context: &str) {
    for (expected, found) in expected.lines().zip(found.lines()) {
        assert_eq!(expected, found, "{context}");
    }
    assert_eq!(expected.lines().count(), found.lines().count(), "{context}");
}

fn pick<T: Clone>(random: &mut Random, choices: &[T]) -> T {
    choices[random.below(choices.len() as u64) as usize].clone()
}

fn seeds() -> std::ops::Range<u64> {
    dfs_test_support::seeds(0..1)
}

/// What a random tree may contain. Each level includes those before it.
#[derive(Clone, Copy, PartialEq, PartialOrd)]
enum Features {
    /// Files, directories and links with UTF-8 names.
    Portable,
    /// FIFOs, binary names and hard links to any type.
    Unix,
    /// Devices and ACLs.
    Privileged,
}

fn random_tree(root: &Path, features: Features, random: &mut Random) {
    let _ = fs::remove_dir_all(root);
    fs::create_dir(root).unwrap();
    let mut directories = vec![root.to_path_buf()];
    let mut linkable: Vec<PathBuf> = Vec::new();
    let mut all = directories.clone();
    let is_unix = features >= Features::Unix;
    for index in 0..36 {
        let binary: &[u8] = if is_unix { b"\xff" } else { b"" };
        let odd = pick(random, &[&b""[..], b"", b" =%", b"\n", "\u{4e16}".as_bytes(), binary]);
        let filler = "n".repeat(pick(random, &[1, 1, 1, 40, 96, 97, 98, 200]));
        let name = [index.to_string().as_bytes(), odd, filler.as_bytes()].concat();
        let path = pick(random, &directories).join(OsStr::from_bytes(&name));
        match index % 12 {
            1 | 5 | 9 => {
                fs::create_dir(&path).unwrap();
                directories.push(path.clone());
            }
            2 => symlink("t".repeat(pick(random, &[1, 100, 101, 250])), &path).unwrap(),
            3 | 11 => fs::hard_link(pick(random, &linkable), &path).unwrap(),
            4 if is_unix => mknod(&path, libc::S_IFIFO, 0).unwrap(),
            6 if features == Features::Privileged => {
                let kind = pick(random, &[libc::S_IFCHR, libc::S_IFBLK]);
                mknod(&path, kind, libc::makedev(240, random.below(70_000) as u32)).unwrap();
            }
            _ if index == 7 => write_sparse(&path, 1100 << 10, random),
            _ => {
                let size = pick(random, &[0, 1, 511, 512, 513, 70_000]);
                fs::write(&path, random.bytes(size)).unwrap();
            }
        }
        linkable.extend((path.is_file() || is_unix && !path.is_dir()).then(|| path.clone()));
        all.push(path);
    }
    for path in all {
        set_random_attributes(&path, features, random);
    }
}

/// Writes enough ranges for an old GNU sparse map to need two continuation blocks.
fn write_sparse(path: &Path, size: u64, random: &mut Random) {
    let file = File::create(path).unwrap();
    file.set_len(size + random.below(1000)).unwrap();
    let step = size / 30;
    for index in 0..30 {
        file.write_all_at(&random.bytes(100), index * step + random.below(step)).unwrap();
    }
}

fn set_random_attributes(path: &Path, features: Features, random: &mut Random) {
    let ids = [0, 0, 0, 1, 1, USER, USER, 60_123, 60_123, 3_000_000];
    // The last ID is too large for ustar. Avoid it for directories, because archivers would skip
    // the directory with all its contents.
    let ids = &ids[..ids.len() - usize::from(path.is_dir())];
    lchown(path, Some(pick(random, ids)), Some(pick(random, ids))).unwrap();
    if !path.is_symlink() {
        let mut mode = random.below(0o10000) as u32 | if path.is_dir() { 0o500 } else { 0 };
        if (path.is_dir() || path.is_file()) && random.chance(1, 4) {
            set_xattr(path, "user.a=%b", &[b"\n", &random.bytes(20)[..]].concat(), 0).unwrap();
        }
        if !xattrs(path).unwrap().is_empty() {
            mode |= 0o200; // Without root, GNU tar cannot set attributes on a read-only file.
        }
        if features == Features::Privileged && random.chance(1, 4) {
            let name = if path.is_dir() && random.chance(1, 2) { DEFAULT_ACL } else { ACCESS_ACL };
            set_xattr(path, name, &acl_with_user(7, pick(random, ids), 6, 4, 6, 0), 0).unwrap();
        }
        fs::set_permissions(path, Permissions::from_mode(mode)).unwrap();
    }
    let nanos = pick(random, &[0, 500_000_000, 123_456_789]);
    let time = TimeSpec::new(random.below(1 << 30) as i64, nanos);
    utimensat(AT_FDCWD, path, &time, &time, UtimensatFlags::NoFollowSymlink).unwrap();
}

fn compare_all_writers(user: u32, features: Features, targets: &[&str]) {
    let setup = Setup::new();
    for seed in seeds() {
        let random = &mut Random::new(seed);
        random_tree(&setup.path("tree"), features, random);
        for writer in WRITERS {
            setup.run(&format!("(cd tree; {writer}) >a.tar || true; test -s a.tar"));
            setup.compare(user, pick(random, targets), random, &format!("seed {seed}: {writer}"));
        }
        // Cargo uses this library.
        let mut builder = tar::Builder::new(File::create(setup.path("a.tar")).unwrap());
        builder.follow_symlinks(false);
        random_tree(&setup.path("tree"), Features::Portable, random);
        builder.append_dir_all("crate", setup.path("tree")).unwrap();
        builder.finish().unwrap();
        setup.compare(user, pick(random, targets), random, &format!("seed {seed}: tar crate"));
    }
}

#[test]
fn extracts_like_gnu_tar_as_root() {
    require!(Fuse, Tar, Bsdtar, Busybox, Python, Git, Compressors);
    compare_all_writers(ROOT, Features::Privileged, &["chmod 755", "chmod 2775"]);
}

#[test]
fn extracts_like_gnu_tar_as_ordinary_user() {
    require!(Fuse, Tar, Bsdtar, Busybox, Python, Git, Compressors);
    // Linux clears the setgid bit if a user outside the group changes the mode.
    let set_group = format!("chgrp {USER} out cluster/out; chmod 2775");
    compare_all_writers(USER, Features::Unix, &["chmod 1755", &set_group]);
}

#[test]
fn inherits_group_and_default_acl() {
    require!(Fuse, Tar, Attr, Compressors);
    let setup = Setup::new();
    setup.run("mkdir -p a/b; touch a/b/f; ln -s f a/b/l; tar -cf a.tar --mode=a+rwx a/b");
    let acl: String = acl_with_user(7, 9, 7, 5, 7, 0).iter().map(|b| format!("{b:02x}")).collect();
    for prepare in ["chmod 2775", &format!("setfattr -n {DEFAULT_ACL} -v 0x{acl}")] {
        setup.compare(USER, prepare, &mut Random::new(1), "");
    }
}

#[test]
fn all_archivers_read_our_archives() {
    require!(Fuse, Tar, Bsdtar, Busybox, Python);
    let setup = Setup::new();
    for seed in seeds() {
        let random = &mut Random::new(seed);
        // Writing through the mount yields extents that are not aligned to blocks.
        random_tree(&setup.path("cluster/tree"), Features::Privileged, random);
        write_sparse(&setup.path("cluster/tree/holes"), 12 << 20, random);
        setup.run("./dfs get --tar /tree a.tar; ./dfs get --tar --no-sparse /tree dense.tar");
        assert!(fs::metadata(setup.path("a.tar")).unwrap().len() < 8 << 20);
        let expected = setup.content("cluster/tree");
        for reader in [
            "tar -xf ../a.tar",
            "LC_ALL=C bsdtar -xf ../a.tar",
            "python_untar ../a.tar",
            "busybox tar -xf ../dense.tar",
        ] {
            setup.run(&format!("rm -rf out; mkdir out; cd out; {reader}"));
            assert_same(&expected, &setup.content("out"), &format!("seed {seed}: {reader}"));
        }
    }
}

#[test]
fn readers_without_sparse_support_miss_only_that_file() {
    require!(Fuse, Busybox, Npm);
    let setup = Setup::new();
    setup.run("mkdir cluster/tree; cd cluster/tree; echo a >a; truncate -s 20M a; echo z >z");
    setup.run("./dfs get --tar /tree a.tar 2>warning; grep -e --no-sparse warning");
    for reader in ["busybox tar -xf", "npm_untar"] {
        setup.run(&format!("rm -rf out; mkdir out; cd out; {reader} ../a.tar"));
        assert!(!setup.path("out/a").exists(), "{reader}");
        assert_eq!(fs::read(setup.path("out/z")).unwrap(), b"z\n", "{reader}");
    }
}

#[test]
fn options_select_sparse_members() {
    require!(Fuse, Tar);
    let setup = Setup::new();
    for (option, hole_bytes, is_sparse) in [
        ("", (8 << 20) - 1, false),
        ("", 8 << 20, true),
        ("--no-sparse", 8 << 20, false),
        ("--sparse", 64 << 10, true),
    ] {
        setup.run(&format!("truncate -s {hole_bytes} cluster/f"));
        setup.run(&format!("./dfs get --tar {option} /f a.tar; tar -xf a.tar; cmp f cluster/f"));
        let archive_bytes = fs::metadata(setup.path("a.tar")).unwrap().len();
        assert_eq!(archive_bytes < hole_bytes, is_sparse, "{option} {hole_bytes}");
    }
}

#[test]
fn interoperates_with_npm() {
    require!(Fuse, Tar, Npm, Compressors);
    let setup = Setup::new();
    for seed in seeds() {
        let random = &mut Random::new(seed);
        random_tree(&setup.path("cluster/tree"), Features::Portable, random);
        setup.run("./dfs get --tar /tree a.tar; rm -rf out; mkdir out; cd out; npm_untar ../a.tar");
        let context = format!("seed {seed}");
        assert_same(&setup.content("cluster/tree"), &setup.content("out"), &context);
        setup.run(
            r#"cd out; echo '{"name": "a", "version": "1.0.0"}' >package.json
               find . -type f -links +1 -delete; chmod -R ug-s .
               npm pack --offline --no-update-notifier --cache ../npm; zcat a-*.tgz >../a.tar"#,
        );
        for user in [ROOT, USER] {
            setup.compare(user, "chmod 755", random, &context);
        }
    }
}

#[test]
fn decompresses_all_streams_and_detects_damage() {
    require!(Fuse, Tar, Compressors);
    let setup = Setup::new();
    let data = Random::new(1).bytes(30_000);
    fs::write(setup.path("f"), &data).unwrap();
    setup.run("tar -cf a.tar f");
    let put = |bytes: &[u8]| setup.cluster.dfs_input(&["put", "--tar", "-", "/out"], bytes);
    for compressor in COMPRESSORS {
        let compress = |part| setup.run_as(ROOT, &format!("{part} a.tar | {compressor}")).stdout;
        let streams = ["head -c 100", "head -c 0", "tail -c +101"].map(compress);
        let skippable: &[u8] = if compressor == "zstd" { b"\x53*M\x18\x02\0\0\0ab" } else { b"" };
        let whole = [skippable, &streams.join(skippable)].concat();
        for trailer in [skippable, &[0; 1001]] {
            put(&[&whole, trailer].concat()).ok();
            assert!(setup.cluster.dfs_ok(&["cat", "/out/f"]) == data, "{compressor}");
            setup.cluster.dfs_ok(&["rm", "/out/f"]);
        }
        for position in [whole.len() / 2, whole.len() - 2] {
            let error = put(&whole[..position]).failed();
            assert!(error.contains("truncated"), "{compressor}: {error}");
            let mut damaged = whole.clone();
            damaged[position] ^= 1;
            assert_eq!(put(&damaged).code(), 1, "{compressor}");
        }
    }
}
