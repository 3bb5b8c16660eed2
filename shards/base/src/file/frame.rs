//! Frames: the checksummed unit of one log write.
//!
//! A frame is block-aligned, at most 1 MiB long, and never rewritten once synced. Its two checksums
//! are seeded with the file's salt, so that neither a stored value nor stale file contents can pass
//! for a frame.

#![forbid(unsafe_code)]

use super::{BLOCK_BYTES, Bytes, Position};

/// Size of a frame header.
pub const FRAME_HEAD_BYTES: usize = 40;

/// Maximum size of a frame, including header and padding.
pub const MAX_FRAME_BYTES: usize = 1 << 20;

/// The initial CRC-32C value of all checksums in a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Salt(u32);

impl Salt {
    /// Derives the initial CRC-32C value of a file's checksums from the random salt in its header.
    pub fn new(salt: u64) -> Self {
        Self(crc32c::crc32c(&salt.to_le_bytes()))
    }

    /// Recovers the salt under which `bytes` have the checksum `sum`, for a file with a corrupt
    /// header. Any input yields a salt, so verify it against another checksum of the file.
    pub fn behind(bytes: &[u8], sum: u32) -> Self {
        // Run the reflected CRC-32C backwards. The top bit shows whether a step applied the
        // polynomial.
        const POLYNOMIAL: u32 = 0x82F6_3B78;
        let before = bytes.iter().rev().fold(!sum, |mut state, byte| {
            for _ in 0..8 {
                let had = state >> 31;
                state = (state ^ (POLYNOMIAL * had)) << 1 | had;
            }
            state ^ u32::from(*byte)
        });
        Self(!before)
    }

    /// Computes the checksum of `bytes`.
    pub fn sum(self, bytes: &[u8]) -> u32 {
        crc32c::crc32c_append(self.0, bytes)
    }

    /// Extends the checksum `sum` with `bytes`.
    pub fn extend_sum(sum: u32, bytes: &[u8]) -> u32 {
        crc32c::crc32c_append(sum, bytes)
    }

    /// The checksum of empty input, to extend with [`Salt::extend_sum`].
    pub fn start(self) -> u32 {
        self.0
    }
}

/// The header of a frame.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct FrameHead {
    /// Length of the payload.
    pub len: u32,
    /// The frame's sequence number, counted from 1 across all segments of the log.
    pub sequence: u64,
    /// Sequence number of the last frame known to be durable when this frame was written.
    pub synced: u64,
    /// Journal position of the first batch that starts in the frame's payload, or of the next batch
    /// if none does.
    pub position: Position,
    /// Payload offset of the batch at `position`, or the payload length if no batch starts in this
    /// frame.
    pub batch_at: u32,
}

impl FrameHead {
    /// Encodes the header into the start of `frame`, with the checksum of the payload after it.
    pub fn seal(&self, frame: &mut [u8], salt: Salt) {
        let (head, rest) = frame.split_at_mut(FRAME_HEAD_BYTES);
        let sum = salt.sum(&rest[..self.len as usize]);
        head[0..4].copy_from_slice(&self.len.to_le_bytes());
        head[4..8].copy_from_slice(&sum.to_le_bytes());
        head[8..16].copy_from_slice(&self.sequence.to_le_bytes());
        head[16..24].copy_from_slice(&self.synced.to_le_bytes());
        head[24..32].copy_from_slice(&self.position.0.to_le_bytes());
        head[32..36].copy_from_slice(&self.batch_at.to_le_bytes());
        let sum = salt.sum(&head[..36]);
        head[36..40].copy_from_slice(&sum.to_le_bytes());
    }

    /// Decodes a header and its payload checksum. Returns `None` if it is missing or corrupt.
    pub fn open(bytes: &[u8], salt: Salt) -> Option<(Self, u32)> {
        let head = bytes.first_chunk::<FRAME_HEAD_BYTES>()?;
        let mut rest = Bytes(head);
        let (len, payload_sum) = (rest.u32()?, rest.u32()?);
        let (sequence, synced) = (rest.u64()?, rest.u64()?);
        let (position, batch_at) = (Position(rest.u64()?), rest.u32()?);
        let sound = rest.u32()? == salt.sum(&head[..36])
            && len as usize <= MAX_FRAME_BYTES - FRAME_HEAD_BYTES
            && batch_at <= len;
        sound.then_some((Self { len, sequence, synced, position, batch_at }, payload_sum))
    }

    /// Derives the file's salt (the seed of its checksums) from a frame header. The result is
    /// correct only if the header is intact.
    pub fn salt(bytes: &[u8]) -> Option<Salt> {
        let (head, sum) = bytes.first_chunk::<FRAME_HEAD_BYTES>()?.split_last_chunk()?;
        Some(Salt::behind(head, u32::from_le_bytes(*sum)))
    }

    /// Size of the frame in the file, including header and padding.
    pub fn frame_bytes(&self) -> usize {
        (FRAME_HEAD_BYTES + self.len as usize).next_multiple_of(BLOCK_BYTES)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn salt_is_recovered_from_a_checksum() {
        for (salt, bytes) in
            [(7, &b""[..]), (u64::MAX, b"x"), (0, &[0; 36]), (1 << 40, b"corelane")]
        {
            let salt = Salt::new(salt);
            assert_eq!(Salt::behind(bytes, salt.sum(bytes)), salt, "{bytes:?}");
        }
    }
}
