//! Bugs in the sharing of directories, which tests inject to prove that the simulator detects them.
//! The node, the client and the mount share this type, because such bugs span them.

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SharingBug {
    /// The leader lets search delegations survive changes of the directory itself.
    SearchOutlivesChmod,
    /// A client keeps a name in a busy directory after the recall of its inode.
    SearchedNameKept,
    /// A mount answers `stat` from a search delegation.
    OldTimesReported,
    /// A mount assumes that the kernel applies each reply with new permissions.
    PermissionsAssumed,
    /// The leader revokes for a recall on which no request is blocked any more.
    RevokedForNobody,
    /// A client's own changes of a busy directory's permissions leave its cache valid.
    OwnChmodIgnored,
    /// A client sends a rename or `rmdir` early, but without its dependency.
    DependencyOmitted,
    /// The leader assumes that a silent holder has removed no subdirectory.
    RemovalsOverlooked,
    /// A client buffers changes of an acquired directory's permissions.
    PermissionsBuffered,
}
