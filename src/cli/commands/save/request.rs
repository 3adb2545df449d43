//! `dfs save --now`: has the node with `--saves` save, and waits for the result.

use std::time::Duration;

use dfs_proto::health::{self, Code};
use dfs_proto::wire::namespace::Query;
use dfs_proto::wire::saves::{SavesReport, Task};
use serde_json::json;

use crate::failure::Failure;
use crate::interrupt;
use crate::output::print_either;
use crate::store::Store;

const POLL_INTERVAL: Duration = Duration::from_millis(200);

pub(crate) fn run(store: &Store, as_json: bool) -> Result<(), Failure> {
    let saves = wait_for_save(store)?;
    let name = saves.state.newest.name;
    let warning = saves.report.and_then(|report| report.notes.warning);
    let text = || match &warning {
        Some(warning) => format!("wrote save {name}, which {warning}\n"),
        None => format!("wrote save {name}\n"),
    };
    print_either(as_json, || json!({ "save": name, "warning": warning }), text)
}

fn wait_for_save(store: &Store) -> Result<SavesReport, Failure> {
    // This command's session is in the log, so every earlier save has a lower index.
    let mut wanted = None;
    loop {
        let report = store.report().map_err(|error| Failure::status("status", error.status))?;
        if report.from_leader {
            let Some(saves) = report.findings.saves.as_deref() else {
                return Err(Failure::new("no node runs with --saves; use `dfs save DIRECTORY`"));
            };
            let index = *wanted.get_or_insert(report.applied);
            if saves.state.saved >= Some(index) {
                return Ok(saves.clone());
            }
            let cause = health::problems(&report, None).into_iter().find(|it| {
                it.code == Code::RestoreFailed
                    || it.code == Code::SaveFailed && has_failed(saves, index)
            });
            if let Some(problem) = cause {
                return Err(Failure::new(problem.text));
            }
        }
        // Repeat the request, because a new leader does not know of it.
        let request = Query::SaveNow(wanted.unwrap_or(0));
        store.client().query(request).map_err(|status| Failure::status("save", status))?;
        interrupt::pause(POLL_INTERVAL)?;
    }
}

/// Whether the save at `index` has failed or is overdue. An earlier error proves nothing.
fn has_failed(saves: &SavesReport, index: u64) -> bool {
    let Some(report) = &saves.report else { return saves.is_away };
    let last = report.last.as_ref().filter(|_| report.error.is_some());
    report.is_overdue
        || last.is_some_and(|it| matches!(it.task, Task::Save(_)) && it.index >= index)
}
