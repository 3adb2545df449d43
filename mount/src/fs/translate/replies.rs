//! Converts the results of client calls into kernel replies.

use dfs_proto::health::{self, Code, Severity};
use dfs_proto::posix::xattr::XattrFlags;
use dfs_proto::status::Status;
use dfs_proto::types::{Attributes, ByteRange, ChunkHash, Lane};
use dfs_proto::wire::codec;
use dfs_proto::wire::message::StatusReport;
use dfs_proto::wire::namespace::{OpReply, QueryReply, Totals};
use dfs_proto::wire::quota::{Quota, QuotaLimits};
use dfs_proto::{limits, mount_commands};

use crate::fs::requests::Reply;

/// The virtual xattr that reports a directory's recursive usage.
pub(super) const USAGE_XATTR: &[u8] = b"user.dfs.usage";

/// The bytes that an attribute with the prefix `mount_commands::LAYOUT` asks about.
pub(super) fn layout_range(name: &[u8]) -> Option<ByteRange> {
    let offset = str::from_utf8(name).ok()?.strip_prefix(mount_commands::LAYOUT)?.parse().ok()?;
    Some(ByteRange { offset, length: limits::FILE_BYTES_MAX.checked_sub(offset)? })
}

/// The kind of reply that a request expects.
#[derive(Clone, Copy, Debug)]
pub(super) enum ReplyKind {
    /// A lookup by name, whose negative result is cacheable.
    Lookup,
    LookupByNumber,
    Entry,
    /// The entry of a newly created snapshot.
    Snapshot,
    /// Like `Entry`, for a link from a snapshot to a writable directory.
    CrossSnapshotLink,
    /// Like `Done`, for a rename into or out of a snapshot.
    CrossSnapshotRename,
    Attributes,
    Target,
    Bytes,
    Space,
    Xattr,
    /// The [`USAGE_XATTR`] xattr.
    Usage,
    /// The quota xattr.
    Quota,
    /// `mount_commands::QUOTA`. statfs(2) shows the same to everybody, less precisely.
    QuotaUsage,
    /// `mount_commands::HEALTH`.
    Health,
    /// `mount_commands::NODES`.
    Nodes,
    /// `mount_commands::ORIGIN`.
    Origin,
    /// `mount_commands::SETTLED`.
    Settled,
    /// `mount_commands::LAYOUT`.
    Layout,
    /// `mount_commands::INODE`.
    Inode,
    Done,
    Lock,
    /// The length from copy_file_range, or the offset from lseek.
    Range,
}

