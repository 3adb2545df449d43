//! Maps names and IDs to paths in the cluster. Kubernetes objects and backups outlive the driver,
//! so this mapping must never change.
//!
//! An ID does not include the cluster ID, which changes with `dfs recover` and `dfs restore`.

use std::fmt;
use std::path::Path;

use tonic::Status;

use crate::validate::require;

/// Everything that the driver stores is below this directory.
pub const ROOT: &str = "/csi";
/// The directory in each volume and snapshot that holds its files. Pods see nothing else.
pub const DATA: &str = "data";
/// Longer names are hashed. CSI limits IDs to 128 bytes.
const PLAIN_NAME_BYTES_MAX: usize = 100;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    Volume,
    Snapshot,
}

impl Kind {
    fn word(self) -> &'static str {
        match self {
            Kind::Volume => "volume",
            Kind::Snapshot => "snapshot",
        }
    }

    pub fn directory(self) -> String {
        format!("{ROOT}/{}s", self.word())
    }
}

/// The ID of a volume or snapshot. Every value is safe to use as a path component.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Id {
    kind: Kind,
    text: String,
}

impl Id {
    /// Derives the ID from the requested name, so that a repeated request finds the same object.
    pub fn from_name(kind: Kind, name: &str) -> Result<Id, Status> {
        require("name", name)?;
        let hashed = || format!("_{}", blake3::hash(name.as_bytes()));
        Ok(Id { kind, text: if is_plain(name) { name.into() } else { hashed() } })
    }

    /// Returns `None` for an ID that the driver cannot have issued.
    pub fn parse(kind: Kind, text: &str) -> Result<Option<Id>, Status> {
        require(&format!("{}_id", kind.word()), text)?;
        let is_valid = is_plain(text.strip_prefix('_').unwrap_or(text));
        Ok(is_valid.then(|| Id { kind, text: text.into() }))
    }

    /// Like [`Id::parse`], for a request that needs the object to exist.
    pub fn of_existing(kind: Kind, text: &str) -> Result<Id, Status> {
        let invalid = || Status::not_found(format!("not the ID of a dfs {}", kind.word()));
        Id::parse(kind, text)?.ok_or_else(invalid)
    }

    /// The volume whose [`Id::data_path`] this is.
    pub fn from_data_path(path: &Path) -> Option<Id> {
        let id = Id::parse(Kind::Volume, path.parent()?.file_name()?.to_str()?).ok()??;
        (path == Path::new(&id.data_path())).then_some(id)
    }

    pub fn kind(&self) -> Kind {
        self.kind
    }

    pub fn as_str(&self) -> &str {
        &self.text
    }

    pub fn path(&self) -> String {
        format!("{}/{}", self.kind.directory(), self.text)
    }

    pub fn data_path(&self) -> String {
        format!("{}/{DATA}", self.path())
    }

    pub fn not_found(&self) -> Status {
        Status::not_found(format!(
            "{self} does not exist: it was deleted, or the dfs cluster has lost its data; restore \
            it with `dfs restore BACKUP {}`, or delete and recreate it in Kubernetes",
            self.path()
        ))
    }

    pub fn no_quota(&self) -> Status {
        Status::failed_precondition(format!(
            "{self} has no size limit; set one on {} with `dfs quota`",
            self.data_path()
        ))
    }
}

impl fmt::Display for Id {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", self.kind.word(), self.text)
    }
}

fn is_plain(name: &str) -> bool {
    (1..=PLAIN_NAME_BYTES_MAX).contains(&name.len())
        && name.bytes().all(|byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'-'))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths_are_stable() {
        let path = |kind, name| Id::from_name(kind, name).unwrap().data_path();
        assert_eq!(path(Kind::Volume, "pvc-1"), "/csi/volumes/pvc-1/data");
        assert_eq!(
            path(Kind::Snapshot, "\0"),
            "/csi/snapshots/_2d3adedff11b61f14c886e35afa036736dcd87a74d27b5c1510225d0f592e213/data"
        );
    }

    #[test]
    fn unsafe_names_are_hashed_and_unsafe_ids_rejected() {
        let longest = "a".repeat(PLAIN_NAME_BYTES_MAX);
        assert_eq!(Id::from_name(Kind::Volume, &longest).unwrap().as_str(), longest);
        for name in [".", "..", "a/b", "/", ".snap", "a\n", "é", "_", "_..", &(longest + "a")] {
            assert_eq!(Id::parse(Kind::Volume, name).unwrap(), None, "{name}");
            let id = Id::from_name(Kind::Volume, name).unwrap();
            assert_eq!(Id::of_existing(Kind::Volume, id.as_str()).unwrap(), id);
            assert_ne!(Id::from_name(Kind::Volume, id.as_str()).unwrap(), id);
        }
    }
}
