//! Extends encoded types at a new [protocol level](crate::level). At the previous level, an
//! extended type encodes exactly as it did before.

use std::cell::Cell;

use serde::de::Error as _;
use serde::ser::Error as _;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::level::Level;

/// Serde error message for a value that the current level cannot represent.
pub(super) const NOT_AT_THIS_LEVEL: &str = "this needs a higher level";

thread_local! {
    /// The current encoding context. It is thread-local because serde cannot pass context to
    /// values.
    static CONTEXT: Cell<Context> = const { Cell::new(Context::Cluster(Level::OLDEST)) };
}

/// The audience of the encoded data.
#[derive(Clone, Copy)]
enum Context {
    /// A peer on a connection of this level. Newer fields may be dropped.
    Peer(Level),
    /// All nodes of a cluster at this level, through the log or a Raft snapshot. Encoding must be
    /// lossless.
    Cluster(Level),
}

impl Level {
    /// Runs `work` with the codec set up for a connection of this level. The default context is a
    /// cluster at [`Level::OLDEST`].
    pub fn on_link<R>(self, work: impl FnOnce() -> R) -> R {
        with_context(Context::Peer(self), work)
    }

    /// Runs `work` with the codec set up for the log and Raft snapshots of a cluster at this level.
    pub fn in_cluster<R>(self, work: impl FnOnce() -> R) -> R {
        with_context(Context::Cluster(self), work)
    }

    /// The level at which this thread currently encodes and decodes.
    pub fn present() -> Level {
        match CONTEXT.get() {
            Context::Peer(level) | Context::Cluster(level) => level,
        }
    }
}

fn with_context<R>(context: Context, work: impl FnOnce() -> R) -> R {
    /// Restores the previous context, even if `work` panics.
    struct Restore(Context);
    impl Drop for Restore {
        fn drop(&mut self) {
            CONTEXT.set(self.0);
        }
    }
    let _restore = Restore(CONTEXT.replace(context));
    work()
}

/// A field added at level `N`. At lower levels it is omitted and decodes as the default, so the
/// peer must be able to do without it. The log and Raft snapshots must be lossless, so there it is
/// an error to encode a non-default value below level `N`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Since<const N: u16, T>(pub T);

impl<const N: u16, T: Serialize + Default + PartialEq> Serialize for Since<N, T> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        if Level::present() >= const { Level::gate(N) } {
            self.0.serialize(serializer)
        } else if matches!(CONTEXT.get(), Context::Peer(_)) || self.0 == T::default() {
            serializer.serialize_unit()
        } else {
            Err(S::Error::custom(NOT_AT_THIS_LEVEL))
        }
    }
}

impl<'de, const N: u16, T: Deserialize<'de> + Default> Deserialize<'de> for Since<N, T> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        if Level::present() >= const { Level::gate(N) } {
            T::deserialize(deserializer).map(Since)
        } else {
            <()>::deserialize(deserializer).map(|()| Since::default())
        }
    }
}

/// The payload of an enum variant added at level `N`. It cannot be encoded or decoded at lower
/// levels, where a request that contains it fails with `NotSupported`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Needs<const N: u16, T>(pub T);

impl<const N: u16, T: Serialize> Serialize for Needs<N, T> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        if Level::present() < const { Level::gate(N) } {
            return Err(S::Error::custom(NOT_AT_THIS_LEVEL));
        }
        self.0.serialize(serializer)
    }
}

impl<'de, const N: u16, T: Deserialize<'de>> Deserialize<'de> for Needs<N, T> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        if Level::present() < const { Level::gate(N) } {
            return Err(D::Error::custom(NOT_AT_THIS_LEVEL));
        }
        T::deserialize(deserializer).map(Needs)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::status::Status;
    use crate::wire::codec::{append, decode, encode, length};

    const NEW: u16 = Level::OWN.number();

    /// A type as it was in the previous release.
    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    struct Old {
        name: String,
        mode: OldMode,
    }

    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    enum OldMode {
        Plain(u8),
    }

    /// The same type, extended.
    #[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
    struct New {
        name: String,
        mode: NewMode,
        size: Since<NEW, u64>,
        tags: Since<NEW, Vec<u8>>,
    }

    #[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
    enum NewMode {
        Plain(u8),
        Shared(Needs<NEW, u32>),
    }

    fn new(mode: NewMode) -> New {
        New { name: "n".into(), mode, size: Since(7), tags: Since(vec![1, 2]) }
    }

    fn on_link<T: Serialize>(level: Level, value: &T) -> Result<Vec<u8>, Status> {
        let encoded = level.on_link(|| encode(value, 100));
        assert_eq!(
            level.on_link(|| length(value, 100)),
            encoded.as_ref().map(Vec::len).map_err(|status| *status)
        );
        encoded
    }

    #[test]
    fn extended_type_keeps_old_encoding() {
        let old = Old { name: "n".into(), mode: OldMode::Plain(3) };
        let new = new(NewMode::Plain(3));
        let bytes = encode(&old, 100).unwrap();
        assert_eq!(on_link(Level::OLDEST, &new).as_ref(), Ok(&bytes));
        for (level, size, tags) in [(Level::OLDEST, 0, vec![]), (Level::OWN, 7, vec![1, 2])] {
            let read = New { size: Since(size), tags: Since(tags), ..new.clone() };
            let bytes = on_link(level, &new).unwrap();
            assert_eq!(level.on_link(|| decode(&bytes, 100)), Ok(read));
        }
        let misread = Level::OWN.on_link(|| decode::<New>(&bytes, 100));
        assert_eq!(misread, Err(Status::Malformed));
    }

    #[test]
    fn new_variant_requires_its_level() {
        let shared = new(NewMode::Shared(Needs(5)));
        assert_eq!(on_link(Level::OLDEST, &shared), Err(Status::NotSupported));
        let bytes = on_link(Level::OWN, &shared).unwrap();
        assert_eq!(Level::OWN.on_link(|| decode(&bytes, 100)), Ok(shared));
        let early = Level::OLDEST.on_link(|| decode::<New>(&bytes, 100));
        assert_eq!(early, Err(Status::Malformed));
    }

    #[test]
    fn log_encoding_is_lossless() {
        let mut out = vec![9];
        let mut value = new(NewMode::Plain(3));
        assert_eq!(append(&mut out, &value, 100), Err(Status::NotSupported));
        assert_eq!(out, [9]);
        (value.size, value.tags) = Default::default();
        assert_eq!(decode(&encode(&value, 100).unwrap(), 100), Ok(value));
    }
}
