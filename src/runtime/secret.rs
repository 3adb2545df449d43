//! The cluster secret: pre-shared keys in a file that is copied to every machine.
//!
//! Each line holds one key, such as `dfs-root-secure-` followed by 64 hex digits. Quotes and
//! comments work as in `node.conf`. A process connects with the first key, and nodes accept all
//! keys in the file, which allows key rotation in a running cluster. Nodes have the root key, from
//! which the less privileged role keys are derived. Keys never appear in logs or error messages.

use std::fmt;
use std::fs::{self, OpenOptions};
use std::io::{self, Read, Write};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::str::FromStr;
use std::sync::Arc;
use std::time::Duration;

use dfs_proto::time::Time;
use dfs_proto::wire::access::Access;
use zeroize::Zeroizing;

use crate::config_file::{content, lines};
use crate::{entropy, text};

/// Maximum number of keys per file. A node tries all of them on each new connection.
const KEYS_MAX: usize = 4;
const FILE_BYTES_MAX: u64 = 4096;
const KEY_BYTES: usize = 32;
/// Begins a monitor key, which is valid only as an HTTP password.
pub(crate) const MONITOR_PREFIX: &str = "dfs-monitor-";
/// Interval at which the file is checked for changes.
pub const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The encryption mode of a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Encryption {
    /// All traffic is encrypted.
    Secure,
    /// Chunk data is sent in plaintext. Everything else is encrypted, including the chunk hashes,
    /// so an attacker can read file data but cannot modify it undetected.
    Integrity,
}

impl Encryption {
    /// The name used in keys and options.
    pub fn word(self) -> &'static str {
        match self {
            Encryption::Secure => "secure",
            Encryption::Integrity => "integrity",
        }
    }
}

impl FromStr for Encryption {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let known = [Encryption::Secure, Encryption::Integrity];
        known
            .into_iter()
            .find(|one| one.word() == text)
            .ok_or_else(|| format!("invalid mode '{text}': expected secure or integrity"))
    }
}

/// A pre-shared key. Both ends of a connection prove possession of it in the handshake.
#[derive(Clone, PartialEq, Eq)]
pub struct Key {
    pub access: Access,
    pub encryption: Encryption,
    bytes: Zeroizing<[u8; KEY_BYTES]>,
}

impl Key {
    /// Generates a random root key.
    pub fn generate(encryption: Encryption) -> Result<Key, String> {
        let bytes = entropy::draw().map(Zeroizing::new).map_err(|error| error.to_string())?;
        Ok(Key { access: Access::Node, encryption, bytes })
    }

    /// Derives the key for a role from this root key.
    fn derive(&self, access: Access) -> Key {
        let context = match access {
            Access::Node => "dfs 2026-12-18 link key of nodes",
            Access::Admin => "dfs 2026-12-18 link key of admins",
            Access::Client => "dfs 2026-12-18 link key of clients",
            Access::Reader => "dfs 2026-12-18 link key of readers",
        };
        let bytes = Zeroizing::new(blake3::derive_key(context, self.bytes.as_ref()));
        Key { access, encryption: self.encryption, bytes }
    }

    /// Formats the key as a line of the secret file.
    pub fn line(&self) -> Zeroizing<String> {
        let access = self.access.word();
        let encryption = self.encryption.word();
        let mut line = Zeroizing::new(String::with_capacity(128));
        line.push_str(&format!("dfs-{access}-{encryption}-"));
        for byte in self.bytes.iter() {
            for digit in [byte >> 4, byte & 15] {
                line.push(char::from_digit(digit.into(), 16).expect("a digit"));
            }
        }
        line
    }

    fn parse(line: &str) -> Option<Key> {
        let mut words = line.strip_prefix("dfs-")?.split('-');
        let access = words.next()?;
        let encryption = words.next()?;
        let digits = words.next()?;
        let access = access.parse().ok()?;
        let encryption = encryption.parse().ok()?;
        let digits = digits.as_bytes();
        if words.next().is_some() || digits.len() != 2 * KEY_BYTES {
            return None;
        }
        let mut bytes = Zeroizing::new([0; KEY_BYTES]);
        for (byte, pair) in bytes.iter_mut().zip(digits.as_chunks::<2>().0) {
            let digit = |at: usize| char::from(pair[at]).to_digit(16);
            *byte = (digit(0)? << 4 | digit(1)?) as u8;
        }
        Some(Key { access, encryption, bytes })
    }

    /// The key's bytes, for the handshake.
    pub fn bytes(&self) -> &[u8; KEY_BYTES] {
        &self.bytes
    }
}

