//! `dfs quota`, `dfs df`, `dfs status` and the list of snapshots, through a mount.

use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::Duration;
use std::{fs, io};

use dfs_proto::mount_commands::{HEALTH, INODE, QUOTA};
use dfs_proto::types::InodeId;
use dfs_proto::wire::namespace::{Space, Totals};
use dfs_proto::wire::quota::{Quota, QuotaLimits, QuotaUsage};
use dfs_runtime::clock;
use nix::sys::statvfs::statvfs;
use serde_json::json;

use super::attributes::{USAGE, explain, is_snapdir, numbers, read, read_numbers};
use crate::commands::operands::is_same_inode;
use crate::commands::quota::{self, QuotaInfo};
use crate::commands::snapshots::{self, Snapshot};
use crate::commands::{df, status};
use crate::failure::Failure;
use crate::host::mounts::{path_in_cluster, real_path};
use crate::interrupt;
use crate::names::printable;
use crate::output::{note, print_either};

pub(crate) fn quota(path: &Path, shown: &Path, json: bool) -> Result<(), Failure> {
    let failed = |error| explain(format!("cannot show the quota of {}", shown.display()), &error);
    let device = path.join("").metadata().map_err(failed)?.dev();
    let fetch = || read(path, QUOTA).map(|value| parse_quota(&value?)).map_err(failed);
    let mut info = QuotaInfo { path: shown.display().to_string(), ..QuotaInfo::default() };
    if let Some(Quota { directory, .. }) = fetch()? {
        let real = real_path(path);
        let root = real.ancestors().find(|path| {
            path.metadata().is_ok_and(|it| it.dev() == device && is_same_inode(&it, directory.0))
        });
        // Measuring makes the mounts flush. If it fails, the usage is about a second old.
        let _ = read(root.unwrap_or(path), USAGE);
        info.quota = fetch()?;
        info.quota_root = match root.map(Path::to_string_lossy) {
            Some(local) => path_in_cluster(&local).map_or(local.into(), |(_, path)| path),
            None => "(above the mount)".into(),
        };
    }
    print_either(json, || quota::json(&info), || quota::text(&info))
}

fn parse_quota(value: &str) -> Option<Quota> {
    let [directory, names, blocks, files, bytes] = numbers(value);
    let counted = QuotaUsage { names: names?, blocks: blocks? };
    Some(Quota { directory: InodeId(directory?), limits: QuotaLimits { bytes, files }, counted })
}

/// Lists the snapshots of one directory. The leader's list would reveal other users' paths.
pub(crate) fn snapshots(directory: &Path, json: bool) -> Result<(), Failure> {
    let shown = directory.display();
    let failed = |error| Failure::local(format!("cannot list the snapshots of {shown}"), &error);
    fs::read_dir(directory).map_err(failed)?;

    let snapdir = real_path(directory).join(".snap");
    let mut all = Vec::new();
    if snapdir.try_exists().map_err(failed)? && is_snapdir(&snapdir) {
        for entry in fs::read_dir(snapdir).map_err(failed)? {
            match entry.and_then(|entry| describe_snapshot(&entry.path())) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                snapshot => all.push(snapshot.map_err(failed)?),
            }
        }
    }
    all.sort_by(|a, b| a.path.cmp(&b.path));

    print_either(json, || snapshots::json(&all), || snapshots::text(&all))?;
    note(format!("without a key, this omits the snapshots of directories below {shown}"));
    Ok(())
}

fn describe_snapshot(path: &Path) -> io::Result<Snapshot> {
    let age = clock::wall().seconds.saturating_sub(path.metadata()?.ctime());
    let usage = match read(path, USAGE) {
        Err(error) if error.kind() == io::ErrorKind::PermissionDenied => None,
        usage => usage?,
    };
    let [_, _, is_partial] = read_numbers(path, INODE);

    let local = path.to_string_lossy();
    Ok(Snapshot {
        path: path_in_cluster(&local).map_or(local.into(), |(_, path)| path),
        totals: usage.as_deref().map(parse_usage),
        retained: None,
        metadata: None,
        age: Duration::from_secs(age.max(0) as u64),
        is_partial: is_partial == Some(1),
    })
}

fn parse_usage(usage: &str) -> Totals {
    let count = |key: &str| {
        usage.split(' ').find_map(|field| field.strip_prefix(key)?.parse().ok()).unwrap_or(0)
    };
    Totals { bytes: count("bytes="), names: count("files="), ..Totals::default() }
}

/// Shows what df(1) does: for a volume, its quota.
pub(crate) fn df(point: &Path, json: bool) -> Result<(), Failure> {
    let found = statvfs(point).map_err(|errno| Failure::local(point.display(), &errno.into()))?;
    let bytes = |blocks: u64| blocks.saturating_mul(found.fragment_size());
    let space = Space {
        capacity: bytes(found.blocks()),
        used: bytes(found.blocks().saturating_sub(found.blocks_free())),
        available: bytes(found.blocks_available()),
        inodes: found.files().saturating_sub(found.files_free()),
        inodes_available: found.files_free(),
    };
    print_either(json, || df::space_json(&space, None), || df::space_text(&space, None))
        .map(|()| name_source(point))
}

fn name_source(point: &Path) {
    note(format!("this is from the mount at {}; details need --nodes and a key", point.display()));
}

pub(crate) fn status(point: &Path, watch: bool, json: bool) -> Result<(), Failure> {
    let what = format!("cannot reach the cluster through {}", point.display());
    let show = || {
        let value =
            read(point, HEALTH).map_err(|error| explain(&what, &error))?.unwrap_or_default();
        let mut lines = value.lines();
        let [health, code, sentence] = [(); 3].map(|()| lines.next().unwrap_or_default());
        let (problems, suffix) = match code {
            "" => (json!([]), String::new()),
            _ => (
                json!([{ "code": code, "severity": health, "text": sentence }]),
                format!(" [{code}]"),
            ),
        };
        let value = json!({ "health": health, "sentence": sentence, "problems": problems });
        print_either(json, || value, || format!("{}{suffix}\n", printable(sentence)))
    };
    if !watch {
        return show().map(|()| name_source(point));
    }
    loop {
        match show() {
            Err(failure @ Failure::Message(_)) => _ = failure.report(),
            result => result?,
        }
        interrupt::pause(status::WATCH_INTERVAL)?;
    }
}
