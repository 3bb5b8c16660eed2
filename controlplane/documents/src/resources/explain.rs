//! `corelane explain`: describes a kind or field from the schema.

use std::fmt::Write as _;

use super::kinds::{KINDS, find_kind, kind};
use super::schema::{Field, FieldType, Kind, Presence, supported};
use crate::suggest::hint;

/// Describes `KIND[.field...]`: its type, whether it is required, its format and its fields.
///
/// # Errors
/// The kind or field does not exist. The message suggests the nearest name.
pub fn explain(what: &str) -> Result<String, String> {
    let mut words = what.split('.');
    let named = words.next().unwrap_or_default();
    let kind = kind_named(named)?;
    let versions: Vec<_> = kind.versions().collect();
    let mut page = format!("KIND:    {}\nVERSION: {}\n", kind.name, versions.join(", "));
    let (mut fields, mut found): (Vec<&Field>, Option<&Field>) =
        (kind.all_fields().collect(), None);
    let mut path = kind.name.to_owned();
    for word in words {
        let word = word.trim_end_matches("[]");
        let field = *fields.iter().find(|field| field.name == word).ok_or_else(|| {
            let names = supported(fields.iter().copied());
            format!("{path} has no field '{}'{}", word.escape_debug(), hint(word, names))
        })?;
        path = format!("{path}.{word}");
        (found, fields) = (Some(field), field.field_type.fields().iter().collect());
    }
    match found {
        Some(field) => {
            let _ = writeln!(
                page,
                "FIELD:   {path} <{}>, {}",
                field.field_type.type_name(),
                needed(field)
            );
            let _ = writeln!(page, "\n{}\n{}", wrapped(field.description, 4), expectation(field));
        }
        None => _ = writeln!(page, "\n{}\n", wrapped(kind.description, 4)),
    }
    if !fields.is_empty() {
        page += "FIELDS:\n";
        for field in &fields {
            let field_type = field.field_type.type_name();
            let _ = writeln!(page, "  {} <{field_type}>, {}", field.name, needed(field));
            let _ = writeln!(page, "{}", wrapped(field.description, 6));
        }
    }
    if found.is_none() {
        let _ = write!(page, "\nEXAMPLE:\n{}", indented(kind.example));
    }
    Ok(page)
}

/// Describes a field's presence: `required`, `optional` or its default value.
pub(super) fn needed(field: &Field) -> String {
    match (&field.field_type, field.presence) {
        (FieldType::Unsupported { .. }, _) => "an error today".into(),
        (_, Presence::Required) => "required".into(),
        (_, Presence::RequiredWithout(other)) => format!("required without {other}"),
        (_, Presence::Optional) => "optional".into(),
        (_, Presence::Default("")) => "default \"\"".into(),
        (_, Presence::Default(value)) => format!("default {value}"),
    }
}

/// Describes the accepted and the unsupported values of a field; empty if its type says enough.
fn expectation(field: &Field) -> String {
    let mut text = match &field.field_type {
        FieldType::Anything
        | FieldType::Unsupported { .. }
        | FieldType::Object(_)
        | FieldType::Open(_) => String::new(),
        FieldType::List { of: FieldType::Object(_), .. } => String::new(),
        field_type => format!("    Expected: {}.\n", field_type.expected()),
    };
    if let FieldType::OneOf { unsupported, .. } = field.field_type
        && !unsupported.is_empty()
    {
        let _ = writeln!(text, "    Not supported yet: {}.", unsupported.join(", "));
    }
    text
}

fn wrapped(text: &str, indent: usize) -> String {
    const WIDTH: usize = 80;
    let (mut lines, mut line) = (Vec::new(), String::new());
    for word in text.split_whitespace() {
        if !line.is_empty() && indent + line.len() + 1 + word.len() > WIDTH {
            lines.push(std::mem::take(&mut line));
        }
        line = if line.is_empty() { word.into() } else { line + " " + word };
    }
    lines.push(line);
    lines.iter().map(|line| " ".repeat(indent) + line).collect::<Vec<_>>().join("\n")
}

fn indented(text: &str) -> String {
    text.lines().map(|line| format!("    {line}\n")).collect()
}

/// Lists all kinds, each with a one-sentence description.
#[must_use]
pub fn kinds() -> String {
    let mut page = String::new();
    for kind in KINDS {
        let description =
            kind.description.split_inclusive(". ").next().unwrap_or(kind.description).trim_end();
        let _ = writeln!(page, "{:<16}{:<32}{description}", kind.name, kind.api);
    }
    page
}

/// Finds a kind by any word that `corelane get` accepts for it.
pub(super) fn kind_named(name: &str) -> Result<&'static Kind, String> {
    find_kind(name).and_then(kind).ok_or_else(|| {
        let names = KINDS.iter().map(|kind| kind.name);
        format!("there is no kind '{}'{}", name.escape_debug(), hint(name, names))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn kinds_have_the_same_names_as_in_get() {
        for (word, name) in [("job", "ScheduledJob"), ("httproutes.spec", "HTTPRoute")] {
            assert!(explain(word).unwrap().starts_with(&format!("KIND:    {name}\n")), "{word}");
        }
    }
}
