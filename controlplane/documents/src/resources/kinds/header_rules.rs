//! The schemas of the HeaderRules filter and of conditions.

use super::extension_filters::TEMPLATE;
use crate::resources::formats::{ANY, HEADER};
use crate::resources::schema::{Field, FieldType, one_of, optional, required, with_default};

static CONDITION: FieldType = FieldType::Object(&[
    optional("value", FieldType::Text(&TEMPLATE), "Template whose result is tested."),
    optional(
        "header",
        FieldType::Text(&HEADER),
        "Request header of which any line is tested as it was received, instead of value.",
    ),
    optional(
        "responseHeader",
        FieldType::Text(&HEADER),
        "Response header that is tested, instead of value. Only rules for the response can have it.",
    ),
    optional("equals", FieldType::Text(&ANY), "Text to compare with, in upper or lower case."),
    optional(
        "pattern",
        FieldType::Text(&ANY),
        "Regular expression (RE2 syntax) to search for, instead of equals.",
    ),
    with_default("not", "false", FieldType::Bool, "Whether the comparison must fail."),
]);

pub(super) const WHEN: Field = optional(
    "when",
    FieldType::List { of: &CONDITION, least: 1 },
    "Conditions that must all hold.",
);

static CASE: FieldType = FieldType::Object(&[
    WHEN,
    required(
        "value",
        FieldType::Text(&TEMPLATE),
        "Value of the header, with $1 for the first group of the last condition.",
    ),
]);

const NAME: Field = required("name", FieldType::Text(&HEADER), "Name of the header.");
const CASES: Field = optional(
    "cases",
    FieldType::List { of: &CASE, least: 1 },
    "The first case whose conditions hold gives the value.",
);
const VALUE: Field =
    optional("value", FieldType::Text(&TEMPLATE), "Value of the header if no case applies.");

static REQUEST_RULE: FieldType = FieldType::Object(&[NAME, CASES, VALUE]);

static RESPONSE_RULE: FieldType = FieldType::Object(&[
    NAME,
    with_default(
        "action",
        "Set",
        one_of(&["Set", "Add", "Prepend", "SetDate", "Replace"]),
        "Prepend adds a line before the others. SetDate takes the value as seconds from now. Replace puts it in place of each match of the case's last condition.",
    ),
    optional(
        "statuses",
        FieldType::List { of: &FieldType::Whole { least: 101, max: 599 }, least: 1 },
        "Statuses to which the rule applies; by default all.",
    ),
    CASES,
    VALUE,
]);

static FIELDS: &[Field] = &[
    optional(
        "request",
        FieldType::List { of: &REQUEST_RULE, least: 0 },
        "Request headers to set. An empty value removes the header.",
    ),
    optional(
        "response",
        FieldType::List { of: &RESPONSE_RULE, least: 0 },
        "Changes of response headers, in order. Except with Replace, an empty value changes nothing.",
    ),
];

pub(super) const HEADER_RULES: Field = optional(
    "headerRules",
    FieldType::Object(FIELDS),
    "Changes headers depending on the request, the status or other headers of the response.",
)
.since(5);
