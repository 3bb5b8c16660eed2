//! Finds the `{{NAME}}` placeholders in a text, and parses the built-in names.

use std::ops::RangeInclusive;

use super::TemplateError;

/// Maximum length of the text that an error message quotes.
const MAX_EXCERPT_BYTES: usize = 40;

/// A stretch of a template.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Piece<'a> {
    Text(&'a [u8]),
    /// The name between the braces, without surrounding spaces.
    Name(String),
}

/// A placeholder that needs no `--data`.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Placeholder {
    Seq,
    Uuid,
    /// A range within that of `i64` and `u64` together, with at most 2^64 numbers.
    Random(RangeInclusive<i128>),
}

impl Placeholder {
    /// Parses a built-in name. Returns `None` for other names.
    pub(super) fn parse(name: &str) -> Result<Option<Self>, TemplateError> {
        let Some(bounds) = name.strip_prefix("random:") else {
            return Ok(match name {
                "seq" => Some(Self::Seq),
                "uuid" => Some(Self::Uuid),
                _ => None,
            });
        };
        let allowed = i128::from(i64::MIN)..=i128::from(u64::MAX);
        let number = |text: &str| text.trim().parse::<i128>().ok().filter(|n| allowed.contains(n));
        match bounds.split_once(':').and_then(|(min, max)| number(min).zip(number(max))) {
            Some((min, max)) if u64::try_from(max - min).is_ok() => {
                Ok(Some(Self::Random(min..=max)))
            }
            _ => Err(TemplateError::InvalidRange(name.replace(char::is_control, "?"))),
        }
    }
}

fn find(text: &[u8], pair: &[u8; 2]) -> Option<usize> {
    text.windows(2).position(|window| window == pair)
}

/// Splits a template into text and names. Of more than two braces the inner ones count, so that a
/// placeholder can touch the braces of JSON.
pub(super) fn split(mut rest: &[u8]) -> Result<Vec<Piece<'_>>, TemplateError> {
    let mut pieces = Vec::new();
    while let Some(first) = find(rest, b"{{") {
        let start = first + rest[first..].iter().take_while(|byte| **byte == b'{').count();
        let (text, after) = (&rest[..start - 2], &rest[start..]);
        let Some(length) = find(after, b"}}") else {
            let excerpt = &rest[start - 2..rest.len().min(start + MAX_EXCERPT_BYTES)];
            return Err(TemplateError::Unclosed(
                String::from_utf8_lossy(excerpt).trim_end().into(),
            ));
        };
        pieces.push(Piece::Text(text));
        pieces.push(Piece::Name(String::from_utf8_lossy(&after[..length]).trim().into()));
        rest = &after[length + 2..];
    }
    pieces.push(Piece::Text(rest));
    Ok(pieces)
}

/// Removes the spaces from the placeholders of a URL or path, so that it can be validated as one.
pub(crate) fn mask(url: &str) -> String {
    let piece = |piece| match piece {
        Piece::Text(text) => String::from_utf8_lossy(text).into_owned(),
        Piece::Name(name) => format!("{{{{{}}}}}", name.replace(' ', "_")),
    };
    split(url.as_bytes()).map_or_else(|_| url.into(), |all| all.into_iter().map(piece).collect())
}

/// Fails if `text`, which `place` describes, has a placeholder.
pub(super) fn reject_placeholders(text: &str, place: &'static str) -> Result<(), TemplateError> {
    let Some(start) = text.find("{{") else { return Ok(()) };
    let placeholder = text[start..].split_inclusive("}}").next().unwrap_or_default().into();
    Err(TemplateError::Misplaced { placeholder, place })
}

/// Rejects placeholders before the path of a URL. The connections are opened before the run, and
/// data must never choose the server.
pub(crate) fn check_origin(url: &str) -> Result<(), TemplateError> {
    let start = url.find("://").filter(|_| !url.starts_with('/')).map_or(0, |at| at + "://".len());
    let end = url[start..].find(['/', '?', '#']).map_or(url.len(), |at| start + at);
    reject_placeholders(&url[..end], "the URL's host, port or credentials")
}
