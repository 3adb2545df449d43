//! Health checks for automatic saves. At most one of them finds a problem.

use crate::cluster::map::STILL_FORMING;
use crate::types::Address;
use crate::wire::saves::{SavesReport, TaskProgress};

pub(super) fn restoring(saves: &SavesReport, why_degraded: Option<&str>) -> Option<String> {
    let (saver, effect) = (saves.saver.as_ref()?, effect_of_restore(saves)?);
    if saves.is_away || error(saves).is_some() {
        return None;
    }

    Some(match why_degraded.filter(|why| why.starts_with(STILL_FORMING)) {
        Some(why) => format!("{effect}, and {saver} cannot restore yet: {why}"),
        None => format!("{effect} while {saver} restores{}", progress(saves)),
    })
}

pub(super) fn restore_failure(saves: &SavesReport, too_old: Option<&Address>) -> Option<String> {
    let (saver, effect) = (saves.saver.as_ref()?, effect_of_restore(saves)?);
    if saves.is_away {
        return Some(format!("{effect} until {saver} has restored; start it"));
    }

    let (error, progress) = (error(saves)?, progress(saves));
    // The restore may lack the memory of the nodes that were refused.
    let refusal = too_old.map_or(String::new(), |node| {
        format!("{node} cannot join because its release is too old, so upgrade all such nodes; ")
    });
    Some(format!(
        "{refusal}{effect}, because {saver} cannot restore and is retrying{progress}: {error}"
    ))
}

pub(super) fn save_failure(saves: &SavesReport) -> Option<String> {
    let saver = saves.saver.as_ref().filter(|_| effect_of_restore(saves).is_none())?;
    if saves.state.savers.is_empty() {
        Some(format!("{saver} saves nothing until all nodes run its release"))
    } else if saves.is_away {
        let has = if saves.has_unsaved_changes { "has" } else { "has no" };
        Some(format!("{saver} is down, so nothing is saved; the cluster {has} unsaved changes"))
    } else if let Some(error) = error(saves) {
        Some(format!("{saver} cannot save and is retrying: {error}"))
    } else if let Some((standby, error)) = &saves.failed_standby {
        Some(format!("{standby} cannot read its saves or add to them: {error}"))
    } else {
        let report = saves.report.as_ref().filter(|report| report.is_overdue)?;
        Some(format!("{saver} is slow to save; check the disk of {}", report.directory))
    }
}

pub(super) fn shortfall(saves: &SavesReport) -> Option<String> {
    let (saver, text) = saves.shortfall.as_ref()?;
    let is_explained = effect_of_restore(saves).is_some() || save_failure(saves).is_some();
    (!is_explained).then(|| format!("{saver} {text}"))
}

/// What the pending restore means for users, if there is one.
fn effect_of_restore(saves: &SavesReport) -> Option<&'static str> {
    let is_pending = !saves.state.savers.is_empty() && saves.state.base.is_none();
    is_pending.then_some(if saves.state.is_closed { "clients wait" } else { "nothing is saved" })
}

fn error(saves: &SavesReport) -> Option<&String> {
    saves.report.as_ref()?.error.as_ref()
}

fn progress(saves: &SavesReport) -> String {
    let progress = saves.report.as_ref().and_then(|report| report.progress);
    let Some(TaskProgress { files, bytes, total_bytes: Some(total) }) = progress else {
        return String::new();
    };
    let percent = u128::from(bytes) * 100 / u128::from(total.max(1));
    format!(" ({percent} % of the data, files so far: {files})")
}
