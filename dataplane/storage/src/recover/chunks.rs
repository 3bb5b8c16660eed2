//! Reads the chunks of a snapshot, and passes on no byte of a chunk before all of it is verified.
//!
//! A chunk can be as long as the largest key, so a long one is read twice instead of being buffered.

use std::io;

use store::journal::{BLOCK_BYTES, Salt};
use store::snapshot::{CHUNK_HEAD_BYTES, ChunkHead};

use crate::bulk::BlockReader;
use crate::disk::Disk;

/// Maximum length of a chunk that is buffered whole.
const MAX_BUFFERED_BYTES: u64 = 1 << 20;

/// Error from reading a snapshot chunk.
#[derive(Debug)]
pub(super) enum ChunkError {
    /// An I/O operation failed.
    Io(io::Error),
    /// The chunk is corrupt or truncated.
    Damaged,
}

impl From<io::Error> for ChunkError {
    fn from(error: io::Error) -> Self {
        Self::Io(error)
    }
}

/// The records of a verified chunk.
pub(super) enum ChunkBody<'a, D: Disk> {
    Short(&'a [u8]),
    /// Must be read to its end before the next chunk.
    Long(LongChunk<'a, D>),
}

/// One pass over the records of a long chunk.
pub(super) struct LongChunk<'a, D: Disk> {
    reader: &'a mut ChunkReader<D>,
    left: u64,
    sum: u32,
    expected_sum: u32,
}

impl<D: Disk> LongChunk<'_, D> {
    /// The next bytes, which may end within a record. `None` at the end of the chunk.
    ///
    /// # Errors
    /// The chunk is damaged if the file ends early, or the bytes so far do not match the checksum.
    pub(super) fn next_bytes(&mut self) -> Result<Option<&[u8]>, ChunkError> {
        if self.left == 0 {
            return if self.sum == self.expected_sum { Ok(None) } else { Err(ChunkError::Damaged) };
        }
        if !self.reader.fill(1)? {
            return Err(ChunkError::Damaged);
        }

        let buffered = self.reader.buffer.len() - self.reader.at;
        let bytes = self.reader.take(self.left.min(buffered as u64) as usize);

        self.left -= bytes.len() as u64;
        self.sum = Salt::extend_sum(self.sum, bytes);
        Ok(Some(bytes))
    }
}

/// Reads the chunks of a snapshot one after the other.
pub(super) struct ChunkReader<D: Disk> {
    file: BlockReader<D>,
    salt: Salt,
    /// Bytes read from the file; those from `at` on are unconsumed.
    buffer: Vec<u8>,
    at: usize,
    /// File offset of the next chunk.
    pub(super) offset: u64,
    /// File offset of the last long chunk that has been verified.
    verified: Option<u64>,
}

impl<D: Disk> ChunkReader<D> {
    /// Starts reading after the file's header block.
    pub(super) fn new(file: BlockReader<D>, salt: Salt) -> io::Result<Self> {
        let mut reader = Self::at_offset(file, salt, 0);
        if reader.fill(BLOCK_BYTES)? {
            reader.take(BLOCK_BYTES);
        }
        Ok(reader)
    }

    fn at_offset(file: BlockReader<D>, salt: Salt, offset: u64) -> Self {
        Self { file, salt, buffer: Vec::new(), at: 0, offset, verified: None }
    }

    /// Starts at the first intact chunk in the next `max_bytes` of a file that is being read from
    /// `offset`. `None` if no chunk begins there.
    pub(super) fn find(
        file: BlockReader<D>,
        salt: Salt,
        offset: u64,
        max_bytes: u64,
    ) -> io::Result<Option<Self>> {
        let mut reader = Self::at_offset(file, salt, offset);
        while reader.offset < offset + max_bytes && reader.fill(CHUNK_HEAD_BYTES)? {
            match reader.peek() {
                Ok(_) => return Ok(Some(reader)),
                Err(ChunkError::Damaged) => _ = reader.take(1),
                Err(ChunkError::Io(error)) => return Err(error),
            }
        }
        Ok(None)
    }

