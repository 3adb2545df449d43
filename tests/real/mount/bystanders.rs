//! Programs get no errors from work that has nothing to do with them.
//!
//! Workers on two mounts rename, link, lock, map and change ACLs in shared directories. One worker
//! at a time has each item, so every call on it begins after the last change has returned. Other
//! threads use files that nobody changes. The same checks also run on tmpfs.

use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::os::fd::AsRawFd;
use std::os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};

use dfs_proto::random::Random;
use dfs_test_support::mapping::{MapMode, Mapping};
use dfs_test_support::posix::{ROOT, User, acl_with_user, as_user, flock, set_xattr, tmpfs};
use dfs_test_support::{Cluster, Mount, SetOnDrop, env_number, require, seed_count};

const DIRECTORIES: [&str; 3] = ["a", "b", "c"];
const WORKERS: usize = 4;
const GUEST: User = User { uid: 1234, gid: 1234, ..ROOT };

fn open_path(path: &Path) -> io::Result<File> {
    File::options().read(true).custom_flags(libc::O_PATH).open(path)
}

fn error_of<T>(result: io::Result<T>) -> Option<ErrorKind> {
    result.err().map(|error| error.kind())
}

fn new_path(random: &mut Random) -> PathBuf {
    Path::new(DIRECTORIES[random.below(3) as usize]).join(random.next().to_string())
}

#[derive(Debug)]
struct Item {
    path: PathBuf,
    old_path: PathBuf,
    is_directory: bool,
    admits_guest: bool,
    /// The only byte of the file, or of the one in the directory.
    byte: u8,
}

impl Item {
    fn create(root: &Path, is_directory: bool, random: &mut Random) -> io::Result<Item> {
        let [path, old_path] = [(); 2].map(|()| new_path(random));
        let item = Item { path, old_path, is_directory, admits_guest: true, byte: 1 };
        fs::create_dir_all(item.file(root).parent().unwrap())?;
        fs::write(item.file(root), [item.byte])?;
        Ok(item)
    }

    fn file(&self, root: &Path) -> PathBuf {
        let path = root.join(&self.path);
        if self.is_directory { path.join("file") } else { path }
    }

    fn check(&self, root: &Path, kind: u64) -> io::Result<()> {
        let path = root.join(&self.path);
        match kind {
            0 => assert_eq!(open_path(&path)?.metadata()?.is_dir(), self.is_directory),
            1 => {
                let found = open_path(&root.join(&self.old_path));
                assert_eq!(error_of(found), Some(ErrorKind::NotFound), "{self:?}");
            }
            2 => {
                let expected = (!self.admits_guest).then_some(ErrorKind::PermissionDenied);
                assert_eq!(error_of(as_user(GUEST, || File::open(&path))), expected, "{self:?}");
            }
            3 => assert_eq!(fs::read(self.file(root))?, [self.byte], "{self:?}"),
            // Not on a directory: Linux may fail to move its dentry, and never repeats a mkdir.
            4 => assert_eq!(
                error_of(fs::create_dir(self.file(root))),
                Some(ErrorKind::AlreadyExists),
                "{self:?}"
            ),
            _ => assert_eq!(fs::metadata(self.file(root))?.nlink(), 1, "{self:?}"),
        }
        Ok(())
    }

    fn change(&mut self, root: &Path, kind: u64, new: PathBuf) -> io::Result<()> {
        match kind {
            0 | 1 => {
                fs::rename(root.join(&self.path), root.join(&new))?;
                self.old_path = std::mem::replace(&mut self.path, new);
            }
            2 => {
                for source in [self.file(root), root.join("a/fixed"), root.join("a/fixed")] {
                    fs::hard_link(source, root.join(&new))?;
                    open_path(&root.join(&new))?.metadata()?;
                    fs::remove_file(root.join(&new))?;
                }
            }
            3 => {
                // Only the named user changes, and not the mode.
                self.admits_guest = !self.admits_guest;
                let acl = acl_with_user(7, GUEST.uid + u32::from(!self.admits_guest), 5, 0, 5, 0);
                set_xattr(&root.join(&self.path), "system.posix_acl_access", &acl, 0)?;
            }
            4 => {
                let file = File::options().read(true).write(true).open(self.file(root))?;
                flock(&file, libc::LOCK_EX)?;
                self.byte = self.byte.wrapping_add(1);
                Mapping::new(&file, 1, MapMode::SharedWrite)?.store(0, &[self.byte])?;
                flock(&file, libc::LOCK_UN)?;
            }
            _ => {}
        }
        Ok(())
    }
}

