//! Describes which nodes store a file's data, for `dfs locate` and `dfs ls --where`.

use dfs_proto::cluster::map::ClusterMap;
use dfs_proto::types::NodeId;
use dfs_proto::wire::namespace::{Extent, Source};
use serde_json::{Value, json};

/// A node that stores a replica, as shown by `locate` and `ls --where`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Holder {
    pub address: String,
    pub node: NodeId,
}

impl Holder {
    /// Looks up the node's address in the cluster map. Uses `?` if the node is no longer listed.
    pub fn of(map: &ClusterMap, node: NodeId) -> Self {
        Holder {
            address: map.member(node).map_or("?".to_string(), |member| member.address.to_string()),
            node,
        }
    }

    pub fn text(&self) -> String {
        format!("{}@{}", self.node, self.address)
    }

    pub fn json(&self) -> Value {
        json!({ "address": self.address, "node": self.node.to_string() })
    }
}

/// An extent of a file, and the nodes that hold its chunk.
#[derive(Clone, Debug)]
pub struct LocatedExtent {
    pub extent: Extent,
    pub holders: Vec<Holder>,
}

/// Summary of where a file's data is stored.
#[derive(Clone, Debug, Default)]
pub(crate) struct Locations {
    /// The nodes that hold any of its chunks, sorted.
    pub holders: Vec<Holder>,
    /// Whether the file has inline data, which is stored in the namespace.
    has_inline_data: bool,
    /// Whether any chunk has no live replica.
    pub is_lost: bool,
}

impl Locations {
    /// Combines the holders of all extents of a file.
    pub(crate) fn of(extents: &[LocatedExtent]) -> Self {
        let mut locations = Locations::default();
        for located in extents {
            match located.extent.source {
                Source::Hole => {}
                Source::Inline(_) => locations.has_inline_data = true,
                Source::Chunk { .. } => locations.is_lost |= located.holders.is_empty(),
            }
            locations.holders.extend(located.holders.iter().cloned());
        }
        locations.holders.sort();
        locations.holders.dedup();
        locations
    }

    /// Lists the holders, separated by commas, plus `lost` if data is missing. A file without
    /// chunks shows `namespace` if it has inline data, and `-` if it is empty or entirely sparse.
    pub(crate) fn text(&self) -> String {
        let lost = self.is_lost.then(|| "lost".to_string());
        let words: Vec<String> = self.holders.iter().map(Holder::text).chain(lost).collect();
        match words.is_empty() {
            false => words.join(","),
            true if self.has_inline_data => "namespace".to_string(),
            true => "-".to_string(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn distinguishes_holes_from_lost_data() {
        let located = |source: Source, holders: &[u64]| LocatedExtent {
            extent: Extent { offset: 0, length: 1, source },
            holders: holders
                .iter()
                .map(|&node| Holder { address: "n:1".to_string(), node: NodeId(node) })
                .collect(),
        };
        let chunk = || Source::Chunk { hash: dfs_proto::types::ChunkHash([0; 32]), offset: 0 };
        let inline = || Source::Inline(b"x".to_vec().into());
        let text = |extents: &[LocatedExtent]| Locations::of(extents).text();
        assert_eq!(text(&[]), "-");
        assert_eq!(text(&[located(Source::Hole, &[])]), "-");
        assert_eq!(text(&[located(Source::Hole, &[]), located(inline(), &[])]), "namespace");
        assert_eq!(text(&[located(chunk(), &[])]), "lost");
        let held = text(&[located(chunk(), &[1]), located(inline(), &[]), located(chunk(), &[1])]);
        assert_eq!(held, format!("{}@n:1", NodeId(1)));
        assert!(text(&[located(chunk(), &[1]), located(chunk(), &[])]).ends_with("@n:1,lost"));
    }
}
