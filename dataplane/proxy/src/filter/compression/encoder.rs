//! Streaming encoders for gzip, zstd and Brotli, and their pool.
//!
//! The levels favor speed, and the windows are small, since each slow client holds one encoder.

use base::room::{self, Need};
use brotli::enc::encode::{BrotliEncoderOperation, BrotliEncoderStateStruct};
use routing::config::extension_filters::Encoding;
use zlib_rs::{Deflate, DeflateConfig, DeflateFlush, Status};
use zstd::zstd_safe::zstd_sys::ZSTD_EndDirective;
use zstd::zstd_safe::{CCtx, CParameter, InBuffer, OutBuffer, ResetDirective};

use super::metered::MeteredAllocator;
use crate::error::ProxyError;
use crate::filter::Flush;

/// Memory limit for a shard's encoders. While it is reached, further responses are not compressed.
const MAX_POOL_BYTES: usize = 64 << 20;
/// Memory in use above which event streams are not compressed. They hold their encoders for hours,
/// and would leave none for pages.
const MAX_BYTES_FOR_EVENT_STREAMS: usize = MAX_POOL_BYTES / 2;
/// The gzip compression level. Level 1 of zlib-rs has only fixed Huffman codes; its level 2
/// corresponds to level 1 of zlib.
const GZIP_LEVEL: i32 = 2;
/// zlib's `windowBits`: 15 for a 32 KiB window, plus 16 to select the gzip format.
const GZIP_WINDOW_BITS: i32 = 15 + 16;
const ZSTD_PARAMETERS: [CParameter; 4] = [
    CParameter::CompressionLevel(3),
    CParameter::WindowLog(17),
    CParameter::HashLog(15),
    CParameter::ChainLog(14),
];
const BROTLI_QUALITY: i32 = 3;
const BROTLI_WINDOW_BITS: i32 = 17;
/// Input bytes after which the encoder ends a block. zstd and Brotli would collect much more, and
/// then compress it in one long step.
const MAX_BLOCK_BYTES: usize = 32 << 10;
/// Output buffer size for one call into a compression library.
const OUTPUT_BYTES: usize = 16 << 10;
/// Estimated time of a call of an encoder, apart from its input.
const CALL_NS: u64 = 5_000;
/// Estimated time of the first call for a body, which allocates or clears the encoder's tables.
const SETUP_NS: u64 = 40_000;

/// Compresses one body.
pub(crate) struct Encoder {
    codec: Codec,
    /// Input bytes since the last flush.
    unflushed_bytes: usize,
    /// Whether the encoder has had no call since it was created or reset.
    is_unused: bool,
}

/// The states of zstd and gzip are created by the first step, so that their creation counts against the
/// quota.
enum Codec {
    Zstd(Option<CCtx<'static>>),
    Brotli(Box<BrotliEncoderStateStruct<MeteredAllocator>>),
    Gzip(Option<Box<Deflate>>),
}

/// The result of one call into a compression library.
struct Progress {
    consumed: usize,
    produced: usize,
    /// Whether the input is consumed, and the requested flush is complete.
    is_done: bool,
}

/// The encoders of one shard.
#[derive(Debug, Default)]
pub(crate) struct EncoderPool {
    idle: Vec<Encoder>,
    /// Estimated memory of all encoders, idle or in use.
    bytes: usize,
    /// The number of idle encoders that no response has needed since the last call to `trim`, which
    /// frees them.
    unused: usize,
    /// Number of responses that got an encoder from the pool.
    pub(crate) taken: u64,
    pub(crate) denied: u64,
}

/// An upper bound of an encoder's memory.
fn memory_bytes(encoding: Encoding) -> usize {
    match encoding {
        Encoding::Zstd => 1_280 << 10,
        Encoding::Brotli => 1_536 << 10,
        Encoding::Gzip => 384 << 10,
    }
}

/// The estimated time of one call of an encoder with `len` bytes.
fn estimated_ns(encoding: Encoding, len: usize) -> u64 {
    let ns_per_byte = match encoding {
        Encoding::Zstd => 4,
        Encoding::Brotli => 20,
        Encoding::Gzip => 6,
    };
    CALL_NS + ns_per_byte * len as u64
}

impl EncoderPool {
    pub(super) fn take(&mut self, encoding: Encoding) -> Option<Encoder> {
        let encoder = self.take_idle(encoding).or_else(|| self.create(encoding));
        self.unused = self.unused.min(self.idle.len());
        *(if encoder.is_some() { &mut self.taken } else { &mut self.denied }) += 1;
        encoder
    }

