//! The payloads of DUMP and RESTORE.
//!
//! ```text
//! type | value as in an RDB file | u16 RDB version | u64 checksum of all before it
//! ```

use crate::pace;
use crate::store::types::stream::{Counters, StreamId};
use crate::store::{MAX_VALUE_BYTES, Stream};

use super::read::{REDIS, RdbReader, VALKEY};
use super::stream::put_stream_without_entries;
use super::{SUM, Value, kind, mark, put_length, put_stream, put_string};

/// The RDB version of Redis 7.2, which Valkey reads as well.
const VERSION: u16 = 11;
/// Length of the RDB version and the checksum at the end of a payload.
const FOOTER_BYTES: usize = 10;
/// Maximum size of a decompressed string. It leaves room for a listpack around a value of the
/// maximum size. Without a limit, a compressed element could overflow the 32-bit length of its
/// journal record.
const MAX_DECOMPRESSED_BYTES: usize = 2 * MAX_VALUE_BYTES;

/// Why a DUMP payload cannot be restored. The error messages match Valkey's.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PayloadError {
    /// The payload is truncated or altered, or comes from a newer server.
    #[error("DUMP payload version or checksum are wrong")]
    Footer,
    /// The value is malformed or of an unknown type.
    #[error("Bad data format")]
    Format,
}

/// Completes a DUMP payload: appends the RDB version and the checksum to `payload`, which holds the
/// type byte and the value.
pub fn seal_payload(mut payload: Vec<u8>) -> Vec<u8> {
    let needs_valkey = payload.first() == Some(&kind::HASH_EXPIRING);
    payload.extend(if needs_valkey { VALKEY as u16 } else { VERSION }.to_le_bytes());
    payload.extend(checksum(&payload).to_le_bytes());
    payload
}

/// The payload from which RESTORE creates `value`. `None` if not every server reads that, or if it
/// would omit a part of the value.
pub fn value_payload(value: &Value) -> Option<Vec<u8>> {
    let head = |kind: u8, len: usize| {
        let mut payload = vec![kind];
        put_length(&mut payload, len as u64);
        payload
    };

    let mut payload;
    match value {
        Value::String(bytes) => {
            payload = head(kind::STRING, bytes.len());
            payload.extend_from_slice(bytes);
        }
        Value::List(items) | Value::Set(items) if !items.is_empty() => {
            let kind = if matches!(value, Value::List(_)) { kind::LIST } else { kind::SET };
            payload = head(kind, items.len());
            items.iter().for_each(|item| put_string(&mut payload, item));
        }
        Value::SortedSet(members) if !members.is_empty() => {
            payload = head(kind::SORTED_SET, members.len());
            for (score, member) in members {
                put_string(&mut payload, member);
                payload.extend_from_slice(&score.to_le_bytes());
            }
        }
        Value::Hash(fields) if !fields.is_empty() && fields.iter().all(|it| it.2.is_none()) => {
            payload = head(kind::HASH, fields.len());
            for (field, value, _) in fields {
                put_string(&mut payload, field);
                put_string(&mut payload, value);
            }
        }
        Value::Stream(stream) => return Some(stream_payload(stream)),
        _ => return None,
    }

    Some(seal_payload(payload))
}

/// The payload from which RESTORE creates `stream`.
pub fn stream_payload(stream: &Stream) -> Vec<u8> {
    let mut payload = vec![kind::STREAM_3];
    put_stream(&mut payload, stream, kind::STREAM_3);
    seal_payload(payload)
}

/// The commands that create a stream which is too large for one payload: RESTORE for its consumer
/// groups, one XADD per entry, and XSETID for its counters.
pub fn stream_commands(key: &[u8], stream: &Stream) -> Vec<Vec<Vec<u8>>> {
    let mut groups = vec![kind::STREAM_3];
    put_stream_without_entries(&mut groups, stream, kind::STREAM_3);
    let mut commands = vec![vec!["RESTORE".into(), key.into(), "0".into(), seal_payload(groups)]];
    for entry in stream.entries.range(StreamId::MIN, StreamId::MAX) {
        let head = ["XADD".into(), key.into(), entry.id.to_string().into()];
        commands.push(head.into_iter().chain(entry.strings().map(Vec::from)).collect());
    }
    let Counters { last_id, max_deleted, entries_added } = stream.counters;
    let counters = format!("{last_id} ENTRIESADDED {entries_added} MAXDELETEDID {max_deleted}");
    let head = ["XSETID".into(), key.into()];
    commands.push(head.into_iter().chain(counters.split(' ').map(Vec::from)).collect());
    commands
}

/// Decodes a payload.
///
/// # Errors
/// If the payload is damaged or comes from a newer server.
pub fn parse_payload(payload: &[u8]) -> Result<Value, PayloadError> {
    parse_payload_within(payload, usize::MAX)
}

/// Decodes a payload whose compressed and packed parts expand to at most `budget` bytes.
///
/// # Errors
/// If the payload is damaged, comes from a newer server, or exceeds the budget.
pub fn parse_payload_within(payload: &[u8], budget: usize) -> Result<Value, PayloadError> {
    if is_newer_payload(payload) {
        return Err(PayloadError::Footer);
    }

    decode(payload, budget)
}

