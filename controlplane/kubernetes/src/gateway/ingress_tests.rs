//! Tests that requests match the expected rules of Ingress objects.

use routing::config::access::Caller;
use routing::config::extension_filters::RegexRewrite;
use routing::config::filters::Filter;
use routing::config::{BackendId, RuleId};
use routing::route::{self, Patterns, Request};
use serde_json::{Value, json};

use super::tests::Fixture;
use crate::kind::Kind;

/// Creates a fixture with the Services `a`, `b` and `c`, the Secret `tls`, and no route.
fn fixture() -> Fixture {
    let mut fixture = Fixture::new();
    fixture.apply(Kind::HttpRoute, "shop", json!({"spec": {}}));
    for name in ["a", "b", "c", "other/a"] {
        let ports = json!([{"name": "web", "port": 80}]);
        fixture.apply(Kind::Service, name, json!({"spec": {"ports": ports}}));
    }
    fixture.apply(Kind::Secret, "tls", json!({}));
    fixture
}

fn backend(service: &str) -> Value {
    json!({"service": {"name": service, "port": {"name": "web"}}})
}

/// The `spec` for one host. Each path is `PATH SERVICE`, and `=PATH` is exact.
fn spec(host: &str, paths: &[&str]) -> Value {
    let entry = |text: &&str| {
        let (path, service) = text.split_once(' ').unwrap();
        let kind = if path.starts_with('=') { "Exact" } else { "ImplementationSpecific" };
        json!({"path": path.trim_start_matches('='), "pathType": kind, "backend": backend(service)})
    };
    let paths: Value = paths.iter().map(entry).collect();
    json!({"ingressClassName": "corelane", "rules": [{"host": host, "http": {"paths": paths}}]})
}

impl Fixture {
    /// Applies an Ingress with annotations of ingress-nginx. Returns the reasons of its Events.
    fn ingress(&mut self, name: &str, annotations: &[(&str, &str)], spec: Value) -> Vec<&str> {
        let key = |name: &str| match name.contains('/') {
            true => name.into(),
            false => format!("nginx.ingress.kubernetes.io/{name}"),
        };
        let annotations: Value =
            annotations.iter().map(|(name, value)| (key(name), *value)).collect();
        let object = json!({"metadata": {"annotations": annotations}, "spec": spec});
        self.apply(Kind::Ingress, name, object);
        self.accepted(Kind::Ingress, name.rsplit('/').next().unwrap())
    }

    /// Routes a request from 10.0.0.1, and returns its backends or the status of the direct
    /// response.
    fn request(&self, url: &str, headers: &[(&[u8], &[u8])]) -> String {
        let (scheme, rest) = url.split_once("://").unwrap();
        let (host, path) = rest.split_at(rest.find('/').unwrap());
        let config = self.config();
        let Some(port) = config.port(Some(if scheme == "https" { 443 } else { 80 })) else {
            return "refused".into();
        };
        let (host, path) = (host.as_bytes(), path.as_bytes());
        let request = Request { host, path, query: b"", method: b"GET" };
        let patterns = Patterns::of(&config).unwrap();
        let Ok(rule) = route::find_with(&config, &patterns, port, &request, headers) else {
            return "404".into();
        };
        let filters = config.rule(rule).filters().unwrap_or_default();
        let ip = [10, 0, 0, 1].into();
        let caller = Caller {
            ip,
            identity: &routing::identity::ANONYMOUS,
            identities: &[],
            method: b"GET",
            path,
            original_path: path,
        };
        if filters.access.iter().any(|access| !access.allows(&caller)) {
            return "403".into();
        }
        if let Some(auth) = filters.auth.last() {
            let service = auth.forward.as_ref().map(|it| {
                let rest = it.target_rest.iter().map(|part| format!("<{part:?}>"));
                [it.host.clone(), it.target.clone()].into_iter().chain(rest).collect::<String>()
            });
            return format!("ask {}", service.or(auth.secrets().next().cloned()).unwrap());
        }
        let weighted = config.rule(rule).weights().filter(|(weight, _)| *weight > 0);
        let names: Vec<_> = weighted.filter_map(|it| Some(config.backend(it.1?).name())).collect();
        match filters.list.first() {
            Some(Filter::Redirect(redirect)) => redirect.status.to_string(),
            Some(Filter::RegexRewrite(RegexRewrite { redirect: Some(status), .. })) => {
                status.to_string()
            }
            Some(Filter::DirectResponse(response)) => response.status.to_string(),
            _ if names.is_empty() => "500".into(),
            _ => names.join(" ").replace("ns/", "").replace(":80", ""),
        }
    }

    #[track_caller]
    fn expect(&self, cases: &[(&str, &str)]) {
        for (url, expected) in cases {
            assert_eq!(self.request(url, &[]), *expected, "{url}");
        }
    }
}

