//! Authentication, permissions and resistance to misbehaving peers.

mod attacks;
mod flood;
mod keyless;
mod no_secret;
mod outages;
mod sandboxes;
mod secrets;
pub mod site;
mod users;
