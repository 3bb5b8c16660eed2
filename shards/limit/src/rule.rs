//! One limit of a RateLimitPolicy, as the data plane applies it.

use std::collections::BTreeMap;

use base::time::Nanos;
use jiff::Timestamp;
use jiff::tz::{TimeZone, TimeZoneDatabase};

/// Limits with at least this period are saved to disk and copied to a second node.
const DURABLE_PERIOD: Nanos = Nanos(60 * Nanos::SECOND.0);

/// The algorithm of a rate limit. Clusters compare these discriminants, so add new ones at the end.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Algorithm {
    /// A token bucket, which admits `burst` tokens at once and refills continuously.
    #[default]
    TokenBucket,
    /// A sliding window: the current window's count plus a shrinking share of the previous one's.
    SlidingWindow,
    /// A sliding log: the exact count of the last period.
    SlidingLog,
    /// A fixed window, whose count restarts at multiples of the period or at calendar boundaries.
    FixedWindow,
    /// A limit on concurrent requests. The limit's period is the time after which an unreleased
    /// slot expires.
    Concurrency,
}

/// Which nodes share the buckets of a limit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Scope {
    /// Each node counts separately.
    #[default]
    Node,
    /// The limit is cluster-wide and exact: each bucket is owned by one node, which decides all its
    /// requests.
    Strict,
    /// The limit is cluster-wide and eventually consistent: each node decides locally, and reports
    /// its usage to the others.
    Eventual,
}

/// The rate and the burst of one bucket.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Quota {
    /// Tokens per period.
    pub rate: u32,
    /// Size of the bucket. Equal to the rate, except for a token bucket.
    pub burst: u32,
}

/// Calendar boundaries of a fixed window: days or months in a time zone.
#[derive(Clone, Debug)]
pub struct Calendar {
    zone: TimeZone,
    is_monthly: bool,
}

impl Calendar {
    /// Creates a calendar; `None` if there is no time zone of that name.
    pub fn new(zone: &str, is_monthly: bool) -> Option<Self> {
        Some(Self { zone: TimeZoneDatabase::bundled().get(zone).ok()?, is_monthly })
    }

    /// A description such as `day in Europe/Berlin`.
    pub fn describe(&self) -> String {
        let unit = if self.is_monthly { "month" } else { "day" };
        format!("{unit} in {}", self.zone.iana_name().unwrap_or("UTC"))
    }

    /// The start of the next day or month, in microseconds of Unix time.
    fn next_boundary(&self, unix_us: u64) -> Option<u64> {
        let now = Timestamp::from_microsecond(i64::try_from(unix_us).ok()?).ok()?;
        let today = now.to_zoned_datetime(self.zone.clone()).date();
        let last_day = if self.is_monthly { today.last_of_month() } else { today };
        let start = last_day.tomorrow().ok()?.to_zoned_datetime(self.zone.clone()).ok()?;
        u64::try_from(start.timestamp().as_microsecond()).ok()
    }
}

/// The settings of one rate limit, except for how requests are mapped to its buckets.
#[derive(Clone, Debug, Default)]
pub struct LimitRule {
    /// The limit's name, which is the first part of its buckets' names.
    pub name: String,
    /// The counting algorithm.
    pub algorithm: Algorithm,
    /// Which nodes share the limit's buckets.
    pub scope: Scope,
    /// The quota of buckets without an override.
    pub quota: Quota,
    /// The limit's period. With a calendar, the usual length of a day or month.
    pub period: Nanos,
    /// Boundaries of a fixed window, if they follow a calendar.
    pub calendar: Option<Calendar>,
    /// Tokens that an HTTP request takes.
    pub cost: u32,
    /// Whether rejections are only counted and logged.
    pub is_dry_run: bool,
    /// Whether tokens are returned if a later limit rejects the request.
    pub is_all_or_nothing: bool,
    /// Whether a request of any cost is admitted as long as the bucket has at least one token. The
    /// balance then goes negative, and must refill first.
    pub has_overdraft: bool,
    /// Whether shards lease the tokens of a hot bucket even if no other option needs that (`lease`).
    pub is_leased: bool,
    /// Whether a request's cost is read from its response and charged afterwards (`chargeAfter`). A
    /// request with zero upfront cost then still needs at least one token in the bucket.
    pub has_late_charge: bool,
    /// The RemoteClusters that enforce the limit together with this cluster (`sharedWith`).
    pub shared_with: Vec<String>,
    /// How long tokens stay reserved for a silent cluster (`giveUpAfter`).
    pub give_up_after: Nanos,
    /// Quotas by bucket name. `None` exempts the bucket.
    pub overrides: BTreeMap<Box<[u8]>, Option<Quota>>,
}

impl LimitRule {
    /// Whether this limit's buckets are more than plain token buckets; see [`super::managed`].
    pub fn is_managed(&self) -> bool {
        self.algorithm != Algorithm::TokenBucket
            || self.scope != Scope::Node
            || self.is_dry_run
            || self.is_all_or_nothing
            || self.has_overdraft
            || self.is_leased
            || self.quota.rate == 0
            || !self.overrides.is_empty()
    }

    /// Whether the limit's buckets survive a restart and the loss of a node.
    pub fn is_durable(&self) -> bool {
        self.is_managed()
            && self.period >= DURABLE_PERIOD
            && self.algorithm != Algorithm::Concurrency
    }

    /// Whether an admitted request's tokens may be returned later, so that they are only reserved.
    pub fn reserves(&self) -> bool {
        self.is_all_or_nothing || self.algorithm == Algorithm::Concurrency
    }

    /// The quota of one bucket. `None` if it is exempt.
    pub fn quota_of(&self, bucket: &[u8]) -> Option<Quota> {
        self.overrides.get(bucket).copied().unwrap_or(Some(self.quota))
    }

    /// Whether a bucket has the rate 0, which rejects even requests that cost nothing.
    pub fn blocks(&self, bucket: &[u8]) -> bool {
        self.quota_of(bucket).is_some_and(|quota| quota.rate == 0)
    }

    /// Whether any bucket of this limit may have the rate 0, which rejects all requests (see
    /// [`Self::blocks`]).
    pub fn may_block(&self) -> bool {
        self.quota.rate == 0 || !self.overrides.is_empty()
    }

    /// Time left in the fixed window that contains the wall clock time `unix_us`.
    pub(super) fn window_left(&self, unix_us: u64) -> Nanos {
        // The previous window was timed by the monotonic clock and may have ended marginally early.
        // Without this slack, the remainder would count as a window of its own.
        let inside = unix_us + 1_000;
        let period_us = (self.period.0 / 1_000).max(1);
        let end = self.calendar.as_ref().and_then(|calendar| calendar.next_boundary(inside));
        let end = end.unwrap_or((inside / period_us + 1) * period_us);
        Nanos(end.saturating_sub(unix_us) * 1_000)
    }
}
