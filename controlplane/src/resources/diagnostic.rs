//! What is wrong, and where; and which word was probably meant.

use std::fmt;
use std::sync::Arc;

/// The file name reported for documents that `--proxy` generates.
pub const PROXY_FLAG: &str = "--proxy";

/// A place in a file; lines and columns count from 1, and 0 is the file as a whole.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct SourceLocation {
    /// As the operator named it.
    pub file: Arc<str>,
    /// In lines.
    pub line: u32,
    /// In characters.
    pub column: u32,
}

/// A value and where it stands.
#[derive(Clone, Debug)]
pub struct Spanned<T> {
    /// The value.
    pub value: T,
    /// Where it stands.
    pub location: SourceLocation,
}

/// One thing that is wrong. The operator is to blame, and the text says what was expected.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Diagnostic {
    /// Where.
    pub location: SourceLocation,
    /// The field and what is wrong with it.
    pub text: String,
}

impl SourceLocation {
    /// A file as a whole.
    #[must_use]
    pub fn file(name: &str) -> Self {
        Self { file: name.into(), line: 0, column: 0 }
    }
}

impl Diagnostic {
    /// What is wrong at a place. Words of the file may be anything: it stays one line.
    #[must_use]
    pub fn new(location: &SourceLocation, text: impl Into<String>) -> Self {
        let mut text = text.into();
        if text.contains(char::is_control) {
            let shown = |c: char| match c.is_control() {
                true => c.escape_default().to_string(),
                false => c.into(),
            };
            text = text.chars().map(shown).collect();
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
