//! The schema of Gateway.

use super::GATEWAY_API;
use crate::resources::formats::{ANY, FILE, HOSTNAME, NAME, SECTION};
use crate::resources::schema::{
    Field, FieldType, Kind, PORT, one_of, optional, required, required_without, unsupported,
    unsupported_except, value_since, with_default,
};

pub(super) static LISTENERS: FieldType = FieldType::Object(&[
    required(
        "name",
        FieldType::Text(&SECTION),
        "Name of the listener. Routes select it with \
        sectionName.",
    ),
    required(
        "port",
        PORT,
        "Port on the host of --http. A new configuration opens and closes ports. Clients of a \
         closed port get 404.",
    ),
    required(
        "protocol",
        FieldType::OneOf { supported: &["HTTP", "HTTPS", "TCP", "TLS"], unsupported: &["UDP"] },
        "Protocol, which must be the same for all listeners of a port. HTTP and HTTPS listeners \
         accept HTTPRoutes and GRPCRoutes. A TCP listener accepts one TCPRoute, and a TLS listener one TCPRoute or \
         several TLSRoutes.",
    ),
    optional(
        "hostname",
        FieldType::Text(&HOSTNAME),
        "Hostname of the requests, and for TLS the server name (SNI) of the clients; by default all. \
         The listener with the most specific hostname handles a request. Not for TCP.",
    ),
    optional("allowedRoutes", FieldType::Object(ALLOWED), "Routes that may use the listener."),
    optional("tls", FieldType::Object(TLS), "Certificate. Required for HTTPS and TLS."),
]);

static TLS: &[Field] = &[
    with_default(
        "mode",
        "Terminate",
        one_of(&["Terminate", "Passthrough"]),
        "Whether Corelane terminates TLS, or only reads the server name. Passthrough needs protocol: TLS.",
    ).with_newer(&[value_since("Passthrough", 1)]),
    optional(
        "certificateRefs",
        FieldType::List { of: &CERTIFICATE_REF, least: 1 },
        "One Secret or pair of files with the certificate. Required for Terminate. The server name (SNI) of the client selects the \
         listener.",
    ),
    optional(
        "frontendValidation",
        FieldType::Object(&[required(
            "caCertificateRefs",
            FieldType::List { of: &AUTHORITY, least: 1 },
            "ConfigMap with the CA certificates of the clients in ca.crt. Exactly one.",
        )]),
        "Requires certificates from clients, and takes precedence over spec.tls.frontend. All \
         listeners of a port need the same value.",
    ),
    unsupported("options", "remove it"),
];

static CLIENT_VALIDATION: &[Field] = &[optional(
    "validation",
    FieldType::Object(&[
        required(
            "caCertificateRefs",
            FieldType::List { of: &AUTHORITY, least: 1 },
            "ConfigMap with the CA certificates of the clients in ca.crt. Exactly one.",
        ),
        with_default(
            "mode",
            "AllowValidOnly",
            FieldType::OneOf {
                supported: &["AllowValidOnly"],
                unsupported: &["AllowInsecureFallback"],
            },
            "The handshake fails without a valid certificate.",
        ),
    ]),
    "Requires certificates from clients.",
)];

static PORT_VALIDATION: FieldType = FieldType::Object(&[
    required("port", PORT, "Port of HTTPS listeners."),
    required("tls", FieldType::Object(CLIENT_VALIDATION), "Replaces the default for this port."),
]);

static GATEWAY_TLS: &[Field] = &[
    optional(
        "frontend",
        FieldType::Object(&[
            required("default", FieldType::Object(CLIENT_VALIDATION), "For all HTTPS listeners."),
            optional(
                "perPort",
                FieldType::List { of: &PORT_VALIDATION, least: 0 },
                "Exceptions for single ports.",
            ),
        ]),
        "Client certificates for HTTPS listeners.",
    ),
    unsupported("backend", "remove it"),
];

