//! A random set of features on one route, and its documents.

use driver::sim::Rng;

pub(super) const LOGIN_PORT: u16 = 4_180;
/// The ports of the two Services.
pub(super) const SERVICE_PORTS: [u16; 2] = [9_000, 9_001];
/// The body of the error route's target for denied requests.
pub(super) const DENIAL_PAGE: &str = "denied";

#[derive(Clone, Copy, Debug)]
pub(super) struct Features {
    pub(super) has_cache: bool,
    pub(super) has_forward: bool,
    pub(super) has_slots: bool,
    pub(super) has_late_charge: bool,
    /// Whether the route has the rules that route requests again.
    pub(super) has_reroutes: bool,
    /// Whether the rule of the backends' paths has an error route for 403.
    pub(super) has_denial_page: bool,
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
            has_slots: rng.below(2) == 0,
            has_late_charge: rng.below(2) == 0,
            has_reroutes: rng.below(3) > 0,
            has_denial_page: rng.below(2) == 0,
            has_retry: rng.below(2) == 0,
            renames_key: rng.below(2) == 0,
            services: 1 + rng.below(2),
            permits: 1 + rng.below(3),
        }
    }

    /// The same features, or sometimes others with the same policies.
    pub(super) fn changed(self, rng: &mut Rng) -> Self {
        let Self { has_cache, has_retry, renames_key, services, .. } = Self::draw(rng);
        let other = Self { has_cache, has_retry, renames_key, services, ..self };
        if rng.below(4) == 0 { other } else { self }
    }

    /// A rule with backends, which has `fields`, and the filter `first` before the drawn ones.
    fn serving_rule(&self, fields: &str, first: &str) -> String {
        let filters = [
            (true, first),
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
        format!(
            "{{{fields}filters: [{}], backendRefs: [{}]{retry}}}",
            filters.join(", "),
            backends.join(", ")
        )
    }

    /// The rules for each [`Way`](super::model::Way). All lead to the path without their prefix.
    fn rules(&self) -> Vec<String> {
        let rewrite = "{type: RegexRewrite, regexRewrite: {pattern: '^/en/', replacement: /}}";
        let at = |prefix: &str| format!("matches: [{{path: {{value: /{prefix}}}}}], ");
        let options = |it: &str| format!("{{type: RequestOptions, requestOptions: {{{it}}}}}");
        let mut rules = if self.has_denial_page {
            let errors =
                "{type: ErrorRoutes, errorRoutes: {routes: [{statuses: [403], path: /denied}]}}";
            let page = format!(
                "{{type: DirectResponse, directResponse: {{status: 200, body: {DENIAL_PAGE}}}}}"
            );
            vec![
                self.serving_rule("", &format!("{errors}, {rewrite}")),
                format!(
                    "{{{}filters: [{}, {page}]}}",
                    at("denied"),
                    options("visibility: Internal")
                ),
            ]
        } else {
            vec![self.serving_rule("", rewrite)]
        };
        if !self.has_reroutes {
            return rules;
        }
        let reroute = |prefix: &str, visibility: &str, rule: &str| {
            let target = format!("pattern: '^/{prefix}(.*)', path: '$1'{rule}");
            let options = options(&format!("visibility: {visibility}"));
            format!(
                "{{{}filters: [{options}, {{type: Reroute, reroute: {{{target}}}}}]}}",
                at(prefix)
            )
        };
        let route = "{statuses: [418], path: '/internal${header:X-Path}', status: Target}";
        let errors = format!(
            "{{type: ErrorRoutes, errorRoutes: {{backendErrors: true, routes: [{route}]}}}}"
        );
        rules.extend([
            reroute("go", "Public", ""),
            reroute("named", "Public", ", rule: app"),
            reroute("internal", "Internal", ""),
            self.serving_rule("name: app, ", &options("visibility: Named")),
            self.serving_rule(&at("accel"), &options("accelRedirect: true")),
            self.serving_rule(&at("error"), &errors),
        ]);
        rules
    }

    /// Each request has its own buckets. Those of `all` and `public` have one token, so a second
    /// charge gets 429.
    fn limits(&self) -> String {
        let limits = [
            (true, "name: all, rate: 1, period: 1000h"),
            (self.has_slots, "name: slots, algorithm: concurrency, rate: 100"),
            (
                self.has_late_charge,
                "name: budget, rate: 100, period: 1000h, chargeAfter: {header: X-Cost}",
            ),
            (true, "name: public, rate: 1, period: 1000h, when: {path: /public}"),
        ];
        let limits = limits.iter().filter(|it| it.0);
        let limits: Vec<_> =
            limits.map(|it| format!("{{{}, key: ['header:X-Request']}}", it.1)).collect();
        format!("limits: [{}]", limits.join(", "))
    }

    /// The documents. An AccessPolicy denies `/closed`.
    pub(super) fn documents(&self) -> String {
        let route = ("HTTPRoute", "site");
        let mut yaml = document(
            "gateway.networking.k8s.io/v1",
            route.0,
            "name: site",
            &format!("spec: {{rules: [{}]}}", self.rules().join(", ")),
        );
        yaml += &policy("RateLimitPolicy", route, &self.limits());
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
