//! The schemas of BackendTLSPolicy and ConfigMap.

use super::GATEWAY_API;
use crate::resources::formats::{CERTIFICATE_URI, HOST, NAME, SECTION};
use crate::resources::schema::{
    Field, FieldType, Kind, one_of, optional, required, unsupported, unused, with_default,
};

static TARGET: FieldType = FieldType::Object(&[
    with_default(
        "group",
        "",
        one_of(&[""]),
        "API group of the object. The core group has an \
        empty name.",
    ),
    required("kind", one_of(&["Service"]), "Kind of the object."),
    required("name", FieldType::Text(&NAME), "Name of the object in the policy's namespace."),
    optional("sectionName", FieldType::Text(&SECTION), "Name of one port; by default all ports."),
]);

static AUTHORITY: FieldType = FieldType::Object(&[
    with_default(
        "group",
        "",
        one_of(&[""]),
        "API group of the object. The core group has an \
        empty name.",
    ),
    required("kind", one_of(&["ConfigMap"]), "Kind of the object."),
    required("name", FieldType::Text(&NAME), "Name of the object in the policy's namespace."),
]);

static ALTERNATIVE: FieldType = FieldType::Object(&[
    required("type", one_of(&["Hostname", "URI"]), "Kind of the name."),
    optional("hostname", FieldType::Text(&HOST), "The DNS name, for the type Hostname."),
    optional(
        "uri",
        FieldType::Text(&CERTIFICATE_URI),
        "The URI, for the type URI. SPIFFE IDs are URIs.",
    ),
]);

static VALIDATION: &[Field] = &[
    required(
        "hostname",
        FieldType::Text(&HOST),
        "Name for which the certificate must be valid. Corelane also sends it as the server name \
         (SNI).",
    ),
    optional(
        "subjectAltNames",
        FieldType::List { of: &ALTERNATIVE, least: 0 },
        "Names of which the certificate must have one, instead of hostname.",
    ),
    optional(
        "caCertificateRefs",
        FieldType::List { of: &AUTHORITY, least: 0 },
        "One ConfigMap with CA certificates in ca.crt.",
    ),
    optional(
        "wellKnownCACertificates",
        one_of(&["System"]),
        "Trusts the CAs of the system and of --upstream-ca. This is also the default without \
         caCertificateRefs.",
    ),
];

pub(super) static KIND: Kind = Kind {
    name: "BackendTLSPolicy",
    since: 0,
    api: GATEWAY_API,
    older: &["gateway.networking.k8s.io/v1alpha3"],
    description: "Corelane connects to the Service with TLS and checks its certificate. If the \
        check fails, clients get 502, and the log has the reason.",
    fields: &[required(
        "spec",
        FieldType::Object(&[
            required(
                "targetRefs",
                FieldType::List { of: &TARGET, least: 1 },
                "Services that use \
                the policy.",
            ),
            required(
                "validation",
                FieldType::Object(VALIDATION),
                "Requirements for the certificate.",
            ),
            unsupported("options", "remove it"),
        ]),
        "The specification.",
    )],
    example: "\
apiVersion: gateway.networking.k8s.io/v1
kind: BackendTLSPolicy
metadata: {name: shop}
spec:
  targetRefs:
  - {group: '', kind: Service, name: shop}
  validation: {hostname: shop.internal, wellKnownCACertificates: System}
",
};

pub(super) static CONFIG_MAP: Kind = Kind {
    name: "ConfigMap",
    since: 0,
    api: "v1",
    older: &[],
    description: "CA certificates for a BackendTLSPolicy. Other ConfigMaps are accepted without \
        an effect.",
    fields: &[
        optional(
            "data",
            FieldType::Texts,
            "Texts by name. ca.crt contains CA certificates in \
            PEM.",
        ),
        unused("binaryData"),
        unused("immutable"),
    ],
    example: "\
apiVersion: v1
kind: ConfigMap
metadata: {name: our-authority}
data:
  ca.crt: |
    -----BEGIN CERTIFICATE-----
    MIIB...
    -----END CERTIFICATE-----
",
};
