//! The schemas of the ScheduledJob fields for pipelines: `withItemsFrom`, `waitFor` and volumes.

use super::job_settings::{SECRET, SECRET_KEY};
use crate::resources::formats::{ANY, NAME, RETENTION};
use crate::resources::schema::{Field, FieldType, Format, optional, required, with_default};

/// The format of a mount path. The path goes into a container engine option, where a colon or comma
/// would act as a separator.
static MOUNT_PATH: Format = Format {
    expect: "a path that begins with /, without .., colons and commas, as in /srv/shop",
    accepts: |text| {
        text.starts_with('/')
            && text.len() < 4_096
            && !text.contains(|it: char| it.is_control() || it == ':' || it == ',')
            && text.split('/').all(|part| part != "..")
    },
};

pub(super) static ITEM_SOURCE: &[Field] = &[
    required(
        "job",
        FieldType::Text(&NAME),
        "Step that produces the list. It counts as in dependsOn.",
    ),
    required(
        "value",
        FieldType::Text(&ANY),
        "Key in that step's CORELANE_OUTPUT whose value is a JSON array.",
    ),
];

pub(super) static WAIT_FOR: &[Field] = &[
    optional(
        "interval",
        FieldType::Text(&RETENTION),
        "Pause after each failed check. The default is 30s; with `jobs`, the command or request is \
         by default no check, and runs once.",
    ),
    with_default(
        "timeout",
        "24h",
        FieldType::Text(&RETENTION),
        "Time after which a run that still waits ends as TimedOut.",
    ),
    optional(
        "jobs",
        FieldType::List { of: &FieldType::Text(&NAME), least: 1 },
        "Jobs of the same namespace, with other schedules, whose run of the same day must succeed first.",
    ),
];

pub(super) static VOLUME: &[Field] = &[
    required("mountPath", FieldType::Text(&MOUNT_PATH), "Path in the container."),
    optional(
        "hostPath",
        FieldType::Text(&MOUNT_PATH),
        "File or directory of the worker, within a path of its --worker-volume.",
    ),
    optional(
        "secretRef",
        SECRET,
        "Each key of this Secret becomes a file in the directory mountPath.",
    ),
    optional("secretKeyRef", SECRET_KEY, "This key becomes the file mountPath."),
    optional(
        "workspacePath",
        FieldType::Text(&NAME),
        "Name of a directory that the steps of a graph with a workspace share. It starts empty.",
    ),
    with_default(
        "readOnly",
        "false",
        FieldType::Bool,
        "Whether writes fail. Secrets are always read-only.",
    ),
];