    /// Like [`Self::take`], but leaves half of the pool to other responses.
    pub(super) fn take_for_event_stream(&mut self, encoding: Encoding) -> Option<Encoder> {
        let idle_bytes: usize = self.idle.iter().map(|it| memory_bytes(it.encoding())).sum();
        if self.bytes - idle_bytes + memory_bytes(encoding) > MAX_BYTES_FOR_EVENT_STREAMS {
            self.denied += 1;
            return None;
        }

        self.take(encoding)
    }

    /// An encoder for a response that has had one, and will return this one at once. So it may exceed
    /// the pool's limit.
    pub(crate) fn take_for_one_step(&mut self, encoding: Encoding) -> Encoder {
        let encoder = self.take_idle(encoding).or_else(|| self.create(encoding));
        self.unused = self.unused.min(self.idle.len());

        encoder.unwrap_or_else(|| {
            self.bytes += memory_bytes(encoding);
            Encoder::new(encoding)
        })
    }

    fn take_idle(&mut self, encoding: Encoding) -> Option<Encoder> {
        let position = self.idle.iter().rposition(|encoder| encoder.encoding() == encoding)?;
        Some(self.idle.remove(position))
    }

    fn create(&mut self, encoding: Encoding) -> Option<Encoder> {
        // An encoder takes its memory only as it works, so there must be room for the whole pool.
        let fits = |bytes| bytes <= MAX_POOL_BYTES && room::has(Need::Buffer, bytes);

        while !fits(self.bytes + memory_bytes(encoding)) {
            self.bytes -= memory_bytes(self.idle.pop()?.encoding());
        }
        self.bytes += memory_bytes(encoding);
        Some(Encoder::new(encoding))
    }

    pub(crate) fn put(&mut self, mut encoder: Encoder) {
        if encoder.reset() && self.bytes <= MAX_POOL_BYTES {
            self.idle.push(encoder);
        } else {
            self.bytes -= memory_bytes(encoder.encoding());
        }
    }

    #[inline]
    pub(crate) fn has_idle(&self) -> bool {
        !self.idle.is_empty()
    }

    /// Frees the encoders that have not been needed since the last call.
    pub(crate) fn trim(&mut self) {
        for encoder in self.idle.drain(..self.unused) {
            self.bytes -= memory_bytes(encoder.encoding());
        }
        self.unused = self.idle.len();
    }
}

impl Encoder {
    fn new(encoding: Encoding) -> Self {
        let codec = match encoding {
            Encoding::Zstd => Codec::Zstd(None),
            Encoding::Brotli => {
                let mut state =
                    Box::new(BrotliEncoderStateStruct::new(MeteredAllocator::default()));
                (state.params.quality, state.params.lgwin) = (BROTLI_QUALITY, BROTLI_WINDOW_BITS);
                Codec::Brotli(state)
            }
            Encoding::Gzip => Codec::Gzip(None),
        };
        Self { codec, unflushed_bytes: 0, is_unused: true }
    }

    pub(crate) fn is_flushed(&self) -> bool {
        self.unflushed_bytes == 0
    }

    pub(crate) fn is_unused(&self) -> bool {
        self.is_unused
    }

