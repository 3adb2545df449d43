//! Exposes directory quotas to applications. statfs(2), and thus `df`, reports the space left under
//! a directory's quota. The `trusted.dfs.quota` xattr, which Linux restricts to root, gets and sets
//! the limits.

use dfs_proto::status::Status;
use dfs_proto::types::InodeId;
use dfs_proto::wire::namespace::{Op, Query};
use dfs_proto::wire::quota::{QuotaLimits, SetQuota};

use super::calls::CallQueue;
use super::replies::ReplyKind;
use crate::fs::requests::{Request, Token};

/// The value has the form `bytes=20000000 files=1000`. Either limit may be omitted.
const QUOTA_XATTR: &[u8] = b"trusted.dfs.quota";

/// Starts a statfs(2) for this inode.
pub(super) fn statfs(calls: &mut CallQueue, token: Token, ino: InodeId) {
    calls.query(token, ReplyKind::Space, Query::SpaceIn(ino));
}

/// Handles a request for the quota xattr, or returns `false` for any other request. Fails with
/// `InvalidArgument` if the new value is malformed.
pub(super) fn handle_xattr(
    calls: &mut CallQueue,
    token: Token,
    request: &Request,
) -> Result<bool, Status> {
    let (ino, limits) = match request {
        Request::Xattr { ino, name } if name == QUOTA_XATTR => {
            calls.query(token, ReplyKind::Quota, Query::Quota(*ino));
            return Ok(true);
        }
        Request::SetXattr { ino, new } if new.name == QUOTA_XATTR => {
            (*ino, Some(parse_quota(&new.value)?))
        }
        Request::RemoveXattr { ino, name } if name == QUOTA_XATTR => (*ino, None),
        _ => return Ok(false),
    };
    calls.op(token, ReplyKind::Done, Op::SetQuota(SetQuota { ino, limits, user: None }));
    Ok(true)
}

fn parse_quota(value: &[u8]) -> Result<QuotaLimits, Status> {
    let text = std::str::from_utf8(value).map_err(|_| Status::InvalidArgument)?;
    let mut limits = QuotaLimits::default();
    for word in text.split_whitespace() {
        let (key, number) = word.split_once('=').ok_or(Status::InvalidArgument)?;
        let limit = match key {
            "bytes" => &mut limits.bytes,
            "files" => &mut limits.files,
            _ => return Err(Status::InvalidArgument),
        };
        *limit = Some(number.parse().map_err(|_| Status::InvalidArgument)?);
    }
    if limits == QuotaLimits::default() { Err(Status::InvalidArgument) } else { Ok(limits) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fs::translate::replies::format_quota;

    #[test]
    fn quota_xattr_round_trips() {
        for text in ["bytes=20000000 files=1000", "files=0", "bytes=5"] {
            assert_eq!(format_quota(&parse_quota(text.as_bytes()).unwrap()), text);
        }
        for text in ["", "20", "bytes=-1", "bytes=many", "size=5", "bytes=1 \n x"] {
            assert_eq!(parse_quota(text.as_bytes()), Err(Status::InvalidArgument), "{text}");
        }
    }
}
