//! Removes the stored responses that an unsafe request has outdated (RFC 9111 section 4.4).
//!
//! The request's own rule need not have a Cache filter, since routes often cache only GET.

use std::sync::Arc;

use http_codec::Method;
use routing::config::RuleId;
use routing::config::extension_filters::IgnoredQuery;
use routing::route;

use super::headers::{Headers, ParsedHeaders};
use super::key::{Url, push_query};
use super::shard::{Message, ShardCache};
use crate::ActiveConfig;
use crate::filter::FilterPlan;
use crate::matching::Forwarded;
use crate::phases::Incoming;
use crate::reroute::Trail;
use crate::rule_phases::PhaseContext;

/// Maximum number of finished [`Invalidation`]s that are kept to reuse their buffers.
const MAX_SPARE: usize = 256;

/// The URL of an unsafe request, kept until the response shows whether the request has succeeded.
#[derive(Debug, Default)]
pub(crate) struct Invalidation {
    /// The URL to invalidate in the response cache: its host, path and query.
    url: Vec<u8>,
    /// The filters of the rule that caches the URL, or that may route it to such a rule.
    plan: Option<Arc<FilterPlan>>,
}

/// An empty header set, for routing a synthetic GET to find the rule that caches a URL.
struct NoHeaders;

impl route::Headers for NoHeaders {
    fn get(&self, _: &[u8]) -> Option<&[u8]> {
        None
    }
}

impl ActiveConfig {
    fn filters_of_rule(&self, rule: RuleId) -> Option<&Arc<FilterPlan>> {
        self.rule_plans[rule.0 as usize].filters.as_ref()
    }

    /// The filters of the rule that matches a GET for `url` at a listener.
    fn filters_of_url(&self, listener: u16, url: &Url<'_>) -> Option<&Arc<FilterPlan>> {
        let (port, mut scratch) = ((*self.ports.get(usize::from(listener))?)?, Vec::new());
        let path = if url.path.is_empty() { b"/" } else { url.path };
        let path = http_codec::path::validate(path)
            .and_then(|()| http_codec::path::routable(path, &mut scratch));
        let query = url.query.unwrap_or_default();
        let get = route::Request { host: url.host, path: path.ok()?, query, method: b"GET" };
        let found = route::find_match(&self.config, &self.patterns, port, &get, &NoHeaders);
        self.filters_of_rule(found.ok()?.rule)
    }
}

impl ShardCache {
    /// Prepares the invalidation of the request's URL, if the method is unsafe.
    #[inline]
    pub(crate) fn prepare_invalidation(&mut self, cx: &mut PhaseContext<'_>) {
        let method = cx.routed.incoming.head.method;
        let is_safe =
            matches!(method, Method::Get | Method::Head | Method::Options | Method::Trace);
        if !is_safe && cx.served.has_caches {
            self.record_url(cx);
        }
    }

    fn record_url(&mut self, cx: &mut PhaseContext<'_>) {
        let (routed, served, exchange) = (cx.routed, cx.served, &mut *cx.exchange);
        let Incoming { bytes, head, .. } = routed.incoming;
        let mut invalidation =
            exchange.routing.invalidation.take().or_else(|| self.spare.pop()).unwrap_or_default();
        let resource = exchange.trail().map_or(routed.target(), Trail::resource);
        let headers = Forwarded { bytes, head, fields: &cx.scratch.fields, client_target: None };
        let filters_of_get = |path: &[u8], query: &[u8]| {
            let get = route::Request { host: routed.query.host, path, query, method: b"GET" };
            served.filters_of_rule(served.find_rule(routed.port, &get, &headers).ok()?.rule)
        };
        let (path, first_plan) = if routed.is_rerouted {
            (resource.path, filters_of_get(resource.path, resource.query.unwrap_or_default()))
        } else {
            (routed.query.path, None)
        };
        let get_plan = filters_of_get(routed.query.path, routed.query.query);
        let plan = caching_plan(&[first_plan, get_plan, served.filters_of_rule(routed.rule)]);
        // A reused reference saves a write to the count that all shards share.
        if invalidation.plan.as_ref().map(Arc::as_ptr) != plan.map(Arc::as_ptr) {
            invalidation.plan = plan.cloned();
        }
        let url = &mut invalidation.url;
        url.clear();
        url.extend_from_slice(routed.query.host);
        url.extend_from_slice(path);
        if let Some(query) = resource.query {
            url.push(b'?');
            url.extend_from_slice(query);
        }
        exchange.routing.invalidation = Some(invalidation);
    }

