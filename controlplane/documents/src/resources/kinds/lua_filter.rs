//! The schema of the Lua filter.

use crate::resources::formats::DURATION;
use crate::resources::schema::{Field, FieldType, Format, optional, with_default};

static SOURCE: Format =
    Format { expect: "a Lua script of at most 64 KiB", accepts: |text| text.len() <= 64 << 10 };

static USER: Format = Format {
    expect: "the name of an ACL user, of at most 128 visible ASCII characters",
    accepts: |text| (1..=128).contains(&text.len()) && text.bytes().all(|it| it.is_ascii_graphic()),
};

static FIELDS: &[Field] = &[
    optional("request", FieldType::Text(&SOURCE), "Script that runs for each request."),
    optional(
        "response",
        FieldType::Text(&SOURCE),
        "Script that runs for the head of each response. It cannot use the cache.",
    ),
    optional(
        "user",
        FieldType::Text(&USER),
        "ACL user of redis.call. Without it, the script cannot use the cache.",
    ),
    with_default(
        "timeout",
        "1s",
        FieldType::Text(&DURATION),
        "Time within which the request script must end, at most 1m. Later the request gets 503.",
    ),
    with_default(
        "readBody",
        "false",
        FieldType::Bool,
        "Reads the request body first, for req.body(). A body above the maxSize of bufferBody gets 413.",
    ),
    with_default(
        "maxSteps",
        "6000000",
        FieldType::Whole { least: 1_000, max: 10_000_000_000 },
        "Work of one run of the request script, in Lua instructions. Beyond it the request gets 500.",
    )
    .since(7),
    with_default(
        "maxResponseSteps",
        "250000",
        FieldType::Whole { least: 1_000, max: 10_000_000 },
        "The same for the response script, during which its shard serves no other client.",
    )
    .since(7),
    with_default(
        "maxMemory",
        "8mb",
        FieldType::Bytes,
        "Memory of one run of a script, from 64kb to 128mb. Beyond it the request gets 500.",
    )
    .since(7),
    with_default(
        "failOpen",
        "false",
        FieldType::Bool,
        "While the cache is unavailable, the request script ends at its command, and the request continues instead of getting 503.",
    )
    .since(7),
];

pub(super) const LUA: Field = optional(
    "lua",
    FieldType::Object(FIELDS),
    "Runs Lua scripts that can use the node's cache. Applied documents need --allow-lua.",
)
.since(6);
