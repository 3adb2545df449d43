//! Serves the per-node checks of `dfs fsck`, which compare the namespace with the chunks stored on
//! this node. A data node has no namespace, so it queries the leader.

use bytes::Bytes;
use dfs_proto::limits::{ATTEMPT_TIMEOUT, COMMAND_VISITS_MAX};
use dfs_proto::status::Status;
use dfs_proto::types::NodeId;
use dfs_proto::wire::fsck::{Check, Checked, Upload};
use dfs_proto::wire::message::{Request, Response, Verdict};

use crate::namespace::Namespace;
use crate::node::core::Node;
use crate::node::data::storage::Storage;
use crate::node::io::{FsckQuery, Io, Purpose, ReplyTo};

/// Runs one check. This node's namespace may lag behind the leader's, so `dfs fsck` verifies every
/// finding again.
pub(crate) fn check_chunks(
    io: &Io,
    namespace: &mut Namespace,
    storage: &mut Storage,
    check: Check,
) -> Result<Checked, Status> {
    if let Check::Missing { applied_min, .. } | Check::Unreferenced { applied_min, .. } = check
        && namespace.applied() < applied_min
    {
        return Err(Status::Busy);
    }
    match check {
        Check::Missing { after, .. } => {
            let (items, next) = namespace.replicas_recorded_on(io.id, after);
            let visited = items.len() as u64;
            let missing =
                items.into_iter().filter(|(hash, _)| !storage.chunks.contains(hash)).collect();
            Ok(Checked::Missing { visited, missing, next })
        }
        Check::ReportMissing { items } => Ok(Checked::Items(
            items
                .into_iter()
                .filter(|(hash, upload_id)| storage.chunks.report_if_missing(hash, *upload_id))
                .collect(),
        )),
        Check::Unreferenced { after, .. } => {
            let items: Vec<Upload> =
                storage.chunks.uploads_after(after).take(COMMAND_VISITS_MAX).collect();
            let next = items.last().copied().filter(|_| items.len() == COMMAND_VISITS_MAX);
            let verdicts = namespace.verdicts(io.id, &items);
            let pending =
                verdicts.iter().filter(|verdict| **verdict == Verdict::Pending).count() as u64;
            let visited = items.len() as u64;
            let unreferenced = select_garbage(io.id, namespace, storage, items, &verdicts);
            Ok(Checked::Unreferenced { visited, pending, unreferenced, next })
        }
        Check::StillUnreferenced { items } => {
            let held: Vec<Upload> = items
                .into_iter()
                .filter(|(hash, upload_id)| storage.chunks.holds(hash, *upload_id))
                .collect();
            let verdicts = namespace.verdicts(io.id, &held);
            Ok(Checked::Items(select_garbage(io.id, namespace, storage, held, &verdicts)))
        }
        Check::Audit => {
            storage.chunks.restart_audit(io.now);
            Ok(Checked::Done)
        }
        // The other checks run only on the leader.
        _ => Err(Status::InvalidArgument),
    }
}

/// Checks on data nodes.
impl Node {
    /// Requests the metadata for `check` from the leader. Returns false if the check needs no
    /// metadata.
    pub(crate) fn check_on_data_node(&mut self, reply_to: ReplyTo, check: &Check) -> bool {
        let chunks = &self.storage.chunks;
        let (request, query) = match check {
            Check::Missing { after, .. } => {
                let check = Check::RecordedOn { node: self.io.id, after: *after };
                (Request::Fsck(check), FsckQuery::Recorded)
            }
            Check::Unreferenced { after, .. } => {
                let items: Vec<Upload> =
                    chunks.uploads_after(*after).take(COMMAND_VISITS_MAX).collect();
                let next = items.last().copied().filter(|_| items.len() == COMMAND_VISITS_MAX);
                let query = FsckQuery::Uploads { items: items.clone(), next: Some(next) };
                (Request::Audit { items }, query)
            }
            Check::StillUnreferenced { items } => {
                let held = items.iter().filter(|(hash, upload_id)| chunks.holds(hash, *upload_id));
                let items: Vec<Upload> = held.copied().collect();
                (Request::Audit { items: items.clone() }, FsckQuery::Uploads { items, next: None })
            }
            _ => return false,
        };
        let purpose = Purpose::Check { reply_to, query };
        let leader = self.metadata.leader();
        if !leader.is_some_and(|to| self.io.request(to, request, purpose, ATTEMPT_TIMEOUT)) {
            self.metadata.fail(&mut self.io, reply_to, Status::Busy);
        }
        true
    }

    /// Completes a check with the leader's response.
    pub(crate) fn on_check_response(
        &mut self,
        reply_to: ReplyTo,
        query: FsckQuery,
        response: Response,
    ) {
        let chunks = &self.storage.chunks;
        let checked = match (query, response) {
            (
                FsckQuery::Recorded,
                Response::Fsck(Checked::Missing { visited, missing: mut recorded, next }),
            ) => {
                recorded.retain(|(hash, _)| !chunks.contains(hash));
                Checked::Missing { visited, missing: recorded, next }
            }
            (FsckQuery::Uploads { items, next }, Response::Audited { verdicts, .. }) => {
                let is_pending =
                    |verdict: &&Verdict| matches!(verdict, Verdict::Pending | Verdict::Wanted(_));
                let pending = verdicts.iter().filter(is_pending).count() as u64;
                let visited = items.len() as u64;
                let is_garbage = |((hash, upload_id), verdict): &(Upload, &Verdict)| {
                    **verdict == Verdict::Garbage
                        && !self.storage.repair.is_announced(*hash, *upload_id)
                };
                let garbage = items.into_iter().zip(&verdicts).filter(is_garbage);
                let unreferenced = garbage.map(|(upload, _)| upload).collect();
                match next {
                    Some(next) => Checked::Unreferenced { visited, pending, unreferenced, next },
                    None => Checked::Items(unreferenced),
                }
            }
            _ => return self.metadata.fail(&mut self.io, reply_to, Status::Busy),
        };
        self.io.reply(reply_to, Ok(Response::Fsck(checked)), Bytes::new());
    }
}

/// Returns the uploads whose verdict is `Garbage`. Omits a replica if this node has announced it to
/// the leader, or if the local namespace lists this node as a holder.
fn select_garbage(
    me: NodeId,
    namespace: &Namespace,
    storage: &Storage,
    items: Vec<Upload>,
    verdicts: &[Verdict],
) -> Vec<Upload> {
    let is_garbage = |((hash, upload_id), verdict): &(Upload, &Verdict)| {
        **verdict == Verdict::Garbage && !storage.must_keep(me, namespace, hash, *upload_id)
    };
    items.into_iter().zip(verdicts).filter(is_garbage).map(|(upload, _)| upload).collect()
}