impl fmt::Debug for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Key({}, {})", self.access.word(), self.encryption.word())
    }
}

/// The keys of one file.
#[derive(Clone, Debug)]
pub struct Secret {
    /// In file order; never empty.
    keys: Vec<Key>,
    /// The keys that a node accepts, with each root key expanded into its role keys.
    accepted: Vec<Key>,
}

impl Secret {
    /// Creates a secret with a single key.
    pub fn new(key: Key) -> Secret {
        Secret::of(vec![key])
    }

    fn of(keys: Vec<Key>) -> Secret {
        let accepted = keys
            .iter()
            .flat_map(|key| match key.access {
                Access::Node => Access::ALL.map(|access| key.derive(access)).to_vec(),
                _ => vec![key.clone()],
            })
            .collect();
        Secret { keys, accepted }
    }

    /// Parses a secret file. Errors give the line number but never the line's content.
    pub fn parse(text: &str) -> Result<Secret, String> {
        let lines = lines(text).map(|(number, line)| (number, content(line)));
        let keys = lines
            .filter(|(_, line)| !line.is_empty())
            .map(|(number, line)| {
                if line.starts_with(MONITOR_PREFIX) {
                    return Err(format!(
                        "line {number} is a monitor key, which opens only the metrics and the \
                        status page; use a reader, client or admin key"
                    ));
                }
                Key::parse(line).ok_or_else(|| {
                    format!(
                        "line {number} is not a valid key; copy the file again, or create one with \
                        `dfs keygen`"
                    )
                })
            })
            .collect::<Result<Vec<Key>, String>>()?;
        match keys.len() {
            0 => Err("the file is empty; create a secret with `dfs keygen`".into()),
            1..=KEYS_MAX => Ok(Secret::of(keys)),
            _ => Err(format!("it has more than {KEYS_MAX} keys; remove those no longer in use")),
        }
    }

    /// The key with which this process opens connections.
    pub fn own(&self) -> &Key {
        // `accepted` is in file order, and a root key expands to the node key first.
        &self.accepted[0]
    }

    /// The keys that a node accepts.
    pub fn accepted(&self) -> &[Key] {
        &self.accepted
    }

    /// Whether `text` is a role key that may serve as the status page's password, in place of a
    /// monitor key. Browsers send the password unencrypted, so only the least privileged role, the
    /// reader, is accepted. A process without the root key cannot derive the reader key, and
    /// accepts the keys in its own secret file instead. The comparison is constant-time.
    pub fn accepts_password(&self, text: &str) -> bool {
        let given = blake3::hash(text.trim().as_bytes());
        let readers = |key: &&Key| key.access == Access::Reader || !self.is_root();
        let keys = self.accepted.iter().filter(readers);
        // `blake3::Hash` compares in constant time.
        keys.fold(false, |found, key| found | (blake3::hash(key.line().as_bytes()) == given))
    }

    /// Whether the first key is a root key.
    pub fn is_root(&self) -> bool {
        self.keys[0].access == Access::Node
    }

    /// Derives the key for a role. Requires the root key.
    pub fn key_for(&self, access: Access) -> Result<Key, String> {
        let root = &self.keys[0];
        match (root.access, access) {
            (Access::Node, Access::Node) => {
                Err("nodes need a copy of the secret file itself".into())
            }
            (Access::Node, access) => Ok(root.derive(access)),
            (own, _) => Err(format!(
                "the file holds the {} key; role keys can only be derived from the root key",
                own.word()
            )),
        }
    }
}

/// Redacts keys, even truncated ones. Use this when a message quotes user input, which may contain
/// the secret by mistake.
pub fn without_keys(text: &str) -> String {
    let pieces = text.split_inclusive(|c: char| !c.is_ascii_hexdigit()).map(|piece| {
        let end = piece.find(|c: char| !c.is_ascii_hexdigit()).unwrap_or(piece.len());
        if end < KEY_BYTES { piece.to_string() } else { format!("...{}", &piece[end..]) }
    });
    pieces.collect()
}

/// A secret file that can be reloaded when it changes.
#[derive(Clone, Debug)]
pub struct SecretFile {
    path: PathBuf,
    secret: Arc<Secret>,
    file_version: FileVersion,
    check_at: Time,
}

/// Detects changes to the file: device, inode, ctime (seconds and nanoseconds) and length. The
/// ctime alone would miss two changes within one clock tick.
type FileVersion = (u64, u64, i64, i64, u64);

