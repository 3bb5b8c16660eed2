//! Rewrites the JSONPath dialect of Redis into RFC 9535 syntax.
//!
//! Redis also accepts any name after a dot (`$.first-name`), a dot before a bracket (`$.[0]`),
//! `VALUE =~ PATTERN` in filters, and comparisons of queries that select several values.

use super::JsonError;

/// Maximum nesting of brackets and parentheses. The query parser backtracks at each level.
const MAX_NESTING: usize = 6;

/// The length of the member name at the start of `text`, after a dot.
pub(super) fn name_len(text: &str) -> usize {
    let is_end = |byte: u8| byte <= b' ' || b".[]()*,'\"\\=!<>&|~?".contains(&byte);
    text.bytes().position(is_end).unwrap_or(text.len())
}

/// The state of the filter comparison that is being rewritten to RFC 9535 syntax, at one level of
/// nesting.
#[derive(Clone, Copy, Default)]
struct Operand {
    /// Where the comparison begins in the output.
    start: usize,
    /// Whether a `=~` comparison has been rewritten to a `search(` call whose closing parenthesis
    /// is still missing.
    is_search: bool,
}

pub(super) fn to_standard(mut path: &str) -> Result<String, JsonError> {
    let (mut out, mut operand, mut outer) = (String::new(), Operand::default(), Vec::new());
    while let Some(first) = path.chars().next() {
        let mut len = first.len_utf8();
        if matches!(first, ')' | ']' | '&' | '|') && std::mem::take(&mut operand.is_search) {
            out.push(')');
        }
        match first {
            '\'' | '"' => {
                let mut is_escaped = false;
                let end = path[1..].find(|it| {
                    let is_end = it == first && !is_escaped;
                    is_escaped = it == '\\' && !is_escaped;
                    is_end
                });
                len = 2 + end.ok_or(JsonError::Path("unbalanced quotes"))?;
                out += &path[..len];
            }
            // A dot after a digit is in a number, because names are in brackets by now.
            '.' if !out.ends_with(|last: char| last.is_ascii_digit()) => {
                len = if path.starts_with("..") { 2 } else { 1 };
                let name = &path[len..][..name_len(&path[len..])];
                if len == 2 || name.is_empty() && !path[1..].starts_with('[') {
                    out += &path[..len];
                }
                if !name.is_empty() {
                    out.extend(["['", name, "']"]);
                }
                len += name.len();
            }
            '=' if path.starts_with("=~") && !operand.is_search => {
                out.insert_str(operand.start, "search(");
                out.push(',');
                (operand.is_search, len) = (true, 2);
            }
            _ => out.push(first),
        }
        match first {
            '(' | '[' if outer.len() == MAX_NESTING => {
                return Err(JsonError::Path("more than 6 levels of brackets and parentheses"));
            }
            '(' | '[' => outer.push(std::mem::replace(
                &mut operand,
                Operand { start: out.len(), is_search: false },
            )),
            ')' | ']' => operand = outer.pop().ok_or(JsonError::Path("unbalanced brackets"))?,
            '?' | '&' | '|' => operand.start = out.len(),
            _ => {}
        }
        path = &path[len..];
    }
    Ok(out)
}

/// The length of the query at the start of `text`, which `to_standard` has written, and whether it may
/// select several values.
fn query_extent(text: &str) -> (usize, bool) {
    let (mut depth, mut quote, mut is_escaped, mut is_plural) = (0, None, false, false);
    for (at, byte) in text.bytes().enumerate().skip(1) {
        match (quote, byte) {
            (Some(open), _) => {
                quote = quote.filter(|_| byte != open || is_escaped);
                is_escaped = byte == b'\\' && !is_escaped;
            }
            (None, b'[') => depth += 1,
            (None, b']') if depth > 0 => depth -= 1,
            (None, b'.' | b'*') => is_plural = true,
            (None, _) if depth == 0 => return (at, is_plural),
            (None, b'\'' | b'"') => quote = Some(byte),
            (None, _) => is_plural |= matches!(byte, b'?' | b':' | b','),
        }
    }
    (text.len(), is_plural)
}

/// Puts each compared query that may select several values into `value(value(...))`, because RFC 9535
/// compares only single values. `path` is the result of `to_standard`.
pub(super) fn wrap_plural_operands(path: &str) -> String {
    let (mut out, mut quote, mut is_escaped) = (String::new(), None, false);
    // The ends of the wrapped queries, which may contain others.
    let mut ends = Vec::new();
    for (at, next) in path.char_indices() {
        if ends.pop_if(|end| *end == at).is_some() {
            out += "))";
        }
        match (quote, next) {
            (Some(open), _) => {
                quote = quote.filter(|_| next != open || is_escaped);
                is_escaped = next == '\\' && !is_escaped;
            }
            (None, '\'' | '"') => quote = Some(next),
            (None, '@' | '$') => {
                let (len, is_plural) = query_extent(&path[at..]);
                let is_compared = out.trim_end().ends_with(['=', '<', '>'])
                    || path[at + len..].trim_start().starts_with(['=', '!', '<', '>']);
                if is_plural && is_compared {
                    out += "value(value(";
                    ends.push(at + len);
                }
            }
            _ => {}
        }
        out.push(next);
    }
    out
}
