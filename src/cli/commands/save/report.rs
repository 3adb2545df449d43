//! The summaries that `dfs save` and `dfs restore` print, as text or JSON.

use dfs_proto::status::Status;
use serde_json::{Value, json};

use crate::failure::short_list;
use crate::names::shown;
use crate::output::format::{files_text, size_text};

/// The line of [`Saved::text`] that marks a partial save.
pub(crate) const PARTIAL_LINE: &str = "missing: unflushed changes of an unreachable mount";

/// The result of `dfs save`.
#[derive(Default)]
pub struct Saved {
    pub name: String,
    pub files: u64,
    pub bytes: u64,
    pub bytes_written: u64,
    /// Files that kept changing while they were read, so that their saved data may be inconsistent.
    pub torn: Vec<String>,
    /// Unreadable files, with reasons.
    pub unreadable: Vec<String>,
    /// Unreadable files that were saved as the previous save had them.
    pub outdated: Vec<String>,
    /// Problems other than flaws of this save, as phrases that follow "save NAME".
    pub warnings: Vec<String>,
    /// Whether the unflushed changes of an unresponsive mount are missing. That is no flaw: the
    /// save has every synced byte, so an earlier one is no better.
    pub is_partial: bool,
    /// If the live tree was saved, the reason why no snapshot could be taken.
    pub snapshot_error: Option<Status>,
    /// Whether an automatic save was dropped, because another saver has written a later one.
    pub is_overtaken: bool,
}

/// The result of `dfs restore`.
pub(crate) struct Restored {
    pub save: String,
    pub path: String,
    pub files: u64,
    pub bytes: u64,
    /// Damaged or missing entries, with reasons.
    pub damaged: Vec<String>,
    /// Whether the save was only verified (`--check`).
    pub is_check: bool,
}

impl Saved {
    /// See [`super::format::Manifest::flaw`].
    pub fn flaw(&self) -> Option<String> {
        let lists = [
            ("lacks unreadable files", &self.unreadable),
            ("has only earlier versions of unreadable files", &self.outdated),
            ("has files that changed while they were read", &self.torn),
        ];
        let lists = lists.iter().filter(|(_, files)| !files.is_empty());
        let mut flaws: Vec<_> =
            lists.map(|(what, files)| format!("{what} ({})", short_list(files))).collect();
        if let Some(why) = self.snapshot_error {
            flaws.push(format!(
                "was read from the live tree, and may lack files that were moved meanwhile \
                 (no snapshot: {why})"
            ));
        }
        (!flaws.is_empty()).then(|| flaws.join("; it "))
    }

    /// The flaw and all other warnings, as a phrase that follows "save NAME".
    pub fn warning(&self) -> Option<String> {
        let all: Vec<String> = self.flaw().into_iter().chain(self.warnings.clone()).collect();
        (!all.is_empty()).then(|| all.join("; it "))
    }

    pub fn text(&self) -> String {
        let Saved { name, files, bytes, bytes_written, .. } = self;
        let files = files_text(*files, *bytes);
        let new = size_text(*bytes_written);
        let head = format!("saved {files} as {name}, and wrote {new}\n");
        let torn = self.torn.iter().map(|file| format!("written meanwhile: {}\n", shown(file)));
        let unreadable = self.unreadable.iter().map(|file| format!("left out: {}\n", shown(file)));
        let partial = self.is_partial.then(|| format!("{PARTIAL_LINE}\n"));
        let changed = self
            .snapshot_error
            .map(|why| format!("saved while it was in use, without a snapshot: {why}\n"));
        let warnings = self.warnings.iter().map(|it| format!("warning: this save {}\n", shown(it)));
        head + &torn
            .chain(unreadable)
            .chain(partial)
            .chain(changed)
            .chain(warnings)
            .collect::<String>()
    }

    pub fn json(&self) -> Value {
        json!({
            "save": self.name,
            "files": self.files,
            "bytes": self.bytes,
            "bytes_written": self.bytes_written,
            "written_meanwhile": self.torn,
            "left_out": self.unreadable,
            "complete": self.unreadable.is_empty() && !self.is_partial,
            "instant": self.snapshot_error.is_none(),
            "warning": self.warning(),
        })
    }
}

impl Restored {
    pub(crate) fn text(&self) -> String {
        let Restored { save, path, files, bytes, .. } = self;
        let files = files_text(*files, *bytes);
        let (save, path) = (shown(save), shown(path));
        if self.is_check {
            return format!("whole: {files} of {path} in {save}\n");
        }
        let head = format!("restored {files} at {path} from {save}\n");
        head + &self
            .damaged
            .iter()
            .map(|file| format!("left out: {}\n", shown(file)))
            .collect::<String>()
    }

    pub(crate) fn json(&self) -> Value {
        json!({
            "save": self.save,
            "path": self.path,
            "files": self.files,
            "bytes": self.bytes,
            "left_out": self.damaged,
        })
    }
}
