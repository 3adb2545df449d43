//! flock(2) and fcntl(2) locks across mounts, including crashes of processes, mounts and nodes.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{BufRead, BufReader, Write};
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd};
use std::os::unix::process::ExitStatusExt;
use std::path::{Path, PathBuf};
use std::process::{ChildStdin, Command, Stdio};
use std::sync::mpsc::{Receiver, channel};
use std::time::{Duration, Instant};

use dfs_test_support::posix::checked;
use dfs_test_support::{
    Cluster, KillOnDrop, Mount, random_bytes, require, send_signal, wait_until,
};

/// Timeout for a command that is not blocked by a lock.
const REPLY_TIMEOUT: Duration = Duration::from_secs(30);
/// A waiter must exit this soon after SIGKILL. Shorter than the operation timeout.
const KILL_TIMEOUT: Duration = Duration::from_secs(5);
/// A command without a reply for this long counts as blocked.
const BLOCKED_AFTER: Duration = Duration::from_millis(600);
/// Distinguishes a locker's replies from libtest's output.
const REPLY_PREFIX: &str = "locker: ";

/// A subprocess that executes lock commands from its stdin. See [`execute`] for the syntax.
struct Locker {
    child: KillOnDrop,
    commands: ChildStdin,
    replies: Receiver<String>,
}

impl Locker {
    fn new() -> Self {
        let mut command = Command::new(std::env::current_exe().expect("this test"));
        command
            .args([
                "--exact",
                "posix::locks::locker_process",
                "--nocapture",
                "--test-threads=1",
                "--include-ignored",
            ])
            .env("DFS_LOCKER", "1");
        let mut child =
            command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().expect("a locker starts");
        let commands = child.stdin.take().expect("piped");
        let stdout = child.stdout.take().expect("piped");
        let (sender, replies) = channel();
        std::thread::spawn(move || {
            for line in BufReader::new(stdout).lines().map_while(Result::ok) {
                if let Some((_, reply)) = line.split_once(REPLY_PREFIX) {
                    let _ = sender.send(reply.to_string());
                }
            }
        });
        Locker { child: KillOnDrop(child), commands, replies }
    }

    /// Starts a locker with `path` open read-write under key 0.
    fn on(path: &Path) -> Self {
        let mut locker = Locker::new();
        locker.ok(&format!("open 0 rw {}", path.display()));
        locker
    }

    fn pid(&self) -> u32 {
        self.child.0.id()
    }

    /// Sends a command without waiting for the reply.
    fn start(&mut self, command: &str) {
        writeln!(self.commands, "{command}").expect("the locker lives");
    }

    /// Returns the next reply, or `None` on timeout.
    fn reply(&self, within: Duration) -> Option<Result<String, i32>> {
        let reply = self.replies.recv_timeout(within).ok()?;
        Some(match reply.strip_prefix("errno ") {
            Some(errno) => Err(errno.parse().expect("a number")),
            None => Ok(reply),
        })
    }

    /// Sends a command and returns its reply or errno.
    fn request(&mut self, command: &str) -> Result<String, i32> {
        self.start(command);
        self.reply(REPLY_TIMEOUT).unwrap_or_else(|| panic!("no answer to {command:?}"))
    }

    /// Asserts that the command succeeds.
    fn ok(&mut self, command: &str) -> String {
        self.request(command).unwrap_or_else(|errno| {
            panic!("{command:?}: {}", std::io::Error::from_raw_os_error(errno))
        })
    }

    /// Asserts that the command fails with `errno`.
    fn fails(&mut self, command: &str, errno: i32) {
        assert_eq!(self.request(command), Err(errno), "{command:?}");
    }

    /// Asserts that the command blocks.
    fn blocks(&mut self, command: &str) {
        self.start(command);
        assert_eq!(self.reply(BLOCKED_AFTER), None, "{command:?} should have blocked");
    }

    fn kill(&mut self) {
        self.child.0.kill().expect("child process");
        self.child.0.wait().expect("child process");
    }

    fn has_exited(&mut self) -> bool {
        self.child.0.try_wait().expect("child process").is_some()
    }
}

