//! Routes and policies that are attached to a Service, and traces across two sidecars.

use std::io::{ErrorKind, Read, Write};
use std::net::TcpStream;
use std::process::Command;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use serde_json::Value;
use support::commands::apply;
use support::http_client::HttpClient;
use support::http_node::Folder;
use support::sidecar::{LIMIT, Sidecar};
use support::{eventually, http, tcp_server, tools};

use super::{await_status, cluster, instance, program, try_get};
use crate::proxy::policies::{check_adaptive_limit, time_sharing_backend};

fn route(rules: &str) -> String {
    format!(
        "apiVersion: gateway.networking.k8s.io/v1\nkind: HTTPRoute\nmetadata: {{name: api}}\n\
         spec: {{parentRefs: [{{group: '', kind: Service, name: api}}], rules: [{rules}]}}\n"
    )
}

fn policy(kind: &str, spec: &str) -> String {
    format!(
        "apiVersion: corelane.dev/v1\nkind: {kind}\nmetadata: {{name: api}}\n\
         spec: {{targetRefs: [{{kind: Service, name: api}}], {spec}}}\n"
    )
}

/// Whether a request has all of its body, however it was split into reads.
fn is_complete(request: &[u8]) -> bool {
    let Some(end) = request.windows(4).position(|it| it == b"\r\n\r\n") else { return false };
    let (head, body) = request.split_at(end + 4);
    let head = String::from_utf8_lossy(head);
    match http::header(&head, "content-length") {
        Some(length) => body.len() >= length.parse().expect("a length"),
        None => http::header(&head, "transfer-encoding").is_none() || body.ends_with(b"0\r\n\r\n"),
    }
}

