//! Mounts and clients with worker threads. `DFS_THREADS=3` enables them in all other tests too.

use std::fs::{self, File};
use std::os::fd::AsRawFd;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::process::Command;
use std::{io, ptr, thread};

use dfs_test_support::http::get;
use dfs_test_support::{
    Cluster, Mount, TempDir, command, free_port, program, random_bytes, require,
};

fn mount(cluster: &Cluster) -> Mount {
    Mount::with(&["--nodes", &cluster.addresses(), "-o", "threads=3"])
}

#[test]
fn large_reads_see_remote_overwrites() {
    require!(Fuse);
    const LENGTH: usize = 1_500_000;
    let cluster = Cluster::start(3);
    let mounts = [mount(&cluster), mount(&cluster)];
    let writer = File::create(mounts[0].path().join("file")).unwrap();
    writer.set_len(LENGTH as u64).unwrap();
    let reader = File::open(mounts[1].path().join("file")).unwrap();
    let read = || {
        let mut bytes = vec![0; LENGTH];
        reader.read_exact_at(&mut bytes, 0).unwrap();
        bytes
    };
    for round in 0..30 {
        let expected = random_bytes(round, LENGTH);
        thread::scope(|scope| {
            // Keep read replies in flight while the write recalls the reader's delegation.
            scope.spawn(|| [read(), read(), read()]);
            writer.write_all_at(&expected, 0).unwrap();
            assert!(read() == expected, "stale data in round {round}");
        });
    }
}

#[test]
fn unmount_flushes_parallel_streams() {
    require!(Fuse);
    let cluster = Cluster::start(3);
    let writer = mount(&cluster);
    let content = |stream| random_bytes(stream, 20_000_000);
    thread::scope(|scope| {
        for stream in 0..4 {
            let path = writer.path().join(stream.to_string());
            scope.spawn(move || fs::write(path, content(stream)).unwrap());
        }
    });
    assert!(writer.unmount().success());
    let reader = mount(&cluster);
    for stream in 0..4 {
        assert!(fs::read(reader.path().join(stream.to_string())).unwrap() == content(stream));
    }
}

/// close(2) does not wait for the RELEASE request that drops the lock.
#[test]
fn lock_does_not_overtake_close() {
    require!(Fuse, Python);
    let mount = Mount::with(&["--embedded=1", "--memory", "64MiB", "--threads", "3"]);
    // Lock from a separate process. In the test process, children forked by other tests would
    // briefly inherit the descriptors and locks.
    let script = "import fcntl\nfor _ in range(500): \
        file = open('lock', 'ab', 0); fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)";
    let status = Command::new("python3").args(["-c", script]).current_dir(mount.path()).status();
    assert!(status.unwrap().success());
}

/// The kernel splits a long asynchronous write, and sends all parts at once.
#[test]
fn parts_of_asynchronous_append_stay_in_order() {
    require!(Fuse);
    let mount = Mount::with(&["--embedded=1", "--memory", "256MiB", "--threads", "3"]);
    let path = mount.path().join("log");
    let file = File::options().create(true).append(true).custom_flags(libc::O_DIRECT).open(&path);
    let file = file.unwrap();
    let content = random_bytes(1, 40 << 20);
    content.chunks((2 << 20) + 4096).for_each(|record| write_with_aio(&file, record));
    assert!(fs::read(path).unwrap() == content);
}

/// Writes with io_submit(2), and waits for the result.
fn write_with_aio(file: &File, bytes: &[u8]) {
    const IOCB_CMD_PWRITE: u16 = 1;
    let check = |result: libc::c_long| assert!(result >= 0, "{}", io::Error::last_os_error());
    let mut context: libc::c_ulong = 0;
    // A `struct io_event`, whose third field is the result.
    let mut event = [0_i64; 4];
    // SAFETY: all pointers are valid until the write has completed.
    unsafe {
        let mut request: libc::iocb = std::mem::zeroed();
        request.aio_lio_opcode = IOCB_CMD_PWRITE;
        request.aio_fildes = file.as_raw_fd() as u32;
        request.aio_buf = bytes.as_ptr() as u64;
        request.aio_nbytes = bytes.len() as u64;
        let one: libc::c_long = 1;
        let forever = ptr::null::<libc::timespec>();
        check(libc::syscall(libc::SYS_io_setup, one, &raw mut context));
        check(libc::syscall(libc::SYS_io_submit, context, one, [&raw mut request].as_ptr()));
        check(libc::syscall(libc::SYS_io_getevents, context, one, one, &raw mut event, forever));
        check(libc::syscall(libc::SYS_io_destroy, context));
    }
    assert_eq!(event[2], bytes.len() as i64);
}

#[test]
fn unused_mount_reports_workers_and_exits() {
    require!(Fuse);
    let http = format!("127.0.0.1:{}", free_port());
    let mount = Mount::with(&["--embedded=1", "--memory=64MiB", "--threads=2", "--http", &http]);
    let metrics = get(&http, "/metrics", &[]).2;
    assert!(metrics.contains("\ndfs_mount_worker_threads 2\n"), "{metrics}");
    assert!(metrics.contains("\ndfs_mount_lock_cpu_seconds_total 0"), "{metrics}");
    assert!(mount.unmount().success());
}

#[test]
fn put_and_get_work_with_workers() {
    let cluster = Cluster::start(3);
    let temp = TempDir::new();
    let content = random_bytes(1, 12_345_678);
    temp.file("source", &content);
    for arguments in [["put", "source", "/file"], ["get", "/file", "copy"]] {
        let mut dfs = command("dfs");
        dfs.env("DFS_NODES", cluster.addresses()).env("DFS_THREADS", "3").current_dir(temp.path());
        assert!(dfs.args(arguments).status().unwrap().success());
    }
    assert!(fs::read(temp.path().join("copy")).unwrap() == content);
}

#[test]
fn client_runs_without_workers_if_descriptors_are_scarce() {
    let cluster = Cluster::start(1);
    let bytes = random_bytes(1, 3 << 20);
    cluster.dfs_input(&["put", "-", "/file"], &bytes).ok();
    let mut shell = Command::new("sh");
    shell.args(["-c", r#"ulimit -n 40 && exec "$0" cat /file"#]).arg(program("dfs"));
    shell.env("DFS_NODES", cluster.addresses()).env("DFS_THREADS", "32");
    let output = shell.output().unwrap();
    assert!(output.stdout == bytes, "{}", String::from_utf8_lossy(&output.stderr));
}
