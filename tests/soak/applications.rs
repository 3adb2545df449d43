//! Runs git, SQLite and fio on both mounts during the soak test. Each verifies its own data.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use dfs_test_support::mixed_bytes;

use crate::monitor::{PROGRAM_TIMEOUT, Run};

/// Pause between two rounds of the same program.
const PAUSE: Duration = Duration::from_millis(150);
const COMMITS_PER_GC: u64 = 8;
const COMMITS_PER_REPOSITORY: u64 = 24;
/// SQLite's busy timeout. The writer on the other mount may hold the lock for the whole duration of
/// a fault.
const BUSY_MS: u128 = PROGRAM_TIMEOUT.as_millis();

/// The running programs and their expected results.
pub struct Programs {
    threads: Vec<std::thread::JoinHandle<()>>,
    git: Arc<Git>,
    /// Transactions acknowledged, by writer.
    added: Vec<Arc<AtomicU64>>,
}

/// State shared by the committing and the verifying thread.
#[derive(Default)]
struct Git {
    /// Keeps a repository from changing during `git fsck`, which would report objects created after
    /// its initial scan as missing.
    repositories: Mutex<()>,
    /// Upper 32 bits: the number of the newest repository. Lower 32 bits: how many commits it has.
    newest: AtomicU64,
    /// The number of the repository that the other mount last began to read. An outage can keep
    /// `git log` there while several newer ones are created.
    in_use: AtomicU64,
}

impl Git {
    fn set_newest(&self, repository: u64, commits: u64) {
        self.newest.store(repository << 32 | commits, Ordering::SeqCst);
    }

    fn newest(&self) -> (u64, u64) {
        let newest = self.newest.load(Ordering::SeqCst);
        (newest >> 32, newest & u64::from(u32::MAX))
    }
}

impl Programs {
    pub fn start(run: &Arc<Run>, mounts: &[PathBuf]) -> Self {
        let mut programs = Programs { threads: Vec::new(), git: Arc::default(), added: Vec::new() };
        let a = &mounts[0];
        let b = &mounts[1];
        let git = programs.git.clone();
        programs.spawn(run, a, move |run, root| commit(run, root, &git));
        let git = programs.git.clone();
        programs.spawn(run, b, move |run, root| verify_commits(run, root, &git));
        if let Err(what) = sqlite(
            run,
            a,
            "CREATE TABLE counter(writer INTEGER PRIMARY KEY, n INTEGER); CREATE TABLE entry(text \
            TEXT);",
        ) {
            run.fail(what);
        }
        for (writer, root) in mounts.iter().enumerate() {
            let added = Arc::new(AtomicU64::new(0));
            programs.added.push(added.clone());
            programs.spawn(run, root, move |run, root| run_transactions(run, root, writer, &added));
        }
        for (index, (own, other)) in [(a, b), (b, a)].into_iter().enumerate() {
            let other = other.clone();
            programs.spawn(run, own, move |run, root| write_and_verify(run, root, &other, index));
        }
        programs
    }

    fn spawn(
        &mut self,
        run: &Arc<Run>,
        root: &Path,
        work: impl FnOnce(&Run, &Path) -> Result<(), String> + Send + 'static,
    ) {
        let run = run.clone();
        let root = root.to_path_buf();
        self.threads.push(std::thread::spawn(move || {
            work(&run, &root).unwrap_or_else(|what| run.fail(what))
        }));
    }

    pub fn is_finished(&self) -> bool {
        self.threads.iter().all(|thread| thread.is_finished())
    }

    /// Runs each program's integrity check through the mount at `root`. All programs must have
    /// finished.
    pub fn verify(self, run: &Run, root: &Path) {
        for thread in self.threads {
            if thread.join().is_err() {
                run.fail("a thread that runs programs panicked".to_string());
            }
        }
        let added: u64 = self.added.iter().map(|added| added.load(Ordering::Relaxed)).sum();
        let check = || -> Result<(), String> {
            check_database(run, root)?;
            let sums =
                sqlite(run, root, "SELECT sum(n) FROM counter; SELECT count(*) FROM entry;")?;
            if sums != format!("{added}\n{added}\n") {
                return Err(format!(
                    "{added} transactions were acknowledged; the sum of the counters and the \
                    number of entries are {sums:?}"
                ));
            }
            let (number, commits) = self.git.newest();
            let newest = repository(root, number);
            git_fsck(run, &newest)?;
            expect_commits(run, &newest, commits)?;
            (0..2).try_for_each(|index| fio(run, root, &verify_arguments(index)))
        };
        match check() {
            Ok(()) => println!(
                "{added} transactions, the newest repository and the files of fio are as they were \
                left"
            ),
            Err(what) => run.fail(what),
        }
    }
}

