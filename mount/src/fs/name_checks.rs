//! Holds the replies after which the kernel could act on an outdated name:
//!
//! - a directory's attributes, while a guarded dentry is stale (see `kernel_cache/names`), or
//!   while a thread without an ID could overtake the removal of old ones;
//! - a file's attributes, while one of its names is being unlinked;
//! - a lookup that finds an inode which the kernel has under an old name (see `rename_race`).
//!
//! Each may hold the directory lock that it waits for, so every wait has a deadline.

use std::time::Duration;

use dfs_client::Call;
use dfs_proto::limits;
use dfs_proto::status::Status;
use dfs_proto::time::Time;
use dfs_proto::types::{Attributes, FileKind, InodeId};
use dfs_proto::wire::namespace::{Query, QueryReply};

use super::Fs;
use super::call_owner::CallOwner;
use super::kernel_cache::names::check_state::{Marker, NameCheck};
use super::kernel_cache::names::rename_race::{Link, Lookup};
use super::kernel_cache::{DentryId, REMOVAL_MARKER_WAIT_MAX};
use super::requests::Reply;

/// How long the holder of the old parent's lock is given to release it. This covers a default
/// period of CPU throttling. A rename back into the old parent has that lock, and waits in vain.
const ALIAS_WAIT: Duration = Duration::from_millis(100);

enum Verdict {
    Send,
    WaitUntil(Time),
    Decoy,
    Refuse,
}

impl Fs {
    /// Sends the reply once it is safe.
    pub(super) fn send_reply(&mut self, now: Time, token: u64, reply: Reply) {
        if !matches!(reply, Reply::Attributes(_) | Reply::Entry(_)) {
            return self.send_checked_reply(now, token, reply);
        }
        if !self.advance_check(now, token, NameCheck::new(now, reply)) {
            tracing::debug!(request = token, "holding a reply to check the kernel's names");
            self.newly_blocked.push(token);
        }
    }

    /// Reconsiders the held replies. Returns whether it sent any.
    pub(super) fn advance_name_checks(&mut self, now: Time) -> bool {
        let mut has_sent = false;
        for (token, check) in std::mem::take(&mut self.name_checks) {
            has_sent |= self.advance_check(now, token, check);
        }
        has_sent
    }

    fn advance_check(&mut self, now: Time, token: u64, mut check: NameCheck) -> bool {
        let found = *check.reply.attributes().expect("only such replies are checked");
        let verdict = match self.rename_races.lookup(token) {
            Some(lookup) => self.check_lookup(now, token, &mut check, &lookup, &found),
            None if !self.kernel_cache.is_getattr(token) => Verdict::Send,
            None if found.kind == FileKind::Directory => {
                self.check_directory(now, token, &mut check, found.ino)
            }
            None if now < check.lock_deadline
                && self.kernel_cache.awaits_unlink(now, token, &found) =>
            {
                Verdict::WaitUntil(check.lock_deadline)
            }
            None => Verdict::Send,
        };
        let verdict = match verdict {
            Verdict::Send => self.check_new_parent(now, token, &mut check, found.ino),
            verdict => verdict,
        };

        let reply = match verdict {
            Verdict::Send => check.reply,
            Verdict::WaitUntil(deadline) => {
                self.name_checks.insert(token, NameCheck { deadline, ..check });
                self.kernel_cache.advance(now);
                return false;
            }
            Verdict::Decoy => {
                tracing::debug!(request = token, ino = %found.ino, "sending a decoy");
                let ino = self.rename_races.add_decoy(now, token, found.ino);
                self.withhold(found.ino);
                Reply::Entry(Attributes { ino, ..found })
            }
            Verdict::Refuse => {
                tracing::debug!(request = token, ino = %found.ino, "repeating a possible rename");
                self.withhold(found.ino);
                Reply::Error(Status::Stale)
            }
        };
        self.send_checked_reply(now, token, reply);
        true
    }

