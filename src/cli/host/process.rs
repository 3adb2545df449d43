//! Reads information about local processes from `/proc`.

use std::fs;

use dfs_runtime::text::read_lossy;

/// Returns the PIDs of all visible processes.
pub(crate) fn pids() -> impl Iterator<Item = u32> {
    let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
    entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok())
}

pub(crate) fn program_name(pid: u32) -> Option<String> {
    Some(read_lossy(format!("/proc/{pid}/comm")).ok()?.trim_end().to_string())
}

/// Whether a process is in our mount and UTS namespaces, or `None` if that cannot be determined.
pub(crate) fn shares_namespaces(pid: u32) -> Option<bool> {
    let shares = |kind: &str| {
        let ours = fs::read_link(format!("/proc/self/ns/{kind}")).ok()?;
        Some(fs::read_link(format!("/proc/{pid}/ns/{kind}")).ok()? == ours)
    };
    Some(shares("mnt")? && shares("uts")?)
}

/// Returns the real UID of a process.
pub(crate) fn user_of(pid: u32) -> Option<u32> {
    let status = read_lossy(format!("/proc/{pid}/status")).ok()?;
    let users = status.lines().find_map(|line| line.strip_prefix("Uid:"))?;
    users.split_whitespace().next()?.parse().ok()
}

/// Returns the process's start time (field 22 of `/proc/PID/stat`), or `None` if it has exited.
pub(crate) fn start_time(pid: u32) -> Option<String> {
    let text = read_lossy(format!("/proc/{pid}/stat")).ok()?;
    let fields: Vec<&str> = text.rsplit_once(')')?.1.split_whitespace().collect();
    // `fields` starts at field 3, the state. Field 20 is the thread count: the main thread can be a
    // zombie while other threads still hold the memory and sockets.
    let has_threads = fields.get(20 - 3).is_some_and(|count| !["0", "1"].contains(count));
    if fields.first() == Some(&"Z") && !has_threads {
        return None;
    }
    fields.get(22 - 3).map(|field| field.to_string())
}
