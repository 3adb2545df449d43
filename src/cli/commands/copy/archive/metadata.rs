//! Interprets a member's header and pax records as file metadata.

use std::collections::BTreeMap;
use std::io;

use base64::Engine;
use base64::engine::general_purpose::STANDARD_NO_PAD;
use bytes::Bytes;
use dfs_proto::limits;
use dfs_proto::posix::xattr::{ACCESS_ACL, DEFAULT_ACL, XattrName};
use dfs_proto::types::{SET_GROUP_ID, SET_USER_ID, Timestamp};
use dfs_proto::wire::namespace::NewKind;
use tar::EntryType;

use super::accounts::{Account, Accounts};
use super::acl;
use super::header::{CONTINUED_FILE, DUMPED_DIRECTORY, bad_number, field_number, invalid};
use super::pax::Records;
use super::reader::Member;
use crate::failure::short_list;
use crate::tree::metadata::EntryMetadata;

/// Returns the member's metadata, and a message for each attribute that is unusable. Fails if the
/// member cannot be stored at all.
pub(crate) fn parse(
    member: &Member,
    accounts: &mut Accounts,
) -> io::Result<(EntryMetadata, Vec<String>)> {
    let fields = member.header.as_old();
    let mut defects = Vec::from_iter(member.defect.clone());
    let kind = kind(member)?;
    let size = if kind == NewKind::File { member.size.clone().map_err(invalid)? } else { 0 };
    if size > limits::FILE_BYTES_MAX {
        return Err(bad_number("size"));
    }
    let mut mode = match kind {
        // Symlinks have a mode on other systems, but are always 0777 on Linux.
        NewKind::Symlink { .. } => 0o777,
        // Mask off the file type bits, which old archivers include in the mode.
        _ => field_number::<u32>("mode", &fields.mode)?.unwrap_or(0) as u16 & 0o7777,
    };
    let mtime = match optional(member.records.time("mtime"), &mut defects) {
        Some(mtime) => mtime,
        None => Timestamp { seconds: field_number("mtime", &fields.mtime)?.unwrap_or(0), nanos: 0 },
    };
    let mut id = |account, set_id: u16| {
        // A blank or invalid ID defaults to root. Clear the setuid or setgid bit in that case, so
        // that the file does not run with root's privileges.
        optional(owner(member, account, accounts), &mut defects).unwrap_or_else(|| {
            mode &= !set_id;
            0
        })
    };
    let owner = (id(Account::User, SET_USER_ID), id(Account::Group, SET_GROUP_ID));
    let xattrs = xattrs(&member.records, accounts, &mut defects);
    Ok((EntryMetadata { kind, mode, owner, mtime, size, xattrs }, defects))
}

/// Treats an invalid value as absent, and records why.
fn optional<T>(value: io::Result<Option<T>>, defects: &mut Vec<String>) -> Option<T> {
    value.inspect_err(|error| defects.push(error.to_string())).unwrap_or(None)
}

fn kind(member: &Member) -> io::Result<NewKind> {
    Ok(match member.header.entry_type() {
        EntryType::Directory => NewKind::Directory,
        EntryType::Symlink if !(1..=limits::SYMLINK_BYTES_MAX).contains(&member.link.len()) => {
            return Err(invalid("the target of the symbolic link is empty or too long"));
        }
        EntryType::Symlink => NewKind::Symlink { target: member.link.clone() },
        EntryType::Fifo => NewKind::Fifo,
        EntryType::Char => NewKind::CharDevice { rdev: device(member)? },
        EntryType::Block => NewKind::BlockDevice { rdev: device(member)? },
        other => match other.as_byte() {
            DUMPED_DIRECTORY => NewKind::Directory,
            CONTINUED_FILE => return Err(invalid("continued from another volume")),
            // POSIX requires unknown member types to be extracted as regular files.
            _ => NewKind::File,
        },
    })
}

fn device(Member { header, records, .. }: &Member) -> io::Result<u32> {
    let ustar = header.as_ustar().map(|header| [header.dev_major, header.dev_minor]);
    let gnu = header.as_gnu().map(|header| [header.dev_major, header.dev_minor]);
    let [major, minor] = ustar.or(gnu).unwrap_or_default();
    let number = |key, field: &[u8]| match records.number(key)? {
        Some(number) => Ok(number),
        None => field_number("device number", field).map(Option::unwrap_or_default),
    };
    let (major, minor) = (number("SCHILY.devmajor", &major)?, number("SCHILY.devminor", &minor)?);
    libc::makedev(major, minor).try_into().map_err(|_| bad_number("device number"))
}