/// Entry point of a [`Locker`] process: prints one reply for each line of input.
#[test]
#[ignore = "subprocess of the lock tests"]
fn locker_process() {
    if std::env::var_os("DFS_LOCKER").is_none() {
        return;
    }
    let mut files: BTreeMap<u32, OwnedFd> = BTreeMap::new();
    for command in std::io::stdin().lines().map_while(Result::ok) {
        let words: Vec<&str> = command.split_whitespace().collect();
        let reply = match execute(&words, &mut files) {
            Ok(reply) => reply,
            Err(error) => format!("errno {}", error.raw_os_error().unwrap_or(0)),
        };
        println!("\n{REPLY_PREFIX}{reply}");
    }
}

extern "C" fn on_signal(_: i32) {}

/// Executes a command. Most refer to an open file by its key in `files`: `open KEY rw PATH`, `flock
/// KEY ex wait`, `fcntl KEY sh START LENGTH`. Locks are non-blocking without `wait`.
fn execute(words: &[&str], files: &mut BTreeMap<u32, OwnedFd>) -> std::io::Result<String> {
    let number = |at: usize| words.get(at).and_then(|word| word.parse::<i64>().ok()).unwrap_or(0);
    let key = number(1) as u32;
    let file = |files: &BTreeMap<u32, OwnedFd>| files.get(&key).map_or(-1, AsRawFd::as_raw_fd);
    let done = Ok("ok".to_string());
    match words[0] {
        "open" => {
            let mut options = File::options();
            options.read(words[2].contains('r')).write(words[2].contains('w'));
            files.insert(key, options.open(words[3])?.into());
            done
        }
        "close" => {
            files.remove(&key);
            done
        }
        "dup" => {
            // SAFETY: a new descriptor that nobody else owns.
            let copy = unsafe { OwnedFd::from_raw_fd(checked(libc::dup(file(files)))?) };
            files.insert(number(2) as u32, copy);
            done
        }
        "flock" => {
            let mode = match words[2] {
                "sh" => libc::LOCK_SH,
                "ex" => libc::LOCK_EX,
                _ => libc::LOCK_UN,
            };
            let mode = if words.contains(&"wait") { mode } else { mode | libc::LOCK_NB };
            // SAFETY: no pointers are passed.
            checked(unsafe { libc::flock(file(files), mode) })?;
            done
        }
        "fcntl" | "ofd" | "getlk" => {
            // SAFETY: all-zero is a valid `flock`.
            let mut lock: libc::flock = unsafe { std::mem::zeroed() };
            lock.l_type = match words[2] {
                "sh" => libc::F_RDLCK as i16,
                "ex" => libc::F_WRLCK as i16,
                _ => libc::F_UNLCK as i16,
            };
            (lock.l_start, lock.l_len) = (number(3), number(4));
            let command = match (words[0], words.contains(&"wait")) {
                ("fcntl", false) => libc::F_SETLK,
                ("fcntl", true) => libc::F_SETLKW,
                ("ofd", false) => libc::F_OFD_SETLK,
                ("ofd", true) => libc::F_OFD_SETLKW,
                _ => libc::F_GETLK,
            };
            // SAFETY: `lock` outlives the call.
            checked(unsafe { libc::fcntl(file(files), command, &raw mut lock) })?;
            if words[0] != "getlk" || lock.l_type == libc::F_UNLCK as i16 {
                return done;
            }
            let mode = if lock.l_type == libc::F_RDLCK as i16 { "sh" } else { "ex" };
            Ok(format!("{mode} {} {} {}", lock.l_start, lock.l_len, lock.l_pid))
        }
        // The child holds the inherited descriptors until it or its parent is killed.
        "fork" => {
            // SAFETY: the child makes no calls but prctl(2) and pause(2).
            match checked(unsafe { libc::fork() })? {
                0 => loop {
                    // SAFETY: no pointers are passed.
                    unsafe {
                        libc::prctl(libc::PR_SET_PDEATHSIG, libc::SIGKILL as libc::c_ulong);
                        libc::pause();
                    }
                },
                child => Ok(child.to_string()),
            }
        }
        "reap" => {
            // SAFETY: a null status pointer is allowed.
            checked(unsafe { libc::waitpid(number(1) as i32, std::ptr::null_mut(), 0) })?;
            done
        }
        // Installs a SIGUSR1 handler and returns this thread's ID.
        "handle" => {
            // SAFETY: the handler does nothing, and all-zero is a valid `sigaction`.
            unsafe {
                let mut action: libc::sigaction = std::mem::zeroed();
                action.sa_sigaction = on_signal as *const () as usize;
                checked(libc::sigaction(libc::SIGUSR1, &raw const action, std::ptr::null_mut()))?;
                Ok(libc::gettid().to_string())
            }
        }
        // Executes `sleep` with the file still open.
        "exec" => {
            // SAFETY: the strings and the argument array are null-terminated.
            unsafe {
                libc::fcntl(file(files), libc::F_SETFD, 0);
                let arguments = [c"sleep".as_ptr(), c"1000".as_ptr(), std::ptr::null()];
                libc::execvp(arguments[0], arguments.as_ptr());
            }
            Err(std::io::Error::last_os_error())
        }
        "read" => {
            let mut byte = [0u8; 1];
            // SAFETY: the buffer has that length.
            checked(unsafe { libc::read(file(files), byte.as_mut_ptr().cast(), 1) })?;
            done
        }
        other => panic!("unknown command {other:?}"),
    }
}

