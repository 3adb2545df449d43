//! Renames that race across mounts have one winner, and no application sees `ESTALE` because of
//! the means by which the mount achieves that.

use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::os::fd::AsRawFd;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::Barrier;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering::SeqCst};
use std::time::Duration;

use dfs_proto::random::Random;
use dfs_test_support::posix::rename2;
use dfs_test_support::{Cluster, Mount, SetOnDrop, require};
use nix::fcntl::{OFlag, open, openat};
use nix::sys::stat::Mode;
use nix::sys::wait::{WaitPidFlag, waitpid};
use nix::unistd::Pid;

const JOBS: usize = 15;

/// Three mounts of one cluster.
struct Mounts {
    mounts: [Mount; 3],
    _cluster: Cluster,
}

impl Mounts {
    fn new(mount: fn(&[&str]) -> Mount) -> Self {
        let cluster = Cluster::start(1);
        let mounts = [(); 3].map(|()| mount(&["--nodes", &cluster.addresses()]));
        Mounts { mounts, _cluster: cluster }
    }

    /// Creates a directory, and returns its path on each mount.
    fn directory(&self, name: &str) -> [PathBuf; 3] {
        let paths = self.mounts.each_ref().map(|mount| mount.path().join(name));
        fs::create_dir(&paths[0]).unwrap();
        paths
    }
}

