//! The JSON records of a save, which is one backup written by `dfs save`.
//!
//! As in Git, a save consists of content-addressed *objects*, stored in pack files. An object holds
//! either file data or part of a directory listing. The latter is called a *list object*, and has
//! one [`Entry`] per line. The [`Manifest`] points to the list objects of the root directory.
//!
//! `README.txt` specifies the format. It is stable: every release must read the saves of all
//! earlier releases. Field names are JSON keys, so they cannot change.

use std::num::NonZeroU64;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use dfs_proto::types::{Attributes, ChunkHash, FileKind, Name, Replicas, Timestamp};
use dfs_proto::wire::quota::QuotaPolicy;
use serde::{Deserialize, Serialize};

use crate::output::format::time_text;

/// The format version that this release writes, and the newest that it reads.
pub(crate) const FORMAT: u32 = 1;
/// The format description that `dfs save` copies into every backup directory.
pub(crate) const README: &str = include_str!("README.txt");

const NANOS_PER_SECOND: i128 = 1_000_000_000;

/// The content address of an object: its BLAKE3 hash.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(into = "String", try_from = "String")]
pub struct ObjectName(pub ChunkHash);

impl ObjectName {
    pub fn of(bytes: &[u8]) -> Self {
        ObjectName(ChunkHash::of(bytes))
    }
}

impl From<ObjectName> for String {
    fn from(name: ObjectName) -> String {
        name.0.to_string()
    }
}

impl TryFrom<String> for ObjectName {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        text.parse().map(ObjectName)
    }
}

/// Permission bits, serialized in octal.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(into = "String", try_from = "String")]
pub struct Mode(pub u16);

impl From<Mode> for String {
    fn from(mode: Mode) -> String {
        format!("{:o}", mode.0)
    }
}

impl TryFrom<String> for Mode {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        u16::from_str_radix(&text, 8).map(Mode).map_err(|_| format!("invalid mode '{text}'"))
    }
}

/// A timestamp, serialized as Unix seconds with an optional decimal fraction.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(into = "String", try_from = "String")]
pub struct UnixTime(pub Timestamp);

impl From<UnixTime> for String {
    fn from(UnixTime(time): UnixTime) -> String {
        time_text(time).trim_end_matches('0').trim_end_matches('.').to_string()
    }
}

impl TryFrom<String> for UnixTime {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        let malformed = || format!("invalid time '{text}'");
        let (whole, decimals) = text.split_once('.').unwrap_or((&text, ""));
        let seconds: i64 = whole.parse().map_err(|_| malformed())?;
        if decimals.len() > 9 || !decimals.bytes().all(|digit| digit.is_ascii_digit()) {
            return Err(malformed());
        }
        let nanos: i128 = format!("{decimals:0<9}").parse().map_err(|_| malformed())?;
        let nanos = if whole.starts_with('-') { -nanos } else { nanos };
        let nanos = i128::from(seconds) * NANOS_PER_SECOND + nanos;
        let seconds = i64::try_from(nanos.div_euclid(NANOS_PER_SECOND)).map_err(|_| malformed())?;
        Ok(UnixTime(Timestamp { seconds, nanos: nanos.rem_euclid(NANOS_PER_SECOND) as u32 }))
    }
}

/// The file type, spelled as in `dfs ls --json`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Kind {
    #[default]
    File,
    Directory,
    Symlink,
    Fifo,
    Socket,
    CharDevice,
    BlockDevice,
}

/// A file extent: `length` bytes at file offset `at`, stored in `object`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Extent {
    pub at: u64,
    pub length: u64,
    pub object: ObjectName,
    /// The offset of the data within the object.
    #[serde(default)]
    pub skip: u64,
    /// Whether the cluster kept the data in its metadata. Otherwise the object was a chunk.
    #[serde(default, skip_serializing_if = "is_default")]
    pub inline: bool,
}

/// A byte string, as the values of two alternative JSON fields such as `name` and `name64`. Exactly
/// one is set: the first holds the bytes if they are valid UTF-8, and otherwise the second holds
/// them in base64.
pub(crate) type Encoded = (Option<String>, Option<String>);