/// Starts a cluster with two mounts and the files `f` and `g`. By convention, locker `x` uses the
/// first mount and `y` the second.
fn two_mounts(nodes: usize) -> (Cluster, Mount, Mount) {
    let cluster = Cluster::start(nodes);
    let a = Mount::new(&cluster);
    let b = Mount::new(&cluster);
    std::fs::write(a.path().join("f"), b"content").unwrap();
    std::fs::write(a.path().join("g"), b"content").unwrap();
    (cluster, a, b)
}

#[test]
fn flock_exclusion_and_conversion() {
    require!(Fuse);
    let (_cluster, a, b) = two_mounts(1);
    let mut x = Locker::on(&a.path().join("f"));
    let mut y = Locker::on(&b.path().join("f"));
    x.ok("flock 0 ex");
    y.fails("flock 0 sh", libc::EWOULDBLOCK);
    x.ok("flock 0 sh");
    y.ok("flock 0 sh");
    // As on Linux, a failed upgrade still releases the shared lock.
    x.fails("flock 0 ex", libc::EWOULDBLOCK);
    y.ok("flock 0 ex");
    y.ok("flock 0 un");
    // Two concurrent upgrades do not deadlock.
    x.ok("flock 0 sh");
    y.ok("flock 0 sh");
    x.blocks("flock 0 ex wait");
    y.ok("flock 0 ex wait");
    assert_eq!(x.reply(BLOCKED_AFTER), None);
    y.ok("flock 0 un");
    assert_eq!(x.reply(REPLY_TIMEOUT), Some(Ok("ok".into())));
    x.ok("flock 0 un");
    y.ok("flock 0 ex");

    // Each open is a separate lock owner, even on one mount. A dup shares the owner.
    y.ok(&format!("open 1 rw {}", b.path().join("f").display()));
    y.fails("flock 1 ex", libc::EWOULDBLOCK);
    y.ok("dup 0 2");
    y.ok("close 0");
    y.ok("flock 2 ex");
    x.fails("flock 0 sh", libc::EWOULDBLOCK);
    y.ok("close 2");
    wait_until(REPLY_TIMEOUT, "the lock is gone with the last descriptor", || {
        x.request("flock 0 ex").is_ok()
    });
}

