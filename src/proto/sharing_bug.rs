//! Bugs in the sharing of directories, which tests inject to prove that the simulator detects them.
//! The `InjectedBug` types of the node and the client were released without room for more.

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum SharingBug {
    /// The leader lets search delegations survive changes of the directory itself.
    SearchOutlivesChmod,
    /// The leader grants a write delegation without recalling the search delegations.
    SearchOutlivesAcquire,
    /// The leader does not recall search delegations when the directory becomes quiet.
    SearchNeverEnds,
    /// The leader grants no read delegation on a busy directory.
    NewcomersOnlySearch,
    /// A client keeps a name in a busy directory after the recall of its inode.
    SearchedNameKept,
    /// A client reports the last times that it knows of a busy directory.
    OldTimesReported,
    /// Opening a busy directory does not make its attributes exact.
    OpenIgnored,
    /// A client keeps its search delegations when the leader changes.
    SearchReclaimed,
    /// A client's own changes of a busy directory's permissions leave its cache valid.
    OwnChmodIgnored,
    /// A client sends a rename or `rmdir` early, but without its dependency.
    DependencyOmitted,
    /// The leader assumes that a silent holder has removed no subdirectory.
    RemovalsOverlooked,
    /// A client buffers changes of an acquired directory's permissions.
    PermissionsBuffered,
}
