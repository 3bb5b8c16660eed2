//! Inline requests: one line, split at white space, with quotes as in a shell.
//!
//! Owns the quoting rules of Valkey's `sdssplitargs`: a word can have quoted parts. Never copies a
//! line without quotes.

use shards::command::Span;
use store::config_text;

/// A quote was opened and never closed.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Unbalanced;

/// The arguments of an inline (space-separated) Redis command with quotes and escapes resolved:
/// their concatenated bytes, and the position of each.
type Unquoted = (Vec<u8>, Vec<Span>);

/// Splits an inline request into arguments, whose positions, shifted by `offset`, go to `spans`. A
/// line with quotes is instead returned as a copy with its quotes and escapes resolved.
pub(super) fn split(
    line: &[u8],
    offset: usize,
    spans: &mut Vec<Span>,
) -> Result<Option<Unquoted>, Unbalanced> {
    if line.iter().any(|byte| matches!(byte, b'"' | b'\'')) {
        return unquote(line).map(Some);
    }
    let mut at = 0;
    for word in line.split(|byte| is_space(*byte)) {
        if !word.is_empty() {
            spans.push(Span { start: (offset + at) as u32, len: word.len() as u32 });
        }
        at += word.len() + 1;
    }
    Ok(None)
}

/// Whether a byte separates arguments: C's `isspace`, or the NUL byte that ends a line for Redis.
fn is_space(byte: u8) -> bool {
    matches!(byte, b' ' | b'\t' | b'\n' | b'\r' | 0x0b | 0x0c | 0)
}

fn unquote(line: &[u8]) -> Result<Unquoted, Unbalanced> {
    let (mut bytes, mut spans) = (Vec::with_capacity(line.len()), Vec::new());
    let mut rest = line;
    loop {
        while let [first, tail @ ..] = rest
            && is_space(*first)
        {
            rest = tail;
        }
        if rest.is_empty() {
            return Ok((bytes, spans));
        }
        let start = bytes.len();
        rest = word(rest, &mut bytes)?;
        spans.push(Span { start: start as u32, len: (bytes.len() - start) as u32 });
    }
}

/// Appends one argument of an inline request to `bytes`, with its quotes and escapes resolved, and
/// returns the rest of the line.
fn word<'a>(mut rest: &'a [u8], bytes: &mut Vec<u8>) -> Result<&'a [u8], Unbalanced> {
    loop {
        match rest {
            [] => return Ok(rest),
            [first, ..] if is_space(*first) => return Ok(rest),
            [quote @ (b'"' | b'\''), tail @ ..] => {
                rest = config_text::unquote(*quote, tail, bytes).ok_or(Unbalanced)?;
            }
            [first, tail @ ..] => {
                bytes.push(*first);
                rest = tail;
            }
        }
    }
}
