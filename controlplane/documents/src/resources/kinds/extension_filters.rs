//! The schemas of the filters that Corelane adds to those of the Gateway API, and of HTTPFilter.

use super::enqueue::ENQUEUE;
use super::fastcgi::FASTCGI;
use super::filters::FILTER_TYPES;
use super::forms;
use super::header_rules::HEADER_RULES;
use super::lua_filter::LUA;
use super::reroute_filters::{ERROR_ROUTES, REROUTE, TRY_FILES};
use crate::resources::formats::{ANY, BODY, DURATION, HEADER, HEADER_VALUE, ROUTED_PATH};
use crate::resources::schema::{
    Field, FieldType, Format, Kind, one_of, optional, required, with_default,
};

static FILE_PATH: Format = Format {
    expect: "a path of the file system, as in /srv/shop",
    accepts: |text| (1..4_096).contains(&text.len()) && !text.contains(char::is_control),
};

static FALLBACK: Format = Format {
    expect: "the path of a file below the root, as in /index.html",
    accepts: |text| (FILE_PATH.accepts)(text) && !text.split('/').any(|name| name == ".."),
};

static MEDIA_TYPE: Format = Format {
    expect: "a media type with at most one *, as in application/json or text/*",
    accepts: |text| {
        let is_part = |byte: u8| byte.is_ascii_alphanumeric() || b"/*+-._".contains(&byte);
        text.contains(['/', '*']) && text.bytes().all(is_part) && text.matches('*').count() <= 1
    },
};

static REPLACEMENT: Format = Format {
    expect: "a path or a URL of at most 1024 visible ASCII characters, as in /items/$1",
    accepts: |text| {
        text.len() <= 1_024 && text.bytes().all(|byte| byte.is_ascii_graphic() && byte != b'\\')
    },
};

pub(super) static TEMPLATE: Format = Format {
    expect: "a text of at most 4096 bytes without control characters, as in ${scheme}://${host}",
    accepts: |text| text.len() <= 4_096 && !text.contains(char::is_control),
};

pub(super) static TEMPLATES: FieldType = FieldType::Object(&[
    required("name", FieldType::Text(&HEADER), "Name of the header."),
    required(
        "value",
        FieldType::Text(&TEMPLATE),
        "Value of the header. If it turns out empty, the header is removed.",
    ),
]);

static PAGE: FieldType = FieldType::Object(&[
    required(
        "statuses",
        FieldType::List { of: &FieldType::Whole { least: 400, max: 599 }, least: 1 },
        "Statuses that get this page.",
    ),
    optional("body", FieldType::Text(&BODY), "The page itself."),
    optional(
        "file",
        FieldType::Text(&FILE_PATH),
        "File of at most 1 MiB with the page, instead of body. It is read with the configuration.",
    ),
    optional(
        "contentType",
        FieldType::Text(&HEADER_VALUE),
        "Content-Type of the page; by default HTML, or the type of the file.",
    ),
]);

static CACHE_FIELDS: &[Field] = &[
    optional(
        "defaultTTL",
        FieldType::Text(&DURATION),
        "Lifetime of responses that name none. Without it, they are not stored. It never applies to a request with a cookie.",
    ),
    optional(
        "defaultTTLStatuses",
        FieldType::List { of: &FieldType::Whole { least: 200, max: 410 }, least: 1 },
        "Limits defaultTTL to these of the statuses 200, 203, 204, 300, 301, 308, 404 and 410.",
    ).since(5),
    optional(
        "uncacheableHeaders",
        FieldType::List { of: &FieldType::Text(&HEADER), least: 1 },
        "A response with one of these headers is not stored.",
    ).since(5),
    with_default("maxObjectSize", "16mb", FieldType::Bytes, "Longer bodies are not stored."),
    with_default(
        "ignoreQuery",
        "false",
        FieldType::Anything,
        "Whether requests that differ only in their query share a response, or a list of the parameters to ignore.",
    ),
    with_default(
        "ignoreRemovedHeaders",
        "false",
        FieldType::Bool,
        "A Cookie, Cache-Control or credential that a filter removes does not count, and neither does the cookie of sessionPersistence.",
    ).since(5),
    with_default(
        "shareSMaxAge",
        "false",
        FieldType::Bool,
        "Authenticated requests also share responses with s-maxage, and not only public ones.",
    ).since(5),
];

