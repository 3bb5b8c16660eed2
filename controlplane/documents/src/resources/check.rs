//! Validates a document against its schema.
//!
//! Collects all field errors: unknown, missing, of the wrong type, or not supported yet.

use std::fmt;

use super::advice::{advice, missing_space_after_field};
use super::schema::{Field, FieldType, Kind, Presence, alternatives, supported};
use super::tree::{Mark, Node, Value};
use crate::suggest::{nearest, part_of};

/// An error within a document.
#[derive(Debug)]
pub(crate) struct FieldError {
    pub(crate) at: Mark,
    pub(crate) text: String,
}

/// The path to a field, such as `spec.rules[0].name`.
#[derive(Clone, Copy)]
pub(crate) enum Path<'a> {
    Root,
    Field(&'a Path<'a>, &'a str),
    Item(&'a Path<'a>, usize),
}

impl fmt::Display for Path<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Root => Ok(()),
            Self::Field(Self::Root, name) => f.write_str(name),
            Self::Field(parent, name) => write!(f, "{parent}.{name}"),
            Self::Item(parent, n) => write!(f, "{parent}[{n}]"),
        }
    }
}

/// Returns all schema errors of the document.
pub(crate) fn check(document: &Node, kind: &Kind) -> Vec<FieldError> {
    let mut errors = Vec::new();
    let fields: Vec<&Field> = kind.all_fields().collect();
    object(document, &fields, false, &Path::Root, &mut errors);
    errors
}

fn value(node: &Node, field_type: &FieldType, path: &Path<'_>, errors: &mut Vec<FieldError>) {
    let wrong = || {
        let hint = advice(node, field_type);
        format!("{path}: expected {}, not {}{hint}", field_type.expected(), node.described())
    };
    let mut ensure = |holds: bool| {
        if !holds {
            errors.push(FieldError { at: node.at, text: wrong() });
        }
    };
    match (field_type, &node.value) {
        (FieldType::Anything | FieldType::Unsupported { .. }, _) => {}
        (FieldType::Bool, Value::Bool(_)) => {}
        (FieldType::Text(format), Value::Text(text)) => ensure((format.accepts)(text)),
        // Unquoted digits were probably meant as a string, if the format accepts them.
        (FieldType::Text(format), Value::Number(text)) if (format.accepts)(text) => {
            let text = format!("{path}: expected text, not a number; write '{text}' in quotes");
            errors.push(FieldError { at: node.at, text });
        }
        (FieldType::Whole { least, max }, Value::Number(_)) => {
            ensure(node.whole().is_some_and(|number| (*least..=*max).contains(&number)));
        }
        (FieldType::PortOrName, Value::Number(_)) => {
            ensure(node.whole().is_some_and(|number| (1..=65_535).contains(&number)));
        }
        (FieldType::PortOrName, Value::Text(text)) => {
            // As in Kubernetes, quoted digits are a port name.
            ensure((super::formats::LABEL.accepts)(text));
        }
        (FieldType::Bytes, Value::Number(_)) => ensure(node.whole().is_some()),
        (FieldType::Bytes, Value::Text(text)) => {
            ensure(super::formats::bytes(text).is_some());
        }
        (FieldType::Processors, Value::Number(text) | Value::Text(text)) => {
            ensure(super::formats::processors(text).is_some());
        }
        (FieldType::OneOf { supported, unsupported }, Value::Text(text)) => {
            if !supported.contains(&text.as_str()) {
                let text = not_one_of(path, text, supported, unsupported);
                errors.push(FieldError { at: node.at, text });
            }
        }
        (FieldType::List { of, least }, Value::List(items)) => {
            ensure(items.len() >= *least);
            for (n, item) in items.iter().enumerate() {
                value(item, of, &Path::Item(path, n), errors);
            }
        }
        (FieldType::Object(fields) | FieldType::Open(fields), Value::Map(_)) => {
            let open = matches!(field_type, FieldType::Open(_));
            object(node, &fields.iter().collect::<Vec<_>>(), open, path, errors);
        }
        (FieldType::Either(_, map), Value::Map(_)) => value(node, map, path, errors),
        (FieldType::Either(_, list), Value::List(_)) if matches!(list, FieldType::List { .. }) => {
            value(node, list, path, errors);
        }
        (FieldType::Either(one, _), _) => value(node, one, path, errors),
        (FieldType::Scalars, Value::Map(entries)) => {
            for entry in
                entries.iter().filter(|it| matches!(it.value.value, Value::List(_) | Value::Map(_)))
            {
                let (path, found) = (Path::Field(path, &entry.key), entry.value.described());
                let text = format!("{path}: expected text or a number, not {found}");
                errors.push(FieldError { at: entry.value.at, text });
            }
        }
        (FieldType::Texts, Value::Map(entries)) => {
            for entry in entries.iter().filter(|entry| entry.value.text().is_none()) {
                let path = Path::Field(path, &entry.key);
                let hint = advice(&entry.value, &FieldType::Texts);
                let text = format!("{path}: expected text, not {}{hint}", entry.value.described());
                errors.push(FieldError { at: entry.value.at, text });
            }
        }
        _ => ensure(false),
    }
}