#[test]
fn ranges_split_and_merge() {
    require!(Fuse);
    let (_cluster, a, b) = two_mounts(1);
    let mut x = Locker::on(&a.path().join("f"));
    let mut y = Locker::on(&b.path().join("f"));
    x.ok("fcntl 0 ex 0 100");
    y.ok("fcntl 0 ex 100 100");
    y.fails("fcntl 0 sh 99 1", libc::EAGAIN);
    x.fails("fcntl 0 sh 100 1", libc::EAGAIN);
    x.ok("fcntl 0 un 40 10");
    y.ok("fcntl 0 ex 40 10");
    y.fails("fcntl 0 ex 50 1", libc::EAGAIN);
    let pid = x.pid();
    assert_eq!(y.ok("getlk 0 sh 0 0"), format!("ex 0 40 {pid}"));
    assert_eq!(y.ok("getlk 0 sh 60 0"), format!("ex 50 50 {pid}"));
    assert_eq!(y.ok("getlk 0 ex 200 0"), "ok", "no conflicting lock");
    // Adjacent ranges of the same mode merge. Length 0 extends to infinity.
    y.ok("fcntl 0 un 0 0");
    x.ok("fcntl 0 ex 40 10");
    assert_eq!(y.ok("getlk 0 ex 0 0"), format!("ex 0 100 {pid}"));
    x.ok("fcntl 0 sh 100 0");
    y.ok("fcntl 0 sh 5000 1");
    x.fails("fcntl 0 ex 200 0", libc::EAGAIN);
    assert_eq!(
        y.ok("getlk 0 ex 4000 0"),
        format!("sh 100 0 {pid}"),
        "a failed upgrade keeps the old lock"
    );
    x.ok("fcntl 0 ex 100 100");
    assert_eq!(y.ok("getlk 0 sh 0 0"), format!("ex 0 200 {pid}"));

    // The kernel rejects these itself.
    x.ok(&format!("open 1 r {}", a.path().join("f").display()));
    x.fails("fcntl 1 ex 0 1", libc::EBADF);
    x.fails("fcntl 0 ex -1 1", libc::EINVAL);

    // flock and fcntl locks are independent.
    y.ok("flock 0 ex");
    x.fails("flock 0 ex", libc::EWOULDBLOCK);
    x.ok("fcntl 0 ex 0 200");
    y.ok("fcntl 0 un 0 0");
    x.ok("fcntl 0 ex 0 0");
    y.fails("fcntl 0 sh 0 0", libc::EAGAIN);
}

#[test]
fn ofd_locks_belong_to_open_file() {
    require!(Fuse);
    let (_cluster, a, b) = two_mounts(1);
    let mut x = Locker::on(&a.path().join("f"));
    let mut y = Locker::on(&b.path().join("f"));
    x.ok("ofd 0 ex 0 10");
    y.fails("ofd 0 ex 5 1", libc::EAGAIN);
    y.fails("fcntl 0 sh 5 1", libc::EAGAIN);
    x.fails("fcntl 0 sh 5 1", libc::EAGAIN);
    // Closing another open file description, or a dup, does not release the lock.
    x.ok(&format!("open 1 rw {}", a.path().join("f").display()));
    x.fails("ofd 1 ex 0 1", libc::EAGAIN);
    x.ok("close 1");
    x.ok("dup 0 2");
    x.ok("close 2");
    y.fails("ofd 0 sh 0 1", libc::EAGAIN);
    y.blocks("ofd 0 ex 0 10 wait");
    x.ok("close 0");
    assert_eq!(y.reply(REPLY_TIMEOUT), Some(Ok("ok".into())));
}

#[test]
fn close_fork_and_exec_follow_posix() {
    require!(Fuse);
    let (_cluster, a, b) = two_mounts(1);
    let path = a.path().join("f");
    let mut x = Locker::on(&path);
    let mut y = Locker::on(&b.path().join("f"));
    // Closing any descriptor of the file immediately releases the process's POSIX locks.
    x.ok("fcntl 0 ex 0 0");
    x.ok(&format!("open 1 r {}", path.display()));
    y.fails("fcntl 0 ex 0 0", libc::EAGAIN);
    x.ok("close 1");
    y.ok("fcntl 0 ex 0 0");
    y.ok("fcntl 0 un 0 0");
    x.ok("fcntl 0 ex 0 0");
    x.ok("dup 0 1");
    x.ok("close 1");
    y.ok("fcntl 0 ex 0 0");
    y.ok("fcntl 0 un 0 0");

    // A child neither inherits nor releases its parent's POSIX locks, but shares its flock.
    x.ok("fcntl 0 ex 0 10");
    x.ok("flock 0 ex");
    let child: u32 = x.ok("fork").parse().unwrap();
    send_signal(child, libc::SIGKILL);
    x.ok(&format!("reap {child}"));
    y.fails("fcntl 0 ex 0 1", libc::EAGAIN);
    y.fails("flock 0 sh", libc::EWOULDBLOCK);
    let child: u32 = x.ok("fork").parse().unwrap();
    x.ok("close 0");
    y.ok("fcntl 0 ex 0 1");
    y.fails("flock 0 sh", libc::EWOULDBLOCK);
    send_signal(child, libc::SIGKILL);
    wait_until(REPLY_TIMEOUT, "the flock is gone with its last descriptor", || {
        y.request("flock 0 sh").is_ok()
    });

    // Locks survive exec.
    let mut z = Locker::on(&path);
    y.ok("flock 0 un");
    y.ok("fcntl 0 un 0 0");
    z.ok("fcntl 0 ex 0 10");
    z.ok("flock 0 ex");
    z.start("exec 0");
    let name = format!("/proc/{}/comm", z.pid());
    wait_until(REPLY_TIMEOUT, "the exec has completed", || {
        std::fs::read_to_string(&name).is_ok_and(|name| name == "sleep\n")
    });
    y.fails("fcntl 0 ex 0 1", libc::EAGAIN);
    y.fails("flock 0 ex", libc::EWOULDBLOCK);
    z.kill();
    y.ok("fcntl 0 ex 0 1 wait");
    y.ok("flock 0 ex wait");
}