    pub(crate) fn encoding(&self) -> Encoding {
        match self.codec {
            Codec::Zstd(_) => Encoding::Zstd,
            Codec::Brotli(_) => Encoding::Brotli,
            Codec::Gzip(_) => Encoding::Gzip,
        }
    }

    /// Prepares the encoder for another body. Returns `false` if its library cannot do that.
    fn reset(&mut self) -> bool {
        if std::mem::replace(&mut self.is_unused, true) {
            return true;
        }

        self.unflushed_bytes = 0;
        match &mut self.codec {
            Codec::Zstd(context) => {
                context.iter_mut().all(|it| it.reset(ResetDirective::SessionOnly).is_ok())
            }
            Codec::Brotli(_) => false,
            Codec::Gzip(deflate) => {
                deflate.iter_mut().for_each(|deflate| deflate.reset());
                true
            }
        }
    }

    /// Compresses all of `input`, and appends the available output to `out`.
    pub(in crate::filter) fn encode(
        &mut self,
        mut input: &[u8],
        mut flush: Flush,
        out: &mut Vec<u8>,
    ) -> Result<(), ProxyError> {
        self.unflushed_bytes += input.len();
        let is_block_full =
            self.unflushed_bytes >= MAX_BLOCK_BYTES && self.encoding() != Encoding::Gzip;
        if flush == Flush::No && is_block_full {
            flush = Flush::Sync;
        }

        // zstd only collects its input until the block ends.
        let compressed_bytes = match (self.encoding(), flush) {
            (Encoding::Zstd, Flush::No) => 0,
            (Encoding::Zstd, _) => self.unflushed_bytes,
            _ => input.len(),
        };
        let setup_ns = if self.is_unused { SETUP_NS } else { 0 };
        let estimated_ns = setup_ns + estimated_ns(self.encoding(), compressed_bytes);
        // The quota's clock starts at a `spend`, so only one on each side can measure a slow step.
        base::spend(estimated_ns / 2);

        self.is_unused = false;
        if flush != Flush::No {
            self.unflushed_bytes = 0;
        }
        loop {
            let start = out.len();
            out.resize(start + OUTPUT_BYTES, 0);
            let progress = self.codec.call(input, flush, &mut out[start..]);
            let progress = progress.ok_or(ProxyError::EncodingFailed)?;
            out.truncate(start + progress.produced);
            if progress.is_done {
                base::spend(estimated_ns / 2);
                return Ok(());
            }
            input = &input[progress.consumed..];
        }
    }
}

impl Codec {
    fn call(&mut self, input: &[u8], flush: Flush, output: &mut [u8]) -> Option<Progress> {
        match self {
            Self::Zstd(context) => {
                let context = match context {
                    Some(context) => context,
                    None => context.insert(zstd_context()?),
                };
                let directive = match flush {
                    Flush::No => ZSTD_EndDirective::ZSTD_e_continue,
                    Flush::Sync => ZSTD_EndDirective::ZSTD_e_flush,
                    Flush::Finish => ZSTD_EndDirective::ZSTD_e_end,
                };
                let (mut input, mut output) = (InBuffer::around(input), OutBuffer::around(output));
                let left = context.compress_stream2(&mut output, &mut input, directive).ok()?;
                let is_done = input.pos() == input.src.len() && (flush == Flush::No || left == 0);
                Some(Progress { consumed: input.pos(), produced: output.pos(), is_done })
            }
            Self::Brotli(state) => {
                let operation = match flush {
                    Flush::No => BrotliEncoderOperation::BROTLI_OPERATION_PROCESS,
                    Flush::Sync => BrotliEncoderOperation::BROTLI_OPERATION_FLUSH,
                    Flush::Finish => BrotliEncoderOperation::BROTLI_OPERATION_FINISH,
                };
                let (mut consumed, mut produced) = (0, 0);
                let is_ok = state.compress_stream(
                    operation,
                    &mut input.len(),
                    input,
                    &mut consumed,
                    &mut output.len(),
                    output,
                    &mut produced,
                    &mut None,
                    &mut |_, _, _, _| {},
                );
                let is_done = consumed == input.len() && !state.has_more_output();
                let is_within_bound =
                    size_of_val(&**state) + state.m8.peak_bytes <= memory_bytes(Encoding::Brotli);
                (is_ok && is_within_bound).then_some(Progress { consumed, produced, is_done })
            }
            Self::Gzip(deflate) => {
                let deflate = deflate.get_or_insert_with(|| {
                    let config = DeflateConfig {
                        window_bits: GZIP_WINDOW_BITS,
                        ..DeflateConfig::new(GZIP_LEVEL)
                    };
                    Box::new(Deflate::new_with_config(config))
                });
                let mode = match flush {
                    Flush::No => DeflateFlush::NoFlush,
                    Flush::Sync => DeflateFlush::SyncFlush,
                    Flush::Finish => DeflateFlush::Finish,
                };
                let before = (deflate.total_in(), deflate.total_out());
                let status = deflate.compress(input, output, mode).ok()?;
                let consumed = (deflate.total_in() - before.0) as usize;
                let produced = (deflate.total_out() - before.1) as usize;
                let is_done = status == Status::StreamEnd || produced < output.len();
                Some(Progress { consumed, produced, is_done })
            }
        }
    }
}

fn zstd_context() -> Option<CCtx<'static>> {
    let mut context = CCtx::try_create()?;
    for parameter in ZSTD_PARAMETERS {
        context.set_parameter(parameter).ok()?;
    }
    Some(context)
}

