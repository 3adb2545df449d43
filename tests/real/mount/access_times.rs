//! Which reads update access times, and what other mounts see of that.

use std::fs::{self, File, FileTimes};
use std::io::Read;
use std::os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt};
use std::path::Path;
use std::time::{Duration, UNIX_EPOCH};

use dfs_test_support::{Mount, random_bytes, require, two_mounts, wait_until};
use nix::mount::{MsFlags, mount};

const OLD: u32 = 1_000_000_000;

fn age(path: &Path) {
    let times = FileTimes::new().set_accessed(UNIX_EPOCH + Duration::from_secs(OLD.into()));
    File::options().write(true).open(path).unwrap().set_times(times).unwrap();
}

fn is_old(mount: &Mount, name: &str) -> bool {
    fs::metadata(mount.path().join(name)).unwrap().atime() == i64::from(OLD)
}

fn create_old(mount: &Mount, names: &[&str]) {
    for name in names {
        fs::write(mount.path().join(name), random_bytes(1, 50_000)).unwrap();
        age(&mount.path().join(name));
    }
}

fn await_update(mount: &Mount, name: &str) {
    wait_until(Duration::from_secs(60), name, || !is_old(mount, name));
}

#[test]
fn only_the_reads_of_applications_count() {
    require!(Fuse);
    let (cluster, cleaner, reader) = two_mounts();
    let ignored = ["listed", "flag", "noatime", "ro", "command", "appended"];
    create_old(&cleaner, &ignored);
    create_old(&cleaner, &["first", "last", "library"]);
    let path = |name: &str| reader.path().join(name);
    let ctime = |mount: &Mount| fs::metadata(mount.path().join("first")).unwrap().ctime_nsec();
    let changed = ctime(&reader);
    fs::read(path("first")).unwrap();

    fs::read_dir(reader.path()).unwrap().for_each(|entry| _ = entry.unwrap().metadata());
    let quiet = File::options().read(true).custom_flags(libc::O_NOATIME).open(path("flag"));
    quiet.unwrap().read_to_end(&mut Vec::new()).unwrap();
    File::options().append(true).open(path("appended")).unwrap().write_at(b"x", 0).unwrap();
    cluster.dfs_ok(&["cat", "/command"]);
    cluster.dfs_ok(&["save", cluster.temp.path().join("saves").to_str().unwrap()]);
    let nodes = Vec::from_iter(cluster.addresses().split(',').map(|node| node.parse().unwrap()));
    let client = dfs::Client::connect(&nodes, Default::default()).unwrap();
    dfs::FileSystem::from(client).read("/library").unwrap();
    let read_only = Mount::with(&["--nodes", &cluster.addresses(), "-o", "ro"]);
    fs::read(read_only.path().join("ro")).unwrap();
    assert!(read_only.unmount().success());
    for (flag, name) in [(MsFlags::MS_NOATIME, "noatime"), (MsFlags::MS_RELATIME, "last")] {
        let flags = MsFlags::MS_REMOUNT | MsFlags::MS_BIND | flag;
        mount(None::<&str>, reader.path(), None::<&str>, flags, None::<&str>).unwrap();
        fs::read(path(name)).unwrap();
    }
    assert!(reader.unmount().success());

    ["first", "last", "library"].into_iter().for_each(|name| await_update(&cleaner, name));
    assert_eq!(ctime(&cleaner), changed);
    ignored.into_iter().for_each(|name| assert!(is_old(&cleaner, name), "{name}"));
}

#[test]
fn reads_from_the_page_cache_count() {
    require!(Fuse);
    let (_cluster, cleaner, reader) = two_mounts();
    let names = ["reopened", "held"];
    for name in names {
        fs::write(cleaner.path().join(name), b"content").unwrap();
        fs::read(reader.path().join(name)).unwrap();
    }
    let held = File::open(reader.path().join("held")).unwrap();
    names.into_iter().for_each(|name| age(&cleaner.path().join(name)));
    fs::read(reader.path().join("reopened")).unwrap();
    held.read_exact_at(&mut [0; 4], 0).unwrap();
    for name in names {
        await_update(&cleaner, name);
        await_update(&reader, name);
    }
}
