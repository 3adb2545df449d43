//! Explains to the operator why a node cannot join a cluster, and what to do about it.

use std::collections::BTreeMap;

use dfs_proto::status::Status;
use dfs_proto::types::Address;

/// Explains each failure. `own` is this node's address. `system_error` returns the OS error from
/// connecting to an address, if known.
pub(crate) fn explain<'a>(
    own: &Address,
    failures: &BTreeMap<Address, Status>,
    system_error: impl Fn(&Address) -> Option<&'a str>,
) -> String {
    let explain_one = |(address, status): (&Address, &Status)| {
        let why = match (*status, system_error(address)) {
            (Status::Disconnected, Some(error)) => {
                format!("{error}; is a node running there, and is the address right?")
            }
            // A node of another user, or of a release that does not work with this one.
            (Status::SecretMissing | Status::WrongVersion, Some(error)) => error.into(),
            (Status::TimedOut, _) => {
                "no response; is the machine up, and is the port open in its firewall?".into()
            }
            (Status::Malformed, _) => "not a dfs node; is the address right?".into(),
            (Status::NotMember, _) => {
                "it is also waiting for a cluster; start one of the nodes with --bootstrap".into()
            }
            (Status::NotLeader, _) => "its cluster has no leader at the moment".into(),
            // The leader dials a joining node before admitting it, and replies `Unavailable` if the
            // dial fails.
            (Status::Unavailable, _) => format!(
                "its leader cannot reach this node at {own}; set a reachable address \
                 with --listen or --advertise, and open the port in the firewall"
            ),
            (status, _) => status.to_string(),
        };
        format!("{address}: {why}")
    };
    failures.iter().map(explain_one).collect::<Vec<_>>().join(" | ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_failure_includes_advice() {
        let address = |port| Address::Tcp { host: "n".into(), port };
        let failures = [
            (1, Status::Disconnected, "n:1: connection refused; is a node running there"),
            (2, Status::TimedOut, "n:2: no response; is the machine up"),
            (3, Status::WrongSecret, "n:3: the secret is wrong or outdated; copy the file"),
            (4, Status::SecretMissing, "n:4: the cluster requires a secret; pass it"),
            (5, Status::WrongVersion, "n:5: it has protocol level 30"),
            (6, Status::Unavailable, "n:6: its leader cannot reach this node at n:9;"),
            (7, Status::SecretMissing, "n:7: it serves only its own user"),
        ];
        let statuses = failures.iter().map(|&(port, status, _)| (address(port), status)).collect();
        let errors = [
            (address(1), "connection refused"),
            (address(5), "it has protocol level 30"),
            (address(7), "it serves only its own user"),
        ];
        let errors = BTreeMap::from(errors);
        let text = explain(&address(9), &statuses, |address| errors.get(address).copied());
        for ((_, _, expected), part) in failures.iter().zip(text.split(" | ")) {
            assert!(part.starts_with(expected), "{part}");
        }
    }
}
