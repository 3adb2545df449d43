//! Directory quota operations of the blocking client.

use dfs_proto::status::Status;
use dfs_proto::wire::namespace::{Op, Query, QueryReply};
use dfs_proto::wire::quota::{Quota, QuotaLimits, SetQuota};

use super::Client;
use super::error::{Error, context};
use super::subtrees::required_owner;
use crate::interface::Call;

impl Client {
    /// Returns the quota that applies to the directory: its own or an ancestor's.
    pub fn quota(&self, path: &[u8]) -> Result<Option<Quota>, Error> {
        let context = context("quota", path);
        let ino = self.find(path).map_err(&context)?.ino;
        match self.query(Query::Quota(ino)).map_err(&context)? {
            QueryReply::Quota(quota) => Ok(quota),
            _ => Err(context(Status::Malformed)),
        }
    }

    /// Sets the quota of a directory, or removes it if `limits` is `None`. Non-root users can do
    /// this only on their own directories, and only where no other user has set a quota.
    pub fn set_quota(&self, path: &[u8], limits: Option<QuotaLimits>) -> Result<(), Error> {
        let context = context("quota", path);
        let ino = self.find(path).map_err(&context)?.ino;
        let set = SetQuota { ino, limits, user: required_owner() };
        self.call(Call::Op(Op::SetQuota(set))).map(drop).map_err(&context)
    }
}