    /// Undoes the lookup of an inode that the kernel does not get.
    fn withhold(&mut self, ino: InodeId) {
        self.count_safeguard("rename_race");
        self.on_forget(ino, 1);
    }

    fn check_directory(
        &mut self,
        now: Time,
        token: u64,
        check: &mut NameCheck,
        directory: InodeId,
    ) -> Verdict {
        let is_hidden = self.kernel_cache.is_from_hidden_thread(token);
        let unleased = &mut self.kernel_cache.names.unleased;
        if let Some((id, expiry)) = unleased.next_guarded(now, directory, check.verified) {
            self.verify(now, token, check, id);
            return Verdict::WaitUntil(expiry);
        }
        if !is_hidden || !unleased.hurry(now, directory) {
            return Verdict::Send;
        }
        // Renewals take long, so wait for them only while some call may be using its retry.
        if let Some(refused) = self.rename_races.last_refusal(now)
            && let Some(until) =
                unleased.last_renewal(now, directory, refused.min(check.lock_deadline))
        {
            return Verdict::WaitUntil(until);
        }
        self.await_removals(now, check, directory).unwrap_or(Verdict::Send)
    }

    /// Waits for the dentry removals that are only late, not blocked. Returns `None` afterward.
    fn await_removals(
        &mut self,
        now: Time,
        check: &mut NameCheck,
        directory: InodeId,
    ) -> Option<Verdict> {
        let names = &self.kernel_cache.names;
        let deadline = check.marker.map_or(now + REMOVAL_MARKER_WAIT_MAX, |it| it.deadline);
        match check.marker {
            _ if deadline <= now || !names.may_guard() || names.is_changing(directory) => {
                return None;
            }
            Some(marker) if names.is_marker_pending(marker.id) => {}
            Some(it) if it.is_last || !names.unleased.has_sent_after(directory, it.id) => {
                return None;
            }
            // Removals that had to wait for the previous one need a second marker.
            previous => {
                let id = self.kernel_cache.mark_removals(now, directory);
                check.marker = Some(Marker { id, is_last: previous.is_some(), deadline });
            }
        }
        Some(Verdict::WaitUntil(deadline))
    }

    fn check_lookup(
        &mut self,
        now: Time,
        token: u64,
        check: &mut NameCheck,
        lookup: &Lookup,
        found: &Attributes,
    ) -> Verdict {
        let names = &self.kernel_cache.names;
        let source = names.unleased.of_inode(found.ino).find(|(id, old)| {
            *id > check.verified
                && lookup.may_follow(id.directory, old)
                && !names.is_changing(id.directory)
        });
        let is_directory = found.kind == FileKind::Directory;
        let Some((id, old)) = source else {
            return match is_directory {
                true => self.check_alias(now, check, lookup, found.ino),
                false => Verdict::Send,
            };
        };
        // With hard links, the file may have had this name all along.
        let has_links = !is_directory && found.links > 1;
        if !has_links && !old.dentry.had_links && lookup.overlaps_move_of(old) {
            return Verdict::Decoy;
        }
        let deadline =
            check.lock_deadline.max(names.unleased.delayed_until(id) + limits::RECALL_WAIT_MAX);
        let source = Link::new(id.directory, old.name.as_bytes());
        self.kernel_cache.names.unleased.hurry(now, id.directory);
        if has_links && self.verify(now, token, check, id) {
            return Verdict::WaitUntil(Time::NEVER);
        }
        self.kernel_cache.names.unleased.on_changed(now, id);
        if now < deadline {
            Verdict::WaitUntil(deadline)
        } else if let Some(wait) = self.await_removals(now, check, id.directory) {
            wait
        } else if !lookup.may_be_repeated {
            self.rename_races.on_refused(now, lookup.link);
            // A repeated exchange can be in doubt about either name.
            self.rename_races.on_refused(now, source);
            // Linux repeats the call only once, so the old dentry must be gone by then.
            if is_directory {
                self.kernel_cache.drop_alias(found.ino, lookup.parent());
            }
            Verdict::Refuse
        } else {
            Verdict::Decoy
        }
    }

