//! Detects Unicode lookalikes of YAML punctuation and whitespace. Pasted from a web page or chat,
//! they cause errors that are invisible in an editor.

use std::sync::Arc;

use super::diagnostic::{Diagnostic, SourceLocation};
use super::syntax::SYNTAX;
use super::tree::{Mark, Node, Value};

/// Invisible or space-like Unicode characters that are almost never intended in YAML, each with its
/// name for error messages.
const BLANKS: [(char, &str); 13] = [
    ('\u{a0}', "a non-breaking space"),
    ('\u{2007}', "a figure space"),
    ('\u{202f}', "a narrow non-breaking space"),
    ('\u{200b}', "a zero-width space"),
    ('\u{3000}', "an ideographic space"),
    ('\u{85}', "a next-line character"),
    ('\u{2028}', "a line separator"),
    ('\u{ad}', "a soft hyphen"),
    ('\u{200e}', "a left-to-right mark"),
    ('\u{200f}', "a right-to-left mark"),
    ('\u{2060}', "a word joiner"),
    ('\u{200d}', "a zero-width joiner"),
    ('\u{feff}', "a byte-order mark"),
];

/// Unicode characters that look like YAML punctuation but are not, such as typographic quotes, each
/// with its name for error messages.
const SIGNS: [(char, &str); 13] = [
    ('“', "a typographic quote"),
    ('”', "a typographic quote"),
    ('„', "a typographic quote"),
    ('‘', "a typographic quote"),
    ('’', "a typographic quote"),
    ('–', "an en dash"),
    ('—', "an em dash"),
    ('‑', "a non-breaking hyphen"),
    ('−', "a minus sign"),
    ('：', "a full-width colon"),
    ('，', "a full-width comma"),
    ('＃', "a full-width number sign"),
    ('…', "an ellipsis"),
];

/// The column and description of the first character in `line` that is listed in `known`.
fn first_in(line: &str, known: &[(char, &str)]) -> Option<(usize, String)> {
    // Characters in comments cause no errors.
    let code = line.split(" #").next().filter(|_| !line.starts_with('#'))?;
    let named = |(n, c): (usize, char)| {
        let (_, name) = known.iter().find(|(one, _)| *one == c)?;
        Some((n + 1, format!("{name} (U+{:04X})", u32::from(c))))
    };
    code.chars().enumerate().find_map(named)
}

/// Adds a note about Unicode lookalikes of YAML syntax to the errors on the same line. If no error
/// is on such a line, reports the first invisible character as a separate error.
pub(super) fn explain(file: &Arc<str>, text: &str, errors: &mut Vec<Diagnostic>) {
    if errors.is_empty() || text.is_ascii() {
        return;
    }
    let lines: Vec<&str> = text.lines().collect();
    let mut explained = false;
    for error in errors.iter_mut() {
        let found = |back: usize| {
            let line = lines.get((error.location.line as usize).checked_sub(1 + back)?)?;
            first_in(line, &BLANKS).or_else(|| first_in(line, &SIGNS))
        };
        let (own, before) = (found(0), found(1));
        if let Some((column, what)) = own {
            error.text += &format!("; column {column} has {what}: write a plain one");
            explained = true;
        } else if let Some((_, what)) = before.filter(|_| error.text.starts_with(SYNTAX)) {
            // The parser reports a wrong dash on the following line.
            error.text += &format!("; the line before has {what}: write a plain one");
            explained = true;
        }
    }
    let first = || lines.iter().zip(1..).find_map(|(line, n)| Some((n, first_in(line, &BLANKS)?)));
    if !explained && let Some((line, (column, what))) = first() {
        let location = SourceLocation { file: file.clone(), line, column: column as u32 };
        errors.push(Diagnostic::new(&location, format!("{what}, not a plain one")));
    }
}

/// Collects the position and opening quote of each string in typographic quotes.
pub(super) fn quoted(document: &Node, found: &mut Vec<(Mark, char)>) {
    if let Value::Text(text) = &document.value {
        let (first, last) = (text.chars().next(), text.chars().next_back());
        if let Some(first) = first.filter(|first| "“”„‘’".contains(*first))
            && last.is_some_and(|last| "“”‘’".contains(last))
        {
            found.push((document.at, first));
        }
    }
    document.items().iter().for_each(|item| quoted(item, found));
    document.entries().iter().for_each(|entry| quoted(&entry.value, found));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lookalikes_in_comments_are_ignored() {
        let found = |line| first_in(line, &SIGNS).map(|(column, _)| column);
        assert_eq!(found("name: “shop”"), Some(7));
        assert_eq!(found("name: Shop # as in “shop”"), None);
        assert_eq!(found("# “shop”"), None);
    }
}
