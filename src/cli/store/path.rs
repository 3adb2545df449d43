//! Parses and manipulates the cluster paths that users give on the command line.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;

use dfs_client::blocking::links::{LastLink, real_path};
use dfs_proto::status::Status;
use dfs_proto::types::Name;

use super::Store;
use crate::failure::Failure;

/// A path in the cluster: its components from the root, and its spelling for messages.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TreePath {
    pub(super) names: Vec<Name>,
    display_path: String,
    /// The last component as it was written, if links have been followed.
    written_name: Option<Name>,
}

impl Store {
    /// Resolves `text` relative to `cwd` as POSIX does. The result need not exist.
    pub fn resolve(
        &self,
        cwd: &TreePath,
        text: &OsStr,
        last: LastLink,
    ) -> Result<TreePath, Failure> {
        let written = cwd.resolve(text)?;
        let parts = Vec::from_iter(parts(text));
        let has_parent_of_name = parts.iter().skip_while(|it| **it == b"..").any(|it| *it == b"..");
        if has_parent_of_name && last == LastLink::Keep && parts.ends_with(&[b".."]) {
            return Err(Failure::new(format!(
                "{}: write this path without a final `..`",
                written.display()
            )));
        }
        let path = match has_parent_of_name {
            true if text.as_bytes().starts_with(b"/") => parts.join(&b'/'),
            true => [cwd.bytes(), parts.join(&b'/')].join(&b'/'),
            false => written.bytes(),
        };
        let last = match last {
            LastLink::FollowIfSlash if written.means_directory() => LastLink::Follow,
            last => last,
        };
        match real_path(self.client(), &path, last) {
            Ok(real) => {
                let names = cwd.resolve(OsStr::from_bytes(&real))?.names;
                Ok(TreePath { names, written_name: written.name().cloned(), ..written })
            }
            // The command meets this error too, and explains it in its own terms.
            Err(error) if error.status == Status::NotDirectory && !has_parent_of_name => {
                Ok(written)
            }
            Err(error) if error.status == Status::NotSupported => {
                Err(Failure::new(error.to_string()))
            }
            Err(error) => Err(Failure::status(written.display(), error.status)),
        }
    }
}

fn parts(text: &OsStr) -> impl Iterator<Item = &[u8]> {
    text.as_bytes().split(|&byte| byte == b'/').filter(|part| !part.is_empty() && *part != b".")
}

impl TreePath {
    pub fn root() -> Self {
        TreePath { names: Vec::new(), display_path: "/".to_string(), written_name: None }
    }

    /// Resolves `text` relative to this directory, as if there were no symbolic links.
    pub fn resolve(&self, text: &OsStr) -> Result<Self, Failure> {
        let display_path = text.to_string_lossy().into_owned();
        let mut names =
            if text.as_bytes().first() == Some(&b'/') { Vec::new() } else { self.names.clone() };
        for part in parts(text) {
            if part == b".." {
                names.pop();
                continue;
            }
            names.push(Name::new(part).map_err(|status| Failure::status(&display_path, status))?);
        }
        Ok(TreePath { names, display_path, written_name: None })
    }

    /// Returns the same path, displayed as the local path `text`.
    pub fn written_as(self, text: &OsStr) -> Self {
        let written_name = parts(text).last().and_then(|name| Name::new(name).ok());
        TreePath { display_path: text.to_string_lossy().into_owned(), written_name, ..self }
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

    /// The name for a copy. It is that of a final link, not of its target.
    pub fn written_name(&self) -> Option<&Name> {
        self.written_name.as_ref().or(self.name())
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
            written_name: None,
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
            written_name: None,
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
        assert_eq!(parse("/a/../b").names, parse("/b").names);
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
        assert_eq!(from("../c/..").unwrap(), "/a");
    }
}
