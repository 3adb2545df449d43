//! The table of fuzz targets. Each takes arbitrary bytes and panics if it finds a bug.

use crate::{apply, archive, compression, decoders, frames, hosts, node, snapshots};

type Target = (&'static str, fn(&[u8]));

const TARGETS: &[Target] = &[
    ("frames", frames::run),
    ("decoders", decoders::run),
    ("snapshots", snapshots::run),
    ("archive", archive::run),
    ("compression", compression::run),
    ("hosts", hosts::run),
    ("apply", apply::run),
    ("node", node::run),
];

/// The target with this name.
pub fn find(name: &str) -> fn(&[u8]) {
    let names = || Vec::from_iter(TARGETS.iter().map(|(name, _)| *name));
    let found = TARGETS.iter().find(|(known, _)| *known == name);
    let (_, run) = found.unwrap_or_else(|| panic!("the target must be one of {:?}", names()));
    *run
}
