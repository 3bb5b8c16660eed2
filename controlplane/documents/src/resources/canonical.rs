//! Normalizes equivalent spellings of values, so that later stages see only one.
//!
//! Kubernetes prints unset fields as an empty string or 0, programs write integers as 80.0, 8e1 or
//! 0x50, and people write CPU counts as 2 or 0.5. Days in a duration become hours, which
//! Kubernetes and nodes of earlier releases accept.

use std::borrow::Cow;

use super::formats::{
    DURATION, LIMIT_PERIOD, RETENTION, duration, gateway_duration, processors, whole_days,
};
use super::kinds::kind;
use super::schema::{Field, FieldType, Format, Presence};
use super::tree::{Node, Value};

/// The API versions of built-in Kubernetes kinds, in which an empty string or 0 means that a field
/// is unset. Other kinds reject such values.
const CORE: [&str; 2] = ["v1", "discovery.k8s.io/v1"];

/// The CPU count field, whose numbers are normalized to strings.
const CPU: &str = "cpu";

/// Normalizes all values of a document.
pub(super) fn canonical(document: Cow<'_, Node>) -> Cow<'_, Node> {
    let named = document.get("kind").and_then(Node::text);
    let Some(kind) = named.and_then(kind) else { return document };
    let has_empty = CORE.contains(&kind.api);
    if !may_differ(&document, has_empty) {
        return document;
    }
    let mut document = document.into_owned();
    rewrite_fields(&mut document, &kind.all_fields().collect::<Vec<_>>(), has_empty);
    Cow::Owned(document)
}

/// Quick check whether any value may need normalizing.
fn may_differ(node: &Node, has_empty: bool) -> bool {
    match &node.value {
        Value::Text(text) => has_empty && text.is_empty() || has_days(text),
        Value::Number(text) => {
            has_empty && text == "0" || !text.bytes().all(|byte| byte.is_ascii_digit())
        }
        Value::List(items) => items.iter().any(|item| may_differ(item, has_empty)),
        Value::Map(entries) => {
            entries.iter().any(|entry| entry.key == CPU || may_differ(&entry.value, has_empty))
        }
        Value::Null | Value::Bool(_) => false,
    }
}

fn has_days(text: &str) -> bool {
    text.starts_with(|c: char| c.is_ascii_digit()) && text.contains('d') && duration(text).is_some()
}

/// Whether a text of this format is stored without days. Every release that has retention periods
/// takes whole days in them.
fn drops_days(format: &Format, text: &str) -> bool {
    let is = |other: &Format| std::ptr::eq(format, other);
    is(&DURATION) || is(&LIMIT_PERIOD) || is(&RETENTION) && whole_days(text).is_none()
}

fn rewrite_fields(node: &mut Node, fields: &[&'static Field], has_empty: bool) {
    let Value::Map(entries) = &mut node.value else { return };
    for entry in entries {
        let Some(field) = fields.iter().find(|field| field.name == entry.key) else { continue };
        let is_needed = field.presence == Presence::Required;
        if has_empty && !is_needed && is_unset(&entry.value, &field.field_type) {
            entry.value.value = Value::Null;
        }
        rewrite(&mut entry.value, &field.field_type, has_empty);
    }
}

fn rewrite(node: &mut Node, field_type: &FieldType, has_empty: bool) {
    match (field_type, &mut node.value) {
        (
            FieldType::Whole { .. } | FieldType::PortOrName | FieldType::Bytes,
            Value::Number(text),
        ) => {
            if let Some(whole) = whole(text) {
                *text = whole.to_string();
            }
        }
        (FieldType::Processors, Value::Number(text) | Value::Text(text))
            if !text.ends_with('m') =>
        {
            if let Some(thousandths) = processors(text) {
                let text = match thousandths % 1_000 {
                    0 => (thousandths / 1_000).to_string(),
                    _ => format!("{thousandths}m"),
                };
                node.value = Value::Text(text);
            }
        }
        (FieldType::Text(format), Value::Text(text))
            if has_days(text) && drops_days(format, text) =>
        {
            if let Some(length) = duration(text) {
                *text = gateway_duration(length.0 / 1_000_000);
            }
        }
        (FieldType::Either(_, map), Value::Map(_)) => rewrite(node, map, has_empty),
        (FieldType::Either(_, list), Value::List(_)) if matches!(list, FieldType::List { .. }) => {
            rewrite(node, list, has_empty);
        }
        (FieldType::Either(one, _), _) => rewrite(node, one, has_empty),
        (FieldType::List { of, .. }, Value::List(items)) => {
            items.iter_mut().for_each(|item| rewrite(item, of, has_empty));
        }
        (FieldType::Object(fields) | FieldType::Open(fields), Value::Map(_)) => {
            rewrite_fields(node, &fields.iter().collect::<Vec<_>>(), has_empty);
        }
        _ => {}
    }
}

/// Whether Kubernetes treats the value as unset.
fn is_unset(node: &Node, field_type: &FieldType) -> bool {
    let is_empty = node.text() == Some("");
    match field_type {
        FieldType::OneOf { supported, .. } => is_empty && !supported.contains(&""),
        FieldType::PortOrName => is_empty || node.whole() == Some(0),
        _ => false,
    }
}

/// Parses a number of YAML's core schema, if it is a non-negative integer.
fn whole(text: &str) -> Option<u64> {
    /// 2^53, the bound below which an `f64` represents every integer exactly.
    const EXACT: f64 = 9_007_199_254_740_992.0;
    let digits = text.strip_prefix('+').unwrap_or(text);
    if let Some(digits) = digits.strip_prefix("0x") {
        return u64::from_str_radix(digits, 16).ok();
    }
    if let Some(digits) = digits.strip_prefix("0o") {
        return u64::from_str_radix(digits, 8).ok();
    }
    if let Ok(whole) = digits.parse() {
        return Some(whole);
    }
    let number: f64 = digits.parse().ok()?;
    ((0.0..=EXACT).contains(&number) && number.fract() == 0.0).then_some(number as u64)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::resources::yaml;

    #[test]
    fn whole_numbers() {
        for (text, expect) in [
            ("80", Some(80)),
            ("+80", Some(80)),
            ("80.0", Some(80)),
            ("8e1", Some(80)),
            ("5.36870912e+08", Some(536_870_912)),
            ("0x50", Some(80)),
            ("0o120", Some(80)),
            ("18446744073709551615", Some(u64::MAX)),
            ("80.5", None),
            ("-80", None),
            ("-0x50", None),
            ("1e300", None),
            (".inf", None),
            (".nan", None),
        ] {
            assert_eq!(whole(text), expect, "{text}");
        }
    }

    #[track_caller]
    fn check(text: &str, expect: &str) {
        let document = yaml::documents(text).whole.remove(0);
        let json = |node: &Node| crate::resources::Document::new("", id(), node).text.to_string();
        assert_eq!(json(&canonical(Cow::Owned(document))), expect, "{text}");
    }

    fn id() -> crate::resources::model::Id {
        crate::resources::model::Id { namespace: String::new(), name: String::new() }
    }

    #[test]
    fn days_are_stored_as_earlier_releases_accept_them() {
        check(
            "{kind: ScheduledJob, metadata: {name: 1d}, spec: {timeout: 1d30m, keepRunsFor: 7d, noSuccessWithin: 1d12h}}",
            r#"{"kind":"ScheduledJob","metadata":{"name":"1d"},"spec":{"keepRunsFor":"7d","noSuccessWithin":"36h","timeout":"24h30m"}}"#,
        );
        check(
            "{kind: RateLimitPolicy, spec: {limits: [{period: 7d}, {period: day}, {period: 90m}]}}",
            r#"{"kind":"RateLimitPolicy","spec":{"limits":[{"period":"168h"},{"period":"day"},{"period":"90m"}]}}"#,
        );
    }

    #[test]
    fn empty_values_of_core_kinds_are_unset() {
        check(
            "{kind: Service, spec: {type: '', ports: [{name: '', port: 8e1, protocol: '', targetPort: 0}]}}",
            r#"{"kind":"Service","spec":{"ports":[{"name":"","port":80}]}}"#,
        );
        // In these kinds an empty string is a real value.
        check(
            "{kind: HTTPRoute, spec: {rules: [{backendRefs: [{group: '', name: '', port: 0x50}]}]}}",
            r#"{"kind":"HTTPRoute","spec":{"rules":[{"backendRefs":[{"group":"","name":"","port":80}]}]}}"#,
        );
        check(
            "{kind: ScheduledJob, spec: {command: {limits: {cpu: 2, memory: 2}}}}",
            r#"{"kind":"ScheduledJob","spec":{"command":{"limits":{"cpu":"2","memory":2}}}}"#,
        );
        check(
            "{kind: ScheduledJob, spec: {command: {limits: {cpu: 0.25}}}}",
            r#"{"kind":"ScheduledJob","spec":{"command":{"limits":{"cpu":"250m"}}}}"#,
        );
        check(
            "{kind: AccessPolicy, spec: {defaultAction: ''}}",
            r#"{"kind":"AccessPolicy","spec":{"defaultAction":""}}"#,
        );
    }
}
