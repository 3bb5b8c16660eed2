//! The schemas of a rule's `retry` and `sessionPersistence`.

use crate::resources::formats::{DURATION, HEADER};
use crate::resources::schema::{Field, FieldType, one_of, optional, with_default};

static RETRY_FIELDS: &[Field] = &[
    optional(
        "codes",
        FieldType::List { of: &FieldType::Whole { least: 400, max: 599 }, least: 0 },
        "Statuses that cause a retry.",
    ),
    with_default(
        "attempts",
        "1",
        FieldType::Whole { least: 0, max: 100 },
        "Maximum number of retries.",
    ),
    with_default("backoff", "0s", FieldType::Text(&DURATION), "Time before each retry."),
];

pub(super) const RETRY: Field = optional(
    "retry",
    FieldType::Object(RETRY_FIELDS),
    "Sends an idempotent request again after one of the codes, a connection error or timeouts.backendRequest. \
     Of the retry in a TrafficPolicy, only the budget still applies.",
).since(3);

static SESSION_PERSISTENCE_FIELDS: &[Field] = &[
    optional(
        "sessionName",
        FieldType::Text(&HEADER),
        "Name of the cookie or header; by default one that is derived from the rule.",
    ),
    with_default(
        "type",
        "Cookie",
        one_of(&["Cookie", "Header"]),
        "What carries the session. With Header, clients must send the response header back.",
    ),
    optional(
        "absoluteTimeout",
        FieldType::Text(&DURATION),
        "Maximum age of a session; by default no limit.",
    ),
    optional(
        "idleTimeout",
        FieldType::Text(&DURATION),
        "Maximum time between two requests of a session; by default no limit.",
    ),
    optional(
        "cookieConfig",
        FieldType::Object(&[with_default(
            "lifetimeType",
            "Session",
            one_of(&["Session", "Permanent"]),
            "A Permanent cookie has a Max-Age, and needs absoluteTimeout.",
        )]),
        "Settings of the cookie.",
    ),
];

pub(super) const SESSION_PERSISTENCE: Field = optional(
    "sessionPersistence",
    FieldType::Object(SESSION_PERSISTENCE_FIELDS),
    "Sends all requests of a client to the same endpoint, as long as that works.",
)
.since(3);
