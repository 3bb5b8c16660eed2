//! Lifecycle tests of the Helm chart's gateway: installation, invalid objects, an outage of the API
//! server, and a second replica.

use std::net::{SocketAddr, TcpListener};

use rustix::process::Signal;
use serde_json::json;
use support::kubernetes::{ApiServer, LIMIT, SYSTEM};
use support::machines::Machines;
use support::{commands, http, tools};

use super::{HEALTH_PORT, add_service, await_outcome, get, on_machine, outcome, start_backends};

const ROUTE_WORKS: &str = "web.Accepted=True web.ResolvedRefs=True";

fn proxy() -> SocketAddr {
    on_machine(0, 80)
}

fn add_route(api: &ApiServer, name: &str, rule: &str) {
    let spec = format!(
        "spec: {{parentRefs: [{{name: web}}], hostnames: [{name}.test], rules: [{{{rule}}}]}}"
    );
    api.apply("HTTPRoute", &format!("shop/{name}"), &spec);
}

#[test]
#[ignore = "ci: needs root"]
fn the_chart_serves_gateways_through_faults() {
    let machines = Machines::new(2);
    machines.on(0, || {
        let (mut api, _backends) = (ApiServer::start(), start_backends());
        api.install_gateway_api(&["GatewayClass", "Gateway", "HTTPRoute"]);
        api.install_chart("corelane", &[]);
        let container = api.container_of("corelane");
        let first = api.run(&container).started();
        serves_a_route(&api);
        has_few_rights(&api);
        follows_endpoints_without_compiling(&api);
        isolates_invalid_objects(&api);
        applies_filters(&api);
        applies_policies(&api);
        authenticates(&api);
        opens_a_port_once_it_is_free(&api);

        first.signal(Signal::HUP);
        api.stop();
        let second = machines.on(1, || api.run(&container).started());
        support::eventually("the outage is noticed", LIMIT, || {
            metric("kubernetes_errors_total") > 0
        });
        assert_eq!(outcome(&get(proxy(), "cart.test/", &[])), "b");
        assert_eq!(http::get(on_machine(0, HEALTH_PORT), "/readyz").0, 200);
        assert_eq!(http::get(on_machine(1, HEALTH_PORT), "/readyz").0, 503);

        api.resume();
        add_service(&api, "shop", "cart", "c");
        for machine in 0..2 {
            await_outcome(on_machine(machine, 80), "cart.test/", "c");
            await_outcome(on_machine(machine, HEALTH_PORT), "pod/readyz", "200");
        }
        first.terminate();
        add_route(&api, "late", "backendRefs: [{name: cart, port: 80}]");
        api.wait_for("HTTPRoute", "shop/late", ROUTE_WORKS);
        api.delete("Gateway", "shop/web");
        api.wait_for("HTTPRoute", "shop/late", "parts=0");
        await_outcome(on_machine(1, 80), "late.test/", "ConnectionRefused");
        second.terminate();
    });
}

#[test]
#[ignore = "all: needs root"]
fn the_gateway_keeps_no_values_of_opaque_secrets() {
    const SECRETS: usize = 100;
    const VALUE_BYTES: usize = 500_000;

    let machines = Machines::new(1);
    machines.on(0, || {
        let api = ApiServer::start();
        let _backends = start_backends();
        api.install_gateway_api(&["GatewayClass", "Gateway", "HTTPRoute"]);
        api.install_chart("corelane", &[]);
        let gateway = api.run(&api.container_of("corelane")).started();
        serves_a_route(&api);
        add_service(&api, "shop", "cart", "b");
        await_outcome(proxy(), "cart.test/", "b");
        let before = gateway.anonymous_bytes();

        let entries = format!("stringData: {{password: {}}}", "x".repeat(VALUE_BYTES));
        for number in 0..SECRETS {
            api.apply("Secret", &format!("shop/unrelated-{number}"), &entries);
        }

        // The gateway gets the Secrets in order, so it has seen all once it knows a later one.
        authenticates(&api);

        let growth = gateway.anonymous_bytes().saturating_sub(before);
        assert!(growth < (SECRETS * VALUE_BYTES / 2) as u64, "it has grown by {growth} bytes");
    });
}

