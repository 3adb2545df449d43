//! Overwrites in a full cluster. A partial overwrite normally adds a chunk and keeps the old one
//! until a compaction. If there is no space for that, the leader refuses it with `Full`, and the
//! client *rewrites* the slot: it reads it, applies all writes that wait for it, and commits the
//! result on condition that its data is unchanged. That frees as much space as it takes, unless
//! a chunk stays in use elsewhere. In that case, the client [splits](chunk_splits) the overwritten
//! chunks that other slots use, and tries again with a smaller `Scope`.
//!
//! A rewrite covers up to two slots, so that writes of up to 1 MiB stay atomic. Each file has one
//! at a time. A write that cannot be rewritten is repeated as it is, and the leader then admits it
//! if at all possible: an append, a write next to lost data, or one that keeps losing
//! the race for its slot. The leader's rule is in `node/src/namespace/ops/data/admission.rs`.
//!
//! The folder owns the [`queue`] of waiting writes and the [`plan`] of each commit;
//! `steps/rewrite.rs` drives them. It may call the lower layers, [`super::read`] and
//! [`super::write`].

pub(super) mod chunk_splits;
pub(super) mod plan;
pub(super) mod queue;