impl std::fmt::Debug for Encoder {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Encoder({})", self.encoding().name())
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;
    use std::io::Read;

    use base::quota::{self, Clock, Quota};
    use base::time::Nanos;

    use super::*;
    use crate::observe::request_id::Random;

    /// Decodes as much as possible of a compressed stream that may be incomplete.
    fn decode(encoding: Encoding, encoded: &[u8]) -> Vec<u8> {
        let mut out = Vec::new();
        match encoding {
            Encoding::Zstd => _ = zstd::Decoder::new(encoded).unwrap().read_to_end(&mut out),
            Encoding::Brotli => _ = brotli::Decompressor::new(encoded, 4_096).read_to_end(&mut out),
            Encoding::Gzip => {
                out.resize(1 << 20, 0);
                let mut inflate = zlib_rs::Inflate::new(true, GZIP_WINDOW_BITS as u8);
                inflate.decompress(encoded, &mut out, zlib_rs::InflateFlush::SyncFlush).unwrap();
                out.truncate(inflate.total_out() as usize);
            }
        }
        out
    }

    #[test]
    fn flushed_output_decodes_and_a_reused_encoder_starts_afresh() {
        let mut random = Random::new(1);
        let noise: Vec<u8> = (0..100_000).map(|_| random.next() as u8).collect();
        let mut pool = EncoderPool::default();
        for encoding in Encoding::ALL {
            let mut abandoned = pool.take(encoding).unwrap();
            abandoned.encode(b"secret", Flush::No, &mut Vec::new()).unwrap();
            pool.put(abandoned);
            let (mut encoder, mut out) = (pool.take(encoding).unwrap(), Vec::new());
            encoder.encode(b"data: 1\n\n", Flush::Sync, &mut out).unwrap();
            assert_eq!(decode(encoding, &out), b"data: 1\n\n", "{encoding:?}");
            for piece in noise.chunks(30_000) {
                encoder.encode(piece, Flush::No, &mut out).unwrap();
            }
            encoder.encode(b"", Flush::Finish, &mut out).unwrap();
            assert!(
                decode(encoding, &out) == [b"data: 1\n\n", &noise[..]].concat(),
                "{encoding:?}"
            );
            if let Codec::Zstd(Some(context)) = &encoder.codec {
                assert!(context.sizeof() <= memory_bytes(encoding), "{}", context.sizeof());
            }
            pool.put(encoder);
        }
    }