/// Converts a call result into the expected kind of reply.
pub(super) fn to_reply(kind: ReplyKind, reply: dfs_client::Reply) -> Result<Reply, Status> {
    Ok(match (kind, reply) {
        (
            ReplyKind::Lookup
            | ReplyKind::Entry
            | ReplyKind::Snapshot
            | ReplyKind::CrossSnapshotLink,
            reply,
        ) => Reply::Entry(attributes_of(reply)?),
        (ReplyKind::LookupByNumber, reply) => Reply::Entry(linked_attributes(reply)?),
        (ReplyKind::Attributes, reply) => Reply::Attributes(attributes_of(reply)?),
        (ReplyKind::Target, dfs_client::Reply::Query(QueryReply::LinkTarget(target))) => {
            Reply::Target(target)
        }
        (ReplyKind::Bytes, dfs_client::Reply::Bytes(bytes)) => Reply::Bytes(bytes),
        (ReplyKind::Space, dfs_client::Reply::Query(QueryReply::Space(space))) => {
            Reply::Space(space)
        }
        (ReplyKind::Xattr, dfs_client::Reply::Query(QueryReply::Xattr(value))) => {
            Reply::Xattr(value)
        }
        (ReplyKind::Xattr, dfs_client::Reply::Query(QueryReply::Xattrs(names))) => {
            Reply::Xattrs(names)
        }
        (ReplyKind::Usage, dfs_client::Reply::Op(OpReply::Totals(totals))) => {
            let Totals { names, directories, bytes, .. } = totals;
            let files = names - directories;
            let text = format!("bytes={bytes} files={files} directories={directories}");
            Reply::Xattr(text.into())
        }
        (ReplyKind::Quota, dfs_client::Reply::Query(QueryReply::Quota(quota))) => {
            Reply::Xattr(format_quota(&quota.ok_or(Status::NoData)?.limits).into())
        }
        (ReplyKind::QuotaUsage, dfs_client::Reply::Query(QueryReply::Quota(quota))) => {
            let Quota { directory, limits, counted, .. } = quota.ok_or(Status::NoData)?;
            let [files, bytes] =
                [limits.files, limits.bytes].map(|it| it.map_or("-".into(), |it| it.to_string()));
            let text =
                format!("{} {} {} {files} {bytes}", directory.0, counted.names, counted.blocks);
            Reply::Xattr(text.into())
        }
        (ReplyKind::Health, dfs_client::Reply::Status(report)) => {
            Reply::Xattr(format_health(&report).into())
        }
        (ReplyKind::Nodes, dfs_client::Reply::Map(map)) => {
            let addresses = Vec::from_iter(map.members.iter().map(|it| it.address.to_string()));
            Reply::Xattr(addresses.join(",").into())
        }
        (ReplyKind::Origin, dfs_client::Reply::Query(QueryReply::Origins(origins))) => {
            Reply::Xattr(origins.first().ok_or(Status::Malformed)?.number.to_string().into())
        }
        (ReplyKind::Settled, _) => Reply::Xattr("".into()),
        (ReplyKind::Layout, dfs_client::Reply::Query(QueryReply::Extents { extents, .. })) => {
            let end = extents.last().map(|it| it.offset + it.length).ok_or(Status::NoData)?;
            let encoded = codec::encode(&extents, codec::body_bytes_max(Lane::Control))?;
            Reply::Xattr(format!("{end} {}", ChunkHash::of(&encoded)).into())
        }
        (ReplyKind::Inode, reply) => {
            let Attributes { version, xattrs, .. } = attributes_of(reply)?;
            let [is_snapdir, is_partial] =
                [XattrFlags::SNAPSHOTS, XattrFlags::PARTIAL].map(|it| u8::from(xattrs.has(it)));
            Reply::Xattr(format!("{version} {is_snapdir} {is_partial}").into())
        }
        (ReplyKind::Done | ReplyKind::CrossSnapshotRename, _) => Reply::Done,
        (ReplyKind::Lock, dfs_client::Reply::Query(QueryReply::Lock(found))) => Reply::Lock(found),
        (ReplyKind::Range, dfs_client::Reply::Op(OpReply::AllocatedOrCopied { done, .. })) => {
            Reply::Written(u32::try_from(done).map_err(|_| Status::Internal)?)
        }
        (
            ReplyKind::Range,
            dfs_client::Reply::Query(QueryReply::Sought { offset, found: true }),
        ) => Reply::Sought(offset),
        _ => return Err(Status::Internal),
    })
}

fn format_health(report: &StatusReport) -> String {
    let mut problems = health::problems(report, None);
    let (verdict, code) = match problems.first_mut() {
        Some(worst) if worst.code.severity() > Severity::Note => {
            // A saver's messages can name other users' files.
            if matches!(worst.code, Code::SaveLate | Code::SaveFailed | Code::RestoreFailed) {
                worst.text = "there is a problem with saves; the details need a key".into();
            }
            (worst.code.severity().name(), worst.code.name())
        }
        _ => ("healthy", ""),
    };
    format!("{verdict}\n{code}\n{}", health::sentence(report, &problems))
}

/// Formats the value of the quota xattr.
pub(super) fn format_quota(limits: &QuotaLimits) -> String {
    let word = |key: &str, limit: Option<u64>| limit.map(|limit| format!("{key}={limit}"));
    let words = [word("bytes", limits.bytes), word("files", limits.files)];
    words.into_iter().flatten().collect::<Vec<String>>().join(" ")
}

/// Extracts the attributes from a call result.
pub(super) fn attributes_of(reply: dfs_client::Reply) -> Result<Attributes, Status> {
    match reply {
        dfs_client::Reply::Query(QueryReply::Attributes(attributes))
        | dfs_client::Reply::Op(OpReply::Attributes(attributes))
        | dfs_client::Reply::Op(OpReply::Entry { attributes, .. }) => Ok(attributes),
        _ => Err(Status::Internal),
    }
}

/// Like [`attributes_of`], but fails for an unlinked inode. Such an inode exists as long as it is
/// open, but a lookup by number must not find it.
pub(super) fn linked_attributes(reply: dfs_client::Reply) -> Result<Attributes, Status> {
    attributes_of(reply)
        .and_then(|found| if found.links > 0 { Ok(found) } else { Err(Status::Stale) })
}

/// Maps the error of an operation on a directory entry. Linux expects ENOENT if the directory was
/// removed.
pub(super) fn stale_to_not_found(status: Status) -> Status {
    if status == Status::Stale { Status::NotFound } else { status }
}
