//! `dfs evict`: ends the sessions of a client or a host, so that nobody waits for them.

use std::net::IpAddr;

use dfs_client::internal::{DataCall, submit_data};
use dfs_proto::status::Status;
use dfs_proto::wire::internal::sessions::SessionReport;

use super::sessions::{address, host, id, place_text};
use crate::failure::Failure;
use crate::names::printable;
use crate::output::print_text;
use crate::store::Store;

pub fn run(store: &Store, name: &str) -> Result<(), Failure> {
    let failure = |status| match status {
        Status::NotSupported => Failure::new("the leader's release cannot evict; upgrade it"),
        status => Failure::status(format!("evict {}", printable(name)), status),
    };
    let sessions = store.sessions(None).and_then(|list| list.ok_or(Status::NotSupported));
    let sessions = sessions.map_err(failure)?;
    let chosen = choose(&sessions, name)?;

    // Their leases run out together.
    let start = |it: &&SessionReport| submit_data(store.client(), DataCall::Evict(it.client));
    let evictions = Vec::from_iter(chosen.iter().map(start));
    for (session, eviction) in chosen.into_iter().zip(evictions) {
        eviction.and_then(|eviction| eviction.wait()).map_err(failure)?;
        print_text(format!("evicted {}\n", place_text(session)).as_bytes())?;
    }
    Ok(())
}

fn choose<'a>(
    sessions: &'a [SessionReport],
    name: &str,
) -> Result<Vec<&'a SessionReport>, Failure> {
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
        None if sessions.iter().any(|session| session.origin.is_none()) => {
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
