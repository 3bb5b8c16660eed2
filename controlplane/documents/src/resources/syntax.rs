//! Explains YAML syntax errors by their common causes, such as missing quotes, tabs or unrendered
//! templates. The scanner reports only where it stopped.

use super::tree::Mark;

/// Prefix of syntax error messages.
pub(super) const SYNTAX: &str = "not valid YAML";

/// Prefixes of lines that other tools insert, each with its error message.
const FOREIGN_LINES: [(&str, &str); 5] = [
    ("```", "``` marks code in Markdown and is no YAML: remove this line"),
    (
        "<<<<<<<",
        "git could not merge this part: keep one of the two versions, and remove this line",
    ),
    (
        "=======",
        "git could not merge this part: keep one of the two versions, and remove this line",
    ),
    (
        ">>>>>>>",
        "git could not merge this part: keep one of the two versions, and remove this line",
    ),
    ("{%", "this is a template: render it first"),
];

const NO_COLON: &str = "simple key expected ':'";
const SECOND_COLON: &str = "mapping values are not allowed in this context";

/// Error messages of the YAML scanner, each with the clearer text that is shown instead.
const WORDS: [(&str, &str); 6] = [
    (NO_COLON, "expected a key and a value, as in 'name: shop'"),
    ("did not find expected key", "expected a key that begins below those before it"),
    ("did not find expected '-' indicator", "expected '- ' below the ones before it"),
    (
        SECOND_COLON,
        "unexpected colon: keys begin below each other, and a text with ': ' needs quotes",
    ),
    ("unexpected character: `\\u{0}'", "a NUL character: the file is damaged, or is no text"),
    ("did not find expected <document start>", "expected a line with --- before another document"),
];

/// The error message for a syntax error: its likely cause, or else the scanner's message.
pub(super) fn explained(text: &str, at: Mark, info: &str) -> String {
    let line = text.lines().nth(at.line as usize - 1).unwrap_or_default();
    if let Some(cause) = cause(line) {
        return cause;
    }
    let rest = |column: usize| line.chars().skip(column).collect::<String>();
    // The scanner stops at the offending character or just after it.
    let column = at.column as usize - 1;
    for rest in [rest(column), rest(column.saturating_sub(1))] {
        if rest.starts_with(['*', '@', '`', '%']) {
            let end = rest.find([',', ']', '}', ' ', '#']).unwrap_or(rest.len());
            let word = rest[..end].trim_end();
            if word.len() > 1 && rest.starts_with('*') && text.contains(&format!("&{}", &word[1..]))
            {
                return format!("{word}: there is no &{} before it in this document", &word[1..]);
            }
            return format!("a text that begins with {} needs quotes: '{word}'", &word[..1]);
        }
    }
    if info.contains(NO_COLON) || info.contains(SECOND_COLON) {
        // Where the space after a colon is missing, the scanner may notice in the next line only.
        let before = text.lines().nth((at.line as usize).wrapping_sub(2)).unwrap_or_default();
        for (line, place) in [(line, ""), (before, "in the line before, ")] {
            if let Some(advice) = glued(line.trim().trim_start_matches("- ")) {
                return format!("{SYNTAX}: {place}{advice}");
            }
        }
    }
    let known = WORDS.iter().find(|(message, _)| info.contains(message));
    format!("{SYNTAX}: {}", known.map_or(info, |(_, meaning)| meaning))
}

/// Advice for a missing space after a colon: YAML reads `port:80` as one string. Omits the value,
/// which may be a secret.
pub(super) fn glued(code: &str) -> Option<String> {
    let (key, value) = code.split_once(':')?;
    let is_key = !key.is_empty() && key.bytes().all(|byte| byte.is_ascii_alphabetic());
    let is_value =
        value.starts_with(|first: char| first.is_alphanumeric() || "'\"[{".contains(first));
    (is_key && is_value).then(|| format!("write a space after '{key}:'"))
}

/// Detects common mistakes in a line, independently of the scanner's message.
pub(super) fn cause(line: &str) -> Option<String> {
    let code = line.trim();
    if let Some((_, cause)) = FOREIGN_LINES.iter().find(|(begin, _)| code.starts_with(begin)) {
        return Some((*cause).into());
    }
    if code.contains("{{") && code.contains("}}") {
        return Some("{{ }} is a part of a template: render it first".into());
    }
    if let Some(at) = code.find("${") {
        let end = code[at..].find('}').map_or(code.len(), |end| at + end + 1);
        return Some(format!("{} is not replaced: write its value", &code[at..end]));
    }
    if code.len() > 1 && line.trim_end() != "---" && code.bytes().all(|byte| byte == b'-') {
        return Some("a line between documents is --- and begins in the first column".into());
    }
    let indent = &line[..line.len() - line.trim_start().len()];
    indent.contains('\t').then(|| "indented with a tab: write spaces".into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn spaces_after_colons() {
        for (code, expect) in [
            ("port:80", Some("write a space after 'port:'")),
            ("ports:[{port: 80}]", Some("write a space after 'ports:'")),
            ("kind: Service", None),
            ("http://a.example", None),
            ("127.0.0.1:80", None),
            ("kind:", None),
            ("kind", None),
        ] {
            assert_eq!(glued(code).as_deref(), expect, "{code}");
        }
    }

    #[test]
    fn causes() {
        for (line, expect) in [
            ("<<<<<<< HEAD", Some("git could not merge")),
            ("  port: {{ .Values.port }}", Some("template")),
            ("ports: [{port: ${PORT}}]", Some("${PORT} is not replaced")),
            (" ---", Some("first column")),
            ("----", Some("first column")),
            ("\t- a", Some("tab")),
            ("a:\tb", None),
            ("- a", None),
            ("-", None),
        ] {
            let cause = cause(line);
            let is_right = match expect {
                Some(part) => cause.as_ref().is_some_and(|cause| cause.contains(part)),
                None => cause.is_none(),
            };
            assert!(is_right, "{line}: {cause:?}");
        }
    }
}