#[test]
fn paths_and_default_backends() {
    let mut fixture = fixture();
    let mut shop = spec("shop.test", &["/api a", "=/api/v1 b", "/gone missing"]);
    shop["defaultBackend"] = backend("b");
    assert_eq!(fixture.ingress("shop", &[], shop), ["BackendNotFound"]);
    fixture.ingress("other/blog", &[], spec("blog.test", &["/posts a"]));
    fixture.expect(&[
        ("http://blog.test/x", "404"),
        ("http://shop.test/x", "b"),
        ("http://else.test/", "b"),
    ]);
    fixture.ingress(
        "all",
        &[],
        json!({"ingressClassName": "corelane", "defaultBackend": backend("c")}),
    );
    let mut foreign = spec("shop.test", &["/x a"]);
    foreign["ingressClassName"] = "nginx".into();
    fixture.apply(Kind::Ingress, "foreign", json!({"spec": foreign}));
    fixture.expect(&[
        ("http://shop.test/api/v2", "a"),
        ("http://shop.test/api/v1", "b"),
        ("http://shop.test/gone", "500"),
        ("http://shop.test/x", "b"),
        ("http://else.test/api", "c"),
        ("http://blog.test/x", "c"),
        ("https://shop.test/", "refused"),
    ]);
    fixture.ingress("root", &[], spec("shop.test", &["/ c"]));
    fixture.expect(&[("http://shop.test/x", "c")]);
}

#[test]
fn implementation_specific_paths_are_string_prefixes() {
    let mut fixture = fixture();
    let mut segments = spec("shop.test", &["/api a", "/api/v1beta/x a", "/img a"]);
    for path in segments["rules"][0]["http"]["paths"].as_array_mut().unwrap() {
        path["pathType"] = "Prefix".into();
    }
    fixture.ingress("older", &[], segments);
    let paths = ["/api/v b", "/api/v1 c", "/img b", "/static/ c"];
    assert!(fixture.ingress("shop", &[], spec("shop.test", &paths)).is_empty());
    fixture.expect(&[
        ("http://shop.test/api.json", "404"),
        ("http://shop.test/api/x", "a"),
        ("http://shop.test/api/v2", "b"),
        ("http://shop.test/api/v1beta", "c"),
        ("http://shop.test/api/v1beta/x/y", "a"),
        ("http://shop.test/img/x", "a"),
        ("http://shop.test/img.png", "b"),
        ("http://shop.test/IMG.png", "404"),
        ("http://shop.test/static2", "404"),
    ]);
    fixture.ingress("shop", &[("force-ssl-redirect", "true")], spec("shop.test", &paths));
    fixture.expect(&[("http://shop.test/img.png", "308")]);
    let forwarded: [(&[u8], &[u8]); 1] = [(b"x-forwarded-proto", b"https")];
    assert_eq!(fixture.request("http://shop.test/img.png", &forwarded), "b");
}

#[test]
fn hosts_with_tls_are_redirected_except_for_acme_challenges() {
    let mut fixture = fixture();
    let mut shop = spec("shop.test", &["/ a"]);
    shop["tls"] = json!([{"hosts": ["shop.test"], "secretName": "pending"}]);
    assert_eq!(fixture.ingress("shop", &[], shop.clone()), ["InvalidCertificateRef"]);
    let mut solver = spec("shop.test", &["=/.well-known/acme-challenge/x b"]);
    solver.as_object_mut().unwrap().remove("ingressClassName");
    let annotations =
        [("kubernetes.io/ingress.class", "corelane"), ("whitelist-source-range", "0.0.0.0/0,::/0")];
    assert!(fixture.ingress("solver", &annotations, solver).is_empty());
    fixture.expect(&[
        ("http://shop.test/", "308"),
        ("http://shop.test/.well-known/acme-challenge/x", "b"),
    ]);
    assert_eq!(fixture.request("http://shop.test/", &[(b"x-forwarded-proto", b"https")]), "a");

    fixture.apply(Kind::Secret, "pending", json!({}));
    fixture.ingress("plain", &[], spec("plain.test", &["/ c"]));
    fixture.expect(&[
        ("https://shop.test/", "a"),
        ("https://plain.test/", "404"),
        ("http://plain.test/", "c"),
    ]);
    fixture.ingress("shop", &[("ssl-redirect", "false"), ("app-root", "/app")], shop);
    fixture.ingress("plain", &[("force-ssl-redirect", "true")], spec("plain.test", &["/ c"]));
    fixture.expect(&[
        ("http://shop.test/x", "a"),
        ("http://shop.test/", "302"),
        ("http://plain.test/", "308"),
    ]);
}

