//! Compiles only if the public Rust API of each release is still there, hidden items included.
//!
//! `record_api.py` generates the included files. Each omits the lines of the releases before it.
//! A line that is commented out is a known break. Do not add more: keep the old name in the
//! crate's `compat` module instead.
//!
//! From 3f3e6825 on, the records match each enum without a wildcard. Only an enum that was released
//! with a hidden variant or as `non_exhaustive` may grow.
#![allow(deprecated, unused, irrefutable_let_patterns, clippy::all)]

fn any<T>() -> T {
    unreachable!("these checks are compiled, never run")
}

include!("api/c51964e.rs.in");
include!("api/1487c1fd.rs.in");
include!("api/3915a0a6.rs.in");
include!("api/3112e3b5.rs.in");
include!("api/3f3e6825.rs.in");
include!("api/ea2a40b2.rs.in");
include!("api/15c766d9.rs.in");
include!("api/a4465e5f.rs.in");
include!("api/82854c7c.rs.in");
include!("api/d8c8d848.rs.in");
