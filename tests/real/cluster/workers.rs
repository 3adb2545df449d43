//! Applications that use the library fork, pause, vanish and are interrupted.

use std::io::{self, ErrorKind, Read, Write};
use std::os::unix::fs::FileExt;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use dfs::client::Options;
use dfs::{Client, FileSystem, OpenOptions};
use dfs_client::blocking::bindings::{Settings, connect, errno};
use dfs_client::blocking::interruption::interruptible;
use dfs_test_support::{Cluster, SetOnDrop, random_bytes, resident_bytes, wait_until};
use nix::sys::signal::{Signal, kill, raise};
use nix::sys::wait::{WaitPidFlag, WaitStatus, waitpid};
use nix::unistd::{ForkResult, Pid};

use super::library::{file_system, settings};

/// Runs the current test in a new process, whose children inherit nothing from other tests.
fn in_own_process(test: fn() -> io::Result<()>) {
    if std::env::var_os("DFS_IS_CHILD").is_some() {
        return test().unwrap();
    }
    let mut child = Command::new(std::env::current_exe().unwrap());
    child.args([std::thread::current().name().unwrap(), "--exact", "--nocapture"]);
    let output = child.env("DFS_IS_CHILD", "1").output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    assert!(String::from_utf8_lossy(&output.stdout).contains("1 passed"));
}

/// Runs `work` in a child that exits without destructors.
fn fork(work: impl FnOnce() -> io::Result<()>) -> Pid {
    // SAFETY: the other threads only use the library, whose behavior after a fork is under test.
    if let ForkResult::Parent { child } = unsafe { nix::unistd::fork() }.unwrap() {
        return child;
    }
    nix::unistd::alarm::set(120);
    let result = catch_unwind(AssertUnwindSafe(|| work().unwrap()));
    // SAFETY: has no preconditions.
    unsafe { libc::_exit(result.is_err().into()) }
}

fn join(child: Pid) {
    assert_eq!(waitpid(child, None), Ok(WaitStatus::Exited(child, 0)));
}

fn sockets() -> usize {
    let links = std::fs::read_dir("/proc/self/fd").unwrap().flat_map(|it| it?.path().read_link());
    links.filter(|target| target.to_string_lossy().starts_with("socket:")).count()
}

#[test]
fn children_of_a_busy_parent_get_their_own_sessions() {
    in_own_process(|| {
        let cluster = Cluster::start(1);
        let others = sockets();
        let fs = file_system(&cluster);
        let data = random_bytes(1, 50_000);
        fs.write("/data", &data)?;
        let reader = fs.open("/data")?;
        fs.remove("/data")?;
        let log = fs.open_with("/log", OpenOptions::new().append(true).create(true))?;
        let mut writer = Some(fs.create("/buffered")?);
        writer.as_mut().unwrap().write_all(b"parent")?;
        let is_done = AtomicBool::new(false);
        std::thread::scope(|scope| {
            let _done = SetOnDrop(&is_done);
            for _ in 0..2 {
                scope.spawn(|| {
                    while !is_done.load(Ordering::Relaxed) {
                        _ = (&reader).read(&mut [0]).unwrap();
                    }
                });
            }
            for round in 0..8 {
                (&log).write_all(b"x").unwrap();
                join(fork(|| {
                    assert_eq!(sockets(), others);
                    assert_eq!(errno(&(&log).write(b"child").unwrap_err()), libc::EBADF);
                    let mut writer = writer.take().unwrap();
                    assert!(round % 2 == 0 || writer.flush().is_err());
                    drop(writer);
                    let mut rest = Vec::new();
                    (&reader).read_to_end(&mut rest)?;
                    assert!(data.ends_with(&rest));
                    join(fork(|| reader.read_exact_at(&mut [0; 50_000], 0)));
                    fs.write("/result", [round])
                }));
                assert_eq!(fs.read("/result").unwrap(), [round]);
            }
        });
        assert_eq!(fs.read("/buffered")?, b"");
        drop(writer);
        assert_eq!((fs.read("/buffered")?, fs.read("/log")?), (b"parent".into(), vec![b'x'; 8]));

        let mut last = Some((fs, reader, log));
        join(fork(|| last.take().map(drop).ok_or(ErrorKind::Other.into())));
        last.unwrap().1.read_exact_at(&mut [0; 50_000], 0)
    });
}