fn metric(name: &str) -> u64 {
    let page = http::get(on_machine(0, HEALTH_PORT), "/metrics").2;
    let value = page.lines().find_map(|line| line.strip_prefix(&format!("corelane_{name} ")));
    value.expect("the metric").parse().expect("a number")
}

fn serves_a_route(api: &ApiServer) {
    await_outcome(on_machine(0, HEALTH_PORT), "pod/readyz", "200");
    api.wait_for("GatewayClass", "corelane", "Accepted=True");
    api.apply("Namespace", "shop", "");
    add_service(api, "shop", "cart", "a");
    let listeners = "listeners: [{name: http, port: 80, protocol: HTTP}]";
    api.apply("Gateway", "shop/web", &format!("spec: {{gatewayClassName: corelane, {listeners}}}"));
    add_route(api, "cart", "backendRefs: [{name: cart, port: 80}]");
    let balancer = json!({"loadBalancer": {"ingress": [{"ip": "192.0.2.1"}]}});
    api.set_status("Service", &format!("{SYSTEM}/corelane"), &balancer);
    api.wait_for(
        "Gateway",
        "shop/web",
        "Accepted=True Programmed=True address=192.0.2.1 http.routes=1",
    );
    api.wait_for("HTTPRoute", "shop/cart", ROUTE_WORKS);
    await_outcome(proxy(), "cart.test/", "a");
}

fn has_few_rights(api: &ApiServer) {
    for action in
        ["create secrets", "patch gateways", "patch services", "list pods", "patch leases/other"]
    {
        let mut kubectl = api.client("kubectl");
        kubectl.args(["auth", "can-i", "-n", SYSTEM]).args(action.split(' '));
        kubectl.arg(format!("--as=system:serviceaccount:{SYSTEM}:corelane"));
        assert_eq!(tools::run(&mut kubectl, LIMIT).stdout, b"no\n", "{action}");
    }
    assert_eq!(http::get(on_machine(0, HEALTH_PORT), "/config").0, 404);
    let admin = SocketAddr::from(([127, 0, 0, 1], 9_901));
    assert!(commands::must(admin, &["get", "httproutes", "-n", "shop"]).contains("cart"));
}

fn follows_endpoints_without_compiling(api: &ApiServer) {
    let generation = metric("config_generation");
    add_service(api, "shop", "cart", "b");
    await_outcome(proxy(), "cart.test/", "b");
    assert_eq!(metric("config_generation"), generation);
}

fn isolates_invalid_objects(api: &ApiServer) {
    add_route(api, "pattern", "matches: [{path: {type: RegularExpression, value: '('}}]");
    add_route(api, "dangling", "backendRefs: [{name: later, port: 80}]");
    api.wait_for("HTTPRoute", "shop/pattern", "web.Accepted=False:UnsupportedValue");
    api.wait_for(
        "HTTPRoute",
        "shop/dangling",
        "web.Accepted=True web.ResolvedRefs=False:BackendNotFound",
    );
    for (url, expected) in
        [("pattern.test/", "404"), ("dangling.test/", "500"), ("cart.test/", "b")]
    {
        assert_eq!(outcome(&get(proxy(), url, &[])), expected, "{url}");
    }
    add_service(api, "shop", "later", "a");
    await_outcome(proxy(), "dangling.test/", "a");
}

fn applies_filters(api: &ApiServer) {
    let reference = "{group: corelane.dev, kind: HTTPFilter, name: teapot}";
    add_route(api, "tea", &format!("filters: [{{type: ExtensionRef, extensionRef: {reference}}}]"));
    api.wait_for("HTTPRoute", "shop/tea", "web.ResolvedRefs=False:FilterNotFound");
    await_outcome(proxy(), "tea.test/", "500");
    let filter = |status| format!("spec: {{type: DirectResponse, directResponse: {{{status}}}}}");
    api.apply("HTTPFilter", "shop/teapot", &filter("status: 418"));
    api.wait_for("HTTPRoute", "shop/tea", "web.ResolvedRefs=True");
    await_outcome(proxy(), "tea.test/", "418");
    api.apply("HTTPFilter", "shop/teapot", "spec: {type: Enqueue, enqueue: {job: events}}");
    api.wait_for("HTTPRoute", "shop/tea", "web.Accepted=False:UnsupportedValue");
    api.apply("HTTPFilter", "shop/teapot", &filter("status: tea"));
    api.wait_for("HTTPRoute", "shop/tea", "web.ResolvedRefs=False:InvalidFilter");
    await_outcome(proxy(), "tea.test/", "500");
    api.delete("HTTPRoute", "shop/tea");
}

