//! Converts Ingress paths into proxy routes, and reports their status.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};

use documents::compile::lay_out_rule;
use documents::resources::model::{Id, RouteKind};
use routing::config::access::Access;
use routing::config::auth::Auth;
use routing::config::extension_filters::{
    DirectResponse, PathDecoding, RegexRewrite, RequestOptions,
};
use routing::config::filters::{Filter, Filters, PathChange, Redirect};
use routing::config::input::{self, Limit, Match, Path, Rule};
use routing::config::template::{Part, Template, Variable};
use routing::route::aliases::has_decoded_form;

use super::ingress_client_auth::ProtectedHosts;
use super::ingress_hosts::{Claims, IngressState, SharedListeners, closed_hosts, denied_hosts};
use super::ingress_limits::LimitIndex;
use super::listeners::Listeners;
use super::routes::Routes;
use super::{GatewayOptions, Settings, ingress_headers};
use crate::kind::Kind;
use crate::objects::{Content, HttpsRedirect, Ingress, IngressPath, Object, TargetPort};
use crate::status::{Problem, Report, Status};

/// Added to the creation time of an Ingress's default backend. Older routes win ties, so every
/// other route for `/` takes precedence.
const DEFAULT_BACKEND_DELAY_US: i64 = i64::MAX / 4;

/// The namespace, host and path that match a canary Ingress to its main Ingress.
type PathKey<'s> = (&'s str, Option<&'s str>, &'s str);

fn path_key<'s>(object: &'s Object, path: &'s IngressPath) -> PathKey<'s> {
    (&object.id.namespace, path.host.as_deref(), &path.text)
}

/// Adds the Ingresses of our classes, after all routes of the Gateway API. Returns their status.
pub(super) fn add_ingresses<'s>(
    routes: &mut Routes<'_, 's>,
    listeners: &mut Listeners<'s>,
    limits: &mut Vec<Limit>,
    settings: &Settings,
) -> Vec<Report> {
    let state = |object: &'s Object| match &object.content {
        Content::Ingress(spec) if settings.options.ingress_classes.contains(&spec.class) => {
            Some(IngressState { object, spec, warnings: spec.warnings.clone() })
        }
        _ => None,
    };
    let all = routes.resolver.store.oldest_first(&[Kind::Ingress]);
    let mut ingresses: Vec<_> = all.into_iter().filter_map(state).collect();
    if ingresses.is_empty() {
        return Vec::new();
    }
    let claims = Claims::new(&routes.served, &routes.inputs, listeners);
    let shared =
        SharedListeners::open(&mut ingresses, (&claims, routes.resolver, settings), listeners);

    let options = &settings.options;
    let protected = ProtectedHosts::new(&mut ingresses, &claims, routes.resolver, &*options.proxy);
    if shared.has_https() {
        listeners.host_client_auth = protected.tls_settings(&ingresses, &listeners.inputs);
    }
    let limits = LimitIndex::new(&mut ingresses, limits, options.has_rate_limits);

    let mut layout =
        IngressLayout::new(routes, shared, &ingresses, &claims, protected, limits, settings);
    for ingress in &mut ingresses {
        match ingress.spec.canary {
            Some(_) => layout.check_canary(ingress),
            None => layout.add(ingress, &claims),
        }
    }
    let addresses = listeners.addresses();
    let report = |IngressState { object, spec, warnings }| {
        let (uid, addresses) = (spec.uid.clone(), addresses.clone());
        Report::new(object, Status::Ingress { uid, addresses, warnings })
    };
    ingresses.into_iter().map(report).collect()
}