#[test]
fn the_longest_path_of_a_host_with_expressions_wins() {
    let mut fixture = fixture();
    let paths = ["/api(/|$)(.*) a", "/bad/(?!x) a"];
    let events = fixture.ingress("api", &[("use-regex", "true")], spec("shop.test", &paths));
    assert_eq!(events, ["InvalidPath"]);
    let optional = spec("blog.test", &["/x(?:/(.*))?$ a"]);
    assert!(fixture.ingress("blog", &[("rewrite-target", "/$1$2")], optional).is_empty());
    fixture.ingress("rest", &[], spec("shop.test", &["/ b", "/api/v1/internal c"]));
    fixture.expect(&[
        ("http://shop.test/API/x", "a"),
        ("http://shop.test/apix", "b"),
        ("http://shop.test/api/v1/internal/x", "c"),
        ("http://shop.test/bad/y", "500"),
    ]);
}

#[test]
fn a_gateway_in_the_mesh_calls_an_auth_service_by_its_backend() {
    let mut fixture = fixture();
    fixture.join_mesh();
    let backend_of = |fixture: &mut Fixture, url: &str| {
        fixture.ingress("shop", &[("auth-url", url)], spec("shop.test", &["/ a"]));
        let config = fixture.config();
        config.backend(BackendId(config.backends() - 1)).name().to_owned()
    };
    for url in ["http://b.ns/x", "http://b.ns.svc:80/x", "http://B.ns.svc.cluster.local/x"] {
        assert_eq!(backend_of(&mut fixture, url), "ns/b:80", "{url}");
    }
    let foreign = "http://a.other.svc";
    for url in [
        foreign,
        "https://b.ns",
        "h2c://b.ns",
        "http://b.ns:81",
        "http://b.ns.",
        "http://b.ns.example.com",
    ] {
        assert_eq!(backend_of(&mut fixture, url), url);
    }
    for (group, backend) in [("example.com", foreign), ("networking.k8s.io", "other/a:80")] {
        let from = json!({"group": group, "kind": "Ingress", "namespace": "ns"});
        let grant = json!({"spec": {"from": [from], "to": [{"group": "", "kind": "Service"}]}});
        fixture.apply(Kind::ReferenceGrant, "other/sso", grant);
        assert_eq!(backend_of(&mut fixture, foreign), backend, "{group}");
    }
    let target = json!({"group": "gateway.networking.k8s.io", "kind": "HTTPRoute", "name": "none"});
    let spec = json!({"targetRefs": [target], "forward": {"url": "http://c.ns"}});
    fixture.apply(Kind::AuthPolicy, "shop", json!({"spec": spec}));
    assert_eq!(backend_of(&mut fixture, foreign), "other/a:80", "beside a policy of the same name");
}

#[test]
fn authentication_covers_all_paths_but_acme_challenges() {
    let mut fixture = fixture();
    let (basic, url) = (("auth-type", "basic"), ("auth-url", "https://$host/oauth2/auth"));
    let snippet = ("auth-snippet", "proxy_set_header X-Forwarded-Host $http_host;\n");
    for (annotations, expected, event) in [
        ([basic, ("auth-secret", "ns/users")], "ask ns/users", Some("InvalidSecret")),
        ([basic, ("auth-secret", "other/users")], "403", Some("AccessDenied")),
        (
            [url, ("auth-signin", "https://$host/in?rd=$request_uri")],
            "ask shop.test/oauth2/auth",
            None,
        ),
        (
            [url, ("auth-signin", "https://sso?rm=$request_method")],
            "ask shop.test/oauth2/auth",
            None,
        ),
        ([("auth-url", "$scheme://${host}/auth"), snippet], "ask shop.test/auth", None),
        ([("auth-url", "http://sso:81$request_uri"), snippet], "ask sso:81<Target>", None),
        (
            [("auth-url", "http://sso/a?b=$escaped_request_uri"), snippet],
            "ask sso/a?b=<EscapedTarget>",
            None,
        ),
        ([("auth-url", "http://sso$args"), snippet], "403", Some("AccessDenied")),
        ([("auth-url", "http://sso/a?b=$uri&role=c"), snippet], "403", Some("AccessDenied")),
        ([("auth-url", "http://sso/a?b=$request_uri"), snippet], "403", Some("AccessDenied")),
        ([("auth-url", "http://sso/$request_method/a"), snippet], "403", Some("AccessDenied")),
        (
            [("auth-url", "http://sso/a#?b=$escaped_request_uri"), snippet],
            "403",
            Some("AccessDenied"),
        ),
        ([url, ("auth-signin", "$uri/login")], "403", Some("AccessDenied")),
        ([url, ("auth-signin", "$request_uri/login")], "403", Some("AccessDenied")),
        ([url, snippet], "ask shop.test/oauth2/auth", None),
        (
            [url, ("auth-cache-key", "$remote_user")],
            "ask shop.test/oauth2/auth",
            Some("UnsupportedAnnotation"),
        ),
        ([url, ("auth-snippet", "proxy_set_header Role admin;")], "403", Some("AccessDenied")),
        ([url, ("auth-signin", "https://a/\r\nb: c")], "403", Some("AccessDenied")),
    ] {
        let paths = spec("shop.test", &["/ a", "/.well-known/acme-challenge/x b"]);
        assert_eq!(
            fixture.ingress("shop", &annotations, paths),
            event.as_slice(),
            "{annotations:?}"
        );
        fixture.expect(&[
            ("http://shop.test/", expected),
            ("http://shop.test/.well-known/acme-challenge/x", "b"),
        ]);
    }
    let wildcard = || spec("*.shop.test", &["/ a"]);
    assert_eq!(fixture.ingress("shop", &[url], wildcard()), ["AccessDenied"]);
    let host_in_path = ("auth-url", "http://sso/$host");
    assert_eq!(fixture.ingress("shop", &[host_in_path], wildcard()), ["AccessDenied"]);
}