/// Whether a value of an unsupported field has no effect, and so can be accepted: it is empty, or
/// consists only of values in `words`.
fn is_neutral(node: &Node, words: &[&str]) -> bool {
    match &node.value {
        Value::Null => true,
        Value::Bool(value) => words.contains(&if *value { "true" } else { "false" }),
        Value::Number(text) => words.contains(&text.as_str()),
        Value::Text(text) => text.is_empty() || words.contains(&text.as_str()),
        Value::List(items) => items.iter().all(|item| is_neutral(item, words)),
        Value::Map(entries) => entries.iter().all(|entry| is_neutral(&entry.value, words)),
    }
}

fn not_one_of(path: &Path<'_>, text: &str, now: &[&str], later: &[&str]) -> String {
    let expected = alternatives(now);
    if later.contains(&text) {
        return format!("{path}: {text} is not supported yet; expected {expected}");
    }
    let words = || now.iter().copied();
    let suggestion = nearest(text, words()).or_else(|| part_of(text, words()));
    let suggestion = suggestion.map_or_else(String::new, |one| format!("; did you mean {one}?"));
    let displayed = if expected.is_empty() { "''" } else { &expected };
    format!("{path}: expected {displayed}, not '{}'{suggestion}", text.escape_debug())
}

fn object(
    node: &Node,
    fields: &[&'static Field],
    open: bool,
    path: &Path<'_>,
    errors: &mut Vec<FieldError>,
) {
    for entry in node.entries() {
        let within = Path::Field(path, &entry.key);
        let field = fields.iter().find(|field| field.name == entry.key);
        match field {
            None if open => {}
            None => {
                let suggestion = nearest(&entry.key, fields.iter().map(|field| field.name))
                    .or_else(|| part_of(&entry.key, supported(fields.iter().copied())));
                let glued =
                    missing_space_after_field(&entry.key, fields.iter().map(|field| field.name));
                let hint = match (glued, suggestion) {
                    (Some(advice), _) => format!("; {advice}"),
                    (None, Some(one)) => format!("; did you mean {one}?"),
                    (None, None) => {
                        let names: Vec<_> = supported(fields.iter().copied()).collect();
                        format!("; expected {}", alternatives(&names))
                    }
                };
                let text = format!("{within}: unknown field{hint}");
                errors.push(FieldError { at: entry.at, text });
            }
            Some(Field { field_type: FieldType::Unsupported { neutral, instead }, .. }) => {
                if !is_neutral(&entry.value, neutral) {
                    let text = format!("{within}: not supported yet; {instead}");
                    errors.push(FieldError { at: entry.at, text });
                }
            }
            Some(field) => {
                if let Some(node) = entry.present() {
                    value(node, &field.field_type, &within, errors);
                }
            }
        }
    }
    for field in fields {
        match field.presence {
            Presence::RequiredWithout(other) if node.get(other).is_some() => {
                if let Some(both) = node.get(field.name) {
                    let text =
                        format!("{}: not together with {other}", Path::Field(path, field.name));
                    errors.push(FieldError { at: both.at, text });
                }
                continue;
            }
            Presence::Required | Presence::RequiredWithout(_) => {}
            Presence::Optional | Presence::Default(_) => continue,
        }
        let is_null = || node.entries().iter().any(|entry| entry.key == field.name);
        let may_miss = match field.field_type {
            // apiVersion and kind are checked where the kind is determined.
            FieldType::Anything => true,
            // Kubernetes prints null for an empty list.
            FieldType::List { least: 0, .. } => is_null(),
            _ => false,
        };
        if node.get(field.name).is_none() && !may_miss {
            let path = Path::Field(path, field.name);
            let text = format!("{path} is required: {}", field.field_type.expected());
            errors.push(FieldError { at: node.at, text });
        }
    }
}
