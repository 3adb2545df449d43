//! Bugs that tests inject into nodes, clients and mounts, to prove that the simulator detects them.

/// Never set outside tests.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum InjectedBug {
    // --- in nodes
    /// Removals and renames are acknowledged when proposed instead of when committed.
    AckBeforeCommit,
    /// The cluster stores one replica per chunk, regardless of `replicas`.
    OneCopy,
    /// A restarted node keeps its Raft ID (the simulator gives the same `NodeConfig::id` again).
    ReuseRaftId,
    /// A new leader forgets which requests were answered.
    ForgetRequestTable,
    /// A late deletion of one upload also deletes other uploads of the same bytes.
    OtherUploadsIgnored,
    /// Reads are answered without proof of leadership.
    ReadFromDeposed,
    /// Repair leaves out the chunks of some placement groups (see `dfs_proto::cluster::placement`).
    RepairSkipsPlacementGroups,
    /// A replica is announced when it is requested, before it has arrived.
    CopyAnnouncedEarly,
    /// A drained node leaves as soon as it has no vote.
    DrainLeavesEarly,
    /// A new leader expires client leases two seconds early.
    LeasesCutShort,
    /// Neither changes nor queries wait for recalls.
    RecallIgnored,
    /// A session gets a write delegation while others may still cache the file.
    ReadersForgotten,
    /// A fork does not wait for sessions to flush their changes to the source.
    CopiedUnreported,
    /// Write delegations are granted inside a subtree that is being forked.
    GrantedBeforeCopy,
    /// Nodes do not correct the false chunk lengths and holders that a client reports.
    ClaimsBelieved,
    /// The cluster's protocol level is raised without checking the members' levels.
    RaiseUnasked,
    /// A newer release applies an entry differently, regardless of the cluster's protocol level.
    RuleWithoutLevel,
    /// A newer release allows fewer files per commit, regardless of the cluster's protocol level.
    LimitWithoutLevel,
    /// The leader never resends replication orders to data nodes.
    OrdersSentOnce,
    /// A data node obeys a deletion without confirming it with the leader.
    DeletionsObeyed,
    /// A data node leaves without handing over its chunks.
    StoreLeavesAtOnce,
    /// A new leader drops the replica notices that its predecessor had not yet sent to data nodes.
    OldErrandsForgotten,
    /// A change to a file does not recall the sessions that cache it through its directory.
    DirectoryHoldersForgotten,
    /// The leader keeps serving an encoded page of files after one of them has changed.
    StalePageServed,
    /// A write does not recall the sessions that kept a file's data when its attributes changed.
    DataHoldersForgotten,

    // --- in clients and mounts
    /// A recall is acknowledged before the kernel cache has been invalidated.
    RecallObeyedEarly,
    /// A write delegation is returned before its dirty data is committed.
    FlushForgotten,
    /// A writeback commit counts as done when it is sent, so the file's next commit may overtake
    /// it.
    CommitsOvertake,
    /// Requests reach the leader ahead of journal entries that they depend on.
    JournalOvertaken,
    /// A directory delegation is used without a complete listing of the directory.
    NamesAssumed,
    /// Speculatively requested delegations are used even if the leader refused them.
    RefusalsIgnored,
    /// Removing a file's last link discards its dirty data, even though other sessions may have it
    /// open.
    OthersForgotten,
    /// A rename or link is committed before the file's data.
    NamesWithoutBytes,
    /// In the mount: the kernel is allowed to cache attributes even though an invalidation has
    /// overtaken the reply that carries them.
    AttributesOvertake,
    /// In the mount: a lock is released before the kernel has written back dirty mapped pages.
    StoresLeftBehind,
    /// The session's own change to a file leaves the file's row in a cached page valid.
    OwnRowKept,
    /// The session changes a covered file's links without revoking its copy of the file.
    CoverOutlivesLink,
    /// The open of a file that is covered by its directory's delegation is never reported.
    CoveredOpenUnreported,
    /// A lock delegation is returned without publishing the shared locks granted under it.
    SharedLocksUnpublished,
    /// A close, rename, link or fsync does not wait for earlier changes to other inodes.
    EarlierChangesLeftBehind,
    /// A cached ACL stays valid when the inode's attributes are replaced.
    OldAclKept,

    // --- in the sharing of directories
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
