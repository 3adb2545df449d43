//! Replacing a mount that is part of something: the successor's own files, other mounts, snapshots,
//! or a connection that another release has set up.

use std::fs::{self, File};
use std::os::unix::fs::{FileExt, symlink};
use std::path::Path;
use std::process::Command;

use dfs_test_support::mapping::{MapMode, Mapping};
use dfs_test_support::posix::errno;
use dfs_test_support::{
    Cluster, Mount, TempDir, command, program, require, run, with_private_descriptors,
};
use nix::mount::{MsFlags, mount, umount};

use super::{TIMEOUT, bind, create_synced, open, read, replace};

fn mount_tmpfs(point: &Path) {
    mount(Some("tmpfs"), point, Some("tmpfs"), MsFlags::empty(), None::<&str>).unwrap();
}

#[test]
fn successor_refuses_to_depend_on_the_mount() {
    require!(Fuse);
    with_private_descriptors(|| {
        let cluster = Cluster::start(1);
        let old = Mount::new(&cluster);
        let inside = |name: &str| old.path().join(name);
        let refusal = |successor: &mut Command, name: &str| {
            successor.args(["--replace", &cluster.addresses()]).arg(old.path());
            let output = successor.output().unwrap();
            let text = String::from_utf8(output.stderr).unwrap();
            assert_eq!(output.status.code(), Some(1), "{text}");
            assert!(text.contains(&format!("/{name}; use a file outside the mount")), "{text}");
        };
        let maps = fs::read_to_string("/proc/self/maps").unwrap();
        let library = maps.split_whitespace().find(|word| word.contains("/libc.so")).unwrap();
        fs::copy(library, inside("library")).unwrap();
        refusal(command("dfs-mount").env("LD_PRELOAD", inside("library")), "library");
        refusal(command("dfs-mount").arg("--log-file").arg(inside("log")), "log");
        refusal(command("dfs-mount").stdout(open(inside("output")).unwrap()), "output");
        refusal(command("dfs-mount").stdin(open(inside("input")).unwrap()), "input");
        let socket = cluster.temp.path().join("link/socket");
        symlink(old.path(), socket.parent().unwrap()).unwrap();
        refusal(command("dfs-mount").args(["-f", "--supervised"]).arg(socket), "link/socket");

        // A working directory is merely left, so that the process does not keep its mount busy.
        let mut successor = Command::new(program("dfs-mount"));
        successor.args(["-f", "--replace", &cluster.addresses(), "."]).current_dir(old.path());
        let mut new = Mount::from_command(successor, old.path());
        let mut old = old;
        assert!(old.wait(TIMEOUT).success());
        assert!(new.unmount_in_place().success());
    });
}

#[test]
fn replacement_keeps_inner_mounts_and_ignores_hidden_ones() {
    require!(Fuse);
    with_private_descriptors(|| {
        let cluster = Cluster::start(1);
        let old = Mount::new(&cluster);
        let path = |name: &str| old.path().join(name);
        ["root/scratch", "work"].iter().for_each(|name| fs::create_dir_all(path(name)).unwrap());
        mount_tmpfs(&path("root/scratch"));
        fs::write(path("root/scratch/marker"), "").unwrap();
        let cover = TempDir::new();
        let hidden = cover.path().join("hidden");
        fs::create_dir(&hidden).unwrap();
        bind(&path("work"), &hidden);
        mount_tmpfs(cover.path());

        let mut new = replace(&cluster, &old);
        fs::create_dir(path("work/new")).unwrap();
        fs::write(path("root/new"), "").unwrap();
        assert!(path("root/scratch/marker").exists(), "the inner mount was detached");
        umount(&path("root/scratch")).unwrap();

        new.signal(libc::SIGTERM);
        new.wait(TIMEOUT);
        let table = fs::read_to_string("/proc/self/mountinfo").unwrap();
        umount(cover.path()).and_then(|()| umount(&hidden)).unwrap();
        assert!(!table.contains(&format!(" {} ", old.path().display())), "it is still mounted");
    });
}

