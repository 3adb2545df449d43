//! The temporary working directory of `dfs bench`.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use super::results::Target;
use crate::failure::{Failure, error_text};

/// A directory `.dfs-bench-PID` inside a directory under test. Removed on drop.
pub(crate) struct Scratch {
    path: PathBuf,
}

impl Scratch {
    pub(crate) fn new(parent: &Path) -> Result<Self, Failure> {
        let fail = |error| Failure::local(format!("cannot write to {}", parent.display()), &error);
        // Absolute, because git changes its working directory.
        let parent = fs::canonicalize(parent).map_err(fail)?;
        let name = format!(".dfs-bench-{}", std::process::id());
        // Append a number if the name is taken. Names can collide if a directory is given twice, or
        // is shared with another machine.
        let names = std::iter::once(name.clone()).chain((2..).map(|n| format!("{name}-{n}")));
        for path in names.map(|name| parent.join(name)) {
            match fs::create_dir(&path) {
                Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {}
                created => return created.map(|()| Scratch { path }).map_err(fail),
            }
        }
        unreachable!("the sequence of names is infinite")
    }

    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    /// Returns this directory's path on the second mount (`--also`), if there is one.
    pub(crate) fn remote_path(&self, target: &Target) -> Result<Option<PathBuf>, Failure> {
        let Some(also) = &target.also else { return Ok(None) };
        let remote = also.join(self.path.file_name().expect("path ends in a file name"));
        if remote.is_dir() {
            return Ok(Some(remote));
        }
        let also = also.display();
        let path = target.path.display();
        Err(Failure::new(format!("{also} is not the same directory as {path}")))
    }
}

impl Drop for Scratch {
    fn drop(&mut self) {
        if let Err(error) = fs::remove_dir_all(&self.path) {
            let path = self.path.display();
            eprintln!("dfs: cannot remove {path}: {}; remove it manually", error_text(&error));
        }
    }
}
