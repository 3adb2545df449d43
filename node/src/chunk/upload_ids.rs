//! The set of upload IDs that pin one chunk. There is nearly always just one, so a sorted vector
//! saves memory.

use std::slice::Iter;

use dfs_proto::types::UploadId;

/// A set of at most [`dfs_proto::limits::UPLOADS_PER_CHUNK_MAX`] uploads.
#[derive(Clone, Debug)]
pub(super) struct UploadIds(Vec<UploadId>);

impl UploadIds {
    pub(crate) fn of(upload_id: UploadId) -> Self {
        UploadIds(vec![upload_id])
    }

    pub(crate) fn len(&self) -> usize {
        self.0.len()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(crate) fn contains(&self, upload_id: &UploadId) -> bool {
        self.0.binary_search(upload_id).is_ok()
    }

    /// Adds an upload. Returns whether it was not in the set before.
    pub(crate) fn insert(&mut self, upload_id: UploadId) -> bool {
        self.0.binary_search(&upload_id).map_err(|at| self.0.insert(at, upload_id)).is_err()
    }

    /// Removes an upload. Returns whether it was in the set.
    pub(crate) fn remove(&mut self, upload_id: &UploadId) -> bool {
        self.0.binary_search(upload_id).map(|at| self.0.remove(at)).is_ok()
    }

    /// All uploads, in order.
    pub(crate) fn iter(&self) -> Iter<'_, UploadId> {
        self.0.iter()
    }

    /// The uploads after `upload_id`, in order; all of them if it is `None`.
    pub(crate) fn after(&self, upload_id: Option<UploadId>) -> Iter<'_, UploadId> {
        let from =
            upload_id.map_or(0, |upload_id| self.0.partition_point(|&other| other <= upload_id));
        self.0[from..].iter()
    }
}

#[cfg(test)]
mod tests {
    use dfs_proto::types::SessionId;

    use super::*;

    #[test]
    fn ids_are_unique_and_sorted() {
        let upload_id = |counter| UploadId { session: SessionId(1), counter };
        let mut uploads = UploadIds::of(upload_id(5));
        assert!(
            uploads.insert(upload_id(9))
                && uploads.insert(upload_id(2))
                && !uploads.insert(upload_id(5))
        );
        assert_eq!(
            uploads.iter().map(|upload_id| upload_id.counter).collect::<Vec<_>>(),
            [2, 5, 9]
        );
        assert_eq!(
            uploads
                .after(Some(upload_id(2)))
                .map(|upload_id| upload_id.counter)
                .collect::<Vec<_>>(),
            [5, 9]
        );
        assert_eq!(
            (uploads.after(None).count(), uploads.after(Some(upload_id(9))).count()),
            (3, 0)
        );
        assert!(
            uploads.remove(&upload_id(5))
                && !uploads.remove(&upload_id(5))
                && !uploads.contains(&upload_id(5))
        );
        assert!(uploads.contains(&upload_id(9)) && uploads.len() == 2 && !uploads.is_empty());
    }
}
