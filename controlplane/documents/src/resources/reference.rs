//! Generates docs/reference/configuration.md from the schema.

use std::fmt::Write as _;

use super::explain::needed;
use super::kinds::KINDS;
use super::schema::{Field, FieldType};

/// Hand-written introduction of the page.
const HEAD: &str = include_str!("reference/head.md");
const TAIL: &str = include_str!("reference/tail.md");

/// The field path of a backend's filters. The configuration reference page does not list their
/// fields again, since they are the same as those of a rule's filters.
const BACKEND_FILTERS: &str = "backendRefs[].filters";

/// Renders the configuration reference as Markdown.
#[must_use]
pub fn reference_markdown() -> String {
    let mut page = HEAD.to_owned();
    for kind in KINDS {
        let versions: Vec<_> = kind.versions().collect();
        let versions = versions.join("`, `");
        let _ = write!(page, "\n## {}\n`{versions}`. {}\n\n", kind.name, kind.description);
        let _ = write!(page, "```yaml\n{}```\n\n", kind.example);
        page += "| field | type | required or default | meaning |\n| --- | --- | --- | --- |\n";
        rows(&mut page, "", kind.fields);
        let mut missing = Vec::new();
        unsupported(&mut missing, "", kind.fields);
        if !missing.is_empty() {
            page += "\n| not supported | instead |\n| --- | --- |\n";
            page.extend(missing);
        }
    }
    page + TAIL
}

fn is_there(field: &&Field) -> bool {
    !matches!(field.field_type, FieldType::Unsupported { .. })
}

/// The prefix of the paths of a field's children: `path.`, or `path[].` for a list.
fn within(path: &str, field_type: &FieldType) -> String {
    match field_type {
        FieldType::List { .. } => format!("{path}[]."),
        _ => format!("{path}."),
    }
}

fn rows(page: &mut String, parent: &str, fields: &[Field]) {
    for field in fields.iter().filter(is_there) {
        let (path, field_type) = (format!("{parent}{}", field.name), field.field_type);
        let expected = match field_type {
            FieldType::Object(_)
            | FieldType::Open(_)
            | FieldType::Texts
            | FieldType::Scalars
            | FieldType::Bool
            | FieldType::Anything => String::new(),
            FieldType::List { of: FieldType::Object(_), least } if least > 0 => {
                " At least one.".into()
            }
            FieldType::List { of: FieldType::Object(_), .. } => String::new(),
            FieldType::OneOf { supported: [""], .. } => " Always `\"\"`.".into(),
            FieldType::OneOf { supported: [only], .. } => format!(" Always `{only}`."),
            FieldType::OneOf { supported, .. } => {
                let words: Vec<_> = supported.iter().map(|word| format!("`{word}`")).collect();
                format!(" One of {}.", words.join(", "))
            }
            _ => format!(" {}.", capital(&field_type.expected())),
        };
        let description = format!("{}{expected}", field.description).replace('|', "\\|");
        let _ = writeln!(
            page,
            "| `{path}` | {} | {} | {description} |",
            field_type.type_name(),
            needed(field)
        );
        if !path.ends_with(BACKEND_FILTERS) {
            rows(page, &within(&path, &field_type), field_type.fields());
        }
    }
}

/// Collects table rows for the API's fields and values that this version does not support.
fn unsupported(missing: &mut Vec<String>, parent: &str, fields: &[Field]) {
    for field in fields {
        let path = format!("{parent}{}", field.name);
        match field.field_type {
            _ if path.ends_with(BACKEND_FILTERS) => {}
            FieldType::Unsupported { neutral: [], instead } => {
                missing.push(format!("| `{path}` | {instead} |\n"));
            }
            FieldType::Unsupported { neutral, instead } => {
                let words = neutral.join("`, `");
                missing.push(format!("| `{path}` other than `{words}` | {instead} |\n"));
            }
            FieldType::OneOf { unsupported: [], .. } => {}
            FieldType::OneOf { unsupported, .. } => {
                let words = unsupported.join("`, `");
                missing.push(format!("| `{path}`: `{words}` | |\n"));
            }
            field_type => unsupported(missing, &within(&path, &field_type), field_type.fields()),
        }
    }
}

fn capital(text: &str) -> String {
    let mut letters = text.chars();
    letters.next().map_or_else(String::new, |first| {
        first.to_uppercase().collect::<String>() + letters.as_str()
    })
}

#[cfg(test)]
mod tests {
    /// Checks that the reference page is current. `CORELANE_UPDATE=1 cargo test` regenerates it.
    #[test]
    fn the_page_is_up_to_date() {
        let path = "../../docs/reference/configuration.md";
        let page = super::reference_markdown();
        if std::env::var_os("CORELANE_UPDATE").is_some() {
            std::fs::write(path, &page).unwrap();
        }
        let stored = std::fs::read_to_string(path).unwrap_or_default();
        assert!(
            stored == page,
            "docs/reference/configuration.md is stale: CORELANE_UPDATE=1 cargo test -p documents"
        );
    }
}
