//! `dfs sessions`: lists the mounts and other clients, their locks and the removed files they hold.

use std::time::Duration;

use dfs_proto::health::count;
use dfs_proto::posix::locks::{LockKind, LockMode, LockRange};
use dfs_proto::types::ROOT;
use dfs_proto::wire::patience::AwaitedClient;
use dfs_proto::wire::sessions::{ClientDescription, ClientOrigin, HeldLock, SessionReport};
use serde_json::{Value, json};

use crate::failure::{Failure, short_list};
use crate::output::format::{duration_text, size_text, table};
use crate::output::{print_either, warn};
use crate::store::Store;

pub(crate) fn run(store: &Store, json: bool) -> Result<(), Failure> {
    let mut sessions =
        store.sessions(None).map_err(|status| Failure::status("sessions", status))?;
    sessions.sort_by(|a, b| (host(a), mount_point(a)).cmp(&(host(b), mount_point(b))));
    let with_locks = |session: &SessionReport| {
        let mut value = session_json(session);
        value["lock_count"] = session.lock_count.into();
        value["locks"] = session.locks.iter().map(lock_json).collect();
        let removed = session.removed;
        value["removed_files"] = json!(removed.map(|it| it.count));
        value["removed_bytes"] = json!(removed.map(|it| it.bytes));
        let largest = removed.filter(|it| it.count > 0).map(|it| it.largest);
        value["largest_removed_ino"] = json!(largest.map(|(_, ino)| ino.0));
        value
    };
    print_either(json, || sessions.iter().map(with_locks).collect(), || text(&sessions))
}

fn description(session: &SessionReport) -> Option<&ClientDescription> {
    session.origin.as_ref()?.description.as_ref()
}

pub(super) fn address(session: &SessionReport) -> Option<&str> {
    let logged = || Some(session.logged_origin.as_ref()?.address.as_str());
    session.origin.as_ref().map(|origin| origin.address.as_str()).or_else(logged)
}

fn pid(session: &SessionReport) -> Option<u32> {
    let logged = || Some(session.logged_origin.as_ref()?.process.pid);
    description(session).map(|description| description.pid).or_else(logged)
}

/// The client's host name, or else its address.
pub(super) fn host(session: &SessionReport) -> Option<&str> {
    let logged = || Some(session.logged_origin.as_ref()?.process.host_name.as_str());
    let name = description(session).map(|description| description.host_name.as_str());
    name.or_else(logged).filter(|name| !name.is_empty()).or_else(|| address(session))
}

fn mount_point(session: &SessionReport) -> Option<&str> {
    description(session)?.mount_point.as_deref()
}

fn release(origin: &ClientOrigin) -> Option<&str> {
    origin.description.as_ref().map(|description| &*description.release)
}

pub(super) fn id(session: &SessionReport) -> String {
    format!("{:08x}", session.client)
}

fn state_text(session: &SessionReport) -> String {
    match session.is_reachable {
        true => "reachable".to_string(),
        false => format!("silent for {}", duration_text(Duration::from_millis(session.silent_ms))),
    }
}

/// A table of the sessions, and tables of their locks and removed files if there are any.
fn text(sessions: &[SessionReport]) -> String {
    let head = ["CLIENT", "HOST", "ADDRESS", "PROGRAM", "RELEASE", "STATE", "LOCKS", "MOUNT"];
    let mut rows = vec![head.map(str::to_string).to_vec()];
    let mut locks = vec![["CLIENT", "LOCK", "PATH"].map(str::to_string).to_vec()];
    let head = ["CLIENT", "HOST", "REMOVED BUT OPEN", "ALLOCATED", "LARGEST"];
    let mut removed = vec![head.map(str::to_string).to_vec()];
    for session in sessions {
        let known = |text: Option<&str>| text.unwrap_or("?").to_string();
        let program = description(session).map(|it| format!("{}[{}]", it.program, it.pid));
        let release = session
            .origin
            .as_ref()
            .map(|origin| format!("{} (level {})", known(release(origin)), origin.level.number()));
        rows.push(vec![
            id(session),
            known(host(session)),
            known(address(session)),
            known(program.as_deref()),
            known(release.as_deref()),
            state_text(session),
            session.lock_count.to_string(),
            known(if session.is_mount { mount_point(session) } else { Some("-") }),
        ]);
        if let Some(files) = session.removed.filter(|files| files.count > 0) {
            let (bytes, ino) = files.largest;
            removed.push(vec![
                id(session),
                known(host(session)),
                count(files.count, "file", "files"),
                size_text(files.bytes),
                format!("inode {} ({})", ino.0, size_text(bytes)),
            ]);
        }
        for lock in &session.locks {
            let path = match lock.path.starts_with('/') {
                true => lock.path.clone(),
                false => format!("{} (inode {})", lock.path, lock.ino.0),
            };
            locks.push(vec![id(session), lock_text(lock), path]);
        }
        let unlisted = session.lock_count.saturating_sub(session.locks.len() as u64);
        if unlisted > 0 {
            locks.push(vec![id(session), format!("{unlisted} more"), String::new()]);
        }
    }
    let details = [locks, removed].into_iter().filter(|rows| rows.len() > 1);
    details.fold(table(&rows), |text, rows| text + "\n" + &table(&rows))
}

