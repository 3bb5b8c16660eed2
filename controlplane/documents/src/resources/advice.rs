//! Suggestions for invalid field values. They appear in error messages and are never applied
//! automatically.

use super::formats::{ADDRESS, DURATION, HOST, HOSTNAME, PATH, PATTERN, gateway_duration};
use super::schema::{FieldType, Format};
use super::syntax::glued;
use super::tree::{Node, Value, shortened};

/// Returns a suggestion for an invalid value as a `; ...` suffix for an error message, or an empty
/// string.
pub(super) fn advice(node: &Node, field_type: &FieldType) -> String {
    match (&node.value, field_type) {
        (Value::Text(text), _) if text.starts_with('$') => {
            "; variables are not replaced: write the value".into()
        }
        (Value::Text(text), FieldType::Whole { .. }) if text.parse::<u64>().is_ok() => {
            format!("; write {text} without quotes")
        }
        (Value::Text(text), FieldType::Whole { .. } | FieldType::Bytes) => {
            let digits: String = text.chars().filter(|c| !",_' ".contains(*c)).collect();
            digits.parse::<u64>().map_or_else(|_| String::new(), suggestion)
        }
        (Value::Text(text), FieldType::Bool) => match text.to_lowercase().as_str() {
            word @ ("true" | "false") => format!("; write {word} without quotes"),
            "yes" | "on" | "y" | "1" | "enabled" => "; write true".into(),
            "no" | "off" | "n" | "0" | "disabled" => "; write false".into(),
            _ => String::new(),
        },
        (Value::Number(text), FieldType::Bool) => match text.as_str() {
            "1" => suggestion("true"),
            "0" => suggestion("false"),
            _ => String::new(),
        },
        (Value::Number(text), FieldType::Texts) => format!("; write '{text}' in quotes"),
        (Value::Bool(value), FieldType::Texts | FieldType::Text(_)) => {
            format!("; write '{value}' in quotes")
        }
        (Value::Text(text) | Value::Number(text), FieldType::Text(format)) => {
            of_format(text, format)
        }
        (Value::Text(text) | Value::Number(text), FieldType::List { of, .. })
            if of.fields().is_empty() =>
        {
            format!("; write [{}]", shortened(text))
        }
        (Value::Map(_), FieldType::List { .. }) => "; each item of a list begins with -".into(),
        (Value::Text(text), FieldType::Texts) => {
            glued(text).map_or_else(String::new, |advice| format!("; {advice}"))
        }
        (Value::Text(text), FieldType::Object(fields) | FieldType::Open(fields)) => {
            let advice = missing_space_after_field(text, fields.iter().map(|field| field.name));
            advice.map_or_else(String::new, |advice| format!("; {advice}"))
        }
        _ => String::new(),
    }
}

/// Detects a missing space after a colon, as in `port:80`. Only the given field names count, so
/// that `shop:80` is not reported.
pub(super) fn missing_space_after_field<'a>(
    text: &str,
    mut fields: impl Iterator<Item = &'a str>,
) -> Option<String> {
    let (name, _) = text.split_once(':')?;
    glued(text).filter(|_| fields.any(|field| field == name))
}

fn suggestion(word: impl std::fmt::Display) -> String {
    format!("; did you mean {word}?")
}

fn is(format: &'static Format, other: &'static Format) -> bool {
    std::ptr::eq(format, other)
}

pub(super) fn of_format(text: &str, format: &'static Format) -> String {
    if is(format, &DURATION) {
        return duration(text).map_or_else(String::new, suggestion);
    }
    let host = text.split(':').next().unwrap_or_default();
    if is(format, &HOSTNAME) && (text == "*" || host.parse::<std::net::Ipv4Addr>().is_ok()) {
        return "; without a hostname all requests match".into();
    }
    if is(format, &HOSTNAME)
        && !text.is_ascii()
        && text.chars().all(|c| c.is_alphanumeric() || "-.".contains(c))
    {
        return "; write letters beyond ASCII as DNS has them, as in xn--bcher-kva.example".into();
    }
    if is(format, &PATH)
        && let Some(pattern) = pattern_of(text)
    {
        return format!("; for any text there write {pattern} with type: RegularExpression");
    }
    nearby(text, format).map_or_else(String::new, suggestion)
}

/// Converts a path with placeholders such as `:id` or `{id}` into a regular expression.
pub(super) fn pattern_of(path: &str) -> Option<String> {
    let is_any = |part: &str| {
        part.len() > 1 && part.starts_with(':') || part.starts_with('{') && part.ends_with('}')
    };
    let parts = path.split('/').map(|part| if is_any(part) { "[^/]+" } else { part });
    Some(parts.collect::<Vec<_>>().join("/")).filter(|pattern| pattern != path)
}

/// Whether `c` is a quote or whitespace to trim from a value.
fn is_quote(c: char) -> bool {
    c.is_whitespace() || "'\"“”„‘’".contains(c)
}

