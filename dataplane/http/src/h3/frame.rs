//! Variable-length integers (RFC 9000 section 16) and frames (RFC 9114 section 7).

/// The type of a frame with body data.
pub const DATA: u64 = 0x0;
/// The type of a frame with a head or trailers.
pub const HEADERS: u64 = 0x1;
/// The type of a frame that cancels a server push.
pub const CANCEL_PUSH: u64 = 0x3;
/// The type of the first frame on a control stream.
pub const SETTINGS: u64 = 0x4;
/// The type of a frame that announces a server push.
pub const PUSH_PROMISE: u64 = 0x5;
/// The type of a frame that begins a graceful shutdown.
pub const GOAWAY: u64 = 0x7;
/// The type of a frame that allows server pushes.
pub const MAX_PUSH_ID: u64 = 0xd;

/// Whether a frame type is defined or reserved by the RFCs. Frames of other types are ignored.
pub(super) fn is_known(kind: u64) -> bool {
    // RFC 9218 adds the two types of PRIORITY_UPDATE.
    matches!(kind, 0x0..=0x9 | MAX_PUSH_ID | 0xf0700 | 0xf0701)
}

/// Appends an integer, which must be below 2^62.
#[inline]
pub fn write_varint(out: &mut Vec<u8>, value: u64) {
    match value {
        0..0x40 => out.push(value as u8),
        0x40..0x4000 => out.extend_from_slice(&(value as u16 | 0x4000).to_be_bytes()),
        0x4000..0x4000_0000 => out.extend_from_slice(&(value as u32 | 0x8000_0000).to_be_bytes()),
        _ => out.extend_from_slice(&(value | (0b11 << 62)).to_be_bytes()),
    }
}

/// Appends a whole frame.
#[inline]
pub fn write(out: &mut Vec<u8>, kind: u64, payload: &[u8]) {
    write_varint(out, kind);
    write_varint(out, payload.len() as u64);
    out.extend_from_slice(payload);
}

/// Reads an integer that must be complete in `input`.
pub(super) fn read_varint(input: &mut &[u8]) -> Option<u64> {
    VarintReader::default().read(input)
}

/// Reads an integer that may be split among several inputs.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct VarintReader {
    value: u64,
    missing_bytes: u8,
}

impl VarintReader {
    /// Returns `None` if `input` ends first.
    #[inline]
    pub(super) fn read(&mut self, input: &mut &[u8]) -> Option<u64> {
        if self.missing_bytes == 0 {
            let first = *input.split_off_first()?;
            self.value = u64::from(first & 0x3f);
            self.missing_bytes = (1 << (first >> 6)) - 1;
        }

        while self.missing_bytes > 0 {
            self.value = (self.value << 8) | u64::from(*input.split_off_first()?);
            self.missing_bytes -= 1;
        }
        Some(self.value)
    }
}

/// The part of a frame's payload that one input contains.
#[derive(Clone, Copy, Debug)]
pub(super) struct Fragment<'a> {
    pub(super) kind: u64,
    pub(super) bytes: &'a [u8],
    /// The length of the whole payload, in the first fragment of a frame.
    pub(super) frame_len: Option<u64>,
    pub(super) is_complete: bool,
}

/// Splits a stream into frames, without buffering them.
#[derive(Debug, Default)]
pub(super) struct FrameReader {
    varint: VarintReader,
    kind: Option<u64>,
    /// The missing bytes of the payload, once the frame's header is complete.
    remaining: Option<u64>,
}

impl FrameReader {
    /// Returns `None` once `input` is used up.
    #[inline]
    pub(super) fn next<'a>(&mut self, input: &mut &'a [u8]) -> Option<Fragment<'a>> {
        let kind = match self.kind {
            Some(kind) => kind,
            None => *self.kind.insert(self.varint.read(input)?),
        };
        let frame_len = match self.remaining {
            Some(_) if input.is_empty() => return None,
            Some(_) => None,
            None => Some(self.varint.read(input)?),
        };
        let remaining = frame_len.or(self.remaining)?;

        let (bytes, rest) = input.split_at(remaining.min(input.len() as u64) as usize);
        *input = rest;

        self.remaining = Some(remaining - bytes.len() as u64).filter(|missing| *missing > 0);
        let is_complete = self.remaining.is_none();
        if is_complete {
            self.kind = None;
        }
        Some(Fragment { kind, bytes, frame_len, is_complete })
    }

    /// The type of the frame that [`Self::next`] would read from `input`.
    pub(super) fn peek_kind(&self, mut input: &[u8]) -> Option<u64> {
        let mut varint = self.varint;
        self.kind.or_else(|| varint.read(&mut input))
    }

    /// Whether a part of a frame has been read.
    #[inline]
    pub(super) fn is_within_frame(&self) -> bool {
        self.kind.is_some() || self.varint.missing_bytes > 0
    }
}