    #[test]
    #[ignore = "ci: slow"]
    fn brotli_stays_within_its_share_of_the_pool() {
        let mut random = Random::new(1);
        // From no matches at all to as many short ones as possible.
        for alphabet in [256, 16, 4, 2, 1] {
            let mut encoder = Encoder::new(Encoding::Brotli);
            for _ in 0..48 {
                let piece: Vec<u8> =
                    (0..8 << 10).map(|_| (random.next() % alphabet) as u8).collect();
                encoder.encode(&piece, Flush::No, &mut Vec::new()).unwrap();
            }
            let Codec::Brotli(state) = &encoder.codec else { unreachable!() };
            let bytes = size_of_val(&**state) + state.m8.peak_bytes;
            assert!(
                bytes <= memory_bytes(Encoding::Brotli) / 4 * 3,
                "{bytes} for {alphabet} symbols"
            );
        }
    }

    #[test]
    fn a_first_step_that_is_slower_than_its_estimate_uses_up_the_quota() {
        thread_local!(static TIME: Cell<u64> = const { Cell::new(0) });

        /// A whole quota passes between two readings.
        fn read_slow_clock() -> Nanos {
            Nanos(TIME.replace(TIME.get() + Quota::DEFAULT_TIME.0))
        }

        let is_used_up_by_one_step = |clock| {
            let mut encoder = Encoder::new(Encoding::Brotli);
            quota::with_quota(Quota { time: Quota::DEFAULT_TIME, clock }, || {
                encoder.encode(&[0; 6_000], Flush::Finish, &mut Vec::new()).unwrap();
                quota::is_used_up()
            })
        };

        assert!(!is_used_up_by_one_step(Clock::Estimates));
        assert!(is_used_up_by_one_step(Clock::Monotonic(read_slow_clock)));
    }

    #[test]
    fn the_setup_and_the_end_of_a_zstd_block_count_against_the_quota() {
        let mut encoder = EncoderPool::default().take(Encoding::Zstd).unwrap();
        assert!(matches!(encoder.codec, Codec::Zstd(None)));

        let mut spent_by = |input: &[u8], flush| {
            quota::with_quota(Quota { time: Quota::DEFAULT_TIME, clock: Clock::Estimates }, || {
                encoder.encode(input, flush, &mut Vec::new()).unwrap();
                quota::spent().0
            })
        };

        assert_eq!(spent_by(&[0; 30_000], Flush::No), SETUP_NS + CALL_NS);
        assert_eq!(spent_by(&[], Flush::Finish), estimated_ns(Encoding::Zstd, 30_000));
    }

    #[test]
    fn event_streams_leave_encoders_for_other_responses() {
        let mut pool = EncoderPool::default();
        let streams: Vec<_> =
            std::iter::from_fn(|| pool.take_for_event_stream(Encoding::Zstd)).collect();
        let pages: Vec<_> = std::iter::from_fn(|| pool.take(Encoding::Zstd)).collect();
        assert_eq!((streams.len(), pages.len()), (25, 26));

        streams.into_iter().chain(pages).for_each(|encoder| pool.put(encoder));
        assert!(pool.take_for_event_stream(Encoding::Zstd).is_some(), "idle ones do not count");
    }

    #[test]
    fn the_pool_is_bounded_and_shrinks() {
        let mut pool = EncoderPool::default();
        let taken: Vec<_> = std::iter::from_fn(|| pool.take(Encoding::Zstd)).collect();
        assert_eq!((taken.len(), pool.denied), (MAX_POOL_BYTES / memory_bytes(Encoding::Zstd), 1));
        taken.into_iter().for_each(|encoder| pool.put(encoder));
        let other = pool.take(Encoding::Gzip).expect("idle encoders make room");
        pool.put(other);
        pool.trim();
        assert!(pool.has_idle());
        pool.trim();
        assert_eq!((pool.has_idle(), pool.bytes), (false, 0));
    }
}