#[test]
fn snapshots_work_through_inodes_that_the_successor_has_not_looked_up() {
    require!(Fuse);
    with_private_descriptors(|| {
        let cluster = Cluster::start(1);
        // The kernel then keeps its names and attributes for the whole test.
        let old = Mount::with(&["-o", "relaxed=600", &cluster.addresses()]);
        let path = |name: &str| old.path().join(name);
        for name in ["a", "b", "c", "d"] {
            fs::create_dir(path(name)).unwrap();
            drop(create_synced(path(name).join("f"), b"data"));
            cluster.dfs_ok(&["snapshot", &format!("/{name}"), "s"]);
        }
        for name in ["a", "b", "c", "d"] {
            fs::metadata(path(name).join(".snap/s/f")).unwrap();
        }
        let reader = File::open(path("d/.snap/s/f")).unwrap();

        let _new = replace(&cluster, &old);
        fs::create_dir(path("a/.snap/t")).unwrap();
        assert_eq!(cluster.dfs_ok(&["get", "/a/.snap/t/f", "-"]), b"data");
        fs::remove_dir(path("b/.snap/s")).unwrap();
        assert_eq!(errno(fs::rename(path("c/.snap/s/f"), path("moved"))), libc::EXDEV);
        assert_eq!(errno(File::options().write(true).open(path("d/.snap/s/f"))), libc::EROFS);
        assert_eq!(read(&reader, 4).unwrap(), b"data");
    });
}

/// Edits the `struct fuse_init_out` that a mount has recorded for its successors.
fn edit_handshake(mount: &Mount, edit: impl FnOnce(&mut [u8])) {
    let descriptors = fs::read_dir(format!("/proc/{}/fd", mount.pid())).unwrap();
    let is_ledger = |link: &std::path::PathBuf| {
        fs::read_link(link).is_ok_and(|target| target.to_string_lossy().contains("dfs-ledger"))
    };
    let ledger = open(descriptors.map(|entry| entry.unwrap().path()).find(is_ledger).unwrap());
    let ledger = ledger.unwrap();
    let mut header = read(&ledger, 4096).unwrap();
    let skip =
        |at: usize| at + 4 + u32::from_le_bytes(header[at..][..4].try_into().unwrap()) as usize;
    let reply = (0..6).fold(0, |at, _| skip(at));
    edit(&mut header[reply + 4 + 16..]);
    ledger.write_all_at(&header, 0).unwrap();
}

#[test]
fn successor_works_with_the_features_that_the_connection_has() {
    require!(Fuse);
    with_private_descriptors(|| {
        let cluster = Cluster::start(1);
        let old = Mount::new(&cluster);
        let file = create_synced(old.path().join("f"), b"data");
        let toggle = |reply: &mut [u8], at: usize, bits: u32| {
            let word = u32::from_ne_bytes(reply[at..][..4].try_into().unwrap());
            reply[at..][..4].copy_from_slice(&(word ^ bits).to_ne_bytes());
        };
        const WRITEBACK_CACHE: u32 = 1 << 16;
        edit_handshake(&old, |reply| toggle(reply, 12, WRITEBACK_CACHE));
        let arguments = ["--replace", &cluster.addresses(), old.path().to_str().unwrap()];
        assert!(run("dfs-mount", &arguments, None).failed().contains("the features 0x10000,"));

        const ABORT_ERROR: u32 = 1 << 21;
        const CACHE_SYMLINKS: u32 = 1 << 23;
        edit_handshake(&old, |reply| {
            toggle(reply, 4, 1); // The minor version.
            toggle(reply, 12, WRITEBACK_CACHE | ABORT_ERROR | CACHE_SYMLINKS);
            toggle(reply, 16, 0x0010_0010); // The limits on background requests.
            reply[32..36].fill(0); // FUSE_DIRECT_IO_ALLOW_MMAP.
        });
        let _new = replace(&cluster, &old);
        file.write_all_at(b"more", 4).unwrap();
        let second = open(old.path().join("f")).unwrap();
        let mapping = Mapping::new(&second, 8, MapMode::SharedWrite).unwrap();
        mapping.store(0, b"DATA").and_then(|()| mapping.sync()).unwrap();
        assert_eq!(cluster.dfs_ok(&["get", "/f", "-"]), b"DATAmore");
    });
}