impl SecretFile {
    /// Reads the file. An error is a one-line message for the user.
    pub fn open(path: &Path) -> Result<SecretFile, String> {
        let path = std::path::absolute(path).unwrap_or_else(|_| path.to_path_buf());
        let path = crate::job_secret::local_copy(&path).unwrap_or(path);
        let (secret, file_version) = read(&path)?;
        Ok(SecretFile { path, secret: Arc::new(secret), file_version, check_at: Time(0) })
    }

    /// The absolute path of the file.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// The most recently loaded keys.
    pub fn secret(&self) -> &Arc<Secret> {
        &self.secret
    }

    /// Reloads the file if it has changed, checking at most once per second. Returns whether new
    /// keys were loaded. If the file is invalid, the old keys stay in use.
    pub fn refresh(&mut self, now: Time) -> bool {
        if now < self.check_at {
            return false;
        }
        self.check_at = now + CHECK_INTERVAL;
        // The file may be missing briefly while it is being replaced.
        let Ok(metadata) = fs::metadata(&self.path) else { return false };
        if file_version(&metadata) == self.file_version {
            return false;
        }
        match read(&self.path) {
            Ok((secret, file_version)) => {
                tracing::info!(keys = secret.keys.len(), "the secret file has changed");
                self.secret = Arc::new(secret);
                self.file_version = file_version;
                true
            }
            Err(line) => {
                tracing::error!("{line}; the old secret stays in use");
                self.file_version = file_version(&metadata);
                false
            }
        }
    }
}

fn file_version(metadata: &fs::Metadata) -> FileVersion {
    (metadata.dev(), metadata.ino(), metadata.ctime(), metadata.ctime_nsec(), metadata.len())
}

fn read(path: &Path) -> Result<(Secret, FileVersion), String> {
    let file_path = path.display();
    let failed = |error: io::Error| {
        format!("cannot read the secret file {file_path}: {}", crate::options::error_text(&error))
    };
    let file = fs::File::open(path).map_err(|error| {
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        if without_keys(&name) == name {
            return failed(error);
        }
        "expected a file name but got the secret itself; store the secret in a file that only you \
         can read, and pass its path"
            .to_string()
    })?;
    let metadata = file.metadata().map_err(failed)?;
    if metadata.permissions().mode() & 0o077 != 0 {
        return Err(format!(
            "other users can access secret file {file_path}; run: chmod 600 {file_path}"
        ));
    }
    if metadata.len() > FILE_BYTES_MAX {
        return Err(format!("secret file {file_path}: larger than {FILE_BYTES_MAX} bytes"));
    }
    let mut bytes = Zeroizing::new(Vec::with_capacity(FILE_BYTES_MAX as usize));
    file.take(FILE_BYTES_MAX).read_to_end(&mut bytes).map_err(failed)?;
    let text = Zeroizing::new(text::decode(&bytes));
    let secret = Secret::parse(&text).map_err(|line| format!("secret file {file_path}: {line}"))?;
    Ok((secret, file_version(&metadata)))
}

/// Writes the key into a new file that only its owner may read.
pub fn write_new(path: &Path, key: &Key) -> Result<(), String> {
    write_line(path, key.line())
}

