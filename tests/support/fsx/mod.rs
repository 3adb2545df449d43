//! Model-based file system testing in the style of fsx: an operation generator, a reference model,
//! and an executor for two real mounts.

pub mod model;
pub mod ops;
pub mod real;

use std::time::{Duration, Instant};

/// Minimizes a failing sequence by delta debugging: removes ever smaller blocks of steps until time
/// runs out. `fails` returns the index of the failing step.
pub fn shrink<Step: Clone>(
    mut steps: Vec<Step>,
    within: Duration,
    mut fails: impl FnMut(&[Step]) -> Option<usize>,
) -> Vec<Step> {
    let end = Instant::now() + within;
    let mut part = steps.len().div_ceil(2);
    while part > 0 {
        let mut at = 0;
        while at < steps.len() {
            if Instant::now() > end {
                return steps;
            }
            let mut fewer = steps.clone();
            fewer.drain(at..(at + part).min(steps.len()));
            match fails(&fewer) {
                Some(index) => {
                    fewer.truncate(index + 1);
                    steps = fewer;
                }
                None => at += part,
            }
        }
        part /= 2;
    }
    steps
}
