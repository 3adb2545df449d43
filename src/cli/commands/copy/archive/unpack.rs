//! `dfs put --tar`: extracts an archive into the cluster.
//!
//! A member that cannot be stored is reported, and extraction continues. If the archive is
//! truncated, the complete members before that point are kept.

use std::cell::RefCell;
use std::collections::HashSet;
use std::io;
use std::path::Path;

use dfs_proto::limits;
use dfs_proto::posix::xattr::XattrName;
use dfs_proto::status::Status;
use dfs_proto::types::{Attributes, Name};
use dfs_proto::wire::namespace::NewKind;

use super::accounts::Accounts;
use super::header::VOLUME_LABEL;
use super::metadata;
use super::permissions::Caller;
use super::reader::{Item, Member, Reader};
use super::target::{Error, Missing, Place, Target};
use crate::commands::copy::report::Report;
use crate::failure::{Failure, short_list};
use crate::interrupt::{self, Input};
use crate::store::{Store, TreePath, require_directory};
use crate::tree::content::SMALL_FILE_BYTES_MAX;
use crate::tree::metadata::EntryMetadata;

/// Longer paths are cut off in messages.
const DISPLAY_BYTES_MAX: usize = 4096;
/// A file with more data ranges is streamed even if it is small.
const BUFFERED_RANGES_MAX: usize = 256;
/// Maximum number of skipped extended attributes that are listed.
const SKIPPED_XATTRS_MAX: usize = 100;

struct Unpacker<'a> {
    /// Shared with the target, which pulls the data of a large file while it uploads it.
    reader: &'a RefCell<Reader<'static>>,
    target: Target<'a>,
    caller: Caller,
    accounts: Accounts,
    /// The target's path, without a trailing slash.
    display_root: String,
    skipped_xattrs: HashSet<XattrName>,
}

/// Extracts the archive, `-` for standard input, into the directory at `path`.
pub(crate) fn run(store: &Store, archive: &Path, path: &TreePath) -> Result<Report, Failure> {
    let unreadable =
        |error: io::Error| Failure::local(format!("cannot read {}", archive.display()), &error);
    let reader = RefCell::new(Input::open(archive).and_then(Reader::new).map_err(unreadable)?);
    // Do not create the target if the input is not an archive.
    let first = reader.borrow_mut().next().map_err(unreadable)?;
    let caller = Caller::current();
    let target = Target::new(store.client(), caller, find_or_create(store, path)?);
    let mut unpacker = Unpacker {
        reader: &reader,
        target: target.map_err(|status| Failure::status(path.display(), status))?,
        caller,
        accounts: Accounts::default(),
        display_root: path.absolute().display().trim_end_matches('/').to_string(),
        skipped_xattrs: HashSet::new(),
    };
    interrupt::defer_exit().map_err(|error| Failure::local("cannot handle signals", &error))?;
    let unpacked = unpacker.unpack(first);
    let mut target = unpacker.target;
    target.clean_up();
    let result = unpacked.and_then(|read_error| {
        target.set_directory_times()?;
        read_error.map(unreadable).map_or(Ok(()), Err)
    });
    interrupt::check().map_err(|_| Failure::Interrupted)?;
    let mut report = target.into_report();
    let Err(failure) = result else { return Ok(report) };
    match &report.failed[..] {
        [] => Err(failure),
        [member] => Err(Failure::new(format!("{failure}; not copied: {member}"))),
        // Several members failed. Return the report, which can list all of them.
        _ => {
            report.failed.insert(0, format!("an unknown number of members: {failure}"));
            Ok(report)
        }
    }
}

/// Parses an archive without storing it, and checks that all data lies within its file. This is the
/// entry point for fuzzing. It stops after about `bytes_max` bytes of uncompressed members.
pub fn parse_archive(archive: &[u8], bytes_max: usize) -> io::Result<()> {
    let mut reader = Reader::new(archive)?;
    let mut accounts = Accounts::default();
    let mut total = 0;
    while total < bytes_max
        && let Some(item) = reader.next()?
    {
        total += super::header::BLOCK;
        let Item::Member(member) = item else { continue };
        let _ = (path_components(&member.path), metadata::parse(&member, &mut accounts));
        let mut end = 0;
        while total < bytes_max
            && let Some((offset, bytes)) = reader.read_piece().transpose()?
        {
            assert!(offset >= end && !bytes.is_empty());
            end = offset + bytes.len() as u64;
            assert!(member.size.as_ref().is_ok_and(|size| end <= *size));
            total += bytes.len();
        }
    }
    Ok(())
}

fn find_or_create(store: &Store, path: &TreePath) -> Result<Attributes, Failure> {
    let found = match store.lookup(path) {
        Err(Status::NotFound) => {
            store.make_directory(path)?;
            store.find(path)?
        }
        found => found.map_err(|status| Failure::status(path.display(), status))?,
    };
    require_directory(path, found)
}

