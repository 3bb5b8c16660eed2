//! Reads the intact blocks of a file on a failing disk.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;

const BLOCK_BYTES: usize = 4 << 10;

/// The content of a file, with zeros in place of the blocks that cannot be read.
#[derive(Debug)]
pub struct Readable {
    /// The content.
    pub bytes: Vec<u8>,
    /// The error of the first such block.
    pub error: Option<io::Error>,
}

/// Reads as much of a file as possible.
///
/// # Errors
/// If the file cannot be opened, or does not fit into memory.
pub fn read(path: &Path) -> io::Result<Readable> {
    match fs::read(path) {
        Ok(bytes) => return Ok(Readable { bytes, error: None }),
        // A damaged file system can report any size.
        Err(error) if error.kind() == io::ErrorKind::OutOfMemory => return Err(error),
        Err(_) => {}
    }

    let file = File::open(path)?;
    let mut bytes = vec![0; file.metadata()?.len() as usize];
    let error = read_blocks(&mut bytes, |block, offset| file.read_exact_at(block, offset));
    Ok(Readable { bytes, error })
}

/// Fills `bytes` block by block, with zeros where `read_at` fails. Returns the first error.
pub fn read_blocks(
    bytes: &mut [u8],
    read_at: impl Fn(&mut [u8], u64) -> io::Result<()>,
) -> Option<io::Error> {
    let mut first_error = None;

    for (index, block) in bytes.chunks_mut(BLOCK_BYTES).enumerate() {
        if let Err(error) = read_at(block, (index * BLOCK_BYTES) as u64) {
            block.fill(0);
            first_error.get_or_insert(error);
        }
    }
    first_error
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_error_loses_only_its_block() {
        let mut bytes = vec![0; 2 * BLOCK_BYTES + 1];
        let error = read_blocks(&mut bytes, |block, offset| {
            block.fill(1);
            if offset == BLOCK_BYTES as u64 { Err(io::Error::other("bad sector")) } else { Ok(()) }
        });

        assert_eq!([0, 1, 2].map(|block| bytes[block * BLOCK_BYTES]), [1, 0, 1]);
        assert!(error.is_some());
    }
}