    /// The next chunk and its records.
    pub(super) fn next(&mut self) -> Result<(ChunkHead, ChunkBody<'_, D>), ChunkError> {
        let (head, sum) = self.peek()?;
        if head.len > MAX_BUFFERED_BYTES {
            return Ok((head, ChunkBody::Long(self.begin_long(head.len, sum))));
        }

        self.take(CHUNK_HEAD_BYTES);
        Ok((head, ChunkBody::Short(self.take(head.len as usize))))
    }

    /// Verifies the next chunk without consuming it. Returns its header and checksum.
    fn peek(&mut self) -> Result<(ChunkHead, u32), ChunkError> {
        if !self.fill(CHUNK_HEAD_BYTES)? {
            return Err(ChunkError::Damaged);
        }
        let head = self.buffer[self.at..].first_chunk().ok_or(ChunkError::Damaged)?;
        let (head, sum) = ChunkHead::decode(head, self.salt).ok_or(ChunkError::Damaged)?;

        if head.len > MAX_BUFFERED_BYTES {
            self.verify_long(head.len, sum)?;
        } else {
            self.verify_short(head.len as usize, sum)?;
        }
        Ok((head, sum))
    }

    fn verify_short(&mut self, len: usize, sum: u32) -> Result<(), ChunkError> {
        let is_intact = self.fill(CHUNK_HEAD_BYTES + len)?
            && self.salt.sum(&self.buffer[self.at + CHUNK_HEAD_BYTES..][..len]) == sum;

        if is_intact { Ok(()) } else { Err(ChunkError::Damaged) }
    }

    fn verify_long(&mut self, len: u64, sum: u32) -> Result<(), ChunkError> {
        let start = self.offset;
        if self.verified == Some(start) {
            return Ok(());
        }

        let mut chunk = self.begin_long(len, sum);
        let outcome = loop {
            match chunk.next_bytes() {
                Ok(Some(_)) => {}
                end => break end.map(drop),
            }
        };

        self.rewind(start)?;
        self.verified = outcome.is_ok().then_some(start);
        outcome
    }

    /// Consumes the header of a long chunk.
    fn begin_long(&mut self, len: u64, expected_sum: u32) -> LongChunk<'_, D> {
        self.take(CHUNK_HEAD_BYTES);

        LongChunk { left: len, sum: self.salt.start(), expected_sum, reader: self }
    }

    /// Returns to the chunk at `offset`, and buffers its header again.
    fn rewind(&mut self, offset: u64) -> io::Result<()> {
        let within_block = offset as usize % BLOCK_BYTES;

        self.offset = offset - within_block as u64;
        self.file.seek(self.offset);
        self.buffer.clear();
        self.at = 0;

        if !self.fill(within_block + CHUNK_HEAD_BYTES)? {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        self.take(within_block);
        Ok(())
    }

    /// Skips to the next valid chunk header. Returns `false` if there is none.
    pub(super) fn skip_damage(&mut self) -> io::Result<bool> {
        while self.fill(1 + CHUNK_HEAD_BYTES)? {
            self.take(1);

            let head = self.buffer[self.at..].first_chunk();
            if head.is_some_and(|head| ChunkHead::decode(head, self.salt).is_some()) {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Consumes buffered bytes.
    fn take(&mut self, bytes: usize) -> &[u8] {
        self.at += bytes;
        self.offset += bytes as u64;

        &self.buffer[self.at - bytes..self.at]
    }

    /// Buffers at least `bytes` bytes. Returns `false` if the file ends first.
    fn fill(&mut self, bytes: usize) -> io::Result<bool> {
        while self.buffer.len() - self.at < bytes {
            let Some(piece) = self.file.next_piece()? else { return Ok(false) };
            self.buffer.drain(..self.at);
            self.at = 0;
            self.buffer.extend_from_slice(piece);
        }
        Ok(true)
    }
}
