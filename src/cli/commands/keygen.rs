//! `dfs keygen`: generates a cluster secret, or derives a key for a restricted role from it.

use std::path::Path;

use dfs_runtime::monitor_key::{monitor_key, write_monitor_key};
use dfs_runtime::secret::{self, Encryption, Key, SecretFile};

use crate::args::KeyRole;
use crate::failure::Failure;
use crate::output::print;

/// Writes a new key to `file`. With a `role`, derives the key from the cluster secret in `root`.
pub(crate) fn run(
    root: Option<&Path>,
    role: Option<KeyRole>,
    encryption: Encryption,
    file: &Path,
) -> Result<(), Failure> {
    let is_printed = file == Path::new("-");
    let key = match (role, root) {
        (None, _) => Key::generate(encryption),
        (Some(KeyRole::Access(access)), Some(root)) => SecretFile::open(root).and_then(|file| {
            let key = file.secret().key_for(access);
            key.map_err(|line| format!("secret file {}: {line}", root.display()))
        }),
        (Some(KeyRole::Monitor), Some(root)) => {
            let root = SecretFile::open(root).map_err(Failure::new)?;
            return match is_printed {
                true => print_line(&monitor_key(root.secret())),
                false => write_monitor_key(file, root.secret()).map_err(Failure::new),
            };
        }
        (Some(_), None) => {
            return Err(Failure::Usage(
                "--role needs the cluster's secret; add --secret-file FILE".into(),
            ));
        }
    };
    let key = key.map_err(Failure::new)?;
    if is_printed {
        return print_line(&key.line());
    }
    secret::write_new(file, &key).map_err(Failure::new)
}

fn print_line(line: &str) -> Result<(), Failure> {
    print(line.as_bytes())?;
    print(b"\n")
}
