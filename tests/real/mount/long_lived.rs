//! Programs that catch errors and go on notice that their mount has lost changes, and then work
//! again. They are in `long_lived.py`.

use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{ChildStdout, Command, Stdio};
use std::time::Duration;

use dfs_test_support::{Cluster, KillOnDrop, Mount, TempDir, require, with_private_descriptors};

const TIMEOUT: Duration = Duration::from_secs(60);
/// SQLite flushes the whole mount, so it comes first.
const PROGRAMS: [&str; 4] = ["Service", "Mirror", "Trainer", "Worker"];
const FAULTS_MAX: usize = 10;
/// git uses several directories and files, each of which may fail once.
const FAILURES_MAX: usize = 10;
const SUCCESSES_IN_A_ROW: usize = 5;

struct Program {
    name: &'static str,
    process: KillOnDrop,
    results: BufReader<ChildStdout>,
    scratch: TempDir,
    attempts: usize,
    has_failed: bool,
}

fn python(name: &str, mount: &Mount, scratch: &Path) -> Command {
    let mut command = Command::new("python3");
    command.arg(concat!(env!("CARGO_MANIFEST_DIR"), "/tests/real/mount/long_lived.py"));
    command.arg(name).arg(mount.path().join(name)).arg(scratch);
    command
}

impl Program {
    fn start(name: &'static str, mount: &Mount) -> Program {
        let scratch = TempDir::new();
        fs::create_dir(mount.path().join(name)).unwrap();

        let mut command = python(name, mount, scratch.path());
        command.process_group(0).stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut process = KillOnDrop(command.spawn().unwrap());
        let results = BufReader::new(process.0.stdout.take().unwrap());
        Program { name, process, results, scratch, attempts: 0, has_failed: false }
    }

    fn attempt(&mut self) -> Result<(), String> {
        self.attempts += 1;
        writeln!(self.process.0.stdin.as_ref().unwrap(), "{}", self.attempts).unwrap();

        let mut result = String::new();
        self.results.read_line(&mut result).unwrap();
        if result == "ok\n" { Ok(()) } else { Err(result) }
    }

    /// Runs until the errors have ended, and checks the last result through another mount.
    fn recover(&mut self, other: &Mount) {
        let (mut errors, mut successes) = (Vec::new(), 0);
        while successes < SUCCESSES_IN_A_ROW {
            successes += 1;
            if let Err(error) = self.attempt() {
                errors.push(error);
                (successes, self.has_failed) = (0, true);
            }
            assert!(errors.len() <= FAILURES_MAX, "{} keeps failing: {errors:#?}", self.name);
        }

        let mut check = python(self.name, other, self.scratch.path());
        assert!(check.arg(self.attempts.to_string()).status().unwrap().success(), "{}", self.name);
    }
}

/// Makes the first mount lose its buffered changes. Returns the process that replaces that mount's,
/// if any.
type Fault = fn(&Cluster, &mut Mount, &Mount) -> Option<Mount>;

/// Runs the programs through one fault, and returns those that have seen no error.
fn run_through(fault: Fault, names: &[&'static str]) -> Vec<&'static str> {
    let cluster = Cluster::start(1);
    let other = Mount::new(&cluster);
    // Otherwise they would have nothing to lose between two attempts.
    let options = "op_timeout=10s,revoke_after=4s,buffered";
    let mut processes = vec![Mount::with(&["--nodes", &cluster.addresses(), "-o", options])];
    let mut programs = Vec::from_iter(names.iter().map(|name| Program::start(name, &processes[0])));

    for program in &mut programs {
        assert_eq!(program.attempt(), Ok(()), "{}", program.name);
    }

    let successor = fault(&cluster, &mut processes[0], &other);
    processes.extend(successor);
    programs.iter_mut().for_each(|program| program.recover(&other));

    programs.iter().filter(|program| !program.has_failed).map(|program| program.name).collect()
}

/// On a busy machine, a program's changes may be committed before the fault, which is then
/// repeated. That takes a new cluster: once another mount has read a directory, the writer no
/// longer buffers its changes there.
fn programs_recover(fault: Fault) {
    let mut unaffected = PROGRAMS.to_vec();
    for _ in 0..FAULTS_MAX {
        unaffected = run_through(fault, &unaffected);
        if unaffected.is_empty() {
            return;
        }
    }
    panic!("{unaffected:?} never noticed a loss");
}

/// Stops the mount while `end_session` runs.
fn pause(mount: &Mount, end_session: impl FnOnce()) {
    mount.signal(libc::SIGSTOP);
    end_session();
    mount.signal(libc::SIGCONT);
}

#[test]
fn programs_recover_after_an_eviction() {
    require!(Fuse, Git, Python);
    with_private_descriptors(|| {
        programs_recover(|cluster, mount, _| {
            pause(mount, || {
                let sessions = cluster.dfs_json(&["sessions"]);
                let own = sessions.as_array().unwrap().iter().find(|it| it["pid"] == mount.pid());
                cluster.dfs_ok(&["evict", own.unwrap()["client"].as_str().unwrap()]);
            });
            None
        })
    });
}

#[test]
fn programs_recover_after_a_revocation() {
    require!(Fuse, Git, Python);
    with_private_descriptors(|| {
        programs_recover(|_, mount, other| {
            pause(mount, || {
                let listing = Command::new("ls").arg("-lR").arg(other.path()).output().unwrap();
                assert!(listing.status.success(), "{listing:?}");
            });
            None
        })
    });
}

#[test]
fn programs_recover_after_a_crash() {
    require!(Fuse, Git, Python);
    with_private_descriptors(|| {
        programs_recover(|cluster, mount, _| {
            mount.signal(libc::SIGKILL);
            mount.wait(TIMEOUT);
            Some(Mount::at(mount.path(), &["--replace", "--nodes", &cluster.addresses()]))
        })
    });
}
