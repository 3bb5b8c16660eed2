//! The schema of ScheduledJob.

use super::forms;
use super::job_pipeline::{ITEM_SOURCE, VOLUME, WAIT_FOR};
use super::job_settings::{HEADERS_FROM, KEEP_RUNS_FOR, SECRET, SECRET_KEY, WEBHOOKS};
use crate::resources::formats::{
    ANY, ARGUMENT, BODY, DIRECTORY, DURATION, IMAGE, ITEM, NAME, RETENTION, USER,
};
use crate::resources::schema::{
    Field, FieldType, Kind, one_of, optional, required, unsupported, with_default,
};

static ENV_SOURCE: &[Field] = &[
    optional("secretRef", SECRET, "Each key of this Secret becomes a variable."),
    optional("prefix", FieldType::Text(&ANY), "With secretRef: text in front of each key."),
    optional("secretKeyRef", SECRET_KEY, "This key becomes the variable `name`."),
    optional("name", FieldType::Text(&ANY), "With secretKeyRef: name of the variable."),
];

static COMMAND: &[Field] = &[
    optional(
        "argv",
        FieldType::List { of: &FieldType::Text(&ARGUMENT), least: 1 },
        "The program and its arguments. They are not passed to a shell; use [sh, -c, 'a | b'] \
         for one. Required without image.",
    ),
    optional(
        "image",
        FieldType::Text(&IMAGE),
        "Runs the command in a container of this image, with the worker's Podman or Docker. \
         argv replaces the entrypoint of the image.",
    )
    .since(1),
    optional(
        "args",
        FieldType::List { of: &FieldType::Text(&ARGUMENT), least: 0 },
        "With image: arguments after argv, or for the entrypoint of the image.",
    ),
    optional(
        "env",
        FieldType::Texts,
        "Additional environment variables. The command also gets PATH, HOME, USER, LOGNAME, \
         SHELL and the CORELANE_ variables. It does not get the environment of the node.",
    ),
    optional(
        "envFrom",
        FieldType::List { of: &FieldType::Object(ENV_SOURCE), least: 0 },
        "Environment variables from Secrets.",
    )
    .since(1),
    optional(
        "volumes",
        FieldType::List { of: &FieldType::Object(VOLUME), least: 0 },
        "With image: paths of the worker, Secrets and parts of the workspace to mount.",
    )
    .since(4),
    optional(
        "directory",
        FieldType::Text(&DIRECTORY),
        "Working directory; by default the home directory of the user.",
    ),
    optional(
        "user",
        FieldType::Text(&USER),
        "Name or number of a user in /etc/passwd; by default the user of the node. Another user \
         needs a node that runs as root.",
    ),
    optional(
        "limits",
        FieldType::Object(&[
            optional("cpu", FieldType::Processors, "Number of CPUs."),
            optional(
                "memory",
                FieldType::Bytes,
                "Maximum memory. A process that exceeds it is \
                killed.",
            ),
            optional(
                "processes",
                FieldType::Whole { least: 1, max: 4_194_304 },
                "Maximum number of processes and threads.",
            ),
        ]),
        "Resource limits for the command and all its processes. They need control groups to \
         which the node can write. Without these, the command runs without limits, and its \
         output says so.",
    ),
];

static HTTP: &[Field] = &[
    with_default(
        "method",
        "GET",
        one_of(&["GET", "HEAD", "POST", "PUT", "DELETE", "OPTIONS", "PATCH"]),
        "HTTP method.",
    ),
    required(
        "url",
        FieldType::Text(&ANY),
        "URL of the request. An address as in http://10.0.0.7:9000/tick and every https:// URL are \
         called directly. Without TLS, a name as in http://shop.example.com/tick goes to the HTTP \
         port of the node and uses its routes.",
    ),
    with_default(
        "direct",
        "false",
        FieldType::Bool,
        "Call the server of a name directly, without the routes of the node, also without TLS.",
    ),
    optional("headers", FieldType::Texts, "Additional headers."),
    HEADERS_FROM,
    optional("body", FieldType::Text(&BODY), "Request body."),
];

static RETRIES: &[Field] = &[
    with_default(
        "limit",
        "0",
        FieldType::Whole { least: 0, max: 20 },
        "Number of further attempts after a failed one.",
    ),
    with_default(
        "backoff",
        "10s",
        FieldType::Text(&DURATION),
        "Wait before the next attempt. It doubles each time, plus up to 10 % at random.",
    ),
    with_default("maxBackoff", "6m", FieldType::Text(&DURATION), "Maximum wait."),
];

