//! `dfs quota`: sets, removes or shows a directory's limits on space and number of files.

use std::iter;

use dfs_client::Error;
use dfs_proto::status::Status;
use dfs_proto::wire::namespace::{Query, QueryReply};
use dfs_proto::wire::quota::{Quota, QuotaLimits};
use dfs_runtime::options::parse_size;
use serde_json::{Value, json};

use crate::failure::Failure;
use crate::names::shown;
use crate::output::{self, format};
use crate::store::{Store, TreePath, require_directory, subtrees};

/// The quota that applies to a directory.
#[derive(Default)]
pub(crate) struct QuotaInfo {
    pub path: String,
    /// The directory on which the quota is set: `path` or an ancestor.
    pub quota_root: String,
    pub quota: Option<Quota>,
    pub is_set_here: bool,
}

/// Sets a quota, or removes it if `size` is `none`. Returns the quota that applies afterwards.
pub(crate) fn set(
    store: &Store,
    path: &TreePath,
    size: Option<&str>,
    files: Option<u64>,
) -> Result<QuotaInfo, Failure> {
    let wanted = parse(size, files).map_err(Failure::Usage)?;
    let QuotaInfo { quota_root, quota, is_set_here, .. } = find_committed(store, path)?;
    let old = quota.filter(|_| is_set_here).map(|quota| quota.limits);
    let limits = wanted.map(|wanted| merge_limits(wanted, old.unwrap_or_default()));
    let set = store.client().set_quota(&path.bytes(), limits);
    set.map_err(|error| match (error.status, quota) {
        (Status::InvalidArgument, Some(_)) => Failure::new(format!(
            "cannot set a quota on {}: {quota_root} already has a quota",
            path.display()
        )),
        _ => explain("set a quota on", path, error),
    })?;
    let info = find_committed(store, path)?;
    let is_exceeded = info.quota.filter(|_| info.is_set_here).is_some_and(|quota| {
        let Quota { limits, counted, .. } = quota;
        limits.bytes.is_some_and(|limit| used_bytes(&quota) > limit)
            || limits.files.is_some_and(|limit| counted.names > limit)
    });
    if is_exceeded {
        let text = "already over quota; nothing can be added until usage drops below the limit";
        output::note(format!("{}: {text}", path.display()));
    } else {
        warn_of_implied_limit(store, &info);
    }
    Ok(info)
}

/// Like [`find_committed`], but includes the changes that mounts have buffered.
pub(crate) fn find(store: &Store, path: &TreePath) -> Result<QuotaInfo, Failure> {
    let info = find_committed(store, path)?;
    // Requesting the subtree's totals makes the mounts flush. If the request fails, report the
    // committed usage, which is about a second old.
    let info = match info.quota.map(|quota| store.client().totals_at(quota.directory)) {
        Some(Ok(_)) => find_committed(store, path)?,
        _ => info,
    };
    warn_of_implied_limit(store, &info);
    Ok(info)
}

/// Warns if the quota's implicit file limit is reached. Without `--files`, this limit is derived
/// from the size limit. The table does not show it, so creates would fail for no visible reason.
fn warn_of_implied_limit(store: &Store, QuotaInfo { quota_root, quota, .. }: &QuotaInfo) {
    if let Some(Quota { directory, limits: QuotaLimits { files: None, .. }, .. }) = quota
        && let Ok(QueryReply::Space(space)) = store.client().query(Query::SpaceIn(*directory))
        && space.inodes_available == 0
        && store.space().is_ok_and(|cluster| cluster.inodes_available > 0)
    {
        let text = "a quota of this size allows no more files; raise that limit with --files";
        output::note(format!("{quota_root}: {text}"));
    }
}

/// Parses the requested limits. `None` means that the quota should be removed.
fn parse(size: Option<&str>, files: Option<u64>) -> Result<Option<QuotaLimits>, String> {
    match size {
        Some("none") if files.is_some() => Err("`none` removes both limits; omit --files".into()),
        Some("none") => Ok(None),
        size => Ok(Some(QuotaLimits { bytes: size.map(parse_size).transpose()?, files })),
    }
}

