//! The schemas of the filters that route a request again.

use super::extension_filters::{FILE_ROOT, FOLLOW_LINKS};
use super::header_rules::WHEN;
use crate::resources::formats::{ANY, ROUTED_PATH, SECTION};
use crate::resources::schema::{Field, FieldType, Format, optional, required, with_default};

static NEW_PATH: Format = Format {
    expect: "a path of at most 1024 visible ASCII characters, as in /index.html or ${path}.html",
    accepts: |text| {
        let is_allowed = |byte: u8| byte.is_ascii_graphic() && !b"\\#".contains(&byte);
        text.len() <= 1_024 && text.starts_with(['/', '$']) && text.bytes().all(is_allowed)
    },
};

const PATH: Field = optional(
    "path",
    FieldType::Text(&NEW_PATH),
    "New path and query, with variables as in /index.php?${query}. Without it, both stay.",
);

const RULE: Field = optional(
    "rule",
    FieldType::Text(&SECTION),
    "Name of a rule with visibility: Named. Without it, the new path selects the rule.",
);

const PATTERN: Field = optional(
    "pattern",
    FieldType::Text(&ANY),
    "Regular expression (RE2 syntax) that is searched for in the path, with $1 for its first group. Without a match, the filter does nothing.",
);

static REROUTE_FIELDS: &[Field] = &[PATTERN, WHEN, PATH, RULE];

pub(super) const REROUTE: Field = optional(
    "reroute",
    FieldType::Object(REROUTE_FIELDS),
    "Routes the request again, with another path or to a named rule. A backendRef cannot have it.",
)
.since(5);

static OTHERWISE_FIELDS: &[Field] = &[
    PATH,
    RULE,
    optional(
        "status",
        FieldType::Whole { least: 200, max: 599 },
        "Status of the response, instead of path and rule.",
    ),
];

static TRY_FILES_FIELDS: &[Field] = &[
    FILE_ROOT,
    optional(
        "stripPrefix",
        FieldType::Text(&ROUTED_PATH),
        "Beginning of each path that is not part of the file's name.",
    ),
    FOLLOW_LINKS,
    PATTERN,
    WHEN,
    required(
        "paths",
        FieldType::List { of: &FieldType::Text(&NEW_PATH), least: 1 },
        "Paths to try, such as ${path}.html. One that ends with a slash must be a directory.",
    ),
    with_default(
        "reroute",
        "false",
        FieldType::Bool,
        "Whether the request is routed again with the path that exists, instead of keeping its rule.",
    ),
    with_default(
        "keepPath",
        "false",
        FieldType::Bool,
        "Whether the request continues unchanged if a path exists.",
    ),
    with_default(
        "keepSlashes",
        "false",
        FieldType::Bool,
        "Whether the new path keeps repeated slashes, such as those of ${path}/index.html for a directory. Without decodePath: Always in the rule, they are merged anyway.",
    ),
    optional(
        "otherwise",
        FieldType::Object(OTHERWISE_FIELDS),
        "Where the request goes if no path exists. By default it continues unchanged.",
    ),
];

pub(super) const TRY_FILES: Field = optional(
    "tryFiles",
    FieldType::Object(TRY_FILES_FIELDS),
    "Changes the path to the first one that exists below a directory. A backendRef cannot have it.",
)
.since(5);

static ERROR_ROUTE: FieldType = FieldType::Object(&[
    required(
        "statuses",
        FieldType::List { of: &FieldType::Whole { least: 300, max: 599 }, least: 1 },
        "Statuses that lead to this target.",
    ),
    PATH,
    RULE,
    with_default(
        "status",
        "Original",
        FieldType::Anything,
        "Status for the client: Original for that of the error, Target for that of the target, or a number.",
    ),
    with_default(
        "keepMethod",
        "false",
        FieldType::Bool,
        "Whether the request keeps its method and body, instead of becoming a GET. A body that is too large is dropped.",
    ),
    with_default(
        "resendBody",
        "false",
        FieldType::Bool,
        "With keepMethod, whether a body is sent again after a backend has received it. It must be buffered, or at most 64 KiB.",
    ),
]);

static ERROR_ROUTES_FIELDS: &[Field] = &[
    required(
        "routes",
        FieldType::List { of: &ERROR_ROUTE, least: 1 },
        "The first route that lists a status is used.",
    ),
    with_default(
        "backendErrors",
        "false",
        FieldType::Bool,
        "Whether the routes also apply to the responses of backends.",
    ),
    with_default(
        "recursive",
        "false",
        FieldType::Bool,
        "Whether the ErrorRoutes of the target apply to a further error.",
    ),
];

pub(super) const ERROR_ROUTES: Field = optional(
    "errorRoutes",
    FieldType::Object(ERROR_ROUTES_FIELDS),
    "Routes the request again after an error. A backendRef cannot have it.",
)
.since(5);