#[test]
fn waiters_are_granted_in_order() {
    require!(Fuse);
    let (_cluster, a, b) = two_mounts(1);
    for family in ["flock 0 ex", "fcntl 0 ex 0 0"] {
        let wait = format!("{family} wait");
        let mut holder = Locker::on(&a.path().join("f"));
        holder.ok(family);
        let mut waiters: Vec<Locker> =
            (0..4).map(|at| Locker::on(&[&a, &b][at % 2].path().join("f"))).collect();
        waiters.iter_mut().for_each(|waiter| waiter.blocks(&wait));
        // Close, exit and unlock each wake exactly the next waiter.
        let release: [fn(&mut Locker, &str); 4] = [
            |locker, _| drop(locker.ok("close 0")),
            |locker, _| locker.kill(),
            |locker, family| drop(locker.ok(&family.replace("ex", "un"))),
            |locker, _| locker.kill(),
        ];
        for (at, release) in release.into_iter().enumerate() {
            release(&mut holder, family);
            assert_eq!(
                waiters[0].reply(REPLY_TIMEOUT),
                Some(Ok("ok".into())),
                "{family}: waiter {at}"
            );
            assert!(
                waiters[1..].iter().all(|waiter| waiter.replies.try_recv().is_err()),
                "{family}: only the first waiter gets the lock"
            );
            holder = waiters.remove(0);
        }
    }
}

#[test]
fn waiting_readers_are_granted_together() {
    require!(Fuse);
    let (_cluster, a, b) = two_mounts(1);
    let on = |mount: &Mount| Locker::on(&mount.path().join("f"));
    let mut first = on(&a);
    let mut writer = on(&b);
    let mut second = on(&a);
    let mut third = on(&b);
    first.ok("flock 0 ex");
    second.blocks("flock 0 sh wait");
    third.blocks("flock 0 sh wait");
    writer.blocks("flock 0 ex wait");
    first.ok("flock 0 un");
    assert_eq!(second.reply(REPLY_TIMEOUT), Some(Ok("ok".into())));
    assert_eq!(third.reply(REPLY_TIMEOUT), Some(Ok("ok".into())), "readers share the lock");
    assert_eq!(writer.reply(BLOCKED_AFTER), None);
    second.ok("flock 0 un");
    third.ok("flock 0 un");
    assert_eq!(writer.reply(REPLY_TIMEOUT), Some(Ok("ok".into())));
}

#[test]
fn detects_deadlock_across_mounts() {
    require!(Fuse);
    let (_cluster, a, b) = two_mounts(1);
    let mut lockers: Vec<Locker> =
        (0..3).map(|at| Locker::on(&[&a, &b][at % 2].path().join("f"))).collect();
    let g = [&a, &b, &a].map(|mount| format!("open 1 rw {}", mount.path().join("g").display()));
    for (at, locker) in lockers.iter_mut().enumerate() {
        locker.ok(&g[at]);
        locker.ok(&format!("fcntl {} ex {at} 1", at % 2));
    }
    let [x, y, z] = &mut lockers[..] else { unreachable!() };
    // x holds f:0, y holds g:1, z holds f:2. x waits for y and y for z, so z waiting for x would
    // form a cycle.
    x.blocks("fcntl 1 ex 1 1 wait");
    y.blocks("fcntl 0 ex 2 1 wait");
    z.fails("fcntl 0 ex 0 1 wait", libc::EDEADLK);
    // The other waiters are still queued.
    z.ok("fcntl 0 un 2 1");
    assert_eq!(y.reply(REPLY_TIMEOUT), Some(Ok("ok".into())));
    y.ok("fcntl 1 un 1 1");
    assert_eq!(x.reply(REPLY_TIMEOUT), Some(Ok("ok".into())));

    // OFD locks have no deadlock detection, because another thread could release them.
    let mut v = Locker::on(&a.path().join("f"));
    let mut w = Locker::on(&b.path().join("f"));
    v.ok("ofd 0 ex 10 1");
    w.ok("ofd 0 ex 11 1");
    v.blocks("ofd 0 ex 11 1 wait");
    w.blocks("ofd 0 ex 10 1 wait");
}

