//! A mount in the background keeps none of its caller's descriptors open.

use std::io::{self, Read};
use std::os::fd::AsRawFd;
use std::os::unix::process::CommandExt;
use std::time::Duration;

use dfs_test_support::posix::checked;
use dfs_test_support::{Cluster, TempDir, command, require, run_with_timeout};

/// Makes close_range(2) fail in this process and its children, as before Linux 5.9.
fn disable_close_range() -> io::Result<()> {
    let instruction = |code: u32, k, jf| libc::sock_filter { code: code as u16, jt: 0, jf, k };
    let mut filter = [
        instruction(libc::BPF_LD | libc::BPF_W | libc::BPF_ABS, 0, 0),
        instruction(libc::BPF_JMP | libc::BPF_JEQ, libc::SYS_close_range as u32, 1),
        instruction(libc::BPF_RET, libc::SECCOMP_RET_ERRNO | libc::ENOSYS as u32, 0),
        instruction(libc::BPF_RET, libc::SECCOMP_RET_ALLOW, 0),
    ];
    let program = libc::sock_fprog { len: filter.len() as u16, filter: filter.as_mut_ptr() };
    // SAFETY: the program and its instructions outlive the call.
    checked(unsafe { libc::prctl(libc::PR_SET_SECCOMP, libc::SECCOMP_MODE_FILTER, &program) })
        .map(drop)
}

#[test]
fn inherited_descriptors_are_closed_without_close_range() {
    require!(Fuse);
    let cluster = Cluster::start(1);
    let directory = TempDir::new();
    let (mut reader, writer) = io::pipe().unwrap();
    let mut mount = command("dfs-mount");
    mount.args(["--nodes", &cluster.addresses()]).arg(directory.path());
    // SAFETY: the closure only makes system calls.
    unsafe {
        mount.pre_exec(move || {
            checked(libc::fcntl(writer.as_raw_fd(), libc::F_SETFD, 0))?;
            checked(libc::fcntl(writer.as_raw_fd(), libc::F_DUPFD, 100))?;
            disable_close_range()
        })
    };
    assert!(mount.status().unwrap().success());
    drop(mount);
    run_with_timeout(Duration::from_secs(10), "the mount closes the pipe", move || {
        assert_eq!(reader.read(&mut [0]).unwrap(), 0);
    });
}
