//! Reads the append-only files of Redis: their manifest, and the commands after any RDB data.
//!
//! Memory is allocated as bytes arrive, never for a length that the file merely claims.

use std::io::{self, BufRead, Read};

use crate::config_text;
use crate::number::unsigned;
use crate::store::MAX_VALUE_BYTES;

/// Maximum length of a line that holds a count, a length or an annotation.
const MAX_LINE_BYTES: u64 = 1_024;
/// Maximum number of arguments of a command, as in Redis.
const MAX_ARGS: u64 = i32::MAX as u64;

/// Why an append-only file or its manifest cannot be read.
#[derive(Debug, thiserror::Error)]
pub enum AofError {
    /// The file cannot be read.
    #[error(transparent)]
    Io(#[from] io::Error),
    /// The file ends within a command, as after a crash.
    #[error("the file ends within a command")]
    Truncated,
    /// The bytes are not a command.
    #[error("expected a command; redis-check-aof can repair the file")]
    Malformed,
    /// A line of the manifest is invalid.
    #[error("line {0}: expected `file NAME seq NUMBER type b|h|i`, and at most one base file")]
    Manifest(usize),
}

/// The names of the files to load, in order: the base file, and then the incremental ones.
///
/// # Errors
/// If a line is invalid, or names a file in another directory.
pub fn parse_manifest(text: &[u8]) -> Result<Vec<Vec<u8>>, AofError> {
    let (mut base, mut increments) = (None, Vec::new());
    for (number, line) in config_text::lines(text) {
        let words = config_text::words(line).map_err(|_| AofError::Manifest(number))?;
        let field = |name: &[u8]| {
            let pair = words.as_chunks().0.iter().find(|[key, _]| key.eq_ignore_ascii_case(name));
            pair.map(|[_, value]| value.as_slice())
        };
        match (field(b"file").filter(|name| !name.contains(&b'/')), field(b"type")) {
            (Some(name), Some(b"b")) if base.is_none() => base = Some(name.to_vec()),
            (Some(name), Some(b"i")) => increments.push(name.to_vec()),
            (Some(_), Some(b"h")) => {} // history, which the base file includes
            _ => return Err(AofError::Manifest(number)),
        }
    }
    Ok(base.into_iter().chain(increments).collect())
}

/// A streaming decoder of the commands of an append-only file.
#[derive(Debug)]
pub struct CommandReader<R> {
    input: R,
    position: u64,
}

impl<R: BufRead> CommandReader<R> {
    /// Reads commands from `input`, which is at the byte offset `position` of its file.
    pub fn new(input: R, position: u64) -> Self {
        Self { input, position }
    }

    /// The byte offset of the next command.
    pub fn position(&self) -> u64 {
        self.position
    }

    /// The next command, which has at least a name; `None` at the end of the file.
    ///
    /// # Errors
    /// If the file is damaged, incomplete or unreadable.
    pub fn next_command(&mut self) -> Result<Option<Vec<Vec<u8>>>, AofError> {
        while self.input.fill_buf()?.first() == Some(&b'#') {
            self.line()?;
        }
        if self.input.fill_buf()?.is_empty() {
            return Ok(None);
        }
        match self.number(b'*', MAX_ARGS)? {
            0 => Err(AofError::Malformed),
            count => (0..count).map(|_| self.argument()).collect::<Result<_, _>>().map(Some),
        }
    }

    fn line(&mut self) -> Result<Vec<u8>, AofError> {
        let mut line = Vec::new();
        let len = self.input.by_ref().take(MAX_LINE_BYTES).read_until(b'\n', &mut line)? as u64;
        self.position += len;
        match line.last() {
            Some(b'\n') => Ok(line),
            _ if len == MAX_LINE_BYTES => Err(AofError::Malformed),
            _ => Err(AofError::Truncated),
        }
    }

    fn number(&mut self, prefix: u8, max: u64) -> Result<u64, AofError> {
        if self.input.fill_buf()?.first().is_some_and(|first| *first != prefix) {
            return Err(AofError::Malformed);
        }
        let number = unsigned(self.line()?[1..].trim_ascii_end());
        number.filter(|number| *number <= max).ok_or(AofError::Malformed)
    }

    fn argument(&mut self) -> Result<Vec<u8>, AofError> {
        let len = self.number(b'$', MAX_VALUE_BYTES as u64)? + 2;
        let mut bytes = Vec::with_capacity(len.min(4_096) as usize);
        if self.input.by_ref().take(len).read_to_end(&mut bytes)? as u64 != len {
            return Err(AofError::Truncated);
        }
        self.position += len;
        let end = bytes.split_off(bytes.len() - 2);
        if end == b"\r\n" { Ok(bytes) } else { Err(AofError::Malformed) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_cut_of_a_command_is_a_truncation() {
        let file = b"#TS:1\r\n*2\r\n$3\r\nDEL\r\n$1\r\nk\r\n";
        let first = |bytes: &[u8]| CommandReader::new(bytes, 0).next_command();
        assert_eq!(first(file).unwrap().unwrap(), [&b"DEL"[..], b"k"]);
        for len in 8..file.len() {
            assert!(matches!(first(&file[..len]), Err(AofError::Truncated)), "{len}");
        }
        assert!(matches!(first(b"DEL"), Err(AofError::Malformed)));
    }

    #[test]
    fn the_manifest_lists_the_base_first() {
        let text = b"file a seq 1 type h\nfile \"c d\" seq 1 type i\nfile b seq 2 type b\n";
        assert_eq!(parse_manifest(text).unwrap(), [&b"b"[..], b"c d"]);
        assert!(matches!(parse_manifest(b"\nfile ../a seq 1 type b"), Err(AofError::Manifest(2))));
    }
}
