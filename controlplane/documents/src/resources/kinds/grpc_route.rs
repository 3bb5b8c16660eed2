//! The schema of GRPCRoute.

use super::GATEWAY_API;
use super::filters::{EXTENSION_REF, FILTER_TYPES, HEADERS, MIRROR};
use super::forms;
use super::http_route::{BACKEND, HEADER_MATCH, PARENT};
use super::rule_options::SESSION_PERSISTENCE;
use crate::resources::formats::{HOSTNAME, PATTERN, SECTION};
use crate::resources::schema::{
    FieldType, Kind, one_of, optional, required, unsupported_except, with_default,
};

static MATCH: FieldType = FieldType::Object(&[
    optional(
        "method",
        FieldType::Object(&[
            with_default(
                "type",
                "Exact",
                one_of(&["Exact", "RegularExpression"]),
                "How to compare service and method. A RegularExpression must match the complete name.",
            ),
            optional(
                "service",
                FieldType::Text(&PATTERN),
                "Service with its package, as in shop.v1.Cart; by default all.",
            ),
            optional("method", FieldType::Text(&PATTERN), "Name of the method; by default all."),
        ]),
        "The called method; by default all. It needs service, method or both.",
    ).with_newer(&[forms::RE2_SYNTAX]),
    optional(
        "headers",
        FieldType::List { of: &HEADER_MATCH, least: 0 },
        "Metadata of the call. All of them must match.",
    ).with_newer(&[forms::REPEATED_HEADER, forms::RE2_SYNTAX]),
]);

static FILTER: FieldType = FieldType::Object(&[
    required(
        "type",
        one_of(&[
            "RequestHeaderModifier",
            "ResponseHeaderModifier",
            "RequestMirror",
            "ExtensionRef",
        ]),
        "Type of the filter. A rule can have each type once, except for ExtensionRef.",
    )
    .with_newer(FILTER_TYPES),
    optional("requestHeaderModifier", FieldType::Object(HEADERS), "Changes the metadata of calls."),
    optional(
        "responseHeaderModifier",
        FieldType::Object(HEADERS),
        "Changes the initial metadata of responses.",
    ),
    MIRROR,
    EXTENSION_REF,
]);

static RULE: FieldType = FieldType::Object(&[
    optional(
        "name",
        FieldType::Text(&SECTION),
        "Name of the rule. Policies select it with sectionName.",
    ),
    optional(
        "matches",
        FieldType::List { of: &MATCH, least: 0 },
        "Conditions, of which one must match; by default the rule matches every call. If several rules \
         match, the first of these differences decides: the more specific hostname, service and method, \
         a regular expression or a method alone, a service alone, more headers, the position in the files.",
    ),
    optional(
        "backendRefs",
        FieldType::List { of: &BACKEND, least: 0 },
        "Services that get the calls, always over HTTP/2. Without any, calls end with UNAVAILABLE.",
    ),
    optional("filters", FieldType::List { of: &FILTER, least: 0 }, "Changes to the metadata.")
        .with_newer(forms::VARIABLES),
    SESSION_PERSISTENCE,
]);

pub(super) static KIND: Kind = Kind {
    name: "GRPCRoute",
    since: 0,
    api: GATEWAY_API,
    older: &["gateway.networking.k8s.io/v1alpha2"],
    description: "Rules that forward gRPC calls to Services by hostname, service, method and metadata. \
        It can share a listener and hostnames with HTTPRoutes.",
    fields: &[required(
        "spec",
        FieldType::Object(&[
            optional(
                "parentRefs",
                FieldType::List { of: &PARENT, least: 0 },
                "Gateways whose calls it handles; by default the Gateway named default.",
            ),
            optional(
                "hostnames",
                FieldType::List { of: &FieldType::Text(&HOSTNAME), least: 0 },
                "Hostnames of the calls; by default those of the listener.",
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
kind: GRPCRoute
metadata: {name: cart}
spec:
  parentRefs:
  - {name: web}
  hostnames: [grpc.example.com]
  rules:
  - matches:
    - method: {service: shop.v1.Cart}
    backendRefs:
    - {name: shop, port: 80}
",
};
