//! What a crash leaves behind: lost writes, the dead process's session, and its guard.

use std::fs::{self, File};
use std::io::Write;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::Path;
use std::process::Stdio;

use dfs_proto::limits;
use dfs_test_support::mapping::{MapMode, Mapping};
use dfs_test_support::posix::{errno, statvfs};
use dfs_test_support::{
    Cluster, KillOnDrop, Mount, command, random_bytes, require, send_signal, wait_child,
    wait_until, with_private_descriptors,
};
use nix::errno::Errno;

use super::{TIMEOUT, create_synced, guard_of, kill, open, read, replace};

const QUOTA_MIB: usize = 16;

/// Creates `/q`, and makes the mount hold credit and write delegations there.
fn write_under_quota(cluster: &Cluster, mount: &Mount) -> File {
    fs::create_dir(mount.path().join("q")).unwrap();
    cluster.dfs_ok(&["quota", "/q", &format!("{QUOTA_MIB}MiB")]);
    fs::create_dir(mount.path().join("q/job")).unwrap();
    let file = create_synced(mount.path().join("q/job/out"), b"one");
    file.write_all_at(b"two", 0).unwrap();
    File::open(mount.path()).unwrap().sync_all().unwrap();
    file
}

/// Whether nearly all of the quota can be written.
fn is_quota_free(point: &Path) -> bool {
    let path = point.join("q/filler");
    let mut file = File::create(&path).unwrap();
    let written = file.write_all(&random_bytes(1, (QUOTA_MIB - 1) << 20));
    let is_free = written.and_then(|()| file.sync_all()).is_ok();
    fs::remove_file(path).unwrap();
    is_free
}

/// Starts a successor, and returns as soon as it has the connection. The kernel's caches keep it
/// from ending the dead session for some seconds.
fn begin_recovery(cluster: &Cluster, point: &Path, log: &Path) -> KillOnDrop {
    let mut successor = command("dfs-mount");
    successor.args(["-f", "-o", "replace,log=info", &cluster.addresses()]).arg(point);
    successor.stdout(Stdio::null()).stderr(File::create(log).unwrap());
    let successor = KillOnDrop(successor.spawn().unwrap());
    let has_taken_over = || fs::read_to_string(log).unwrap().contains("took over the mount");
    wait_until(TIMEOUT, "the successor has the connection", has_taken_over);
    successor
}

/// The guard or the successor rejects the writeback, and the application has not asked for it.
#[test]
fn lost_stores_are_reported_by_sync_and_the_log() {
    require!(Fuse);
    with_private_descriptors(|| {
        let cluster = Cluster::start(1);
        for is_unmapped_first in [true, false] {
            let mut old = Mount::new(&cluster);
            let file = create_synced(old.path().join(is_unmapped_first.to_string()), b"old");
            let ino = file.metadata().unwrap().ino();
            let mut mapping = Mapping::new(&file, 3, MapMode::SharedWrite).ok();
            // Each child process would close a copy of the descriptor, which starts a writeback.
            drop(file);
            File::open(old.path()).unwrap().sync_all().unwrap();
            mapping.as_ref().unwrap().store(0, b"new").unwrap();
            kill(&mut old);
            drop(mapping.take_if(|_| is_unmapped_first));

            let new = replace(&cluster, &old);
            drop(mapping);
            let names_file = || new.log_text().contains(&format!("ino={ino}"));
            wait_until(TIMEOUT, "the log names the file", names_file);
            let path = new.path().join(is_unmapped_first.to_string());
            assert_eq!(errno(File::open(&path).map(drop)), libc::EIO);
            let file = File::open(&path).unwrap();
            assert_eq!(read(&file, 3).unwrap(), b"old");
            assert_eq!(errno(file.sync_all()), libc::EIO);
            assert_eq!(errno(File::open(new.path()).unwrap().sync_all()), libc::EIO);
        }
    });
}

/// Linux gives the error of a writeback to whichever descriptor is closed first.
#[test]
fn reader_does_not_take_the_error_for_lost_stores() {
    require!(Fuse);
    const LENGTH: usize = (QUOTA_MIB + 4) << 20;
    with_private_descriptors(|| {
        let cluster = Cluster::start(1);
        let mount = Mount::new(&cluster);
        let writer = write_under_quota(&cluster, &mount);
        writer.set_len(LENGTH as u64).unwrap();
        let mapping = Mapping::new(&writer, LENGTH, MapMode::SharedWrite).unwrap();
        mapping.store(0, &random_bytes(1, LENGTH)).unwrap();
        let reader = File::open(mount.path().join("q/job/out")).unwrap();
        // The kernel sees no error if the mount has answered the writeback early.
        assert!(matches!(nix::unistd::close(reader), Ok(()) | Err(Errno::EIO)));
        drop(mapping);
        assert_eq!(nix::unistd::close(writer), Err(Errno::EDQUOT));
    });
}

