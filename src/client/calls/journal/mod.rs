//! Changes metadata under write delegations, without waiting for the leader.
//!
//! Once `calls/delegations.rs` has acquired them, [`local`] and [`local_attributes`] check an
//! operation, apply it to the cache and append it to the [journal](crate::requests::journal).
//! [`file_data`] adds a new file's data to its rename or link, and [`flush`] sends the entries. The
//! folder owns only the uploads of that data; the journal itself belongs to `requests`.
//!
//! An `fsync` of a file that is still in the journal takes one Raft round, because the client
//! pipelines the journal batch and the data commit. The commit names the last journal entry that it
//! depends on. If the batch was lost or rejected, the cluster rejects the commit, and the client
//! resends it after the reply to the batch. A commit that also returns the write delegation, as
//! after a close, always waits for that reply.
//!
//! The folder may call `cluster`, `chunks`, `writeback` and `locks`. It plans data with
//! [`super::write`], releases the commits that wait for an entry, and keeps
//! [`super::compaction`] informed.

mod file_data;
mod flush;
pub(super) mod local;
pub(super) mod local_attributes;
