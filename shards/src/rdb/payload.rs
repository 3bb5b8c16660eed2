//! The payloads of DUMP and RESTORE.
//!
//! ```text
//! type | value as in an RDB file | u16 RDB version | u64 checksum of all before it
//! ```

use crate::store::{MAX_VALUE_BYTES, Stream};

use super::read::{REDIS, Reader, VALKEY};
use super::{SUM, Value, kind, put_stream};

/// The RDB version of Redis 7.2, which Valkey reads as well.
const VERSION: u16 = 11;
/// Leaves room for a listpack around a value of the maximum size. Without a limit, a compressed
/// element could overflow the 32-bit length of its journal record.
const MAX_DECOMPRESSED_BYTES: usize = 2 * MAX_VALUE_BYTES;

/// Why a payload cannot be restored. The texts are Valkey's.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PayloadError {
    /// The payload is truncated or altered, or comes from a newer server.
    #[error("DUMP payload version or checksum are wrong")]
    Footer,
    /// The value is malformed or of an unknown type.
    #[error("Bad data format")]
    Format,
}

/// Appends the version and the checksum to a type and its value.
pub(crate) fn seal_payload(mut payload: Vec<u8>) -> Vec<u8> {
    let needs_valkey = payload.first() == Some(&kind::HASH_EXPIRING);
    payload.extend(if needs_valkey { VALKEY as u16 } else { VERSION }.to_le_bytes());
    payload.extend(SUM.checksum(&payload).to_le_bytes());
    payload
}

/// The payload from which RESTORE creates `stream`.
pub fn stream_payload(stream: &Stream) -> Vec<u8> {
    let mut payload = vec![kind::STREAM_3];
    put_stream(&mut payload, stream, kind::STREAM_3);
    seal_payload(payload)
}

/// Decodes a payload.
///
/// # Errors
/// If the payload is damaged or comes from a newer server.
pub fn parse_payload(payload: &[u8]) -> Result<Value, PayloadError> {
    let (checked, sum) = payload.split_last_chunk().ok_or(PayloadError::Footer)?;
    let (body, version) = checked.split_last_chunk().ok_or(PayloadError::Footer)?;
    let version = u32::from(u16::from_le_bytes(*version));
    if (version > REDIS && version != VALKEY) || SUM.checksum(checked) != u64::from_le_bytes(*sum) {
        return Err(PayloadError::Footer);
    }
    let (kind, value) = body.split_first().ok_or(PayloadError::Format)?;
    let mut reader = Reader::without_header(value, version);
    reader.max_decompressed_bytes = MAX_DECOMPRESSED_BYTES;
    reader.value(*kind).map_err(|_| PayloadError::Format)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::store::Packing;
    use crate::store::stream::StreamId;

    fn stream() -> Stream {
        let mut stream = Stream::new();
        for ms in 1..4 {
            let strings = [&[ms as u8 / 2][..], b"value"];
            stream.append(StreamId { ms, seq: 0 }, strings.into_iter(), &Packing::default());
        }
        stream
    }

    #[test]
    fn a_stream_survives_its_payload() {
        assert_eq!(parse_payload(&stream_payload(&stream())), Ok(Value::Stream(stream().into())));
    }

    proptest! {
        #[test]
        fn an_altered_stream_is_rejected_or_consistent(at: prop::sample::Index, byte: u8) {
            let mut body = stream_payload(&stream());
            body.truncate(body.len() - 10);
            *at.get_mut(&mut body) = byte;
            if let Ok(Value::Stream(stream)) = parse_payload(&seal_payload(body)) {
                prop_assert!(parse_payload(&stream_payload(&stream)).is_ok());
            }
        }
    }
}