/// Decodes a payload of any RDB version, for imports.
///
/// # Errors
/// If the payload is damaged or its type is unknown.
pub fn import_payload(payload: &[u8]) -> Result<Value, PayloadError> {
    decode(payload, usize::MAX)
}

/// Whether RESTORE and FUNCTION RESTORE reject a payload because of its RDB version.
pub fn is_newer_payload(payload: &[u8]) -> bool {
    let Some([low, high, ..]) = payload.last_chunk::<FOOTER_BYTES>() else { return false };
    let version = u32::from(u16::from_le_bytes([*low, *high]));

    version > REDIS && version != VALKEY
}

fn decode(payload: &[u8], budget: usize) -> Result<Value, PayloadError> {
    let (body, version) = unseal(payload)?;
    let (kind, value) = body.split_first().ok_or(PayloadError::Format)?;
    let mut reader = RdbReader::without_header(value, version);
    (reader.max_decompressed_bytes, reader.budget) = (MAX_DECOMPRESSED_BYTES, budget);
    reader.value(*kind).map_err(|_| PayloadError::Format)
}

/// The payload of FUNCTION DUMP.
pub fn libraries_payload<'a>(codes: impl Iterator<Item = &'a [u8]>) -> Vec<u8> {
    let mut payload = Vec::new();
    for code in codes {
        payload.push(mark::FUNCTION);
        put_string(&mut payload, code);
    }
    seal_payload(payload)
}

/// The code of each library in a payload of FUNCTION DUMP.
///
/// # Errors
/// If the payload is damaged or comes from a newer server.
pub fn parse_libraries(payload: &[u8]) -> Result<Vec<Vec<u8>>, PayloadError> {
    if is_newer_payload(payload) {
        return Err(PayloadError::Footer);
    }

    import_libraries(payload)
}

/// The code of each library in a payload of FUNCTION DUMP of any RDB version, for imports.
///
/// # Errors
/// If the payload is damaged.
pub fn import_libraries(payload: &[u8]) -> Result<Vec<Vec<u8>>, PayloadError> {
    import_libraries_within(payload, MAX_VALUE_BYTES)
}

/// Like [`import_libraries`], for libraries that expand to at most `budget` bytes.
///
/// # Errors
/// If the payload is damaged or exceeds the budget.
pub fn import_libraries_within(
    payload: &[u8],
    mut budget: usize,
) -> Result<Vec<Vec<u8>>, PayloadError> {
    let (mut body, version) = unseal(payload)?;
    let mut codes = Vec::new();

    while let Some(first) = body.split_off_first() {
        let mut reader = RdbReader::without_header(&mut body, version);
        reader.budget = budget;
        let code = reader.value(kind::STRING);
        budget = reader.budget;
        match (*first, code) {
            (mark::FUNCTION, Ok(Value::String(code))) => codes.push(code),
            _ => return Err(PayloadError::Format),
        }
    }
    Ok(codes)
}

/// Verifies the checksum, and returns the body and the RDB version.
fn unseal(payload: &[u8]) -> Result<(&[u8], u32), PayloadError> {
    let (checked, sum) = payload.split_last_chunk().ok_or(PayloadError::Footer)?;
    let (body, version) = checked.split_last_chunk().ok_or(PayloadError::Footer)?;
    let version = u32::from(u16::from_le_bytes(*version));
    if checksum(checked) != u64::from_le_bytes(*sum) {
        return Err(PayloadError::Footer);
    }
    Ok((body, version))
}

fn checksum(bytes: &[u8]) -> u64 {
    let mut sum = SUM.digest();
    pace::hashed_pieces(bytes).for_each(|piece| sum.update(piece));
    sum.finalize()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::store::Packing;
    use crate::store::types::stream::StreamId;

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

    fn with_version(mut payload: Vec<u8>, version: u16) -> Vec<u8> {
        payload.truncate(payload.len() - FOOTER_BYTES);
        payload.extend(version.to_le_bytes());
        payload.extend(SUM.checksum(&payload).to_le_bytes());
        payload
    }

    #[test]
    fn only_imports_accept_newer_versions() {
        for version in [15, 81] {
            let mut value = with_version(stream_payload(&stream()), version);
            assert_eq!(parse_payload(&value), Err(PayloadError::Footer));
            assert_eq!(import_payload(&value), Ok(Value::Stream(stream().into())));

            value[1] ^= 1;
            assert_eq!(import_payload(&value), Err(PayloadError::Footer));

            let libraries = with_version(libraries_payload([&b"code"[..]].into_iter()), version);
            assert_eq!(parse_libraries(&libraries), Err(PayloadError::Footer));
            assert_eq!(import_libraries(&libraries), Ok(vec![b"code".to_vec()]));
        }
    }

    #[test]
    fn packed_items_count_against_the_budget() {
        let mut body = vec![kind::SET_INTSET];
        let members = (0..100_u16).flat_map(u16::to_le_bytes);
        put_string(
            &mut body,
            &[2, 0, 0, 0, 100, 0, 0, 0].into_iter().chain(members).collect::<Vec<_>>(),
        );
        let payload = seal_payload(body);
        assert!(parse_payload_within(&payload, 10_000).is_ok());
        assert_eq!(parse_payload_within(&payload, 1_000), Err(PayloadError::Format));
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