#[test]
fn signal_ends_a_wait_that_the_mount_cannot_see() {
    require!(Fuse, UtilLinux);
    let cluster = Cluster::start(1);
    let mount = Mount::blind(&["--nodes", &cluster.addresses()]);
    File::create(mount.path().join("f")).unwrap();
    let mut holder = Locker::on(&mount.path().join("f"));
    holder.ok("flock 0 ex");

    let mut waiter = Locker::on(&mount.path().join("f"));
    waiter.blocks("flock 0 ex wait");
    send_signal(waiter.pid(), libc::SIGKILL);

    wait_until(KILL_TIMEOUT, "the killed process is gone", || waiter.has_exited());
}

#[test]
fn waiter_can_be_killed_and_interrupted() {
    require!(Fuse);
    let (_cluster, a, b) = two_mounts(1);
    for family in ["flock 0 ex", "fcntl 0 ex 0 0"] {
        let mut holder = Locker::on(&a.path().join("f"));
        holder.ok(family);
        let wait = format!("{family} wait");
        let mut killed = Locker::on(&b.path().join("f"));
        killed.blocks(&wait);
        send_signal(killed.pid(), libc::SIGKILL);
        wait_until(KILL_TIMEOUT, "the killed process is gone", || killed.has_exited());

        // A handled signal interrupts the wait only if it is delivered to the waiting thread.
        let mut handled = Locker::on(&b.path().join("f"));
        let thread: i32 = handled.ok("handle").parse().unwrap();
        handled.blocks(&wait);
        send_signal(handled.pid(), libc::SIGUSR1);
        assert_eq!(handled.reply(BLOCKED_AFTER), None, "another thread handles the signal");
        // SAFETY: takes no pointers. The child has not been reaped, so its PID is valid.
        unsafe { libc::syscall(libc::SYS_tgkill, handled.pid(), thread, libc::SIGUSR1) };
        assert_eq!(handled.reply(REPLY_TIMEOUT), Some(Err(libc::EINTR)));
        // A signal without a handler.
        let mut ended = Locker::on(&b.path().join("f"));
        ended.blocks(&wait);
        send_signal(ended.pid(), libc::SIGTERM);
        wait_until(REPLY_TIMEOUT, "the signaled process has exited", || ended.has_exited());
        let status = ended.child.0.wait().expect("child process");
        assert_eq!(status.signal(), Some(libc::SIGTERM));

        // SIGSTOP and SIGCONT restart the call transparently.
        let mut stopped = Locker::on(&b.path().join("f"));
        stopped.blocks(&wait);
        send_signal(stopped.pid(), libc::SIGSTOP);
        let state = format!("/proc/{}/stat", stopped.pid());
        wait_until(REPLY_TIMEOUT, "the process is stopped", || {
            std::fs::read_to_string(&state).is_ok_and(|stat| stat.contains(") T "))
        });
        send_signal(stopped.pid(), libc::SIGCONT);
        assert_eq!(stopped.reply(BLOCKED_AFTER), None, "the call is still blocked");
        holder.ok(&family.replace("ex", "un"));
        assert_eq!(
            stopped.reply(REPLY_TIMEOUT),
            Some(Ok("ok".into())),
            "canceled waiters must not get the lock"
        );
        // The interrupted process can try again.
        stopped.kill();
        handled.ok(&wait);
    }
}

/// A cgroup (v2) that is removed on drop.
struct Cgroup(PathBuf);

