//! Validates the request fields that the controller and node services have in common.

use tonic::Status;

use crate::messages::{AccessType, Mode, VolumeCapability};

pub fn missing(field: &str) -> Status {
    Status::invalid_argument(format!("{field} is required"))
}

/// Protobuf does not distinguish an empty string from a missing one.
pub fn require(field: &str, value: &str) -> Result<(), Status> {
    if value.is_empty() { Err(missing(field)) } else { Ok(()) }
}

/// How a volume is to be mounted.
#[derive(Clone, Copy, Debug)]
pub struct Access {
    pub read_only: bool,
    pub noexec: bool,
    /// Whether the volume may have only one target on a machine.
    pub exclusive: bool,
}

impl Access {
    /// Fails if the capability is incomplete or unsupported. Ignores the file system type, because
    /// provisioners may default it to `ext4`.
    pub fn parse(capability: &VolumeCapability) -> Result<Access, Status> {
        let mount = match &capability.access_type {
            Some(AccessType::Mount(mount)) => mount,
            Some(AccessType::Block(())) => {
                return Err(Status::invalid_argument("dfs does not provide block volumes"));
            }
            None => return Err(missing("access_type")),
        };
        let mode = capability.access_mode.as_ref().ok_or_else(|| missing("access_mode"))?.mode();
        if mode == Mode::Unknown {
            return Err(Status::invalid_argument("unknown access mode"));
        }
        let mut access = Access {
            read_only: matches!(mode, Mode::SingleNodeReaderOnly | Mode::MultiNodeReaderOnly),
            noexec: false,
            exclusive: matches!(
                mode,
                Mode::SingleNodeWriter | Mode::SingleNodeReaderOnly | Mode::SingleNodeSingleWriter
            ),
        };
        for flag in mount.mount_flags.iter().flat_map(|flags| flags.split(',')) {
            match flag {
                "ro" => access.read_only = true,
                "noexec" => access.noexec = true,
                "" | "defaults" | "rw" | "exec" | "async" | "nosuid" | "nodev" => {}
                // These have no effect, because FUSE does not say which bind mount a reader uses.
                "atime" | "noatime" | "nodiratime" | "relatime" | "strictatime" => {}
                _ => {
                    // Omit the option's value, which may be a secret.
                    let name = flag.split('=').next().unwrap_or_default();
                    return Err(Status::invalid_argument(format!(
                        "unsupported mount option '{name:.64}': only ro and noexec can be set per \
                        volume"
                    )));
                }
            }
        }
        Ok(access)
    }
}
