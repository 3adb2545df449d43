//! The table of fuzz targets. Each takes arbitrary bytes and panics if it finds a bug.

use crate::{apply, archive, compression, decoders, frames, hosts, node, snapshots};

pub type Target = (&'static str, fn(&[u8]));

pub const TARGETS: &[Target] = &[
    ("frames", frames::run),
    ("decoders", decoders::run),
    ("snapshots", snapshots::run),
    ("archive", archive::run),
    ("compression", compression::run),
    ("hosts", hosts::run),
    ("apply", apply::run),
    ("node", node::run),
];
