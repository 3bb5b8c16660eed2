//! Translates the compiled limits into the rules that the shards apply.

use std::sync::Arc;

use base::time::Nanos;
use limit::{Algorithm, Calendar, LimitRule, Policies, Quota, Scope};
use routing::config::limits::{self, Override};
use routing::config::{KeyPart, LimitView};

use super::ActiveConfig;
use crate::policy::limit_keys::bucket_name;

impl ActiveConfig {
    /// The policies of all configured limits.
    pub fn limit_policies(&self) -> Arc<Policies> {
        self.policies.clone()
    }

    /// The name of the rate limit bucket that a request would use, given the limit's name and the
    /// values of its key.
    pub fn bucket_name(&self, limit: &str, values: &[String]) -> Option<Vec<u8>> {
        let limit = self.config.limit(self.config.limit_named(limit.as_bytes())?);
        Some(name_of(limit, values))
    }

    /// The processes that apply the named rate limit to requests.
    pub fn limit_enforcers(&self, limit: &str) -> limits::Enforcers {
        let id = self.config.limit_named(limit.as_bytes());
        id.map(|id| self.config.limit(id).enforcers()).unwrap_or_default()
    }

    /// The number of components in the key of the named rate limit.
    pub fn limit_key_len(&self, limit: &str) -> Option<usize> {
        Some(self.config.limit(self.config.limit_named(limit.as_bytes())?).keys().len())
    }
}

fn name_of(limit: LimitView<'_>, values: &[String]) -> Vec<u8> {
    // A limit that only applications use needs no `key`. Its values are literal, like a route's name.
    let parts = limit.keys().chain(std::iter::repeat(KeyPart::Route));
    bucket_name(limit.name_bytes(), parts.zip(values))
}

pub(super) fn rule_of(limit: LimitView<'_>) -> LimitRule {
    let options = limit.options();
    let entry = |Override { values, quota }: &Override| {
        (name_of(limit, values).into(), quota.map(|(rate, burst)| Quota { rate, burst }))
    };
    LimitRule {
        name: limit.name().into(),
        algorithm: match options.algorithm {
            limits::Algorithm::TokenBucket => Algorithm::TokenBucket,
            limits::Algorithm::SlidingWindow => Algorithm::SlidingWindow,
            limits::Algorithm::SlidingLog => Algorithm::SlidingLog,
            limits::Algorithm::FixedWindow => Algorithm::FixedWindow,
            limits::Algorithm::Concurrency => Algorithm::Concurrency,
        },
        scope: match options.scope {
            limits::Scope::Node => Scope::Node,
            limits::Scope::Strict => Scope::Strict,
            limits::Scope::Eventual => Scope::Eventual,
        },
        quota: Quota {
            rate: u32::try_from(limit.tokens()).unwrap_or(u32::MAX),
            burst: limit.burst(),
        },
        period: limit.period(),
        calendar: options.calendar.as_ref().and_then(|it| Calendar::new(&it.zone, it.is_monthly)),
        cost: limit.cost(),
        is_dry_run: options.is_dry_run,
        is_all_or_nothing: options.is_all_or_nothing,
        has_overdraft: options.has_overdraft,
        is_leased: options.is_leased,
        has_late_charge: options.plan.late_charge.is_some(),
        shared_with: options.sharing.iter().flat_map(|it| it.clusters.clone()).collect(),
        give_up_after: Nanos(options.sharing.as_ref().map_or(0, |it| it.give_up_after_ns)),
        overrides: options.overrides.iter().map(entry).collect(),
    }
}
