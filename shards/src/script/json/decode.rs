//! Decodes JSON into Lua values.

#![forbid(unsafe_code)]

use super::{DEPTH_MAX, Options};
use crate::script::arguments::Failed;
use crate::script::stack::Builder;
use crate::script::steps;

/// Parses `text`, which must hold exactly one JSON value, and pushes that value. `string` is a
/// buffer.
pub(super) fn decode(
    text: &[u8],
    options: Options,
    stack: &mut Builder,
    string: &mut Vec<u8>,
) -> Result<(), Failed> {
    /// The memory of Lua's values for each byte of text. Their small allocations cannot be refused.
    const EXPANSION: usize = 3;

    if text.len() >= 2 && text[..2].contains(&0) {
        return Err("JSON parser does not support UTF-16 or UTF-32".into());
    }
    if crate::script::engine::lacks_room_for_copy(EXPANSION * text.len()) {
        return Err(crate::script::engine::NO_MEMORY.into());
    }
    steps::spend(steps::of_bytes(text.len()))?;

    let mut reader = Reader { text, at: 0, depth: 0, options, string };
    let first = reader.next();
    reader.value(stack, first)?;
    match reader.next() {
        (Token::End, _) => Ok(()),
        found => Err(unexpected("the end", &found)),
    }
}

#[derive(Clone, Copy)]
enum Token {
    Symbol(u8),
    /// A string, whose bytes are in [`Reader::string`] until the next token is read.
    String,
    Number(f64),
    Boolean(bool),
    Null,
    End,
    Error(&'static str),
}

/// A token and its byte offset.
type Placed = (Token, usize);

fn unexpected(expected: &str, (token, at): &Placed) -> Failed {
    let found = match token {
        Token::Symbol(b'{') => "T_OBJ_BEGIN",
        Token::Symbol(b'}') => "T_OBJ_END",
        Token::Symbol(b'[') => "T_ARR_BEGIN",
        Token::Symbol(b']') => "T_ARR_END",
        Token::Symbol(b':') => "T_COLON",
        Token::Symbol(_) => "T_COMMA",
        Token::String => "T_STRING",
        Token::Number(_) => "T_NUMBER",
        Token::Boolean(_) => "T_BOOLEAN",
        Token::Null => "T_NULL",
        Token::End => "T_END",
        Token::Error(reason) => reason,
    };
    Failed::Message(format!("Expected {expected} but found {found} at character {}", at + 1))
}

struct Reader<'a> {
    text: &'a [u8],
    at: usize,
    depth: u32,
    options: Options,
    string: &'a mut Vec<u8>,
}

