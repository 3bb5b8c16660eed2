//! Rate limit options beyond a plain token bucket. The types are stored unchanged in the compiled
//! configuration (an rkyv archive).

#![forbid(unsafe_code)]

use base::rate::{Rate, RateError, Tokens};
use base::time::Nanos;
use rkyv::{Archive, Deserialize, Serialize};

use super::access::Network;
use super::input::{Key, Limit};

/// The algorithm of a rate limit (`algorithm` in the manifest).
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Algorithm {
    /// A token bucket (`algorithm: tokenBucket`).
    #[default]
    TokenBucket,
    /// A sliding window counter (`algorithm: slidingWindow`).
    SlidingWindow,
    /// A sliding window log (`algorithm: slidingLog`).
    SlidingLog,
    /// A fixed window counter (`algorithm: fixedWindow`).
    FixedWindow,
    /// A limit on concurrent requests (`algorithm: concurrency`).
    Concurrency,
}

/// The nodes that share a rate limit's buckets (`scope` and `consistency` in the manifest).
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Scope {
    /// Each node counts separately (`scope: node`).
    #[default]
    Node,
    /// The limit is cluster-wide, and one node decides all requests for each bucket
    /// (`scope: cluster` with `consistency: strict`).
    Strict,
    /// Nodes decide locally and exchange their usage (`scope: cluster` with `consistency:
    /// eventual`).
    Eventual,
}

/// Calendar alignment of a fixed window (`period: day` or `period: month`).
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct Calendar {
    /// The IANA name of the time zone.
    pub zone: String,
    /// Whether windows are months instead of days.
    pub is_monthly: bool,
}

/// A quota that replaces a rate limit's default for one bucket.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct Override {
    /// The values that identify the overridden bucket, one for each request attribute in the rate
    /// limit's key.
    pub values: Vec<String>,
    /// Rate and burst; `None` exempts the bucket.
    pub quota: Option<(u32, u32)>,
}

/// The other clusters that enforce a rate limit together with this one.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct Sharing {
    /// The names of the RemoteClusters (`sharedWith`).
    pub clusters: Vec<String>,
    /// How long tokens stay reserved for a silent cluster (`giveUpAfter`).
    pub give_up_after_ns: u64,
}

/// The processes that apply a rate limit to requests, according to the targets of its policy.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Enforcers {
    /// The policy targets no Service.
    #[default]
    Nodes,
    /// The policy targets only Services.
    Sidecars,
    /// The policy targets Services, and routes or Gateways.
    Both,
}

/// The descriptors of Envoy's rate limit service that a limit counts (`descriptor`).
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq, Hash)]
pub struct DescriptorMatch {
    /// The domain of the call.
    pub domain: String,
    /// One match for each entry of the descriptor, in their order.
    pub entries: Vec<EntryMatch>,
}

/// The match for one entry of a descriptor.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq, Hash)]
pub struct EntryMatch {
    /// The entry's key.
    pub key: String,
    /// The entry's value. With `None`, each value has its own bucket.
    pub value: Option<String>,
    /// Values that do not match.
    pub except: Vec<String>,
}

/// Options of a rate limit. The default is a plain token bucket on each node.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, Default, PartialEq, Eq)]
pub struct LimitOptions {
    /// The rate limiting algorithm.
    pub algorithm: Algorithm,
    /// The nodes that share the limit's buckets.
    pub scope: Scope,
    /// Boundaries of a fixed window, if they follow a calendar.
    pub calendar: Option<Calendar>,
    /// Buckets whose quota differs from the limit's default.
    pub overrides: Vec<Override>,
    /// Whether rejections are only counted and logged.
    pub is_dry_run: bool,
    /// Whether a request's tokens are returned to this limit if a later limit rejects the request.
    pub is_all_or_nothing: bool,
    /// Whether a request of any cost is admitted as long as the bucket has at least one token.
    pub has_overdraft: bool,
    /// Whether shards may lease the tokens of a hot bucket, although it would otherwise be exact.
    pub is_leased: bool,
    /// The other clusters that share the limit, if any.
    pub sharing: Option<Sharing>,
    /// Which requests the limit counts, and what they cost.
    pub plan: Plan,
    /// The processes that apply the limit to requests.
    pub enforcers: Enforcers,
    /// The descriptors that the limit counts, instead of those that begin with its name.
    pub descriptor: Option<DescriptorMatch>,
}

/// The conditions and costs of a rate limit that depend on the request or its response.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, Default, PartialEq, Eq)]
pub struct Plan {
    /// Conditions that a request must all meet for the limit to apply (`when`).
    pub conditions: Vec<Condition>,
    /// Methods whose cost differs from the limit's (`cost.byMethod`).
    pub method_costs: Vec<(String, u32)>,
    /// The response header or JSON field that reports an additional cost, which is charged
    /// afterwards (`chargeAfter`).
    pub late_charge: Option<LateCharge>,
    /// The late charge of a successful response that reports no cost (`chargeAfter.default`).
    pub default_late_charge: Option<u32>,
    /// Whether the limit applies before the AuthPolicies (`beforeAuthentication`).
    pub is_before_authentication: bool,
    /// Whether the CORS preflights that a filter answers are not counted, as for an Ingress.
    pub exempts_preflights: bool,
}

/// A condition that a request must meet for a rate limit to apply: one entry of `when` in the
/// manifest.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub enum Condition {
    /// The client's address is in one of these networks.
    Address(Vec<Network>),
    /// The client's address is in none of these networks.
    NotAddress(Vec<Network>),
    /// An attribute of the request has one of these values.
    OneOf(Key, Vec<String>),
}

/// The part of a response that reports the request's cost for a rate limit (`chargeAfter`).
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub enum LateCharge {
    /// A header or trailer with this name.
    Header(String),
    /// The largest of these alternatives in the JSON body.
    JsonField(Vec<JsonSum>),
}

/// A sum of numbers in a JSON body.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct JsonSum {
    /// The member names that lead to each number.
    pub paths: Vec<Vec<String>>,
}

impl JsonSum {
    /// Parses text such as `usage.input_tokens + usage.output_tokens`.
    #[must_use]
    pub fn parse(text: &str) -> Self {
        let paths = text.split(" + ").map(|path| path.split('.').map(String::from).collect());
        Self { paths: paths.collect() }
    }
}

impl std::fmt::Display for JsonSum {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let paths: Vec<String> = self.paths.iter().map(|path| path.join(".")).collect();
        f.write_str(&paths.join(" + "))
    }
}

impl Limit {
    /// Whether the limit's key or conditions have a consumer or a claim.
    #[must_use]
    pub fn uses_identity(&self) -> bool {
        let conditions =
            self.options.plan.conditions.iter().filter_map(|condition| match condition {
                Condition::OneOf(key, _) => Some(key),
                Condition::Address(_) | Condition::NotAddress(_) => None,
            });
        self.keys.iter().chain(conditions).any(|key| matches!(key, Key::Consumer | Key::Claim(_)))
    }
}

/// The rate of a limit's token bucket. A limit with the rate 0 has no bucket, and gets a placeholder.
///
/// # Errors
/// See [`RateError`].
pub fn refill_rate(tokens: u64, period: Nanos, burst: u32) -> Result<Rate, RateError> {
    match (tokens, burst) {
        (0, 0) => Rate::new(1, period, Tokens(1)),
        _ => Rate::new(tokens, period, Tokens(burst)),
    }
}