    /// Waits until the directory's dentry under its old parent is gone; see `names/aliases.rs`.
    fn check_alias(
        &mut self,
        now: Time,
        check: &mut NameCheck,
        lookup: &Lookup,
        directory: InodeId,
    ) -> Verdict {
        let Some(old_parent) = self.kernel_cache.drop_alias(directory, lookup.parent()) else {
            return Verdict::Send;
        };
        // A change that has reached the mount has all its locks, so it does not wait for this call.
        if !check.awaits_alias || self.kernel_cache.names.is_changing(old_parent) {
            (check.awaits_alias, check.lock_deadline) = (true, now + ALIAS_WAIT);
            check.marker = None;
        }
        // The first attempt of a call gives up early, in case it blocks the drop. That releases its
        // locks, so the last attempt can wait longer.
        let deadline = match lookup.may_be_repeated {
            true => check.lock_deadline + limits::KERNEL_NAMES_TTL,
            false => check.lock_deadline,
        };
        if now < deadline {
            return Verdict::WaitUntil(deadline);
        }
        if let Some(wait) = self.await_removals(now, check, old_parent) {
            return wait;
        }
        tracing::debug!(%directory, "the old dentry remains, so the kernel may refuse this one");
        self.rename_races.on_refused(now, lookup.link);
        Verdict::Send
    }

    /// Holds a repeated call on its way to a moved directory, until the old dentry is gone. Once it
    /// has locked the new parent, it may block that drop again, and Linux has no third attempt.
    fn check_new_parent(
        &mut self,
        now: Time,
        token: u64,
        check: &mut NameCheck,
        ino: InodeId,
    ) -> Verdict {
        let refusal = self.rename_races.last_refusal(now);
        let Some(old_parent) = refusal.and(self.kernel_cache.names.source_of_move_into(ino)) else {
            return Verdict::Send;
        };

        // A permission check often comes from a call that has the old parent's lock.
        if self.kernel_cache.is_getattr(token) {
            return self.await_removals(now, check, old_parent).unwrap_or(Verdict::Send);
        }

        let deadline = check.lock_deadline + limits::KERNEL_NAMES_TTL;
        let is_lookup = self.rename_races.lookup(token).is_some();
        if is_lookup && now < deadline { Verdict::WaitUntil(deadline) } else { Verdict::Send }
    }

    /// Asks the cluster once whether the dentry is still correct. Returns whether an answer is
    /// outstanding.
    fn verify(&mut self, now: Time, token: u64, check: &mut NameCheck, id: DentryId) -> bool {
        if !check.is_querying
            && check.queried != id
            && let Some(old) = self.kernel_cache.names.unleased.get(id)
        {
            (check.queried, check.is_querying) = (id, true);
            let query = Query::Lookup { parent: id.directory, name: old.name.clone() };
            self.call(now, CallOwner::NameCheck { request: token }, Call::Query(query));
        }
        check.is_querying
    }

    pub(super) fn on_name_verified(
        &mut self,
        now: Time,
        token: u64,
        result: Result<dfs_client::Reply, Status>,
    ) {
        let Some(check) = self.name_checks.get_mut(&token) else { return };
        (check.is_querying, check.lock_deadline) = (false, now + limits::RECALL_WAIT_MAX);
        let current = match result {
            Ok(dfs_client::Reply::Query(QueryReply::Attributes(found))) => Some(found.ino),
            Ok(dfs_client::Reply::Query(QueryReply::Absent)) | Err(Status::NotFound) => None,
            _ => return,
        };
        let unleased = &mut self.kernel_cache.names.unleased;
        match unleased.get(check.queried) {
            Some(old) if old.dentry.ino != current => {
                tracing::debug!(request = token, name = ?old.name.to_string(), "a dentry is stale");
                unleased.on_changed(now, check.queried);
            }
            _ => check.verified = check.queried,
        }
    }
}