/// Runs `work` on `count` threads per mount, and returns their results.
fn on_workers<T: Send>(
    roots: &[PathBuf],
    count: usize,
    work: impl Fn(&Path) -> T + Sync,
) -> Vec<T> {
    std::thread::scope(|scope| {
        let roots = roots.iter().cycle().take(count * roots.len());
        let workers: Vec<_> = roots.map(|root| scope.spawn(|| work(root))).collect();
        workers.into_iter().map(|worker| worker.join().unwrap()).collect()
    })
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Job {
    File,
    Directory,
    HardLink,
    /// A file whose target exists.
    Replacement,
}

fn claim_jobs(mounts: &Mounts, kind: Job, target: &str, workers: usize) {
    let name = format!("{kind:?}-{}-{workers}", target.len());
    let roots = mounts.directory(&name);
    for directory in ["new", "cur", "tmp"] {
        fs::create_dir(roots[0].join(directory)).unwrap();
    }
    for job in 0..JOBS {
        let path = |prefix: &str| roots[0].join(format!("{prefix}{job}"));
        match kind {
            Job::Directory => fs::create_dir(path("new/")).unwrap(),
            _ => fs::write(path("new/"), "job").unwrap(),
        }
        match kind {
            Job::HardLink => fs::hard_link(path("new/"), path("tmp/")).unwrap(),
            Job::Replacement => fs::write(path(target), "old").unwrap(),
            _ => {}
        }
    }
    let together = Barrier::new(roots.len() * workers);
    let results = on_workers(&roots, workers, |root| {
        let claim = |job| {
            let path = |prefix: &str| root.join(format!("{prefix}{job}"));
            // Let the kernel cache some of the names.
            if job % 2 == 0 {
                _ = ["tmp/", target, "new/"].map(|prefix| path(prefix).exists());
            }
            together.wait();
            fs::rename(path("new/"), path(target)).map_err(|error| error.kind())?;
            if kind == Job::HardLink {
                // After this, the timestamps no longer show the rename.
                fs::write(path(target), "claimed").unwrap();
            }
            Ok(())
        };
        (0..JOBS).map(claim).collect::<Vec<_>>()
    });
    for job in 0..JOBS {
        let mut outcomes: Vec<_> = results.iter().map(|results| results[job]).collect();
        outcomes.retain(|outcome| *outcome != Err(ErrorKind::NotFound));
        assert_eq!(outcomes, [Ok(())], "job {job} of {name}");
    }
}

fn claim_all_kinds(mounts: &Mounts) {
    for kind in [Job::File, Job::Directory, Job::HardLink, Job::Replacement] {
        for (target, workers) in [("cur/", 1), ("cur/", 3), ("new/claimed-", 2)] {
            claim_jobs(mounts, kind, target, workers);
        }
    }
}

#[test]
fn each_job_is_claimed_once() {
    require!(Fuse);
    claim_all_kinds(&Mounts::new(Mount::with));
}

#[test]
fn each_job_is_claimed_once_by_hidden_workers() {
    require!(Fuse);
    claim_all_kinds(&Mounts::new(Mount::blind));
}

/// The file keeps moving, so a repeated rename often races again.
#[test]
fn renaming_back_and_forth_is_atomic() {
    require!(Fuse);
    const ROUNDS: usize = 60;
    for (mount, workers) in [(Mount::with as fn(&[&str]) -> _, 3), (Mount::blind, 3)] {
        let mounts = Mounts::new(mount);
        let roots = mounts.directory("tokens");
        for name in ["free", "left", "right"] {
            fs::write(roots[0].join(name), name).unwrap();
        }
        let holders = AtomicUsize::new(0);
        on_workers(&roots, workers, |root| {
            for _ in 0..ROUNDS {
                match fs::rename(root.join("free"), root.join("taken")) {
                    Ok(()) => {
                        assert_eq!(holders.fetch_add(1, SeqCst), 0, "two workers have the token");
                        fs::metadata(root.join("taken")).unwrap();
                        holders.fetch_sub(1, SeqCst);
                        fs::rename(root.join("taken"), root.join("free")).unwrap();
                    }
                    Err(error) => assert_eq!(error.kind(), ErrorKind::NotFound),
                }
            }
        });
        for expected in ["right", "left"].repeat(4) {
            on_workers(&roots, workers, |root| {
                for _ in 0..5 {
                    rename2(&root.join("left"), &root.join("right"), libc::RENAME_EXCHANGE)
                        .unwrap();
                }
            });
            assert_eq!(fs::read_to_string(roots[0].join("left")).unwrap(), expected);
        }
    }
}

type Call = fn(&Path) -> io::Result<()>;

fn exists(result: io::Result<()>) -> io::Result<()> {
    Some(result.unwrap_err()).filter(|it| it.kind() != ErrorKind::AlreadyExists).map_or(Ok(()), Err)
}

/// Calls on an existing file, which they may remove.
const CALLS: [(&str, Call); 11] = [
    ("stat", |path| fs::metadata(path).map(drop)),
    ("open", |path| fs::read(path).map(drop)),
    ("create", |path| fs::write(path, "new")),
    ("exclusive create", |path| exists(File::create_new(path).map(drop))),
    ("mkdir", |path| exists(fs::create_dir(path))),
    ("link to it", |path| exists(fs::hard_link(path.with_file_name("other2"), path))),
    ("O_PATH", |path| {
        let file = File::options().read(true).custom_flags(libc::O_PATH).open(path)?;
        assert_eq!(file.metadata()?.ino(), fs::metadata(path)?.ino());
        fs::read(format!("/proc/self/fd/{}", file.as_raw_fd())).map(drop)
    }),
    ("openat", |path| {
        let directory = File::open(path.parent().unwrap())?;
        directory.metadata()?;
        Ok(openat(&directory, path.file_name().unwrap(), OFlag::O_RDONLY, Mode::empty())
            .map(drop)?)
    }),
    ("link", |path| fs::hard_link(path, path.with_file_name("link"))),
    ("unlink", |path| fs::remove_file(path)),
    ("rename", |path| fs::rename(path, path.with_file_name("other2"))),
];

fn call_after_remote_renames(mounts: &Mounts) {
    for (name, call) in CALLS {
        let [remote, local, _] = mounts.directory(name);
        fs::create_dir_all(remote.join("a0/b0")).unwrap();
        for file in ["a0/b0/file0", "a0/b0/other0"] {
            fs::write(remote.join(file), "data").unwrap();
            fs::read(local.join(file)).unwrap();
        }
        for next in 1..=2 {
            let mut directory = remote.clone();
            for part in ["a", "b", "file", "other"] {
                let path = |number| directory.join(format!("{part}{number}"));
                fs::rename(path(next - 1), path(next)).unwrap();
                directory = if path(next).is_dir() { path(next) } else { directory };
            }
            // The first path has been looked up completely when the second one is used.
            let path = local.join(format!("a{next}/b{next}/file{next}"));
            let result = if next == 1 { File::open(path).map(drop) } else { call(&path) };
            result.unwrap_or_else(|error| panic!("{name} {next}: {error}"));
        }
    }
}

#[test]
fn calls_succeed_after_remote_renames() {
    require!(Fuse);
    for mount in [Mount::with, Mount::blind] {
        call_after_remote_renames(&Mounts::new(mount));
    }
}

/// Stops the threads that remove dentries for a while. A signal would stop all threads.
/// Returns their number.
fn starve_notifiers(mount: &Mount) -> usize {
    let ptrace = |request, thread: i32| {
        // SAFETY: these requests take no pointers.
        assert_eq!(unsafe { libc::ptrace(request, thread, 0usize, 0usize) }, 0);
    };
    let threads = fs::read_dir(format!("/proc/{}/task", mount.pid())).unwrap().flatten();
    let notifiers: Vec<i32> = threads
        .filter(|it| fs::read(it.path().join("comm")).is_ok_and(|name| name == b"notify-names\n"))
        .map(|it| it.file_name().to_str().unwrap().parse().unwrap())
        .collect();
    for thread in &notifiers {
        ptrace(libc::PTRACE_SEIZE, *thread);
        ptrace(libc::PTRACE_INTERRUPT, *thread);
    }
    std::thread::sleep(Duration::from_millis(80));
    for &thread in &notifiers {
        waitpid(Pid::from_raw(thread), Some(WaitPidFlag::__WALL)).unwrap();
        ptrace(libc::PTRACE_DETACH, thread);
    }
    notifiers.len()
}

/// Runs `calls` on mounts in other PID namespaces, of which the second is slow to remove dentries.
fn with_starved_notifiers(calls: fn(&Mounts)) {
    let mounts = Mounts::new(Mount::blind);
    std::thread::scope(|scope| {
        let calls = scope.spawn(|| calls(&mounts));
        let mut starved = starve_notifiers(&mounts.mounts[1]);
        while !calls.is_finished() {
            std::thread::sleep(Duration::from_millis(10));
            starved += starve_notifiers(&mounts.mounts[1]);
        }
        assert!(starved > 0, "no notifier thread was found");
    });
}

#[test]
fn calls_succeed_after_remote_renames_while_notifiers_starve() {
    require!(Fuse);
    with_starved_notifiers(call_after_remote_renames);
}

/// Linux does not repeat this call, so not even its first lookup may fail.
#[test]
fn mkdir_finds_a_renamed_file_while_notifiers_starve() {
    require!(Fuse);
    with_starved_notifiers(|mounts| {
        let [remote, local, _] = mounts.directory("shared");
        fs::write(remote.join("0"), "data").unwrap();
        for job in 0..3 * JOBS {
            let [old, new] = [job, job + 1].map(|name| name.to_string());
            fs::rename(remote.join(old), remote.join(&new)).unwrap();
            exists(fs::create_dir(local.join(new))).unwrap();
        }
    });
}

#[test]
fn calls_during_remote_renames_succeed_or_find_nothing() {
    require!(Fuse);
    for mount in [Mount::with, Mount::blind] {
        let mounts = Mounts::new(mount);
        let [remote, local, _] = mounts.directory("storm");
        fs::write(remote.join("0"), "data").unwrap();
        let (name, done) = (AtomicUsize::new(0), AtomicBool::new(false));
        let use_names = |root: &Path| {
            for (round, (call, run)) in (0..).zip(CALLS[..2].iter().cycle()) {
                let path = root.join((name.load(SeqCst) + round % 3 % 2).to_string());
                if let Err(error) = run(&path) {
                    assert_eq!(error.kind(), ErrorKind::NotFound, "{call}");
                }
                if done.load(SeqCst) {
                    break;
                }
            }
        };
        std::thread::scope(|scope| {
            let _done = SetOnDrop(&done);
            scope.spawn(|| on_workers(std::slice::from_ref(&local), 3, use_names));
            for old in 0..150 {
                let [from, to] = [old, old + 1].map(|name| remote.join(name.to_string()));
                fs::rename(from, to).unwrap();
                name.store(old + 1, SeqCst);
            }
        });
    }
}

/// The failed mkdir looks like the first half of a rename.
#[test]
fn hidden_thread_can_use_a_directory_that_was_just_renamed() {
    require!(Fuse);
    let mounts = Mounts::new(Mount::blind);
    let [remote, local, _] = mounts.directory("shared");
    for job in 0..JOBS {
        let [old, new] = ["old", "new"].map(|prefix| format!("{prefix}{job}"));
        fs::create_dir(remote.join(&old)).unwrap();
        exists(fs::create_dir(local.join(&old))).unwrap();
        fs::rename(remote.join(&old), remote.join(&new)).unwrap();
        let directory = open(&local.join(new), OFlag::O_PATH, Mode::empty()).unwrap();
        openat(&directory, "file", OFlag::O_CREAT | OFlag::O_WRONLY, Mode::S_IRWXU).unwrap();
    }
}

/// Linux repeats a call only once, but it may lose a create race and then meet a renamed file.
#[test]
fn calls_on_contended_names_succeed_or_find_nothing() {
    require!(Fuse);
    let mounts = Mounts::new(Mount::with);
    let seeds = AtomicU64::new(0);
    on_workers(&mounts.directory("contended"), 2, |root| {
        let mut random = Random::new(seeds.fetch_add(1, SeqCst));
        for _ in 0..1000 {
            let [one, another] = [(); 2].map(|()| root.join(random.below(3).to_string()));
            let (call, result) = match random.below(6) {
                0 | 1 => ("create", File::create(&one).map(drop)),
                2..5 => ("rename", fs::rename(&one, &another)),
                _ => ("stat", fs::metadata(&one).map(drop)),
            };
            if let Err(error) = result {
                assert_eq!(error.kind(), ErrorKind::NotFound, "{call}");
            }
        }
    });
}

/// Linux must move the directory's dentry while the rename keeps it from doing so.
#[test]
fn directory_that_another_mount_has_moved_can_be_claimed() {
    require!(Fuse);
    let mounts = Mounts::new(Mount::with);
    let [remote, local, _] = mounts.directory("queue");
    for directory in ["tmp", "new", "cur"] {
        fs::create_dir(remote.join(directory)).unwrap();
    }
    for job in 0..JOBS {
        let path = |root: &Path, directory: &str| root.join(format!("{directory}/{job}"));
        fs::create_dir(path(&remote, "tmp")).unwrap();
        fs::metadata(path(&local, "tmp")).unwrap();
        fs::rename(path(&remote, "tmp"), path(&remote, "new")).unwrap();
        fs::rename(path(&local, "new"), path(&local, "cur")).unwrap();
    }
}
