//! The syntax of nginx's variables and sizes, which Ingress annotations and the converter share.

/// Splits the text after a dollar sign into the variable's name and the rest. The name of a capture
/// group is one digit.
pub fn split_variable(text: &str) -> (&str, &str) {
    if let Some(in_braces) = text.strip_prefix('{').and_then(|rest| rest.split_once('}')) {
        return in_braces;
    }
    let end = match text.starts_with(|it: char| it.is_ascii_digit()) {
        true => Some(1),
        false => text.find(|it: char| !it.is_ascii_alphanumeric() && it != '_'),
    };
    text.split_at(end.unwrap_or(text.len()))
}

/// Parses a size such as `10m` into bytes.
pub fn size(text: &str) -> Option<u64> {
    let lower = text.to_ascii_lowercase();
    [("k", 10), ("m", 20), ("g", 30), ("", 0)].iter().find_map(|(unit, bits)| {
        lower.strip_suffix(unit)?.parse::<u64>().ok()?.checked_mul(1 << bits)
    })
}
