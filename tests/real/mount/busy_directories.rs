//! Programs work correctly in a directory that several mounts are changing.
//!
//! Each check starts with a busy directory, on which the mounts have search delegations. That state
//! ends a second after the last change, and no result may depend on it.

use std::cell::Cell;
use std::fs::{self, File, FileTimes, Permissions};
use std::io::ErrorKind;
use std::os::fd::AsRawFd;
use std::os::unix::fs::{MetadataExt, PermissionsExt, chown};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, SystemTime};

use dfs_client::{Client, FileSystem};
use dfs_proto::limits;
use dfs_proto::types::{Attributes, Timestamp};
use dfs_test_support::posix::{
    ACCESS_ACL, DEFAULT_ACL, ROOT, User, acl_with_user, as_user, errno, id_mapped, remove_xattr,
    set_xattr, xattr,
};
use dfs_test_support::{Cluster, KillOnDrop, Mount, Options, TempDir, names, require, wait_until};

const ROUNDS: u32 = 3;
const TIMEOUT: Duration = Duration::from_secs(60);
const GUEST: User = User { uid: 1000, gid: 1000, groups: &[], umask: 0o022 };

/// A node and three mounts.
struct Site {
    mounts: [Mount; 3],
    cluster: Cluster,
}

impl Site {
    fn start() -> Self {
        let options = Options { extra: vec!["--one-release"], ..Options::default() };
        let cluster = Cluster::start_with(1, options);
        Site { mounts: std::array::from_fn(|_| Mount::new(&cluster)), cluster }
    }

    /// Creates the directory if necessary.
    fn directory(&self, path: &str) -> Shared {
        let writers = Vec::from_iter(self.mounts.iter().map(|mount| mount.path().join(path)));
        fs::create_dir_all(&writers[2]).unwrap();
        let (here, there) = (writers[0].clone(), writers[1].clone());
        Shared { here, there, writers, serial: Cell::new(0) }
    }

    fn library(&self) -> FileSystem {
        let nodes = [self.cluster.addresses().parse().unwrap()];
        Client::connect(&nodes, dfs_client::Options::default()).unwrap().into()
    }

    /// Asks in a new session, which has nothing cached.
    fn exact(&self, path: &str) -> Stat {
        self.library().metadata(path).unwrap().into()
    }
}

/// One directory, through several mounts.
struct Shared {
    /// Where the programs under test run.
    here: PathBuf,
    /// Where the changes are made that they must see.
    there: PathBuf,
    /// Where files are created to make it busy. The first two are normally `here` and `there`.
    writers: Vec<PathBuf>,
    serial: Cell<u32>,
}

impl Shared {
    fn new_name(&self, suffix: &str) -> String {
        format!("n{}{suffix}", self.serial.replace(self.serial.get() + 1))
    }

    /// Creates a file `there`, and returns its name.
    fn add(&self, suffix: &str) -> String {
        let name = self.new_name(suffix);
        fs::write(self.there.join(&name), &name).unwrap();
        name
    }

    fn write_on_each_mount(&self) {
        for path in &self.writers {
            let name = self.new_name(".o");
            fs::write(path.join(&name), &name).unwrap();
        }
    }

    fn make_busy(&self) {
        make_busy(&[self]);
    }

    /// Runs `check` several times, and makes the directory busy before each.
    fn while_busy(&self, mut check: impl FnMut()) {
        for _ in 0..ROUNDS {
            self.make_busy();
            check();
        }
    }
}

fn make_busy(directories: &[&Shared]) {
    // The first changes may be buffered under a write delegation, and then do not count.
    for _ in 0..2 * limits::CONTENDED_RECALLS {
        directories.iter().for_each(|directory| directory.write_on_each_mount());
    }
}

/// The attributes that a search delegation does not cover.
#[derive(Clone, Copy, Debug, PartialEq)]
struct Stat {
    mtime: Timestamp,
    ctime: Timestamp,
    links: u64,
}

impl From<fs::Metadata> for Stat {
    fn from(metadata: fs::Metadata) -> Self {
        Stat {
            mtime: Timestamp { seconds: metadata.mtime(), nanos: metadata.mtime_nsec() as u32 },
            ctime: Timestamp { seconds: metadata.ctime(), nanos: metadata.ctime_nsec() as u32 },
            links: metadata.nlink(),
        }
    }
}

