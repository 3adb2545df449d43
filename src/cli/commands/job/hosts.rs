//! A host of a job, as an ssh destination.

use std::fmt;
use std::net::Ipv6Addr;

use serde::{Deserialize, Serialize};

/// An ssh destination: `[user@]name[:port]`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct Host {
    pub user: Option<String>,
    /// A host name, an IP address, or an alias from the user's ssh configuration.
    pub name: String,
    pub port: Option<u16>,
}

impl Host {
    /// Creates a host with ssh's default user and port.
    pub(crate) fn named(name: &str) -> Host {
        Host { user: None, name: name.to_string(), port: None }
    }

    /// Returns ssh's destination argument. The port is passed as a separate option.
    pub(crate) fn destination(&self) -> String {
        let user = self.user.as_ref().map_or(String::new(), |user| format!("{user}@"));
        format!("{user}{}", self.name)
    }

    /// Whether this host is the local machine, so that no ssh is needed. `local_name` is the
    /// machine's host name.
    ///
    /// A host with an explicit user or port counts as remote, because it may lead into a container.
    /// A short name and a qualified name, such as `web` and `web.stage.example`, may be different
    /// machines, so they match only if `resolves_to_local` confirms it.
    pub(crate) fn is_local(
        &self,
        local_name: &str,
        resolves_to_local: impl Fn(&str) -> bool,
    ) -> bool {
        let short = |name: &str| name.split('.').next().unwrap_or_default().to_string();
        let both_qualified = self.name.contains('.') && local_name.contains('.');
        self.user.is_none()
            && self.port.is_none()
            && (["localhost", "127.0.0.1", "::1"].contains(&self.name.as_str())
                || self.name == local_name
                || !both_qualified
                    && !self.is_address()
                    && short(&self.name) == short(local_name)
                    && resolves_to_local(&self.name))
    }

    fn is_address(&self) -> bool {
        self.name.parse::<std::net::IpAddr>().is_ok()
    }
}

impl fmt::Display for Host {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.port {
            None => f.write_str(&self.destination()),
            Some(port) if self.name.contains(':') => {
                let user = self.user.as_ref().map_or(String::new(), |user| format!("{user}@"));
                write!(f, "{user}[{}]:{port}", self.name)
            }
            Some(port) => write!(f, "{}:{port}", self.destination()),
        }
    }
}

/// Whether `text` is valid as a host or user name. ssh would parse a leading dash as an option.
fn is_name(text: &str) -> bool {
    text.starts_with(|c: char| c.is_alphanumeric() || c == '_')
        && text.chars().all(|c| c.is_alphanumeric() || "-_.".contains(c))
}

/// Whether `text` is a valid user name. Accounts from a directory service may include their domain,
/// as in `ann@corp.example`.
pub(crate) fn is_user(text: &str) -> bool {
    text.splitn(2, '@').all(is_name)
}

/// Parses `[user@]host[:port]`. An IPv6 address needs brackets if a port follows.
pub(crate) fn parse_host(text: &str) -> Result<Host, String> {
    let invalid =
        || format!("invalid host '{text}': expected a name such as a, user@b:2222 or node[01-16]");
    let (user, rest) = match text.rsplit_once('@') {
        Some((user, rest)) => (Some(user.to_string()), rest),
        None => (None, text),
    };
    let (name, port) = match rest.strip_prefix('[') {
        Some(inner) => {
            let (name, rest) = inner.split_once(']').ok_or_else(invalid)?;
            let port = rest.strip_prefix(':');
            (name, Some(port).filter(|port| port.is_some() || rest.is_empty()).ok_or_else(invalid)?)
        }
        None if rest.matches(':').count() > 1 => (rest, None),
        None => rest.split_once(':').map_or((rest, None), |(name, port)| (name, Some(port))),
    };
    let port = port.map(str::parse::<u16>).transpose().map_err(|_| invalid())?;
    let address = name.split_once('%').filter(|(_, zone)| is_name(zone));
    let is_host = address.map_or(name, |(address, _)| address).parse::<Ipv6Addr>().is_ok()
        || is_name(name) && !name.chars().all(|c| c.is_ascii_digit());
    if !is_host || user.as_deref().is_some_and(|user| !is_user(user)) || port == Some(0) {
        return Err(invalid());
    }
    Ok(Host { user, name: name.to_string(), port })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn recognizes_local_host_names() {
        let is_local = |host: &str, own: &str| {
            parse_host(host).unwrap().is_local(own, |name| name != "n1.stage.org")
        };
        assert!(is_local("localhost", "n1") && is_local("n1", "n1") && is_local("n1", "n1.x.org"));
        assert!(is_local("n1.x.org", "n1") && is_local("::1", "n1"));
        for host in ["n2", "ann@n1", "localhost:2222", "10.0.0.1"] {
            assert!(!is_local(host, "n1"), "{host}");
        }
        assert!(!is_local("n1.stage.org", "n1"), "this name resolves to another machine");
        assert!(!is_local("n1.y.org", "n1.x.org") && !is_local("10.0.0.1", "10"));
    }
}