static QUEUE: &[Field] = &[
    optional(
        "rate",
        FieldType::Whole { least: 1, max: 1_000_000 },
        "Attempts of tasks in each period, evenly spaced, in the whole cluster. With a rate, a \
         response with status 429 or with Retry-After pauses the queue and uses no retry.",
    ),
    with_default("period", "1s", FieldType::Text(&DURATION), "Period of the rate."),
    optional(
        "maxLostAttempts",
        FieldType::Whole { least: 1, max: 1_000 },
        "A task fails once this many attempts in a row were lost with their worker. By default it \
         is repeated without a limit.",
    ),
    optional(
        "finalStatuses",
        FieldType::List { of: &FieldType::Whole { least: 300, max: 599 }, least: 0 },
        "HTTP statuses with which a task fails at once, without a retry.",
    ),
    with_default(
        "maxBodySize",
        "256kb",
        FieldType::Bytes,
        "Maximum size of a task's body, up to 2mb. Larger ones get 413.",
    )
    .since(7),
    with_default(
        "throttling",
        "Queue",
        one_of(&["Queue", "Task"]),
        "What a 429 or Retry-After delays: the Queue, if it has a rate, or only that Task.",
    )
    .since(8),
];

const HISTORY: FieldType = FieldType::Whole { least: 0, max: 1_000 };

