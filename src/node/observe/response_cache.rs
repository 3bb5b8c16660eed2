//! The metrics of the HTTP response cache.

use controlplane::admin::exposition::Page;
use proxy::{ActiveConfig, CacheOutcome, CacheUsage};

use super::metrics::family;

pub(super) fn show_metrics(page: &mut Page, usage: CacheUsage, served: &ActiveConfig) {
    for (name, is_counter, help, value) in [
        ("response_cache_bytes", false, "Memory of the HTTP response cache.", usage.used_bytes),
        (
            "response_cache_limit_bytes",
            false,
            "The value of --proxy-cache-memory.",
            usage.limit_bytes,
        ),
        ("response_cache_entries", false, "Responses in the HTTP response cache.", usage.entries),
        (
            "response_cache_evictions",
            true,
            "Cached responses that were removed to make room.",
            usage.evictions,
        ),
    ] {
        family(page, name, is_counter, help);
        page.sample("", &[], value);
    }
    let has_cache = |counts: &[[u64; 2]]| counts.iter().any(|[requests, _]| *requests > 0);
    let routes: Vec<_> = served.counted_routes().filter(|(_, it)| has_cache(&it.cache)).collect();
    let families = [
        ("route_cache_requests", "Requests of a route with a Cache filter, by the cache's result."),
        (
            "route_cache_bytes",
            "Response body bytes of a route with a Cache filter, by the cache's result.",
        ),
    ];
    for (column, (name, help)) in families.into_iter().enumerate() {
        family(page, name, true, help);
        for (route, metrics) in &routes {
            for (outcome, counts) in CacheOutcome::ALL.into_iter().zip(metrics.cache) {
                page.sample("", &[("route", route), ("result", outcome.label())], counts[column]);
            }
        }
    }
}