    /// Unless the response is an error, invalidates the URL of its unsafe request, and the URLs on
    /// the same host that its `Location` and `Content-Location` name.
    pub(crate) fn finish_invalidation(
        &mut self,
        invalidation: Box<Invalidation>,
        (served, listener): (&ActiveConfig, u16),
        status: u16,
        headers: ParsedHeaders<'_>,
    ) {
        let Invalidation { url, plan } = &*invalidation;
        if status < 400 {
            let (host, target) = url.split_at(url.iter().position(|it| *it == b'/').unwrap_or(0));
            let own = Url::on_host(host, target);
            plan.iter().for_each(|plan| self.invalidate(&own, plan));
            for name in [&b"location"[..], b"content-location"] {
                let mut path = Vec::new();
                let related = headers.first(name).map(|it| resolve(&own, it, &mut path));
                if let Some(related) = related.filter(|it| it.host.eq_ignore_ascii_case(host)) {
                    let plan =
                        caching_plan(&[served.filters_of_url(listener, &related), plan.as_ref()]);
                    plan.iter().for_each(|plan| self.invalidate(&related, plan));
                }
            }
        }
        if self.spare.len() < MAX_SPARE {
            self.spare.push(invalidation);
        }
    }

    fn invalidate(&mut self, url: &Url<'_>, plan: &FilterPlan) {
        for rule in plan.caches() {
            self.invalidate_key(url, &rule.config.ignored_query);
        }
        if !plan.has_cache {
            // Only a GET finds the rule at the end of the steps, so assume that it keeps the query.
            self.invalidate_key(url, &IgnoredQuery::Names(Vec::new()));
        }
    }

    fn invalidate_key(&mut self, url: &Url<'_>, ignored_query: &IgnoredQuery) {
        let key = &mut self.variant;
        key.clear();
        if url.push_resource(key) {
            push_query(key, url.query, ignored_query);
            self.shared.handover.invalidate(&self.variant);
            let url_hash = self.tables().hash(&self.variant);
            self.tables().stripe(url_hash).begin_invalidation();
            self.tell_home(url_hash, Message::Invalidate(url_hash));
        }
    }

    /// Frees the pooled invalidation buffers after a configuration change, since they keep the old
    /// configuration's filters alive.
    pub(crate) fn config_changed(&mut self) {
        self.spare.clear();
    }
}

/// The first of `plans` that has a cache, or else the first that may route a request to one.
fn caching_plan<'a>(plans: &[Option<&'a Arc<FilterPlan>>]) -> Option<&'a Arc<FilterPlan>> {
    let plans = || plans.iter().copied().flatten();
    plans().find(|plan| plan.has_cache).or_else(|| plans().find(|plan| plan.may_reroute))
}

/// Resolves a URI reference against `base` (RFC 3986 section 5.2.2), but keeps its dot segments.
fn resolve<'a>(base: &Url<'a>, reference: &'a [u8], merged: &'a mut Vec<u8>) -> Url<'a> {
    let relative = Url::on_host(base.host, reference);
    match (Url::absolute(reference), relative.path) {
        (Some(absolute), _) => absolute,
        (None, [b'/', ..]) => relative,
        (None, []) => Url { query: relative.query.or(base.query), ..*base },
        (None, path) => {
            let end = base.path.iter().rposition(|byte| *byte == b'/').map_or(0, |at| at + 1);
            merged.extend_from_slice(&base.path[..end]);
            merged.extend_from_slice(path);
            Url { path: merged, ..relative }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn references_resolve_against_the_request_url() {
        for (reference, resource, query) in [
            ("c?x", "a.test/a/c", Some("x")),
            ("../c", "a.test/c", None),
            ("/c#top", "a.test/c", None),
            ("?x", "a.test/a/b", Some("x")),
            ("#top", "a.test/a/b", Some("q")),
            ("//b.test", "b.test/", None),
        ] {
            let (base, mut merged, mut key) = (Url::on_host(b"a.test", b"/a/b?q"), vec![], vec![]);
            let url = resolve(&base, reference.as_bytes(), &mut merged);
            assert!(url.push_resource(&mut key));
            assert_eq!((&key[..], url.query), (resource.as_bytes(), query.map(str::as_bytes)));
        }
    }
}
