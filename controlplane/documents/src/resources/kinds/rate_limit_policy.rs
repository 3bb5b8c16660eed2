//! The schema of RateLimitPolicy.

use super::forms;
use base::rate::MAX_TOKENS;

use super::policy_target::TARGET;
use crate::resources::formats::{ANY, DURATION, HEADER, LIMIT, LIMIT_KEY, LIMIT_PERIOD, NAME};
use crate::resources::schema::{
    Field, FieldType, Format, Kind, one_of, optional, required, required_without, value_since,
    with_default,
};

const TOKENS: FieldType = FieldType::Whole { least: 1, max: MAX_TOKENS.0 as u64 };

const TOKENS_OR_ZERO: FieldType = FieldType::Whole { least: 0, max: MAX_TOKENS.0 as u64 };

const fn method_cost(method: &'static str) -> Field {
    optional(method, TOKENS_OR_ZERO, "Cost of this method.")
}

static COSTS: FieldType = FieldType::Object(&[
    required(
        "byMethod",
        FieldType::Object(&[
            method_cost("GET"),
            method_cost("HEAD"),
            method_cost("POST"),
            method_cost("PUT"),
            method_cost("PATCH"),
            method_cost("DELETE"),
            method_cost("OPTIONS"),
            method_cost("TRACE"),
        ]),
        "Costs of single methods.",
    )
    .since(4),
    optional(
        "default",
        TOKENS_OR_ZERO,
        "Cost of all other methods; by default 1, or 0 with chargeAfter.",
    )
    .since(4),
]);

static JSON_FIELD: Format = Format {
    expect: "at most 8 names with dots between them, as in usage.total_tokens, or up to 4 such \
        fields with ' + ' between them",
    accepts: |text| {
        let is_path = |path: &str| {
            path.len() <= 256 && path.split('.').count() <= 8 && !path.split('.').any(str::is_empty)
        };
        text.split(" + ").count() <= 4 && text.split(" + ").all(is_path)
    },
};

static LATE_CHARGE: FieldType = FieldType::Object(&[
    required_without(
        "jsonField",
        "header",
        FieldType::Text(&HEADER),
        "Header or trailer with the number of tokens.",
    ),
    optional(
        "jsonField",
        FieldType::Either(
            &FieldType::Text(&JSON_FIELD),
            &FieldType::List { of: &FieldType::Text(&JSON_FIELD), least: 1 },
        ),
        "Field of the JSON body with the number of tokens. Of server-sent events, the last one with this \
         field counts. Of a list of up to 8 alternatives, the largest counts.",
    ).with_newer(&[forms::SEVERAL_JSON_FIELDS]),
    optional(
        "default",
        TOKENS_OR_ZERO,
        "Tokens for a successful response without the number. Without this field, such a response is \
         free, and `corelane status` reports it.",
    ).since(6),
]);

/// The format of one value of a rate limit key. A missing header or query parameter has the empty
/// value.
static KEY_VALUE: Format =
    Format { expect: ANY.expect, accepts: |text| text.is_empty() || (ANY.accepts)(text) };

static OVERRIDE: FieldType = FieldType::Object(&[
    required(
        "values",
        FieldType::List { of: &FieldType::Text(&KEY_VALUE), least: 1 },
        "Selects the bucket: one value for each part of the limit's key.",
    )
    .with_newer(&[value_since("", 2)]),
    optional("rate", TOKENS_OR_ZERO, "Replaces the limit's rate. 0 rejects all requests.")
        .with_newer(&[forms::NO_TOKENS]),
    optional("burst", TOKENS, "Size of the token bucket; by default this rate."),
    optional("exempt", FieldType::Bool, "Admits all requests without counting them."),
]);

static DESCRIPTOR_ENTRY: FieldType = FieldType::Object(&[
    required("key", FieldType::Text(&ANY), "Key of the entry."),
    optional(
        "value",
        FieldType::Text(&ANY),
        "Value of the entry. Without it, each value has its own bucket.",
    ),
    optional(
        "except",
        FieldType::List { of: &FieldType::Text(&ANY), least: 1 },
        "Without value: the values that do not match.",
    ),
]);

