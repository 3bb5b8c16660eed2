//! Errors and warnings with their source locations.

use std::fmt;
use std::sync::Arc;

/// The file name reported for documents that `--proxy` generates.
pub const PROXY_FLAG: &str = "--proxy";

/// A position in a file. Lines and columns count from 1; line 0 denotes the whole file.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct SourceLocation {
    /// File name as the user gave it.
    pub file: Arc<str>,
    /// Line number.
    pub line: u32,
    /// Column, in characters.
    pub column: u32,
}

/// A value with its source location.
#[derive(Clone, Debug)]
pub struct Spanned<T> {
    /// The parsed value, without its location.
    pub value: T,
    /// Source location of the value.
    pub location: SourceLocation,
}

/// An error or warning about a user's document.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Diagnostic {
    /// The position that the message refers to.
    pub location: SourceLocation,
    /// The message, which names the field and the expected value.
    pub text: String,
}

impl SourceLocation {
    /// The location that denotes a whole file.
    #[must_use]
    pub fn file(name: &str) -> Self {
        Self { file: name.into(), line: 0, column: 0 }
    }
}

impl Diagnostic {
    /// Creates a diagnostic. Control characters are escaped, so that it stays on one line.
    #[must_use]
    pub fn new(location: &SourceLocation, text: impl Into<String>) -> Self {
        let mut text = text.into();
        if text.contains(char::is_control) {
            let escape_control = |c: char| match c.is_control() {
                true => c.escape_default().to_string(),
                false => c.into(),
            };
            text = text.chars().map(escape_control).collect();
        }
        Self { location: location.clone(), text }
    }
}

impl fmt::Display for SourceLocation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.line {
            0 => write!(f, "{}", self.file),
            line => write!(f, "{}:{line}:{}", self.file, self.column),
        }
    }
}

impl fmt::Display for Diagnostic {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.location, self.text)
    }
}
