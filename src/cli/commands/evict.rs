//! `dfs evict`: ends the sessions of a client or a host, so that nobody waits for them.
//!
//! A host with both a silent mount and responding clients has rebooted, or restarted that mount.
//! Only its silent clients are evicted then. A host that has just vanished still has valid leases,
//! so a client counts as responding only if it renews its lease after the command has started.

use std::net::IpAddr;
use std::time::Duration;

use dfs_client::Call;
use dfs_proto::limits;
use dfs_proto::wire::sessions::SessionReport;
use dfs_runtime::clock;

use super::sessions::{address, host, id, place_text};
use crate::failure::Failure;
use crate::interrupt;
use crate::names::printable;
use crate::output::{note, print_text};
use crate::store::Store;

const POLL_INTERVAL: Duration = Duration::from_millis(200);

pub(crate) fn run(store: &Store, name: &str) -> Result<(), Failure> {
    let failure = |status| Failure::status(format!("evict {}", printable(name)), status);
    let list = || store.sessions(None);
    let sessions = list().map_err(failure)?;
    let named = find(&sessions, name)?;

    // This delays little, because an eviction has to wait for the end of the lease anyway.
    let began = clock::now();
    let mut choice = choose(&named, &sessions, Duration::ZERO);
    let Choice { evicted, kept } = loop {
        if let Some(choice) = choice {
            break choice;
        }
        interrupt::pause(POLL_INTERVAL)?;
        let elapsed = clock::now().since(began);
        choice = choose(&named, &list().map_err(failure)?, elapsed);
    };
    for session in kept {
        note(format!(
            "keeping {}, which has just responded; to evict it too, give its ID",
            place_text(session)
        ));
    }

    // Their leases run out together.
    let start = |it: &&SessionReport| store.client().submit(Call::Evict(it.client));
    let evictions = Vec::from_iter(evicted.iter().map(start));
    for (session, eviction) in evicted.into_iter().zip(evictions) {
        eviction.and_then(|eviction| eviction.wait()).map_err(failure)?;
        print_text(format!("evicted {}\n", place_text(session)).as_bytes())?;
    }
    Ok(())
}

struct Choice<'a> {
    evicted: Vec<&'a SessionReport>,
    kept: Vec<&'a SessionReport>,
}

/// Divides the `named` sessions by their state in `current`, which was requested `elapsed` after
/// they were listed. Returns `None` if it is too early to tell.
fn choose<'a>(
    named: &[&'a SessionReport],
    current: &[SessionReport],
    elapsed: Duration,
) -> Option<Choice<'a>> {
    let all = Choice { evicted: named.to_vec(), kept: Vec::new() };
    if named.len() == 1 || !named.iter().any(|it| it.is_mount) {
        return Some(all);
    }

    let (mut evicted, mut kept) = (Vec::new(), Vec::new());
    for &session in named {
        match current.iter().find(|it| it.client == session.client) {
            Some(report) if is_responding(report, elapsed)? => kept.push(session),
            _ => evicted.push(session),
        }
    }

    // A killed command also leaves a silent session, but that says nothing about its host.
    let has_silent_mount = evicted.iter().any(|it| it.is_mount);
    Some(if has_silent_mount { Choice { evicted, kept } } else { all })
}

/// `None` until the client has renewed its lease, or that has run out.
fn is_responding(session: &SessionReport, elapsed: Duration) -> Option<bool> {
    let silence = Duration::from_millis(session.silent_ms);
    if session.is_reachable {
        (silence < elapsed.min(2 * limits::SESSION_RENEW_INTERVAL)).then_some(true)
    } else {
        // After an election, a healthy client is unreachable until it has found the new leader.
        (silence >= limits::SESSION_LEASE + limits::SESSION_MARGIN).then_some(false)
    }
}

fn find<'a>(sessions: &'a [SessionReport], name: &str) -> Result<Vec<&'a SessionReport>, Failure> {
    let is_named = |session: &&SessionReport| {
        let names =
            [Some(&id(session)[..]), host(session), address(session)].map(|it| it.map(normalized));
        names.contains(&Some(normalized(name)))
    };
    let named = Vec::from_iter(sessions.iter().filter(is_named));
    if !named.is_empty() {
        return Ok(named);
    }

    // An eviction can lose data, so a similar name is only suggested.
    let first_label = |name: &str| name.split('.').next().map(normalized);
    let is_similar =
        |host: &&str| host.parse::<IpAddr>().is_err() && first_label(host) == first_label(name);
    let advice = match sessions.iter().filter_map(host).find(is_similar) {
        Some(host) => format!("did you mean {host}?"),
        None if sessions.iter().any(|session| host(session).is_none()) => {
            "some clients have not reached this leader, and `dfs sessions` shows only their IDs"
                .into()
        }
        None => "see `dfs sessions`".into(),
    };
    Err(Failure::new(format!(
        "no client has the ID, host or address '{}'; {advice}",
        printable(name)
    )))
}

fn normalized(name: &str) -> String {
    match name.trim_matches(['[', ']']).parse::<IpAddr>() {
        Ok(address) => address.to_canonical().to_string(),
        Err(_) => name.trim_end_matches('.').to_lowercase(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn mount(client: u32, silent_ms: u64) -> SessionReport {
        SessionReport {
            client,
            is_mount: true,
            is_reachable: silent_ms <= 4500,
            silent_ms,
            origin: None,
            lock_count: 0,
            locks: Vec::new(),
            removed: Default::default(),
            logged_origin: Default::default(),
        }
    }

    #[test]
    fn responding_clients_are_kept_only_beside_a_silent_mount() {
        let old = || mount(1, 30_000);
        let command = SessionReport { is_mount: false, ..old() };
        let unheard = SessionReport { is_reachable: false, ..mount(2, 2000) };
        let table = [
            ("one mount", vec![mount(1, 100)], 0, Some(vec![1])),
            ("live host", vec![mount(1, 100), mount(2, 900)], 1, Some(vec![1, 2])),
            ("killed command", vec![command, mount(2, 100)], 1, Some(vec![1, 2])),
            ("rebooted", vec![old(), mount(2, 100)], 1, Some(vec![1])),
            ("rebooted within the lease", vec![mount(1, 3000), mount(2, 100)], 1, None),
            ("perhaps just vanished", vec![old(), mount(2, 100)], 0, None),
            ("vanished after a renewal", vec![old(), mount(2, 3800)], 4, None),
            ("vanished", vec![old(), mount(2, 5100)], 5, Some(vec![1, 2])),
            ("new leader", vec![old(), unheard], 3, None),
        ];

        for (case, sessions, seconds, expected) in table {
            let named = Vec::from_iter(&sessions);
            let choice = choose(&named, &sessions, Duration::from_secs(seconds));
            let evicted = choice.map(|it| Vec::from_iter(it.evicted.iter().map(|it| it.client)));
            assert_eq!(evicted, expected, "{case}");
        }
    }

    #[test]
    fn new_mount_is_kept_if_the_old_session_ends_meanwhile() {
        let (old, new) = (mount(1, 30_000), mount(2, 100));
        let choice = choose(&[&old, &new], &[mount(2, 100)], Duration::from_secs(1)).unwrap();
        assert_eq!(choice.kept, [&new]);
    }
}
