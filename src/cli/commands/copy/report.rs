//! The summary that `dfs put -r` and `dfs get -r` print, as text or JSON.

use std::io;
use std::path::Path;

use serde_json::{Value, json};

use super::local::Unset;
use super::plan::Action;
use crate::failure::{Failure, error_text, short_list};
use crate::names::shown;
use crate::output::format::files_text;
use crate::output::print_either;
use crate::tree::metadata::EntryMetadata;

#[derive(Default)]
pub(crate) struct Report {
    /// The number of non-directories copied. `bytes` is their total size.
    pub copied: u64,
    pub bytes: u64,
    pub unchanged: u64,
    /// The number of entries with metadata-only changes.
    pub updated: u64,
    pub removed: u64,
    /// Entries and attributes that were skipped, with reasons. These do not fail the command.
    pub skipped: Vec<String>,
    /// Files that kept changing while they were read, so that their copies may be inconsistent.
    pub torn: Vec<String>,
    /// Entries that could not be copied, with reasons.
    pub failed: Vec<String>,
    /// Which resource ran out, if entries failed for lack of space or quota.
    pub shortage: Option<String>,
    /// How many of `failed` came from [`Report::record_unsupported`].
    unsupported: usize,
    /// The changes that a dry run would make. `None` in a real run.
    pub plan: Option<Vec<(&'static str, String)>>,
}

impl Report {
    pub(crate) fn new(dry_run: bool) -> Self {
        Report { plan: dry_run.then(Vec::new), ..Report::default() }
    }

    /// Records a planned change. A dry run counts the file as copied here; a real run does so once
    /// the copy succeeds.
    pub(crate) fn record(&mut self, action: Action, path: &Path, metadata: &EntryMetadata) {
        let change = match action {
            Action::Keep => {
                self.unchanged += u64::from(!metadata.is_directory());
                return;
            }
            Action::Create => "new",
            Action::Overwrite | Action::ChangeType => "changed",
            Action::UpdateMetadata => "attributes",
        };
        if action == Action::UpdateMetadata {
            self.updated += 1;
        } else if self.plan.is_some() && !metadata.is_directory() {
            self.record_copied(metadata.size);
        }
        self.plan(change, path);
    }

    /// Counts a copied non-directory.
    pub(crate) fn record_copied(&mut self, size: u64) {
        self.copied += 1;
        self.bytes += size;
    }

    /// Counts an entry removed by `--delete`.
    pub(crate) fn record_removed(&mut self, path: &Path) {
        self.removed += 1;
        self.plan("removed", path);
    }

    fn plan(&mut self, change: &'static str, path: &Path) {
        if let Some(plan) = &mut self.plan {
            let path = if path.as_os_str().is_empty() { Path::new(".") } else { path };
            plan.push((change, path.display().to_string()));
        }
    }

    /// Records a failure if `result` is an error.
    pub(crate) fn record_error(&mut self, local: &Path, result: io::Result<()>) {
        if let Err(error) = result {
            self.failed.push(format!("{}: {}", local.display(), error_text(&error)));
        }
    }

    /// Records an entry or attribute that this user or destination cannot store. This fails the
    /// command but does not disable `--delete`: the failure recurs on every run, so nothing would
    /// ever be deleted.
    pub(crate) fn record_unsupported(&mut self, local: &Path, reason: &str) {
        self.failed.push(format!("{} ({reason})", local.display()));
        self.unsupported += 1;
    }

    /// The number of failures that make it unsafe to delete from the destination.
    pub(crate) fn errors(&self) -> usize {
        self.failed.len() - self.unsupported
    }

    /// Records attributes that could not be set on a copy.
    pub(crate) fn record_unset_attributes(&mut self, local: &Path, unset: &Unset) {
        if !unset.basic.is_empty() {
            self.record_unsupported(local, &unset.basic.join(", "));
        }
        if !unset.extended.is_empty() {
            self.skipped.push(format!("{} ({})", local.display(), unset.extended.join(", ")));
        }
    }

    /// Replaces a temporary path with the final one in all messages.
    pub(crate) fn rename(&mut self, from: &Path, to: &Path) {
        let from = from.display().to_string();
        let to = to.display().to_string();
        let lists = [&mut self.skipped, &mut self.torn, &mut self.failed];
        lists.into_iter().flatten().for_each(|line| *line = line.replace(&from, &to));
    }

    pub(crate) fn text(&self) -> String {
        let Report { copied, bytes, unchanged, updated, removed, .. } = self;
        let plan = self.plan.iter().flatten();
        let plan = plan.map(|(change, path)| format!("{change:<11}{}\n", shown(path)));
        let done = if self.plan.is_some() { "would copy" } else { "copied" };
        let mut last = format!("{done} {}", files_text(*copied, *bytes));
        last += &format!(", {unchanged} unchanged");
        for (count, what) in [(updated, "with new attributes"), (removed, "removed")] {
            if *count > 0 {
                last += &format!(", {count} {what}");
            }
        }
        let skipped = self.skipped.iter().map(|name| format!("skipped: {}\n", shown(name)));
        let torn = self.torn.iter().map(|name| format!("written meanwhile: {}\n", shown(name)));
        let failed = self.failed.iter().map(|name| format!("not copied: {}\n", shown(name)));
        plan.chain(skipped).chain(torn).chain(failed).collect::<String>() + &last + "\n"
    }

    pub(crate) fn json(&self) -> Value {
        let plan = self.plan.iter().flatten();
        let plan = plan.map(|(change, path)| json!({ "change": change, "path": path }));
        let mut all = json!({
            "copied": self.copied,
            "bytes": self.bytes,
            "unchanged": self.unchanged,
            "updated": self.updated,
            "removed": self.removed,
            "skipped": self.skipped,
            "written_meanwhile": self.torn,
            "failed": self.failed,
        });
        if self.plan.is_some() {
            all["plan"] = plan.collect();
        }
        all
    }

    /// Prints the report, and fails if any entry was not copied.
    pub(crate) fn print(&self, json: bool) -> Result<(), Failure> {
        print_either(json, || self.json(), || self.text())?;
        self.verdict()
    }

    /// Returns an error if any entry could not be copied.
    pub(crate) fn verdict(&self) -> Result<(), Failure> {
        if self.failed.is_empty() {
            return Ok(());
        }
        let count = self.failed.len();
        let names = if count == 1 { "entry was" } else { "entries were" };
        let failed = short_list(&self.failed);
        let cause = self.shortage.as_ref().map_or(String::new(), |cause| format!("; {cause}"));
        Err(Failure::new(format!("{count} {names} not copied: {failed}{cause}")))
    }
}
