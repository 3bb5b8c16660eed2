//! Rewrites the schemas that schemars derives into the subset that OpenAPI 3.0 allows (section
//! 4.7.24), and names the variants of enums, which generators would otherwise number.

use serde_json::{Map, Value, json};

type Object = Map<String, Value>;

/// Converts the named schemas, and adds one for each variant of an enum with data.
pub(super) fn convert_all(mut schemas: Object) -> Object {
    let mut variants = Object::new();
    for (name, schema) in &mut schemas {
        convert(schema);
        name_variants(name, schema, &mut variants);
    }

    schemas.extend(variants);
    schemas
}

/// Converts a schema and those within it.
pub(super) fn convert(schema: &mut Value) {
    if *schema == true {
        *schema = json!({});
    }
    let Some(object) = schema.as_object_mut() else { return };

    for (keyword, value) in object.iter_mut() {
        match (keyword.as_str(), value) {
            ("properties" | "patternProperties", Value::Object(fields)) => {
                fields.values_mut().for_each(convert);
            }
            ("items" | "allOf" | "anyOf" | "oneOf", Value::Array(list)) => {
                list.iter_mut().for_each(convert);
            }
            ("items" | "additionalProperties", inner @ Value::Object(_)) => convert(inner),
            _ => {}
        }
    }

    convert_map(object);
    convert_tuple(object);
    convert_option(object);
    merge_unit_variants(object);
    convert_integer(object);

    // openapi-python-client drops a type if one of its references has a default.
    if object.contains_key("allOf") {
        object.remove("default");
    }
}

/// Describes a map with numbers as keys like any other map.
fn convert_map(schema: &mut Object) {
    if let Some(Value::Object(patterns)) = schema.remove("patternProperties")
        && let Some(values) = patterns.into_values().next()
    {
        schema.insert("additionalProperties".into(), values);
    }
}

/// Describes a tuple as a list of fixed length.
fn convert_tuple(schema: &mut Object) {
    let Some(Value::Array(elements)) = schema.get("items") else { return };

    let mut distinct: Vec<Value> = Vec::new();
    for element in elements {
        if !distinct.contains(element) {
            distinct.push(element.clone());
        }
    }

    // Generators handle a free value better than a union of unnamed types.
    let items = if distinct.len() == 1 { distinct.remove(0) } else { json!({}) };
    schema.insert("items".into(), items);
}

/// Describes "this type or null" with `nullable`, instead of as a union.
fn convert_option(schema: &mut Object) {
    let Some(Value::Array(options)) = schema.get_mut("anyOf") else { return };
    let count = options.len();
    options.retain(|option| option["enum"] != json!([null]) && option["type"] != "null");
    if options.len() == count {
        return;
    }

    if options.len() == 1
        && let Some(only) = schema.remove("anyOf")
    {
        schema.insert("allOf".into(), only);
    }
    schema.insert("nullable".into(), true.into());
}

/// Turns a union of documented constants into one enum.
fn merge_unit_variants(schema: &mut Object) {
    let Some(Value::Array(variants)) = schema.get("oneOf") else { return };
    if !variants.iter().all(|variant| variant["type"] == "string" && variant["enum"].is_array()) {
        return;
    }

    let mut names = Vec::new();
    let mut lines =
        Vec::from_iter(schema.get("description").and_then(Value::as_str).map(String::from));
    for variant in variants {
        names.extend(variant["enum"].as_array().into_iter().flatten().cloned());
        if let Some((name, text)) = variant["enum"][0].as_str().zip(variant["description"].as_str())
        {
            lines.push(format!("`{name}`: {text}"));
        }
    }

    schema.remove("oneOf");
    schema.insert("type".into(), "string".into());
    schema.insert("enum".into(), names.into());
    schema.insert("description".into(), lines.join("\n\n").into());
}