pub(crate) fn encode(bytes: &[u8]) -> Encoded {
    match std::str::from_utf8(bytes) {
        Ok(text) => (Some(text.to_string()), None),
        Err(_) => (None, Some(STANDARD.encode(bytes))),
    }
}

fn decode(text: &Option<String>, base64_text: &Option<String>) -> Result<Vec<u8>, String> {
    match base64_text {
        Some(base64_text) => {
            STANDARD.decode(base64_text).map_err(|error| format!("'{base64_text}': {error}"))
        }
        None => Ok(text.clone().unwrap_or_default().into_bytes()),
    }
}

/// Changes whenever an entry or its inode does.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(from = "[u64; 4]", into = "[u64; 4]")]
pub enum Fingerprint {
    Live {
        cookie: u64,
        ino: u64,
        versions: [u64; 2],
    },
    /// Without an origin, it matches no later entry.
    Snapshot {
        origin: Option<NonZeroU64>,
        versions: [u64; 2],
    },
}

impl From<[u64; 4]> for Fingerprint {
    fn from([cookie, ino, versions @ ..]: [u64; 4]) -> Self {
        match cookie {
            0 => Fingerprint::Snapshot { origin: NonZeroU64::new(ino), versions },
            _ => Fingerprint::Live { cookie, ino, versions },
        }
    }
}

impl From<Fingerprint> for [u64; 4] {
    fn from(fingerprint: Fingerprint) -> Self {
        match fingerprint {
            Fingerprint::Live { cookie, ino, versions: [a, b] } => [cookie, ino, a, b],
            Fingerprint::Snapshot { origin, versions: [a, b] } => {
                [0, origin.map_or(0, NonZeroU64::get), a, b]
            }
        }
    }
}

/// An extended attribute.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Xattr {
    #[serde(skip_serializing_if = "is_default")]
    name: Option<String>,
    #[serde(skip_serializing_if = "is_default")]
    name64: Option<String>,
    #[serde(skip_serializing_if = "is_default")]
    value: Option<String>,
    #[serde(skip_serializing_if = "is_default")]
    value64: Option<String>,
}

impl Xattr {
    pub fn new(name: &[u8], value: &[u8]) -> Self {
        let ((name, name64), (value, value64)) = (encode(name), encode(value));
        Xattr { name, name64, value, value64 }
    }

    /// Returns the decoded name and value.
    pub fn bytes(&self) -> Result<(Vec<u8>, Vec<u8>), String> {
        Ok((decode(&self.name, &self.name64)?, decode(&self.value, &self.value64)?))
    }
}

/// A directory entry with its inode's metadata, stored as one JSON line of a list object. Fields
/// ending in `64` are base64 alternatives; see [`Encoded`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Entry {
    #[serde(skip_serializing_if = "is_default")]
    name: Option<String>,
    #[serde(skip_serializing_if = "is_default")]
    name64: Option<String>,
    #[serde(rename = "type")]
    pub kind: Kind,
    pub mode: Mode,
    pub uid: u32,
    pub gid: u32,
    pub mtime: UnixTime,
    pub ctime: UnixTime,
    /// The size of a regular file.
    #[serde(skip_serializing_if = "is_default")]
    pub size: Option<u64>,
    /// The contents of a small file, stored inline instead of in `data`.
    #[serde(skip_serializing_if = "is_default")]
    text: Option<String>,
    #[serde(skip_serializing_if = "is_default")]
    text64: Option<String>,
    /// The file's extents. Gaps between them are holes.
    #[serde(skip_serializing_if = "is_default")]
    pub data: Vec<Extent>,
    /// The target of a symlink.
    #[serde(skip_serializing_if = "is_default")]
    target: Option<String>,
    #[serde(skip_serializing_if = "is_default")]
    target64: Option<String>,
    /// The number of a device node, as `MAJOR:MINOR`.
    #[serde(skip_serializing_if = "is_default")]
    device: Option<String>,
    /// The extended attributes.
    #[serde(skip_serializing_if = "is_default")]
    pub attributes: Vec<Xattr>,
    /// An ID shared by all hard links to the same file.
    #[serde(skip_serializing_if = "is_default")]
    pub link: Option<u64>,
    /// The replica count, unless it is the cluster's default.
    #[serde(skip_serializing_if = "is_default")]
    pub replicas: Option<Replicas>,
    /// The quota that is set on this directory.
    #[serde(skip_serializing_if = "is_default")]
    pub quota: Option<QuotaPolicy>,
    /// For a directory, the list objects that hold its entries.
    #[serde(skip_serializing_if = "is_default")]
    pub names: Vec<ObjectName>,
    /// For a directory, the number of non-directories in its subtree.
    #[serde(skip_serializing_if = "is_default")]
    pub files: Option<u64>,
    /// For a directory, the total size of the files in its subtree.
    #[serde(skip_serializing_if = "is_default")]
    pub bytes: Option<u64>,
    /// A fingerprint that the next save compares to detect changes; see
    /// [`super::incremental::EntryKey::fingerprint`].
    #[serde(skip_serializing_if = "is_default")]
    pub seen: Option<Fingerprint>,
    /// For a snapshot, the path of its directory, relative to the root of the save.
    #[serde(skip_serializing_if = "is_default")]
    of: Option<String>,
    #[serde(skip_serializing_if = "is_default")]
    of64: Option<String>,
}

fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

impl Entry {
    /// Creates an entry without file data, symlink target or extended attributes.
    pub fn new(name: &[u8], attributes: &Attributes) -> Self {
        let (name, name64) = encode(name);
        let kind = match attributes.kind {
            FileKind::File => Kind::File,
            FileKind::Directory => Kind::Directory,
            FileKind::Symlink => Kind::Symlink,
            FileKind::Fifo => Kind::Fifo,
            FileKind::Socket => Kind::Socket,
            FileKind::CharDevice => Kind::CharDevice,
            FileKind::BlockDevice => Kind::BlockDevice,
        };
        let is_device = matches!(kind, Kind::CharDevice | Kind::BlockDevice);
        let number = u64::from(attributes.rdev);
        let device = is_device.then(|| format!("{}:{}", libc::major(number), libc::minor(number)));
        Entry {
            name,
            name64,
            kind,
            mode: Mode(attributes.mode),
            uid: attributes.uid,
            gid: attributes.gid,
            mtime: UnixTime(attributes.mtime),
            ctime: UnixTime(attributes.ctime),
            size: (kind == Kind::File).then_some(attributes.size),
            device,
            replicas: attributes.replicas.chosen().and(Some(attributes.replicas)),
            ..Entry::default()
        }
    }

    pub fn name(&self) -> Result<Vec<u8>, String> {
        decode(&self.name, &self.name64)
    }

    pub fn has_policy(&self) -> bool {
        self.replicas.is_some() || self.quota.is_some()
    }

    pub fn with_name(mut self, name: &[u8]) -> Self {
        (self.name, self.name64) = encode(name);
        self
    }

    /// For a snapshot, the names that lead from the root of the save to its directory.
    pub fn snapshot_of(&self) -> Result<Vec<Name>, String> {
        let path = decode(&self.of, &self.of64)?;
        let names = path.split(|&byte| byte == b'/').filter(|name| !name.is_empty());
        names.map(|name| Name::new(name).map_err(|status| status.to_string())).collect()
    }

    pub fn set_snapshot_of(&mut self, path: &[Name]) {
        let names: Vec<&[u8]> = path.iter().map(Name::as_bytes).collect();
        (self.of, self.of64) = encode(&names.join(&b'/'));
    }

    /// Returns the name for use in messages.
    pub fn display(&self) -> String {
        String::from_utf8_lossy(&self.name().unwrap_or_default()).into_owned()
    }

    pub fn target(&self) -> Result<Vec<u8>, String> {
        decode(&self.target, &self.target64)
    }

    pub fn set_target(&mut self, target: &[u8]) {
        (self.target, self.target64) = encode(target);
    }

