//! The libraries `hash` and `base64` of the Lua filter, and its `string.rep`.

#![forbid(unsafe_code)]

use base64::Engine as _;
use base64::alphabet::{STANDARD, URL_SAFE};
use base64::engine::{DecodePaddingMode, GeneralPurpose, GeneralPurposeConfig, general_purpose};
use sha2::{Digest, Sha256};

use super::interpreter::{exceeds_memory, note_work};
use crate::script::arguments::Failed;
use crate::script::native::{Body, Call};
use crate::script::stack::{Builder, Item};

/// The block size of SHA-256.
const BLOCK_BYTES: usize = 64;
const ANY_PADDING: GeneralPurposeConfig =
    GeneralPurposeConfig::new().with_decode_padding_mode(DecodePaddingMode::Indifferent);
static DECODERS: [GeneralPurpose; 2] =
    [GeneralPurpose::new(&STANDARD, ANY_PADDING), GeneralPurpose::new(&URL_SAFE, ANY_PADDING)];

pub(super) const HASH: &[(&str, Body)] =
    &[("sha256", sha256), ("hmac_sha256", hmac_sha256), ("equal", equal)];
pub(super) const BASE64: &[(&str, Body)] =
    &[("encode", encode), ("encode_url", encode_url), ("decode", decode)];
pub(super) const STRING: &[(&str, Body)] = &[("rep", repeat)];

/// Pushes a digest in hexadecimal, or as bytes if `is_raw` is `true`.
fn push_digest(results: &mut Builder, digest: [u8; 32], is_raw: Item<'_>) -> Result<(), Failed> {
    if matches!(is_raw, Item::Boolean(true)) {
        results.push_string(&digest);
        return Ok(());
    }

    let mut text = [0; 64];
    hex::encode_to_slice(digest, &mut text).map_err(|error| error.to_string())?;
    results.push_string(&text);
    Ok(())
}

fn sha256(call: &Call, results: &mut Builder, _: &mut Vec<u8>) -> Result<(), Failed> {
    let text = call.text(1)?;
    note_work(text.len());

    push_digest(results, Sha256::digest(text).into(), call.get(2))
}

/// HMAC of RFC 2104.
fn hmac_sha256(call: &Call, results: &mut Builder, _: &mut Vec<u8>) -> Result<(), Failed> {
    let key = call.text(1)?;
    let message = call.text(2)?;
    note_work(key.len() + message.len());

    let mut block = [0; BLOCK_BYTES];
    if key.len() > BLOCK_BYTES {
        block[..32].copy_from_slice(&Sha256::digest(key));
    } else {
        block[..key.len()].copy_from_slice(key);
    }

    let keyed = |pad: u8| Sha256::new_with_prefix(block.map(|byte| byte ^ pad));
    let inner = keyed(0x36).chain_update(message).finalize();
    let outer = keyed(0x5C).chain_update(inner).finalize();
    push_digest(results, outer.into(), call.get(3))
}

/// Compares two strings in a time that depends only on their lengths. Other values, such as the
/// nil of a missing signature, equal nothing.
fn equal(call: &Call, results: &mut Builder, _: &mut Vec<u8>) -> Result<(), Failed> {
    let is_equal = match (call.get(1), call.get(2)) {
        (Item::String(one), Item::String(other)) if one.len() == other.len() => {
            note_work(one.len());
            let pairs = one.iter().zip(other);
            pairs.fold(0, |bits, (a, b)| std::hint::black_box(bits | (a ^ b))) == 0
        }
        _ => false,
    };

    results.push_boolean(is_equal);
    Ok(())
}

fn encode_with(
    encoder: &GeneralPurpose,
    bytes: &[u8],
    results: &mut Builder,
    buffer: &mut Vec<u8>,
) -> Result<(), Failed> {
    buffer.resize(bytes.len().div_ceil(3) * 4, 0);
    let len = encoder.encode_slice(bytes, buffer).map_err(|error| error.to_string())?;

    results.push_string(&buffer[..len]);
    Ok(())
}

fn encode(call: &Call, results: &mut Builder, buffer: &mut Vec<u8>) -> Result<(), Failed> {
    encode_with(&general_purpose::STANDARD, call.text(1)?, results, buffer)
}

fn encode_url(call: &Call, results: &mut Builder, buffer: &mut Vec<u8>) -> Result<(), Failed> {
    encode_with(&general_purpose::URL_SAFE_NO_PAD, call.text(1)?, results, buffer)
}

/// Decodes either alphabet of RFC 4648, with or without padding. Returns nil for other text.
fn decode(call: &Call, results: &mut Builder, buffer: &mut Vec<u8>) -> Result<(), Failed> {
    let text = call.text(1)?;
    note_work(text.len());

    let is_valid = DECODERS.iter().any(|decoder| {
        buffer.clear();
        decoder.decode_vec(text, buffer).is_ok()
    });

    if is_valid {
        results.push_string(buffer);
    } else {
        results.push_nil();
    }
    Ok(())
}

/// `string.rep`. Lua's own copies byte by byte until the memory runs out, and cannot be interrupted.
fn repeat(call: &Call, results: &mut Builder, buffer: &mut Vec<u8>) -> Result<(), Failed> {
    let text = call.text(1)?;
    let count = usize::try_from(call.integer(2, None)?).unwrap_or(0);

    let len = text.len().saturating_mul(count);
    if exceeds_memory(len) {
        return Err("not enough memory".into());
    }

    buffer.extend_from_slice(&text[..text.len().min(len)]);
    while buffer.len() < len {
        buffer.extend_from_within(..buffer.len().min(len - buffer.len()));
    }
    results.push_string(buffer);
    Ok(())
}