#[test]
fn silent_workers_are_evicted_and_paused_ones_continue() {
    in_own_process(|| {
        let cluster = Cluster::start(1);
        let nodes = [cluster.addresses().parse().unwrap()];
        let fs = file_system(&cluster);
        fs.write("/removed", random_bytes(1, 4 << 20))?;
        fs.write("/kept", "kept")?;
        join(fork(|| fs.open("/removed").map(std::mem::forget)));
        let paused = fork(|| {
            let plain = Client::connect(&nodes, Options::default())?;
            let fs = FileSystem::from(Client::connect(&nodes, Options::default())?);
            let (removed, kept) = (fs.open("/removed")?, fs.open("/kept")?);
            let mut log = fs.open_with("/log", OpenOptions::new().append(true).create(true))?;
            log.write_all(b"before,")?;
            let mut writer = file_system(&cluster).create("/stream")?;
            writer.write_all(&[1; 100_000])?;
            raise(Signal::SIGSTOP)?;
            log.write_all(b"after")?;
            writer.flush()?;
            assert_eq!(io::read_to_string(kept)?, "kept");
            assert_eq!(errno(&removed.read_at(&mut [0], 0).unwrap_err()), libc::ESTALE);
            assert!(!fs.client().is_over());
            Ok(plain.metadata(b"/kept").map(drop)?)
        });
        let stopped = waitpid(paused, Some(WaitPidFlag::WUNTRACED))?;
        assert_eq!(stopped, WaitStatus::Stopped(paused, Signal::SIGSTOP));
        fs.remove("/removed")?;
        let evicted = catch_unwind(AssertUnwindSafe(|| {
            wait_until(Duration::from_secs(60), "the evictions", || {
                let sessions = fs.client().status().unwrap().sessions;
                sessions <= 2 && fs.client().space().unwrap().used < 1 << 20
            })
        }));
        kill(paused, Signal::SIGCONT)?;
        join(paused);
        assert!(evicted.is_ok());
        assert_eq!(fs.read("/log")?, b"before,after");
        assert!(fs.read("/stream")? == [1; 100_000]);
        Ok(())
    });
}

#[test]
fn an_idle_client_takes_less_than_two_mebibytes() {
    in_own_process(|| {
        let cluster = Cluster::start(1);
        let used = || {
            let fs = file_system(&cluster);
            fs.write("/file", [1; 4096]).and_then(|()| fs.read("/file")).map(|_| fs)
        };
        let _first = used()?;
        let before = resident_bytes(std::process::id());
        let _clients = (0..16).map(|_| used()).collect::<io::Result<Vec<_>>>()?;
        let each = resident_bytes(std::process::id()).saturating_sub(before) / 16;
        eprintln!("{each} bytes per client");
        assert!(each < 2 << 20);
        Ok(())
    });
}

#[test]
fn an_interruption_abandons_only_its_own_call() -> io::Result<()> {
    let cluster = Cluster::start(1);
    let options = Options { op_timeout: Duration::from_secs(100), ..Options::default() };
    let settings = Settings { options, ..settings(&cluster) };
    let fs = connect(settings.clone())?;
    fs.write("/file", "content")?;
    cluster.nodes[0].pause();
    std::thread::scope(|scope| {
        let other = scope.spawn(|| fs.read("/file"));
        let calls: [&dyn Fn() -> Option<io::Error>; 4] = [
            &|| fs.read("/file").err(),
            &|| fs.create("/new").err(),
            &|| fs.write_many(&[("/new", "x"); 200]).pop()?.err(),
            &|| connect(settings.clone()).err(),
        ];
        let errors = calls.map(|call| {
            let mut answers = vec![true, false];
            interruptible(move || answers.pop().unwrap(), call).as_ref().map(errno)
        });
        cluster.nodes[0].resume();
        assert_eq!(errors, [Some(libc::EINTR); 4]);
        assert_eq!(other.join().unwrap().unwrap(), b"content");
    });
    assert_eq!(fs.read_dir("/")?.count(), 1);
    Ok(())
}

#[test]
fn an_outage_is_not_a_missing_file() -> io::Result<()> {
    let mut cluster = Cluster::start(1);
    let options = Options { op_timeout: Duration::from_secs(3), ..Options::default() };
    let settings = Settings { options, ..settings(&cluster) };
    let fs = connect(settings.clone())?;
    cluster.nodes[0].kill();
    // With a timeout for each window, these would take a quarter of an hour.
    let files = Vec::from_iter((0..20_000).map(|index| (format!("/{index}"), "")));
    let calls: [&(dyn Fn() -> Option<io::Error> + Sync); 6] = [
        &|| fs.exists("/a").err(),
        &|| fs.exists("/a/../b").err(),
        &|| fs.read_dir("/a").err(),
        &|| fs.read_many(&vec!["/a"; files.len()]).pop()?.err(),
        &|| fs.write_many(&files).pop()?.err(),
        &|| connect(settings.clone()).err(),
    ];
    std::thread::scope(|scope| {
        for call in calls.map(|call| scope.spawn(call)) {
            let error = call.join().unwrap().unwrap();
            assert!(matches!(errno(&error), libc::EIO | libc::ETIMEDOUT), "{error}");
            assert!(error.to_string().contains("cannot reach"), "{error}");
        }
    });
    let without_key = Settings { secret_file: Some(cluster.temp.path().join("key")), ..settings };
    assert_eq!(errno(&connect(without_key).unwrap_err()), libc::EINVAL);
    Ok(())
}