impl Reader<'_> {
    /// Parses the JSON value that begins with the token `first`, and pushes it onto the Lua stack.
    fn value(&mut self, stack: &mut Builder, first: Placed) -> Result<(), Failed> {
        match first.0 {
            Token::String => stack.push_string(self.string),
            Token::Number(number) => stack.push_number(number),
            Token::Boolean(yes) => stack.push_boolean(yes),
            Token::Null => stack.push_null(),
            Token::Symbol(b'{') => self.object(stack)?,
            Token::Symbol(b'[') => self.array(stack)?,
            _ => return Err(unexpected("value", &first)),
        }
        Ok(())
    }

    fn descend(&mut self) -> Result<(), Failed> {
        self.depth += 1;
        if self.depth <= self.options.decode_depth.min(DEPTH_MAX) {
            return Ok(());
        }
        let (depth, at) = (self.depth, self.at);
        Err(format!("Found too many nested data structures ({depth}) at character {at}").into())
    }

    fn object(&mut self, stack: &mut Builder) -> Result<(), Failed> {
        self.descend()?;
        stack.push_table()?;
        let mut token = self.next();
        if !matches!(token.0, Token::Symbol(b'}')) {
            loop {
                let (Token::String, _) = token else {
                    return Err(unexpected("object key string", &token));
                };
                stack.push_string(self.string);
                let colon = self.next();
                if !matches!(colon.0, Token::Symbol(b':')) {
                    return Err(unexpected("colon", &colon));
                }
                let first = self.next();
                self.value(stack, first)?;
                stack.set_field()?;
                let after = self.next();
                match after.0 {
                    Token::Symbol(b'}') => break,
                    Token::Symbol(b',') => token = self.next(),
                    _ => return Err(unexpected("comma or object end", &after)),
                }
            }
        }
        self.depth -= 1;
        Ok(())
    }

    fn array(&mut self, stack: &mut Builder) -> Result<(), Failed> {
        self.descend()?;
        stack.push_table()?;
        let mut token = self.next();
        if !matches!(token.0, Token::Symbol(b']')) {
            for index in 1.. {
                self.value(stack, token)?;
                stack.set_element(index)?;
                let after = self.next();
                match after.0 {
                    Token::Symbol(b']') => break,
                    Token::Symbol(b',') => token = self.next(),
                    _ => return Err(unexpected("comma or array end", &after)),
                }
            }
        }
        self.depth -= 1;
        Ok(())
    }

    /// Returns the byte at `at`, or 0 past the end like a C string.
    fn byte(&self, at: usize) -> u8 {
        self.text.get(at).copied().unwrap_or(0)
    }

    fn next(&mut self) -> Placed {
        while matches!(self.byte(self.at), b' ' | b'\t' | b'\n' | b'\r') {
            self.at += 1;
        }
        let start = self.at;
        let rest = &self.text[start.min(self.text.len())..];
        let token = match self.byte(start) {
            0 => Token::End,
            symbol @ (b'{' | b'}' | b'[' | b']' | b',' | b':') => {
                self.word(1, Token::Symbol(symbol))
            }
            b'"' => return self.string(start),
            b'-' | b'0'..=b'9' if self.options.decode_invalid || !is_invalid_number(rest) => {
                self.number(rest)
            }
            b'-' | b'0'..=b'9' => Token::Error("invalid number"),
            _ if rest.starts_with(b"true") => self.word(4, Token::Boolean(true)),
            _ if rest.starts_with(b"false") => self.word(5, Token::Boolean(false)),
            _ if rest.starts_with(b"null") => self.word(4, Token::Null),
            b'+' | b'i' | b'I' | b'n' | b'N'
                if self.options.decode_invalid && is_invalid_number(rest) =>
            {
                self.number(rest)
            }
            _ => Token::Error("invalid token"),
        };
        (token, start)
    }

    fn word(&mut self, len: usize, token: Token) -> Token {
        self.at += len;
        token
    }

    fn number(&mut self, text: &[u8]) -> Token {
        match read_number(text) {
            Some((number, len)) => {
                self.at += len;
                Token::Number(number)
            }
            None => Token::Error("invalid number"),
        }
    }

    /// Reads the string at `start`. An error token carries the offset of the bad byte.
    fn string(&mut self, start: usize) -> Placed {
        self.at += 1;
        self.string.clear();
        loop {
            let byte = self.byte(self.at);
            let escaped = match byte {
                b'"' => break,
                0 => return (Token::Error("unexpected end of string"), self.at),
                b'\\' => match self.byte(self.at + 1) {
                    same @ (b'"' | b'\\' | b'/') => same,
                    b'b' => 8,
                    b'f' => 12,
                    b'n' => b'\n',
                    b'r' => b'\r',
                    b't' => b'\t',
                    b'u' => match self.unicode() {
                        Some(character) => {
                            self.string
                                .extend_from_slice(character.encode_utf8(&mut [0; 4]).as_bytes());
                            continue;
                        }
                        None => return (Token::Error("invalid unicode escape code"), self.at),
                    },
                    _ => return (Token::Error("invalid escape code"), self.at),
                },
                _ => {
                    let rest = &self.text[self.at..];
                    let end = rest.iter().position(|byte| matches!(byte, b'"' | b'\\' | 0));
                    let plain = &rest[..end.unwrap_or(rest.len())];
                    self.string.extend_from_slice(plain);
                    self.at += plain.len();
                    continue;
                }
            };
            self.string.push(escaped);
            self.at += 2;
        }
        self.at += 1;
        (Token::String, start)
    }

    /// Reads a `\uXXXX` escape, or a surrogate pair of two.
    fn unicode(&mut self) -> Option<char> {
        let unit = |at: usize| -> Option<u32> {
            let digits = self.text.get(at + 2..at + 6)?;
            let is_escape = self.text[at..].starts_with(b"\\u");
            let valid = is_escape && digits.iter().all(u8::is_ascii_hexdigit);
            u32::from_str_radix(std::str::from_utf8(digits).ok()?, 16).ok().filter(|_| valid)
        };
        let first = unit(self.at)?;
        if !(0xD800..0xE000).contains(&first) {
            self.at += 6;
            return char::from_u32(first);
        }
        let second = unit(self.at + 6).filter(|low| (0xDC00..0xE000).contains(low))?;
        if first >= 0xDC00 {
            return None;
        }
        self.at += 12;
        char::from_u32(0x10000 + ((first & 0x3FF) << 10) + (second & 0x3FF))
    }
}

