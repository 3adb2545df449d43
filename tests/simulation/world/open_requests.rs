//! Tracks the clients' requests that nodes have received and not answered, to tell whether anybody
//! needs what the leader takes from a silent session.

use std::collections::BTreeMap;

use dfs_node::namespace::Namespace;
use dfs_proto::link::{Frame, LinkId};
use dfs_proto::types::{InodeId, Name};
use dfs_proto::wire::message::{Body, Request};
use dfs_proto::wire::namespace::{Op, Query};

use super::SECOND;
use super::network::Pid;

/// A client that still waits repeats its request far sooner.
const ABANDONED_AFTER: u64 = 10 * SECOND;

/// What a request may have to wait for.
#[derive(Default)]
struct Needed {
    inodes: Vec<InodeId>,
    entries: Vec<(InodeId, Name)>,
    /// Whether it covers a path, a tree or a list of changes.
    is_unbounded: bool,
}

struct OpenRequest {
    client: Pid,
    needed: Needed,
    /// When it is answered, or else counts as abandoned.
    until: u64,
}

#[derive(Default)]
pub struct OpenRequests {
    /// By node, link and request ID.
    requests: BTreeMap<(Pid, LinkId, u64), OpenRequest>,
    pruned_at: u64,
}

impl OpenRequests {
    pub(super) fn on_received(&mut self, now: u64, at: (Pid, LinkId), client: Pid, frame: &Frame) {
        let needed = match &frame.body {
            Body::Request(Request::Query(query)) => of_query(query),
            Body::Request(Request::Namespace { op, .. }) => of_op(op),
            // A lookup that has been refused once still needs its directory.
            Body::Request(Request::Inspect {
                query: Query::Lookup { parent, .. } | Query::LookupFile { parent, .. },
                ..
            }) => Needed { inodes: vec![*parent], ..Needed::default() },
            _ => return,
        };
        if now > self.pruned_at + SECOND / 10 {
            self.pruned_at = now;
            self.requests.retain(|_, request| now <= request.until);
        }
        let request = OpenRequest { client, needed, until: now + ABANDONED_AFTER };
        self.requests.insert((at.0, at.1, frame.request), request);
    }

    pub(super) fn on_sent(&mut self, now: u64, node: Pid, link: LinkId, frame: &Frame) {
        if let Body::Response(_) = frame.body {
            self.requests.entry((node, link, frame.request)).and_modify(|it| it.until = now);
        }
    }

    /// The clients whose requests at this node need the inode.
    pub fn waiting_for(
        &self,
        now: u64,
        node: Pid,
        namespace: &Namespace,
        ino: InodeId,
    ) -> Vec<Pid> {
        let needs_it = |Needed { inodes, entries, is_unbounded }: &Needed| {
            let leads_to_it = |(parent, name): &(InodeId, Name)| {
                *parent == ino || namespace.child(*parent, name) == Some(ino)
            };
            *is_unbounded || inodes.contains(&ino) || entries.iter().any(leads_to_it)
        };
        let open = self.requests.iter().filter(|(key, it)| key.0 == node && now <= it.until);
        open.filter(|(_, it)| needs_it(&it.needed)).map(|(_, it)| it.client).collect()
    }
}

fn of_query(query: &Query) -> Needed {
    match query {
        Query::Lookup { parent, name } | Query::LookupFile { parent, name } => {
            Needed { entries: vec![(*parent, name.clone())], ..Needed::default() }
        }
        Query::Attributes { ino }
        | Query::Xattr { ino, .. }
        | Query::Xattrs { ino }
        | Query::ReadDirectory { ino, .. }
        | Query::Extents { ino, .. }
        | Query::Seek { ino, .. }
        | Query::TestLock { ino, .. } => Needed { inodes: vec![*ino], ..Needed::default() },
        Query::Resolve { .. } | Query::AwaitSilentWriters(_) => {
            Needed { is_unbounded: true, ..Needed::default() }
        }
        _ => Needed::default(),
    }
}

fn of_op(op: &Op) -> Needed {
    if let Op::Pipelined(pipelined) = op {
        return of_op(&pipelined.op());
    }
    let footprint = op.footprint();
    let inodes = footprint.changed.into_iter().chain(footprint.read);
    let entries = footprint.names().map(|it| (it.directory, it.name.clone().into_owned()));
    Needed {
        inodes: inodes.chain(footprint.acquired.iter().copied()).collect(),
        entries: entries.collect(),
        is_unbounded: matches!(op, Op::RemoveTree(_)),
    }
}
