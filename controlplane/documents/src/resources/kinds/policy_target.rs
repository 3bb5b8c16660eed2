//! The schema of the `targetRefs` of AuthPolicy, AccessPolicy and RateLimitPolicy.

use crate::resources::formats::{NAME, SECTION};
use crate::resources::schema::{FieldType, one_of, optional, required, value_since, with_default};

pub(super) static TARGET: FieldType = FieldType::Object(&[
    with_default(
        "group",
        "gateway.networking.k8s.io",
        one_of(&["gateway.networking.k8s.io", "", "core"]),
        "API group of the object.",
    ),
    with_default(
        "kind",
        "HTTPRoute",
        one_of(&["HTTPRoute", "GRPCRoute", "Gateway", "Service"]),
        "Kind of the object. A Gateway stands for all its HTTP and gRPC requests. The sidecars of a \
         Service enforce its policies.",
    ).with_newer(&[value_since("Service", 1), value_since("Gateway", 4)]),
    required(
        "name",
        FieldType::Text(&NAME),
        "Name of a route, Gateway or Service in the policy's namespace.",
    ),
    optional(
        "sectionName",
        FieldType::Text(&SECTION),
        "Name of one rule of the route, one listener of the Gateway, or one port of the Service; by \
         default all.",
    ),
]);
