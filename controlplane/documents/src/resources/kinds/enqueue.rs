//! The schema of the Enqueue filter.

use super::extension_filters::TEMPLATE;
use crate::resources::formats::{DURATION, HEADER, NAME};
use crate::resources::schema::{
    Field, FieldType, Format, one_of, optional, required, with_default,
};

static ID_FIELD: Format = Format {
    expect: "at most 8 names with dots between them, as in data.id",
    accepts: |text| {
        text.len() <= 256 && text.split('.').count() <= 8 && !text.split('.').any(str::is_empty)
    },
};

static SECRET_REF_FIELDS: &[Field] =
    &[required("name", FieldType::Text(&NAME), "Name of a Secret in the route's namespace.")];

static SIGNATURE_FIELDS: &[Field] = &[
    required(
        "scheme",
        one_of(&["GitHub", "Stripe", "StandardWebhooks"]),
        "Format of the signature.",
    ),
    required(
        "secretRef",
        FieldType::Object(SECRET_REF_FIELDS),
        "Secret with up to 16 keys. Any of them may match, which allows rotation.",
    ),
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
    with_default(
        "status",
        "202",
        FieldType::Whole { least: 200, max: 299 },
        "Status of the response once the task is stored.",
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