/// Uses GNU tar's precedence: an ID in a pax record, the name in the header if this machine knows
/// it, and then the ID in the header.
fn owner(member: &Member, account: Account, accounts: &mut Accounts) -> io::Result<Option<u32>> {
    let Member { header, records, .. } = member;
    let (key, name, field) = match account {
        Account::User => ("uid", header.username_bytes(), &header.as_old().uid),
        Account::Group => ("gid", header.groupname_bytes(), &header.as_old().gid),
    };
    // `u32::MAX` is not a valid ID. Some systems write it in the header to mean "no owner".
    match records.number(key)?.or_else(|| accounts.id(account, name?)) {
        None => Ok(field_number(key, field)?.filter(|id| *id != u32::MAX)),
        Some(u32::MAX) => Err(bad_number(key)),
        id => Ok(id),
    }
}

/// Returns the extended attributes and ACLs, sorted by name.
fn xattrs(
    records: &Records,
    accounts: &mut Accounts,
    defects: &mut Vec<String>,
) -> Vec<(XattrName, Bytes)> {
    // The value is `None` if it is malformed.
    let mut found: BTreeMap<Vec<u8>, Option<Bytes>> = BTreeMap::new();
    let mut plain = records.with_prefix("SCHILY.xattr.");
    // bsdtar writes each xattr as both a `LIBARCHIVE` and a `SCHILY` record. Use the former, and
    // decode every `%XX` in its name, because bsdtar escapes more characters than GNU tar does.
    for (name, text) in records.with_prefix("LIBARCHIVE.xattr.") {
        plain.remove(name);
        let unpadded = text.split(|&byte| byte == b'=').next().unwrap_or_default();
        let value = STANDARD_NO_PAD.decode(unpadded).ok();
        found.insert(percent_decode(name, |_| true), value.map(Bytes::from));
    }
    for (name, value) in plain {
        let name = percent_decode(name, |byte| b"%=".contains(&byte));
        found.insert(name, Some(Bytes::copy_from_slice(value)));
    }
    // SELinux labels and NFSv4 ACLs cannot be stored. Return them with empty values, so that the
    // caller can list them as skipped.
    for (key, name) in
        [("RHT.security.selinux", "security.selinux"), ("SCHILY.acl.ace", "system.nfs4_acl")]
    {
        found.extend(records.get(key).map(|_| (name.into(), Some(Bytes::new()))));
    }
    for (key, name) in [("SCHILY.acl.access", ACCESS_ACL), ("SCHILY.acl.default", DEFAULT_ACL)] {
        let Some(text) = records.get(key) else { continue };
        let acl = match acl::from_text(text, accounts) {
            Some((acl, unknown)) if unknown.is_empty() => Some(acl),
            // The text form is unusable, but `tar --xattrs` also stored this ACL as a raw xattr
            // with numeric IDs. Keep that one.
            _ if found.contains_key(name) => continue,
            // Keep the entries of known accounts. The mode's group bits hold the ACL mask, so
            // without an ACL the owning group would get the mask's permissions.
            Some((acl, unknown)) => {
                defects.push(format!("ACL entries for unknown accounts: {}", short_list(&unknown)));
                Some(acl)
            }
            None => None,
        };
        found.insert(name.to_vec(), acl);
    }
    let valid = found.into_iter().filter_map(|(name, value)| {
        let xattr = XattrName::new(&name[..]).ok().zip(value);
        if xattr.is_none() {
            defects.push(format!("{:.255} is malformed", String::from_utf8_lossy(&name)));
        }
        xattr
    });
    valid.collect()
}

/// Decodes the `%XX` sequences that stand for a byte accepted by `is_escaped`.
fn percent_decode(mut text: &[u8], is_escaped: fn(u8) -> bool) -> Vec<u8> {
    let mut bytes = Vec::new();
    while let [first, rest @ ..] = text {
        let digits = rest.get(..2).filter(|_| *first == b'%');
        let decoded = digits
            .and_then(|digits| u8::from_str_radix(std::str::from_utf8(digits).ok()?, 16).ok())
            .filter(|byte| is_escaped(*byte));
        bytes.push(decoded.unwrap_or(*first));
        text = if decoded.is_some() { &rest[2..] } else { rest };
    }
    bytes
}
