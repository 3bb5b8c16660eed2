//! Decompresses a response so that a `chargeAfter` rate limit can read its cost from the body, in
//! case the backend has ignored `Accept-Encoding: identity`.

#![forbid(unsafe_code)]

use zlib_rs::{Inflate, InflateFlush, Status};

/// zlib's `windowBits`: 15 for a 32 KiB window, plus 32 to detect the gzip or the zlib format.
const WINDOW_BITS: u8 = 15 + 32;
/// Maximum decompression ratio (decoded bytes per compressed byte). Bounds the work that a
/// decompression bomb can cause.
const MAX_RATIO: u64 = 256;
/// Number of decompressed bytes that every body is allowed in addition to the `MAX_RATIO` limit.
const FREE_BYTES: u64 = 8 << 20;

/// A streaming decoder of gzip and deflate.
pub(super) struct BodyDecoder {
    inflate: Inflate,
    /// How many more bytes may be decompressed before the body counts as a decompression bomb.
    /// Grows with each compressed byte received.
    allowance: u64,
}

impl BodyDecoder {
    pub(super) fn new() -> Self {
        Self { inflate: Inflate::new(true, WINDOW_BITS), allowance: FREE_BYTES }
    }

    /// Whether the decoder can read a body with this `Content-Encoding`.
    pub(super) fn supports(coding: &[u8]) -> bool {
        ["gzip", "x-gzip", "deflate"].iter().any(|it| coding.eq_ignore_ascii_case(it.as_bytes()))
    }

    /// Passes the decoded bytes of `data` to `read`. Returns `false` if the body is invalid or expands
    /// too much.
    pub(super) fn decode(&mut self, mut data: &[u8], mut read: impl FnMut(&[u8])) -> bool {
        let mut out = [0; 4 << 10];
        self.allowance += data.len() as u64 * MAX_RATIO;
        loop {
            let inflate = &mut self.inflate;
            let (taken, given) = (inflate.total_in(), inflate.total_out());
            let status = inflate.decompress(data, &mut out, InflateFlush::SyncFlush);
            let (taken, given) = (inflate.total_in() - taken, inflate.total_out() - given);
            data = &data[taken as usize..];
            read(&out[..given as usize]);
            self.allowance = self.allowance.saturating_sub(given);
            match status {
                _ if self.allowance == 0 => return false,
                Err(_) => return false,
                // gzip allows several members.
                Ok(Status::StreamEnd) if !data.is_empty() => {
                    *inflate = Inflate::new(true, WINDOW_BITS)
                }
                Ok(_) if taken == 0 && given == 0 => return true,
                Ok(_) => {}
            }
        }
    }
}

impl std::fmt::Debug for BodyDecoder {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("BodyDecoder")
    }
}

#[cfg(test)]
mod tests {
    use zlib_rs::{Deflate, DeflateConfig, DeflateFlush};

    use super::*;

    fn compress(text: &[u8], window_bits: i32) -> Vec<u8> {
        let config = DeflateConfig { window_bits, ..DeflateConfig::new(6) };
        let (mut deflate, mut out) = (Deflate::new_with_config(config), vec![0; 1 << 16]);
        assert_eq!(deflate.compress(text, &mut out, DeflateFlush::Finish), Ok(Status::StreamEnd));
        out.truncate(deflate.total_out() as usize);
        out
    }

    fn decode(body: &[u8], piece: usize) -> Option<Vec<u8>> {
        let (mut decoder, mut text) = (BodyDecoder::new(), Vec::new());
        let is_valid =
            body.chunks(piece).all(|it| decoder.decode(it, |it| text.extend_from_slice(it)));
        is_valid.then_some(text)
    }

    #[test]
    fn both_formats_are_decoded_in_any_pieces() {
        let text = b"{\"usage\": 7} ".repeat(1_000);
        for (window_bits, piece) in [(15, 1), (15, 999), (31, 1), (31, 999)] {
            let twice = compress(&text, window_bits).repeat(2);
            assert!(decode(&twice, piece) == Some(text.repeat(2)), "{window_bits} {piece}");
        }
    }

    #[test]
    fn invalid_and_overly_compressed_bodies_end_the_decoding() {
        assert!(decode(b"{\"usage\": 7}", 99).is_none());
        assert!(decode(&compress(&vec![0; 16 << 20], 31), 1 << 16).is_none());
    }
}
