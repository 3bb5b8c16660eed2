//! The schema of RateLimitPolicy.

use base::rate::MAX_TOKENS;

use crate::resources::formats::{ANY, LIMIT, LIMIT_KEY, LIMIT_PERIOD, NAME, SECTION};
use crate::resources::schema::{FieldType, Format, Kind, one_of, optional, required, with_default};

static TARGET: FieldType = FieldType::Object(&[
    with_default(
        "group",
        "gateway.networking.k8s.io",
        one_of(&["gateway.networking.k8s.io", "", "core"]),
        "API group of the object.",
    ),
    with_default(
        "kind",
        "HTTPRoute",
        one_of(&["HTTPRoute", "GRPCRoute", "Service"]),
        "Kind of the object. The sidecars of a Service enforce its policies.",
    ),
    required(
        "name",
        FieldType::Text(&NAME),
        "Name of a route or Service in the policy's namespace.",
    ),
    optional(
        "sectionName",
        FieldType::Text(&SECTION),
        "Name of one rule of the route, or of one port of the Service; by default all.",
    ),
]);

const TOKENS: FieldType = FieldType::Whole { least: 1, max: MAX_TOKENS.0 as u64 };

/// The format of one value of a rate limit key. A missing header or query parameter has the empty
/// value.
static KEY_VALUE: Format =
    Format { expect: ANY.expect, accepts: |text| text.is_empty() || (ANY.accepts)(text) };

static OVERRIDE: FieldType = FieldType::Object(&[
    required(
        "values",
        FieldType::List { of: &FieldType::Text(&KEY_VALUE), least: 1 },
        "Selects the bucket: one value for each part of the limit's key.",
    ),
    optional("rate", TOKENS, "Replaces the limit's rate."),
    optional("burst", TOKENS, "Size of the token bucket; by default this rate."),
    optional("exempt", FieldType::Bool, "Admits all requests without counting them."),
]);

static LIMIT_FIELDS: FieldType = FieldType::Object(&[
    required(
        "name",
        FieldType::Text(&LIMIT),
        "Name of the limit, unique on the node. It is also the name of the bucket. With a key \
         the bucket is named NAME:VALUE.",
    ),
    with_default(
        "algorithm",
        "tokenBucket",
        one_of(&["tokenBucket", "slidingWindow", "slidingLog", "fixedWindow", "concurrency"]),
        "How requests are counted.",
    ),
    required(
        "rate",
        TOKENS,
        "Tokens that each period adds. With concurrency: tokens in use at a time.",
    ),
    with_default(
        "period",
        "1s",
        FieldType::Text(&LIMIT_PERIOD),
        "Length of the period. A fixedWindow can follow the calendar with day or month. With \
         concurrency it is the longest time that a request counts, by default 1m.",
    ),
    optional(
        "timeZone",
        FieldType::Text(&ANY),
        "Time zone of a day or month, such as Europe/Berlin; by default UTC.",
    ),
    optional("burst", TOKENS, "Size of a tokenBucket; by default the rate."),
    with_default(
        "scope",
        "node",
        one_of(&["node", "cluster"]),
        "Whether each node counts separately, or all nodes together.",
    ),
    optional(
        "consistency",
        one_of(&["strict", "eventual"]),
        "With scope cluster: strict, the default, may wait for another node. With eventual no \
         request waits, but the limit can be exceeded briefly.",
    ),
    optional(
        "overrides",
        FieldType::List { of: &OVERRIDE, least: 0 },
        "Other numbers for single buckets.",
    ),
    optional(
        "key",
        FieldType::List { of: &FieldType::Text(&LIMIT_KEY), least: 0 },
        "Properties of a request that select its bucket: client.address, client.identity, \
         header:NAME, query:NAME, method, path, route, or several of them. By default all requests use one bucket.",
    ),
    with_default(
        "ipv4Prefix",
        "32",
        FieldType::Whole { least: 1, max: 32 },
        "Prefix length that groups IPv4 addresses in client.address.",
    ),
    with_default(
        "ipv6Prefix",
        "64",
        FieldType::Whole { least: 1, max: 128 },
        "Prefix length that groups IPv6 addresses in client.address.",
    ),
    with_default("cost", "1", TOKENS, "Tokens that a request takes, at most the burst."),
    with_default(
        "overdraft",
        "false",
        FieldType::Bool,
        "Admits a request of any cost while a token is left. The excess becomes debt.",
    ),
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
                 single clients first, or set allOrNothing.",
            ),
            with_default(
                "allOrNothing",
                "false",
                FieldType::Bool,
                "A request that any limit refuses returns its tokens to the limits of this policy.",
            ),
            with_default(
                "dryRun",
                "false",
                FieldType::Bool,
                "Counts and logs the requests that would be refused, but lets them pass.",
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
