//! Reads the outcome of a FUSE handshake that another release may have made.
//!
//! A connection keeps its features for life. A successor that would have asked for more does
//! without them, as on an older kernel. Features that it would not have asked for are harmless too,
//! unless they change what requests mean.

use dfs_proto::limits;
use fuser::InitFlags;

/// The size of `struct fuse_out_header`.
pub(super) const REPLY_HEADER_BYTES: usize = 16;
const MAJOR_VERSION: u32 = 7;

/// The features that change the format or transport of requests, or the duties of the file system.
/// A release that enables one must remove it from here for good, and keep working without it.
const UNSUPPORTED: InitFlags = InitFlags::FUSE_WRITEBACK_CACHE
    .union(InitFlags::FUSE_HANDLE_KILLPRIV)
    .union(InitFlags::FUSE_HANDLE_KILLPRIV_V2)
    .union(InitFlags::FUSE_SETXATTR_EXT)
    .union(InitFlags::FUSE_SECURITY_CTX)
    .union(InitFlags::FUSE_CREATE_SUPP_GROUP)
    .union(InitFlags::FUSE_OVER_IO_URING);

/// The parts of `struct fuse_init_out` on which the mount's behavior depends.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) struct Negotiated {
    pub flags: InitFlags,
    pub background_max: u16,
}

impl Negotiated {
    /// Parses the reply to INIT. Fails if this release cannot serve the connection.
    pub(crate) fn parse(reply: &[u8]) -> Result<Negotiated, String> {
        // Fields that an older version of the protocol lacks count as zero.
        let byte = |at| reply.get(REPLY_HEADER_BYTES + at).copied().unwrap_or(0);
        let word = |at: usize| u32::from_ne_bytes(std::array::from_fn(|index| byte(at + index)));
        let [major, low_flags, write_bytes_max, high_flags] = [0, 12, 20, 32].map(word);
        let flags = InitFlags::from_bits_retain(u64::from(high_flags) << 32 | u64::from(low_flags));
        let unsupported = flags.difference(InitFlags::all().difference(UNSUPPORTED));
        let obstacle = if major != MAJOR_VERSION {
            format!("version {major}")
        } else if !unsupported.is_empty() {
            format!("the features {:#x}", unsupported.bits())
        } else if write_bytes_max as usize > limits::CHUNK_BYTES_MAX {
            format!("writes of {write_bytes_max} bytes")
        } else {
            let background_max = u16::from_ne_bytes([byte(16), byte(17)]);
            return Ok(Negotiated { flags, background_max });
        };
        Err(format!("its FUSE connection uses {obstacle}, which this release does not support"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(major: u32, flags: u64, write_bytes_max: usize) -> Result<Negotiated, String> {
        let limits = u32::from_ne_bytes([12, 0, 9, 0]);
        let (low, high, write) = (flags as u32, (flags >> 32) as u32, write_bytes_max as u32);
        let words = [0, 0, 0, 0, major, 99, 4096, low, limits, write, 1, 32, high];
        Negotiated::parse(&words.map(u32::to_ne_bytes).concat())
    }

    #[test]
    fn only_what_changes_requests_prevents_a_takeover() {
        let flags = InitFlags::FUSE_ABORT_ERROR | InitFlags::FUSE_DIRECT_IO_ALLOW_MMAP;
        let background_max = u16::from_ne_bytes([12, 0]);
        for write_bytes_max in [4096, limits::CHUNK_BYTES_MAX] {
            let parsed = parse(7, flags.bits(), write_bytes_max);
            assert_eq!(parsed, Ok(Negotiated { flags, background_max }));
        }
        for (refused, reason) in [
            (parse(8, 0, 4096), "version 8"),
            (parse(7, InitFlags::FUSE_WRITEBACK_CACHE.bits() | 1, 4096), "features 0x10000,"),
            (parse(7, 1 << 63, 4096), "features 0x8000000000000000"),
            (parse(7, 0, limits::CHUNK_BYTES_MAX + 1), "writes of"),
            (Negotiated::parse(&[]), "version 0"),
        ] {
            assert!(refused.unwrap_err().contains(reason), "{reason}");
        }
    }
}