pub(super) const CACHE: Field = optional(
    "cache",
    FieldType::Object(CACHE_FIELDS),
    "Stores the responses of backends, and reuses them as RFC 9111 allows.",
)
.since(4);

static COMPRESSION_FIELDS: &[Field] = &[
    optional(
        "encodings",
        FieldType::List { of: &one_of(&["zstd", "br", "gzip"]), least: 1 },
        "Encodings in order of preference; by default zstd, br and gzip.",
    ),
    with_default("minSize", "512", FieldType::Bytes, "Shorter bodies are not compressed."),
    optional(
        "types",
        FieldType::List { of: &FieldType::Text(&MEDIA_TYPE), least: 1 },
        "Media types to compress; by default text, JSON, XML, JavaScript, WebAssembly and uncompressed fonts.",
    ),
];

pub(super) const COMPRESSION: Field =
    optional("compression", FieldType::Object(COMPRESSION_FIELDS), "Compresses response bodies.")
        .since(3);

static DIRECT_RESPONSE_FIELDS: &[Field] = &[
    with_default(
        "status",
        "200",
        FieldType::Whole { least: 200, max: 599 },
        "Status of the response.",
    ),
    optional("body", FieldType::Text(&BODY), "Body of the response."),
    optional(
        "contentType",
        FieldType::Text(&HEADER_VALUE),
        "Content-Type of the response; by default plain text.",
    ),
];

pub(super) const DIRECT_RESPONSE: Field = optional(
    "directResponse",
    FieldType::Object(DIRECT_RESPONSE_FIELDS),
    "Sends a fixed response. The rule needs no backend.",
)
.since(3);

static ERROR_PAGES_FIELDS: &[Field] = &[
    required(
        "pages",
        FieldType::List { of: &PAGE, least: 1 },
        "The first page that lists a status is used.",
    ),
    with_default(
        "backendErrors",
        "false",
        FieldType::Bool,
        "Whether the pages also replace the responses of backends.",
    ),
];

pub(super) const ERROR_PAGES: Field = optional(
    "errorPages",
    FieldType::Object(ERROR_PAGES_FIELDS),
    "Replaces the bodies of the errors that Corelane sends for the rule. The status stays.",
)
.since(3);

static HEADER_TEMPLATE_FIELDS: &[Field] = &[
    optional(
        "request",
        FieldType::List { of: &TEMPLATES, least: 0 },
        "Request headers to set, which may include Host.",
    ),
    optional("response", FieldType::List { of: &TEMPLATES, least: 0 }, "Response headers to set."),
    optional(
        "addResponse",
        FieldType::List { of: &TEMPLATES, least: 0 },
        "Response headers to add to those of the backend. Empty values are left out.",
    )
    .since(4),
];

pub(super) const HEADER_TEMPLATE: Field = optional(
    "headerTemplate",
    FieldType::Object(HEADER_TEMPLATE_FIELDS),
    "Sets headers to texts with variables, such as ${client.address} or ${header:NAME}.",
)
.since(3);

static REGEX_REWRITE_FIELDS: &[Field] = &[
    required(
        "pattern",
        FieldType::Text(&ANY),
        "Regular expression (RE2 syntax) that is searched for in the path. Without a match, the filter does nothing.",
    ),
    required(
        "replacement",
        FieldType::Text(&REPLACEMENT),
        "Text for the first match, with $1 for the first group. Parameters after a ? precede those of the request.",
    ),
    with_default(
        "all",
        "false",
        FieldType::Bool,
        "Whether all matches are replaced, and not only the first one.",
    ).since(4),
    with_default(
        "splitRequestURI",
        "false",
        FieldType::Bool,
        "Whether the query of a ${request.uri} that ends the new path stays a query, and is not encoded into the path.",
    ).since(5),
    optional(
        "redirect",
        FieldType::Whole { least: 301, max: 308 },
        "Redirects the client to the result instead, with the status 301, 302, 303, 307 or 308.",
    ),
];

pub(super) const REGEX_REWRITE: Field = optional(
    "regexRewrite",
    FieldType::Object(REGEX_REWRITE_FIELDS),
    "Changes the path with a regular expression. The request keeps its rule.",
)
.since(3);

static BUFFER_BODY_FIELDS: &[Field] = &[
    with_default("maxSize", "1mb", FieldType::Bytes, "Longer bodies are streamed."),
    with_default(
        "timeout",
        "5m",
        FieldType::Text(&DURATION),
        "Time in which the client must send the body. Then it gets 408.",
    ),
];

