//! Identifiers for work in progress inside the client. None of them is sent over the network.
//!
//! All except [`Token`] come from one counter, [`crate::io::Io::next_id`], so they sort by age.

macro_rules! id_types {
    ($($(#[$doc:meta])* $name:ident;)*) => {$(
        $(#[$doc])*
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub(crate) struct $name(pub(crate) u64);

        impl From<u64> for $name {
            fn from(id: u64) -> Self {
                $name(id)
            }
        }
    )*};
}

id_types! {
    /// An application call, or internal work such as a commit, compaction or lock publication.
    CallId;
    /// A control request, across all of its attempts.
    RequestId;
    /// The fetch or upload of one chunk.
    TransferId;
    /// A recall or a voluntary return of delegations.
    RevocationId;
    /// One kernel cache invalidation.
    InvalidationId;
}

/// The value that the application passed to [`crate::Core::submit`], returned with the result.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Token(pub(crate) u64);

/// Identifies a call and the recipient of its result.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Caller {
    pub(crate) id: CallId,
    /// `None` for internal calls.
    pub(crate) token: Option<Token>,
}

impl Caller {
    pub(crate) fn application(id: CallId, token: Token) -> Self {
        Caller { id, token: Some(token) }
    }

    pub(crate) fn internal(id: CallId) -> Self {
        Caller { id, token: None }
    }
}
