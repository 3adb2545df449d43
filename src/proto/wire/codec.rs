//! Binary encoding and decoding. No other module uses bincode.
//!
//! Integers are fixed-width because bincode's decode limit counts them at full width. As a result,
//! any value encoded within a limit also decodes within it, and n bytes never decode to a value
//! much larger than n. Trailing bytes are an error.
//!
//! Messages are encoded at the protocol level of their connection; see [`super::extension`].

use bincode::config::{Configuration, Fixint, Limit, LittleEndian};
use bincode::error::EncodeError;
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::limits;
use crate::status::Status;
use crate::types::Lane;
use crate::wire::check;
use crate::wire::extension::NOT_AT_THIS_LEVEL;
use crate::wire::message::Body;

/// The decode limit, and therefore the largest allocation that malicious input can cause.
const DECODED_BYTES_MAX: usize = limits::CONTROL_BODY_BYTES_MAX;

/// Initial capacity of an encode buffer. An inline write fits without reallocation.
pub const BUFFER_BYTES: usize = limits::INLINE_WRITE_BYTES_MAX + (4 << 10);

const _: () = assert!(limits::BULK_BODY_BYTES_MAX <= DECODED_BYTES_MAX);
const _: () = assert!(limits::RECORD_BYTES_MAX <= DECODED_BYTES_MAX);

const CONFIGURATION: Configuration<LittleEndian, Fixint, Limit<DECODED_BYTES_MAX>> =
    bincode::config::standard().with_fixed_int_encoding().with_limit::<DECODED_BYTES_MAX>();

/// Maximum frame body size on `lane`.
pub fn body_bytes_max(lane: Lane) -> usize {
    match lane {
        Lane::Control => limits::CONTROL_BODY_BYTES_MAX,
        Lane::Bulk => limits::BULK_BODY_BYTES_MAX,
    }
}

/// Encodes a value. Fails with `TooLong` above `limit` bytes, and with `NotSupported` if the
/// current protocol level cannot represent it.
pub fn encode<T: Serialize + ?Sized>(value: &T, limit: usize) -> Result<Vec<u8>, Status> {
    let mut bytes = Vec::with_capacity(BUFFER_BYTES);
    append(&mut bytes, value, limit)?;
    // Free the spare capacity, because encoded log entries stay in memory for a long time.
    bytes.shrink_to_fit();
    Ok(bytes)
}

/// Like [`encode`], but appends to `out` and returns the length. Leaves `out` unchanged on error.
pub fn append<T: Serialize + ?Sized>(
    out: &mut Vec<u8>,
    value: &T,
    limit: usize,
) -> Result<usize, Status> {
    let start = out.len();
    let written = bincode::serde::encode_into_std_write(value, out, CONFIGURATION);
    match written {
        Ok(length) if length <= limit.min(DECODED_BYTES_MAX) => Ok(length),
        Ok(_) => {
            out.truncate(start);
            Err(Status::TooLong)
        }
        Err(error) => {
            out.truncate(start);
            Err(reason(&error))
        }
    }
}

/// Returns the encoded length of a value. Fails like [`encode`].
pub fn length<T: Serialize + ?Sized>(value: &T, limit: usize) -> Result<usize, Status> {
    match bincode::serde::encode_into_std_write(value, &mut std::io::sink(), CONFIGURATION) {
        Ok(length) if length <= limit => Ok(length),
        Ok(_) => Err(Status::TooLong),
        Err(error) => Err(reason(&error)),
    }
}

fn reason(error: &EncodeError) -> Status {
    match error {
        EncodeError::OtherString(text) if text == NOT_AT_THIS_LEVEL => Status::NotSupported,
        _ => Status::Internal,
    }
}

/// Decodes a value from exactly these bytes. Errors: `TooLong` beyond `limit` bytes, `Malformed`
/// for anything else.
pub fn decode<T: DeserializeOwned>(bytes: &[u8], limit: usize) -> Result<T, Status> {
    if bytes.len() > limit {
        return Err(Status::TooLong);
    }
    match bincode::serde::decode_from_slice(bytes, CONFIGURATION) {
        Ok((value, consumed)) if consumed == bytes.len() => Ok(value),
        _ => Err(Status::Malformed),
    }
}

/// Appends a value with variable-length integers, for data that stays encoded in memory.
pub(crate) fn pack<T: Serialize>(out: &mut Vec<u8>, value: &T) {
    let configuration = CONFIGURATION.with_variable_int_encoding();
    bincode::serde::encode_into_std_write(value, out, configuration).expect("plain data");
}

/// Decodes the first value that [`pack`] appended to these bytes. Also returns its length.
pub(crate) fn unpack<T: DeserializeOwned>(bytes: &[u8]) -> Option<(T, usize)> {
    let configuration = CONFIGURATION.with_variable_int_encoding();
    bincode::serde::decode_from_slice(bytes, configuration).ok()
}

/// Whether an encoded [`Body`] is a request. Reads only the variant tag.
pub fn is_request(bytes: &[u8]) -> bool {
    bytes.starts_with(&0_u32.to_le_bytes())
}

/// Decodes and validates a frame body.
pub fn decode_body(bytes: &[u8], lane: Lane) -> Result<Body, Status> {
    let body = decode(bytes, body_bytes_max(lane))?;
    check::body(&body)?;
    Ok(body)
}
