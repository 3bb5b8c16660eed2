//! The schema of HTTPRoute.

use super::GATEWAY_API;
use super::filters::FILTER;
use super::forms;
use super::rule_options::{RETRY, SESSION_PERSISTENCE};
use crate::resources::formats::{
    ANY, DURATION, HEADER_VALUE, HOSTNAME, MATCHED_HEADER, NAME, PARAMETER, PATTERN, SECTION,
};
use crate::resources::schema::{
    Field, FieldType, Kind, PORT, one_of, optional, required, required_without, unsupported_except,
    value_since, with_default,
};

pub(super) static PARENT: FieldType = FieldType::Object(&[
    with_default(
        "group",
        "gateway.networking.k8s.io",
        one_of(&["gateway.networking.k8s.io", "", "core"]),
        "API group of the object.",
    ),
    with_default(
        "kind",
        "Gateway",
        one_of(&["Gateway", "Service"]),
        "Kind of the object. The sidecars that call a Service apply its routes, and ignore their hostnames.",
    ).with_newer(&[value_since("Service", 1)]),
    optional(
        "namespace",
        FieldType::Text(&NAME),
        "Namespace of the object; by default that of \
        the route.",
    ),
    required("name", FieldType::Text(&NAME), "Name of the object."),
    optional(
        "sectionName",
        FieldType::Text(&SECTION),
        "Name of one listener, or of one port of a Service; by default all suitable ones.",
    ),
    optional("port", PORT, "Port of the listeners or of the Service; by default all."),
]);

static TYPE: FieldType =
    FieldType::OneOf { supported: &["Exact"], unsupported: &["RegularExpression"] };

/// The help text of a route match's `type` field.
const PATTERNS: &str =
    "How to compare the value. A RegularExpression (RE2 syntax) must match the complete value.";

pub(super) static HEADER_MATCH: FieldType = FieldType::Object(&[
    with_default("type", "Exact", one_of(&["Exact", "RegularExpression"]), PATTERNS),
    required(
        "name",
        FieldType::Text(&MATCHED_HEADER),
        "Name of the header. Upper and lower case are equal. A name that begins with a colon \
         selects a part of the request as it was received.",
    )
    .with_newer(&[forms::MATCH_SELECTOR]),
    required("value", FieldType::Text(&HEADER_VALUE), "Complete value of the header."),
]);

static PARAM_MATCH: FieldType = FieldType::Object(&[
    with_default("type", "Exact", TYPE, "How to compare the value."),
    required(
        "name",
        FieldType::Text(&PARAMETER),
        "Name of the parameter. If it occurs several \
        times, the first one is compared.",
    ),
    required("value", FieldType::Text(&ANY), "Complete value of the parameter after decoding."),
]);

static MATCH: FieldType = FieldType::Object(&[
    optional(
        "path",
        FieldType::Object(&[
            with_default(
                "type",
                "PathPrefix",
                one_of(&["PathPrefix", "Exact", "RegularExpression"]),
                "PathPrefix compares whole segments: /a matches /a, /a/ and /a/b, but not /ab. \
                 Exact compares the complete path. A RegularExpression must match the complete path.",
            ),
            with_default("value", "/", FieldType::Text(&PATTERN), "Path to match."),
        ]),
        "Path of the request; by default all paths.",
    ).with_newer(&[forms::RE2_SYNTAX]),
    optional("headers", FieldType::List { of: &HEADER_MATCH, least: 0 }, "All of them must match.")
        .with_newer(&[forms::REPEATED_HEADER, forms::RE2_SYNTAX]),
    optional(
        "queryParams",
        FieldType::List { of: &PARAM_MATCH, least: 0 },
        "All of them must \
        match.",
    ),
    optional(
        "method",
        FieldType::OneOf {
            supported: &["GET", "HEAD", "POST", "PUT", "DELETE", "OPTIONS", "TRACE", "PATCH"],
            unsupported: &["CONNECT"],
        },
        "Method of the request; by default all. CONNECT always gets 501.",
    ),
]);

