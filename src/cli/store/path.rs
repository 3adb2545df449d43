//! Parses and manipulates the cluster paths that users give on the command line.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;

use dfs_proto::types::Name;

use crate::failure::Failure;

/// A path in the cluster: its components from the root, and its spelling for messages.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TreePath {
    pub(super) names: Vec<Name>,
    display_path: String,
}

impl TreePath {
    pub fn root() -> Self {
        TreePath { names: Vec::new(), display_path: "/".to_string() }
    }

    /// Resolves `text` relative to this directory, skipping empty components and `.`. Rejects
    /// `name/..`, which cannot be resolved lexically because `name` may be a symlink.
    pub fn resolve(&self, text: &OsStr) -> Result<Self, Failure> {
        let display_path = text.to_string_lossy().into_owned();
        let mut names =
            if text.as_bytes().first() == Some(&b'/') { Vec::new() } else { self.names.clone() };
        // Components of `self` are known not to be symlinks, so `..` may remove them.
        let mut inherited = names.len();
        for part in text
            .as_bytes()
            .split(|&byte| byte == b'/')
            .filter(|part| !part.is_empty() && *part != b".")
        {
            if part == b".." && names.len() == inherited {
                names.pop();
                inherited = names.len();
                continue;
            }
            if part == b".." {
                return Err(Failure::new(format!(
                    "{display_path}: `..` after a name is not supported; write the path without it"
                )));
            }
            names.push(Name::new(part).map_err(|status| Failure::status(&display_path, status))?);
        }
        Ok(TreePath { names, display_path })
    }

    /// Returns the same path, displayed in absolute form.
    pub fn absolute(&self) -> Self {
        self.prefix(self.names.len())
    }

    /// The path as text, for messages. A parsed path is shown as the user wrote it.
    pub fn display(&self) -> &str {
        &self.display_path
    }

    /// Whether the path ends with `/` or a `.` component, and so must be a directory.
    pub fn means_directory(&self) -> bool {
        matches!(self.display_path.rsplit('/').next(), Some("" | "."))
    }

    /// The last component; `None` for the root.
    pub fn name(&self) -> Option<&Name> {
        self.names.last()
    }

    /// Returns the absolute path in the form that the client expects. Empty for the root.
    pub fn bytes(&self) -> Vec<u8> {
        self.names.iter().flat_map(|name| [b"/", name.as_bytes()].concat()).collect()
    }

    pub fn join(&self, name: &Name) -> Self {
        let mut names = self.names.clone();
        names.push(name.clone());
        TreePath {
            names,
            display_path: format!("{}/{name}", self.display_path.trim_end_matches('/')),
        }
    }

    pub fn parent(&self) -> Self {
        self.prefix(self.names.len().saturating_sub(1))
    }

    /// Returns every prefix of the path except the root: `/a`, `/a/b`, and so on up to the path
    /// itself.
    pub fn with_parents(&self) -> impl Iterator<Item = Self> {
        (1..=self.names.len()).map(|count| self.prefix(count))
    }

    /// Returns the path of the first `count` components.
    fn prefix(&self, count: usize) -> Self {
        let names = self.names[..count].to_vec();
        let display_path = names.iter().map(|name| format!("/{name}")).collect::<String>();
        TreePath {
            names,
            display_path: if display_path.is_empty() { "/".to_string() } else { display_path },
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(text: &str) -> TreePath {
        TreePath::root().resolve(OsStr::new(text)).expect("a path")
    }

    #[test]
    fn parses_paths() {
        assert_eq!(parse("/a//b/./c/").names, parse("a/b/c").names);
        assert!(parse("/").name().is_none());
        assert_eq!(parse("/a/b").parent().display(), "/a");
        assert_eq!(parse("/a").parent().display(), "/");
        assert_eq!(parse("/").join(&Name::new("x").unwrap()).display(), "/x");
        assert!(parse("/a/").means_directory() && !parse("/a").means_directory());
        assert!(TreePath::root().resolve(OsStr::new("/a/../b")).is_err());
        assert!(TreePath::root().resolve(OsStr::new(&"x".repeat(256))).is_err());
        assert!(TreePath::root().resolve(OsStr::from_bytes(b"/\xff\n")).is_ok());
    }

    #[test]
    fn resolves_relative_paths() {
        let at = parse("/a/b");
        let from =
            |text: &str| at.resolve(OsStr::new(text)).map(|path| path.absolute().display_path);
        for (text, path) in
            [("c", "/a/b/c"), (".", "/a/b"), ("..", "/a"), ("../../../x", "/x"), ("/c", "/c")]
        {
            assert_eq!(from(text).unwrap(), path, "{text}");
        }
        assert!(from("c/..").is_err() && from("../c/..").is_err());
    }
}
