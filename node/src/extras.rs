//! Options that are not in `Args` and `Options`, because released structs cannot take new fields.

use std::time::Duration;

use crate::node::{Linger, Node};
use crate::save_tasks::SaveOptions;

/// The further options of `dfs-node`.
#[derive(Clone, Debug, Default)]
pub struct Extras {
    /// `--count`: the number of nodes in this one's group.
    pub count: u16,
    pub linger: Option<Duration>,
    pub saves: Option<SaveOptions>,
    /// `--replicas`, if it was given.
    pub replicas: Option<u8>,
    /// `--insecure`: without a secret, serve other users too.
    pub is_insecure: bool,
    /// About settings that have no effect.
    pub warnings: Vec<String>,
}

impl Extras {
    /// Passes the options that concern it to a node.
    pub fn configure(&self, node: &mut Node) {
        node.set_linger(Linger { time: self.linger, group_size: self.count.into() });
        if let Some(SaveOptions { directory, every, .. }) = &self.saves {
            let directory = std::path::absolute(directory).unwrap_or_else(|_| directory.clone());
            node.enable_saves(directory.display().to_string(), *every);
        }
    }
}