static SPOOL_FIELDS: &[Field] = &[
    with_default(
        "requests",
        "true",
        FieldType::Bool,
        "Whether a request's body is read before a backend is chosen, which gets it with Content-Length.",
    ),
    with_default(
        "responses",
        "true",
        FieldType::Bool,
        "Whether a response is read from the backend faster than its client takes it.",
    ),
    with_default(
        "maxRequestSize",
        "1gb",
        FieldType::Bytes,
        "A longer request body gets 413. 0 is no limit.",
    ),
    with_default(
        "maxResponseSize",
        "1gb",
        FieldType::Bytes,
        "Disk space for one response. The rest goes on at the client's pace. 0 is no limit.",
    ),
];

static REQUEST_OPTIONS_FIELDS: &[Field] = &[
    optional(
        "maxBodySize",
        FieldType::Bytes,
        "Replaces maxBodySize of the ProxySettings. 0 is no limit.",
    ),
    optional(
        "maxChunkedBodySize",
        FieldType::Bytes,
        "Replaces maxBodySize for bodies without Content-Length, also in a Named rule. 0 is no limit.",
    ).since(5),
    optional(
        "limitStatus",
        FieldType::Whole { least: 400, max: 599 },
        "Status for requests over a rate limit; by default 429.",
    ).since(5),
    with_default(
        "preservePath",
        "false",
        FieldType::Bool,
        "Whether backends get the path as the client sent it. Routes and policies still use its normal form.",
    ),
    with_default(
        "decodePath",
        "Never",
        one_of(&["Never", "ForMatching", "Always"]),
        "Whether the rule also matches a path after decoding its delimiters and merging its slashes, as nginx does. With Always, its filters always see that form.",
    ).since(5),
    with_default(
        "dropUnderscoreHeaders",
        "false",
        FieldType::Bool,
        "Whether request headers with an underscore in their name are removed, as in nginx.",
    ).since(4),
    optional(
        "redactQuery",
        FieldType::List { of: &FieldType::Text(&ANY), least: 0 },
        "Query parameters whose values are not logged.",
    ),
    with_default(
        "visibility",
        "Public",
        one_of(&["Public", "Internal", "Named"]),
        "An Internal rule takes only requests that were routed again, and clients get 404. A Named rule is reached only by its name, and its matches do not count.",
    ).since(5),
    with_default(
        "omitResponseVia",
        "false",
        FieldType::Bool,
        "Whether responses keep the backend's Via, without an entry for the proxy.",
    ).since(6),
    with_default(
        "accelRedirect",
        "false",
        FieldType::Bool,
        "Whether a response of the rule's backends with X-Accel-Redirect routes the request again.",
    ).since(5),
    with_default(
        "clientPathOnly",
        "false",
        FieldType::Bool,
        "Whether rewrites may lead to the paths of this rule, although it is Internal or its filters refuse them.",
    ).since(5),
    with_default(
        "continueAfterDenial",
        "false",
        FieldType::Bool,
        "Whether the error route of a denied request may route it further. If the rule is Internal, its error routes and response headers then also apply to the 404 of a client.",
    ).since(5),
    optional(
        "bufferBody",
        FieldType::Object(BUFFER_BODY_FIELDS),
        "Reads a request's body into memory before a backend is chosen. gRPC calls and upgrades are never buffered.",
    ).since(5),
    optional(
        "spool",
        FieldType::Object(SPOOL_FIELDS),
        "Keeps bodies in memory and then on disk, so that no backend waits for a slow client. gRPC calls, upgrades and requests that announce trailers are never spooled.",
    ).since(6),
];

pub(super) const REQUEST_OPTIONS: Field = optional(
    "requestOptions",
    FieldType::Object(REQUEST_OPTIONS_FIELDS),
    "Settings for the requests of a rule. A backendRef cannot have them.",
)
.since(3);

pub(super) const FILE_ROOT: Field = required(
    "root",
    FieldType::Text(&FILE_PATH),
    "Directory with the files. Applied documents need --allow-path for it.",
);

static LINK_TARGET: FieldType = FieldType::Text(&FILE_PATH);