impl Cgroup {
    fn new() -> Self {
        let name = format!("dfs-locks-{}", std::process::id());
        let group = dfs_test_support::cgroup_root().expect("cgroup v2").join(name);
        std::fs::create_dir(&group).unwrap();
        Cgroup(group)
    }

    fn set(&self, file: &str, value: u32) {
        std::fs::write(self.0.join(file), value.to_string()).unwrap();
    }
}

impl Drop for Cgroup {
    fn drop(&mut self) {
        let _ = std::fs::remove_dir(&self.0);
    }
}

/// `docker pause` freezes a container's cgroup in this way.
#[test]
fn waiter_survives_cgroup_freeze() {
    require!(Fuse, Cgroups);
    let (_cluster, a, b) = two_mounts(1);
    let group = Cgroup::new();
    let mut holder = Locker::on(&a.path().join("f"));
    holder.ok("flock 0 ex");
    let mut waiting = Locker::on(&b.path().join("f"));
    waiting.blocks("flock 0 ex wait");
    group.set("cgroup.procs", waiting.pid());
    group.set("cgroup.freeze", 1);
    wait_until(REPLY_TIMEOUT, "the process is frozen", || {
        let events = std::fs::read_to_string(group.0.join("cgroup.events")).unwrap();
        events.contains("frozen 1")
    });
    group.set("cgroup.freeze", 0);
    assert_eq!(waiting.reply(BLOCKED_AFTER), None, "the call is still blocked");
    holder.ok("flock 0 un");
    assert_eq!(waiting.reply(REPLY_TIMEOUT), Some(Ok("ok".into())));
}

#[test]
fn killed_mount_loses_locks_after_lease() {
    require!(Fuse);
    let (cluster, a, mut b) = two_mounts(1);
    // Use two files. If mount `b` locked one file twice, it would request a write delegation. Once
    // `b` is killed, even a non-blocking lock on that file would wait for `b`'s lease to expire.
    let [mut x, mut other] = ["f", "g"].map(|name| Locker::on(&a.path().join(name)));
    let mut y = Locker::on(&b.path().join("f"));
    let mut z = Locker::on(&b.path().join("g"));
    y.ok("flock 0 ex");
    z.ok("fcntl 0 ex 0 10");
    b.signal(libc::SIGKILL);
    b.wait(REPLY_TIMEOUT);
    x.fails("flock 0 ex", libc::EWOULDBLOCK);
    x.ok("flock 0 ex wait");
    other.ok("fcntl 0 ex 0 10");
    // A new mount works, and respects the new lock.
    let c = Mount::new(&cluster);
    Locker::on(&c.path().join("f")).fails("flock 0 ex", libc::EWOULDBLOCK);
}

/// Writes and locks a file, leaving its tail unsynced. Returns the synced data and the lock holder.
fn write_and_lock(path: &Path, lock: &str) -> (Vec<u8>, Locker) {
    let synced = random_bytes(lock.len() as u64, 300_000);
    let mut file = File::create(path).unwrap();
    file.write_all(&synced).unwrap();
    file.sync_all().unwrap();
    let mut locker = Locker::on(path);
    locker.ok(lock);
    file.write_all(b"an unsynced tail").unwrap();
    (synced, locker)
}

#[test]
fn dirty_locked_files_are_released_within_lease() {
    require!(Fuse);
    let slack = Duration::from_secs(3);
    let limit = dfs_proto::limits::SESSION_LEASE + 2 * dfs_proto::limits::SESSION_MARGIN + slack;
    dfs_test_support::assert_fast(
        limit,
        "acquiring a dead mount's locks",
        take_over_from_a_killed_mount,
    );
}

fn take_over_from_a_killed_mount() -> Duration {
    let (_cluster, a, mut b) = two_mounts(3);
    let files: Vec<(&str, &str)> = vec![("flocked", "flock 0 ex"), ("ranged", "fcntl 0 ex 0 10")];
    let kept: Vec<(Vec<u8>, Locker)> =
        files.iter().map(|(name, lock)| write_and_lock(&b.path().join(name), lock)).collect();
    b.signal(libc::SIGKILL);
    b.wait(REPLY_TIMEOUT);
    let started = Instant::now();
    for ((name, lock), (synced, _)) in files.iter().zip(&kept) {
        let path = a.path().join(name);
        let mut locker = Locker::on(&path);
        locker.ok(&format!("{lock} wait"));
        let found = std::fs::read(&path).expect("readable");
        assert!(found.starts_with(synced), "{name}: synced data survives");
        let mut file = File::options().read(true).write(true).open(&path).expect("writable");
        file.write_all(b"new").and_then(|()| file.sync_all()).expect("written and synced");
        assert!(
            std::fs::read(&path).expect("readable") == [b"new", &found[3..]].concat(),
            "{name}"
        );
    }
    started.elapsed()
}

