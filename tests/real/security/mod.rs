//! Authentication, permissions and resistance to misbehaving peers.

mod attacks;
mod flood;
mod keyless;
mod secrets;
mod users;
