//! The workload of `endurance.rs`, modeled on a CI job: unpack the sources of this project, build,
//! fork, save, restore and delete. Every result is read back through another mount. The job panics
//! if a call fails or returns wrong data.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use dfs_proto::random::Random;
use dfs_test_support::mixed_bytes;
use dfs_test_support::{TempDir, dfs_with};

use crate::monitor::Run;

/// Files in one output directory: more than the leader frees in one batch.
const OBJECTS: u64 = 1100;
/// Keeps the jobs from saturating a small machine.
const PAUSE: Duration = Duration::from_secs(2);

/// A cluster refuses saves and restores while a restore is running.
static BACKUP: Mutex<()> = Mutex::new(());

/// The hash of each file under a directory. Directories hash as empty files.
type Hashes = BTreeMap<PathBuf, blake3::Hash>;

/// An archive of a source tree, and what it contains.
pub struct Sources {
    archive: PathBuf,
    hashes: Hashes,
    _temp: TempDir,
}

impl Sources {
    pub fn pack() -> Self {
        let temp = TempDir::new();
        let unpacked = TempDir::new();
        let archive = temp.path().join("sources.tar");
        let project = Path::new(env!("CARGO_MANIFEST_DIR"));
        execute(project, "tar", &["-cf", text(&archive), "src", "node", "mount"]);
        execute(unpacked.path(), "tar", &["-xf", text(&archive)]);
        Sources { archive, hashes: hashes(unpacked.path()), _temp: temp }
    }
}

pub struct Job {
    /// The name of the job and of its top-level directory.
    pub name: String,
    pub nodes: String,
    pub mount: PathBuf,
    pub other_mount: PathBuf,
    pub sources: Arc<Sources>,
}

impl Job {
    /// Runs at least one round. Each round deletes its own files.
    pub fn repeat(&self, run: &Run, mut random: Random) {
        loop {
            run.watch_program(&self.name, || self.round(&mut random));
            run.count("rounds");
            if run.is_over() {
                return;
            }
            std::thread::sleep(PAUSE);
        }
    }

    fn round(&self, random: &mut Random) {
        let [tree, fork] = ["tree", "fork"].map(|name| format!("{}/{name}", self.name));
        fs::create_dir_all(self.mount.join(&tree)).unwrap();
        let archive = text(&self.sources.archive);
        if random.chance(1, 2) {
            execute(&self.mount.join(&tree), "tar", &["-xf", archive]);
        } else {
            self.sync();
            self.dfs(&["put", "--tar", archive, &tree]);
        }
        let mut built = self.sources.hashes.clone();
        self.build(&tree, &mut built, random);

        self.dfs(&["fork", &tree, &fork]);
        let mut changed = built.clone();
        for name in ["src/lib.rs", "out/0.o", "out/program"] {
            write(
                &self.mount.join(&fork),
                name,
                &mixed_bytes(random.next(), 300_000),
                &mut changed,
            );
        }
        self.sync();
        self.verify(&tree, &built);

        let saves = TempDir::new();
        self.backup("save", saves.path(), &fork);
        self.delete(&fork, random);
        self.backup("restore", saves.path(), &fork);
        self.verify(&fork, &changed);
        self.delete(&self.name, random);
    }

    /// Compiles a program from the tree, and writes many small files. The output differs in each
    /// round, because deduplication would hide leaked chunks.
    fn build(&self, tree: &str, expected: &mut Hashes, random: &mut Random) {
        let directory = self.mount.join(tree);
        let seed = random.next();
        fs::create_dir(directory.join("out")).unwrap();
        expected.insert("out".into(), blake3::hash(b""));
        for object in 0..OBJECTS {
            let length = random.below(6000) as usize;
            write(
                &directory,
                &format!("out/{object}.o"),
                &mixed_bytes(random.next(), length),
                expected,
            );
        }
        let main = format!(
            r#"mod random; fn main() {{ print!("{{}}", random::Random::new({seed}).next()) }}"#
        );
        write(&directory, "src/proto/main.rs", main.as_bytes(), expected);
        execute(&directory, "rustc", &["--edition=2024", "src/proto/main.rs", "-o", "out/program"]);
        let program = fs::read(directory.join("out/program")).unwrap();
        expected.insert("out/program".into(), blake3::hash(&program));
        self.sync();
        let program = self.other_mount.join(tree).join("out/program");
        assert_eq!(execute(&directory, text(&program), &[]), Random::new(seed).next().to_string());
    }

    fn verify(&self, path: &str, expected: &Hashes) {
        let found = hashes(&self.other_mount.join(path));
        for name in found.keys().chain(expected.keys()) {
            assert_eq!(found.get(name), expected.get(name), "{path}/{}", name.display());
        }
    }

    fn delete(&self, path: &str, random: &mut Random) {
        if random.chance(1, 2) {
            fs::remove_dir_all(self.mount.join(path)).unwrap();
            self.sync();
        } else {
            self.dfs(&["rm", "-r", path]);
        }
    }

    /// Flushes the mount's changes. Call this before other clients access the files: a mount that
    /// stalls past its lease loses its unsynced changes if another client needs them.
    fn sync(&self) {
        File::open(&self.mount).unwrap().sync_all().unwrap();
    }

    fn backup(&self, command: &str, saves: &Path, path: &str) {
        let _exclusive = BACKUP.lock().expect("no other job has failed");
        self.dfs(&[command, text(saves), path]);
    }

    fn dfs(&self, arguments: &[&str]) {
        dfs_with(&self.nodes, arguments, None).ok();
    }
}

fn write(directory: &Path, name: &str, bytes: &[u8], expected: &mut Hashes) {
    fs::write(directory.join(name), bytes).unwrap();
    expected.insert(name.into(), blake3::hash(bytes));
}

fn hashes(root: &Path) -> Hashes {
    let tree = crate::tree(root).unwrap_or_else(|error| panic!("{}: {error}", root.display()));
    tree.into_iter().map(|(path, (.., hash))| (path, hash)).collect()
}

/// Runs a program that must succeed, and returns its output.
fn execute(directory: &Path, program: &str, arguments: &[&str]) -> String {
    let output = Command::new(program).args(arguments).current_dir(directory).output();
    let output = output.unwrap_or_else(|error| panic!("{program}: {error}"));
    let errors = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{program} {arguments:?}: {}: {errors}", output.status);
    String::from_utf8_lossy(&output.stdout).into_owned()
}

fn text(path: &Path) -> &str {
    path.to_str().expect("UTF-8")
}