#[test]
fn an_unsupported_access_restriction_denies() {
    let mut fixture = fixture();
    for (annotation, expected, event) in [
        (("whitelist-source-range", "10.1.2.3/8, ::1"), "a", None),
        (("allowlist-source-range", "192.0.2.0/24"), "403", None),
        (("denylist-source-range", "10.0.0.1"), "403", None),
        (("denylist-source-range", "192.0.2.1"), "a", None),
        (("denylist-source-range", "office"), "403", Some("AccessDenied")),
        (("auth-url", "http://auth/$cookie_a"), "403", Some("AccessDenied")),
        (("auth-signin", "http://login"), "403", Some("AccessDenied")),
        (("auth-type", "digest"), "403", Some("AccessDenied")),
        (("auth-type", "basic"), "403", Some("AccessDenied")),
        (("auth-tls-secret", "ns/ca"), "403", Some("AccessDenied")),
        (("server-snippet", "location /x {deny all;}"), "403", Some("AccessDenied")),
        (("traefik.ingress.kubernetes.io/router.middlewares", "x"), "403", Some("AccessDenied")),
        (("enable-modsecurity", "false"), "a", Some("UnsupportedAnnotation")),
        (("configuration-snippet", "expires 1h;"), "a", None),
        (("configuration-snippet", "expires @15h;"), "a", Some("UnsupportedAnnotation")),
        (("configuration-snippet", "include /etc/nginx/allow.conf;"), "403", Some("AccessDenied")),
        (("server-snippet", "location /m { try_files /no =404; }"), "403", Some("AccessDenied")),
        (("server-snippet", "add_header X-Frame-Options deny;; add_header A b"), "a", None),
        (
            (
                "server-snippet",
                "include blocks/cors-allow.conf; location /s { try_files $uri =404; }",
            ),
            "a",
            Some("UnsupportedAnnotation"),
        ),
        (
            ("server-snippet", "log_by_lua_block { a = '{' -- {\n } more_clear_input_headers X-*;"),
            "403",
            Some("AccessDenied"),
        ),
        (("server-snippet", "} { deny all"), "403", Some("AccessDenied")),
        (("server-snippet", "add_header X-Frame-Options deny;"), "a", None),
        (
            ("configuration-snippet", "rewrite_by_lua_block { if #key == 0 then return end }"),
            "403",
            Some("AccessDenied"),
        ),
        (("configuration-snippet", "proxy_set_header A ''; more_clear_headers B;"), "a", None),
        (("configuration-snippet", "more_set_headers \"A: b; sandbox allow-forms\";"), "a", None),
        (("configuration-snippet", "proxy_set_header X-User auth; # deny all;"), "a", None),
        (
            ("configuration-snippet", "proxy_cookie_flags ~ secure;"),
            "a",
            Some("UnsupportedAnnotation"),
        ),
        (("configuration-snippet", "add_header A \"b;\ndeny all;"), "403", Some("AccessDenied")),
        (("configuration-snippet", "add_header A b#c; 'deny' all;"), "403", Some("AccessDenied")),
        (("server-snippet", "add_header A b; deny all;"), "403", Some("AccessDenied")),
        (("cert-manager.io/cluster-issuer", "acme"), "a", None),
        (("proxy-read-timeout", "long"), "a", Some("InvalidAnnotation")),
        (("permanent-redirect", "https://new.test$request_uri"), "301", None),
        (("temporal-redirect", "https://$host/x?a=1"), "302", None),
        (("temporal-redirect", "https://$cookie_a/x"), "500", Some("InvalidAnnotation")),
        (("server-snippet", "return 301 https://new.test$request_uri;"), "301", None),
        (
            ("configuration-snippet", "etag off; return 308 /;"),
            "308",
            Some("UnsupportedAnnotation"),
        ),
        (("configuration-snippet", "return 301 /$cookie_a;"), "403", Some("AccessDenied")),
        (("configuration-snippet", "if ($arg_a) { return 302 /in; }"), "403", Some("AccessDenied")),
        (("nginx.org/server-snippets", "return 301 /;"), "403", Some("AccessDenied")),
        (("backend-protocol", "HTTPS"), "a+tls", None),
        (("enable-cors", "true"), "a", None),
        (("rewrite-target", "/v1/$2"), "a", None),
        (("configuration-snippet", "more_clear_input_headers X-*;"), "403", Some("AccessDenied")),
        (("configuration-snippet", "include mime.types;"), "a", Some("UnsupportedAnnotation")),
        (("proxy-body-size", "8m"), "a", None),
        (("affinity", "cookie"), "a", None),
        (("proxy-buffering", "off"), "a", Some("UnsupportedAnnotation")),
        (("upstream-vhost", "internal"), "a", None),
    ] {
        let events = fixture.ingress("shop", &[annotation], spec("shop.test", &["/ a"]));
        assert_eq!(events, event.as_slice(), "{annotation:?}");
        assert_eq!(fixture.request("http://shop.test/", &[]), expected, "{annotation:?}");
    }
    let verified = [("backend-protocol", "HTTPS"), ("proxy-ssl-verify", "on")];
    assert_eq!(
        fixture.ingress("shop", &verified, spec("shop.test", &["/ a"])),
        ["InvalidBackendTLS"]
    );
}

