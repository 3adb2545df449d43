//! Where the `WRITE` right on an inode is while it moves between this session and the leader. Look
//! here when a file hangs. [`super::rights`] has these states, and knows whether the session holds
//! the right.

/// What is under way. For most inodes nothing is, whether the session holds the right or not.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct WriteState {
    /// The session has asked for the right, or is listing the directory on which it has just got
    /// it. Its own changes of the inode wait, because the leader would carry them out.
    pub(crate) is_asked: bool,
    /// The right goes back only at a recall, as long as the file is open here: the kernel may have
    /// bytes of it that it has not written to this client yet.
    pub(crate) is_kept: bool,
    /// The right goes back as soon as all that was done under it is committed.
    pub(crate) is_returning: bool,
    /// `Op::ReturnWrite` has no answer yet.
    pub(crate) is_return_sent: bool,
    /// A commit that also returns the right has no answer yet.
    pub(crate) is_in_commit: bool,
    /// Such a commit got no answer. If the cluster now reports that the right is gone, it has
    /// succeeded.
    pub(crate) is_unknown: bool,
}

impl WriteState {
    /// Whether other sessions may have written the file since its dirty bytes were accepted.
    pub(crate) fn may_be_gone(self) -> bool {
        self.is_in_commit || self.is_unknown
    }

    /// Whether the session must not change anything more under the right.
    pub(crate) fn is_leaving(self) -> bool {
        self.is_returning || self.may_be_gone()
    }
}