static SPEC: &[Field] = &[
    optional(
        "schedule",
        FieldType::Text(&ANY),
        "Schedule, such as '*/5 * * * *', '@daily' or '@every 90s'. A job without it and without \
         dependsOn runs only on request.",
    ),
    with_default(
        "timeZone",
        "UTC",
        FieldType::Text(&ANY),
        "Time zone of the schedule, such as Europe/Berlin.",
    ),
    optional("command", FieldType::Object(COMMAND), "Runs a program. The node needs --worker."),
    optional(
        "http",
        FieldType::Object(HTTP),
        "Sends an HTTP request. A status from 200 to 299 \
        is a success.",
    ),
    optional(
        "parameters",
        FieldType::Texts,
        "Parameters with their defaults. A command gets them as environment variables, and a \
         request as Corelane-Param- headers. `job run --param` and earlier steps override them.",
    ).since(1),
    optional(
        "notify",
        WEBHOOKS,
        "Webhooks for failed, overdue and recovered runs. By default those of the first job of \
         the graph, or of the namespace's JobDefaults. An empty list turns them off.",
    ).since(1),
    with_default(
        "notifyOnce",
        "false",
        FieldType::Bool,
        "On the first job of a graph: one notification at the end of each failed run names its \
         failed steps, instead of one for each of them. On a queue: a burst of failed tasks gets a \
         few notifications with their number.",
    ).since(5),
    optional(
        "overdueAfter",
        FieldType::Text(&DURATION),
        "A run is overdue if it has not ended this long after it was due, with all dependent \
         jobs. By default it is overdue if it has not started after one minute.",
    ).since(1),
    optional(
        "noSuccessWithin",
        FieldType::Text(&RETENTION),
        "Webhooks that list the event NoSuccess get it if no run has succeeded for this long.",
    ).since(4),
    optional(
        "maxActiveRuns",
        FieldType::Whole { least: 1, max: 1_000_000 },
        "Maximum number of runs at the same time; each item counts. On the first job of a graph \
         it also limits the runs of the whole graph, including those of backfills.",
    ).since(1),
    with_default(
        "overlapBackfills",
        "false",
        FieldType::Bool,
        "On the first job of a graph: scheduled and manual runs do not wait for the unfinished \
         graph runs of a backfill, and so can exceed `maxActiveRuns`.",
    ).since(5),
    optional(
        "pool",
        FieldType::Text(&NAME),
        "JobPool of the same namespace. Each running attempt takes one of its slots.",
    ).since(1),
    with_default(
        "maxTasks",
        "500000",
        FieldType::Whole { least: 0, max: 1_000_000 },
        "Maximum number of waiting, running and failed tasks. All jobs together can have a million.",
    ).since(5),
    with_default(
        "maxTaskMebibytes",
        "64",
        FieldType::Whole { least: 0, max: 128 },
        "Maximum size of the bodies, parameters and IDs of these tasks. All jobs together can have \
         128 MiB.",
    ).since(5),
    optional("queue", FieldType::Object(QUEUE), "Policy for the tasks of the job.").since(6),
    with_default(
        "delivery",
        "atLeastOnce",
        one_of(&["atLeastOnce", "atMostOnce"]),
        "What happens to a run if the node crashes: atLeastOnce repeats it, and atMostOnce ends \
         it as Unknown.",
    ),
    with_default(
        "concurrencyPolicy",
        "Allow",
        one_of(&["Allow", "Forbid", "Replace"]),
        "What happens if the previous run is still active: Allow runs both, Forbid lets the new \
         run wait, and Replace ends the previous run first.",
    ),
    with_default(
        "missedRuns",
        "latest",
        one_of(&["latest", "skip", "all"]),
        "Which missed runs start late, for example after an outage, a pause, or without a node that has \
         capacity: latest starts the last one, all starts all in order, and skip starts none that is \
         more than a minute late. For jobs with `dependsOn`, skip means latest.",
    ),
    optional(
        "startingDeadlineSeconds",
        FieldType::Whole { least: 0, max: 3_153_600_000 },
        "Maximum delay of a run in seconds; 0 counts as 1. It has no effect on jobs with `dependsOn`.",
    ),
    with_default("suspend", "false", FieldType::Bool, "Whether the schedule is paused."),
    optional(
        "timeout",
        FieldType::Text(&DURATION),
        "Time limit for an attempt. After it, all its processes are ended. The default is 60 s \
         for a request, and no limit for a command.",
    ),
    optional("retries", FieldType::Object(RETRIES), "Further attempts after a failure."),
    with_default(
        "jitter",
        "0s",
        FieldType::Text(&DURATION),
        "Maximum delay that spreads jobs of the same minute. A job always has the same delay.",
    ),
    optional(
        "withItems",
        FieldType::List { of: &FieldType::Text(&ITEM), least: 1 },
        "Starts one run for each item, all at a time. A run gets its item in CORELANE_ITEM or in the \
         header Corelane-Item. The triggerRule of dependent jobs counts every run.",
    ),
    optional(
        "withItemsFrom",
        FieldType::Object(ITEM_SOURCE),
        "Like withItems, with the elements of a JSON array that an earlier step has produced. An \
         empty array skips the job.",
    ).since(4),
    optional(
        "waitFor",
        FieldType::Object(WAIT_FOR),
        "Repeats the command or request until it succeeds, or waits for the runs of other schedules. \
         A waiting run holds no worker and no slot of a pool.",
    ).since(4),
    with_default(
        "workspace",
        "false",
        FieldType::Bool,
        "On the first job of a graph: the commands of each run share the directory CORELANE_WORKSPACE \
         on one worker. It is removed when the run ends.",
    ).since(4),
    with_default(
        "allowMaskedOutputs",
        "false",
        FieldType::Bool,
        "Whether dependent jobs get a value of this job's CORELANE_OUTPUT in which a Secret was \
         replaced by `***`. Otherwise the attempt fails.",
    ).since(5),
    optional(
        "nodeSelector",
        FieldType::Texts,
        "Labels of the nodes that may run the job (--worker-label).",
    ),
    with_default(
        "everyNode",
        "false",
        FieldType::Bool,
        "Starts one run on every node that matches nodeSelector.",
    ).since(1),
    with_default(
        "placement",
        "spread",
        one_of(&["spread", "fit"]),
        "Selects the node for a run. `spread` takes the node with the most free capacity, `fit` the one \
         with the least that suffices. A command reserves its limits.",
    ),
    with_default(
        "priority",
        "0",
        FieldType::Whole { least: 0, max: 1_000_000_000 },
        "Runs with a higher priority start first if there is no capacity for all.",
    ),
    optional(
        "dependsOn",
        FieldType::List { of: &FieldType::Text(&NAME), least: 0 },
        "Jobs of the same namespace that must end before this one starts. All of them must lead \
         back to one first job.",
    ),
    with_default(
        "triggerRule",
        "all_success",
        one_of(&[
            "all_success",
            "all_failed",
            "all_done",
            "all_done_min_one_success",
            "all_skipped",
            "one_failed",
            "one_success",
            "one_done",
            "none_failed",
            "none_failed_min_one_success",
            "none_skipped",
            "always",
        ]),
        "Required results of the jobs in dependsOn, as in Airflow.",
    ),
    with_default(
        "successfulJobsHistoryLimit",
        "3",
        HISTORY,
        "Number of successful runs that are kept with their output.",
    ),
    with_default(
        "failedJobsHistoryLimit",
        "1",
        HISTORY,
        "Number of other runs that are kept \
        with their output.",
    ),
    KEEP_RUNS_FOR,
    unsupported("jobTemplate", "use command or http; `corelane job import` converts CronJobs"),
];

pub(super) static KIND: Kind = Kind {
    name: "ScheduledJob",
    since: 0,
    api: "corelane.dev/v1",
    older: &[],
    description: "Runs a program or sends an HTTP request on a schedule. The fields follow the \
        Kubernetes CronJob. Each run is written to the disk before it starts.",
    fields: &[required("spec", FieldType::Object(SPEC), "The specification.")
        .with_newer(&[forms::JOB_ON_REQUEST])],
    example: "\
apiVersion: corelane.dev/v1
kind: ScheduledJob
metadata: {name: backup}
spec:
  schedule: '30 2 * * *'
  timeZone: Europe/Berlin
  concurrencyPolicy: Forbid
  command:
    argv: [sh, -c, 'tar czf /var/backups/shop.tgz /srv/shop']
  timeout: 1h
  retries: {limit: 3}
",
};
