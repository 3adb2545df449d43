//! The rule that decides which cluster a command acts on. `route` gathers the facts for it.
//!
//! The *default cluster* is the one that cluster paths refer to. If the user has named it, an
//! outage or a wrong key may turn success into an error, but never into the use of another one.

/// What names the default cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Source {
    /// `--nodes`.
    Option,
    /// `DFS_NODES`.
    Variable,
    /// The mount that holds the working directory.
    WorkingMount,
    /// Nothing: it is whichever cluster runs or is mounted on this machine.
    Machine,
}

/// The facts about a command that a mount could serve.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Facts {
    pub source: Source,
    /// Whether the command has paths, and all are known to be local.
    pub is_local: bool,
    /// Whether the default cluster admits the user.
    pub is_default_usable: bool,
    /// Whether the mount is known to show the default cluster.
    pub mount_shows_default: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Choice {
    /// The default cluster. The command fails if that is not usable.
    Default,
    /// The cluster of the mount.
    Mounted,
}

pub(crate) fn decide(facts: Facts) -> Choice {
    let Facts { source, is_local, is_default_usable, mount_shows_default } = facts;
    let uses_mount = match source {
        Source::Option => false,
        _ if is_default_usable => is_local && !mount_shows_default,
        Source::Variable | Source::WorkingMount => is_local || mount_shows_default,
        Source::Machine => true,
    };
    if uses_mount { Choice::Mounted } else { Choice::Default }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_outage_never_redirects_a_command_from_a_named_cluster() {
        let flags = [(false, false), (false, true), (true, false), (true, true)];
        for source in [Source::Option, Source::Variable, Source::WorkingMount] {
            for (is_local, mount_shows_default) in flags {
                let healthy =
                    Facts { source, is_local, is_default_usable: true, mount_shows_default };
                let cluster = |facts: Facts| match decide(facts) {
                    Choice::Default => facts.is_default_usable.then_some("default"),
                    Choice::Mounted => Some(if mount_shows_default { "default" } else { "other" }),
                };

                // An outage can also hide either fact.
                for (knows_paths, knows_mount) in flags {
                    let outage = Facts {
                        source,
                        is_local: is_local && knows_paths,
                        is_default_usable: false,
                        mount_shows_default: mount_shows_default && knows_mount,
                    };
                    assert!([None, cluster(healthy)].contains(&cluster(outage)), "{outage:?}");
                }
            }
        }
    }
}
