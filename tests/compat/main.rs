//! Applications and scripts written against an earlier release keep working.

mod interfaces;