pub(crate) fn write_line(path: &Path, mut line: Zeroizing<String>) -> Result<(), String> {
    let file_path = path.display();
    let file = OpenOptions::new().write(true).create_new(true).mode(0o600).open(path);
    line.push('\n');
    let written = file.and_then(|mut file| {
        // Remove a partial file (after a full disk, say), which would block the next attempt.
        file.write_all(line.as_bytes()).inspect_err(|_| _ = fs::remove_file(path))
    });
    written.map_err(|error| match error.kind() {
        io::ErrorKind::AlreadyExists => {
            format!(
                "{file_path} exists; choose another name, or add a key with `dfs keygen - >> FILE`"
            )
        }
        _ => format!("cannot write {file_path}: {}", crate::options::error_text(&error)),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_round_trip_and_are_redacted() {
        let key = Key::generate(Encryption::Integrity).unwrap();
        let line = key.line();
        let secret = Secret::parse(&format!("\n{}  \n", line.as_str())).unwrap();
        assert_eq!(secret.keys[0].bytes, key.bytes);
        assert!(secret.is_root() && secret.own().access == Access::Node);
        assert_eq!(secret.own().encryption, Encryption::Integrity);
        let digits = line.rsplit('-').next().unwrap().to_string();
        let mut shown = format!("{secret:?} {:?}", Secret::parse(&digits).unwrap_err());
        // The secret is passed in place of the file name.
        for given in [line.as_str(), &digits, &line[..line.len() - 10], &line.repeat(4)] {
            let refusal = SecretFile::open(Path::new(given)).unwrap_err();
            assert!(refusal.contains("pass its path"), "{refusal}");
            shown += &refusal;
        }
        assert!(!shown.contains(&digits[..8]), "{shown}");
    }

    #[test]
    fn accepts_comments_quotes_and_bom() {
        let key = Key::generate(Encryption::Secure).unwrap();
        let line = key.line();
        let line = line.as_str();
        for text in [
            format!("\u{feff}{line}\r\n"),
            format!("# of the cluster\n\n; made in May\n{line}  # until June\n"),
            format!("\"{line}\""),
            format!("\t'{line}' \n\n"),
        ] {
            let secret = Secret::parse(&text).unwrap_or_else(|error| panic!("{text:?}: {error}"));
            assert!(secret.keys == [key.clone()], "{text:?}");
        }
        assert!(Secret::parse("# nothing else\n").unwrap_err().contains("empty"));
    }

    #[test]
    fn encoding_does_not_change_the_key() {
        let key = Key::generate(Encryption::Secure).unwrap();
        let text = format!("# grün\r\n{}\r\n", key.line().as_str());
        let latin1: Vec<u8> = text.chars().map(|letter| letter as u8).collect();
        let utf16 = text.encode_utf16().flat_map(u16::to_le_bytes).collect();
        let file = tempfile::NamedTempFile::new().unwrap();
        for bytes in [latin1, utf16, text.into_bytes()] {
            fs::write(&file, bytes).unwrap();
            assert_eq!(read(file.path()).unwrap().0.keys[0], key);
        }
    }

    #[test]
    fn role_keys_derive_only_from_root() {
        let root = Secret::new(Key::generate(Encryption::Secure).unwrap());
        let mut seen = vec![*root.keys[0].bytes()];
        for access in [Access::Admin, Access::Client, Access::Reader] {
            let key = root.key_for(access).unwrap();
            let accepted = root.accepted().iter().find(|known| known.bytes() == key.bytes());
            assert_eq!(accepted.unwrap().access, access);
            assert!(!seen.contains(key.bytes()));
            seen.push(*key.bytes());
            let holder = Secret::parse(&key.line()).unwrap();
            assert_eq!((holder.own().bytes(), holder.is_root()), (key.bytes(), false));
            assert!(holder.key_for(Access::Reader).is_err());
        }
        assert!(root.key_for(Access::Node).is_err());
    }

    #[test]
    fn rejects_invalid_files() {
        let line = Key::generate(Encryption::Secure).unwrap().line();
        for (text, reason) in [
            (String::new(), "empty"),
            ("dfs-root-secure-12".into(), "line 1 is not a valid key"),
            (format!("{}\n{}0", line.as_str(), line.as_str()), "line 2 is not a valid key"),
            (line.replace("root", "king"), "line 1 is not a valid key"),
            (line.replace("secure", "secure-x"), "line 1 is not a valid key"),
            (format!("{}\n", line.as_str()).repeat(KEYS_MAX + 1), "more than 4"),
        ] {
            let error = Secret::parse(&text).unwrap_err();
            assert!(error.contains(reason), "{error}");
        }
    }

    #[test]
    fn file_must_be_private_and_is_reloaded() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("secret");
        let key = |path: &Path| write_new(path, &Key::generate(Encryption::Secure).unwrap());
        key(&path).unwrap();
        assert!(key(&path).unwrap_err().contains("exists"));
        let mut file = SecretFile::open(&path).unwrap();
        let first = file.secret().clone();
        let mut now = Time(0);
        let mut later = || {
            now = now + CHECK_INTERVAL;
            now
        };
        assert!(!file.refresh(later()));
        // An invalid or missing file leaves the keys unchanged.
        fs::write(&path, "nonsense").unwrap();
        assert!(!file.refresh(later()) && Arc::ptr_eq(file.secret(), &first));
        fs::remove_file(&path).unwrap();
        assert!(!file.refresh(later()));
        key(&path).unwrap();
        assert!(file.refresh(later()) && !Arc::ptr_eq(file.secret(), &first));
        // A program that rewrites the file truncates it first, and both steps often get the same
        // ctime.
        for _ in 0..50 {
            fs::write(&path, "").unwrap();
            assert!(!file.refresh(later()));
            fs::write(&path, first.keys[0].line().as_bytes()).unwrap();
            assert!(file.refresh(later()));
        }
        fs::set_permissions(&path, fs::Permissions::from_mode(0o640)).unwrap();
        let refusal = SecretFile::open(&path).unwrap_err();
        assert!(refusal.contains(&format!("chmod 600 {}", path.display())), "{refusal}");
        fs::remove_file(&path).unwrap();
        assert!(SecretFile::open(&path).unwrap_err().contains("no such file"));
    }
}
