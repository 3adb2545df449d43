//! The kernel model's rename(2), unlink(2), rmdir(2) and link(2).

use std::collections::BTreeSet;

use dfs_client::Reply;
use dfs_mount::fs::requests::Request;
use dfs_proto::status::Status;
use dfs_proto::time::Time;
use dfs_proto::types::{FileKind, InodeId, Name};
use dfs_proto::wire::namespace::{OpReply, RenameMode};

use super::Kernel;
use super::attributes::ANY_VERSION;
use super::connection::user;
use super::replies::entry;
use super::state::{Mode, RENAME_LOCK, State};
use super::syscalls::{require_present, retry_stale};
use super::threads::Guard;

impl State {
    /// `fuse_entry_unlinked`.
    fn on_unlinked(&mut self, ino: InodeId) {
        self.invalidate_attributes(ino);
        let links = &mut self.inode(ino).attributes.links;
        *links = links.saturating_sub(1);
    }
}

impl Kernel {
    /// Walks to the directory and locks it. `may_create` then checks the permissions again.
    pub(super) async fn lock_for_change(&self, parent: InodeId) -> Result<Guard, Status> {
        self.check_directory(parent).await?;
        let lock = self.lock(parent, Mode::Exclusive).await;
        self.check_directory(parent).await?;
        Ok(lock)
    }

    /// Locks the regular files among the inodes whose entries change.
    async fn lock_files(&self, inodes: impl IntoIterator<Item = InodeId>) -> Vec<Guard> {
        let mut guards = Vec::new();
        for ino in BTreeSet::from_iter(inodes) {
            if self.state(|state| state.inodes[&ino].attributes.kind) == FileKind::File {
                guards.push(self.lock(ino, Mode::Exclusive).await);
            }
        }
        guards
    }

    pub async fn rename(
        &self,
        from_parent: InodeId,
        from_name: &Name,
        to_parent: InodeId,
        to_name: &Name,
        mode: RenameMode,
    ) -> Result<Reply, Status> {
        retry_stale(async || {
            self.rename_once(from_parent, from_name, to_parent, to_name, mode).await
        })
        .await
    }

    async fn rename_once(
        &self,
        from_parent: InodeId,
        from_name: &Name,
        to_parent: InodeId,
        to_name: &Name,
        mode: RenameMode,
    ) -> Result<Reply, Status> {
        self.check_directory(from_parent).await?;
        self.check_directory(to_parent).await?;
        // lock_rename: lock both directories in a fixed order.
        let _mount = match from_parent == to_parent {
            true => None,
            false => Some(self.lock(RENAME_LOCK, Mode::Shared).await),
        };
        let _first = self.lock(from_parent.min(to_parent), Mode::Exclusive).await;
        let _second = match from_parent == to_parent {
            true => None,
            false => {
                let second = from_parent.max(to_parent);
                Some(self.lock(second, Mode::Exclusive).await)
            }
        };
        let renamed = require_present(self.lookup_locked(from_parent, from_name.as_bytes()).await)?;
        self.preempt().await;
        let replaced = self.lookup_locked(to_parent, to_name.as_bytes()).await?;
        // vfs_rename does nothing for two names of one inode.
        if replaced == Some(renamed) && mode != RenameMode::NoReplace {
            return Ok(Reply::Op(OpReply::Done));
        }
        self.check_directory(from_parent).await?;
        self.check_directory(to_parent).await?;
        let _file_locks = self.lock_files([renamed].into_iter().chain(replaced)).await;
        let from = from_name.as_bytes().to_vec();
        let to = to_name.as_bytes().to_vec();
        let request = Request::Rename {
            from_parent,
            from_name: from.clone(),
            to_parent,
            to_name: to.clone(),
            mode,
            leaves_whiteout: false,
        };
        let reply = self.reply_to(request).await;
        self.state(|state| {
            let from = (from_parent, from);
            let to = (to_parent, to);
            let moved = state.dentries.remove(&from);
            let target = state.dentries.remove(&to);
            // In d_move and d_exchange, a dentry keeps its lifetime.
            if reply.is_ok() {
                let exchanged = target.filter(|_| mode == RenameMode::Exchange);
                state.dentries.extend(moved.map(|dentry| (to, dentry)));
                state.dentries.extend(exchanged.map(|dentry| (from, dentry)));
            }
            // fuse_rename_common: the renamed file has a new ctime, and any replaced file lost a
            // link.
            state.inodes.get_mut(&renamed).into_iter().for_each(|file| file.valid_until = Time(0));
            [from_parent, to_parent].into_iter().for_each(|ino| state.on_directory_changed(ino));
            replaced.into_iter().for_each(|ino| state.invalidate_attributes(ino));
            if reply.is_ok() && mode != RenameMode::Exchange {
                replaced.into_iter().for_each(|ino| state.on_unlinked(ino));
            }
        });
        reply.map(|_| Reply::Op(OpReply::Done))
    }

    pub async fn unlink(&self, parent: InodeId, name: &Name) -> Result<Reply, Status> {
        self.remove(parent, name, Request::Unlink { parent, name: name.as_bytes().to_vec() }).await
    }

    pub async fn rmdir(&self, parent: InodeId, name: &Name) -> Result<Reply, Status> {
        let request = Request::RemoveDirectory { parent, name: name.as_bytes().to_vec() };
        self.remove(parent, name, request).await
    }

    /// unlink(2) or rmdir(2).
    async fn remove(
        &self,
        parent: InodeId,
        name: &Name,
        request: Request,
    ) -> Result<Reply, Status> {
        let (_lock, ino) = retry_stale(async || {
            self.check_directory(parent).await?;
            let lock = self.lock(parent, Mode::Exclusive).await;
            Ok((lock, require_present(self.lookup_locked(parent, name.as_bytes()).await)?))
        })
        .await?;
        self.check_directory(parent).await?;
        let _file_lock = self.lock_files([ino]).await;
        let reply = self.reply_to(request).await;
        self.state(|state| {
            state.drop_dentry(parent, name.as_bytes());
            state.on_directory_changed(parent);
            match reply {
                Ok(_) => state.on_unlinked(ino),
                Err(_) => state.invalidate_attributes(ino),
            }
        });
        reply.map(|_| Reply::Op(OpReply::Done))
    }

    pub async fn link(&self, ino: InodeId, parent: InodeId, name: &Name) -> Result<Reply, Status> {
        let _lock = self.lock_for_change(parent).await?;
        let _file_lock = self.lock(ino, Mode::Exclusive).await;
        // vfs_link uses the cached count, even if it has expired.
        if self.state(|state| state.inodes[&ino].attributes.links) == 0 {
            return Err(Status::NotFound);
        }
        let epoch = self.state(|state| state.epoch);
        let (reply, at) = self
            .send_request(user(0), Request::Link { ino, parent, name: name.as_bytes().to_vec() })
            .await;
        self.state(|state| state.on_directory_changed(parent));
        let found = entry(reply)?;
        let linked = found.attributes.ok_or(Status::Internal)?;
        self.count_lookup(&found.attributes);
        self.state(|state| {
            state.instantiate(
                parent,
                name.as_bytes(),
                Some(linked.ino),
                at + found.name_lifetime,
                epoch,
            )
        });
        self.update_attributes(linked, found.attributes_lifetime, ANY_VERSION).await;
        Ok(Reply::Op(OpReply::Entry { attributes: linked, created: true, write_granted: false }))
    }
}
