//! A random set of features on one rule, and its documents.

use dataplane::driver::sim::Rng;

pub(super) const LOGIN_PORT: u16 = 4_180;
/// The ports of the two Services.
pub(super) const SERVICE_PORTS: [u16; 2] = [9_000, 9_001];

#[derive(Clone, Copy, Debug)]
pub(super) struct Features {
    pub(super) has_cache: bool,
    pub(super) has_forward: bool,
    has_retry: bool,
    /// Whether a filter renames `X-Api-Key` to `X-Caller` for the backend.
    renames_key: bool,
    /// The number of Services that the rule uses.
    pub(super) services: usize,
    /// The `maxParallelRequests` of each Service.
    pub(super) permits: usize,
}

fn document(api: &str, kind: &str, metadata: &str, rest: &str) -> String {
    format!("---\napiVersion: {api}\nkind: {kind}\nmetadata: {{{metadata}}}\n{rest}\n")
}

fn policy(kind: &str, (target_kind, name): (&str, &str), spec: &str) -> String {
    let spec = format!("spec: {{targetRefs: [{{kind: {target_kind}, name: {name}}}], {spec}}}");
    document("corelane.dev/v1", kind, &format!("name: {name}"), &spec)
}

impl Features {
    pub(super) fn draw(rng: &mut Rng) -> Self {
        Self {
            has_cache: rng.below(4) > 0,
            has_forward: rng.below(2) == 0,
            has_retry: rng.below(2) == 0,
            renames_key: rng.below(2) == 0,
            services: 1 + rng.below(2),
            permits: 1 + rng.below(3),
        }
    }

    /// The same features, or sometimes others with the same policies.
    pub(super) fn changed(self, rng: &mut Rng) -> Self {
        let other =
            Self { has_forward: self.has_forward, permits: self.permits, ..Self::draw(rng) };
        if rng.below(4) == 0 { other } else { self }
    }

    /// The documents. Each request has its own buckets of one token, so a second charge gets 429.
    /// `/en/` is rewritten to `/`. An AccessPolicy denies `/closed`, and a limit counts `/public`.
    pub(super) fn documents(&self) -> String {
        let filters = [
            (true, "{type: RegexRewrite, regexRewrite: {pattern: '^/en/', replacement: /}}"),
            (
                self.renames_key,
                "{type: HeaderTemplate, headerTemplate: {request: [{name: X-Caller, value: '${header:X-Api-Key}'}]}}",
            ),
            (
                self.renames_key,
                "{type: RequestHeaderModifier, requestHeaderModifier: {remove: [X-Api-Key]}}",
            ),
            (self.has_cache, "{type: Cache}"),
        ];
        let filters: Vec<_> = filters.iter().filter(|it| it.0).map(|it| it.1).collect();
        let backends: Vec<_> =
            (0..self.services).map(|n| format!("{{name: s{n}, port: 80}}")).collect();
        let retry =
            if self.has_retry { ", retry: {codes: [503], attempts: 2, backoff: 1ms}" } else { "" };
        let rule = format!(
            "filters: [{}], backendRefs: [{}]{retry}",
            filters.join(", "),
            backends.join(", ")
        );
        let route = ("HTTPRoute", "site");
        let mut yaml = document(
            "gateway.networking.k8s.io/v1",
            route.0,
            "name: site",
            &format!("spec: {{rules: [{{{rule}}}]}}"),
        );
        let bucket = "rate: 1, period: 1000h, key: ['header:X-Request']";
        let limits = format!(
            "limits: [{{name: all, {bucket}}}, {{name: public, {bucket}, when: {{path: /public}}}}]"
        );
        yaml += &policy("RateLimitPolicy", route, &limits);
        yaml += &policy(
            "AccessPolicy",
            route,
            "defaultAction: Allow, rules: [{action: Deny, paths: [/closed]}]",
        );
        if self.has_forward {
            let forward = format!("forward: {{url: 'http://192.0.2.1:{LOGIN_PORT}', timeout: 1h}}");
            yaml += &policy("AuthPolicy", route, &forward);
        }
        for (n, port) in SERVICE_PORTS.iter().enumerate() {
            let name = format!("s{n}");
            let endpoints = format!(
                "addressType: IPv4\nendpoints: [{{addresses: [192.0.2.1]}}]\nports: [{{port: {port}}}]"
            );
            let labels = format!("name: {name}, labels: {{kubernetes.io/service-name: {name}}}");
            let breaker = format!(
                "circuitBreaker: {{maxParallelRequests: {}, maxPendingRequests: 999, pendingTimeout: 1h}}",
                self.permits
            );
            yaml +=
                &document("v1", "Service", &format!("name: {name}"), "spec: {ports: [{port: 80}]}");
            yaml += &document("discovery.k8s.io/v1", "EndpointSlice", &labels, &endpoints);
            yaml += &policy("TrafficPolicy", ("Service", &name), &breaker);
        }
        yaml
    }
}
