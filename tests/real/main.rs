//! End-to-end tests with real processes and FUSE mounts. They form one executable because linking
//! takes seconds per executable. To run one file: `cargo test --test real mount::lifecycle::`.
//!
//! Tests run in parallel and must not change process-wide state. A prefix such as `p3_` refers to a
//! guarantee listed in `tests/guarantees.md`.
#![allow(clippy::disallowed_methods)]

mod cli;
mod cluster;
mod forks;
mod mount;
mod posix;
mod security;
