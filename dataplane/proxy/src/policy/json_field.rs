//! Finds one number in a JSON body while it streams, in constant memory.
//!
//! The body may be one document, an array or a sequence of them, or server-sent events with a
//! document each. The last occurrence of the field counts. The syntax is not validated.

#![forbid(unsafe_code)]

const MAX_NUMBER_BYTES: usize = 32;
const DATA_FIELD: &[u8] = b"data:";

/// Scans a body for the number at a path of member names.
#[derive(Debug, Default)]
pub(super) struct JsonField {
    /// The position in the current line; `None` unless the body is an event stream.
    line: Option<Line>,
    document: Document,
    value: Option<u32>,
}

/// A position in a line of an event stream (HTML section 9.2.6).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Line {
    /// Inside the field name of a server-sent event line, of which this many bytes match
    /// [`DATA_FIELD`] so far.
    Name(usize),
    Data,
    OtherField,
    /// A CR has ended the previous line, and an LF may follow.
    AfterCr,
}

#[derive(Debug, Default)]
struct Document {
    /// The number of open objects and arrays.
    depth: usize,
    depth_on_path: usize,
    /// Whether the next JSON string is an object key, not a value. Meaningful only directly inside
    /// an object.
    expects_name: bool,
    /// Whether the most recent JSON object key matches the next segment of the wanted field's path.
    is_name_on_path: bool,
    token: Token,
}

#[derive(Debug, Default)]
enum Token {
    #[default]
    None,
    /// Inside a JSON string. In an object key, `matched` counts the bytes that match the wanted
    /// field's path segment so far; it is `None` for any other string.
    Text { matched: Option<usize>, is_escaped: bool },
    /// Inside the number that is the value of the wanted JSON field. Holds its text so far.
    Number { text: [u8; MAX_NUMBER_BYTES], len: usize, is_quoted: bool },
}

/// Parses a response's reported cost as a number of rate limit tokens. Fractions are rounded up,
/// and large numbers saturate.
pub(super) fn parse_tokens(text: &[u8]) -> Option<u32> {
    let text = str::from_utf8(text).ok()?.trim().trim_matches('"');
    let number: f64 =
        text.parse().ok().filter(|_| text.starts_with(|it: char| it.is_ascii_digit()))?;
    Some(number.ceil() as u32)
}

impl JsonField {
    pub(super) fn new(is_event_stream: bool) -> Self {
        Self { line: is_event_stream.then_some(Line::Name(0)), ..Self::default() }
    }

    /// The last number that was found at the path.
    pub(super) fn value(&self) -> Option<u32> {
        self.value
    }

    /// Scans the next chunk of the body for the number at `path`.
    pub(super) fn read(&mut self, path: &[String], mut data: &[u8]) {
        while let Some((&byte, rest)) = data.split_first() {
            data = rest;
            if self.is_json(byte) {
                self.value = self.document.read(path, byte).or(self.value);
            }
            // Most of a large body is the text of other members.
            if matches!(self.document.token, Token::Text { matched: None, is_escaped: false })
                && matches!(self.line, None | Some(Line::Data))
            {
                let end = data.iter().position(|byte| matches!(byte, b'"' | b'\\' | b'\r' | b'\n'));
                data = &data[end.unwrap_or(data.len())..];
            }
        }
    }

    /// Tracks the line structure of a server-sent event stream, and returns whether `byte` belongs
    /// to a JSON document.
    fn is_json(&mut self, byte: u8) -> bool {
        let Some(line) = &mut self.line else { return true };
        let before = *line;
        *line = match (before, byte) {
            (_, b'\r') => Line::AfterCr,
            (_, b'\n') => Line::Name(0),
            (Line::Name(0), 0xef | 0xbb | 0xbf) => Line::Name(0), // a byte order mark
            (Line::AfterCr, b'd') => Line::Name(1),
            (Line::Name(len), _) if DATA_FIELD[len] == byte => match len + 1 == DATA_FIELD.len() {
                true => Line::Data,
                false => Line::Name(len + 1),
            },
            (Line::Data, _) => Line::Data,
            _ => Line::OtherField,
        };
        if matches!((before, byte), (Line::Name(0), b'\r' | b'\n') | (Line::AfterCr, b'\r')) {
            self.document = Document::default(); // an empty line ends the event
        }
        before == Line::Data
    }
}