#[test]
fn lost_lock_causes_eio() {
    require!(Fuse);
    let (cluster, a, _) = two_mounts(1);
    let b = Mount::impatient(&cluster);
    let mut x = Locker::on(&a.path().join("f"));
    let mut y = Locker::on(&b.path().join("f"));
    y.ok("fcntl 0 ex 0 10");
    y.ok(&format!("open 1 rw {}", b.path().join("g").display()));
    b.signal(libc::SIGSTOP);
    x.start("fcntl 0 ex 0 10 wait");
    assert_eq!(
        x.reply(2 * dfs_proto::limits::SESSION_LEASE),
        Some(Ok("ok".into())),
        "others wait no longer than the lease"
    );
    b.signal(libc::SIGCONT);
    wait_until(REPLY_TIMEOUT, "the descriptor whose lock was lost fails", || {
        y.request("read 0") == Err(libc::EIO)
    });
    y.fails("fcntl 0 ex 20 1", libc::EIO);
    y.ok("read 1");
    y.ok("close 0");
    y.ok(&format!("open 0 rw {}", b.path().join("f").display()));
    y.ok("read 0");
    y.fails("fcntl 0 ex 0 10", libc::EAGAIN);
    x.ok("close 0");
    y.ok("fcntl 0 ex 0 10");
}

#[test]
fn locks_and_waiters_survive_failover() {
    require!(Fuse);
    let (mut cluster, a, b) = two_mounts(3);
    let mut x = Locker::on(&a.path().join("f"));
    let mut y = Locker::on(&b.path().join("f"));
    x.ok("flock 0 ex");
    y.ok("fcntl 0 ex 0 10");
    let mut waiters: Vec<Locker> =
        (0..4).map(|at| Locker::on(&[&a, &b][at % 2].path().join("f"))).collect();
    waiters.iter_mut().for_each(|waiter| waiter.blocks("flock 0 ex wait"));
    let mut killed = Locker::on(&b.path().join("f"));
    killed.blocks("flock 0 ex wait");
    let leader = cluster.leader();
    // Suspend a follower as well, so that there is no quorum.
    let silent = cluster.nodes.iter().position(|node| node.id != leader).expect("three nodes");
    cluster.nodes[silent].signal(libc::SIGSTOP);
    cluster.node(&leader).kill();
    // A waiter can be killed while there is no leader.
    send_signal(killed.pid(), libc::SIGKILL);
    wait_until(KILL_TIMEOUT, "the killed process is gone", || killed.has_exited());
    cluster.nodes[silent].signal(libc::SIGCONT);
    // The locks are still held under the new leader.
    let mut fresh = Locker::on(&b.path().join("f"));
    fresh.fails("flock 0 ex", libc::EWOULDBLOCK);
    fresh.fails("fcntl 0 sh 0 1", libc::EAGAIN);
    assert!(
        waiters.iter().all(|waiter| waiter.replies.try_recv().is_err()),
        "a held lock was granted again"
    );
    x.ok("flock 0 un");
    // Every waiter gets the lock in turn, but the order may have changed.
    for _ in 0..4 {
        let mut got = None;
        wait_until(REPLY_TIMEOUT, "the next waiter has the lock", || {
            got = waiters.iter().position(|waiter| waiter.replies.try_recv().is_ok());
            got.is_some()
        });
        let mut holder = waiters.remove(got.expect("just found"));
        fresh.fails("flock 0 sh", libc::EWOULDBLOCK);
        assert!(
            waiters.iter().all(|waiter| waiter.replies.try_recv().is_err()),
            "two waiters got the exclusive lock"
        );
        holder.ok("close 0");
    }
    wait_until(REPLY_TIMEOUT, "the lock is free", || fresh.request("flock 0 ex").is_ok());
}
