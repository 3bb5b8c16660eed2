//! Rate limit options beyond a plain token bucket. The types are stored unchanged in the archive.

#![forbid(unsafe_code)]

use rkyv::{Archive, Deserialize, Serialize};

/// The algorithm of a rate limit (`algorithm` in the manifest).
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Algorithm {
    /// The algorithm `tokenBucket`.
    #[default]
    TokenBucket,
    /// The algorithm `slidingWindow`.
    SlidingWindow,
    /// The algorithm `slidingLog`.
    SlidingLog,
    /// The algorithm `fixedWindow`.
    FixedWindow,
    /// The algorithm `concurrency`.
    Concurrency,
}

/// The nodes that share a rate limit's buckets (`scope` and `consistency` in the manifest).
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Scope {
    /// Each node counts separately (`scope: node`).
    #[default]
    Node,
    /// One node decides for each bucket (`scope: cluster` with `consistency: strict`).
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

/// A different quota for one bucket.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct Override {
    /// One value for each part of the limit's key.
    pub values: Vec<String>,
    /// Rate and burst; `None` exempts the bucket.
    pub quota: Option<(u32, u32)>,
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
    /// Buckets with their own quotas.
    pub overrides: Vec<Override>,
    /// Whether rejections are only counted and logged.
    pub is_dry_run: bool,
    /// Whether a rejected request returns its tokens.
    pub is_all_or_nothing: bool,
    /// Whether a request of any cost is admitted as long as the bucket has at least one token.
    pub has_overdraft: bool,
}