struct IngressLayout<'r, 'a, 's> {
    routes: &'r mut Routes<'a, 's>,
    listeners: SharedListeners<'s>,
    has_nginx_headers: bool,
    has_strict_snippets: bool,
    protected: ProtectedHosts<'s>,
    limits: LimitIndex<'s>,
    /// Hosts that have a regex path, excluding hosts that Gateway API routes also serve.
    hosts_with_patterns: HashSet<Option<&'s str>>,
    /// The largest [`IngressPath::growth`] of each host.
    max_growths: HashMap<Option<&'s str>, usize>,
    /// Hosts whose unmatched requests get 404, instead of the default backend of an Ingress that is
    /// meant for other hosts.
    closed_hosts: HashSet<&'s str>,
    /// Hosts that deny all requests, each with the Ingress and the annotation that cause it.
    denied_hosts: BTreeMap<Option<&'s str>, (&'s Id, &'s str)>,
    /// The host and text of each path whose type is not `Exact`.
    prefixes: HashSet<(Option<&'s str>, &'s str)>,
    main_paths: HashSet<PathKey<'s>>,
    /// The oldest canary Ingress for each namespace, host and path.
    canaries: HashMap<PathKey<'s>, (&'s Ingress, &'s IngressPath)>,
}

/// The routing rules of one Ingress host, for the HTTP and the HTTPS listener.
#[derive(Default)]
struct HostRules {
    http: Vec<Rule>,
    https: Vec<Rule>,
}

