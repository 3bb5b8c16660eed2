//! The schema of ReferenceGrant, which allows references across namespaces.

use crate::resources::formats::NAME;
use crate::resources::schema::{
    FieldType, Kind, one_of, optional, required, value_since, with_default,
};

static FROM: FieldType = FieldType::Object(&[
    required(
        "group",
        one_of(&["gateway.networking.k8s.io"]),
        "API group of the referring documents.",
    ),
    required(
        "kind",
        one_of(&["HTTPRoute", "GRPCRoute", "TCPRoute", "TLSRoute", "Gateway"]),
        "Kind of the referring documents.",
    )
    .with_newer(&[value_since("GRPCRoute", 1), value_since("TLSRoute", 1)]),
    required("namespace", FieldType::Text(&NAME), "Namespace of the referring documents."),
]);

static TO: FieldType = FieldType::Object(&[
    with_default(
        "group",
        "",
        one_of(&[""]),
        "API group of the object. The core group has an empty name.",
    ),
    required("kind", one_of(&["Service", "Secret"]), "Kind of the objects."),
    optional(
        "name",
        FieldType::Text(&NAME),
        "Name of one object; by default all of the namespace.",
    ),
]);

pub(super) static KIND: Kind = Kind {
    name: "ReferenceGrant",
    since: 0,
    api: super::GATEWAY_API,
    older: &["gateway.networking.k8s.io/v1beta1"],
    description: "Allows references from other namespaces to this one: from routes to Services, and from \
        Gateways to Secrets.",
    fields: &[required(
        "spec",
        FieldType::Object(&[
            required(
                "from",
                FieldType::List { of: &FROM, least: 1 },
                "Documents that may refer to this namespace.",
            ),
            required(
                "to",
                FieldType::List { of: &TO, least: 1 },
                "Objects to which they may refer.",
            ),
        ]),
        "The specification.",
    )],
    example: "\
apiVersion: gateway.networking.k8s.io/v1
kind: ReferenceGrant
metadata: {name: routes, namespace: shop}
spec:
  from:
  - {group: gateway.networking.k8s.io, kind: HTTPRoute, namespace: web}
  to:
  - {group: '', kind: Service}
",
};