static AUTHORITY: FieldType = FieldType::Object(&[
    with_default("group", "", one_of(&[""]), "API group of the object."),
    with_default("kind", "ConfigMap", one_of(&["ConfigMap"]), "Kind of the object."),
    required("name", FieldType::Text(&NAME), "Name of a ConfigMap in the Gateway's namespace."),
]);

static CERTIFICATE_REF: FieldType = FieldType::Object(&[
    with_default(
        "group",
        "",
        one_of(&[""]),
        "API group of the object. The core group has an empty name.",
    ),
    with_default("kind", "Secret", one_of(&["Secret"]), "Kind of the object."),
    required_without("certFile", "name", FieldType::Text(&NAME), "Name of the Secret."),
    optional(
        "namespace",
        FieldType::Text(&NAME),
        "Namespace of the Secret; by default that of the Gateway. Others need a ReferenceGrant.",
    ),
    optional(
        "certFile",
        FieldType::Text(&FILE),
        "PEM file on each node with the certificate and its intermediate certificates, in place of a \
         Secret. The node reloads a changed file within seconds. Applied documents need --allow-path.",
    ).since(3),
    optional(
        "keyFile",
        FieldType::Text(&FILE),
        "PEM file with the private key. Required with certFile.",
    ).since(3),
]);

static ROUTE_KIND: FieldType = FieldType::Object(&[
    with_default(
        "group",
        "gateway.networking.k8s.io",
        one_of(&["gateway.networking.k8s.io"]),
        "API group of the object.",
    ),
    required("kind", FieldType::Text(&ANY), "Kind of the routes, such as HTTPRoute."),
]);

static ALLOWED: &[Field] = &[
    optional(
        "namespaces",
        FieldType::Object(&[
            with_default(
                "from",
                "Same",
                FieldType::OneOf {
                    supported: &["Same", "All"],
                    unsupported: &["Selector", "None"],
                },
                "Routes of the Gateway's namespace, or of all namespaces.",
            ),
            unsupported("selector", "use from: All"),
        ]),
        "Namespaces of the routes.",
    ),
    optional(
        "kinds",
        FieldType::List { of: &ROUTE_KIND, least: 0 },
        "Kinds of the routes. The list must contain the kind for the protocol.",
    ),
];

pub(super) static KIND: Kind = Kind {
    name: "Gateway",
    since: 0,
    api: GATEWAY_API,
    older: &["gateway.networking.k8s.io/v1beta1"],
    description: "Ports that accept requests. Without a Gateway for HTTP, the port of --http \
        serves all HTTPRoutes. With a Gateway, only its ports serve them. Each HTTPRoute then \
        needs parentRefs, unless the Gateway is named default. The port of --http returns 404, \
        unless a listener has the same port.",
    fields: &[required(
        "spec",
        FieldType::Object(&[
            optional("gatewayClassName", one_of(&["corelane"]), "Class of the Gateway."),
            required(
                "listeners",
                FieldType::List { of: &LISTENERS, least: 1 },
                "Ports with \
                their protocols and hostnames.",
            ),
            unsupported("addresses", "use --http, which sets the host"),
            unsupported("infrastructure", "remove it"),
            unsupported_except("allowedListeners", &["None"], "list all listeners in the Gateway"),
            optional("tls", FieldType::Object(GATEWAY_TLS), "TLS settings of all listeners."),
            unsupported_except(
                "defaultScope",
                &["None"],
                "name the Gateway default; routes without parentRefs use it",
            ),
        ]),
        "The specification.",
    )],
    example: "\
apiVersion: gateway.networking.k8s.io/v1
kind: Gateway
metadata: {name: web}
spec:
  gatewayClassName: corelane
  listeners:
  - {name: shop, port: 8000, protocol: HTTP, hostname: '*.example.com'}
  - {name: raw, port: 8001, protocol: TCP}
  - name: secure
    port: 8443
    protocol: HTTPS
    tls: {certificateRefs: [{name: shop-tls}]}
  - name: postgres
    port: 5432
    protocol: TLS
    tls: {certificateRefs: [{name: shop-tls}]}
",
};
