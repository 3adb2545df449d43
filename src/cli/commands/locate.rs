//! `dfs locate`: lists the extents of a file, with their chunks and replica holders.

use dfs_proto::wire::namespace::Source;
use serde_json::{Value, json};

use crate::failure::Failure;
use crate::output::locations::{Holder, LocatedExtent, Locations};
use crate::output::print_either;
use crate::store::{Store, TreePath};

pub(crate) fn run(store: &Store, path: &TreePath, json: bool) -> Result<(), Failure> {
    let attributes = store.find_file(path)?;
    let map = store.map()?;
    let extents = store
        .locate(&attributes, &map)
        .map_err(|status| Failure::status(path.display(), status))?;
    print_either(
        json,
        || extents_json(path.display(), attributes.size, &extents),
        || extents_text(&extents),
    )
}

fn source_text(source: &Source) -> String {
    match source {
        Source::Hole => "hole".to_string(),
        Source::Inline(_) => "inline".to_string(),
        Source::Chunk { hash, .. } => hash.to_string(),
    }
}

/// Formats one line per extent: offset, length, chunk hash (or `hole` or `inline`), and holders.
fn extents_text(extents: &[LocatedExtent]) -> String {
    let line = |located: &LocatedExtent| {
        format!(
            "{} {} {} {}\n",
            located.extent.offset,
            located.extent.length,
            source_text(&located.extent.source),
            Locations::of(std::slice::from_ref(located)).text()
        )
    };
    extents.iter().map(line).collect()
}

fn extents_json(path: &str, size: u64, extents: &[LocatedExtent]) -> Value {
    let to_json = |located: &LocatedExtent| {
        let mut value = json!({ "offset": located.extent.offset, "length": located.extent.length });
        value["kind"] = match located.extent.source {
            Source::Hole => "hole",
            Source::Inline(_) => "inline",
            Source::Chunk { .. } => "chunk",
        }
        .into();
        if let Source::Chunk { hash, offset } = &located.extent.source {
            value["chunk"] = hash.to_string().into();
            value["offset_in_chunk"] = (*offset).into();
        }
        value["holders"] = located.holders.iter().map(Holder::json).collect();
        value
    };
    json!({ "path": path, "size": size, "extents": extents.iter().map(to_json).collect::<Value>() })
}
