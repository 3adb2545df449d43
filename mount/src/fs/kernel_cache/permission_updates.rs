//! Connects [`permissions`](super::permissions) to the other parts of the [`KernelCache`]: it holds
//! and releases the replies, and starts the visits.

use std::sync::Arc;
use std::time::Duration;

use dfs_proto::posix::xattr::CAPABILITY;
use dfs_proto::time::Time;
use dfs_proto::types::InodeId;

use super::held::HeldReply;
use super::in_flight::InFlight;
use super::notifications::{KernelTask, Notification, Permissions, Visit};
use super::permissions::Delivery;
use super::{KernelCache, Leases};
use crate::fs::requests::{Listing, Reply, Request, Token};

impl KernelCache {
    /// Finds the requests at which a writer can pause. A cached write cannot at its WRITE, during
    /// which Linux may ignore all attributes. But it first asks for the file's capabilities.
    pub(super) fn track_writes(&mut self, token: Token, request: &Request) {
        if !self.permissions.has_work() {
            return;
        }
        match *request {
            Request::Write { ino, .. } if self.bypasses_pages(request) => {
                self.permissions.on_write(token, ino)
            }
            Request::Xattr { ino, ref name } if name == CAPABILITY => {
                self.permissions.on_write(token, ino)
            }
            _ => {}
        }
    }

    /// Records the permissions in a reply that is ready. Returns whether it must wait.
    pub(super) fn awaits_permissions(
        &mut self,
        now: Time,
        token: Token,
        reply: &mut Reply,
        leases: &Leases,
    ) -> bool {
        let mut checked = None;
        if let Some(found) = reply.attributes()
            && let Some((sender, request)) = self.requests.get(token)
        {
            let forced_on = request.always_sets_size().then_some(*sender);
            let lease = (leases.attributes)(found.ino, found.version);
            checked = matches!(request, InFlight::Attributes).then_some(found.ino);

            // An earlier process may have given the kernel other permissions.
            let is_inherited =
                self.files.is_inherited(found.ino) || self.is_inherited && checked.is_some();
            self.permissions.observe(now, found, Delivery { forced_on, lease }, !is_inherited);
        }

        self.permissions.hold(now, token, checked, |ino, is_directory| {
            self.notifications.send(match is_directory {
                true => Notification::wait_for_directory_lock(ino),
                false => Notification::Visit(ino, Visit::Lock),
            })
        })
    }

    /// Records the entries that the kernel knows. It may not take all others, so those are left to
    /// [`Self::on_listed`].
    pub(super) fn observe_listed_permissions(
        &mut self,
        now: Time,
        listing: &mut Listing,
        ttls: &[Duration],
    ) {
        for (index, ttl) in (listing.start..).zip(ttls) {
            let found = &listing.entries[index].attributes;
            let Some(sent) = self.permissions.get(found.ino) else { continue };
            if !ttl.is_zero() {
                let delivery = Delivery { forced_on: None, lease: Some(now + *ttl) };
                self.permissions.observe(now, found, delivery, true);
            } else if Permissions::of(found) != sent {
                // The entry may have been fetched long ago, and must not undo an update. Without a
                // TTL, no application sees these attributes.
                let found = &mut Arc::make_mut(&mut listing.entries)[index].attributes;
                (found.mode, found.uid, found.gid) = (sent.mode, sent.uid, sent.gid);
            }
        }
    }

    /// Returns whether it has sent any reply or started any visit.
    pub(super) fn advance_permissions(&mut self, now: Time) -> bool {
        let mut has_worked = false;
        for ino in self.permissions.advance(now) {
            has_worked |= self.visit_for_permissions(now, ino);
        }

        for token in self.permissions.take_released() {
            let Some(HeldReply { mut reply, content, .. }) = self.held.release(token) else {
                continue;
            };
            if let Some(found) = reply.attributes() {
                self.permissions.observe(now, found, Delivery::default(), true);
            }
            self.send(now, token, reply, content, |_| u64::MAX, &Leases::NONE);
            has_worked = true;
        }
        has_worked
    }

    /// Returns whether there was anything to do.
    fn visit_for_permissions(&mut self, now: Time, ino: InodeId) -> bool {
        if !self.can_visit {
            self.permissions.give_up(now, ino, self.files.is_open(ino));
        } else if self.permissions.is_directory(ino) {
            // A lookup under a secret name would move the directory's only dentry.
            let path = self.names.path_of(ino);
            let id = self.notifications.new_id();
            self.permissions.on_visit(id, ino);
            self.tasks.push_back((id, KernelTask::VisitDirectory { ino, path }));
        } else if self.files.is_open(ino) {
            // Only the last step of a refresh is safe from that refresh's own invalidations.
            return self.files.refresh_with_visit(ino);
        } else {
            self.notifications.send(Notification::Visit(ino, Visit::Permissions));
        }
        true
    }
}