impl Unpacker<'_> {
    /// Extracts `first` and all later items. Returns the read error that ended the archive, if any.
    fn unpack(&mut self, first: Option<Item>) -> Result<Option<io::Error>, Failure> {
        let mut next = Ok(first);
        while let Ok(Some(item)) = next {
            interrupt::check().map_err(|_| Failure::Interrupted)?;
            match item {
                Item::Skipped(message) => self.target.report.failed.push(message),
                Item::Member(member) if member.header.entry_type().as_byte() == VOLUME_LABEL => {}
                Item::Member(member) => {
                    let display_path = self.display_path(&member.path);
                    match self.add(&member, &display_path) {
                        Ok(()) => {}
                        Err(Error::Member(reason)) => {
                            self.target.report.failed.push(format!("{display_path}: {reason}"));
                        }
                        Err(Error::Fatal(failure)) => return Err(failure),
                    }
                }
            }
            self.target.enforce_limits()?;
            next = self.reader.borrow_mut().next();
        }
        self.target.publish()?;
        Ok(next.err())
    }

    fn add(&mut self, member: &Member, display_path: &str) -> Result<(), Error> {
        let path = path_components(&member.path).map_err(Error::Member)?;
        let place = self.target.resolve(&path, Missing::Create, display_path)?;
        let added = self.metadata(member, display_path).and_then(|metadata| match &place {
            _ if metadata.is_directory() => {
                self.target.add_directory(place.as_ref(), display_path, metadata)
            }
            Some(place) if member.header.entry_type().is_hard_link() => {
                self.add_hard_link(place, metadata, &member.link)
            }
            Some(place) => self.add_file(place, metadata),
            None => Err(Error::Member("a file in the archive has no name".to_string())),
        });
        if let (Err(_), Some(place)) = (&added, &place) {
            self.target.mark_failed(place);
        }
        added
    }

    /// Parses the member's metadata, and reports the parts that will not be restored.
    fn metadata(&mut self, member: &Member, display_path: &str) -> Result<EntryMetadata, Error> {
        let (mut metadata, defects) = metadata::parse(member, &mut self.accounts)
            .map_err(|error| Error::Member(error.to_string()))?;
        let report = &mut self.target.report;
        if !defects.is_empty() {
            report.failed.push(format!("attributes of {display_path}: {}", short_list(&defects)));
        }
        metadata.xattrs.retain(|(name, _)| {
            let Some(reason) = self.caller.skip_reason(name) else { return true };
            // List each name only once: macOS, for example, tags every file.
            let listed = &mut self.skipped_xattrs;
            if listed.len() < SKIPPED_XATTRS_MAX && listed.insert(name.clone()) {
                let name = name.as_bytes().escape_ascii();
                report.skipped.push(format!("{name} attributes, as on {display_path} ({reason})"));
            }
            false
        });
        Ok(metadata)
    }

    fn add_file(&mut self, place: &Place, metadata: EntryMetadata) -> Result<(), Error> {
        if matches!(metadata.kind, NewKind::CharDevice { .. } | NewKind::BlockDevice { .. })
            && !self.caller.is_root()
        {
            return Err(Error::Member("a device, which only root can copy".to_string()));
        }
        let reader = self.reader;
        let pieces = std::iter::from_fn(move || reader.borrow_mut().read_piece());
        if metadata.size <= SMALL_FILE_BYTES_MAX && reader.borrow().ranges() <= BUFFERED_RANGES_MAX
        {
            let buffered: Vec<_> = pieces.collect();
            return self.target.add_file(place, metadata, None, Box::new(buffered.into_iter()));
        }
        self.target.add_file(place, metadata, None, Box::new(pieces))?;
        // The file is streamed from the archive, so upload it before reading the next header.
        Ok(self.target.flush()?)
    }

    fn add_hard_link(
        &mut self,
        place: &Place,
        metadata: EntryMetadata,
        link: &[u8],
    ) -> Result<(), Error> {
        let display_link = self.display_path(link);
        let failed = |why: String| Error::Member(format!("hard link target {display_link}: {why}"));
        let path = path_components(link).map_err(failed)?;
        match self.target.resolve(&path, Missing::Fail, &display_link) {
            Ok(Some(linked)) => {
                self.target.add_file(place, metadata, Some(&linked), Box::new(std::iter::empty()))
            }
            Ok(None) => Err(failed(Status::IsDirectory.to_string())),
            Err(Error::Member(why)) => Err(failed(why)),
            Err(fatal) => Err(fatal),
        }
    }

    fn display_path(&self, path: &[u8]) -> String {
        let parts: Vec<_> = split(&path[..path.len().min(DISPLAY_BYTES_MAX)]).collect();
        let path = String::from_utf8_lossy(&parts.join(&b'/')).replace(char::is_control, "?");
        format!("{}/{path}", self.display_root)
    }
}

fn split(path: &[u8]) -> impl Iterator<Item = &[u8]> {
    path.split(|&byte| byte == b'/').filter(|part| !part.is_empty() && *part != b".")
}

/// Splits a member path into components. Rejects `..`, which could escape the target.
fn path_components(path: &[u8]) -> Result<Vec<Name>, String> {
    let components = split(path).enumerate().map(|(index, part)| match part {
        b".." => Err("path escapes the target with `..`".to_string()),
        _ if index == limits::PATH_NAMES_MAX => Err("path has too many components".to_string()),
        part => Name::new(part).map_err(|status| status.to_string()),
    });
    components.collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths_cannot_escape_the_target() {
        let count = |path: &[u8]| path_components(path).map(|components| components.len());
        assert_eq!((count(b"./a//b/"), count(b"/a"), count(b"./")), (Ok(2), Ok(1), Ok(0)));
        assert!(count(b"a/../../b").is_err() && count(b"..").is_err());
        assert!(count(&b"a/".repeat(limits::PATH_NAMES_MAX)).is_ok());
        assert!(count(&b"a/".repeat(limits::PATH_NAMES_MAX + 1)).is_err());
    }
}
