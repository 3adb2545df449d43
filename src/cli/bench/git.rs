//! Benchmark workloads that run `git` on the built-in source tree.

use std::fs::{self, OpenOptions};
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use super::content::ensure;
use super::run::{Plan, Run, write_back};
use super::shared::for_each_file;
use super::trees::{count, expect_files, unpack};
use crate::interrupt;

pub(crate) fn clone(run: &mut Run) -> io::Result<()> {
    let repository = fixture_repository(run)?;
    let files = run.plan.tree.files.len() as u64;
    while run.should_continue() {
        let into = run.directory.join("clone");
        let git = git(&run.fixtures);
        run.timed(|| clone_into(git, &repository, &into).map(|()| files))?;
        expect_files(&into.join(&run.plan.tree.directories[0]), files)?;
        fs::remove_dir_all(&into)?;
    }
    Ok(())
}

fn clone_into(mut git: Command, repository: &Path, into: &Path) -> io::Result<()> {
    // Without `--no-hardlinks`, git would hard-link the history on some file systems and copy it on
    // others, which would skew the comparison.
    git.args(["clone", "--quiet", "--no-hardlinks", "--branch", "main"]);
    wait_for_success(git.arg(repository).arg(into).spawn()?)
}

pub(crate) fn add(run: &mut Run) -> io::Result<()> {
    configure(run)?;
    while run.should_continue() {
        let tree = run.directory.join("added");
        let salt = run.seed + run.sample.operations;
        wait_for_success(git(&run.fixtures).args(["init", "--quiet"]).arg(&tree).spawn()?)?;
        let before = count(&tree)?;
        unpack(run.plan, &tree, salt)?;
        let files = count(&tree)? - before;
        let mut git = git(&run.fixtures);
        git.arg("-C").arg(&tree).args(["add", "."]);
        run.timed(|| wait_for_success(git.spawn()?).map(|()| files))?;
        let index = fs::metadata(tree.join(".git/index"))?.len();
        ensure(index > files, || "git did not add any files".to_string())?;
        fs::remove_dir_all(&tree)?;
    }
    Ok(())
}

/// Measures `git checkout .` in a clone that was created and then modified through a second mount
/// of the same directory (`--also`).
pub(crate) fn checkout(run: &mut Run) -> io::Result<()> {
    let repository = fixture_repository(run)?;
    let files = run.plan.tree.files.len() as u64;
    let change = |path: &Path| OpenOptions::new().append(true).open(path)?.write_all(b"more\n");
    while run.should_continue() {
        let local = run.directory.join("clone");
        let remote = run.remote()?.join("clone");
        clone_into(git(&run.fixtures), &repository, &remote)?;
        for_each_file(&remote.join(&run.plan.tree.directories[0]), &change)?;
        write_back(&remote)?;
        let mut checkout = git(&run.fixtures);
        checkout.arg("-C").arg(&local).args(["checkout", "--quiet", "."]);
        run.timed(|| wait_for_success(checkout.spawn()?).map(|()| files))?;
        // Fails if anything differs.
        wait_for_success(
            git(&run.fixtures).arg("-C").arg(&remote).args(["diff", "--quiet"]).spawn()?,
        )?;
        fs::remove_dir_all(&local)?;
    }
    Ok(())
}

/// Returns a `git` command that ignores the user's configuration, which could skew the results. It
/// only reads the configuration in [`Run::fixtures`].
fn git(fixtures: &Path) -> Command {
    let mut git = Command::new("git");
    git.env("HOME", fixtures).env("XDG_CONFIG_HOME", fixtures).env("GIT_CONFIG_NOSYSTEM", "1");
    for variable in ["GLOBAL", "COUNT", "PARAMETERS"] {
        git.env_remove(format!("GIT_CONFIG_{variable}"));
    }
    for variable in ["GIT_DIR", "GIT_WORK_TREE", "GIT_INDEX_FILE", "GIT_TEMPLATE_DIR"] {
        git.env_remove(variable);
    }
    git
}

fn wait_for_success(mut child: std::process::Child) -> io::Result<()> {
    let status = child.wait()?;
    interrupt::check_io()?;
    ensure(status.success(), || format!("git failed ({status})"))
}

fn configure(run: &Run) -> io::Result<()> {
    // Mark all directories as safe. Some network file systems report a different owner, and git
    // rejects such repositories.
    fs::write(run.fixtures.join(".gitconfig"), "[safe]\n\tdirectory = *\n")
}

/// Returns the repository to clone, creating it on first use.
fn fixture_repository(run: &Run) -> io::Result<PathBuf> {
    let repository = run.fixtures.join("repository.git");
    if !repository.exists() {
        configure(run)?;
        wait_for_success(
            git(&run.fixtures).args(["init", "--quiet", "--bare"]).arg(&repository).spawn()?,
        )?;
        let mut git = git(&run.fixtures);
        git.arg("-C").arg(&repository).args(["fast-import", "--quiet"]).stdin(Stdio::piped());
        let mut importer = git.spawn()?;
        let mut stream = importer.stdin.take().expect("stdin is piped");
        stream.write_all(&history(run.plan))?;
        drop(stream);
        wait_for_success(importer)?;
    }
    Ok(repository)
}

/// One commit with the whole source tree, in the format of `git fast-import`.
fn history(plan: &Plan) -> Vec<u8> {
    let mut stream =
        b"commit refs/heads/main\ncommitter dfs <dfs@localhost> 0 +0000\ndata 5\nfirst\n".to_vec();
    let salt = 0;
    let mut content = Vec::new();
    for file in &plan.tree.files {
        plan.tree.content(file, salt, &mut content);
        let mode = file.mode;
        let path = file.path.display();
        let head = format!("M 100{mode:o} inline {path}\ndata {}\n", content.len());
        stream.extend_from_slice(head.as_bytes());
        stream.extend_from_slice(&content);
        stream.push(b'\n');
    }
    stream
}