    /// Returns the inline contents of a small file, or `None` if they are in `data`.
    pub fn inline_data(&self) -> Result<Option<Vec<u8>>, String> {
        let is_inline = self.text.is_some() || self.text64.is_some();
        is_inline.then(|| decode(&self.text, &self.text64)).transpose()
    }

    pub fn set_inline_data(&mut self, bytes: &[u8]) {
        (self.text, self.text64) = encode(bytes);
    }

    /// Updates size and times and discards the recorded data, before the file is read or reread.
    pub fn reset_content(&mut self, attributes: &Attributes) {
        self.size = Some(attributes.size);
        self.mtime = UnixTime(attributes.mtime);
        self.ctime = UnixTime(attributes.ctime);
        (self.text, self.text64) = (None, None);
        self.data.clear();
    }

    /// Returns the device number in Linux encoding.
    pub fn device(&self) -> Result<u32, String> {
        let text = self.device.as_deref().unwrap_or_default();
        let malformed = || format!("invalid device number '{text}'");
        let (major, minor) = text.split_once(':').ok_or_else(malformed)?;
        let parse = |number: &str| number.parse().map_err(|_| malformed());
        let number = libc::makedev(parse(major)?, parse(minor)?);
        u32::try_from(number).map_err(|_| malformed())
    }

    /// Serializes the entry as one JSON line.
    pub fn to_json_line(&self) -> String {
        serde_json::to_string(self).expect("an entry always serializes to JSON") + "\n"
    }
}

/// Parses a list object.
pub(crate) fn parse_entries(list: &[u8]) -> Result<Vec<Entry>, String> {
    let lines = list.split(|&byte| byte == b'\n').filter(|line| !line.is_empty());
    lines.map(|line| serde_json::from_slice(line).map_err(|error| error.to_string())).collect()
}

/// The fields of an [`Entry`] that refer to objects: a file's extents (`data`) and a directory's
/// list objects (`names`).
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct References {
    pub data: Vec<Extent>,
    pub names: Vec<ObjectName>,
}

/// Parses only the object references of a list object.
pub(crate) fn parse_references(list: &[u8]) -> Result<Vec<References>, String> {
    let lines = list.split(|&byte| byte == b'\n').filter(|line| !line.is_empty());
    lines.map(|line| serde_json::from_slice(line).map_err(|error| error.to_string())).collect()
}

/// The files of a cluster, as of an index in its log.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Version {
    pub cluster: String,
    pub index: u64,
}

impl Version {
    /// Whether the version vector has all changes of this version.
    pub fn is_in(&self, vector: &[Version]) -> bool {
        vector.iter().any(|it| it.cluster == self.cluster && it.index >= self.index)
    }
}

/// A save that a cluster has restored in full.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Base {
    pub name: String,
    pub cluster: String,
    pub quality: Quality,
    /// The flawed bases that this save supersedes in turn. They are in no version vector, so a disk
    /// that has missed the saves in between would keep them forever.
    #[serde(default, skip_serializing_if = "is_default")]
    pub earlier: Vec<Base>,
}

