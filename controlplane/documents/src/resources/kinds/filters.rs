//! The schema of HTTPRoute filters.

use super::enqueue::ENQUEUE;
use super::extension_filters::{
    CACHE, COMPRESSION, DIRECT_RESPONSE, ERROR_PAGES, HEADER_TEMPLATE, REGEX_REWRITE,
    REQUEST_OPTIONS, STATIC_FILES,
};
use super::fastcgi::FASTCGI;
use super::forms;
use super::header_rules::HEADER_RULES;
use super::lua_filter::LUA;
use super::reroute_filters::{ERROR_ROUTES, REROUTE, TRY_FILES};
use crate::resources::formats::{
    HEADER, HEADER_VALUE, HOSTNAME, NAME, ORIGIN, REPLACED_PATH, REPLACED_PREFIX,
};
use crate::resources::schema::{
    Field, FieldType, NewerValue, PORT, one_of, optional, required, unsupported, value_since,
    with_default,
};

static FIELD: FieldType = FieldType::Object(&[
    required(
        "name",
        FieldType::Text(&HEADER),
        "Name of the header. Upper and lower case are equal.",
    ),
    required("value", FieldType::Text(&HEADER_VALUE), "Value of the header."),
]);

pub(super) static HEADERS: &[Field] = &[
    optional(
        "set",
        FieldType::List { of: &FIELD, least: 0 },
        "Replaces all headers with these names.",
    )
    .with_newer(&[forms::FORWARDING_HEADER]),
    optional(
        "add",
        FieldType::List { of: &FIELD, least: 0 },
        "Adds headers and keeps existing ones.",
    )
    .with_newer(&[forms::FORWARDING_HEADER]),
    optional(
        "remove",
        FieldType::List { of: &FieldType::Text(&HEADER), least: 0 },
        "Names of the headers to remove.",
    )
    .with_newer(&[forms::FORWARDING_HEADER]),
];

static PATH: &[Field] = &[
    required(
        "type",
        one_of(&["ReplaceFullPath", "ReplacePrefixMatch"]),
        "Part of the path to replace. ReplacePrefixMatch needs a rule with a single match of type PathPrefix.",
    ),
    optional("replaceFullPath", FieldType::Text(&REPLACED_PATH), "New path for ReplaceFullPath."),
    optional(
        "replacePrefixMatch",
        FieldType::Text(&REPLACED_PREFIX),
        "Text that replaces the matched prefix.",
    ),
];

static REDIRECT: &[Field] = &[
    optional(
        "scheme",
        one_of(&["http", "https"]),
        "Scheme of the new URL; by default that of the request.",
    ),
    optional(
        "hostname",
        FieldType::Text(&HOSTNAME),
        "Host of the new URL; by default that of the request.",
    ),
    optional(
        "port",
        PORT,
        "Port of the new URL. The default is that of `scheme`, or without `scheme` that of the Gateway's \
         listener. Without a Gateway, it is that of the request.",
    ),
    optional(
        "path",
        FieldType::Object(PATH),
        "Path of the new URL; by default that of the request. The query stays the same.",
    ),
    with_default(
        "statusCode",
        "302",
        FieldType::Whole { least: 301, max: 308 },
        "Status of the response: 301, 302, 303, 307 or 308.",
    ),
];

static REWRITE: &[Field] = &[
    optional(
        "hostname",
        FieldType::Text(&HOSTNAME),
        "Value of the Host header. X-Forwarded-Host contains the one that the client sent.",
    ),
    optional("path", FieldType::Object(PATH), "Change of the path. The query stays the same."),
];

static CORS: &[Field] = &[
    optional(
        "allowOrigins",
        FieldType::List { of: &FieldType::Text(&ORIGIN), least: 0 },
        "Origins of the pages that may read responses, such as https://example.com or https://*.example.com. * allows all.",
    ),
    with_default("allowCredentials", "false", FieldType::Bool, "Whether pages may send cookies."),
    optional(
        "allowMethods",
        FieldType::List {
            of: &one_of(&[
                "GET", "HEAD", "POST", "PUT", "DELETE", "CONNECT", "OPTIONS", "TRACE", "PATCH", "*",
            ]),
            least: 0,
        },
        "Allowed methods in addition to GET, HEAD and POST.",
    ),
    optional(
        "allowHeaders",
        FieldType::List { of: &FieldType::Text(&HEADER), least: 0 },
        "Headers that pages may send. * allows all.",
    ),
    optional(
        "exposeHeaders",
        FieldType::List { of: &FieldType::Text(&HEADER), least: 0 },
        "Response headers that pages may read.",
    ),
    with_default(
        "maxAge",
        "5",
        FieldType::Whole { least: 1, max: 2_147_483_647 },
        "Number of seconds for which a browser may store this answer.",
    ),
];

