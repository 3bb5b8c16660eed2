//! The schema of the FastCGI filter.

use super::extension_filters::FOLLOW_LINKS;
use crate::resources::formats::ROUTED_PATH;
use crate::resources::schema::{Field, FieldType, Format, optional, required, with_default};

static ROOT: Format = Format {
    expect: "a directory, as in /srv/site",
    accepts: |text| (1..4_096).contains(&text.len()) && !text.contains(char::is_control),
};

static NAME_PART: Format = Format {
    expect: "at most 255 letters, digits and -._~, as in .php or index.php",
    accepts: |text| {
        let is_unreserved = |byte: u8| byte.is_ascii_alphanumeric() || b"-._~".contains(&byte);
        text.len() <= 255 && text.bytes().all(is_unreserved)
    },
};

static FIELDS: &[Field] = &[
    required("root", FieldType::Text(&ROOT), "Directory with the scripts, as the backend sees it."),
    optional(
        "stripPrefix",
        FieldType::Text(&ROUTED_PATH),
        "Beginning of the request's path that is not part of the script's file name.",
    ),
    with_default(
        "splitPath",
        ".php",
        FieldType::Text(&NAME_PART),
        "Ending of scripts. The rest of the path becomes PATH_INFO. If empty, the whole path names the script.",
    ),
    with_default(
        "index",
        "index.php",
        FieldType::Text(&NAME_PART),
        "Script for a path that ends with a slash.",
    ),
    with_default(
        "checkScript",
        "true",
        FieldType::Bool,
        "Whether a missing script gets 404 without a request to the backend. Applied documents need --allow-path for the root.",
    ),
    with_default(
        "resolveRoot",
        "false",
        FieldType::Bool,
        "Whether the backend gets the root with its symbolic links resolved, so that PHP's caches notice a new release. Needs checkScript.",
    ),
    FOLLOW_LINKS,
    optional(
        "parameters",
        FieldType::Texts,
        "Parameters to add or replace, as templates. SCRIPT_FILENAME, PATH_TRANSLATED, PHP_VALUE and PHP_ADMIN_VALUE cannot have variables.",
    ),
];

pub(super) const FASTCGI: Field = optional(
    "fastCGI",
    FieldType::Object(FIELDS),
    "Makes the rule's backends speak FastCGI, as PHP-FPM does. Applied documents need --allow-fastcgi.",
).since(6);