#[test]
fn lost_write_is_reported_by_close_fsync_sync_and_the_log() {
    require!(Fuse);
    with_private_descriptors(|| {
        let cluster = Cluster::start(1);
        let mut old = Mount::new(&cluster);
        // `find` wants decimal numbers, which differ from hexadecimal ones only from ten on.
        (0..10).for_each(|name| _ = create_synced(old.path().join(name.to_string()), b""));
        let path = old.path().join("f");
        let writer = create_synced(path.clone(), b"old");
        let reader = File::open(&path).unwrap();
        let ino = writer.metadata().unwrap().ino();
        // The second write at the latest is buffered, and the stopped node cannot commit it.
        writer.write_all_at(b"one", 0).unwrap();
        cluster.nodes[0].pause();
        writer.write_all_at(b"two", 0).unwrap();
        kill(&mut old);
        cluster.nodes[0].resume();

        let mut second = replace(&cluster, &old);
        let log = second.log_text();
        assert!(log.contains("changes to 1 file or directory may be lost"), "{log}");
        assert!(log.contains(&format!("`find -inum` ino={ino}\n")), "{log}");
        kill(&mut second);
        let _third = replace(&cluster, &old);
        assert_eq!(nix::unistd::close(writer), Err(Errno::EIO));
        assert_eq!(nix::unistd::close(reader), Ok(()));
        let _fourth = replace(&cluster, &old);
        assert_eq!(errno(File::open(&path).map(drop)), libc::EIO);
        let sync = || File::open(&path).unwrap().sync_all();
        assert_eq!(errno(sync()), libc::EIO);
        sync().unwrap();
        let failure = cluster.dfs(&["sync"]).failed();
        assert!(failure.contains(&format!("{} may be lost", old.path().display())), "{failure}");
        cluster.dfs_ok(&["sync"]);
    });
}

#[test]
fn recovery_ends_all_dead_sessions_and_keeps_their_open_files() {
    require!(Fuse);
    with_private_descriptors(|| {
        let cluster = Cluster::start(1);
        let mut old = Mount::new(&cluster);
        let point = old.path().to_path_buf();
        let written = write_under_quota(&cluster, &old);
        let data = random_bytes(2, 4 << 20);
        let unlinked = create_synced(point.join("q/unlinked"), &data);
        fs::remove_file(point.join("q/unlinked")).unwrap();
        File::open(&point).unwrap().sync_all().unwrap();
        kill(&mut old);

        // One successor loses the cluster, and the next one is killed.
        let log = cluster.temp.path().join("successor.log");
        let mut successor = begin_recovery(&cluster, &point, &log);
        cluster.nodes[0].pause();
        assert_eq!(wait_child(&mut successor.0, TIMEOUT, "it gives up").code(), Some(1));
        assert!(fs::read_to_string(&log).unwrap().contains("cannot end the dead process's"));
        assert_eq!(errno(statvfs(&point).map(drop)), libc::ENOTCONN);
        cluster.nodes[0].resume();
        drop(begin_recovery(&cluster, &point, &log));

        let _new = replace(&cluster, &old);
        cluster.dfs_ok(&["sync"]);
        std::thread::sleep(2 * limits::REAP_GRACE);
        assert!(read(&unlinked, data.len()).unwrap() == data);
        drop((unlinked, written));
        wait_until(TIMEOUT, "the quota is free", || is_quota_free(&point));
    });
}

#[test]
fn dead_session_covers_the_kernel_caches_until_they_expire() {
    require!(Fuse);
    with_private_descriptors(|| {
        let cluster = Cluster::start(1);
        let mut old = Mount::new(&cluster);
        let other = Mount::new(&cluster);
        cluster.dfs_input(&["put", "-", "/cached"], b"old").ok();
        let _delegated = create_synced(old.path().join("delegated"), b"data");
        let size = |mount: &Mount| mount.path().join("cached").metadata().unwrap().len();
        assert_eq!([size(&old), size(&old)], [3, 3]);
        kill(&mut old);
        // The leader is still sending this recall when the successor joins the dead session.
        let path = other.path().join("delegated");
        let waiter = std::thread::spawn(move || fs::read(path));
        let new = replace(&cluster, &old);
        open(other.path().join("cached")).unwrap().set_len(100).unwrap();
        assert_eq!(size(&new), 100);
        assert_eq!(waiter.join().unwrap().unwrap(), b"data");
    });
}

#[test]
fn session_of_a_retired_process_ends_even_if_that_is_killed() {
    require!(Fuse);
    with_private_descriptors(|| {
        let cluster = Cluster::start(1);
        let mut old = Mount::new(&cluster);
        drop(write_under_quota(&cluster, &old));
        let new = replace(&cluster, &old);
        kill(&mut old);
        wait_until(TIMEOUT, "the session ends", || new.log_text().contains("process has ended"));
        cluster.dfs_ok(&["sync"]);
        assert!(is_quota_free(new.path()));
    });
}

#[test]
fn dead_guard_is_replaced_and_logs_the_crash() {
    require!(Fuse);
    with_private_descriptors(|| {
        let cluster = Cluster::start(1);
        let log = cluster.temp.path().join("mount.log");
        let mut old = Mount::with(&["--log-file", log.to_str().unwrap(), &cluster.addresses()]);
        let log_count = |text| fs::read_to_string(&log).unwrap().matches(text).count();
        let file = create_synced(old.path().join("f"), b"data");
        for round in 1..=2 {
            let guard = guard_of(&old);
            send_signal(guard, libc::SIGKILL);
            wait_until(TIMEOUT, "another guard starts", || log_count("started another") == round);
            assert_ne!(guard_of(&old), guard);
        }
        kill(&mut old);
        wait_until(TIMEOUT, "the guard logs", || log_count("the mount process is gone") == 1);
        let _new = replace(&cluster, &old);
        assert_eq!(read(&file, 4).unwrap(), b"data");
    });
}
