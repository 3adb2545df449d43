//! Binary encoding and decoding. No other module uses bincode.
//!
//! Integers are fixed-width because bincode's decode limit counts them at full width. As a result,
//! any value encoded within a limit also decodes within it, and n bytes never decode to a value
//! much larger than n. Trailing bytes are an error.
//!
//! Messages are encoded at the protocol level of their connection; see [`level::Level::on_link`].

use bincode::config::{Configuration, Fixint, Limit, LittleEndian};
use bincode::error::EncodeError;
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::level;
use crate::limits;
use crate::status::Status;
use crate::types::Lane;
use crate::wire::check;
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
        EncodeError::OtherString(text) if text == level::NOT_AT_THIS_LEVEL => Status::NotSupported,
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

#[cfg(test)]
mod tests {
    use serde::Deserialize;

    use super::*;
    use crate::level::{Level, Needs, Since};

    /// A type as it was at level 12.
    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    struct Old {
        name: String,
        mode: OldMode,
    }

    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    enum OldMode {
        Plain(u8),
    }

    /// The same type, extended at levels 13 and 14.
    #[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
    struct New {
        name: String,
        mode: NewMode,
        size: Since<13, u64>,
        tags: Since<14, Vec<u8>>,
    }

    #[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
    enum NewMode {
        Plain(u8),
        Shared(Needs<14, u32>),
    }

    fn new(mode: NewMode) -> New {
        New { name: "n".into(), mode, size: Since(7), tags: Since(vec![1, 2]) }
    }

    fn on_link<T: Serialize>(level: u16, value: &T) -> Result<Vec<u8>, Status> {
        let encoded = Level::new(level).on_link(|| encode(value, 100));
        assert_eq!(
            Level::new(level).on_link(|| length(value, 100)),
            encoded.as_ref().map(Vec::len).map_err(|status| *status)
        );
        encoded
    }

    #[test]
    fn extended_type_keeps_old_encoding() {
        let old = Old { name: "n".into(), mode: OldMode::Plain(3) };
        let new = new(NewMode::Plain(3));
        let bytes = encode(&old, 100).unwrap();
        assert_eq!(on_link(12, &new).as_ref(), Ok(&bytes));
        for (level, size, tags) in [(12, 0, vec![]), (13, 7, vec![]), (14, 7, vec![1, 2])] {
            let read = New { size: Since(size), tags: Since(tags), ..new.clone() };
            let bytes = on_link(level, &new).unwrap();
            assert_eq!(Level::new(level).on_link(|| decode(&bytes, 100)), Ok(read));
        }
        let misread = Level::new(13).on_link(|| decode::<New>(&bytes, 100));
        assert_eq!(misread, Err(Status::Malformed));
    }

    #[test]
    fn new_variant_requires_its_level() {
        let shared = new(NewMode::Shared(Needs(5)));
        assert_eq!(on_link(13, &shared), Err(Status::NotSupported));
        let bytes = on_link(14, &shared).unwrap();
        assert_eq!(Level::new(14).on_link(|| decode(&bytes, 100)), Ok(shared));
        let early = Level::new(13).on_link(|| decode::<New>(&bytes, 100));
        assert_eq!(early, Err(Status::Malformed));
    }

    #[test]
    fn log_encoding_is_lossless() {
        let mut out = vec![9];
        let mut value = new(NewMode::Plain(3));
        assert_eq!(append(&mut out, &value, 100), Err(Status::NotSupported));
        assert_eq!(out, [9]);
        (value.size, value.tags) = Default::default();
        assert_eq!(decode(&encode(&value, 100).unwrap(), 100), Ok(value));
    }
}