/// Runs a program. Returns its standard output if it succeeds.
fn run_program(run: &Run, mut command: Command) -> Result<String, String> {
    let line = format!("{command:?}");
    command.stdin(Stdio::null());
    let output = run
        .watch_program(&line, || command.output())
        .map_err(|error| format!("{line}: {error}"))?;
    let out = String::from_utf8_lossy(&output.stdout).into_owned();
    let message = String::from_utf8_lossy(&output.stderr);
    if output.status.success() {
        Ok(out)
    } else {
        Err(format!("{line}: {}: {message}{out}", output.status))
    }
}

fn git(run: &Run, repository: &Path, arguments: &[&str]) -> Result<String, String> {
    let mut command = Command::new("git");
    command
        .arg("-C")
        .arg(repository)
        .args(["-c", "gc.auto=0", "-c", "maintenance.auto=false"])
        .args(arguments);
    // Ignore the host's git configuration.
    command.env("GIT_CONFIG_GLOBAL", "/dev/null").env("GIT_CONFIG_NOSYSTEM", "1");
    for role in ["AUTHOR", "COMMITTER"] {
        command
            .env(format!("GIT_{role}_NAME"), "soak")
            .env(format!("GIT_{role}_EMAIL"), "soak@localhost");
    }
    run_program(run, command)
}

fn git_fsck(run: &Run, repository: &Path) -> Result<(), String> {
    git(run, repository, &["fsck", "--full", "--strict", "--no-dangling"]).map(drop)
}

fn repository(root: &Path, number: u64) -> PathBuf {
    root.join(format!("git-{number}"))
}

/// Creates one repository after another and commits to it, then removes those no longer in use.
fn commit(run: &Run, root: &Path, shared: &Git) -> Result<(), String> {
    let wrong = |error: std::io::Error| format!("git's files: {error}");
    let mut oldest = 1;
    for number in 1.. {
        let path = repository(root, number);
        fs::create_dir(&path).map_err(wrong)?;
        git(run, &path, &["init", "--quiet"])?;
        for commit in 1..=COMMITS_PER_REPOSITORY {
            let locked = shared.repositories.lock().expect("the lock is not poisoned");
            for file in 0..4 {
                let directory = path.join(format!("d{}", (commit + file) % 5));
                fs::create_dir_all(&directory).map_err(wrong)?;
                let bytes =
                    mixed_bytes(number << 32 | commit << 8 | file, 200 + 3000 * file as usize);
                fs::write(directory.join(format!("f{file}")), bytes).map_err(wrong)?;
            }
            git(run, &path, &["add", "--all"])?;
            git(run, &path, &["commit", "--quiet", "--message", &format!("commit {commit}")])?;
            run.count("git commit");
            // From the first commit on, the other mount reads this repository.
            shared.set_newest(number, commit);
            if commit % COMMITS_PER_GC == 0 {
                git(run, &path, &["gc", "--quiet"])?;
                git_fsck(run, &path)?;
                run.count("git gc");
            }
            drop(locked);
            if run.is_over() {
                return Ok(());
            }
            std::thread::sleep(PAUSE);
        }

        while oldest < shared.in_use.load(Ordering::SeqCst) {
            fs::remove_dir_all(repository(root, oldest)).map_err(wrong)?;
            oldest += 1;
        }
    }
    Ok(())
}

