//! Normalizes a pasted schedule expression, and tracks each character's column for errors.
//!
//! Handles whitespace, quotes and Unicode look-alikes of ASCII characters.

use std::fmt;

/// A syntax error in a schedule expression, with its position.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ExpressionError {
    /// The column of the first wrong character, counted from 1.
    pub column: usize,
    /// How many characters are wrong; at least 1.
    pub width: usize,
    /// The error message.
    pub text: String,
}

impl fmt::Display for ExpressionError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "column {}: {}", self.column, self.text)
    }
}

impl std::error::Error for ExpressionError {}

/// An expression normalized to ASCII, with the original column of each byte.
#[derive(Debug)]
pub(crate) struct NormalizedText {
    text: String,
    /// The original column of each byte of the normalized text, plus one entry for the end of the
    /// text.
    columns: Vec<usize>,
}

/// A slice of a normalized schedule expression, with its byte offset for error positions.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Piece<'a> {
    pub(crate) text: &'a str,
    at: usize,
}

/// A syntax error at an offset of the normalized expression.
#[derive(Debug)]
pub(crate) struct Fault {
    at: usize,
    len: usize,
    text: String,
}

impl NormalizedText {
    pub(crate) fn new(expression: &str) -> Self {
        let characters = expression.chars().count();
        let mut read: Vec<(usize, char)> = Vec::with_capacity(characters);
        for (n, c) in expression.chars().enumerate() {
            if let Some(c) = suggestion(c) {
                read.push((n + 1, c));
            }
        }
        // Accept `\*`, as copied from a shell or from Markdown.
        let escapes =
            |at: usize| read[at].1 == '\\' && read.get(at + 1).is_some_and(|n| n.1 == '*');
        let mut kept = Vec::with_capacity(read.len());
        kept.extend((0..read.len()).filter(|at| !escapes(*at)).map(|at| read[at]));
        let mut text = String::with_capacity(expression.len());
        let mut columns = Vec::with_capacity(expression.len() + 1);
        for (column, c) in without_quotes(&kept) {
            text.push(*c);
            columns.resize(text.len(), *column);
        }
        columns.push(columns.last().map_or(characters.max(1), |last| last + 1));
        Self { text, columns }
    }

    pub(crate) fn whole(&self) -> Piece<'_> {
        Piece { text: &self.text, at: 0 }
    }

    /// Maps an error to its columns in the original text.
    pub(crate) fn locate(&self, fault: Fault) -> ExpressionError {
        let column = self.columns[fault.at.min(self.text.len())];
        let last = fault.at + fault.len.max(1) - 1;
        let width = self.columns[last.min(self.text.len())].saturating_sub(column) + 1;
        // Escape control characters, so that the message stays one printable line.
        let escape_control = |c: char| match c.is_control() {
            true => c.escape_default().to_string(),
            false => c.to_string(),
        };
        ExpressionError { column, width, text: fault.text.chars().map(escape_control).collect() }
    }
}

impl<'a> Piece<'a> {
    pub(crate) fn words(self) -> Vec<Piece<'a>> {
        self.split(' ').filter(|word| !word.text.is_empty()).collect()
    }

    pub(crate) fn split(self, separator: char) -> impl Iterator<Item = Piece<'a>> {
        let mut at = self.at;
        self.text.split(separator).map(move |text| {
            let piece = Piece { text, at };
            at += text.len() + separator.len_utf8();
            piece
        })
    }

    pub(crate) fn split_once(self, separator: char) -> Option<(Piece<'a>, Piece<'a>)> {
        let (before, after) = self.text.split_once(separator)?;
        let next = self.at + before.len() + separator.len_utf8();
        Some((Piece { text: before, at: self.at }, Piece { text: after, at: next }))
    }

    /// The trimmed text after `word`.
    pub(crate) fn after(self, word: Piece<'_>) -> Piece<'a> {
        let from = word.at + word.text.len() - self.at;
        let rest = &self.text[from..];
        let blanks = rest.len() - rest.trim_start().len();
        Piece { text: rest.trim(), at: self.at + from + blanks }
    }

    /// Strips a suffix, ignoring ASCII case.
    pub(crate) fn strip_end(self, end: &str) -> Option<Piece<'a>> {
        let cut = self.text.len().checked_sub(end.len())?;
        let (text, tail) = self.text.split_at_checked(cut)?;
        tail.eq_ignore_ascii_case(end).then_some(Piece { text, at: self.at })
    }

    /// Strips a prefix, ignoring ASCII case.
    pub(crate) fn strip_start(self, start: &str) -> Option<Piece<'a>> {
        let (head, text) = self.text.split_at_checked(start.len())?;
        head.eq_ignore_ascii_case(start).then_some(Piece { text, at: self.at + start.len() })
    }

    pub(crate) fn is(self, word: &str) -> bool {
        self.text.eq_ignore_ascii_case(word)
    }

    pub(crate) fn fault(self, text: impl Into<String>) -> Fault {
        Fault { at: self.at, len: self.text.len(), text: text.into() }
    }

    /// An error of the form `expected WHAT, not 'TEXT'`.
    pub(crate) fn expected(self, what: &str) -> Fault {
        match self.text {
            "" => self.fault(format!("expected {what}")),
            text => self.fault(format!("expected {what}, not '{text}'")),
        }
    }
}

/// Maps a look-alike to its ASCII character. Returns `None` for an invisible one.
fn suggestion(c: char) -> Option<char> {
    match c {
        '\u{ad}' | '\u{200b}'..='\u{200f}' | '\u{2060}' | '\u{feff}' => None,
        _ if c.is_whitespace() => Some(' '),
        '\u{2010}'..='\u{2015}' | '\u{2212}' => Some('-'),
        '\u{2217}' | '\u{204e}' | '\u{22c6}' => Some('*'),
        // The full-width forms are in ASCII order.
        '\u{ff01}'..='\u{ff5e}' => char::from_u32(u32::from(c) - 0xfee0),
        _ => Some(c),
    }
}

/// Trims whitespace and enclosing quotes.
fn without_quotes(mut read: &[(usize, char)]) -> &[(usize, char)] {
    const QUOTES: &str = "\"'`\u{2018}\u{2019}\u{201a}\u{201c}\u{201d}\u{201e}\u{ab}\u{bb}";
    loop {
        match read {
            [(_, ' '), rest @ ..] | [rest @ .., (_, ' ')] => read = rest,
            [(_, first), rest @ .., (_, last)]
                if QUOTES.contains(*first) && QUOTES.contains(*last) =>
            {
                read = rest;
            }
            _ => return read,
        }
    }
}