/// Replaces Rust's formats of integers. Generators take an unknown format for 32 bits.
fn convert_integer(schema: &mut Object) {
    let format = match schema.get("format").and_then(Value::as_str) {
        Some("uint8" | "uint16" | "int8" | "int16") => "int32",
        Some("uint" | "uint32" | "uint64" | "int") => "int64",
        _ => return,
    };
    schema.insert("format".into(), format.into());
}

/// Moves each variant of the enum `name` into a schema of its own, such as `JobRequestEnqueue`.
fn name_variants(name: &str, schema: &mut Value, named: &mut Object) {
    let Some(Value::Array(variants)) = schema.get_mut("oneOf") else { return };

    for variant in variants {
        let Some(tag) = variant_tag(variant) else { continue };
        let variant_name = format!("{name}{}", pascal_case(&tag));

        let content = variant.get_mut("properties").and_then(|fields| fields.get_mut(&tag));
        if let Some(fields) = content.filter(|content| content.get("properties").is_some()) {
            extract(fields, format!("{variant_name}Fields"), named);
        }
        extract(variant, variant_name, named);
    }
}

/// The name of a variant in JSON: its constant, its tag field's constant, or its only field.
fn variant_tag(variant: &Value) -> Option<String> {
    let constant = |schema: &Value| match schema["enum"].as_array()?.as_slice() {
        [only] => only.as_str().map(String::from),
        _ => None,
    };
    let Some(fields) = variant["properties"].as_object() else { return constant(variant) };

    let only_field = || fields.keys().next().filter(|_| fields.len() == 1).cloned();
    fields.values().find_map(constant).or_else(only_field)
}

fn extract(schema: &mut Value, name: String, named: &mut Object) {
    let reference = json!({"$ref": format!("#/components/schemas/{name}")});
    named.insert(name, std::mem::replace(schema, reference));
}

/// Joins the words of a path or a name, as in `ClusterRoleToken`.
pub(super) fn pascal_case(text: &str) -> String {
    let words = text.split(|letter: char| !letter.is_ascii_alphanumeric());
    let words = words.filter_map(|word| word.split_at_checked(1));
    words.map(|(first, rest)| first.to_ascii_uppercase() + rest).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn constructs_of_json_schema_become_those_of_openapi() {
        let text = json!({"type": "string"});
        let cases = [
            (json!(true), json!({})),
            (json!({"items": [text, text]}), json!({"items": text})),
            (json!({"items": [text, {"type": "integer"}]}), json!({"items": {}})),
            (
                json!({"patternProperties": {"^\\d+$": {"format": "uint64"}}, "additionalProperties": false}),
                json!({"additionalProperties": {"format": "int64"}}),
            ),
            (
                json!({"anyOf": [{"$ref": "a"}, {"enum": [null], "nullable": true}]}),
                json!({"allOf": [{"$ref": "a"}], "nullable": true}),
            ),
            (json!({"allOf": [{"$ref": "a"}], "default": {}}), json!({"allOf": [{"$ref": "a"}]})),
            // A field may have the name of a keyword.
            (json!({"properties": {"items": true}}), json!({"properties": {"items": {}}})),
        ];
        for (mut schema, expected) in cases {
            convert(&mut schema);
            assert_eq!(schema, expected);
        }
    }

    #[test]
    fn variants_are_named_after_their_tags() {
        let mut generator = schemars::generate::SchemaSettings::openapi3().into_generator();
        generator.subschema_for::<jobs::JobRequest>();
        let schemas = convert_all(generator.take_definitions(true));

        let enqueue = &schemas["JobRequestEnqueue"]["properties"]["enqueue"];
        assert_eq!(enqueue["$ref"], "#/components/schemas/JobRequestEnqueueFields");
        assert_eq!(schemas["JobRequestEnqueueFields"]["required"], json!(["job", "tasks"]));
        assert_eq!(schemas["Rerun"]["enum"], json!(["failed", "all"]));
    }
}
