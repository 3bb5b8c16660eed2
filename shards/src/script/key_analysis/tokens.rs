//! A Lua tokenizer (Lua 5.1 manual, section 2.1), just precise enough for the key analysis.

#![forbid(unsafe_code)]

/// A Lua token.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Token<'a> {
    /// A name or a keyword.
    Name(&'a [u8]),
    /// The contents of a quoted string without escapes.
    Text(&'a [u8]),
    /// A string with escapes or long brackets, whose value is not decoded.
    OtherText,
    /// The source text of a number.
    Number(&'a [u8]),
    /// An operator or a bracket.
    Symbol(&'a [u8]),
}

impl Token<'_> {
    /// Whether the token is the name, keyword or symbol `text`.
    pub(super) fn is(&self, text: &str) -> bool {
        matches!(self, Self::Name(word) | Self::Symbol(word) if *word == text.as_bytes())
    }
}

/// Tokenizes Lua source. Returns `None` for an invalid or unterminated token.
pub(super) fn tokens(text: &[u8]) -> Option<Vec<Token<'_>>> {
    let mut tokens = Vec::new();
    let mut at = 0;
    while let Some(byte) = text.get(at) {
        let rest = &text[at..];
        let len = match byte {
            b' ' | b'\t' | b'\r' | b'\n' | 11 | 12 => 1,
            b'-' if rest.starts_with(b"--") => comment(rest)?,
            b'a'..=b'z' | b'A'..=b'Z' | b'_' => {
                let len = run(rest, |byte| byte.is_ascii_alphanumeric() || byte == b'_');
                tokens.push(Token::Name(&rest[..len]));
                len
            }
            b'0'..=b'9' => {
                let len = number(rest);
                tokens.push(Token::Number(&rest[..len]));
                len
            }
            b'\'' | b'"' => {
                let len = quoted(rest)?;
                let inside = &rest[1..len - 1];
                let plain = !inside.contains(&b'\\');
                tokens.push(if plain { Token::Text(inside) } else { Token::OtherText });
                len
            }
            b'[' if long_bracket(rest).is_some() => {
                tokens.push(Token::OtherText);
                long(rest)?
            }
            _ => {
                let len = symbol(rest)?;
                tokens.push(Token::Symbol(&rest[..len]));
                len
            }
        };
        at += len;
    }
    Some(tokens)
}

fn run(text: &[u8], belongs: impl Fn(u8) -> bool) -> usize {
    text.iter().position(|byte| !belongs(*byte)).unwrap_or(text.len())
}

fn number(text: &[u8]) -> usize {
    let mut len = run(text, |byte| byte.is_ascii_alphanumeric() || byte == b'.');
    let signed = matches!(text.get(len), Some(b'+' | b'-'));
    if signed && text[len - 1].eq_ignore_ascii_case(&b'e') && !text.starts_with(b"0x") {
        len += 1 + run(&text[len + 1..], |byte| byte.is_ascii_alphanumeric());
    }
    len
}

/// The length of the quoted Lua string at the start of `text`, including its quotes.
fn quoted(text: &[u8]) -> Option<usize> {
    let mut at = 1;
    loop {
        match text.get(at)? {
            b'\\' => at += 2,
            b'\n' => return None,
            byte if *byte == text[0] => return Some(at + 1),
            _ => at += 1,
        }
    }
}

/// Returns the level (number of `=`) of the long bracket at the start of `text`.
fn long_bracket(text: &[u8]) -> Option<usize> {
    let level = run(&text[1..], |byte| byte == b'=');
    (text.get(level + 1) == Some(&b'[')).then_some(level)
}

/// The length of the Lua long string (`[[...]]`) at the start of `text`, including its brackets.
fn long(text: &[u8]) -> Option<usize> {
    let level = long_bracket(text)?;
    let end = [b"]".as_slice(), &vec![b'='; level], b"]"].concat();
    let inside = &text[level + 2..];
    let len = inside.windows(end.len()).position(|part| part == end)?;
    Some(level + 2 + len + end.len())
}

fn comment(text: &[u8]) -> Option<usize> {
    let inside = &text[2..];
    if inside.first() == Some(&b'[') && long_bracket(inside).is_some() {
        return Some(2 + long(inside)?);
    }
    Some(run(text, |byte| byte != b'\n'))
}

fn symbol(text: &[u8]) -> Option<usize> {
    let known = ["...", "..", "==", "~=", "<=", ">="];
    if let Some(symbol) = known.iter().find(|symbol| text.starts_with(symbol.as_bytes())) {
        return Some(symbol.len());
    }
    b"+-*/%^#<>=(){}[];:,.".contains(&text[0]).then_some(1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tokenizes_lua() {
        let text = b"local a = 1e-3 -- x\n --[[ y\n]] ..'b\\n' [==[ ]] ]==] ~= \"c\"";
        let expect = [
            Token::Name(b"local"),
            Token::Name(b"a"),
            Token::Symbol(b"="),
            Token::Number(b"1e-3"),
            Token::Symbol(b".."),
            Token::OtherText,
            Token::OtherText,
            Token::Symbol(b"~="),
            Token::Text(b"c"),
        ];
        assert_eq!(tokens(text).unwrap(), expect);
        for wrong in ["'a", "[[a", "--[[a", "a ? b", "'a\nb'", "'\\"] {
            assert_eq!(tokens(wrong.as_bytes()), None, "{wrong}");
        }
    }
}