impl From<Attributes> for Stat {
    fn from(attributes: Attributes) -> Self {
        Stat { mtime: attributes.mtime, ctime: attributes.ctime, links: attributes.links.into() }
    }
}

fn stat(path: &Path) -> Stat {
    fs::metadata(path).unwrap().into()
}

/// Runs a script with these paths as `$1` and so on, and returns its output.
fn shell(script: &str, paths: &[&Path]) -> String {
    let mut command = Command::new("bash");
    command.args(["-euc", script, "bash"]).args(paths).env("GIT_CONFIG_GLOBAL", "/dev/null");
    let output = command.output().unwrap();
    assert!(output.status.success(), "{script}: {}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8(output.stdout).unwrap()
}

/// As the reader of a Maildir expects.
fn check_times_increase(shared: &Shared) {
    shared.while_busy(|| {
        let before = stat(&shared.here);
        shared.add("");
        let after = stat(&shared.here);
        assert!(after.mtime > before.mtime && after.ctime > before.ctime, "{before:?} {after:?}");
    });
}

fn check_names(shared: &Shared) {
    let read = |name: &str| fs::read_to_string(shared.here.join(name)).map_err(|e| e.kind());
    let rename = |from: &str, to: &str| {
        fs::rename(shared.there.join(from), shared.there.join(to)).unwrap();
    };
    shared.while_busy(|| {
        let (first, second, last) = (shared.add(""), shared.add(""), shared.new_name(""));
        assert_eq!(read(&first).as_ref(), Ok(&first));
        assert_eq!(read(&last), Err(ErrorKind::NotFound));

        rename(&second, &first);
        assert_eq!(read(&first).as_ref(), Ok(&second));

        rename(&first, &last);
        assert_eq!(read(&first), Err(ErrorKind::NotFound));
        assert_eq!(read(&last).as_ref(), Ok(&second));
        assert!(names(&shared.here).contains(&last));

        fs::remove_file(shared.there.join(&last)).unwrap();
        assert_eq!(read(&last), Err(ErrorKind::NotFound));
        assert!(!names(&shared.here).contains(&last));
    });
}

/// Checks that `user` can read and create files after `grant`, and can do neither after `revoke`.
fn check_revocation(shared: &Shared, user: User, grant: impl Fn(&Path), revoke: impl Fn(&Path)) {
    let name = shared.add("");
    set_mode(0o644)(&shared.there.join(&name));
    let existing = shared.here.join(name);
    let assert_access = |expected: Result<(), ErrorKind>| {
        let new = shared.here.join(shared.new_name(""));
        let results = as_user(user, || [fs::read(&existing).map(drop), fs::write(&new, "")]);
        assert_eq!(results.map(|result| result.map_err(|error| error.kind())), [expected; 2]);
    };

    // Each answer is also checked in the busy directory, so that it is cached before the change.
    for _ in 0..ROUNDS {
        grant(&shared.there);
        assert_access(Ok(()));
        shared.make_busy();
        assert_access(Ok(()));

        revoke(&shared.there);
        assert_access(Err(ErrorKind::PermissionDenied));
        shared.make_busy();
        assert_access(Err(ErrorKind::PermissionDenied));
    }
}

fn set_mode(mode: u32) -> impl Fn(&Path) {
    move |path| fs::set_permissions(path, Permissions::from_mode(mode)).unwrap()
}

fn set_owner(uid: u32) -> impl Fn(&Path) {
    move |path| chown(path, Some(uid), None).unwrap()
}

/// The mask is constant, so a change of `permissions` does not show in the mode.
fn set_guest_acl(name: &str, permissions: u16) -> impl Fn(&Path) {
    let acl = acl_with_user(7, GUEST.uid, permissions, 0, 7, 0);
    move |path| set_xattr(path, name, &acl, 0).unwrap()
}

/// `guest` is the user to whom `shared.here` maps the IDs of [`GUEST`].
fn check_permissions(shared: &Shared, guest: User) {
    check_revocation(shared, guest, set_mode(0o777), set_mode(0o700));
    check_revocation(shared, guest, set_owner(GUEST.uid), set_owner(0));
    check_revocation(shared, guest, set_guest_acl(ACCESS_ACL, 7), set_guest_acl(ACCESS_ACL, 0));
}

#[test]
fn busy_directory_has_exact_names() {
    require!(Fuse);
    let site = Site::start();
    let shared = site.directory("busy");
    check_names(&shared);

    let moved = shared.there.with_file_name("moved");
    shared.while_busy(|| {
        fs::rename(&shared.there, &moved).unwrap();
        assert_eq!(errno(fs::metadata(&shared.here)), libc::ENOENT);
        assert_eq!(errno(fs::write(shared.here.join("late"), "")), libc::ENOENT);
        fs::rename(&moved, &shared.there).unwrap();
    });
}

#[test]
fn busy_directory_has_exact_permissions() {
    require!(Fuse);
    let site = Site::start();
    check_permissions(&site.directory("busy"), GUEST);
}

#[test]
fn busy_directory_passes_on_its_current_default_acl() {
    require!(Fuse);
    let site = Site::start();
    let shared = site.directory("busy");
    set_mode(0o755)(&shared.there);
    let guest_can_read_new_file = || {
        let path = shared.here.join(shared.new_name(""));
        as_user(User { umask: 0o077, ..ROOT }, || fs::write(&path, "")).unwrap();
        as_user(GUEST, || fs::read(&path)).is_ok()
    };

    let remove = |path: &Path| remove_xattr(path, DEFAULT_ACL).unwrap();
    let revocations: [&dyn Fn(&Path); 2] = [&set_guest_acl(DEFAULT_ACL, 0), &remove];
    for revoke in revocations {
        shared.make_busy();
        set_guest_acl(DEFAULT_ACL, 7)(&shared.there);
        assert!(guest_can_read_new_file());
        shared.make_busy();
        assert!(guest_can_read_new_file());
        let granted = xattr(&shared.here, DEFAULT_ACL).unwrap();

        revoke(&shared.there);
        assert!(!guest_can_read_new_file());
        assert_ne!(xattr(&shared.here, DEFAULT_ACL).ok(), Some(granted));
    }
}

#[test]
fn busy_directory_has_exact_times_and_links() {
    require!(Fuse);
    let mut site = Site::start();
    site.mounts[2] = Mount::blind(&["--nodes", &site.cluster.addresses()]);
    let shared = site.directory("parent/busy");
    let exact = || site.exact("parent/busy");
    check_times_increase(&shared);

    shared.while_busy(|| {
        fs::create_dir(shared.there.join(shared.new_name(""))).unwrap();
        let seen = Vec::from_iter(shared.writers.iter().map(|path| [stat(path), stat(path)]));
        assert_eq!(seen, [[exact(); 2]; 3]);
    });
    assert_eq!(exact().links, u64::from(2 + ROUNDS));

    let open = File::open(&shared.here).unwrap();
    shared.while_busy(|| {
        shared.add("");
        assert_eq!(Stat::from(open.metadata().unwrap()), exact());
    });

    shared.while_busy(|| {
        let entry = fs::read_dir(shared.here.parent().unwrap()).unwrap().next().unwrap().unwrap();
        assert_eq!(Stat::from(entry.metadata().unwrap()), exact());
    });
}

#[test]
fn busy_directory_shows_times_that_were_set() {
    require!(Fuse);
    let site = Site::start();
    let shared = site.directory("busy");

    let mut time = SystemTime::UNIX_EPOCH;
    for setter in [&shared.there, &shared.here] {
        shared.while_busy(|| {
            time += Duration::new(1000, 1);
            File::open(setter).unwrap().set_times(FileTimes::new().set_modified(time)).unwrap();
            for path in &shared.writers {
                assert_eq!(fs::metadata(path).unwrap().modified().unwrap(), time, "{path:?}");
            }
        });
    }
}

#[test]
fn busy_directory_is_exact_for_library_and_command() {
    require!(Fuse);
    let site = Site::start();
    let shared = site.directory("busy");
    let library = site.library();

    for round in 1..=ROUNDS {
        library.create_dir(format!("busy/{round}")).unwrap();
        for _ in 0..limits::CONTENDED_RECALLS {
            library.write(format!("busy/{}", shared.new_name("")), "").unwrap();
            shared.write_on_each_mount();
            library.metadata("busy").unwrap();
        }

        let from_library = Stat::from(library.metadata("busy").unwrap());
        let printed = ["/busy", shared.here.to_str().unwrap()]
            .map(|path| site.cluster.dfs_json(&["stat", path]));

        let exact = stat(&shared.here);
        assert_eq!(exact.links, u64::from(2 + round));
        assert_eq!(from_library, exact);
        let text = |time: Timestamp| format!("{}.{:09}", time.seconds, time.nanos);
        for json in printed {
            assert_eq!(json["links"], exact.links);
            assert_eq!(json["mtime"], text(exact.mtime));
            assert_eq!(json["ctime"], text(exact.ctime));
        }
    }
}

/// Python lists a directory on its path again only if the mtime differs.
#[test]
fn python_imports_new_module_from_busy_directory() {
    require!(Fuse, Python);
    let site = Site::start();
    let shared = site.directory("busy");
    let script = r#"python3 -IBS - "$@" <<END
import importlib.util, pathlib, sys
here, new = sys.argv[1], pathlib.Path(sys.argv[2])
sys.path.insert(0, here)
assert not importlib.util.find_spec(new.stem)
new.write_text("print('imported')")
importlib.import_module(new.stem)
END"#;

    shared.while_busy(|| {
        let module = shared.there.join(shared.new_name(".py"));
        assert_eq!(shell(script, &[&shared.here, &module]), "imported\n");
    });
}

/// Git's untracked cache skips a directory whose `stat` has not changed.
#[test]
fn git_finds_untracked_file_in_busy_directory() {
    require!(Fuse, Git);
    let site = Site::start();
    let shared = site.directory("busy");
    let git = |script: &str| shell(&format!("cd \"$1\"; {script}"), &[&shared.here]);
    git("git init -q --template=; git config core.untrackedCache true");
    git("echo '*.o' >.gitignore; git add .gitignore");

    // Git trusts an mtime only if it has written the index in a later second.
    shared.make_busy();
    let mtime = stat(&shared.here).mtime;
    let clock = shared.here.with_file_name("clock");
    wait_until(TIMEOUT, "that second is over", || {
        fs::write(&clock, "tick").unwrap();
        stat(&clock).mtime.seconds > mtime.seconds
    });

    git("git status; git status");
    let name = shared.add("");
    assert_eq!(git("git status --porcelain"), format!("A  .gitignore\n?? {name}\n"));
}

#[test]
fn make_rebuilds_what_depends_on_busy_directory() {
    require!(Fuse, Make);
    let site = Site::start();
    let shared = site.directory("project/busy");
    let project = shared.here.parent().unwrap();
    fs::write(project.join("Makefile"), "index: busy\n\tls busy >index\n").unwrap();

    shared.while_busy(|| {
        shell(r#"make -C "$1""#, &[project]);
        let name = shared.add("");
        let index = shell(r#"make -sC "$1"; cat "$1/index""#, &[project]);
        assert!(index.lines().any(|line| line == name), "{name} is not in {index}");
        shell(r#"make --question -C "$1""#, &[project]);
    });
}

/// With this setting, `find` looks for no subdirectories if the link count is 2.
#[test]
fn perl_finds_new_subdirectory_of_busy_directory() {
    require!(Fuse, Perl);
    let site = Site::start();
    let shared = site.directory("busy");
    let script = r#"perl -MFile::Find -le '
        $File::Find::dont_use_nlink = 0;
        find(sub { print if /deep/ }, @ARGV)' "$1""#;

    let subdirectory = shared.there.join("subdirectory");
    shared.while_busy(|| {
        fs::create_dir(&subdirectory).unwrap();
        fs::write(subdirectory.join("deep"), "").unwrap();
        assert_eq!(shell(script, &[&shared.here]), "deep\n");
        fs::remove_dir_all(&subdirectory).unwrap();
    });
}

/// Runs `script` to copy the tree `$1` to `$2/tree`, right after three mounts have written it.
fn check_copies(script: &str) {
    const PATHS: [&str; 3] = ["tree", "tree/inner", "tree/inner/most"];
    let site = Site::start();
    let bystander = Mount::new(&site.cluster);
    let tree = PATHS.map(|path| site.directory(path));

    // The bystander is first, because it must not have used the tree before.
    for mount in [&bystander, &site.mounts[0]] {
        let target = TempDir::new();
        make_busy(&tree.each_ref());
        shell(script, &[&mount.path().join("tree"), target.path()]);

        for (path, shared) in PATHS.iter().zip(&tree) {
            let copy = target.path().join(path);
            assert_eq!(names(&copy), names(&shared.there));
            for name in names(&copy).iter().filter(|name| name.ends_with(".o")) {
                assert_eq!(&fs::read_to_string(copy.join(name)).unwrap(), name);
            }

            assert_eq!(stat(&copy).mtime, site.exact(path).mtime, "{path} of {:?}", mount.path());
        }
    }
}

/// tar fails with "file changed as we read it" if a directory's ctime changes meanwhile.
#[test]
fn tar_archives_busy_directories() {
    require!(Fuse, Tar);
    check_copies(r#"set -o pipefail; tar -c --format=pax -C "$1/.." tree | tar -x -C "$2""#);
}

#[test]
fn rsync_copies_busy_directories() {
    require!(Fuse, Rsync);
    // By default, rsync leaves the time of a new directory alone if it is in the right second.
    check_copies(r#"rsync -a --modify-window=-1 "$1" "$2""#);
}

#[test]
fn cp_copies_busy_directories() {
    require!(Fuse);
    check_copies(r#"cp -a "$1" "$2""#);
}

#[test]
fn busy_directory_works_in_a_fork() {
    require!(Fuse);
    let site = Site::start();
    let original = site.directory("original/busy");
    original.make_busy();
    site.cluster.dfs_ok(&["fork", "/original", "/fork"]);
    let (exact, entries) = (site.exact("original/busy"), names(&original.here));

    let fork = site.directory("fork/busy");
    assert_eq!(stat(&fork.here).mtime, exact.mtime);
    assert_eq!(names(&fork.here), entries);

    fork.serial.set(original.serial.get());
    check_times_increase(&fork);
    check_names(&fork);
    check_permissions(&fork, GUEST);

    assert_eq!(stat(&original.here), exact);
    assert_eq!(names(&original.here), entries);
}

/// A user namespace whose IDs start at `first`.
fn user_namespace(first: u32) -> File {
    let mut command = Command::new("unshare");
    let holder = KillOnDrop(command.args(["--user", "cat"]).stdin(Stdio::piped()).spawn().unwrap());
    let process = PathBuf::from(format!("/proc/{}", holder.0.id()));
    let map = |name: &str| fs::write(process.join(name), format!("0 {first} 65536"));

    // This fails until the process has left our namespace.
    wait_until(TIMEOUT, "the user IDs are mapped", || map("uid_map").is_ok());
    map("gid_map").unwrap();
    File::open(process.join("ns/user")).unwrap()
}

#[test]
fn busy_directory_works_through_id_mapped_mount() {
    require!(Fuse, Idmap, UtilLinux);
    const FIRST: u32 = 100_000;
    let mut site = Site::start();
    site.mounts[0] = Mount::with(&["--nodes", &site.cluster.addresses(), "-o", "idmap"]);
    let volume = id_mapped(site.mounts[0].path(), &user_namespace(FIRST)).unwrap();

    let mut shared = site.directory("busy");
    shared.here = format!("/proc/self/fd/{}/busy", volume.as_raw_fd()).into();
    shared.make_busy();
    assert_eq!(fs::metadata(&shared.here).unwrap().uid(), FIRST);

    check_times_increase(&shared);
    check_names(&shared);
    check_permissions(&shared, User { uid: FIRST + GUEST.uid, gid: FIRST + GUEST.gid, ..GUEST });
}

#[ignore = "needs the last release's programs in DFS_OLD_BIN, as in `.ci/run upgrade`"]
#[test]
fn busy_directory_works_beside_old_mount() {
    require!(Fuse);
    let programs = PathBuf::from(std::env::var_os("DFS_OLD_BIN").expect("DFS_OLD_BIN is set"));
    let site = Site::start();
    let point = TempDir::new();
    let mut command = Command::new(programs.join("dfs-mount"));
    command.args(["--foreground", "--nodes", &site.cluster.addresses()]).arg(point.path());
    let old = Mount::from_command(command, point.path());

    for name in ["old-writer", "old-reader"] {
        let mut shared = site.directory(name);
        shared.there = old.path().join(name);
        shared.writers.push(shared.there.clone());
        if name == "old-reader" {
            std::mem::swap(&mut shared.here, &mut shared.there);
        }

        check_times_increase(&shared);
        check_names(&shared);
        check_permissions(&shared, GUEST);
    }
}
