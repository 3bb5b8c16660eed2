//! The building blocks of schemas. The schemas themselves are in `kinds`.

use serde_json::Value;

/// A kind of document.
#[derive(Debug)]
pub struct Kind {
    /// Value of `kind`.
    pub name: &'static str,
    /// The feature level of the first release that has this kind.
    pub since: u32,
    /// Preferred value of `apiVersion`.
    pub api: &'static str,
    /// Older API versions that are accepted with the same schema.
    pub older: &'static [&'static str],
    /// Description for `explain` and the reference.
    pub description: &'static str,
    /// Top-level fields other than apiVersion, kind, metadata and status.
    pub fields: &'static [Field],
    /// A valid example document.
    pub example: &'static str,
}

/// A field of an object.
#[derive(Debug)]
pub struct Field {
    /// The field's key in the document.
    pub name: &'static str,
    /// Whether the field is required or has a default.
    pub presence: Presence,
    /// Type of the value.
    pub field_type: FieldType,
    /// Description for `explain` and the reference.
    pub description: &'static str,
    /// The feature level of the first release that has this field, if the object around it is older.
    pub(crate) since: u32,
    /// The values that are newer than the field.
    pub(crate) newer: &'static [NewerValue],
}

/// A value, or a form of values, that the first release with its field rejects or misreads.
#[derive(Debug)]
pub(crate) struct NewerValue {
    /// The value itself, or the description of the form.
    pub(crate) name: &'static str,
    /// The feature level of the first release that supports it.
    pub(crate) since: u32,
    /// Whether the whole value of the field, as canonical JSON, has the form. `None` for a value.
    pub(crate) has_form: Option<fn(&Value) -> bool>,
}

/// Whether a field is required.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Presence {
    /// The field must be present.
    Required,
    /// Either this field or the named one must be present, but not both.
    RequiredWithout(&'static str),
    /// The field may be absent, and has no default.
    Optional,
    /// The field may be absent, and then has this value.
    Default(&'static str),
}

/// The type of a field's value.
#[derive(Clone, Copy, Debug)]
pub enum FieldType {
    /// A string in this format.
    Text(&'static Format),
    /// An integer within a range.
    Whole {
        /// Inclusive minimum.
        least: u64,
        /// Inclusive maximum.
        max: u64,
    },
    /// A port's number, or its name.
    PortOrName,
    /// A size: an integer, or a string such as `512mb`.
    Bytes,
    /// A CPU count: a number, or a string such as `500m`.
    Processors,
    /// `true` or `false`.
    Bool,
    /// A string from a fixed set.
    OneOf {
        /// Accepted values.
        supported: &'static [&'static str],
        /// Values that the API defines but this version does not support.
        unsupported: &'static [&'static str],
    },
    /// A list.
    List {
        /// Type of the items.
        of: &'static FieldType,
        /// Minimum number of items.
        least: usize,
    },
    /// A map with these fields.
    Object(&'static [Field]),
    /// A map with these fields and any others.
    Open(&'static [Field]),
    /// A field that accepts either a single value of the first type or a map or list of the second.
    Either(&'static FieldType, &'static FieldType),
    /// A map of strings to strings.
    Texts,
    /// A map of strings to strings, numbers or booleans.
    Scalars,
    /// Any value; it is not validated.
    Anything,
    /// A field that the API defines but this version does not support.
    Unsupported {
        /// Values of the unsupported field that would have no effect, and are therefore accepted.
        neutral: &'static [&'static str],
        /// The advice shown in the error when the unsupported field is set to a value that would
        /// have an effect.
        instead: &'static str,
    },
}

/// A string format.
#[derive(Debug)]
pub struct Format {
    /// Description that completes `expected ...` in errors.
    pub expect: &'static str,
    /// Whether a string has this format.
    pub accepts: fn(&str) -> bool,
}

impl Kind {
    /// The accepted API versions, the preferred one first.
    pub(crate) fn versions(&self) -> impl Iterator<Item = &'static str> {
        [self.api].into_iter().chain(self.older.iter().copied())
    }

    /// All fields of a document.
    pub(crate) fn all_fields(&self) -> impl Iterator<Item = &'static Field> {
        super::kinds::COMMON.iter().chain(self.fields)
    }
}

impl Field {
    const fn new(
        name: &'static str,
        presence: Presence,
        field_type: FieldType,
        description: &'static str,
    ) -> Self {
        Self { name, presence, field_type, description, since: 0, newer: &[] }
    }

    /// Marks a field as added at a feature level. A cluster accepts it once all nodes have that level.
    pub(crate) const fn since(self, level: u32) -> Self {
        Self { since: level, ..self }
    }

    /// Lists the values that were added later than the field.
    pub(crate) const fn with_newer(self, newer: &'static [NewerValue]) -> Self {
        Self { newer, ..self }
    }
}

impl NewerValue {
    /// Whether a field with this content uses the value.
    pub(crate) fn is_in(&self, content: &Value) -> bool {
        match self.has_form {
            Some(has_form) => has_form(content),
            None => items(content).any(|item| *item == self.name),
        }
    }
}

/// The items of a list. Any other value but null is its own only item.
pub(crate) fn items(value: &Value) -> std::slice::Iter<'_, Value> {
    match value {
        Value::Null => [].iter(),
        Value::Array(items) => items.iter(),
        single => std::slice::from_ref(single).iter(),
    }
}

