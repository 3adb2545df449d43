//! Restores file data with its saved layout. Each chunk is uploaded for the first extent that uses
//! it, and all other extents refer to it.

use std::collections::BTreeMap;

use bytes::Bytes;
use dfs_client::{Call, Client};
use dfs_proto::limits;
use dfs_proto::types::InodeId;
use dfs_proto::wire::namespace::{Patch, Source, WriteAt};

use super::format::{Entry, Extent};
use super::packs::Packs;
use crate::failure::Failure;
use crate::output::progress::Progress;
use crate::pipelined::{CtrlC, in_bursts, pipelined};
use crate::tree::builder::{NewEntry, TreeBuilder, Written};

/// Writes the data of a batch of new files.
pub(crate) struct DataWriter<'a> {
    pub client: &'a Client,
    /// Objects are marked as used while the cluster has them as chunks.
    pub packs: &'a mut Packs,
    pub progress: &'a mut Progress,
}

impl DataWriter<'_> {
    /// `files` has the index in `new` and the saved entry of each file.
    pub(crate) fn write(
        &mut self,
        builder: &mut TreeBuilder,
        new: &[NewEntry],
        files: &[(usize, &Entry)],
    ) -> Result<Written, Failure> {
        let client = self.client;
        let mut run = |calls: &mut dyn Iterator<Item = (usize, usize, Call)>| {
            pipelined(client, CtrlC::Cancels, in_bursts(calls)).try_for_each(|(index, reply)| {
                reply.map(drop).or_else(|status| builder.tolerate(&new[index].display_path, status))
            })
        };
        let mut ends = vec![0; new.len()];
        let mut errors = BTreeMap::new();
        let mut references = BTreeMap::<(usize, InodeId), Vec<Patch>>::new();
        let parts = files.iter().flat_map(|&(index, entry)| {
            let extents = entry.data.iter().filter(|extent| extent.length > 0).map(Some);
            [None].into_iter().chain(extents).map(move |extent| (index, entry, extent))
        });
        run(&mut parts.filter_map(|(index, entry, extent)| {
            let ino = new[index].ino.filter(|_| !errors.contains_key(&index))?;
            let read = match extent {
                Some(extent) => self.read(extent),
                None => entry.inline_data().transpose()?.map(|it| (inline(0, it.into()), None)),
            };
            let (patch, chunk) = read.map_err(|why| errors.insert(index, why)).ok()?;
            self.progress.add(0, patch.length);
            ends[index] =
                ends[index].max(extent.map_or(0, |it| it.at).saturating_add(patch.length));
            if chunk.is_none() && matches!(patch.source, Source::Chunk { .. }) {
                references.entry((index, ino)).or_default().push(patch);
                return None;
            }
            let bytes = chunk.as_ref().map_or(patch.length as usize, Bytes::len);
            (bytes > 0)
                .then(|| (index, bytes, Call::WriteExtents { ino, patches: vec![patch], chunk }))
        }))?;
        run(&mut references.into_iter().map(|((index, ino), patches)| {
            (index, 0, Call::WriteExtents { ino, patches, chunk: None })
        }))?;
        for (index, entry) in files {
            let Some(why) = errors.get(index) else { continue };
            builder.errors.push(format!("{} ({why})", new[*index].display_path));
            // The file is removed again, which may free its chunks.
            entry.data.iter().for_each(|extent| _ = self.packs.set_used(extent.object, false));
        }
        Ok((ends, errors.into_keys().collect()))
    }

    /// Returns the patch for an extent, and its chunk if that must be uploaded.
    fn read(&mut self, extent: &Extent) -> Result<(Patch, Option<Bytes>), String> {
        let Extent { at, length, object, skip, .. } = *extent;
        let total = self.packs.length(object).filter(|total| skip.saturating_add(length) <= *total);
        let total = total.ok_or_else(|| format!("object {} is missing", object.0))?;
        // Older saves do not say which data was inline.
        if extent.inline || total <= limits::INLINE_KEPT_BYTES_MAX as u64 {
            let bytes = Bytes::from(self.packs.read(object)?);
            return Ok((inline(at, bytes.slice(skip as usize..(skip + length) as usize)), None));
        }
        let source = Source::Chunk { hash: object.0, offset: skip as u32 };
        let patch = Patch { at: WriteAt::Offset(at), length, source };
        if self.packs.set_used(object, true) == Some(true) {
            return Ok((patch, None));
        }
        let chunk =
            self.packs.read(object).inspect_err(|_| _ = self.packs.set_used(object, false))?;
        Ok((patch, Some(chunk.into())))
    }
}

fn inline(at: u64, bytes: Bytes) -> Patch {
    Patch { at: WriteAt::Offset(at), length: bytes.len() as u64, source: Source::Inline(bytes) }
}