#[test]
fn strict_snippets_deny_unsupported_routing() {
    let mut fixture = fixture();
    fixture.ingress("other", &[], spec("shop.test", &["/other b"]));
    for (annotation, own, other) in [
        (("configuration-snippet", "include /etc/nginx/extra.conf;"), "403", "b"),
        (("configuration-snippet", "if ($arg_a) { rewrite ^ /404 break; }"), "403", "b"),
        (("server-snippet", "location /m { rewrite ^ https://a.test redirect; }"), "403", "403"),
        (("configuration-snippet", "include proxy_params; etag off;"), "a", "b"),
    ] {
        for (is_strict, own, other) in [(false, "a", "b"), (true, own, other)] {
            fixture.options().has_strict_snippets = is_strict;
            fixture.apply(Kind::Ingress, "shop", json!({"spec": {}}));
            let events = fixture.ingress("shop", &[annotation], spec("shop.test", &["/ a"]));
            assert_eq!(events.contains(&"AccessDenied"), own == "403", "{annotation:?}");
            fixture.expect(&[("http://shop.test/", own), ("http://shop.test/other", other)]);
        }
    }
}

#[test]
fn x_accel_redirect_is_followed_only_with_the_headers_of_nginx() {
    for has_nginx_headers in [false, true] {
        let mut fixture = fixture();
        fixture.options().has_nginx_headers = has_nginx_headers;
        fixture.ingress("shop", &[("proxy-body-size", "1k")], spec("shop.test", &["/ a"]));
        let config = fixture.config();
        let rules = (0..config.rules()).map(|id| config.rule(RuleId(id)));
        let filters = rules.filter_map(|rule| rule.filters()).flat_map(|it| it.list);
        let options = filters.filter_map(|filter| match filter {
            Filter::RequestOptions(it) => Some((it.max_body_bytes, it.follows_accel_redirect)),
            _ => None,
        });
        assert_eq!(options.collect::<Vec<_>>(), [(Some(1_024), has_nginx_headers)]);
    }
}

#[test]
fn a_canary_is_chosen_by_header_then_by_cookie_then_by_weight() {
    let mut fixture = fixture();
    let annotations = [
        ("canary", "true"),
        ("canary-weight", "10"),
        ("canary-by-header", "X-Canary"),
        ("canary-by-cookie", "beta"),
    ];
    assert_eq!(
        fixture.ingress("next", &annotations, spec("shop.test", &["/ b"])),
        ["NoMainIngress"]
    );
    fixture.ingress("other/next", &annotations, spec("shop.test", &["/ a"]));
    fixture.expect(&[("http://shop.test/", "404")]);
    fixture.ingress("shop", &[], spec("shop.test", &["/ a"]));
    fixture.expect(&[("http://shop.test/", "a")]);
    let metadata = json!({"labels": {"kubernetes.io/service-name": "b"}});
    let slice = json!({"metadata": metadata, "endpoints": [{"addresses": ["10.0.0.2"]}]});
    fixture.apply(Kind::EndpointSlice, "b", slice);
    let with = |headers: &[(&[u8], &[u8])]| fixture.request("http://shop.test/", headers);
    assert_eq!(with(&[]), "a b");
    assert_eq!(with(&[(b"x-canary", b"always")]), "b");
    assert_eq!(with(&[(b"x-canary", b"never"), (b"cookie", b"beta=always")]), "a");
    assert_eq!(with(&[(b"x-canary", b"other"), (b"cookie", b"id=1; beta=always")]), "b");
    assert_eq!(with(&[(b"cookie", b"nobeta=always")]), "a b");
}

