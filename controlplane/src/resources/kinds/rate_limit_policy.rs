//! RateLimitPolicy: how much of something there may be.

use base::rate::MOST_TOKENS;

use crate::resources::formats::{DURATION, KEY, LIMIT, NAME, SECTION};
use crate::resources::schema::{FieldType, Kind, one_of, optional, required, with_default};

static TARGET: FieldType = FieldType::Object(&[
    with_default(
        "group",
        "gateway.networking.k8s.io",
        one_of(&["gateway.networking.k8s.io"]),
        "API group of the object.",
    ),
    with_default("kind", "HTTPRoute", one_of(&["HTTPRoute", "GRPCRoute"]), "Kind of the object."),
    required("name", FieldType::Text(&NAME), "Name of a route in the policy's namespace."),
    optional(
        "sectionName",
        FieldType::Text(&SECTION),
        "Name of one rule of the route; by default all rules.",
    ),
]);

const TOKENS: FieldType = FieldType::Whole { least: 1, most: MOST_TOKENS.0 as u64 };

static LIMIT_FIELDS: FieldType = FieldType::Object(&[
    required(
        "name",
        FieldType::Text(&LIMIT),
        "Name of the limit, unique on the node. It is also the name of the bucket. With a key \
         the bucket is named NAME:VALUE.",
    ),
    required("rate", TOKENS, "Tokens that each period adds."),
    with_default("period", "1s", FieldType::Text(&DURATION), "Length of the period."),
    optional("burst", TOKENS, "Size of the bucket; by default the rate."),
    optional(
        "key",
        FieldType::List { of: &FieldType::Text(&KEY), least: 0 },
        "Properties of a request that select its bucket: client.address, header:NAME, path, \
         route, or several of them. By default all requests use one bucket.",
    ),
    with_default(
        "ipv4Prefix",
        "32",
        FieldType::Whole { least: 1, most: 32 },
        "Prefix length that groups IPv4 addresses in client.address.",
    ),
    with_default(
        "ipv6Prefix",
        "64",
        FieldType::Whole { least: 1, most: 128 },
        "Prefix length that groups IPv6 addresses in client.address.",
    ),
    with_default("cost", "1", TOKENS, "Tokens that a request takes, at most the burst."),
]);

pub(super) static KIND: Kind = Kind {
    name: "RateLimitPolicy",
    api: "corelane.dev/v1",
    older: &[],
    description: "Rate limits for routes. A request takes tokens from a bucket, or it gets 429. \
        Redis clients can use the same bucket by its name with CL.THROTTLE; the numbers of the \
        policy apply.",
    fields: &[required(
        "spec",
        FieldType::Object(&[
            optional(
                "targetRefs",
                FieldType::List { of: &TARGET, least: 0 },
                "Routes whose requests take tokens. Without any, only CL.THROTTLE uses the \
                 limits.",
            ),
            required(
                "limits",
                FieldType::List { of: &LIMIT_FIELDS, least: 1 },
                "Limits that a request must pass, in this order. If a later limit refuses the \
                 request, the tokens of the earlier ones stay taken. Therefore put limits for \
                 single clients first.",
            ),
        ]),
        "The specification.",
    )],
    example: "\
apiVersion: corelane.dev/v1
kind: RateLimitPolicy
metadata: {name: per-client}
spec:
  targetRefs:
  - {group: gateway.networking.k8s.io, kind: HTTPRoute, name: shop}
  limits:
  - {name: per-client, rate: 100, period: 1s, burst: 20, key: [client.address]}
",
};