/// The manifest of one save.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Manifest {
    pub format: u32,
    /// When the save started.
    pub time: String,
    /// The ID of the cluster that was saved.
    pub cluster: String,
    #[serde(default, skip_serializing_if = "is_default")]
    path: Option<String>,
    #[serde(default, skip_serializing_if = "is_default")]
    path64: Option<String>,
    /// The entry of the directory that was saved, which is the root of the save.
    #[serde(flatten)]
    pub top: Entry,
    /// The pack files that contain this save's objects. Each is named by the hash of its index.
    pub packs: Vec<ObjectName>,
    /// Whether the entries record replica counts and quotas. Older releases saved neither.
    #[serde(default, skip_serializing_if = "is_default")]
    pub policy: bool,
    /// In an automatic save, the first in a line of clusters that were each restored from the one
    /// before. See [`Manifest::series`].
    #[serde(default, skip_serializing_if = "is_default")]
    pub series: Option<String>,
    /// Whether the cluster stored data compressed, and an automatic restore should do so too.
    #[serde(default, skip_serializing_if = "is_default")]
    pub compressed: bool,
    /// Whether a directory above the saved one was private. Releases up to 0.5.0 did not record it.
    #[serde(default, skip_serializing_if = "is_default")]
    pub private: bool,
    /// Whether file data is stored as whole chunks. Older releases stored only the used parts.
    #[serde(default, skip_serializing_if = "is_default")]
    pub chunks: bool,
    /// List objects with an entry for each snapshot, oldest first within a directory.
    #[serde(default, skip_serializing_if = "is_default")]
    pub snapshots: Vec<ObjectName>,
    /// List objects with an entry for each `.snap` that has no snapshots, or has attributes.
    #[serde(default, skip_serializing_if = "is_default")]
    pub emptied: Vec<ObjectName>,
    /// The objects of the map of forks. Releases up to 0.6.0 did not record it.
    #[serde(default, skip_serializing_if = "is_default")]
    pub forks: Vec<ObjectName>,
    /// In an automatic save, what its cluster has started from.
    #[serde(default, skip_serializing_if = "is_default")]
    pub base: Option<Base>,
    /// Why this is not a complete point-in-time copy, as a phrase that follows "save NAME".
    #[serde(default, skip_serializing_if = "is_default", deserialize_with = "read_flaw")]
    pub flaw: Option<String>,
    /// Whether it lacks the unsynced changes of a silent mount. Releases up to 0.6.0 did not record
    /// it.
    #[serde(default, skip_serializing_if = "is_default")]
    pub partial: bool,
    /// In a complete save of the root, the states of this and earlier clusters that it includes.
    #[serde(default, skip_serializing_if = "is_default")]
    pub includes: Vec<Version>,
    /// The IDs that the cluster had before `dfs recover`.
    #[serde(default, skip_serializing_if = "is_default")]
    pub lineage: Vec<String>,
    /// The number of unreadable files, which the save lacks or has in an earlier version.
    #[serde(default, skip_serializing_if = "is_default")]
    pub left_out: u64,
    /// Whether a standby saver wrote this after the save of the same name.
    #[serde(default, skip_serializing_if = "is_default")]
    pub copy: bool,
    /// In a copy, what the cluster had reported as saved. Release 0.4.0 did not record it.
    #[serde(default, skip_serializing_if = "is_default")]
    pub original: Option<Version>,
}

/// Release 0.4.0 recorded a dead mount as a flaw, although the save had every synced byte.
fn read_flaw<'de, D: serde::Deserializer<'de>>(input: D) -> Result<Option<String>, D::Error> {
    let flaw = Option::<String>::deserialize(input)?;
    Ok(flaw.filter(|flaw| flaw != "lacks the unflushed changes of an unreachable mount"))
}

/// Ranks saves from worst to best.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Quality {
    LacksFiles,
    Inconsistent,
    Complete,
}

impl Manifest {
    /// What a restore will not bring back, as a phrase that follows "save NAME".
    pub fn restore_warning(&self) -> Option<String> {
        let partial = "is partial: it lacks the unsynced changes of a mount that did not respond";
        match &self.flaw {
            Some(flaw) if self.partial => Some(format!("{flaw}; it {partial}")),
            None if self.partial => Some(partial.into()),
            flaw => flaw.clone(),
        }
    }

    pub fn new(time: String, cluster: String, path: &[u8], mut top: Entry) -> Self {
        let (path, path64) = encode(if path.is_empty() { b"/" } else { path });
        (top.name, top.name64) = (None, None);
        Manifest {
            format: FORMAT,
            policy: true,
            time,
            cluster,
            path,
            path64,
            top,
            chunks: true,
            ..Manifest::default()
        }
    }

    pub fn quality(&self) -> Quality {
        match (self.left_out, &self.flaw) {
            (1.., _) => Quality::LacksFiles,
            (0, Some(_)) => Quality::Inconsistent,
            (0, None) => Quality::Complete,
        }
    }

    /// The changes for which users rely on this save. A copy is a little ahead of them.
    pub fn version(&self) -> Option<&Version> {
        self.original.as_ref().or(self.includes.first())
    }