fn kind_word(kind: LockKind) -> &'static str {
    match kind {
        LockKind::Flock => "flock",
        LockKind::Fcntl => "fcntl",
    }
}

fn mode_word(mode: LockMode) -> &'static str {
    match mode {
        LockMode::Shared => "shared",
        LockMode::Exclusive => "exclusive",
    }
}

fn lock_text(lock: &HeldLock) -> String {
    let range = match lock.range {
        LockRange::WHOLE => String::new(),
        LockRange { first, last: LockRange::LAST } => format!(", bytes {first}-"),
        LockRange { first, last } => format!(", bytes {first}-{last}"),
    };
    let owner = lock.pid.map_or("delegated".to_string(), |pid| format!("pid {pid}"));
    format!("{} {}{range}, {owner}", mode_word(lock.mode), kind_word(lock.kind))
}

/// Describes a lock and its holder in one line.
pub(crate) fn holder_text(session: &SessionReport, lock: &HeldLock) -> String {
    format!("{}, on {}", lock_text(lock), place_text(session))
}

pub(super) fn place_text(session: &SessionReport) -> String {
    let point = mount_point(session).map(|point| format!(":{point}")).unwrap_or_default();
    let host = host(session).unwrap_or("?");
    let state = state_text(session);
    format!("{host}{point} (client {}, {state})", id(session))
}

/// Names the mounts whose buffered changes an inspection may have left out.
pub(crate) fn warn_about_silent_mounts(store: &Store) {
    // Any inode will do: this list has all silent writers, and costs far less than the full one.
    let Ok(sessions) = store.sessions(Some(ROOT)) else { return };
    let silent = Vec::from_iter(sessions.iter().filter(|it| !it.is_reachable).map(place_text));
    if !silent.is_empty() {
        warn(format!(
            "changes and locks that are buffered on {} are not shown",
            short_list(&silent)
        ));
    }
}

/// The line of `dfs status` about a silent client that others wait for.
pub(super) fn awaited_text(AwaitedClient { session, left_ms }: &AwaitedClient) -> String {
    format!(
        "waiting  for {}, {} s left; if it is gone, run `dfs evict {}`\n",
        place_text(session),
        left_ms.div_ceil(1000),
        id(session)
    )
}

pub(super) fn awaited_json(awaited: &AwaitedClient) -> Value {
    let mut value = session_json(&awaited.session);
    value["left_ms"] = awaited.left_ms.into();
    value
}

pub(crate) fn session_json(session: &SessionReport) -> Value {
    let origin = session.origin.as_ref();
    json!({
        "client": id(session),
        "kind": if session.is_mount { "mount" } else { "client" },
        "host": host(session),
        "address": address(session),
        "program": description(session).map(|description| &description.program),
        "pid": pid(session),
        "mount_point": mount_point(session),
        "release": origin.and_then(release),
        "level": origin.map(|origin| origin.level.number()),
        "reachable": session.is_reachable,
        "silent_ms": session.silent_ms,
    })
}

pub(crate) fn lock_json(lock: &HeldLock) -> Value {
    json!({
        "path": lock.path,
        "ino": lock.ino.0,
        "kind": kind_word(lock.kind),
        "mode": mode_word(lock.mode),
        "first": lock.range.first,
        "last": (lock.range.last < LockRange::LAST).then_some(lock.range.last),
        "pid": lock.pid,
        "delegated": lock.pid.is_none(),
    })
}

#[cfg(test)]
mod tests {
    use dfs_proto::level::Level;
    use dfs_proto::types::InodeId;

    use super::*;

    #[test]
    fn shows_what_is_known_about_an_old_silent_mount() {
        let lock = HeldLock {
            ino: InodeId(9),
            path: "...".into(),
            kind: LockKind::Fcntl,
            mode: LockMode::Exclusive,
            range: LockRange { first: 4, last: 7 },
            pid: Some(12),
        };
        let origin =
            ClientOrigin { address: "10.0.0.9".into(), level: Level::new(24), description: None };
        let session = SessionReport {
            client: 0xab,
            is_mount: true,
            is_reachable: false,
            silent_ms: 90_000,
            origin: Some(origin),
            lock_count: 3,
            removed: Default::default(),
            logged_origin: Default::default(),
            locks: vec![lock],
        };
        let shown = text(&[session]).split_whitespace().collect::<Vec<_>>().join(" ");
        for part in [
            "000000ab 10.0.0.9 10.0.0.9 ? ? (level 24) silent for 1m30s 3 ?",
            "000000ab exclusive fcntl, bytes 4-7, pid 12 ... (inode 9) 000000ab 2 more",
        ] {
            assert!(shown.contains(part), "{shown}");
        }
    }
}
