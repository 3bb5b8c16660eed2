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
/// If the file cannot be opened.
pub fn read(path: &Path) -> io::Result<Readable> {
    if let Ok(bytes) = fs::read(path) {
        return Ok(Readable { bytes, error: None });
    }

    let file = File::open(path)?;
    let length = file.metadata()?.len() as usize;
    Ok(read_blocks(length, |block, offset| file.read_exact_at(block, offset)))
}

fn read_blocks(length: usize, read_at: impl Fn(&mut [u8], u64) -> io::Result<()>) -> Readable {
    let mut readable = Readable { bytes: vec![0; length], error: None };

    for (index, block) in readable.bytes.chunks_mut(BLOCK_BYTES).enumerate() {
        if let Err(error) = read_at(block, (index * BLOCK_BYTES) as u64) {
            block.fill(0);
            readable.error.get_or_insert(error);
        }
    }
    readable
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_error_loses_only_its_block() {
        let readable = read_blocks(2 * BLOCK_BYTES + 1, |block, offset| {
            block.fill(1);
            if offset == BLOCK_BYTES as u64 { Err(io::Error::other("bad sector")) } else { Ok(()) }
        });

        assert_eq!([0, 1, 2].map(|block| readable.bytes[block * BLOCK_BYTES]), [1, 0, 1]);
        assert!(readable.error.is_some());
    }
}