fn work(root: &Path, items: &Mutex<Vec<Item>>, mut random: Random) {
    for step in 0..env_number("DFS_STEPS").unwrap_or(60) {
        let mut item = {
            let mut items = items.lock().unwrap();
            let index = random.below(items.len() as u64);
            items.swap_remove(index as usize)
        };
        for _ in 0..random.below(4) {
            let kind = random.below(6);
            item.check(root, kind).unwrap_or_else(|it| panic!("check {kind} of {item:?}: {it}"));
        }
        // The first steps only fill the caches.
        if step >= 10 {
            let kind = random.below(6);
            let changed = item.change(root, kind, new_path(&mut random));
            changed.unwrap_or_else(|error| panic!("change {kind} of {item:?}: {error}"));
        }
        items.lock().unwrap().push(item);
    }
}

/// Uses names that nobody changes, in the shared directories. Needs its own working directory.
fn stand_by(root: &Path, done: &AtomicBool) {
    let (home, fixed) = (root.join("b/home"), root.join("a/fixed"));
    std::env::set_current_dir(&home).unwrap();
    let file = File::open(&fixed).unwrap();
    while !done.load(SeqCst) {
        assert_eq!(std::env::current_dir().unwrap(), home);
        // The path of a dentry that was ever unhashed ends in "(deleted)".
        assert_eq!(fs::read_link(format!("/proc/self/fd/{}", file.as_raw_fd())).unwrap(), fixed);
        assert!(open_path(&home).unwrap().metadata().unwrap().is_dir());
        assert!(open_path(&fixed).unwrap().metadata().unwrap().nlink() > 0);
        assert_eq!(fs::read(&fixed).unwrap(), b"fixed");
        assert_eq!(file.read_at(&mut [0; 9], 0).unwrap(), 5);
    }
}

fn run(mounts: [&Path; 2], seed: u64) {
    println!("DFS_SEEDS_FROM={seed}");
    let mut random = Random::new(seed);
    let roots = mounts.map(|mount| mount.join(seed.to_string()));
    let items = as_user(ROOT, || {
        for directory in ["a", "b/home", "c"] {
            fs::create_dir_all(roots[0].join(directory)).unwrap();
        }
        fs::write(roots[0].join("a/fixed"), "fixed").unwrap();
        let create = |number| Item::create(&roots[0], number % 3 == 0, &mut random).unwrap();
        Mutex::new((0..WORKERS + 2).map(create).collect())
    });
    let (items, done) = (&items, &AtomicBool::new(false));
    std::thread::scope(|scope| {
        let _done = SetOnDrop(done);
        for root in &roots {
            scope.spawn(|| as_user(ROOT, || stand_by(root, done)));
        }
        std::thread::scope(|scope| {
            for root in roots.iter().cycle().take(WORKERS) {
                let random = random.fork();
                scope.spawn(move || work(root, items, random));
            }
        });
    });
}

fn run_on_dfs(mount: fn(&[&str]) -> Mount) {
    let cluster = Cluster::start(1);
    for seed in dfs_test_support::seeds(0..seed_count(6)) {
        // A mount that has seen conflicts caches less.
        let mounts = [(); 2].map(|()| mount(&["--nodes", &cluster.addresses()]));
        run(mounts.each_ref().map(Mount::path), seed);
    }
}

#[test]
fn checks_hold_on_tmpfs() {
    require!(Fuse);
    run([tmpfs().path(); 2], 0);
}

#[test]
fn bystanders_get_local_results() {
    require!(Fuse);
    run_on_dfs(Mount::with);
}

#[test]
fn bystanders_in_another_pid_namespace_get_local_results() {
    require!(Fuse);
    run_on_dfs(Mount::blind);
}

/// Linux cannot move the directory's dentry while its old parent is locked.
#[test]
fn moved_directory_is_found_during_a_slow_change_of_its_old_parent() {
    require!(Fuse);
    let cluster = Cluster::start(1);
    let [mover, user, paused] = [(); 3].map(|()| Mount::new(&cluster));
    for directory in ["old/moved", "new"] {
        fs::create_dir_all(mover.path().join(directory)).unwrap();
    }
    let old = user.path().join("old");
    fs::metadata(old.join("moved")).unwrap();
    fs::rename(mover.path().join("old/moved"), mover.path().join("new/moved")).unwrap();
    // The next change there waits until this mount's lease has expired.
    assert_eq!(fs::read_dir(paused.path().join("old")).unwrap().count(), 0);
    paused.signal(libc::SIGSTOP);
    let change = std::thread::spawn(move || fs::create_dir(old.join("other")));
    // These round trips give the change a head start. The result must not depend on it.
    for number in 0..20 {
        assert!(!user.path().join(number.to_string()).exists());
    }
    let found = fs::metadata(user.path().join("new/moved"));
    paused.signal(libc::SIGCONT);
    change.join().unwrap().unwrap();
    assert!(found.unwrap().is_dir());
}
