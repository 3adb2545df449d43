//! A change of permissions holds on every mount once it has returned, also while Linux discards the
//! replies that carry it.

use std::fs::{self, File, OpenOptions, Permissions};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{FileExt, PermissionsExt, chown};
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};

use dfs_test_support::posix::{ACCESS_ACL, User, acl_with_user, as_user, errno, set_xattr};
use dfs_test_support::{Cluster, Mount, require, two_mounts};
use nix::fcntl::{OFlag, openat};
use nix::mount::{MsFlags, mount, umount};
use nix::sys::stat::Mode;

const CHANGES: usize = 60;
const GUEST: User = User { uid: 1000, gid: 1000, groups: &[], umask: 0o022 };

/// Gives [`GUEST`] all rights to the path, or none.
type Change = fn(&Path, bool);

fn by_mode(path: &Path, allows: bool) {
    fs::set_permissions(path, Permissions::from_mode(if allows { 0o777 } else { 0o700 })).unwrap()
}

fn by_owner(path: &Path, allows: bool) {
    chown(path, Some(if allows { GUEST.uid } else { 0 }), None).unwrap()
}

/// The mask changes too, and Linux reads that from the mode.
fn by_acl(path: &Path, allows: bool) {
    let acl = acl_with_user(7, GUEST.uid, 7, 0, if allows { 7 } else { 0 }, 0);
    set_xattr(path, ACCESS_ACL, &acl, 0).unwrap()
}

/// Runs `body` while each of `loads` is repeated in a thread of its own.
fn under_load<T>(loads: &[&(dyn Fn() + Sync)], body: impl FnOnce() -> T) -> T {
    let stop = AtomicBool::new(false);
    std::thread::scope(|scope| {
        for load in loads {
            scope.spawn(|| {
                while !stop.load(Ordering::Relaxed) {
                    load();
                }
            });
        }
        let result = catch_unwind(AssertUnwindSafe(body));
        stop.store(true, Ordering::Relaxed);
        result.unwrap_or_else(|panic| resume_unwind(panic))
    })
}

/// Alternately grants and revokes access to `path`, and returns the results of `access` that are
/// wrong.
fn wrong_results(
    path: &Path,
    access: impl Fn() -> io::Result<File> + Sync,
) -> Vec<(&'static str, Result<(), ErrorKind>)> {
    let mut wrong = Vec::new();
    for (name, change) in [("mode", by_mode as Change), ("owner", by_owner), ("ACL", by_acl)] {
        for allows in [true, false].into_iter().cycle().take(CHANGES) {
            change(path, allows);
            let result = as_user(GUEST, &access).map(drop).map_err(|error| error.kind());
            if result != if allows { Ok(()) } else { Err(ErrorKind::PermissionDenied) } {
                wrong.push((name, result));
            }
        }
    }
    wrong
}

#[test]
fn permission_changes_hold_on_a_file_that_is_being_written() {
    require!(Fuse);
    let (_cluster, a, b) = two_mounts();

    // Only the second descriptor uses the page cache.
    for (name, reads) in [("direct", false), ("cached", true)] {
        let path = b.path().join(name);
        let file = OpenOptions::new().create_new(true).write(true).read(reads).open(&path).unwrap();
        under_load(&[&|| file.write_all_at(b"data", 0).unwrap()], || {
            for changer in [&a, &b] {
                let wrong = wrong_results(&changer.path().join(name), || File::open(&path));
                assert_eq!(wrong, [], "{name}, changed through {:?}", changer.path());
            }
        });
    }
}

#[test]
fn permission_changes_hold_on_a_directory_that_is_being_changed() {
    require!(Fuse);
    let cluster = Cluster::start(1);
    // A blind mount sees no callers, and keeps a /proc with other process IDs.
    let blind = Mount::blind(&["--nodes", &cluster.addresses()]);
    let mounts = [Mount::new(&cluster), Mount::new(&cluster), blind];
    let [a, b, c] = mounts.each_ref().map(|mount| mount.path().join("busy"));
    fs::create_dir(&a).unwrap();
    fs::write(a.join("file"), "").unwrap();
    by_mode(&a.join("file"), true);

    let churn = |path: &Path| {
        fs::write(path, "").unwrap();
        fs::remove_file(path).unwrap();
    };
    under_load(&[&|| churn(&b.join("b")), &|| churn(&c.join("c"))], || {
        for (changer, user) in [(&a, &b), (&b, &b), (&a, &c)] {
            let wrong = wrong_results(changer, || File::open(user.join("file")));
            assert_eq!(wrong, [], "changed through {changer:?}, and used through {user:?}");
        }
    });
}

#[test]
fn permission_changes_hold_on_a_directory_that_another_mount_has_moved() {
    require!(Fuse);
    let (_cluster, a, b) = two_mounts();
    fs::create_dir(a.path().join("old")).unwrap();
    fs::write(a.path().join("old/file"), "").unwrap();
    by_mode(&a.path().join("old/file"), true);
    let directory = File::open(b.path().join("old")).unwrap();
    fs::rename(a.path().join("old"), a.path().join("new")).unwrap();

    let wrong = under_load(&[&|| _ = directory.metadata().unwrap()], || {
        wrong_results(&a.path().join("new"), || open_file_in(&directory))
    });
    assert_eq!(wrong, []);
}

fn open_file_in(directory: &File) -> io::Result<File> {
    Ok(openat(directory, "file", OFlag::O_RDONLY | OFlag::O_CLOEXEC, Mode::empty())?.into())
}

#[test]
fn permission_changes_hold_below_a_hidden_mount_point() {
    require!(Fuse);
    let (_cluster, a, b) = two_mounts();
    let file = File::create(b.path().join("file")).unwrap();
    let root = File::open(b.path()).unwrap();

    mount(Some("tmpfs"), b.path(), Some("tmpfs"), MsFlags::empty(), None::<&str>).unwrap();
    let wrong = under_load(&[&|| file.write_all_at(b"data", 0).unwrap()], || {
        wrong_results(&a.path().join("file"), || open_file_in(&root))
    });
    umount(b.path()).unwrap();
    assert_eq!(wrong, []);
}

/// Linux takes the owner from its cache here, even if that has expired.
#[test]
fn remote_chown_holds_in_a_sticky_directory() {
    require!(Fuse);
    let (_cluster, a, b) = two_mounts();
    let [there, here] = [&a, &b].map(|mount| mount.path().join("tmp"));
    fs::create_dir(&there).unwrap();
    fs::set_permissions(&there, Permissions::from_mode(0o1777)).unwrap();

    let (file, own) = (here.join("file"), here.join("own"));
    let removals: [&(dyn Fn() -> io::Result<()> + Sync); 3] =
        [&|| fs::remove_file(&file), &|| fs::rename(&file, &own), &|| fs::rename(&own, &file)];
    for remove in removals {
        as_user(GUEST, || [&own, &file].map(|path| fs::write(path, "").unwrap()));
        by_owner(&there.join("file"), false);
        assert_eq!(errno(as_user(GUEST, remove)), libc::EPERM);

        by_owner(&there.join("file"), true);
        fs::metadata(&file).unwrap();
        as_user(GUEST, remove).unwrap();
    }
}