#[test]
fn an_ingress_takes_no_host_of_a_gateway_or_of_a_foreign_route() {
    let mut fixture = fixture();
    let rules = json!([{"backendRefs": [{"name": "b", "port": 80}]}]);
    let route =
        json!({"parentRefs": [{"name": "web"}], "hostnames": ["shop.test"], "rules": rules});
    fixture.apply(Kind::HttpRoute, "shop", json!({"spec": route}));
    for host in ["shop.test", "*.test"] {
        assert_eq!(fixture.ingress("other/x", &[], spec(host, &["/login a"])), ["HostConflict"]);
        fixture.expect(&[("http://shop.test/login", "b")]);
    }
    assert!(fixture.ingress("own", &[], spec("shop.test", &["/login c"])).is_empty());
    fixture.expect(&[("http://shop.test/login", "c")]);
    fixture.gateway(
        "named",
        json!([{"name": "x", "port": 80, "protocol": "HTTP", "hostname": "*.x.test"}]),
    );
    assert_eq!(fixture.ingress("own", &[], spec("a.x.test", &["/ c"])), ["HostConflict"]);
}

#[test]
fn a_route_without_hostnames_keeps_its_requests() {
    let mut fixture = fixture();
    let rules = json!([{"matches": [{"path": {"value": "/admin"}}], "backendRefs": [{"name": "b", "port": 80}]}]);
    let route = json!({"parentRefs": [{"name": "web"}], "rules": rules});
    fixture.apply(Kind::HttpRoute, "shop", json!({"spec": route}));
    for host in ["", "shop.test"] {
        assert_eq!(fixture.ingress("other/x", &[], spec(host, &["/admin/x a"])), ["HostConflict"]);
        fixture.expect(&[("http://shop.test/admin/x", "b")]);
    }
    fixture.ingress("own", &[("use-regex", "true")], spec("", &["/.* c"]));
    fixture.expect(&[("http://shop.test/admin/x", "b"), ("http://shop.test/x", "c")]);
}

#[test]
#[ignore = "ci: slow"]
fn an_ingress_cannot_harm_the_host_of_another_one() {
    let mut fixture = fixture();
    fixture.ingress("shop", &[("use-regex", "true")], spec("shop.test", &["/ a"]));
    fixture.ingress("admin", &[("auth-type", "basic")], spec("shop.test", &["/admin/.* a"]));
    let long = format!("/{} a", "abcdefghijklmnopqrstuvwxyz0123456789".repeat(28));
    let mut foreign = spec("shop.test", &[long.as_str()]);
    foreign["tls"] = json!([{"hosts": ["shop.test"]}]);
    assert_eq!(fixture.ingress("other/x", &[], foreign), ["HostConflict"]);
    fixture.expect(&[("http://shop.test/", "a"), ("http://shop.test/admin/x", "403")]);
}

#[test]
fn a_restriction_for_the_whole_host_denies_the_paths_of_all_its_ingresses() {
    for restriction in
        [("auth-tls-secret", "ns/ca"), ("server-snippet", "deny all;"), ("ssl-passthrough", "true")]
    {
        let mut fixture = fixture();
        fixture.ingress("all", &[], spec("", &["/ c"]));
        fixture.ingress("api", &[], spec("shop.test", &["/api a"]));
        fixture.ingress("invalid", &[restriction], spec("no host", &["/ a"]));
        let foreign = spec("shop.test", &["/other a"]);
        assert_eq!(fixture.ingress("other/x", &[restriction], foreign), ["AccessDenied"]);
        fixture.expect(&[("http://shop.test/api", "a"), ("http://shop.test/other", "403")]);

        let challenge = spec("shop.test", &["=/.well-known/acme-challenge/x b"]);
        fixture.ingress("solver", &[], challenge);
        fixture.ingress("web", &[restriction], spec("shop.test", &["/web a"]));
        assert_eq!(fixture.accepted(Kind::Ingress, "api"), ["AccessDenied"]);
        fixture.expect(&[
            ("http://shop.test/api", "403"),
            ("http://shop.test/unmatched", "403"),
            ("http://shop.test/.well-known/acme-challenge/x", "b"),
            ("http://blog.test/", "c"),
        ]);
    }
}

#[test]
fn the_aliases_of_a_closed_host_are_closed() {
    let mut fixture = fixture();
    fixture.ingress("all", &[], spec("", &["/ c"]));
    let aliases = ("server-alias", "api.test, WWW.test,foreign.test");
    fixture.ingress("web", &[aliases], spec("shop.test", &["/ a"]));
    fixture.ingress("api", &[], spec("api.test", &["/v1 b"]));
    fixture.ingress("other/x", &[], spec("foreign.test", &["/ a"]));
    fixture.expect(&[("http://api.test/v1", "b"), ("http://www.test/", "c")]);
    fixture.ingress("guard", &[("server-snippet", "deny all;")], spec("shop.test", &["/x a"]));
    assert_eq!(fixture.accepted(Kind::Ingress, "api"), ["AccessDenied"]);
    fixture.expect(&[
        ("http://api.test/v1", "403"),
        ("http://www.test/", "403"),
        ("http://foreign.test/", "other/a"),
        ("http://blog.test/", "c"),
    ]);
}

