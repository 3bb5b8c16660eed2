//! Splits the text of Redis configuration files and append-only manifests into words.
#![forbid(unsafe_code)]

/// Maximum size of one configuration file, ACL file or manifest.
pub const MAX_FILE_BYTES: usize = 16 << 20;

/// A line has an open quote, or a closing quote that no space follows.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("unbalanced quotes")]
pub struct QuoteError;

/// The lines of `text` with their numbers, without a byte order mark, blank lines and comments.
pub fn lines(text: &[u8]) -> impl Iterator<Item = (usize, &[u8])> {
    let text = text.strip_prefix(b"\xef\xbb\xbf").unwrap_or(text);
    let all = (1..).zip(text.split(|byte| *byte == b'\n').map(<[u8]>::trim_ascii));
    all.filter(|(_, line)| line.first().is_some_and(|first| *first != b'#'))
}

/// Extracts the password from a file's text: the first line, without the byte order mark that some
/// editors add.
pub fn first_line(text: &str) -> &str {
    let text = text.strip_prefix('\u{feff}').unwrap_or(text);
    text.split(['\r', '\n']).next().unwrap_or("")
}

/// Formats a word so that [`words`] reads it back: in quotes, unless it needs none.
pub fn quoted(word: &[u8]) -> String {
    let is_plain = |byte: &u8| byte.is_ascii_graphic() && !b"\"'\\".contains(byte);
    let escape = |byte: &u8| match is_plain(byte) || *byte == b' ' {
        true => char::from(*byte).to_string(),
        false => format!("\\x{byte:02x}"),
    };
    let text: String = word.iter().map(escape).collect();
    if !word.is_empty() && word.iter().all(is_plain) { text } else { format!("\"{text}\"") }
}

/// Splits a line at white space, with the quotes and escapes of Redis.
///
/// # Errors
/// See [`QuoteError`].
pub fn words(mut line: &[u8]) -> Result<Vec<Vec<u8>>, QuoteError> {
    let mut words = Vec::new();
    loop {
        line = line.trim_ascii_start();
        if line.is_empty() {
            return Ok(words);
        }
        let is_end = |byte: &u8| byte.is_ascii_whitespace() || b"\"'".contains(byte);
        let (plain, rest) = line.split_at(line.iter().position(is_end).unwrap_or(line.len()));
        let mut word = plain.to_vec();
        line = match rest {
            [quote @ (b'"' | b'\''), rest @ ..] => unquote(*quote, rest, &mut word)
                .filter(|after| after.first().is_none_or(u8::is_ascii_whitespace))
                .ok_or(QuoteError)?,
            rest => rest,
        };
        words.push(word);
    }
}

/// Decodes `text`, which follows an opening `quote`, into `word`. Returns the text after the closing
/// quote, or `None` if there is no such quote.
///
/// Double quotes allow escapes such as `\n` and `\x00`, and single quotes only `\'`.
pub fn unquote<'a>(quote: u8, mut text: &'a [u8], word: &mut Vec<u8>) -> Option<&'a [u8]> {
    let digit = |byte: &u8| char::from(*byte).to_digit(16).map(|digit| digit as u8);
    loop {
        let (byte, len) = match (quote, text) {
            (_, []) => return None,
            (_, [end, rest @ ..]) if *end == quote => return Some(rest),
            (b'"', [b'\\', escaped, rest @ ..]) => {
                let hex = rest.first().and_then(digit).zip(rest.get(1).and_then(digit));
                match (escaped, hex) {
                    (b'x', Some((high, low))) => (high << 4 | low, 4),
                    (b'n', _) => (b'\n', 2),
                    (b'r', _) => (b'\r', 2),
                    (b't', _) => (b'\t', 2),
                    (b'b', _) => (0x08, 2),
                    (b'a', _) => (0x07, 2),
                    (other, _) => (*other, 2),
                }
            }
            (b'\'', [b'\\', b'\'', ..]) => (b'\'', 2),
            (_, [byte, ..]) => (*byte, 1),
        };
        word.push(byte);
        text = &text[len..];
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_quoted_word_is_read_back() {
        for word in [Vec::new(), b"plain".to_vec(), b"a b".to_vec(), (0..=255).collect()] {
            assert_eq!(words(quoted(&word).as_bytes()), Ok(vec![word]));
        }
    }

    #[test]
    fn quotes_and_escapes_are_those_of_redis() {
        let split = words(br#"a "b \x41\n\"" 'c\'\n' "" d"e f""#).unwrap();
        assert_eq!(split, [&b"a"[..], b"b A\n\"", b"c'\\n", b"", b"de f"]);
        for line in [&b"a \"b"[..], b"'a'b", b"\"a\\"] {
            assert_eq!(words(line), Err(QuoteError));
        }
        let text = b"\xef\xbb\xbf# comment\r\n\r\n  port 1 \r\n";
        assert_eq!(Vec::from_iter(lines(text)), [(3, &b"port 1"[..])]);
    }
}