/// Whether `text` starts with a number that `strtod` accepts but JSON does not.
fn is_invalid_number(text: &[u8]) -> bool {
    if text.starts_with(b"+") {
        return true;
    }
    let text = text.strip_prefix(b"-").unwrap_or(text);
    let starts = |word: &[u8]| text.get(..3).is_some_and(|part| part.eq_ignore_ascii_case(word));
    match text {
        [b'0', b'x' | b'X' | b'0'..=b'9', ..] => true,
        _ => starts(b"inf") || starts(b"nan"),
    }
}

/// Parses a leading number like `strtod`, and returns it with its length.
fn read_number(text: &[u8]) -> Option<(f64, usize)> {
    let sign = usize::from(matches!(text.first(), Some(b'-' | b'+')));
    let negative = text.first() == Some(&b'-');
    let rest = &text[sign..];
    let signed = |number: f64| if negative { -number } else { number };
    let words = [("infinity", f64::INFINITY), ("inf", f64::INFINITY), ("nan", f64::NAN)];
    for (word, value) in
        words.into_iter().filter(|_| rest.first().is_some_and(u8::is_ascii_alphabetic))
    {
        if rest.get(..word.len()).is_some_and(|part| part.eq_ignore_ascii_case(word.as_bytes())) {
            return Some((signed(value), sign + word.len()));
        }
    }
    let count = |text: &[u8], is: fn(&u8) -> bool| text.iter().take_while(|byte| is(byte)).count();
    if rest.starts_with(b"0x") || rest.starts_with(b"0X") {
        let digits = count(&rest[2..], u8::is_ascii_hexdigit);
        if digits > 0 {
            let value = rest[2..2 + digits].iter().fold(0.0, |value, digit| {
                value * 16.0 + f64::from(char::from(*digit).to_digit(16).unwrap_or(0))
            });
            return Some((signed(value), sign + 2 + digits));
        }
    }
    let mut len = count(rest, u8::is_ascii_digit);
    let mut digits = len;
    if rest.get(len) == Some(&b'.') {
        let decimals = count(&rest[len + 1..], u8::is_ascii_digit);
        digits += decimals;
        len += 1 + decimals;
    }
    if digits == 0 {
        return None;
    }
    if matches!(rest.get(len), Some(b'e' | b'E')) {
        let sign = usize::from(matches!(rest.get(len + 1), Some(b'-' | b'+')));
        let exponent = count(rest.get(len + 1 + sign..)?, u8::is_ascii_digit);
        if exponent > 0 {
            len += 1 + sign + exponent;
        }
    }
    let value: f64 = std::str::from_utf8(&rest[..len]).ok()?.parse().ok()?;
    Some((signed(value), sign + len))
}