    /// Whether a version vector has all changes of [`Self::version`], if it tells.
    pub fn is_in(&self, vector: &[Version]) -> Option<bool> {
        let own = self.version()?;
        let find = |cluster: &str| vector.iter().find(|it| it.cluster == cluster);
        match find(&own.cluster) {
            Some(known) => Some(known.index >= own.index),
            // A cluster that copies its predecessor's save has had those files from its start.
            None => find(&self.cluster).map(|_| true),
        }
    }

    pub fn is_of_root(&self) -> bool {
        self.path().is_ok_and(|path| path.is_empty())
    }

    /// Names the saves between which no restore has lost files; see `rules/mod.rs`.
    pub fn series(&self) -> &str {
        self.series.as_ref().unwrap_or(&self.cluster)
    }

    /// Returns the path of the saved directory, which is empty for the root.
    pub fn path(&self) -> Result<Vec<u8>, String> {
        let path = decode(&self.path, &self.path64)?;
        Ok(if path == b"/" { Vec::new() } else { path })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_are_decimal_numbers() {
        for (seconds, nanos, text) in [
            (0, 0, "0"),
            (1_766_398_500, 500_000_000, "1766398500.5"),
            (100, 1, "100.000000001"),
            (-1, 500_000_000, "-0.5"),
            (-2, 0, "-2"),
            (i64::MAX, 999_999_999, "9223372036854775807.999999999"),
        ] {
            let time = UnixTime(Timestamp { seconds, nanos });
            assert_eq!(String::from(time), text);
            assert_eq!(UnixTime::try_from(text.to_string()), Ok(time));
        }
        for malformed in ["", "x", "1.x", "1.0000000001", "99999999999999999999"] {
            assert!(UnixTime::try_from(malformed.to_string()).is_err(), "{malformed}");
        }
    }

    #[test]
    fn arbitrary_bytes_round_trip() {
        for bytes in [&b"plain"[..], b"", b"a\nb\0\x1b", "\u{fc}".as_bytes(), b"a\xffb"] {
            let mut entry =
                Entry { name: encode(bytes).0, name64: encode(bytes).1, ..Entry::default() };
            entry.set_inline_data(bytes);
            entry.set_target(bytes);
            entry.attributes.push(Xattr::new(b"user.a", bytes));
            let line = entry.to_json_line();
            assert_eq!(line.matches('\n').count(), 1);
            let read = parse_entries(line.as_bytes()).unwrap().remove(0);
            assert_eq!(read, entry);
            assert_eq!(
                (read.name().unwrap(), read.target().unwrap()),
                (bytes.into(), bytes.into())
            );
            assert_eq!(read.inline_data().unwrap().unwrap(), bytes);
            assert_eq!(read.attributes[0].bytes().unwrap(), (b"user.a".to_vec(), bytes.to_vec()));
        }
    }

    #[test]
    fn fingerprints_keep_their_json() {
        for json in ["[3,4,5,6]", "[0,4,5,6]", "[0,0,1,2]"] {
            let fingerprint: Fingerprint = serde_json::from_str(json).unwrap();
            assert_eq!(serde_json::to_string(&fingerprint).unwrap(), json);
        }
    }

    #[test]
    fn a_dead_mount_is_no_flaw_in_an_old_manifest() {
        let quality = |flaw: &str| {
            let save = Manifest { flaw: Some(flaw.into()), ..Manifest::default() };
            let json = serde_json::to_string(&save).unwrap();
            serde_json::from_str::<Manifest>(&json).unwrap().quality()
        };
        let dead = "lacks the unflushed changes of an unreachable mount";
        assert_eq!(quality(dead), Quality::Complete);
        assert_eq!(quality(&format!("has torn files; it {dead}")), Quality::Inconsistent);
    }

    #[test]
    fn unknown_keys_are_ignored() {
        let line =
            br#"{"name":"a","type":"char-device","mode":"640","device":"1:3","new":{"a":1}}"#;
        let entry = parse_entries(line).unwrap().remove(0);
        assert_eq!((entry.mode, entry.device()), (Mode(0o640), Ok(libc::makedev(1, 3) as u32)));
        assert!(parse_entries(br#"{"name":"a","type":"new"}"#).is_err());
    }
}
