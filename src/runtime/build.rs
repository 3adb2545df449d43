//! Finds the commit of an optimized build, unless `DFS_COMMIT` names it. Other builds do without,
//! because every commit would recompile the workspace.

use std::env;
use std::path::Path;
use std::process::Command;

fn git(arguments: &[&str]) -> Option<String> {
    let output = Command::new("git").args(arguments).output().ok()?;
    let text = String::from_utf8(output.stdout).ok()?;
    output.status.success().then(|| text.trim().to_string())
}

fn main() {
    println!("cargo::rerun-if-env-changed=DFS_COMMIT");
    if env::var_os("DFS_COMMIT").is_some() || env::var("PROFILE").as_deref() != Ok("release") {
        return;
    }
    // A copy of the sources may be inside another project's repository.
    if git(&["rev-parse", "--show-prefix"]).as_deref() != Some("src/runtime/") {
        return;
    }
    let Some(commit) = git(&["rev-parse", "--short=8", "HEAD"]) else { return };
    println!("cargo::rustc-env=DFS_COMMIT={commit}");
    let branch = git(&["symbolic-ref", "HEAD"]).unwrap_or_else(|| "HEAD".into());
    for name in ["HEAD", "logs/HEAD", &branch] {
        let path = git(&["rev-parse", "--git-path", name]);
        if let Some(path) = path.filter(|path| Path::new(path).exists()) {
            println!("cargo::rerun-if-changed={path}");
        }
    }
}