pub(super) static BACKEND: FieldType = FieldType::Object(&[
    with_default(
        "group",
        "",
        one_of(&[""]),
        "API group of the object. The core group has an \
        empty name.",
    ),
    with_default("kind", "Service", one_of(&["Service"]), "Kind of the object."),
    required_without("url", "name", FieldType::Text(&NAME), "Name of the object."),
    optional(
        "namespace",
        FieldType::Text(&NAME),
        "Namespace of the Service; by default that of the route. Others need a ReferenceGrant.",
    ),
    required_without(
        "url",
        "port",
        PORT,
        "Port of the Service. The port of its endpoints can differ.",
    ),
    optional(
        "url",
        FieldType::Text(&ANY),
        "Backend in place of a Service, as in --proxy: http://api:8000, https://..., h2c://..., unix:/run/app.sock or file:///srv/site. Applied documents \
         need --allow-path for a socket or a directory.",
    ).since(3),
    with_default(
        "weight",
        "1",
        FieldType::Whole { least: 0, max: 1_000_000 },
        "Share of the requests, relative to the sum of all weights in the rule. 0 is no requests.",
    ),
    optional(
        "filters",
        FieldType::List { of: &FILTER, least: 0 },
        "Filters for the requests to this backend, with the fields of the rule's filters. They apply after those.",
    ).with_newer(forms::BACKEND_FILTERS),
    optional(
        "connectionReuse",
        one_of(&["shared", "private", "never"]),
        "Which requests may use a connection to the url again, as in a TrafficPolicy. The \
         strictest value of all references to a URL applies.",
    ).since(6),
    optional(
        "tls",
        FieldType::Object(&[
            optional(
                "certificateSHA256",
                FieldType::Text(&ANY),
                "Accepts only the certificate with this fingerprint, whatever its issuer, names \
                 and dates. 64 hexadecimal digits, with or without colons.",
            ),
            optional(
                "insecureSkipVerify",
                FieldType::Bool,
                "Accepts any certificate, so that anyone on the network path can pose as the backend.",
            ),
        ]),
        "Replaces the check of the certificate of a url with https://.",
    ).since(6),
]);

static RULE: FieldType = FieldType::Object(&[
    optional(
        "name",
        FieldType::Text(&SECTION),
        "Name of the rule. Policies select it with \
        sectionName.",
    ),
    optional(
        "matches",
        FieldType::List { of: &MATCH, least: 0 },
        "Conditions, of which one must match; by default the rule matches every request. If \
         several rules match, the first of these differences decides: the more specific \
         hostname, an exact path, a regular expression, the longest path prefix, a method, more \
         headers, more query parameters, the position in the files.",
    ),
    optional(
        "backendRefs",
        FieldType::List { of: &BACKEND, least: 0 },
        "Services that get the requests. Without any, clients get 500.",
    ),
    optional(
        "timeouts",
        FieldType::Object(TIMEOUTS),
        "Time limits. 0s is no limit. A backend may also be silent for at most responseTimeout of \
         the ProxySettings, or for the longer of the two timeouts if that is more.",
    ),
    optional(
        "filters",
        FieldType::List { of: &FILTER, least: 0 },
        "Changes to requests and responses. They apply after the rate limits, in this order, but CORS first.",
    ).with_newer(forms::VARIABLES),
    RETRY,
    SESSION_PERSISTENCE,
]);

static TIMEOUTS: &[Field] = &[
    optional(
        "request",
        FieldType::Text(&DURATION),
        "Time from the request head to the end of the response; by default no limit.",
    ),
    optional(
        "backendRequest",
        FieldType::Text(&DURATION),
        "Time for one attempt at a backend, up to the end of the response. Time that the client \
         causes does not count. By default no limit.",
    ),
];

pub(super) static KIND: Kind = Kind {
    name: "HTTPRoute",
    since: 0,
    api: GATEWAY_API,
    older: &["gateway.networking.k8s.io/v1beta1"],
    description: "Rules that forward HTTP requests to Services by hostname, path, method, \
        headers and query.",
    fields: &[required(
        "spec",
        FieldType::Object(&[
            optional(
                "parentRefs",
                FieldType::List { of: &PARENT, least: 0 },
                "Gateways whose requests it handles; by default the Gateway named default.",
            ),
            optional(
                "hostnames",
                FieldType::List { of: &FieldType::Text(&HOSTNAME), least: 0 },
                "Hostnames of the requests; by default those of the listener.",
            ),
            optional("rules", FieldType::List { of: &RULE, least: 0 }, "Rules of the route."),
            unsupported_except(
                "useDefaultGateways",
                &["None"],
                "remove it; a route without parentRefs uses the Gateway named default",
            ),
        ]),
        "The specification.",
    )],
    example: "\
apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata: {name: shop}
spec:
  parentRefs:
  - {name: web}
  hostnames: [shop.example.com]
  rules:
  - name: api
    matches:
    - path: {type: PathPrefix, value: /api}
    backendRefs:
    - {name: shop, port: 80}
    timeouts: {request: 10s}
",
};
