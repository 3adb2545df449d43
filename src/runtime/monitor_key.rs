//! Monitor keys: passwords for the metrics and the status page, which are sent over plain HTTP.
//!
//! A monitor key is a one-way hash of a role key, and no handshake accepts it. A process accepts
//! the monitor key of every role key that it has or can derive, so it needs no configuration.

use std::path::Path;

use dfs_proto::wire::access::Access;
use zeroize::Zeroizing;

use crate::secret::{self, Key, MONITOR_PREFIX, Secret};

fn derive(key: &Key) -> Zeroizing<String> {
    let bytes = blake3::derive_key("dfs 2026-12-30 password of monitors", key.bytes());
    Zeroizing::new(format!("{MONITOR_PREFIX}{}", blake3::Hash::from(bytes).to_hex()))
}

/// The monitor key for the first key of the file. The root key yields that of the client key, so
/// that one monitor key opens both the nodes and the usual mounts.
pub fn monitor_key(secret: &Secret) -> Zeroizing<String> {
    derive(secret.key_for(Access::Client).as_ref().unwrap_or(secret.own()))
}

/// Writes [`monitor_key`] into a new file that only its owner may read.
pub fn write_monitor_key(path: &Path, secret: &Secret) -> Result<(), String> {
    secret::write_line(path, monitor_key(secret))
}

/// Whether `text` is a monitor key for this secret. The comparison is constant-time.
pub(crate) fn is_monitor_key(secret: &Secret, text: &str) -> bool {
    let given = blake3::hash(text.trim().as_bytes());
    let keys = secret.accepted().iter();
    keys.fold(false, |found, key| found | (blake3::hash(derive(key).as_bytes()) == given))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn root_line(byte: &str) -> String {
        format!("dfs-root-secure-{}\n", byte.repeat(32))
    }

    #[test]
    fn monitor_key_opens_nodes_and_mounts_of_its_role() {
        let root = Secret::parse(&root_line("07")).unwrap();
        let [client, reader] =
            [Access::Client, Access::Reader].map(|role| Secret::new(root.key_for(role).unwrap()));
        let opens = |key: &str| [&root, &client, &reader].map(|it| is_monitor_key(it, key));
        assert_eq!(opens(&monitor_key(&root)), [true, true, false]);
        assert_eq!(opens(&monitor_key(&client)), [true, true, false]);
        assert_eq!(opens(&monitor_key(&reader)), [true, false, true]);
        assert_eq!(opens(MONITOR_PREFIX), [false; 3]);
    }

    #[test]
    fn monitor_key_follows_rotation() {
        let key = monitor_key(&Secret::parse(&root_line("07")).unwrap());
        let opens = |text: &str| is_monitor_key(&Secret::parse(text).unwrap(), &key);
        assert!(opens(&(root_line("08") + &root_line("07"))));
        assert!(!opens(&root_line("08")));
    }

    #[test]
    fn monitor_key_is_not_a_handshake_key() {
        let root = Secret::parse(&root_line("07")).unwrap();
        let key = monitor_key(&root);
        assert!(Secret::parse(&key).unwrap_err().contains("is a monitor key"));
        let digits = key.strip_prefix(MONITOR_PREFIX).unwrap();
        assert!(root.accepted().iter().all(|known| !known.line().ends_with(digits)));
    }
}
