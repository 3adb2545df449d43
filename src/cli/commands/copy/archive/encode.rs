//! Encodes the headers of a member so that GNU tar, bsdtar, BusyBox, Python and npm all read them.
//!
//! The format is pax, except that long paths use GNU headers. A path in a pax record is fragile:
//! BusyBox ignores pax headers of 4 KiB or more, npm splits records at newlines, and bsdtar
//! converts them to the locale's character set.

use std::io::{self, Write};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use dfs_proto::posix::acl::Acl;
use dfs_proto::posix::xattr::{ACCESS_ACL, DEFAULT_ACL};
use dfs_proto::types::{ByteRange, Timestamp};
use dfs_proto::wire::namespace::NewKind;
use tar::{EntryType, Header};

use super::acl::to_text;
use super::header::{BLOCK, padding};
use super::pax;
use crate::commands::copy::destination::is_marker;
use crate::commands::save::format::UnixTime;
use crate::tree::metadata::EntryMetadata;

/// The largest values that fit in the octal fields of a ustar header.
const ID_MAX: u64 = 0o7777777;
const SIZE_MAX: u64 = 0o77777777777;

/// How the content of a member is stored.
pub(crate) enum Stored<'a> {
    Whole,
    /// Only these ranges, which come from [`align_to_blocks`].
    Sparse(&'a [ByteRange]),
    /// As a hard link to an earlier member.
    Link(&'a Path),
}

/// Widens the data ranges of a file to whole blocks. GNU tar expects each range to be padded to a
/// block boundary, while other readers expect no padding. Whole blocks satisfy both.
pub(crate) fn align_to_blocks(ranges: &[ByteRange], size: u64) -> Vec<ByteRange> {
    let mut aligned: Vec<ByteRange> = Vec::new();
    for range in ranges.iter().filter(|range| range.offset < size) {
        let offset = range.offset - range.offset % BLOCK as u64;
        let end = (range.offset + range.length).next_multiple_of(BLOCK as u64).min(size);
        match aligned.last_mut() {
            Some(last) if last.offset + last.length >= offset => last.length = end - last.offset,
            _ => aligned.push(ByteRange { offset, length: end - offset }),
        }
    }
    aligned
}

/// Writes everything that precedes the data of a member.
pub(crate) fn write_headers(
    out: &mut impl Write,
    path: &Path,
    metadata: &EntryMetadata,
    stored: Stored,
) -> io::Result<()> {
    let (mut kind, mut target, device) = match &metadata.kind {
        NewKind::File | NewKind::Socket => (EntryType::Regular, None, 0),
        NewKind::Directory => (EntryType::Directory, None, 0),
        NewKind::Symlink { target } => (EntryType::Symlink, Some(&target[..]), 0),
        NewKind::Fifo => (EntryType::Fifo, None, 0),
        NewKind::CharDevice { rdev } => (EntryType::Char, None, *rdev),
        NewKind::BlockDevice { rdev } => (EntryType::Block, None, *rdev),
    };
    let mut path = path.to_path_buf();
    let mut size = metadata.size;
    let mut records = Vec::new();
    let mut map = Vec::new();
    match stored {
        Stored::Whole => {}
        Stored::Link(first) => (kind, target) = (EntryType::Link, Some(bytes_of(first))),
        Stored::Sparse(ranges) => {
            records = sparse_records(&path, size);
            map = sparse_map(ranges, size);
            size = map.len() as u64 + ranges.iter().map(|range| range.length).sum::<u64>();
            // Use a placeholder path. A reader without sparse support extracts the sparse map as
            // file data, and that must not appear at the real path.
            let name = path.file_name().unwrap_or_default();
            path = path.with_file_name("GNUSparseFile.0").join(name);
        }
    }
    let mut header = Header::new_ustar();
    let is_long = header.set_path(&path).is_err();
    if is_long {
        header = Header::new_ustar(); // The failed attempt may have set the prefix.
        header.set_path("long-name")?;
    }
    header.set_entry_type(kind);
    header.set_device_major(libc::major(device.into()))?;
    header.set_device_minor(libc::minor(device.into()))?;
    set_numbers(&mut header, &mut records, metadata, size);
    if kind != EntryType::Link {
        let xattrs = metadata.xattrs.iter().filter(|(name, _)| !is_marker(name.as_bytes()));
        records.extend(xattrs.flat_map(|(name, value)| xattr_record(name.as_bytes(), value)));
    }
    if !records.is_empty() {
        write_extension(out, EntryType::XHeader, &records)?;
    }
    if let Some(target) = target
        && header.set_link_name_literal(target).is_err()
    {
        header.set_link_name_literal("long-name")?; // npm rejects a link if this field is blank.
        write_extension(out, EntryType::GNULongLink, &[target, b"\0"].concat())?;
    }
    if is_long {
        write_extension(out, EntryType::GNULongName, &[bytes_of(&path), b"\0"].concat())?;
    }
    header.set_cksum();
    out.write_all(header.as_bytes())?;
    out.write_all(&map)
}

fn bytes_of(path: &Path) -> &[u8] {
    path.as_os_str().as_bytes()
}

/// Sets the numeric fields, and adds a pax record for each value that does not fit its octal field.
fn set_numbers(header: &mut Header, records: &mut Vec<u8>, metadata: &EntryMetadata, size: u64) {
    let (uid, gid) = (metadata.owner.0.into(), metadata.owner.1.into());
    // Oversized values also go into the header, in base-256. If the field were 0, a reader that
    // ignores pax records would extract a setuid file as owned by root.
    header.set_uid(uid);
    header.set_gid(gid);
    header.set_size(size);
    header.set_mode(metadata.mode.into());
    for (key, value, max) in [("uid", uid, ID_MAX), ("gid", gid, ID_MAX), ("size", size, SIZE_MAX)]
    {
        if value > max {
            records.extend(pax::encode(key.as_bytes(), value.to_string().as_bytes()));
        }
    }
    let Timestamp { seconds, nanos } = metadata.mtime;
    let clamped = seconds.clamp(0, SIZE_MAX as i64);
    header.set_mtime(clamped as u64);
    if nanos > 0 || clamped != seconds {
        records.extend(pax::encode(b"mtime", String::from(UnixTime(metadata.mtime)).as_bytes()));
    }
}

fn sparse_records(path: &Path, size: u64) -> Vec<u8> {
    let mut records = Vec::new();
    if !bytes_of(path).is_ascii() {
        records.extend(pax::encode(b"hdrcharset", b"BINARY"));
    }
    records.extend(pax::encode(b"GNU.sparse.major", b"1"));
    records.extend(pax::encode(b"GNU.sparse.minor", b"0"));
    records.extend(pax::encode(b"GNU.sparse.name", bytes_of(path)));
    records.extend(pax::encode(b"GNU.sparse.realsize", size.to_string().as_bytes()));
    records
}

fn sparse_map(ranges: &[ByteRange], size: u64) -> Vec<u8> {
    let mut map = format!("{}\n", ranges.len() + 1);
    // A final empty range marks the end of the file.
    for range in ranges.iter().chain([&ByteRange { offset: size, length: 0 }]) {
        map += &format!("{}\n{}\n", range.offset, range.length);
    }
    [map.as_bytes(), padding(map.len() as u64)].concat()
}

fn xattr_record(name: &[u8], value: &[u8]) -> Vec<u8> {
    match (name, Acl::parse(value).ok().flatten()) {
        (ACCESS_ACL, Some(acl)) => pax::encode(b"SCHILY.acl.access", to_text(&acl).as_bytes()),
        (DEFAULT_ACL, Some(acl)) => pax::encode(b"SCHILY.acl.default", to_text(&acl).as_bytes()),
        _ => {
            let mut key = b"SCHILY.xattr.".to_vec();
            for &byte in name {
                match byte {
                    b'%' | b'=' => key.extend(format!("%{byte:02X}").bytes()),
                    _ => key.push(byte),
                }
            }
            pax::encode(&key, value)
        }
    }
}

fn write_extension(out: &mut impl Write, kind: EntryType, body: &[u8]) -> io::Result<()> {
    let mut header = Header::new_ustar();
    // BusyBox treats a header without a name as the end of the archive.
    header.set_path(if kind == EntryType::XHeader { "@PaxHeader" } else { "@LongLink" })?;
    header.set_entry_type(kind);
    header.set_mode(0o644);
    header.set_uid(0);
    header.set_gid(0);
    header.set_size(body.len() as u64);
    header.set_cksum();
    out.write_all(header.as_bytes())?;
    out.write_all(body)?;
    out.write_all(padding(body.len() as u64))
}
