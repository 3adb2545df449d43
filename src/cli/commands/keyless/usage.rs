//! `dfs du` through a mount. Like du(1), it counts what it can reach, and reports the rest.

use std::fs::{self, Metadata};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use dfs_proto::mount_commands::TOTALS;
use dfs_proto::wire::namespace::Totals;

use super::attributes::{numbers, read};
use crate::commands::du::{self, Groups, Usage};
use crate::failure::Failure;
use crate::host::accounts::Accounts;
use crate::output::print_either;

#[derive(Default)]
pub(crate) struct Report {
    depth: u32,
    by_owner: bool,
    accounts: Accounts,
    rows: Vec<Usage>,
    first_failure: Option<Failure>,
}

impl Report {
    pub(crate) fn new(depth: u32, by_owner: bool) -> Self {
        Report { depth, by_owner, ..Report::default() }
    }

    /// Adds the rows for one operand, which the user wrote as `shown`.
    pub(crate) fn add(&mut self, path: &Path, shown: &Path) {
        match path.symlink_metadata() {
            Ok(found) => self.add_rows(path, &found, shown, self.depth),
            Err(error) => self.fail(shown, &error),
        }
    }

    pub(crate) fn print(self, json: bool, allocated: bool) -> Result<(), Failure> {
        if !self.rows.is_empty() {
            let text = || du::text(&self.rows, allocated, self.by_owner);
            print_either(json, || du::json(&self.rows), text)?;
        }
        self.first_failure.map_or(Ok(()), Err)
    }

    fn add_rows(&mut self, path: &Path, found: &Metadata, shown: &Path, depth: u32) {
        let groups = self.measure(path, found);
        self.rows.extend(du::rows(&shown.to_string_lossy(), groups, &mut self.accounts));
        if depth > 0 && found.is_dir() {
            for (path, entry) in self.entries(path, found).iter().filter(|it| it.1.is_dir()) {
                let shown = shown.join(path.file_name().unwrap_or_default());
                self.add_rows(path, entry, &shown, depth - 1);
            }
        }
    }

    fn measure(&mut self, path: &Path, root: &Metadata) -> Groups {
        if root.is_dir()
            && !self.by_owner
            && fs::read_dir(path.join(".")).is_ok()
            && let Ok(Some(value)) = read(path, TOTALS)
            && let [Some(names), Some(directories), Some(bytes), Some(blocks)] = numbers(&value)
        {
            return [(None, Totals { names, directories, bytes, blocks, owner: None })].into();
        }
        let mut groups = Groups::from([(self.by_owner.then(|| root.uid()), Totals::default())]);
        let mut uncounted = if root.is_dir() {
            self.entries(path, root)
        } else {
            vec![(path.into(), root.clone())]
        };
        while let Some((path, entry)) = uncounted.pop() {
            let totals = groups.entry(self.by_owner.then(|| entry.uid())).or_default();
            totals.names += 1;
            totals.blocks = totals.blocks.saturating_add(entry.blocks());
            if entry.is_file() {
                totals.bytes = totals.bytes.saturating_add(entry.len());
            } else if entry.is_dir() {
                totals.directories += 1;
                uncounted.extend(self.entries(&path, &entry));
            }
        }
        groups
    }

    /// The entries that are on the directory's file system, sorted by name.
    fn entries(&mut self, path: &Path, directory: &Metadata) -> Vec<(PathBuf, Metadata)> {
        let mut entries = Vec::new();
        let listed = fs::read_dir(path).and_then(|listing| {
            for entry in listing {
                match entry.and_then(|entry| Ok((entry.path(), entry.metadata()?))) {
                    Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                    entry => entries.push(entry?),
                }
            }
            Ok(())
        });
        if let Err(error) = listed
            && error.kind() != io::ErrorKind::NotFound
        {
            self.fail(path, &error);
        }
        entries.retain(|(_, entry)| entry.dev() == directory.dev());
        entries.sort_by(|a, b| a.0.cmp(&b.0));
        entries
    }

    fn fail(&mut self, path: &Path, error: &io::Error) {
        self.first_failure
            .get_or_insert(Failure::local(format!("cannot measure {}", path.display()), error));
    }
}