impl<'r, 'a, 's> IngressLayout<'r, 'a, 's> {
    fn new(
        routes: &'r mut Routes<'a, 's>,
        listeners: SharedListeners<'s>,
        ingresses: &[IngressState<'s>],
        claims: &Claims<'_>,
        protected: ProtectedHosts<'s>,
        limits: LimitIndex<'s>,
        settings: &Settings,
    ) -> Self {
        let GatewayOptions { has_nginx_headers, has_strict_snippets, .. } = settings.options;
        let mut layout = Self {
            routes,
            listeners,
            has_nginx_headers,
            has_strict_snippets,
            hosts_with_patterns: HashSet::new(),
            max_growths: HashMap::new(),
            closed_hosts: closed_hosts(ingresses, claims),
            denied_hosts: denied_hosts(ingresses, has_strict_snippets, &protected),
            protected,
            limits,
            prefixes: HashSet::new(),
            main_paths: HashSet::new(),
            canaries: HashMap::new(),
        };
        for &IngressState { object, spec, .. } in ingresses {
            for path in spec.paths.iter().chain(&spec.default_backend) {
                if spec.canary.is_some() {
                    layout.canaries.entry(path_key(object, path)).or_insert((spec, path));
                    continue;
                }
                layout.main_paths.insert(path_key(object, path));
                let max_growth = layout.max_growths.entry(path.host.as_deref()).or_default();
                *max_growth = path.growth.max(*max_growth);
                layout
                    .prefixes
                    .extend((!path.is_exact).then(|| (path.host.as_deref(), &*path.text)));
                if matches!(path.path, Path::Pattern(_))
                    && claims.routes_of(path.host.as_deref()).is_empty()
                {
                    layout.hosts_with_patterns.insert(path.host.as_deref());
                }
            }
        }
        layout.closed_hosts.retain(|host| layout.protected.verifier(host).is_none());
        layout
    }

    fn check_canary(&mut self, ingress: &mut IngressState<'s>) {
        let IngressState { object, spec, .. } = *ingress;
        for path in spec.paths.iter().chain(&spec.default_backend) {
            if !self.main_paths.contains(&path_key(object, path)) {
                let message =
                    format!("no other Ingress of the namespace has the path {}", path.text);
                ingress.warn(Problem::new("NoMainIngress", message));
            } else if let Err(problem) = self.backend(object, spec, path) {
                ingress.warn(problem);
            }
        }
    }

    fn add(&mut self, ingress: &mut IngressState<'s>, claims: &Claims<'_>) {
        let IngressState { object, spec, .. } = *ingress;
        let mut hosts: BTreeMap<Option<&'s str>, HostRules> = BTreeMap::new();
        for path in &spec.paths {
            let host = path.host.as_deref();
            match claims.check_routes(&object.id.namespace, host) {
                Ok(()) => {
                    // As expressions, an exact path and an equal prefix would hide each other.
                    let exact =
                        path.exact_match().filter(|_| self.prefixes.contains(&(host, &*path.text)));
                    let max_growth = self.max_growths.get(&host).copied().unwrap_or(0);
                    let matches = exact.map_or_else(
                        || path.to_matches(self.hosts_with_patterns.contains(&host), max_growth),
                        |exact| vec![exact],
                    );
                    self.add_path(ingress, (host, path), matches, hosts.entry(host).or_default());
                }
                Err(problem) => ingress.warn(problem),
            }
        }
        if let Some(path) = &spec.default_backend {
            // An Ingress without rules has the first claim to the requests for unknown hosts.
            let delay = DEFAULT_BACKEND_DELAY_US * if hosts.is_empty() { 1 } else { 2 };
            for host in hosts.keys().copied().filter(Option::is_some).chain([None]) {
                let mut rules = HostRules::default();
                self.add_path(ingress, (host, path), vec![Match::default()], &mut rules);
                self.add_host(ingress, host, object.created_us + delay, rules);
            }
        }
        self.deny_unmatched(ingress, claims);
        self.protect_unmatched(ingress, claims);
        for (host, mut rules) in hosts {
            if host.is_some_and(|host| self.closed_hosts.remove(host)) {
                let rules = HostRules { http: vec![not_found()], https: vec![not_found()] };
                self.add_host(
                    ingress,
                    host,
                    object.created_us + 3 * DEFAULT_BACKEND_DELAY_US,
                    rules,
                );
            }
            if let Some(root) = &spec.app_root {
                rules.http.insert(0, app_root_redirect(root));
                rules.https.insert(0, rules.http[0].clone());
            }
            self.add_host(ingress, host, object.created_us, rules);
        }
    }

    /// Denies the requests that match no path of the hosts which this Ingress closes. They would
    /// otherwise reach the paths of wildcard hosts, or those without a host.
    fn deny_unmatched(&mut self, ingress: &mut IngressState<'s>, claims: &Claims<'_>) {
        let IngressState { object, spec, .. } = *ingress;
        let own = self.denied_hosts.iter().filter(|(_, (cause, _))| **cause == object.id);
        let own: Vec<_> = own.filter_map(|(host, denial)| Some(((*host)?, *denial))).collect();
        for (host, (cause, key)) in own {
            if claims.routes_of(Some(host)).is_empty() {
                let message = format!("{key} holds for all paths of {host}; they get 403");
                // An Ingress with paths has an Event for the annotation already.
                if spec.paths.is_empty() {
                    ingress.warn(Problem::new("AccessDenied", message));
                }
                let mut rule = not_found();
                rule.filters.get_or_insert_default().access.push(deny_all(cause));
                let rules = HostRules { http: vec![rule.clone()], https: vec![rule] };
                let created_us = object.created_us + 3 * DEFAULT_BACKEND_DELAY_US;
                self.add_host(ingress, Some(host), created_us, rules);
                self.closed_hosts.remove(host);
            }
        }
    }

    /// Responds with 404 to the requests that match no path of the hosts whose client CA this
    /// Ingress sets. They would otherwise reach other hosts' paths, even without a certificate.
    fn protect_unmatched(&mut self, ingress: &mut IngressState<'s>, claims: &Claims<'_>) {
        let IngressState { object, spec, .. } = *ingress;
        let hosts: BTreeSet<&str> = spec.hosts.iter().filter_map(Option::as_deref).collect();
        for host in hosts {
            if self.protected.verifier(host) != Some(&object.id)
                || self.denied_hosts.contains_key(&Some(host))
                || !claims.routes_of(Some(host)).is_empty()
            {
                continue;
            }

            let mut rule = not_found();
            self.protected.protect(ingress, Some(host), &mut rule);
            let rules = HostRules { http: vec![rule.clone()], https: vec![rule] };
            let created_us = object.created_us + 3 * DEFAULT_BACKEND_DELAY_US;
            self.add_host(ingress, Some(host), created_us, rules);
        }
    }

    /// The policy that denies a path because its host is closed. Adds the Event for that.
    fn host_denial(
        &self,
        ingress: &mut IngressState<'s>,
        host: Option<&'s str>,
        path: &IngressPath,
    ) -> Option<Access> {
        let &(cause, key) = self.denied_hosts.get(&host).filter(|_| !path.is_challenge())?;
        if *cause != ingress.object.id {
            let message = format!(
                "{key} of the Ingress {cause} restricts access to all of {}, and cannot be served; \
                 all requests get 403",
                host.unwrap_or("*")
            );
            ingress.warn(Problem::new("AccessDenied", message));
        }
        Some(deny_all(cause))
    }

    /// The policy that denies a path under `--ingress-strict-snippets`. Adds the Event for that.
    fn snippet_denial(&self, ingress: &mut IngressState<'s>, path: &IngressPath) -> Option<Access> {
        let is_covered = self.has_strict_snippets && !path.is_challenge();
        let key = ingress.spec.routing_snippets.first().filter(|_| is_covered)?;
        let message =
            format!("{key} may restrict access, and is not supported; all requests get 403");
        ingress.warn(Problem::new("AccessDenied", message));
        Some(deny_all(&ingress.object.id))
    }

    fn add_host(
        &mut self,
        ingress: &mut IngressState<'s>,
        host: Option<&str>,
        created_us: i64,
        rules: HostRules,
    ) {
        let (http, https) = (self.listeners.http, self.listeners.https(host));
        for (listener, mut rules, is_https) in
            [(http, rules.http, false), (https, rules.https, true)]
        {
            let Some(listener) = listener else { continue };
            if self.has_nginx_headers {
                rules.iter_mut().for_each(|rule| ingress_headers::add_defaults(rule, is_https));
            }
            rules.iter_mut().for_each(match_decoded_paths);
            let route = input::Route {
                name: ingress.object.id.to_string(),
                created_us: Some(created_us),
                listeners: vec![listener],
                hostnames: host.map(String::from).into_iter().collect(),
                rules,
            };
            self.routes.push(ingress.object, route).unwrap_or_else(|it| ingress.warn(it));
        }
    }

    fn add_path(
        &mut self,
        ingress: &mut IngressState<'s>,
        (host, path): (Option<&'s str>, &'s IngressPath),
        matches: Vec<Match>,
        all: &mut HostRules,
    ) {
        let denial = self.snippet_denial(ingress, path).or(self.host_denial(ingress, host, path));
        let with_denial = |mut rules: Vec<Rule>| {
            if let Some(denial) = &denial {
                for rule in &mut rules {
                    rule.filters.get_or_insert_default().access.push(denial.clone());
                }
            }
            rules
        };
        let rules =
            with_denial(self.forwarding_rules(ingress, host, path, &matches, &path.auth.https));
        all.https.extend(rules.iter().cloned());
        let is_redirected = match path.https_redirect {
            HttpsRedirect::Never => false,
            HttpsRedirect::WithTls => self.listeners.wants_tls(&ingress.object.id.namespace, host),
            HttpsRedirect::Always => true,
        };
        if !is_redirected {
            return all.http.extend(match path.auth.http == path.auth.https {
                true => rules,
                false => with_denial(self.forwarding_rules(
                    ingress,
                    host,
                    path,
                    &matches,
                    &path.auth.http,
                )),
            });
        }
        // A trusted load balancer has terminated TLS. The proxy drops this header of other clients.
        for mut rule in rules {
            for one in &mut rule.matches {
                one.headers.push(("x-forwarded-proto".into(), "https".into()));
            }
            all.http.push(rule);
        }
        all.http.push(redirect(matches, to_https()));
    }

    /// Builds the rules of an Ingress path: one for each canary header or cookie selector, then the
    /// main rule.
    fn forwarding_rules(
        &mut self,
        ingress: &mut IngressState<'s>,
        host: Option<&str>,
        path: &'s IngressPath,
        matches: &[Match],
        policies: &[Auth],
    ) -> Vec<Rule> {
        let IngressState { object, spec, .. } = *ingress;
        let valid_rule = path.rule.as_ref().filter(|_| !self.limits.is_malformed(&object.id));
        let laid_out = valid_rule.map(|it| lay_out_rule(RouteKind::Http, it, |_| None));
        let mut rule = Rule { matches: matches.to_vec(), ..laid_out.unwrap_or_default() };
        (rule.is_grpc, rule.response_timeout) = (spec.transport.is_grpc, spec.response_timeout);
        if let Some(access) = &path.access {
            rule.filters.get_or_insert_default().access.push(access.clone());
        }
        for auth in policies {
            rule.filters.get_or_insert_default().auth.push(auth.clone());
            auth.secrets()
                .filter_map(|it| self.check_users(it).err())
                .for_each(|it| ingress.warn(it));
        }
        self.routes.policies.apply(object, &mut rule);
        self.limits.apply(&object.id, &mut rule);
        if path.is_challenge() {
            self.protected.clear_headers(ingress, host, &mut rule);
        } else {
            self.protected.protect(ingress, host, &mut rule);
        }
        if valid_rule.is_none() {
            return vec![rule];
        }
        let main = self.backend(object, spec, path).map_err(|it| ingress.warn(it)).ok();
        let canary = self.canaries.get(&path_key(object, path)).copied();
        let canary = canary.filter(|(_, path)| self.has_endpoints(object, path));
        let canary = canary.and_then(|(other, path)| {
            Some((other.canary.as_ref()?, self.backend(object, spec, path).ok()?))
        });
        let Some((canary, second)) = canary else {
            return vec![Rule { backends: vec![(1, main)], ..rule }];
        };
        let selected = canary.selectors.iter().map(|(selector, is_canary)| Rule {
            matches: matches
                .iter()
                .map(|it| Match { path: it.path.clone(), ..selector.clone() })
                .collect(),
            backends: vec![(1, if *is_canary { Some(second) } else { main })],
            ..rule.clone()
        });
        let backends = vec![(canary.weights.0, main), (canary.weights.1, Some(second))];
        selected.chain([Rule { backends, ..rule.clone() }]).collect()
    }

    fn has_endpoints(&self, object: &Object, path: &IngressPath) -> bool {
        path.service.as_ref().is_some_and(|(name, _)| {
            let id = Id { namespace: object.id.namespace.clone(), name: name.clone() };
            self.routes.resolver.has_endpoints(&id)
        })
    }

    /// Checks that the basic auth Secret `namespace/name` exists, and that all its user entries are
    /// valid.
    fn check_users(&self, secret: &str) -> Result<(), Problem> {
        let (namespace, name) = secret.split_once('/').unwrap_or_default();
        let id = Id { namespace: namespace.into(), name: name.into() };
        let problem = match self.routes.resolver.credentials(&id) {
            Some(credentials) => {
                credentials.user_errors.first().map(|it| format!("Secret {id}: {it}"))
            }
            None => Some(format!("there is no Opaque Secret {id}; all requests get 401")),
        };
        problem.map_or(Ok(()), |message| Err(Problem::new("InvalidSecret", message)))
    }

    /// Returns the index of the proxy backend for an Ingress path.
    fn backend(
        &mut self,
        object: &Object,
        spec: &Ingress,
        path: &IngressPath,
    ) -> Result<usize, Problem> {
        let missing = |message: String| Problem::new("BackendNotFound", message);
        let (name, wanted) =
            path.service.as_ref().ok_or_else(|| missing("a backend is no Service".into()))?;
        let id = Id { namespace: object.id.namespace.clone(), name: name.clone() };
        let service = self.routes.resolver.service(&id)?;
        let port = service.model.ports.iter().find(|port| match wanted {
            TargetPort::Number(number) => port.port == *number,
            TargetPort::Name(name) => port.name == *name,
        });
        // As with ingress-nginx, the Ingress may also name the `targetPort`.
        let mut targets = service.model.ports.iter().zip(&service.targets);
        let port = port.or_else(|| targets.find(|(_, it)| *it == wanted).map(|(port, _)| port));
        let port = port.ok_or_else(|| missing(format!("Service {id} has no such TCP port")))?;
        let position = self.routes.backends.add_port(service, port, spec.transport);
        let message = || format!("Service {id} needs a valid BackendTLSPolicy");
        position.map(|it| it.0).ok_or_else(|| Problem::new("InvalidBackendTLS", message()))
    }
}

/// Changes the RequestOptions of a rule, and adds that filter if it is missing.
pub(super) fn edit_options(rule: &mut Rule, edit: impl FnOnce(&mut RequestOptions)) {
    let list = &mut rule.filters.get_or_insert_default().list;
    match list.iter_mut().find(|it| matches!(it, Filter::RequestOptions(_))) {
        Some(Filter::RequestOptions(options)) => edit(options),
        _ => {
            let mut options = RequestOptions::default();
            edit(&mut options);
            list.push(Filter::RequestOptions(options));
        }
    }
}

pub(super) fn deny_all(cause: &Id) -> Access {
    Access { policy: cause.to_string(), ..Access::default() }
}

fn not_found() -> Rule {
    let response = DirectResponse { status: 404, body: String::new(), content_type: None };
    let filters = Filters { list: vec![Filter::DirectResponse(response)], ..Filters::default() };
    Rule { filters: Some(filters), ..Rule::default() }
}

fn to_https() -> Redirect {
    Redirect { https: Some(true), hostname: None, port: None, path: None, status: 308 }
}

fn redirect(matches: Vec<Match>, redirect: Redirect) -> Rule {
    let filters = Some(Filters { list: vec![Filter::Redirect(redirect)], ..Filters::default() });
    Rule { matches, filters, ..Rule::default() }
}

/// The rule that redirects `/` to the `app-root`. Only a plain path gets the request's query.
fn app_root_redirect(root: &str) -> Rule {
    let matches = vec![Match { path: Path::Exact("/".into()), ..Match::default() }];
    if !root.contains(['?', '#']) {
        let path = Some(PathChange::Full(root.into()));
        return redirect(matches, Redirect { https: None, path, status: 302, ..to_https() });
    }
    let [scheme, host] = [Variable::Scheme, Variable::Header("host".into())].map(Part::Variable);
    let rewrite = RegexRewrite {
        pattern: "^/$".into(),
        replacement: Template(vec![
            scheme,
            Part::Text("://".into()),
            host,
            Part::Text(root.into()),
        ]),
        query: None,
        keeps_query: false,
        replaces_all: false,
        splits_request_uri: false,
        redirect: Some(302),
    };
    let filters = Filters { list: vec![Filter::RegexRewrite(rewrite)], ..Filters::default() };
    Rule { matches, filters: Some(filters), ..Rule::default() }
}

/// Makes `//admin/x` and `/admin%2Fx` reach the rule of `/admin`, as in ingress-nginx. A rule whose
/// path has such a spelling itself keeps its requests.
fn match_decoded_paths(rule: &mut Rule) {
    let has_undecoded_path = |Match { path, .. }: &Match| match path {
        Path::Exact(text) | Path::Prefix(text) | Path::StringPrefix(text) => {
            has_decoded_form(text.as_bytes())
        }
        Path::Pattern(_) | Path::FallbackPattern(_) => false,
    };
    if rule.matches.iter().any(has_undecoded_path) {
        return;
    }
    let list = &mut rule.filters.get_or_insert_default().list;
    match list.iter_mut().find(|it| matches!(it, Filter::RequestOptions(_))) {
        Some(Filter::RequestOptions(options)) => options.path_decoding = PathDecoding::ForMatching,
        _ => list.extend(Filters::decoding(PathDecoding::ForMatching).list),
    }
}
