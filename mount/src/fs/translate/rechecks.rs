//! Repeats the permission checks that Linux may have made with outdated attributes:
//!
//! - the open of a file whose permissions are unverified; see `kernel_cache/permissions.rs`;
//! - the removal of an entry from a sticky directory. Linux reads the entry's owner from its cache
//!   even if that has expired, and another mount's `chown` does not remove the dentry.

use dfs_client::Call;
use dfs_proto::posix::xattr::{ACCESS_ACL, XattrFlags, XattrName};
use dfs_proto::status::Status;
use dfs_proto::time::Time;
use dfs_proto::types::Name;
use dfs_proto::wire::namespace::{Query, QueryReply};

use super::Translator;
use super::calls::{Check, Continuation, Recheck};
use super::create_race::STICKY;
use super::replies::attributes_of;
use crate::fs::kernel_cache::KernelPermissions;
use crate::fs::requests::{Context, Privilege, Reply, Request, Token};

/// The checks that the request needs.
pub(crate) fn needed(
    now: Time,
    kernel: &KernelPermissions,
    context: Context,
    request: &Request,
) -> Vec<Check> {
    // Only the kernel can compare the IDs of such a caller.
    if context.uid == Context::UNKNOWN_ID {
        return Vec::new();
    }

    // Root almost always has the privilege.
    let removal = |parent, name: &[u8]| {
        let directory = kernel.get(parent).filter(|it| it.mode & STICKY != 0)?;
        let is_exempt = [0, directory.uid].contains(&context.uid);
        (!is_exempt).then_some(Check::Removal { parent, name: Name::new(name).ok()? })
    };
    match *request {
        Request::Open { ino, mode } if kernel.is_unverified(now, ino) => {
            vec![Check::Open { ino, mode }]
        }
        Request::Unlink { parent, ref name } | Request::RemoveDirectory { parent, ref name } => {
            Vec::from_iter(removal(parent, name))
        }
        Request::Rename { from_parent, ref from_name, to_parent, ref to_name, .. } => {
            removal(from_parent, from_name).into_iter().chain(removal(to_parent, to_name)).collect()
        }
        _ => Vec::new(),
    }
}

impl Translator {
    /// Like [`Self::on_request`], once the checks have passed.
    pub(crate) fn start_after_checks(
        &mut self,
        token: Token,
        context: Context,
        request: Request,
        checks: Vec<Check>,
    ) {
        let query = match checks.last() {
            None => return self.on_request(token.0, context, request),
            Some(&Check::Open { ino, .. }) => Query::Attributes { ino },
            Some(Check::Acl { file, .. }) => {
                let name = XattrName::new(ACCESS_ACL).expect("a valid name");
                Query::Xattr { ino: file.ino, name }
            }
            Some(Check::Removal { parent, name }) => {
                Query::Lookup { parent: *parent, name: name.clone() }
            }
        };
        let recheck = Box::new(Recheck { token, context, request, checks });
        self.calls.call(Continuation::Recheck(recheck), Call::Query(query));
    }

    pub(super) fn on_rechecked(
        &mut self,
        Recheck { token, context, request, mut checks }: Recheck,
        result: Result<dfs_client::Reply, Status>,
    ) {
        let check = checks.pop().expect("a check is in progress");
        match self.evaluate(&context, check, result) {
            Ok(next) => {
                checks.extend(next);
                self.start_after_checks(token, context, request, checks)
            }
            Err(status) => {
                tracing::debug!(%status, ?request, "a repeated permission check has failed");
                self.calls.reply(token, Reply::Error(status))
            }
        }
    }

    /// Returns the check that must follow, if any.
    fn evaluate(
        &self,
        context: &Context,
        check: Check,
        result: Result<dfs_client::Reply, Status>,
    ) -> Result<Option<Check>, Status> {
        let may_open = self.opens.may_open;
        match (check, result) {
            (Check::Open { mode, .. }, result) => {
                let file = attributes_of(result?)?;
                if (may_open.0)(context, &file, mode) {
                    return Ok(None);
                }
                let has_acl = file.xattrs.has(XattrFlags::ACCESS_ACL) && file.uid != context.uid;
                has_acl.then_some(Some(Check::Acl { file, mode })).ok_or(Status::AccessDenied)
            }
            (Check::Acl { file, mode }, Ok(dfs_client::Reply::Query(QueryReply::Xattr(acl)))) => {
                let is_allowed = may_open.by_acl(&acl, context, &file, mode);
                is_allowed.then_some(None).ok_or(Status::AccessDenied)
            }
            // The ACL was removed in the meantime, so Linux should start over.
            (Check::Acl { .. }, Ok(_) | Err(Status::NoData)) => Err(Status::Stale),
            (
                Check::Removal { .. },
                Ok(dfs_client::Reply::Query(QueryReply::Attributes(found))),
            ) => {
                let is_allowed = found.uid == context.uid
                    || (self.has_privilege.0)(context, &found, Privilege::ActAsOwner);
                is_allowed.then_some(None).ok_or(Status::NotPermitted)
            }
            // The change itself reports a missing name, if that is an error.
            (Check::Removal { .. }, Ok(_) | Err(Status::NotFound | Status::Stale)) => Ok(None),
            (_, Err(status)) => Err(status),
        }
    }
}
