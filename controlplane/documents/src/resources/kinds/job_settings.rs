//! The schemas of JobPool and JobDefaults, and of the fields that they share with ScheduledJob.

use crate::resources::formats::{ANY, HEADER, NAME, RETENTION};
use crate::resources::schema::{
    Field, FieldType, Kind, one_of, optional, required, value_since, with_default,
};

pub(super) const SECRET_KEY: FieldType = FieldType::Object(&[
    required("name", FieldType::Text(&NAME), "Name of a Secret in the same namespace."),
    required("key", FieldType::Text(&ANY), "Key in the Secret."),
]);

pub(super) const SECRET: FieldType = FieldType::Object(&[required(
    "name",
    FieldType::Text(&NAME),
    "Name of a Secret in the same namespace.",
)]);

const SECRET_HEADER: &[Field] = &[
    required("name", FieldType::Text(&HEADER), "Name of the header."),
    required("secretKeyRef", SECRET_KEY, "Key that has the value."),
];

pub(super) const HEADERS_FROM: Field = optional(
    "headersFrom",
    FieldType::List { of: &FieldType::Object(SECRET_HEADER), least: 0 },
    "Headers with values from Secrets.",
)
.since(1);

static WEBHOOK: &[Field] = &[
    optional(
        "events",
        FieldType::List {
            of: &one_of(&["Failed", "Overdue", "Recovered", "Succeeded", "NoSuccess"]),
            least: 1,
        },
        "Events that are posted; by default Failed, Overdue and Recovered.",
    )
    .with_newer(&[value_since("Succeeded", 4), value_since("NoSuccess", 4)]),
    optional("url", FieldType::Text(&ANY), "URL that receives the events as JSON."),
    optional(
        "urlFrom",
        FieldType::Object(&[required("secretKeyRef", SECRET_KEY, "Key that has the URL.")]),
        "Takes the URL from a Secret.",
    ),
    HEADERS_FROM.since(4),
    with_default(
        "format",
        "json",
        one_of(&["json", "slack", "discord", "teams"]),
        "Form of the body. json has the fields of the event, and also suits Slack and Discord.",
    )
    .since(4),
];

pub(super) const WEBHOOKS: FieldType =
    FieldType::List { of: &FieldType::Object(WEBHOOK), least: 0 };

pub(super) const KEEP_RUNS_FOR: Field = optional(
    "keepRunsFor",
    FieldType::Text(&RETENTION),
    "Time for which ended runs and their output are kept even beyond the history limits, up to \
     10,000 runs of a job.",
)
.since(1);

pub(super) static POOL: Kind = Kind {
    name: "JobPool",
    since: 1,
    api: "corelane.dev/v1",
    older: &[],
    description: "Limits how many runs of several jobs run at the same time. Jobs of the same \
        namespace name it in `pool`.",
    fields: &[required(
        "spec",
        FieldType::Object(&[required(
            "slots",
            FieldType::Whole { least: 0, max: 1_000_000 },
            "Maximum number of runs at the same time. With 0, none starts.",
        )]),
        "The specification.",
    )],
    example: "\
apiVersion: corelane.dev/v1
kind: JobPool
metadata: {name: database}
spec: {slots: 4}
",
};

pub(super) static DEFAULTS: Kind = Kind {
    name: "JobDefaults",
    since: 1,
    api: "corelane.dev/v1",
    older: &[],
    description: "Settings for the jobs of a namespace that lack their own. Each namespace can \
        have one, named default.",
    fields: &[required(
        "spec",
        FieldType::Object(&[
            optional("notify", WEBHOOKS, "Webhooks for failed, overdue and recovered jobs."),
            KEEP_RUNS_FOR,
        ]),
        "The specification.",
    )],
    example: "\
apiVersion: corelane.dev/v1
kind: JobDefaults
metadata: {name: default}
spec:
  notify: [{url: 'https://chat.example.com/hooks/jobs'}]
  keepRunsFor: 7d
",
};
