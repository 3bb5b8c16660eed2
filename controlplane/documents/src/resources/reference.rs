//! Generates docs/reference/configuration.md, and a page in docs/reference/kinds for each kind,
//! from the schema.

use std::fmt::Write as _;
use std::path::Path;

use super::explain::needed;
use super::formats;
use super::kinds::KINDS;
use super::schema::{Field, FieldType, Kind};

/// Hand-written introduction of the page.
const HEAD: &str = include_str!("reference/head.md");
const TAIL: &str = include_str!("reference/tail.md");

/// The field path of a backend's filters. The configuration reference page does not list their
/// fields again, since they are the same as those of a rule's filters.
const BACKEND_FILTERS: &str = "backendRefs[].filters";

/// The prefix of the field paths of a rule's filter.
const RULE_FILTER: &str = "spec.rules[].filters[].";

/// Renders the overview. Each kind has a heading, so that links can name it.
fn overview() -> String {
    let mut page = format!("{HEAD}\n## Kinds");
    for kind in KINDS {
        let (name, file) = (kind.name, file_name(kind));
        let summary = kind.description.split_inclusive(". ").next().unwrap_or_default().trim_end();
        let _ = write!(page, "\n### {name}\n{summary} [Example and fields](kinds/{file}).\n");
    }
    page + TAIL
}

fn file_name(kind: &Kind) -> String {
    format!("{}.md", kind.name.to_lowercase())
}

fn kind_page(kind: &Kind) -> String {
    let versions = kind.versions().collect::<Vec<_>>().join("`, `");
    let mut page = format!("# {}\n\n`{versions}`. {}\n\n", kind.name, kind.description);
    let _ = write!(page, "```yaml\n{}```\n\n", kind.example);
    page += "[Configuration](../configuration.md) has the rules for all kinds.\n\n## Fields\n";
    page += "| field | type | required or default | meaning |\n| --- | --- | --- | --- |\n";
    rows(&mut page, "", kind.fields);
    let mut missing = Vec::new();
    unsupported(&mut missing, "", kind.fields);
    if !missing.is_empty() {
        page += "\n## Not supported\n| field | instead |\n| --- | --- |\n";
        page.extend(missing);
    }
    page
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

/// Whether `field` is a filter of a rule whose settings the page of HTTPFilter already lists.
fn is_on_filter_page(parent: &str, field: &Field) -> bool {
    if parent != RULE_FILTER || field.field_type.fields().is_empty() {
        return false;
    }

    KINDS
        .iter()
        .filter(|kind| kind.name == "HTTPFilter")
        .flat_map(|kind| kind.fields)
        .flat_map(|spec| spec.field_type.fields())
        .any(|filter| filter.name == field.name)
}

fn rows(page: &mut String, parent: &str, fields: &[Field]) {
    for field in fields.iter().filter(is_there) {
        let (path, field_type) = (format!("{parent}{}", field.name), field.field_type);
        // The row of `spec` would only repeat the example above the table.
        if path == "spec" && !field_type.fields().is_empty() {
            rows(page, "spec.", field_type.fields());
            continue;
        }

        let is_linked = is_on_filter_page(parent, field);
        let expected = match field_type {
            _ if is_linked => " See [HTTPFilter](httpfilter.md#fields).".to_owned(),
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
            _ => format!(" {}.", capital(&link_common_formats(field_type.expected()))),
        };
        let description = format!("{}{expected}", field.description).replace('|', "\\|");
        let _ = writeln!(
            page,
            "| `{path}` | {} | {} | {description} |",
            field_type.type_name(),
            needed(field)
        );
        if !is_linked && !path.ends_with(BACKEND_FILTERS) {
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

/// Replaces the rules of the formats that most kinds use with a link to their one description.
fn link_common_formats(mut expected: String) -> String {
    // The rule of a header value begins with that of a text, so it comes first.
    let common = [
        (&formats::NAME, "name"),
        (&formats::SECTION, "name"),
        (&formats::DURATION, "duration"),
        (&formats::HEADER, "header name"),
        (&formats::HEADER_VALUE, "header value"),
        (&formats::ANY, "text"),
    ];

    for (format, name) in common {
        let link = format!("a [{name}](../configuration.md#formats)");
        expected = expected.replace(format.expect, &link);
    }
    expected
}

fn capital(text: &str) -> String {
    let mut letters = text.chars();
    letters.next().map_or_else(String::new, |first| {
        first.to_uppercase().collect::<String>() + letters.as_str()
    })
}

/// Checks that the pages are current. `CORELANE_UPDATE=1 cargo test` regenerates them.
#[test]
fn the_pages_are_up_to_date() {
    let dir = Path::new("../../docs/reference");
    let kinds = KINDS.iter().map(|kind| (format!("kinds/{}", file_name(kind)), kind_page(kind)));
    for (name, page) in kinds.chain([("configuration.md".into(), overview())]) {
        if std::env::var_os("CORELANE_UPDATE").is_some() {
            std::fs::write(dir.join(&name), &page).unwrap();
        }
        let stored = std::fs::read_to_string(dir.join(&name)).unwrap_or_default();
        assert!(
            stored == page,
            "docs/reference/{name} is stale: CORELANE_UPDATE=1 cargo test -p documents"
        );
    }
    let pages = std::fs::read_dir(dir.join("kinds")).unwrap().count();
    assert_eq!(pages, KINDS.len(), "docs/reference/kinds has the page of a removed kind");
}