impl FieldType {
    /// Type name for `explain`, such as `[]object` or `string`.
    #[must_use]
    pub fn type_name(&self) -> String {
        match self {
            Self::Text(_) | Self::OneOf { .. } => "string".into(),
            Self::Whole { .. } => "integer".into(),
            Self::PortOrName | Self::Bytes => "integer or string".into(),
            Self::Processors => "number or string".into(),
            Self::Bool => "boolean".into(),
            Self::List { of, .. } => format!("[]{}", of.type_name()),
            Self::Object(_) | Self::Open(_) => "object".into(),
            Self::Either(one, map) => format!("{} or {}", one.type_name(), map.type_name()),
            Self::Texts => "map of strings".into(),
            Self::Scalars => "map".into(),
            Self::Anything => "any".into(),
            Self::Unsupported { .. } => "not supported yet".into(),
        }
    }

    /// Describes the accepted values, for errors and `explain`.
    #[must_use]
    pub fn expected(&self) -> String {
        match self {
            Self::Text(format) => format.expect.into(),
            Self::Whole { least, max: u64::MAX } => format!("a whole number from {least}"),
            Self::Whole { least, max } => format!("a whole number from {least} to {max}"),
            Self::PortOrName => "a port from 1 to 65535 or the name of one".into(),
            Self::Bytes => "bytes, as in 100000, 512mb or 4Gi".into(),
            Self::Processors => "processors, as in 2, 0.5 or 500m".into(),
            Self::Bool => "true or false".into(),
            Self::OneOf { supported, .. } => alternatives(supported),
            Self::List { of, least: 0 } => format!("a list of {}", of.plural()),
            Self::List { of, .. } => format!("a list of {}, at least one", of.plural()),
            Self::Object(fields) | Self::Open(fields) => format!("a map with {}", names(fields)),
            Self::Either(one, map) => format!("{}, or {}", one.expected(), map.expected()),
            Self::Texts => "a map of names to texts".into(),
            Self::Scalars => "a map of names to values".into(),
            Self::Anything => "anything".into(),
            Self::Unsupported { .. } => "nothing".into(),
        }
    }

    fn plural(&self) -> String {
        match self {
            Self::Object(fields) => format!("maps with {}", names(fields)),
            other => format!("values, each {}", other.expected()),
        }
    }

    /// The fields of an object, or of the objects in a list.
    #[must_use]
    pub fn fields(&self) -> &'static [Field] {
        match self {
            Self::Object(fields) | Self::Open(fields) => fields,
            Self::List { of, .. } | Self::Either(_, of) => of.fields(),
            _ => &[],
        }
    }
}

/// Comma-separated names of the supported fields.
fn names(fields: &[Field]) -> String {
    supported(fields.iter()).collect::<Vec<_>>().join(", ")
}

/// The help text of fields that are accepted but ignored.
const UNUSED: &str = "Accepted without an effect.";

/// The names of the schema fields that are neither unsupported nor ignored.
pub(crate) fn supported<'a>(
    fields: impl Iterator<Item = &'a Field>,
) -> impl Iterator<Item = &'static str> {
    let is_reported = |f: &&Field| {
        !matches!(f.field_type, FieldType::Unsupported { .. }) && f.description != UNUSED
    };
    fields.filter(is_reported).map(|f| f.name)
}

/// Joins words as `a, b or c`.
pub(crate) fn alternatives(words: &[&str]) -> String {
    match words {
        [] => String::new(),
        [one] => (*one).into(),
        [max @ .., last] => format!("{} or {last}", max.join(", ")),
    }
}

/// A required field.
pub(crate) const fn required(
    name: &'static str,
    field_type: FieldType,
    description: &'static str,
) -> Field {
    Field::new(name, Presence::Required, field_type, description)
}

/// A field that is required unless the field `alternative` replaces it.
pub(crate) const fn required_without(
    alternative: &'static str,
    name: &'static str,
    field_type: FieldType,
    description: &'static str,
) -> Field {
    Field::new(name, Presence::RequiredWithout(alternative), field_type, description)
}

/// An optional field without a default.
pub(crate) const fn optional(
    name: &'static str,
    field_type: FieldType,
    description: &'static str,
) -> Field {
    Field::new(name, Presence::Optional, field_type, description)
}

/// A field with a default.
pub(crate) const fn with_default(
    name: &'static str,
    default: &'static str,
    field_type: FieldType,
    description: &'static str,
) -> Field {
    Field::new(name, Presence::Default(default), field_type, description)
}

/// A field that the API defines but this version does not support.
pub(crate) const fn unsupported(name: &'static str, instead: &'static str) -> Field {
    unsupported_except(name, &[], instead)
}

/// An unsupported field that still accepts the `neutral` values, which have no effect. These are
/// the API's defaults, which tools such as kubectl print.
pub(crate) const fn unsupported_except(
    name: &'static str,
    neutral: &'static [&'static str],
    instead: &'static str,
) -> Field {
    let field_type = FieldType::Unsupported { neutral, instead };
    Field::new(name, Presence::Optional, field_type, instead)
}

/// A field that is accepted with any value, and ignored.
pub(crate) const fn unused(name: &'static str) -> Field {
    optional(name, FieldType::Anything, UNUSED)
}

/// A string that a field, or a list in it, has accepted since a feature level.
pub(crate) const fn value_since(value: &'static str, level: u32) -> NewerValue {
    NewerValue { name: value, since: level, has_form: None }
}

/// A form of values that a field has accepted since a feature level.
pub(crate) const fn form_since(
    description: &'static str,
    level: u32,
    has_form: fn(&Value) -> bool,
) -> NewerValue {
    NewerValue { name: description, since: level, has_form: Some(has_form) }
}

/// A string type with these accepted values.
pub(crate) const fn one_of(supported: &'static [&'static str]) -> FieldType {
    FieldType::OneOf { supported, unsupported: &[] }
}

/// The field type of a port number.
pub(crate) const PORT: FieldType = FieldType::Whole { least: 1, max: 65_535 };