#[test]
fn expressions_rank_by_their_written_length() {
    let mut fixture = fixture();
    let paths = ["/api/v. a", "/api/.*/admin b", "/api/v1/x c"];
    fixture.ingress("api", &[("use-regex", "true")], spec("shop.test", &paths));
    fixture.expect(&[
        ("http://shop.test/api/v%20/y", "a"),
        ("http://shop.test/api/v%20/admin", "b"),
        ("http://shop.test/api/v1/x", "c"),
    ]);
}

#[test]
fn exact_paths_are_expressions_on_a_host_with_expressions() {
    let mut fixture = fixture();
    let office = ("allowlist-source-range", "192.0.2.0/24");
    fixture.ingress("all", &[], spec("shop.test", &["/ a", "/docs a"]));
    fixture.ingress("bills", &[office], spec("shop.test", &["=/bills b", "=/docs b"]));
    fixture.expect(&[("http://shop.test/bills/1", "a")]);
    fixture.ingress(
        "staff",
        &[office, ("use-regex", "true")],
        spec("shop.test", &["=/admin/.* b"]),
    );
    fixture.expect(&[
        ("http://shop.test/Admin/users", "403"),
        ("http://shop.test/bills/1", "403"),
        ("http://shop.test/docs", "403"),
        ("http://shop.test/docs/1", "a"),
    ]);
}

#[test]
fn expressions_match_the_escapes_of_blanks_and_of_characters_beyond_ascii() {
    let mut fixture = fixture();
    let annotations = [("allowlist-source-range", "192.0.2.0/24"), ("use-regex", "true")];
    fixture.ingress("all", &[], spec("shop.test", &["/ a"]));
    for (path, denied, open) in [
        ("/Human Resources/.*", "/Human%20Resources/pay", "/HumanResources/pay"),
        (r"/a\ ?b$", "/a%20b", "/a%2b"),
        (r"/a\s+b", "/a%20%09b", "/ab"),
        (r"/u/[]\w ]+/admin", "/u/a%20b/admin", "/u/a%21b/admin"),
        (r"/u/[^ ]x", "/u/ax", "/u/%20x"),
        ("/pay.roll", "/pay%20roll", "/pay%20%20roll"),
        (r"/a[^/]\Wb.{2}$", "/a%22%09b%C3%A9", "/a%22%09b%20"),
        (r"/\[old\]:", "/%5Bold%5D%3A", "/old:"),
        ("/a%20[a-z%0-9]+$", "/a%20b%20c", "/a%20b-c"),
        ("/café/", "/caf%C3%A9/x", "/cafe/x"),
    ] {
        let mut staff = spec("shop.test", &["/staff b"]);
        *staff.pointer_mut("/rules/0/http/paths/0/path").unwrap() = path.into();
        assert!(fixture.ingress("staff", &annotations, staff).is_empty(), "{path}");
        let [denied, open] = [denied, open].map(|path| format!("http://shop.test{path}"));
        fixture.expect(&[(&denied, "403"), (&open, "a")]);
    }
}

#[test]
fn a_target_that_equals_the_path_is_no_rewrite() {
    let mut fixture = fixture();
    assert!(
        fixture.ingress("all", &[("rewrite-target", "/")], spec("shop.test", &["/ a"])).is_empty()
    );
    fixture.ingress("api", &[], spec("shop.test", &["/api b"]));
    fixture.expect(&[("http://shop.test/API", "a"), ("http://shop.test/api", "b")]);
}

#[test]
fn a_port_can_be_a_target_port_and_a_tls_secret_can_be_opaque() {
    let mut fixture = fixture();
    let ports = json!([{"port": 80, "targetPort": 8080}]);
    fixture.apply(Kind::Service, "a", json!({"spec": {"ports": ports}}));
    let data = json!({"tls.crt": "YQ==", "tls.key": "Yg=="});
    fixture.apply(Kind::OpaqueSecret, "opaque", json!({"data": data}));
    let mut shop = spec("shop.test", &["/ a"]);
    shop["rules"][0]["http"]["paths"][0]["backend"]["service"]["port"] = json!({"number": 8080});
    shop["tls"] = json!([{"hosts": ["shop.test"], "secretName": "opaque"}]);
    assert!(fixture.ingress("shop", &[("rewrite-target", "/v1$uri")], shop).is_empty());
    fixture.expect(&[("https://shop.test/", "a")]);
}

/// The names and bursts of all rate limits.
fn bursts(fixture: &Fixture) -> Vec<String> {
    let config = fixture.config();
    let limits = (0..config.limits()).map(|id| config.limit(routing::config::LimitId(id)));
    limits.map(|limit| format!("{} {}", limit.name(), limit.burst())).collect()
}