fn applies_policies(api: &ApiServer) {
    let target = "targetRefs: [{kind: HTTPRoute, name: dangling}]";
    api.apply("AccessPolicy", "shop/typo", &format!("spec: {{{target}, defaultAction: Alow}}"));
    api.wait_for("AccessPolicy", "shop/typo", "Accepted=False:Invalid");
    assert_eq!(outcome(&get(proxy(), "dangling.test/", &[])), "403");
    api.delete("AccessPolicy", "shop/typo");
    let limits = "limits: [{name: daily, rate: 1, period: 24h, burst: 1}]";
    api.apply("RateLimitPolicy", "shop/daily", &format!("spec: {{{target}, {limits}}}"));
    api.wait_for("RateLimitPolicy", "shop/daily", "Accepted=True");
    await_outcome(proxy(), "dangling.test/", "429");
    api.apply("ProxySettings", &format!("{SYSTEM}/default"), "spec: {responseTimeout: 5m}");
    api.wait_for("ProxySettings", &format!("{SYSTEM}/default"), "Accepted=True");
    assert_eq!(outcome(&get(proxy(), "cart.test/", &[])), "b");
}

/// A Gateway's port is opened once it is free. The CRD of the route is installed while the
/// controller runs.
fn opens_a_port_once_it_is_free(api: &ApiServer) {
    let other_program = TcpListener::bind(on_machine(0, 5_432)).expect("a free port");
    api.install_gateway_api(&["TCPRoute"]);
    let listeners = "listeners: [{name: tcp, port: 5432, protocol: TCP}]";
    api.apply("Gateway", "shop/raw", &format!("spec: {{gatewayClassName: corelane, {listeners}}}"));
    let rules = "rules: [{backendRefs: [{name: cart, port: 80}]}]";
    api.apply("TCPRoute", "shop/raw", &format!("spec: {{parentRefs: [{{name: raw}}], {rules}}}"));
    api.wait_for("Gateway", "shop/raw", "tcp.Accepted=False:PortUnavailable tcp.routes=1");
    drop(other_program);
    api.wait_for("Gateway", "shop/raw", "tcp.Programmed=True");
    await_outcome(on_machine(0, 5_432), "any/", "b");
}

fn authenticates(api: &ApiServer) {
    let with_key =
        |key: &str| outcome(&get(proxy(), "cart.test/", &[&format!("X-Api-Key: {key}")]));
    let policy =
        |method: &str| format!("spec: {{targetRefs: [{{kind: Gateway, name: web}}], {method}}}");
    api.apply("AuthPolicy", "shop/keys", &policy("apiKey: {secretRef: {name: keys}}"));
    api.wait_for("AuthPolicy", "shop/keys", "Accepted=False:InvalidSecret");
    assert_eq!(with_key("one"), "401");
    api.apply("Secret", "shop/keys", "stringData: {alice: one}");
    api.wait_for("AuthPolicy", "shop/keys", "Accepted=True");
    assert_eq!([with_key("one"), with_key("two")], ["b", "401"]);
    api.apply("Secret", "shop/keys", "stringData: {alice: two}");
    support::eventually("the key is replaced", LIMIT, || with_key("one") == "401");
    api.apply("AuthPolicy", "shop/keys", &policy("apiKey: {secretRef: {nmae: keys}}"));
    api.wait_for("AuthPolicy", "shop/keys", "Accepted=False:Invalid");
    await_outcome(proxy(), "cart.test/", "403");
    api.delete("AuthPolicy", "shop/keys");
    await_outcome(proxy(), "cart.test/", "b");
}
