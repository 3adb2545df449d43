//! Tests that forks and snapshots keep the quotas of their source.

use dfs_proto::wire::quota::QuotaLimits;

use super::*;

const LIMITS: Option<QuotaLimits> = Some(QuotaLimits { bytes: None, files: Some(2) });

impl World {
    pub(super) fn take_snapshot(&mut self, directory: InodeId, text: &str) -> InodeId {
        self.op(Op::OpenSnapshots(directory)).unwrap();
        self.fork(directory, self.at(directory, ".snap"), text).unwrap()
    }

    /// Resolves a relative path.
    pub(super) fn at(&self, directory: InodeId, path: &str) -> InodeId {
        path.split('/').fold(directory, |ino, text| self.namespace.child(ino, &name(text)).unwrap())
    }

    /// Creates `/top/homes/user/sub`, with a quota on `user`. Returns `top` and `user`.
    fn homes(&mut self) -> (InodeId, InodeId) {
        let top = self.directory(ROOT, "top");
        let homes = self.directory(top, "homes");
        let user = self.directory(homes, "user");
        self.directory(user, "sub");
        self.set_quota(user, LIMITS).unwrap();
        (top, user)
    }

    fn assert_limited(&mut self, user: InodeId) {
        let sub = self.at(user, "sub");
        assert_eq!(self.quota_usage(sub), (1, 0));
        assert_eq!(self.namespace.space_in(sub).inodes_available, 1);
        self.directory(sub, "fits");
        assert_eq!(self.create(sub, "more", NewKind::File), Err(Status::QuotaExceeded));
        assert_eq!(self.quota_usage(sub), (2, 0));
    }
}

#[test]
fn every_kind_of_copy_enforces_the_quota() {
    let mut world = World::new();
    let (top, user) = world.homes();
    let snapshot = world.take_snapshot(top, "s");
    world.take_snapshot(user, "s");
    let a = world.fork(top, ROOT, "a").unwrap();
    world.directory(a, "changed");
    world.fork(a, ROOT, "b").unwrap();
    world.set_quota(user, None).unwrap();
    world.fork(snapshot, ROOT, "c").unwrap();
    world.fork(world.at(snapshot, "homes/user"), ROOT, "d").unwrap();
    world.rename((world.at(user, ".snap"), "s"), (ROOT, "e"), RenameMode::Replace).unwrap();
    for path in ["a/homes/user", "b/homes/user", "c/homes/user", "d", "e"] {
        world.assert_limited(world.at(ROOT, path));
    }
    let unlimited = world.fork(top, ROOT, "unlimited").unwrap();
    assert_eq!(world.namespace.quota(world.at(unlimited, "homes/user")), Ok(None));
    world.set_quota(top, LIMITS).expect("a quota inside a snapshot does not count as nested");
}

#[test]
fn copied_quotas_do_not_nest() {
    let mut world = World::new();
    let (top, user) = world.homes();
    let outer = world.directory(ROOT, "outer");
    world.set_quota(outer, Some(QuotaLimits::default())).unwrap();
    assert_eq!(world.fork(top, outer, "a"), Err(Status::OtherQuota));
    let fork = world.fork(top, ROOT, "a").unwrap();
    assert_eq!(
        world.rename((ROOT, "a"), (outer, "a"), RenameMode::Replace),
        Err(Status::OtherQuota)
    );
    for ino in [fork, world.at(fork, "homes/user/sub")] {
        assert_eq!(world.set_quota(ino, LIMITS), Err(Status::InvalidArgument));
    }
    let inner = world.fork(user, outer, "inner").unwrap();
    assert_eq!(world.quota_usage(inner), (2, 0));
    let again = world.fork(inner, ROOT, "again").unwrap();
    assert_eq!(
        world.namespace.quota(again),
        Ok(None),
        "`inner` lost its quota under `outer`, so a fork of `inner` has none"
    );
}