pub(super) const FOLLOW_LINKS: Field = optional(
    "followLinks",
    FieldType::List { of: &LINK_TARGET, least: 1 },
    "Directories and files to which symbolic links below the root may lead. Applied documents need --allow-path for them.",
).since(5);

static MEDIA_TYPES: FieldType = FieldType::Object(&[
    required("type", FieldType::Text(&HEADER_VALUE), "Value of Content-Type."),
    required(
        "extensions",
        FieldType::List { of: &FieldType::Text(&ANY), least: 1 },
        "Extensions of the request's path, without the dot.",
    ),
]);

static STATIC_FILES_FIELDS: &[Field] = &[
    FILE_ROOT,
    optional(
        "stripPrefix",
        FieldType::Text(&ROUTED_PATH),
        "Beginning of the request's path that is not part of the file's name.",
    ),
    with_default(
        "index",
        "index.html",
        FieldType::Anything,
        "Name of the file that stands for a directory, or a list of names.",
    ),
    optional(
        "fallback",
        FieldType::Text(&FALLBACK),
        "File that is served with status 200 in place of a missing one.",
    ),
    with_default(
        "next",
        "false",
        FieldType::Bool,
        "Whether the rule's backends get the requests for missing files, upgrades, and methods other than GET and HEAD.",
    ),
    optional("cacheControl", FieldType::Text(&HEADER_VALUE), "Value of Cache-Control."),
    FOLLOW_LINKS,
    optional(
        "hide",
        FieldType::List { of: &FieldType::Text(&FILE_PATH), least: 1 },
        "Files and directories that are never served: paths below the root as in /Caddyfile, and names with at most one *.",
    ).since(5),
    optional(
        "hidePattern",
        FieldType::Text(&ANY),
        "Regular expression (RE2 syntax). A file is never served if its name has a match, or if it is a symbolic link to such a file.",
    ).since(6),
    optional(
        "precompressed",
        FieldType::List { of: &one_of(&["zstd", "br", "gzip"]), least: 0 },
        "Encodings whose precompressed files are used; by default all.",
    ).since(5),
    optional(
        "mediaTypes",
        FieldType::List { of: &MEDIA_TYPES, least: 0 },
        "Replaces the built-in table of media types.",
    ).since(5),
    optional(
        "defaultMediaType",
        FieldType::Text(&HEADER_VALUE),
        "Content-Type for other extensions; by default application/octet-stream.",
    ).since(5),
    optional(
        "directoryStatus",
        FieldType::Whole { least: 400, max: 599 },
        "Status for a directory without an index file; by default 404. With it, a directory's path always gets its trailing slash first.",
    ).since(5),
];

pub(super) const STATIC_FILES: Field = optional(
    "staticFiles",
    FieldType::Object(STATIC_FILES_FIELDS),
    "Serves the files of a directory.",
)
.since(3);

pub(super) static KIND: Kind = Kind {
    name: "HTTPFilter",
    since: 3,
    api: "corelane.dev/v1",
    older: &[],
    description: "A filter that routes of its namespace name in an ExtensionRef. Kubernetes accepts \
        Corelane's own filters only in this form.",
    fields: &[required(
        "spec",
        FieldType::Object(&[
            required(
                "type",
                one_of(&[
                    "Cache",
                    "Compression",
                    "DirectResponse",
                    "Enqueue",
                    "ErrorPages",
                    "ErrorRoutes",
                    "HeaderRules",
                    "HeaderTemplate",
                    "RegexRewrite",
                    "RequestOptions",
                    "Reroute",
                    "StaticFiles",
                    "TryFiles",
                    "Lua",
                    "FastCGI",
                ]),
                "Type of the filter.",
            )
            .with_newer(FILTER_TYPES),
            CACHE,
            COMPRESSION,
            DIRECT_RESPONSE,
            ENQUEUE,
            ERROR_PAGES,
            ERROR_ROUTES,
            HEADER_RULES,
            HEADER_TEMPLATE,
            REGEX_REWRITE,
            REQUEST_OPTIONS,
            REROUTE,
            STATIC_FILES,
            TRY_FILES,
            LUA,
            FASTCGI,
        ]),
        "The specification.",
    )
    .with_newer(forms::VARIABLES)],
    example: "\
apiVersion: corelane.dev/v1
kind: HTTPFilter
metadata: {name: compress}
spec:
  type: Compression
  compression: {encodings: [zstd, gzip], minSize: 1kb}
",
};
