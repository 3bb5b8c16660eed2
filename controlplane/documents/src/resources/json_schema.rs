//! Generates a JSON Schema (draft 2020-12) for editors.
//!
//! It is weaker than our own validation: string formats appear only in descriptions.

use serde_json::{Map, Value, json};

use super::explain::kind_named;
use super::kinds::KINDS;
use super::schema::{Field, FieldType, Kind, Presence};

const DIALECT: &str = "https://json-schema.org/draft/2020-12/schema";

/// The JSON Schema for a document of any kind.
#[must_use]
pub fn json_schema() -> String {
    let kinds: Vec<Value> = KINDS.into_iter().map(document).collect();
    pretty(&json!({ "$schema": DIALECT, "title": "Corelane", "oneOf": kinds }))
}

/// The JSON Schema for one kind.
///
/// # Errors
/// The kind does not exist. The message suggests the nearest name.
pub fn json_schema_of(kind: &str) -> Result<String, String> {
    let mut schema = document(kind_named(kind)?);
    schema["$schema"] = DIALECT.into();
    Ok(pretty(&schema))
}

fn pretty(value: &Value) -> String {
    format!("{value:#}\n")
}

fn document(kind: &Kind) -> Value {
    let fields: Vec<&Field> = kind.all_fields().collect();
    let mut schema = object(&fields, false);
    schema["title"] = kind.name.into();
    schema["description"] = kind.description.into();
    schema["properties"]["apiVersion"] = match kind.older {
        [] => json!({ "const": kind.api }),
        _ => json!({ "enum": kind.versions().collect::<Vec<_>>() }),
    };
    schema["properties"]["kind"] = json!({ "const": kind.name });
    schema
}

/// The JSON Schema of an object. Unsupported fields are omitted so that editors flag them, unless
/// they have a no-op value that is accepted.
fn object(fields: &[&Field], open: bool) -> Value {
    let there = || {
        fields
            .iter()
            .filter(|field| !matches!(field.field_type, FieldType::Unsupported { neutral: [], .. }))
    };
    let properties: Map<String, Value> = there().map(|f| (f.name.into(), property(f))).collect();
    let required: Vec<&str> =
        there().filter(|f| f.presence == Presence::Required).map(|field| field.name).collect();
    json!({
        "type": "object",
        "properties": properties,
        "required": required,
        "additionalProperties": open,
    })
}

fn property(field: &Field) -> Value {
    let mut schema = field_type_schema(&field.field_type);
    let described = match field.field_type {
        FieldType::Text(format) => format!("{} Expected: {}.", field.description, format.expect),
        _ => field.description.into(),
    };
    schema["description"] = described.into();
    if let Presence::Default(value) = field.presence {
        schema["default"] = match field.field_type {
            FieldType::Whole { .. } | FieldType::Bool | FieldType::Either(..) => {
                value.parse().unwrap_or_else(|_| value.into())
            }
            _ => value.into(),
        };
    }
    schema
}

fn field_type_schema(of: &FieldType) -> Value {
    match of {
        FieldType::Text(_) => json!({ "type": "string" }),
        FieldType::Whole { least, max } => {
            json!({ "type": "integer", "minimum": least, "maximum": max })
        }
        FieldType::PortOrName => json!({
            "anyOf": [{ "type": "integer", "minimum": 1, "maximum": 65_535 }, { "type": "string" }]
        }),
        FieldType::Bytes => json!({
            "anyOf": [
                { "type": "integer", "minimum": 0 },
                { "type": "string", "pattern": "^[0-9]+([bB]|[kKmMgG][bB]?|[kKmMgGtT][iI][bB]?)?$" },
            ]
        }),
        FieldType::Processors => json!({
            "anyOf": [
                { "type": "number", "minimum": 0.01, "maximum": 4_096 },
                { "type": "string", "pattern": "^[0-9]+(m|[.][0-9]+)?$" },
            ]
        }),
        FieldType::Bool => json!({ "type": "boolean" }),
        FieldType::OneOf { supported, .. } => json!({ "enum": supported }),
        FieldType::List { of, least } => {
            json!({ "type": "array", "items": field_type_schema(of), "minItems": least })
        }
        FieldType::Object(fields) => object(&fields.iter().collect::<Vec<_>>(), false),
        FieldType::Open(fields) => object(&fields.iter().collect::<Vec<_>>(), true),
        FieldType::Either(one, map) => {
            json!({ "anyOf": [field_type_schema(one), field_type_schema(map)] })
        }
        FieldType::Texts => {
            json!({ "type": "object", "additionalProperties": { "type": "string" } })
        }
        FieldType::Scalars => json!({
            "type": "object",
            "additionalProperties": { "type": ["string", "number", "boolean"] }
        }),
        FieldType::Anything => json!({}),
        FieldType::Unsupported { neutral, .. } => json!({ "enum": neutral }),
    }
}