impl Document {
    /// Scans one byte of JSON, and returns the number at `path` if this byte ends it.
    fn read(&mut self, path: &[String], byte: u8) -> Option<u32> {
        let name = || path.get(self.depth.wrapping_sub(1)).map_or(&[][..], String::as_bytes);
        let mut found = None;
        match &mut self.token {
            Token::Text { matched, is_escaped: false } if byte == b'"' => {
                (self.is_name_on_path, self.token) = (*matched == Some(name().len()), Token::None);
                return None;
            }
            Token::Text { matched, is_escaped } => {
                *matched = matched.filter(|len| name().get(*len) == Some(&byte)).map(|len| len + 1);
                *is_escaped = !*is_escaped && byte == b'\\';
                return None;
            }
            Token::Number { text, len, .. }
                if matches!(byte, b'0'..=b'9' | b'.' | b'e' | b'E' | b'+' | b'-') =>
            {
                if let Some(free) = text.get_mut(*len) {
                    (*free, *len) = (byte, *len + 1);
                }
                return None;
            }
            Token::Number { text, len, is_quoted: true } => {
                let tokens = parse_tokens(&text[..*len]).filter(|_| byte == b'"');
                self.token = match byte {
                    b'"' => Token::None,
                    _ => Token::Text { matched: None, is_escaped: byte == b'\\' },
                };
                return tokens;
            }
            Token::Number { text, len, is_quoted: false } => {
                (found, self.token) = (parse_tokens(&text[..*len]), Token::None)
            }
            Token::None => {}
        }
        self.begin_token(path.len(), byte);
        found
    }

    fn begin_token(&mut self, path_len: usize, byte: u8) {
        if byte.is_ascii_whitespace() || byte == b':' {
            return;
        }
        let (is_name, is_value_on_path) = (self.expects_name, self.is_name_on_path);
        (self.expects_name, self.is_name_on_path) = (matches!(byte, b'{' | b','), false);
        match byte {
            b'"' if is_value_on_path && self.depth == path_len => {
                self.token = Token::Number { text: [0; MAX_NUMBER_BYTES], len: 0, is_quoted: true };
            }
            b'"' => {
                let is_candidate = is_name && self.depth > 0 && self.depth == self.depth_on_path;
                self.token = Token::Text { matched: is_candidate.then_some(0), is_escaped: false };
            }
            b'{' if self.depth == 0 || is_value_on_path && self.depth < path_len => {
                (self.depth, self.depth_on_path) = (self.depth + 1, self.depth + 1);
            }
            b'{' | b'[' if self.depth > 0 => self.depth += 1,
            b'}' | b']' => {
                self.depth = self.depth.saturating_sub(1);
                self.depth_on_path = self.depth_on_path.min(self.depth);
            }
            b'0'..=b'9' if is_value_on_path && self.depth == path_len => {
                self.token =
                    Token::Number { text: [byte; MAX_NUMBER_BYTES], len: 1, is_quoted: false };
            }
            _ => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(is_event_stream: bool, body: &str, expected: Option<u32>) {
        let path = ["usage", "total"].map(String::from);
        for piece in [1, 2, 7, body.len()] {
            let mut field = JsonField::new(is_event_stream);
            body.as_bytes().chunks(piece).for_each(|data| field.read(&path, data));
            assert_eq!(field.value(), expected, "{body} in pieces of {piece}");
        }
    }

    #[test]
    fn only_the_field_at_the_path_counts() {
        check(false, r#"{"a":[1,{"b":2}],"usage" : {"totals":1,"total": 42,"x":7}}"#, Some(42));
        check(false, r#"{"usage":{"total":5},"text":"\"usage\":{\"total\":9}\\"}"#, Some(5));
        check(false, r#"{"usage":{"total":5},"other":{"usage":{"total":9},"total":8}}"#, Some(5));
        check(false, r#"{"name":"usage","x":{"total":1},"list":["usage",{"total":2}]}"#, None);
        check(false, r#"{"usage":[{"total":1}],"usage":{"total":{"total":2}}}"#, None);
        check(false, r#"{"usage":{"total":-3}} {"usage":{"total":"4\"x"}} {"usage":null}"#, None);
        check(false, r#"{"usage":{"total":"4 }"},"usage":{"total":"17"},"total":"5"}"#, Some(17));
        check(true, "\u{feff}data: {\"usage\":{\"total\":3}}\n\n", Some(3));
    }

    #[test]
    fn numbers_round_up_and_saturate() {
        check(false, r#"{"usage":{"total":1.5}}"#, Some(2));
        check(false, r#"{"usage":{"total":1e3}}"#, Some(1_000));
        check(false, &format!(r#"{{"usage":{{"total":{}}}}}"#, "9".repeat(50)), Some(u32::MAX));
    }

    #[test]
    fn the_last_document_with_the_field_counts() {
        check(false, "{\"usage\":{\"total\":1}}\n{\"usage\":{\"total\":2}}\n{}\n", Some(2));
        check(false, r#"[{"usage":{"total":1}},{"usage":{"total":2}}]"#, Some(2));
        for end in ["\n", "\r\n", "\r"] {
            let events = "data: {\"usage\":null}\n\ndata: {\"broken\n\n: {\"usage\":{\"total\":1}}\n\
                event: end\ndata: {\"usage\":\ndata:{\"total\":30}}\n\nid: {\"usage\":{\"total\":2}}\n\
                data: [DONE]\n\n";
            check(true, &events.replace('\n', end), Some(30));
        }
    }
}
