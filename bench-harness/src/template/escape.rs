//! Escapes the values of a column for their place in a request, so that they stay data.

use std::io::Write;

use super::csv::{CsvError, Table};
use super::{TemplateError, syntax};

/// A place in a request, which decides how values are escaped.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum Place {
    /// Directly after the path's first slash.
    PathStart,
    Path,
    /// The query, or a form body.
    Query,
    Header,
    /// Between the quotes of a JSON string.
    JsonString,
    /// In JSON, outside of strings.
    JsonValue,
    /// A body of another type.
    Verbatim,
    /// A URL or a form body, for a value that is already encoded.
    RawUrl,
    /// [`Place::RawUrl`] directly after the path's first slash, which the value may repeat.
    RawPathStart,
}

impl Place {
    /// The place that applies to `{{raw:NAME}}`.
    pub(super) fn raw(self) -> Self {
        match self {
            Self::PathStart => Self::RawPathStart,
            Self::Path | Self::Query => Self::RawUrl,
            Self::JsonString | Self::JsonValue => Self::Verbatim,
            Self::Header | Self::Verbatim | Self::RawUrl | Self::RawPathStart => self,
        }
    }
}

/// The syntax of a body.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum BodyFormat {
    Json,
    Form,
    Other,
}

impl BodyFormat {
    /// Reads the format from the last `Content-Type` among the header lines of a request.
    pub(super) fn of(headers: &[String]) -> Result<Self, TemplateError> {
        let mut fields = headers.iter().filter_map(|line| line.split_once(':'));
        let value = fields.rfind(|(name, _)| name.eq_ignore_ascii_case("content-type"));
        let media_type = value.and_then(|(_, value)| value.split(';').next()).unwrap_or_default();
        syntax::reject_placeholders(media_type, "the Content-Type of a body with placeholders")?;
        Ok(match media_type.trim().to_ascii_lowercase().as_str() {
            "application/x-www-form-urlencoded" => Self::Form,
            other if other.contains("json") => Self::Json,
            _ => Self::Other,
        })
    }
}

/// A position in a JSON text.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum JsonPosition {
    /// Outside of strings.
    #[default]
    Value,
    String,
    /// Within an escape sequence of a string, of which this number of bytes is missing.
    Escape(u8),
}

impl JsonPosition {
    /// Moves the position past `text`.
    pub(super) fn advance(&mut self, text: &[u8]) {
        for byte in text {
            *self = match (*self, byte) {
                (Self::Value, b'"') => Self::String,
                (Self::String, b'"') => Self::Value,
                (Self::String, b'\\') => Self::Escape(1),
                (Self::Escape(1), b'u') => Self::Escape(4),
                (Self::Escape(1), _) => Self::String,
                (Self::Escape(missing), _) => Self::Escape(missing - 1),
                (same, _) => same,
            };
        }
    }
}

/// The values of one column in all rows, escaped for one place.
#[derive(Debug)]
pub(super) struct Column {
    bytes: Vec<u8>,
    /// The start of each row's value in `bytes`, and the end of the last one.
    offsets: Vec<usize>,
}

impl Column {
    pub(super) fn new(table: &Table, index: usize, place: Place) -> Result<Self, CsvError> {
        let (mut bytes, mut offsets) = (Vec::new(), vec![0]);
        let column = || table.names()[index].clone();
        for (line, value) in table.column(index) {
            let value = value.ok_or_else(|| CsvError::MissingValue { line, column: column() })?;
            if place == Place::Header && value.contains(char::is_control) {
                return Err(CsvError::ControlCharacter { line, column: column() });
            }
            escape(value, place, &mut bytes);
            offsets.push(bytes.len());
        }
        Ok(Self { bytes, offsets })
    }

    pub(super) fn rows(&self) -> usize {
        self.offsets.len() - 1
    }

    pub(super) fn value(&self, row: usize) -> &[u8] {
        &self.bytes[self.offsets[row]..self.offsets[row + 1]]
    }
}

fn escape(value: &str, place: Place, out: &mut Vec<u8>) {
    // Neither writing to a vector nor serializing a string can fail.
    match place {
        Place::Header | Place::Verbatim => out.extend_from_slice(value.as_bytes()),
        // A server would take these as steps through its directories (RFC 3986 section 3.3).
        Place::PathStart | Place::Path if matches!(value, "." | "..") => {
            out.extend(b"%2E".repeat(value.len()))
        }
        Place::RawPathStart => escape(value.strip_prefix('/').unwrap_or(value), Place::RawUrl, out),
        // Even a raw value must not end the request's target.
        Place::RawUrl => {
            for byte in value.bytes() {
                if byte.is_ascii_graphic() && byte != b'#' {
                    out.push(byte);
                } else {
                    let _ = write!(out, "%{byte:02X}");
                }
            }
        }
        Place::PathStart | Place::Path | Place::Query => {
            for byte in value.bytes() {
                if byte.is_ascii_alphanumeric() || b"-._~".contains(&byte) {
                    out.push(byte);
                } else {
                    let _ = write!(out, "%{byte:02X}");
                }
            }
        }
        Place::JsonValue if is_json_scalar(value) => out.extend_from_slice(value.as_bytes()),
        Place::JsonValue => drop(serde_json::to_writer(out, value)),
        Place::JsonString => {
            let quote = out.len();
            let _ = serde_json::to_writer(&mut *out, value);
            out.remove(quote);
            out.pop();
        }
    }
}

fn is_json_scalar(value: &str) -> bool {
    matches!(value, "true" | "false" | "null") || value.parse::<serde_json::Number>().is_ok()
}