#[test]
fn rate_limits_need_their_flag() {
    let mut fixture = fixture();
    let shop = || spec("shop.test", &["/ a", "/b b"]);
    let annotations = [("limit-rps", "2"), ("limit-whitelist", "192.0.2.0/24")];
    assert_eq!(fixture.ingress("shop", &annotations, shop()), ["UnsupportedAnnotation"; 2]);
    assert!(bursts(&fixture).is_empty());
    fixture.expect(&[("http://shop.test/", "a")]);

    fixture.options().has_rate_limits = true;
    let annotations = [("limit-rps", "2"), ("limit-rpm", "0"), ("limit-connections", "3")];
    assert!(fixture.ingress("shop", &annotations, shop()).is_empty());
    assert_eq!(
        bursts(&fixture),
        ["ingress/ns/shop/limit-rps 11", "ingress/ns/shop/limit-connections 3"]
    );

    let largest = [("limit-rpm", "10000000"), ("limit-burst-multiplier", "400")];
    assert!(fixture.ingress("shop", &largest, shop()).is_empty());
    for malformed in [("limit-rps", "2/s"), ("limit-rpm", "-1"), ("limit-allowlist", "office")] {
        assert_eq!(fixture.ingress("shop", &[malformed], shop()), ["InvalidAnnotation"]);
        fixture.expect(&[("http://shop.test/", "500")]);
    }
}

/// The number of rules that require a handshake with a client CA.
fn verified_rules(fixture: &Fixture) -> usize {
    let config = fixture.config();
    let filters = (0..config.rules()).filter_map(|id| config.rule(RuleId(id)).filters());
    filters.filter(|it| it.access.iter().any(|access| access.client_auth.is_some())).count()
}

#[test]
fn optional_certificates_concern_only_the_ingresses_that_ask_for_them() {
    let mut fixture = fixture();
    fixture.apply(Kind::OpaqueSecret, "ca", json!({"data": {"ca.crt": "Y2E="}}));
    let optional = [("auth-tls-secret", "ns/ca"), ("auth-tls-verify-client", "optional")];

    fixture.ingress("api", &[], spec("shop.test", &["/api a"]));
    fixture.ingress("all", &[], spec("", &["/ c"]));
    assert!(fixture.ingress("web", &optional, spec("shop.test", &["/web b"])).is_empty());

    assert_eq!(verified_rules(&fixture), 1, "/web");
    fixture.expect(&[("http://shop.test/api", "a"), ("http://shop.test/else", "c")]);

    let config = fixture.config();
    let filters = (0..config.rules()).filter_map(|id| config.rule(RuleId(id)).filters());
    let templates =
        filters.flat_map(|it| it.list).filter(|it| matches!(it, Filter::HeaderTemplate(_)));
    assert_eq!(templates.count(), 3, "all rules replace or remove the client's headers");
}

#[test]
fn only_the_owner_of_a_host_sets_its_client_ca() {
    let mut fixture = fixture();
    for name in ["ca", "second", "other/ca"] {
        fixture.apply(Kind::OpaqueSecret, name, json!({"data": {"ca.crt": "Y2E="}}));
    }
    let own = ("auth-tls-secret", "ns/ca");

    fixture.ingress("api", &[], spec("shop.test", &["/api a"]));
    let foreign = [("auth-tls-secret", "other/ca")];
    assert_eq!(
        fixture.ingress("other/x", &foreign, spec("shop.test", &["/x a"])),
        ["AccessDenied"]
    );
    fixture.expect(&[("http://shop.test/api", "a"), ("http://shop.test/x", "403")]);
    assert_eq!(verified_rules(&fixture), 0);

    assert!(fixture.ingress("web", &[own], spec("shop.test", &["/web a"])).is_empty());
    assert_eq!(verified_rules(&fixture), 3, "/api, /web and the unmatched requests");
    let second = [("auth-tls-secret", "ns/second")];
    assert_eq!(fixture.ingress("b", &second, spec("shop.test", &["/b b"])), ["AccessDenied"]);
    fixture.expect(&[("http://shop.test/b", "403"), ("http://shop.test/x", "403")]);

    assert_eq!(fixture.ingress("blog", &foreign, spec("blog.test", &["/ a"])), ["AccessDenied"]);
    assert_eq!(fixture.ingress("all", &[own], spec("", &["/ c"])), ["AccessDenied"]);
    fixture.expect(&[("http://blog.test/", "403"), ("http://else.test/", "403")]);

    let unsupported = [own, ("auth-tls-match-cn", "CN=ada")];
    fixture.ingress("web", &unsupported, spec("shop.test", &["/web a"]));
    fixture.expect(&[("http://shop.test/api", "403"), ("http://shop.test/web", "403")]);
}