/// Suggests a valid value by cleaning up a pasted one step by step until `format` accepts it.
fn nearby(text: &str, format: &'static Format) -> Option<String> {
    let mut word = text.trim_matches(is_quote).to_owned();
    let accepts = |word: &str| !word.is_empty() && (format.accepts)(word);
    if accepts(&word) {
        return Some(word);
    }
    if is(format, &PATH) || is(format, &PATTERN) {
        let above = if is(format, &PATH) { word.trim_end_matches(['/', '*']) } else { &word };
        return Some(format!("/{above}")).filter(|path| accepts(path));
    }
    // Extract the host from a URL or from an address with a port.
    let host: [fn(&str) -> String; 4] = [
        |word| word.split_once("://").map_or(word, |(_, rest)| rest).into(),
        |word| word.split('/').next().unwrap_or_default().into(),
        |word| word.rsplit_once(':').map_or(word, |(host, _)| host).trim_matches(['[', ']']).into(),
        |word| word.trim_end_matches('.').into(),
    ];
    let any: [fn(&str) -> String; 2] = [|word| word.replace(['_', ' '], "-"), str::to_lowercase];
    let is_host = [&HOSTNAME, &HOST, &ADDRESS].into_iter().any(|host| is(format, host));
    for step in host.iter().filter(|_| is_host).chain(&any) {
        word = step(&word);
        if accepts(&word) {
            return Some(word);
        }
    }
    None
}

/// Rewrites a duration in Gateway API syntax: `1.5 s` becomes `1s500ms`.
fn duration(text: &str) -> Option<String> {
    let lower = text.trim_matches(is_quote).to_lowercase();
    let mut rest = lower.strip_prefix("pt").unwrap_or(&lower);
    let mut total = 0.0;
    while !rest.is_empty() {
        let end = rest.find(|c: char| !c.is_ascii_digit() && c != '.').unwrap_or(rest.len());
        let (number, after) = rest.split_at(end);
        let after = after.trim_start();
        let end = after.find(|c: char| !c.is_ascii_alphabetic()).unwrap_or(after.len());
        let seconds = match &after[..end] {
            "ms" | "msec" | "millis" | "milliseconds" => 0.001,
            "" | "s" | "sec" | "secs" | "second" | "seconds" => 1.0,
            "m" | "min" | "mins" | "minute" | "minutes" => 60.0,
            "h" | "hr" | "hrs" | "hour" | "hours" => 3_600.0,
            "d" | "day" | "days" => 86_400.0,
            _ => return None,
        };
        total += number.parse::<f64>().ok()? * seconds;
        rest = after[end..].trim_start();
    }
    let left = (total * 1_000.0).round() as u64;
    if lower.is_empty() || left > 99_999 * 3_600_000 {
        return None;
    }
    Some(gateway_duration(left))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::resources::formats::{HEADER, LIMIT, NAME};

    #[test]
    fn durations() {
        for (text, expect) in [
            ("10", Some("10s")),
            ("0", Some("0s")),
            ("10 s", Some("10s")),
            ("10S", Some("10s")),
            ("1.5s", Some("1s500ms")),
            ("100000ms", Some("1m40s")),
            ("1m 30s", Some("1m30s")),
            ("5 minutes", Some("5m")),
            ("PT10S", Some("10s")),
            ("1d", Some("24h")),
            ("00:10", None),
            ("“10s”", Some("10s")),
            ("500us", None),
            ("soon", None),
            ("", None),
            ("99999999999999999999d", None),
        ] {
            assert_eq!(duration(text).as_deref(), expect, "{text}");
        }
    }

    #[test]
    fn path_placeholders_become_patterns() {
        for (path, expect) in [
            ("/users/:id", Some("/users/[^/]+")),
            ("/users/{id}/posts", Some("/users/[^/]+/posts")),
            ("/v1/items:batch", None),
            ("/users/:", None),
            ("/", None),
        ] {
            assert_eq!(pattern_of(path).as_deref(), expect, "{path}");
        }
    }

    #[test]
    fn pasted_values_get_suggestions() {
        for (format, text, expect) in [
            (&HOSTNAME, "Shop.Example.com", Some("shop.example.com")),
            (&HOSTNAME, "shop.example.com.", Some("shop.example.com")),
            (&HOSTNAME, "https://shop.example.com:8080/a", Some("shop.example.com")),
            (&HOSTNAME, "“shop.example.com”", Some("shop.example.com")),
            (&HOSTNAME, "a..b", None),
            (&NAME, "my_shop", Some("my-shop")),
            (&NAME, "My Shop", Some("my-shop")),
            (&NAME, "", None),
            (&HEADER, "X Version", Some("X-Version")),
            (&LIMIT, "a:b", None),
            (&PATH, "api", Some("/api")),
            (&PATH, "/api ", Some("/api")),
            (&PATH, "api/*", Some("/api")),
            (&PATH, "*", Some("/")),
            (&ADDRESS, "127.0.0.1:9000", Some("127.0.0.1")),
            (&ADDRESS, "[::1]:9000", Some("::1")),
            (&ADDRESS, "http://localhost:9000", Some("localhost")),
        ] {
            assert_eq!(nearby(text, format).as_deref(), expect, "{text}");
        }
    }
}
