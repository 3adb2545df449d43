//! The 512-byte header block: its checksum, member types and numeric fields.

use std::io;

use tar::Header;

pub(crate) const BLOCK: usize = 512;

/// Member types that the `tar` crate has no name for. All but the last are GNU extensions.
pub(crate) const DUMPED_DIRECTORY: u8 = b'D';
pub(crate) const CONTINUED_FILE: u8 = b'M';
pub(crate) const VOLUME_LABEL: u8 = b'V';
pub(crate) const SOLARIS_PAX_HEADER: u8 = b'X';

const CHECKSUM: std::ops::Range<usize> = 148..156;
const MAGIC_AND_VERSION: std::ops::Range<usize> = 257..265;

pub(crate) fn invalid(reason: impl Into<String>) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, reason.into())
}

pub(crate) fn bad_number(name: &str) -> io::Error {
    invalid(format!("the {name} in the archive is invalid or out of range"))
}

/// Returns the block as a header if its checksum matches.
pub(crate) fn parse(block: &[u8; BLOCK]) -> Option<Header> {
    let expected: i32 = field_number("checksum", &block[CHECKSUM]).ok()??;
    let mut header = Header::from_byte_slice(block).clone();
    let bytes = header.as_mut_bytes();
    bytes[CHECKSUM].fill(b' ');
    let unsigned = bytes.iter().map(|&byte| i32::from(byte));
    // SunOS and HP-UX summed signed bytes.
    let signed = bytes.iter().map(|&byte| i32::from(byte as i8));
    if unsigned.sum::<i32>() != expected && signed.sum::<i32>() != expected {
        return None;
    }
    // Some writers leave the version blank. The `tar` crate would then ignore the path prefix.
    if bytes[MAGIC_AND_VERSION].starts_with(b"ustar\0") {
        bytes[MAGIC_AND_VERSION].copy_from_slice(b"ustar\x0000");
    }
    Some(header)
}

/// Returns the zeros that pad `length` to a block boundary.
pub(crate) fn padding(length: u64) -> &'static [u8] {
    &[0; BLOCK][..(length.wrapping_neg() % BLOCK as u64) as usize]
}

/// Parses a numeric header field, octal or base-256, as GNU tar does. `None` if it is blank.
pub(crate) fn field_number<T: TryFrom<i128>>(name: &str, field: &[u8]) -> io::Result<Option<T>> {
    // Skip a leading NUL: in old archives, the previous field's terminator may spill into this
    // field.
    let value = match field.strip_prefix(b"\0").unwrap_or(field).trim_ascii_start() {
        [] | [0, ..] => return Ok(None),
        [first @ (0x80 | 0xff), rest @ ..] => {
            let sign = -i128::from(*first == 0xff);
            Some(rest.iter().fold(sign, |value, &byte| value << 8 | i128::from(byte)))
        }
        text => {
            let mut digits = text.iter().take_while(|c| **c != 0 && !c.is_ascii_whitespace());
            digits.try_fold(0, |value, &c| Some(value * 8 + i128::from(char::from(c).to_digit(8)?)))
        }
    };
    value.and_then(|value| value.try_into().ok()).map(Some).ok_or_else(|| bad_number(name))
}