static DESCRIPTOR: FieldType = FieldType::Object(&[
    required("domain", FieldType::Text(&ANY), "The domain in Envoy's filter."),
    required(
        "entries",
        FieldType::List { of: &DESCRIPTOR_ENTRY, least: 1 },
        "All entries of the descriptor, in their order.",
    ),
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
    ).since(1),
    required(
        "rate",
        TOKENS_OR_ZERO,
        "Tokens that each period adds. With concurrency: tokens in use at a time. 0 rejects all requests.",
    ).with_newer(&[forms::NO_TOKENS]),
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
    ).since(1),
    optional("burst", TOKENS, "Size of a tokenBucket; by default the rate."),
    with_default(
        "scope",
        "node",
        one_of(&["node", "cluster"]),
        "Whether each node counts separately, or all nodes together.",
    ).since(1),
    optional(
        "consistency",
        one_of(&["strict", "eventual"]),
        "With scope cluster: strict, the default, may wait for another node. With eventual no \
         request waits, but the limit can be exceeded briefly.",
    ).since(1),
    optional(
        "sharedWith",
        FieldType::List { of: &FieldType::Text(&NAME), least: 1 },
        "With scope cluster: the RemoteClusters that enforce this limit together with this cluster. Each \
         needs the same limit, and a token from `corelane cluster export --share limits`.",
    ).since(5),
    optional(
        "giveUpAfter",
        FieldType::Text(&DURATION),
        "With sharedWith: how long a silent cluster keeps its share; by default 30s.",
    ).since(5),
    optional(
        "overrides",
        FieldType::List { of: &OVERRIDE, least: 0 },
        "Other numbers for single buckets.",
    ).since(1),
    optional(
        "key",
        FieldType::List { of: &FieldType::Text(&LIMIT_KEY), least: 0 },
        "Properties of a request that select its bucket: client.address, client.identity, \
         client.consumer, claim:NAME, header:NAME, query:NAME, method, path, route, or several of them. By default all requests use one bucket.",
    )
    .with_newer(&[
        value_since("method", 1),
        value_since("client.identity", 1),
        forms::QUERY_KEY,
        value_since("client.consumer", 4),
        forms::CLAIM_KEY,
    ]),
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
    optional(
        "when",
        FieldType::Anything,
        "Map of the names that key accepts to a value or a list of values, as in {claim:plan: free}. The limit \
         applies only to requests that match all entries. client.address takes networks, path takes prefixes, and \
         consumer is short for client.consumer.",
    ).since(4),
    with_default(
        "cost",
        "1",
        FieldType::Either(&TOKENS_OR_ZERO, &COSTS),
        "Tokens that a request takes, at most the burst. With chargeAfter the default is 0.",
    ).with_newer(&[forms::NO_TOKENS]),
    optional(
        "chargeAfter",
        LATE_CHARGE,
        "Takes the tokens that the response reports, in addition to cost. This charge is never refused, and \
         becomes debt. It implies overdraft.",
    ).since(4),
    with_default(
        "overdraft",
        "false",
        FieldType::Bool,
        "Admits a request of any cost while a token is left. The excess becomes debt.",
    ).since(2),
    with_default(
        "lease",
        "false",
        FieldType::Bool,
        "Lets each shard lease tokens of a hot bucket for 0.1 s, so that the limit scales with cores. It then admits up to burst + rate x (T + 0.1) in T seconds.",
    ).since(6),
    with_default(
        "beforeAuthentication",
        "false",
        FieldType::Bool,
        "Counts requests before their credentials are checked, so also those with wrong ones. The limit cannot use a consumer or a claim.",
    ).since(5),
    optional(
        "descriptor",
        DESCRIPTOR,
        "The descriptors that this limit counts in calls to --rls, instead of those that begin with its \
         name. If several limits match, the first entry that has a value in only one of them decides.",
    ).since(7),
]);

pub(super) static KIND: Kind = Kind {
    name: "RateLimitPolicy",
    since: 0,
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
                "Routes, Gateways and Services whose requests take tokens. Without any, only CL.THROTTLE uses the \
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
            )
            .since(1),
            with_default(
                "dryRun",
                "false",
                FieldType::Bool,
                "Counts and logs the requests that would be refused, but lets them pass.",
            )
            .since(1),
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