/// Starts a server that records all requests and responds to them.
fn recorder() -> (tcp_server::Server, Arc<Mutex<Vec<String>>>) {
    let requests = Arc::<Mutex<Vec<String>>>::default();
    let kept = requests.clone();
    let server = tcp_server::Server::start(move |mut stream| {
        let (mut request, mut buffer) = (Vec::new(), [0; 4096]);
        while let Ok(len @ 1..) = stream.read(&mut buffer) {
            request.extend_from_slice(&buffer[..len]);
            if is_complete(&request) {
                kept.lock().expect("requests").push(String::from_utf8_lossy(&request).into());
                request.clear();
                let _ = stream.write_all(b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\n{}");
            }
        }
    });
    (server, requests)
}

#[test]
#[ignore = "ci: slow"]
fn the_caller_applies_routes_and_traffic_policies() {
    let dir = Folder::new();
    let node = cluster(&dir, "home", &[]);
    let ((stable, _api), (canary, _v2)) = (instance(&node, "api", ""), instance(&node, "v2", ""));
    let log = dir.path("access.log");
    let flags = format!("--upstream 0=api --access-log {}", log.display());
    let web = Sidecar::start(&node, "web", &flags);
    let upstream = web.upstream("api");
    let backend = "backendRefs: [{name: api, port: 80}]";
    let rules = format!(
        "{{matches: [{{path: {{value: /bytes}}}}], backendRefs: [{{name: api, port: 80}}, {{name: v2, port: 80}}]}},\
         {{matches: [{{path: {{value: /hold}}}}], timeouts: {{request: 100ms}}, {backend}}},\
         {{matches: [{{path: {{value: /status}}}}], {backend}}}"
    );
    apply(node.admin, &route(&rules));
    await_status(upstream, "/head", 404);
    let before = stable.requests();
    eventually("both versions get requests", LIMIT, || {
        try_get(upstream, "/bytes/1").is_some()
            && stable.requests() > before
            && canary.requests() > 0
    });
    await_status(upstream, "/hold", 504);

    apply(node.admin, &policy("TrafficPolicy", "retry: {attempts: 2, statuses: [409]}"));
    eventually("a request is repeated twice", LIMIT, || {
        let before = stable.requests();
        try_get(upstream, "/status/409").is_some() && stable.requests() == before + 3
    });

    let faults = "faultInjection: {delay: {fixedDelay: 200ms}, abort: {httpStatus: 418}}";
    apply(node.admin, &policy("TrafficPolicy", faults));
    await_status(upstream, "/status/200", 418);
    let began = Instant::now();
    assert_eq!(HttpClient::connect(upstream).get("/status/200").status, 418);
    assert!(began.elapsed() >= Duration::from_millis(200));
    assert!(web.metric("corelane_sidecar_requests_total", &["default/api", "4xx"]) >= 1.0);
    eventually("the access log names the fault", LIMIT, || {
        std::fs::read_to_string(&log).is_ok_and(|text| text.contains("injected_abort"))
    });
    let mut call = Command::new("nghttp");
    call.args(["-v", "-H", "content-type: application/grpc"]);
    let call = tools::run(call.arg(format!("http://{upstream}/status/200")), LIMIT);
    let frames = String::from_utf8_lossy(&call.stdout);
    assert!(frames.contains(":status: 200") && frames.contains("grpc-status: 2"), "{frames}");

    let breaker = "circuitBreaker: {errorPercent: 10, minRequests: 2, openFor: 1h}";
    apply(node.admin, &policy("TrafficPolicy", breaker));
    assert!(await_status(upstream, "/status/500", 503).text().contains("circuit_open"));
}

#[test]
#[ignore = "ci: slow"]
fn the_caller_finds_the_capacity_of_a_service() {
    let (dir, backend) = (Folder::new(), time_sharing_backend());
    let node = cluster(&dir, "home", &[]);
    let _api = Sidecar::start(&node, "api", &format!("--port 80:{}/http", backend.at.port()));
    let web = Sidecar::start(&node, "web", "--upstream 0=api");
    await_status(web.upstream("api"), "/", 200);
    apply(node.admin, &policy("TrafficPolicy", "circuitBreaker: {adaptiveConcurrency: {}}"));
    let limit = || web.metric("corelane_service_concurrency_limit", &[]);
    eventually("the sidecar has the policy", LIMIT, || limit().is_infinite());
    check_adaptive_limit(web.upstream("api"), || limit().is_finite());
}

#[test]
#[ignore = "ci: slow"]
fn a_mirror_gets_a_copy_with_the_body() {
    let dir = Folder::new();
    let node = cluster(&dir, "home", &[]);
    let (shadow, copies) = recorder();
    let _shadow = Sidecar::start(&node, "shadow", &format!("--port 80:{}/http", shadow.at.port()));
    let _api = instance(&node, "api", "");
    let mirror = "{type: RequestMirror, requestMirror: {backendRef: {name: shadow, port: 80}}}";
    apply(
        node.admin,
        &route(&format!("{{filters: [{mirror}], backendRefs: [{{name: api, port: 80}}]}}")),
    );
    let web = Sidecar::start(&node, "web", "--upstream 0=api");
    await_status(web.upstream("api"), "/head", 200);
    for (framing, body) in [
        ("Content-Length: 6", "fixed0"),
        ("Transfer-Encoding: chunked", "6\r\nchunks\r\n0\r\n\r\n"),
    ] {
        eventually("the mirror has the request", LIMIT, || {
            let mut client = HttpClient::connect(web.upstream("api"));
            client.send(format!("POST /echo HTTP/1.1\r\nHost: api\r\n{framing}\r\n\r\n{body}"));
            assert_eq!(client.response().body.len(), 6);
            copies.lock().expect("copies").iter().any(|copy| copy.ends_with(body))
        });
    }
}

#[test]
#[ignore = "ci: slow"]
fn the_callee_enforces_access_policies_and_rate_limits() {
    let dir = Folder::new();
    let node = cluster(&dir, "home", &[]);
    let _api = instance(&node, "api", "");
    let web = Sidecar::start(&node, "web", "--upstream 0=api");
    let other = Sidecar::start(&node, "team/web", "--upstream 0=default/api");
    let (web_port, other_port) = (web.upstream("api"), other.upstream("api"));
    await_status(other_port, "/bytes/1", 200);

    let rules = "rules: [{workloads: [web]}, {workloads: ['team/*'], paths: [/head]}]";
    apply(node.admin, &policy("AccessPolicy", rules));
    await_status(other_port, "/bytes/1", 403);
    await_status(other_port, "/head", 200);
    await_status(web_port, "/bytes/1", 200);

    // A route of the caller's namespace needs no ReferenceGrant, and applies to no other caller.
    let own = route(
        "{filters: [{type: URLRewrite, urlRewrite: {hostname: team}}], backendRefs: [{name: api, namespace: default, port: 80}]}",
    );
    let own = own
        .replace("{name: api}\n", "{name: api, namespace: team}\n")
        .replace("Service,", "Service, namespace: default,");
    apply(node.admin, &own);
    let is_rewritten = |port| await_status(port, "/head", 200).text().contains("Host: team\r\n");
    eventually("the route applies", LIMIT, || is_rewritten(other_port));
    assert!(!is_rewritten(web_port));

    let limit =
        "limits: [{name: callers, rate: 2, period: 1h, key: [client.identity], scope: cluster}]";
    apply(node.admin, &policy("RateLimitPolicy", limit));
    await_status(web_port, "/head", 429);
    assert_eq!(HttpClient::connect(other_port).get("/head").status, 200);
}

#[test]
#[ignore = "ci: slow"]
fn the_callee_follows_a_later_app_protocol() {
    let dir = Folder::new();
    let node = cluster(&dir, "home", &[]);
    let server = program();
    let _api = Sidecar::start(&node, "api", &format!("--port 80:{}", server.addr.port()));
    let web = Sidecar::start(&node, "web", "--upstream 0=api");
    let upstream = web.upstream("api");
    assert!(!await_status(upstream, "/head", 200).text().contains("spiffe"));
    let mut relayed = TcpStream::connect(upstream).expect("connect");
    relayed.set_read_timeout(Some(4 * LIMIT)).expect("a timeout");
    relayed.write_all(b"GET /head HTTP/1.1\r\nHost: api\r\n\r\n").expect("send");
    relayed.read_exact(&mut [0]).expect("a response");

    apply(
        node.admin,
        "apiVersion: v1\nkind: Service\nmetadata: {name: api}\n\
         spec: {ports: [{port: 80, appProtocol: http}]}\n",
    );
    eventually("the program gets the caller's identity", LIMIT, || {
        try_get(upstream, "/head").is_some_and(|it| it.text().contains("URI=spiffe://home.test/"))
    });
    let end = relayed.read_to_end(&mut Vec::new()).map_err(|error| error.kind());
    assert!(matches!(end, Ok(_) | Err(ErrorKind::ConnectionReset)), "still relayed: {end:?}");
    apply(node.admin, &policy("RateLimitPolicy", "limits: [{name: all, rate: 1, period: 10h}]"));
    await_status(upstream, "/head", 429);
}

#[test]
#[ignore = "ci: slow"]
fn a_cluster_limit_counts_for_all_instances() {
    let dir = Folder::new();
    let node = cluster(&dir, "home", &[]);
    let first = instance(&node, "api", "");
    apply(
        node.admin,
        &policy("RateLimitPolicy", "limits: [{name: all, rate: 2, period: 10h, scope: cluster}]"),
    );
    let web = Sidecar::start(&node, "web", "--upstream 0=api");
    await_status(web.upstream("api"), "/head", 429);
    drop(first);
    let (program, _second) = instance(&node, "api", "");
    await_status(web.upstream("api"), "/head", 429);
    assert_eq!(program.requests(), 0, "the first instance has used up the tokens");
}

#[test]
#[ignore = "ci: slow"]
fn one_trace_spans_both_sidecars() {
    let (collector, exports) = recorder();
    let otlp = format!("--otlp http://{}", collector.at);
    let dir = Folder::new();
    let node = cluster(&dir, "home", &[]);
    let _api = instance(&node, "api", &otlp);
    let web = Sidecar::start(&node, "web", &format!("--upstream 0=api {otlp}"));
    let head = await_status(web.upstream("api"), "/head", 200).text();
    let parent = http::header(&head, "traceparent").expect("a traceparent").to_owned();
    let span_of = |service: &str| {
        exports.lock().expect("exports").iter().find_map(|export| {
            let body: Value = serde_json::from_str(export.split_once("\r\n\r\n")?.1).ok()?;
            let resource = &body["resourceSpans"][0];
            let is_its = resource["resource"].to_string().contains(&format!("\"{service}\""));
            let spans = resource["scopeSpans"][0]["spans"].as_array().filter(|_| is_its)?;
            spans.iter().find(|span| span["traceId"] == parent[3..35]).cloned()
        })
    };
    eventually("both spans arrive", LIMIT, || span_of("web").and(span_of("api")).is_some());
    let (client, server) = (span_of("web").expect("a span"), span_of("api").expect("a span"));
    assert_eq!((&client["kind"], &server["kind"]), (&3.into(), &2.into()));
    assert_eq!(server["parentSpanId"], client["spanId"]);
    assert_eq!(server["spanId"], parent[36..52]);
}

#[test]
#[ignore = "ci: slow"]
fn the_callee_authenticates_its_callers() {
    let dir = Folder::new();
    let node = cluster(&dir, "home", &[]);
    let (_api, (service, _)) = (instance(&node, "api", ""), recorder());
    let upstream_of_web = Sidecar::start(&node, "web", "--upstream 0=api");
    let upstream = upstream_of_web.upstream("api");
    let status = |key: &str| {
        crate::auth::send(upstream, "GET /head", &[&format!("X-Api-Key: {key}")]).status
    };
    let keys = |entries: Value| crate::auth::secret("keys", &entries);
    let limit = "limits: [{name: a, rate: 1, period: 1000h, scope: cluster, key: [client.consumer], when: {consumer: bob}}]";
    let documents = [
        policy("AuthPolicy", "apiKey: {secretRef: {name: keys}}"),
        policy("AccessPolicy", "rules: [{workloads: [web], consumers: [alice, bob]}]"),
        policy("RateLimitPolicy", limit),
    ];
    apply(
        node.admin,
        &(documents.join("---\n")
            + &keys(serde_json::json!({"alice": "a", "bob": "b", "eve": "e"}))),
    );
    await_status(upstream, "/head", 401);
    assert_eq!(["a", "a", "e", "x"].map(status), [200, 200, 403, 401]);
    eventually("the consumer's limit applies", LIMIT, || status("b") == 429);
    apply(node.admin, &keys(serde_json::json!({"bob": "b"})));
    eventually("the key is gone", LIMIT, || status("a") == 401);

    apply(node.admin, &policy("AuthPolicy", &format!("forward: {{url: 'http://{}'}}", service.at)));
    apply(node.admin, &policy("AccessPolicy", "rules: [{consumers: ['*']}]"));
    await_status(upstream, "/head", 200);
}

#[test]
#[ignore = "ci: slow"]
fn sidecars_apply_the_filters_of_a_route() {
    let dir = Folder::new();
    let node = cluster(&dir, "home", &[]);
    let _api = instance(&node, "api", "");
    let rule = |path: &str, filters: &str| {
        format!(
            "{{matches: [{{path: {{value: {path}}}}}], filters: [{filters}], \
             backendRefs: [{{name: api, port: 80}}]}}"
        )
    };
    let rules = [
        rule("/fixed", "{type: DirectResponse, directResponse: {status: 410, body: gone}}"),
        rule(
            "/old",
            "{type: RegexRewrite, regexRewrite: {pattern: ^/old, replacement: /head}}, \
             {type: HeaderTemplate, headerTemplate: {request: [{name: X-Was, value: '${request.uri}'}]}}",
        ),
        rule(
            "/status",
            "{type: ErrorPages, errorPages: {backendErrors: true, pages: [{statuses: [404], body: lost}]}}",
        ),
        rule(
            "/bytes",
            "{type: ExtensionRef, extensionRef: {group: corelane.dev, kind: HTTPFilter, name: zip}}",
        ),
        rule("/echo", "{type: RequestOptions, requestOptions: {maxBodySize: 1}}"),
        rule("/files", "{type: StaticFiles, staticFiles: {root: /srv}}"),
    ];
    let zip = "---\napiVersion: corelane.dev/v1\nkind: HTTPFilter\nmetadata: {name: zip}\n\
               spec: {type: Compression, compression: {types: ['*']}}\n";
    let typed = "{type: ResponseHeaderModifier, responseHeaderModifier: {set: [{name: Content-Type, value: text/plain}]}}, {type: ExtensionRef";
    apply(node.admin, &(route(&rules.join(", ").replace("{type: ExtensionRef", typed)) + zip));
    let web = Sidecar::start(&node, "web", "--upstream 0=api");
    let upstream = web.upstream("api");
    assert_eq!(await_status(upstream, "/fixed", 410).text(), "gone");
    let head = await_status(upstream, "/old/a?b", 200).text();
    assert!(head.starts_with("GET /head/a?b ") && head.contains(" /old/a?b\r\n"), "{head}");
    assert_eq!(await_status(upstream, "/status/404", 404).text(), "lost");
    assert!(await_status(upstream, "/files/a", 500).text().contains("path_not_allowed"));
    let mut client = HttpClient::connect(upstream);
    client.send("GET /bytes/100000 HTTP/1.1\r\nHost: api\r\nAccept-Encoding: gzip\r\n\r\n");
    assert_eq!(client.response().field("content-encoding"), Some("gzip"));
    client.send("POST /echo HTTP/1.1\r\nHost: api\r\nContent-Length: 2\r\n\r\nhi");
    assert_eq!(client.response().status, 413);
}
