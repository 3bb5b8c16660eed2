//! The libraries `hash`, `base64` and `url` of the Lua filter, and its `string.rep`.

#![forbid(unsafe_code)]

use base64::Engine as _;
use base64::alphabet::{STANDARD, URL_SAFE};
use base64::engine::{DecodePaddingMode, GeneralPurpose, GeneralPurposeConfig, general_purpose};
use sha2::{Digest, Sha256};

use super::limits::exceeds_memory;
use crate::script::arguments::Failed;
use crate::script::native::{Body, Call};
use crate::script::stack::{Builder, Item};
use crate::script::steps;

/// The block size of SHA-256.
const BLOCK_BYTES: usize = 64;
/// Bytes that are hashed between two chances to pause.
const CHUNK_BYTES: usize = 16 << 10;
const ANY_PADDING: GeneralPurposeConfig =
    GeneralPurposeConfig::new().with_decode_padding_mode(DecodePaddingMode::Indifferent);
static DECODERS: [GeneralPurpose; 2] =
    [GeneralPurpose::new(&STANDARD, ANY_PADDING), GeneralPurpose::new(&URL_SAFE, ANY_PADDING)];

pub(super) const HASH: &[(&str, Body)] =
    &[("sha256", sha256), ("hmac_sha256", hmac_sha256), ("equal", equal)];
pub(super) const BASE64: &[(&str, Body)] =
    &[("encode", encode), ("encode_url", encode_url), ("decode", decode)];
pub(super) const URL: &[(&str, Body)] = &[("decode", decode_url)];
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

fn digest_after(mut hasher: Sha256, text: &[u8]) -> Result<[u8; 32], Failed> {
    steps::charge(steps::of_bytes(2 * BLOCK_BYTES));
    for chunk in text.chunks(CHUNK_BYTES) {
        steps::spend(steps::of_bytes(chunk.len()))?;
        hasher.update(chunk);
    }
    Ok(hasher.finalize().into())
}

fn sha256(call: &Call, results: &mut Builder, _: &mut Vec<u8>) -> Result<(), Failed> {
    push_digest(results, digest_after(Sha256::new(), call.text(1)?)?, call.get(2))
}

/// HMAC of RFC 2104.
fn hmac_sha256(call: &Call, results: &mut Builder, _: &mut Vec<u8>) -> Result<(), Failed> {
    let key = call.text(1)?;
    let message = call.text(2)?;

    let mut block = [0; BLOCK_BYTES];
    if key.len() > BLOCK_BYTES {
        block[..32].copy_from_slice(&digest_after(Sha256::new(), key)?);
    } else {
        block[..key.len()].copy_from_slice(key);
    }

    let keyed = |pad: u8| Sha256::new_with_prefix(block.map(|byte| byte ^ pad));
    let inner = digest_after(keyed(0x36), message)?;
    let outer = digest_after(keyed(0x5C), &inner)?;
    push_digest(results, outer, call.get(3))
}

/// Compares two strings in a time that depends only on their lengths. Other values, such as the
/// nil of a missing signature, equal nothing.
fn equal(call: &Call, results: &mut Builder, _: &mut Vec<u8>) -> Result<(), Failed> {
    let is_equal = match (call.get(1), call.get(2)) {
        (Item::String(one), Item::String(other)) if one.len() == other.len() => {
            steps::spend(steps::of_bytes(one.len()))?;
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
    steps::spend(steps::of_bytes(text.len()))?;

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

/// Decodes percent-escapes, and `+` as in a form if the second argument is `true`. A malformed escape
/// stays as it is.
fn decode_url(call: &Call, results: &mut Builder, buffer: &mut Vec<u8>) -> Result<(), Failed> {
    let mut rest = call.text(1)?;
    let is_form = matches!(call.get(2), Item::Boolean(true));
    steps::spend(2 * steps::of_bytes(rest.len()))?;

    while let [first, after @ ..] = rest {
        let mut escaped = [0];
        let is_escape = *first == b'%'
            && after.get(..2).is_some_and(|it| hex::decode_to_slice(it, &mut escaped).is_ok());

        if is_escape {
            buffer.extend(escaped);
            rest = &after[2..];
        } else {
            buffer.push(if is_form && *first == b'+' { b' ' } else { *first });
            rest = after;
        }
    }
    results.push_string(buffer);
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
