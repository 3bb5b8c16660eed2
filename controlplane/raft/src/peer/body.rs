//! The body of a message on its way between a connection and memory or a file.

use std::fs::File;
use std::io::{self, Read, Seek, Write};
use std::sync::Arc;

use base::room::{self, Need};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, Take};
use tokio::task::spawn_blocking;

use super::MAX_RESPONSE_BYTES;

/// The part of a file that is in memory at a time.
const PIECE_BYTES: u64 = 256 << 10;

/// A body that has yet to arrive. Each method that takes it reads all of it, unless it fails.
pub struct Body<'a>(Take<&'a mut (dyn AsyncRead + Send + Unpin)>);

impl<'a> Body<'a> {
    pub(super) fn new(stream: &'a mut (dyn AsyncRead + Send + Unpin), length: u64) -> Self {
        Self(stream.take(length))
    }

    /// The length that the sender has announced.
    pub fn length(&self) -> u64 {
        self.0.limit()
    }

    /// Reads the body into memory.
    ///
    /// # Errors
    /// When the connection fails, or a huge body does not fit.
    pub async fn read(mut self) -> io::Result<Vec<u8>> {
        if self.length() > MAX_RESPONSE_BYTES && !room::has(Need::Work, self.length() as usize) {
            return Err(io::ErrorKind::OutOfMemory.into());
        }

        // Grow with the input instead of reserving for an untrusted length.
        let mut bytes = Vec::new();
        self.0.read_to_end(&mut bytes).await?;
        self.finish(bytes)
    }

    /// Skips the body, so that the connection can carry a rejection.
    ///
    /// # Errors
    /// When the connection fails.
    pub async fn discard(mut self) -> io::Result<()> {
        tokio::io::copy(&mut self.0, &mut tokio::io::sink()).await?;
        self.finish(())
    }

    /// Writes the body to an empty file, and returns that positioned at its start.
    pub(crate) async fn spool(mut self, mut file: File) -> io::Result<File> {
        loop {
            let mut piece = Vec::new();
            if (&mut self.0).take(PIECE_BYTES).read_to_end(&mut piece).await? == 0 {
                file.rewind()?;
                return self.finish(file);
            }

            // Dirty pages count as memory, too.
            let write =
                move || file.write_all(&piece).and_then(|()| file.sync_data()).map(|()| file);
            file = spawn_blocking(write).await??;
        }
    }

    /// Returns `value` if the whole body has arrived.
    fn finish<T>(self, value: T) -> io::Result<T> {
        if self.length() == 0 { Ok(value) } else { Err(io::ErrorKind::UnexpectedEof.into()) }
    }
}

/// Sends the next `length` bytes of `file`.
pub(super) async fn send_file(
    stream: &mut (impl AsyncWrite + Unpin),
    file: File,
    mut length: u64,
) -> io::Result<()> {
    let file = Arc::new(file);

    while length > 0 {
        let bytes = length.min(PIECE_BYTES);
        let mut file = file.clone();
        let read = move || {
            let mut piece = vec![0; bytes as usize];
            file.read_exact(&mut piece).map(|()| piece)
        };

        stream.write_all(&spawn_blocking(read).await??).await?;
        length -= bytes;
    }
    stream.flush().await
}
