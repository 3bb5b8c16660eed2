//! The schema of the Enqueue filter.

use super::extension_filters::TEMPLATE;
use crate::resources::formats::{DURATION, HEADER, NAME};
use crate::resources::schema::{
    Field, FieldType, Format, one_of, optional, required, value_since, with_default,
};

static ID_FIELD: Format = Format {
    expect: "at most 8 names with dots between them, as in data.id",
    accepts: |text| {
        text.len() <= 256 && text.split('.').count() <= 8 && !text.split('.').any(str::is_empty)
    },
};

static SHORT_TEXT: Format =
    Format { expect: "a text of at most 256 bytes", accepts: |text| text.len() <= 256 };

static SECRET_REF_FIELDS: &[Field] =
    &[required("name", FieldType::Text(&NAME), "Name of a Secret in the route's namespace.")];

static SIGNATURE_FIELDS: &[Field] = &[
    required(
        "scheme",
        one_of(&["GitHub", "Stripe", "StandardWebhooks", "Shopify", "Slack", "HMAC"]),
        "Format of the signature. With HMAC, the further fields describe an HMAC-SHA256.",
    )
    .with_newer(&[value_since("Shopify", 7), value_since("Slack", 7), value_since("HMAC", 7)]),
    required(
        "secretRef",
        FieldType::Object(SECRET_REF_FIELDS),
        "Secret with up to 16 keys. Any of them may match, which allows rotation.",
    ),
    optional("header", FieldType::Text(&HEADER), "Header with the signature.").since(7),
    optional("prefix", FieldType::Text(&SHORT_TEXT), "Text before the signature, such as v0=.")
        .since(7),
    with_default("encoding", "Hex", one_of(&["Hex", "Base64"]), "Encoding of the signature.")
        .since(7),
    with_default(
        "signedText",
        "${body}",
        FieldType::Text(&SHORT_TEXT),
        "Signed text, with ${body} once, and optionally ${timestamp} and ${header:NAME}.",
    )
    .since(7),
    optional(
        "timestampHeader",
        FieldType::Text(&HEADER),
        "Header with the Unix seconds for ${timestamp}. They may be 5 minutes away.",
    )
    .since(7),
];

static ENQUEUE_FIELDS: &[Field] = &[
    required(
        "job",
        FieldType::Text(&NAME),
        "ScheduledJob in the route's namespace that gets the tasks.",
    ),
    optional(
        "id",
        FieldType::Text(&TEMPLATE),
        "Template for the ID of the task, as in ${header:Idempotency-Key}. A repeated ID of the same consumer starts nothing.",
    ),
    optional(
        "idField",
        FieldType::Text(&ID_FIELD),
        "Field of the JSON body with the ID, instead of id. Its value is a string or an integer.",
    ),
    optional(
        "headers",
        FieldType::List { of: &FieldType::Text(&HEADER), least: 0 },
        "Headers that are copied to the task's request; by default Content-Type.",
    ),
    optional(
        "parameters",
        FieldType::Texts,
        "Templates for parameters of the job, such as ${client.consumer} or ${request.uri}.",
    ),
    optional("delay", FieldType::Text(&DURATION), "Time before the task starts."),
    optional(
        "status",
        FieldType::Whole { least: 200, max: 299 },
        "Status of the response once the task is stored. By default 202, or an empty 200 for Slack.",
    ),
    optional(
        "signature",
        FieldType::Object(SIGNATURE_FIELDS),
        "Requests without a valid signature get 401.",
    ),
];

pub(super) const ENQUEUE: Field = optional(
    "enqueue",
    FieldType::Object(ENQUEUE_FIELDS),
    "Stores the request as a task of a job, after all other filters. The rule needs no backend.",
)
.since(6);
