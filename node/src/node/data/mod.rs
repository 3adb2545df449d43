//! The data plane: serves chunks, reconciles them with the log and repairs missing replicas.

pub(crate) mod repair;
pub(crate) mod replica_notices;
pub(crate) mod storage;
