//! Reads the address of the system-wide node from its configuration.

use dfs_proto::types::Address;

use crate::config_file::settings;
use crate::options::DEFAULT_ADDRESS;
use crate::text;

/// The configuration of the system-wide node installed by the package.
pub(super) const CONFIG_FILE: &str = "/etc/dfs/node.conf";

/// The address of the system-wide node, if its configuration names one.
pub(super) fn installed_address() -> Option<Address> {
    listen_address(&text::read_file(CONFIG_FILE).ok()?)
}

pub(super) fn listen_address(text: &str) -> Option<Address> {
    let value = |name: &str| settings(text).find(|setting| setting.is(name))?.value;
    // With one of these options and no address, a node listens at the default port.
    let implied = ["secret-file", "peers", "advertise"].into_iter().find_map(value);
    value("listen").or(implied.and(Some(DEFAULT_ADDRESS)))?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn some_options_imply_the_default_port() {
        for text in ["secret-file = /key", "peers = 127.0.0.1", "advertise = a"] {
            assert_eq!(listen_address(text), DEFAULT_ADDRESS.parse().ok(), "{text}");
        }
        assert_eq!(listen_address("peers = a\nlisten = a"), "a".parse().ok());
        assert_eq!(listen_address("memory = 1GiB"), None);
    }
}