/// Fills in unspecified limits from the existing quota.
fn merge_limits(new: QuotaLimits, old: QuotaLimits) -> QuotaLimits {
    QuotaLimits { bytes: new.bytes.or(old.bytes), files: new.files.or(old.files) }
}

/// Returns the space counted against the quota. Saturates, because copy-on-write forks count in
/// full, so repeated forking can exceed `u64::MAX` bytes.
fn used_bytes(quota: &Quota) -> u64 {
    quota.counted.blocks.saturating_mul(512)
}

/// Looks up the quota that applies to a directory.
fn find_committed(store: &Store, path: &TreePath) -> Result<QuotaInfo, Failure> {
    let directory = require_directory(path, store.find_source(path)?)?;
    let quota = store.client().quota(&path.bytes());
    let quota = quota.map_err(|error| explain("show the quota of", path, error))?;
    let is_set_here = quota.is_some_and(|quota| quota.directory == directory.ino);
    let is_quota_root = |ancestor: &TreePath| {
        let found = store.client().find(&ancestor.bytes());
        found.is_ok_and(|found| quota.is_some_and(|quota| quota.directory == found.ino))
    };
    let quota_root = iter::once(TreePath::root())
        .chain(path.with_parents())
        .find(is_quota_root)
        .map_or(String::new(), |quota_root| quota_root.display().to_string());
    Ok(QuotaInfo { path: path.display().to_string(), quota_root, quota, is_set_here })
}

fn explain(what: &str, path: &TreePath, Error { status, .. }: Error) -> Failure {
    let what = format!("cannot {what} {}", path.display());
    match status {
        Status::InvalidArgument => {
            Failure::new(format!("{what}: a subdirectory already has a quota"))
        }
        Status::NotPermitted => Failure::new(format!(
            "{what}: {status}; you must own the directory, and root must not have set its quota"
        )),
        status => subtrees::explain(what, status),
    }
}

/// The output of `dfs quota DIR`.
pub(crate) fn text(QuotaInfo { path, quota_root, quota, .. }: &QuotaInfo) -> String {
    let Some(quota @ Quota { limits, counted, .. }) = quota else {
        return format!("{} has no quota\n", shown(path));
    };
    let part = |used: String, limit: Option<String>| match limit {
        Some(limit) => format!("{used} of {limit}"),
        None => used,
    };
    let head = ["DIRECTORY", "SPACE", "FILES"].map(str::to_string).to_vec();
    let row = vec![
        quota_root.clone(),
        part(format::size_text(used_bytes(quota)), limits.bytes.map(format::size_text)),
        part(counted.names.to_string(), limits.files.map(|files| files.to_string())),
    ];
    format::table(&[head, row])
}

/// The output of `dfs quota --json DIR`.
pub(crate) fn json(QuotaInfo { path, quota_root, quota, .. }: &QuotaInfo) -> Value {
    let Some(quota @ Quota { limits, counted, .. }) = quota else {
        return json!({ "path": path, "quota": null });
    };
    json!({
        "path": path,
        "quota": {
            "path": quota_root,
            "bytes_max": limits.bytes,
            "files_max": limits.files,
            "bytes": used_bytes(quota),
            "files": counted.names,
        },
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn omitted_limits_are_unchanged() {
        let limits = |bytes, files| QuotaLimits { bytes, files };
        let old = limits(Some(20 << 30), Some(1000));
        let set = |size, files| parse(size, files).map(|new| new.map(|new| merge_limits(new, old)));
        assert_eq!(set(Some("30GiB"), None), Ok(Some(limits(Some(30 << 30), Some(1000)))));
        assert_eq!(set(None, Some(5)), Ok(Some(limits(Some(20 << 30), Some(5)))));
        assert_eq!(set(Some("none"), None), Ok(None));
        assert!(set(Some("none"), Some(5)).is_err() && set(Some("many"), None).is_err());
    }
}