/// Checks on the other mount that every acknowledged commit is present and intact.
fn verify_commits(run: &Run, root: &Path, shared: &Git) -> Result<(), String> {
    for round in 0u64.. {
        if run.is_over() {
            break;
        }
        let (number, commits) = shared.newest();
        shared.in_use.store(number, Ordering::SeqCst);
        if number > 0 {
            // `git log` needs no lock: it tolerates concurrent commits and `git gc`.
            expect_commits(run, &repository(root, number), commits)?;
            run.count("git log on the other mount");
        }
        if round % 4 == 3 && number > 0 {
            let _locked = shared.repositories.lock().expect("the lock is not poisoned");
            let (number, _) = shared.newest();
            git_fsck(run, &repository(root, number))?;
            run.count("git fsck on the other mount");
        }
        std::thread::sleep(PAUSE);
    }
    Ok(())
}

fn expect_commits(run: &Run, path: &Path, at_least: u64) -> Result<(), String> {
    let found = git(run, path, &["log", "--oneline"])?.lines().count() as u64;
    if found < at_least {
        Err(format!("{}: expected at least {at_least} commits, found {found}", path.display()))
    } else {
        Ok(())
    }
}

fn sqlite(run: &Run, root: &Path, statements: &str) -> Result<String, String> {
    let mut command = Command::new("sqlite3");
    command
        .args(["-batch", "-bail", "-cmd", &format!(".timeout {BUSY_MS}")])
        .arg(root.join("counter.db"))
        .arg(statements);
    run_program(run, command)
}

fn check_database(run: &Run, root: &Path) -> Result<(), String> {
    let message = sqlite(run, root, "PRAGMA integrity_check;")?;
    run.count("sqlite integrity_check");
    if message == "ok\n" {
        Ok(())
    } else {
        Err(format!("the SQLite database is corrupt: {message}"))
    }
}

/// Runs one transaction after another. Each adds one to the counter of this writer, and a row to a
/// common table.
fn run_transactions(
    run: &Run,
    root: &Path,
    writer: usize,
    added: &AtomicU64,
) -> Result<(), String> {
    sqlite(run, root, &format!("INSERT INTO counter VALUES({writer}, 0);"))?;
    while !run.is_over() {
        let next = added.load(Ordering::Relaxed) + 1;
        let entry = format!("INSERT INTO entry VALUES('{writer} {next}');");
        let update = format!("UPDATE counter SET n = n + 1 WHERE writer = {writer};");
        let found = sqlite(
            run,
            root,
            &format!(
                "BEGIN IMMEDIATE; {entry} {update} SELECT n FROM counter WHERE writer = {writer}; \
                COMMIT;"
            ),
        )?;
        if found != format!("{next}\n") {
            return Err(format!(
                "sqlite's writer {writer} has counted to {found:?} after {next} transactions"
            ));
        }
        added.store(next, Ordering::Relaxed);
        run.count("sqlite transaction");
        if next.is_multiple_of(20) {
            check_database(run, root)?;
        }
        std::thread::sleep(PAUSE);
    }
    Ok(())
}

fn fio(run: &Run, root: &Path, arguments: &[String]) -> Result<(), String> {
    let mut command = Command::new("fio");
    // Without `--thread` fio uses System V shared memory, which would remain if the soak is killed.
    command.args([
        "--name=soak",
        "--thread",
        "--ioengine=psync",
        "--bs=16k",
        "--size=8m",
        "--verify=crc32c",
        "--verify_fatal=1",
        "--verify_state_save=0",
        "--output-format=terse",
    ]);
    command.arg("--directory").arg(root).args(arguments).current_dir(std::env::temp_dir());
    run_program(run, command).map(drop)
}

fn verify_arguments(index: usize) -> Vec<String> {
    vec!["--rw=read".to_string(), format!("--filename=fio-{index}")]
}

/// Runs fio random writes, and verifies them on both mounts.
fn write_and_verify(run: &Run, own: &Path, other: &Path, index: usize) -> Result<(), String> {
    for round in 0u64.. {
        if run.is_over() {
            break;
        }
        let direct = u64::from(round % 3 == 2);
        let arguments = ["--rw=randwrite", "--do_verify=1", "--fsync=64"].map(str::to_string);
        let own_arguments = [
            format!("--filename=fio-{index}"),
            format!("--direct={direct}"),
            format!("--randseed={}", round + 1),
        ];
        fio(run, own, &[arguments.as_slice(), own_arguments.as_slice()].concat())?;
        fio(run, other, &verify_arguments(index))?;
        run.count("fio write, verify, verify on the other mount");
        std::thread::sleep(PAUSE);
    }
    Ok(())
}