static MIRROR_FIELDS: &[Field] = &[
    required(
        "backendRef",
        FieldType::Object(&[
            with_default("group", "", one_of(&[""]), "API group of the object."),
            with_default("kind", "Service", one_of(&["Service"]), "Kind of the object."),
            required("name", FieldType::Text(&NAME), "Name of the object."),
            optional(
                "namespace",
                FieldType::Text(&NAME),
                "Namespace of the Service; by default that of the route. Others need a ReferenceGrant.",
            ),
            required("port", PORT, "Port of the Service."),
        ]),
        "Service that gets the copies.",
    ),
    with_default(
        "percent",
        "100",
        FieldType::Whole { least: 0, max: 100 },
        "Percentage of the requests that is copied.",
    ),
    optional(
        "fraction",
        FieldType::Object(&[
            required(
                "numerator",
                FieldType::Whole { least: 0, max: 2_147_483_647 },
                "At most the denominator.",
            ),
            with_default(
                "denominator",
                "100",
                FieldType::Whole { least: 1, max: 2_147_483_647 },
                "The whole.",
            ),
        ]),
        "Share of the requests that is copied, instead of percent.",
    ),
];

pub(super) const MIRROR: Field = optional(
    "requestMirror",
    FieldType::Object(MIRROR_FIELDS),
    "Sends a copy of each request to another Service, and ignores its response. Upgrades and bodies of more \
     than 64 KiB are not copied.",
).since(1);

static EXTENSION_REF_FIELDS: &[Field] = &[
    with_default("group", "corelane.dev", one_of(&["corelane.dev"]), "API group of the object."),
    with_default("kind", "HTTPFilter", one_of(&["HTTPFilter"]), "Kind of the object."),
    required("name", FieldType::Text(&NAME), "Name of the object."),
];

pub(super) const EXTENSION_REF: Field = optional(
    "extensionRef",
    FieldType::Object(EXTENSION_REF_FIELDS),
    "Applies the filter of an HTTPFilter in the route's namespace.",
)
.since(3);

pub(super) static FILTER: FieldType = FieldType::Object(&[
    required(
        "type",
        FieldType::OneOf {
            supported: &[
                "RequestHeaderModifier",
                "ResponseHeaderModifier",
                "RequestRedirect",
                "URLRewrite",
                "CORS",
                "RequestMirror",
                "ExtensionRef",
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
            ],
            unsupported: &["ExternalAuth"],
        },
        "Type of the filter. A list can have each type once, except for ExtensionRef, Lua, RegexRewrite, Reroute and TryFiles.",
    ).with_newer(FILTER_TYPES),
    optional(
        "requestHeaderModifier",
        FieldType::Object(HEADERS),
        "Changes request headers, including the forwarding headers that Corelane adds. It cannot change Host, or headers for the length and the connection.",
    ),
    optional(
        "responseHeaderModifier",
        FieldType::Object(HEADERS),
        "Changes response headers of backends.",
    ),
    optional(
        "requestRedirect",
        FieldType::Object(REDIRECT),
        "Redirects the client to another URL.",
    ),
    optional(
        "urlRewrite",
        FieldType::Object(REWRITE),
        "Changes the host and the path of the request to the backend.",
    ),
    optional(
        "cors",
        FieldType::Object(CORS),
        "Allows pages of other origins to read responses. Corelane answers preflight requests itself.",
    ),
    MIRROR,
    EXTENSION_REF,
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
    unsupported("externalAuth", "remove it"),
]);

/// The feature levels of the filter types, wherever a document has one.
pub(super) const FILTER_TYPES: &[NewerValue] = &[
    value_since("RequestMirror", 1),
    value_since("ExtensionRef", 3),
    value_since("Compression", 3),
    value_since("DirectResponse", 3),
    value_since("ErrorPages", 3),
    value_since("HeaderTemplate", 3),
    value_since("RegexRewrite", 3),
    value_since("RequestOptions", 3),
    value_since("StaticFiles", 3),
    value_since("Cache", 4),
    value_since("ErrorRoutes", 5),
    value_since("HeaderRules", 5),
    value_since("Reroute", 5),
    value_since("TryFiles", 5),
    value_since("Enqueue", 6),
    value_since("FastCGI", 6),
    value_since("Lua", 6),
];
