//! The schemas of TCPRoute and TLSRoute.

use super::GATEWAY_API;
use super::http_route::PARENT;
use crate::resources::formats::{ANY, HOSTNAME, NAME, SECTION};
use crate::resources::schema::{
    FieldType, Kind, PORT, one_of, optional, required, required_without, unsupported_except,
    with_default,
};

static BACKEND: FieldType = FieldType::Object(&[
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
        "Backend in place of a Service, as in --proxy: tcp://db.internal:5432 or unix:/run/app.sock. Applied documents \
         need --allow-path for a socket.",
    ).since(3),
    with_default(
        "weight",
        "1",
        FieldType::Whole { least: 0, max: 1_000_000 },
        "Share of the connections, relative to the sum of all weights. 0 is no connections.",
    ),
]);

static RULE: FieldType = FieldType::Object(&[
    optional("name", FieldType::Text(&SECTION), "Name of the rule, for information only."),
    required(
        "backendRefs",
        FieldType::List { of: &BACKEND, least: 1 },
        "Services that get the connections. A connection to a Service without endpoints is reset.",
    ),
]);

pub(super) static KIND: Kind = Kind {
    name: "TCPRoute",
    since: 0,
    api: GATEWAY_API,
    older: &["gateway.networking.k8s.io/v1alpha2"],
    description: "Forwards all connections of a TCP listener to Services.",
    fields: &[required(
        "spec",
        FieldType::Object(&[
            required(
                "parentRefs",
                FieldType::List { of: &PARENT, least: 1 },
                "Gateways whose TCP connections it handles.",
            ),
            required("rules", FieldType::List { of: &RULE, least: 1 }, "Exactly one rule."),
            unsupported_except("useDefaultGateways", &["None"], "name a Gateway in parentRefs"),
        ]),
        "The specification.",
    )],
    example: "\
apiVersion: gateway.networking.k8s.io/v1
kind: TCPRoute
metadata: {name: shop-raw}
spec:
  parentRefs:
  - {name: web, sectionName: raw}
  rules:
  - backendRefs:
    - {name: shop, port: 80}
",
};

pub(super) static TLS_KIND: Kind = Kind {
    name: "TLSRoute",
    since: 1,
    api: GATEWAY_API,
    older: &["gateway.networking.k8s.io/v1alpha2", "gateway.networking.k8s.io/v1alpha3"],
    description: "Forwards the connections of a TLS listener to Services, by their server name (SNI). With \
        tls.mode: Passthrough the backends terminate TLS.",
    fields: &[required(
        "spec",
        FieldType::Object(&[
            required(
                "parentRefs",
                FieldType::List { of: &PARENT, least: 1 },
                "Gateways whose TLS connections it handles.",
            ),
            optional(
                "hostnames",
                FieldType::List { of: &FieldType::Text(&HOSTNAME), least: 0 },
                "Server names of the connections; by default all. The most specific one decides.",
            ),
            required("rules", FieldType::List { of: &RULE, least: 1 }, "Exactly one rule."),
            unsupported_except("useDefaultGateways", &["None"], "name a Gateway in parentRefs"),
        ]),
        "The specification.",
    )],
    example: "\
apiVersion: gateway.networking.k8s.io/v1
kind: TLSRoute
metadata: {name: shop-tls}
spec:
  parentRefs:
  - {name: web, sectionName: postgres}
  hostnames: [db.example.com]
  rules:
  - backendRefs:
    - {name: shop, port: 80}
",
};
