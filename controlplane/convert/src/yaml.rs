//! Formats values as YAML in its one-line style.

/// Formats `text` as a YAML string. Plain words and paths stay unquoted.
pub(super) fn quoted(text: &str) -> String {
    let is_plain = text.starts_with(|c: char| c == '/' || c.is_ascii_alphabetic())
        && text.bytes().all(|it| it.is_ascii_alphanumeric() || b"/-_.".contains(&it))
        && !["true", "false", "null"].iter().any(|it| it.eq_ignore_ascii_case(text));
    match text {
        _ if is_plain => text.into(),
        _ if text.contains(char::is_control) => serde_json::Value::from(text).to_string(),
        _ => format!("'{}'", text.replace('\'', "''")),
    }
}

pub(super) fn list(items: impl IntoIterator<Item = String>) -> String {
    format!("[{}]", items.into_iter().collect::<Vec<_>>().join(", "))
}

/// A list, or `None` if it would be empty.
pub(super) fn filled(items: impl IntoIterator<Item = String>) -> Option<String> {
    Some(list(items)).filter(|it| it != "[]")
}

pub(super) fn texts(items: &[impl AsRef<str>]) -> Option<String> {
    filled(items.iter().map(|it| quoted(it.as_ref())))
}

pub(super) fn numbers(items: &[u16]) -> Option<String> {
    filled(items.iter().map(u16::to_string))
}

/// The value of a field that is false by default.
pub(super) fn flag(is_set: bool) -> Option<String> {
    is_set.then(|| "true".into())
}

/// Formats the `fields` that have a value as a map.
pub(super) fn map<'f>(fields: impl IntoIterator<Item = (&'f str, Option<String>)>) -> String {
    let fields = fields.into_iter().filter_map(|(name, value)| Some(format!("{name}: {}", value?)));
    format!("{{{}}}", fields.collect::<Vec<_>>().join(", "))
}

/// Formats a filter of a route. `None` if it has no settings.
pub(super) fn filter(kind: &str, settings: String) -> Option<String> {
    (settings != "{}").then(|| {
        format!("{{type: {kind}, {}{}: {settings}}}", kind[..1].to_lowercase(), &kind[1..])
    })
}
