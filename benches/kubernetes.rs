//! Benchmarks the Helm chart's gateway with many routes: how soon traffic follows an EndpointSlice
//! change, and its memory use.
//!
//! `cargo bench --bench kubernetes` needs root. `--routes N`, `--endpoints N` and `--changes N`
//! after `--` set other sizes. Each route has its own Service and EndpointSlice.

#![forbid(unsafe_code)]

use std::io;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use support::http_client::HttpClient;
use support::http_server::{Line, ScriptRequest, Upstream};
use support::kubernetes::{ApiServer, Process, endpoint_slice};
use support::machines::{self, Machines};
use support::{eventually, quantile};

const BACKEND_PORTS: [u16; 2] = [3_001, 3_002];
const WRITERS: usize = 4;
const LIMIT: Duration = Duration::from_secs(100);
const POLL_PAUSE: Duration = Duration::from_micros(500);

struct Sizes {
    routes: usize,
    endpoints: usize,
    changes: usize,
}

fn main() {
    support::node::set_default_binary(env!("CARGO_BIN_EXE_corelane"));
    let args: Vec<String> = std::env::args().collect();
    // `cargo test --benches` only checks that this builds.
    if !args.iter().any(|arg| arg == "--bench") {
        return;
    }
    let size = |flag: &str, default: usize| {
        let value = args.iter().skip_while(|arg| *arg != flag).nth(1);
        value.map_or(default, |value| value.parse().expect("a number"))
    };
    let sizes = Sizes {
        routes: size("--routes", 5_000).max(2),
        endpoints: size("--endpoints", 20_000),
        changes: size("--changes", 300).max(1),
    };
    Machines::new(1).on(0, || measure(&sizes));
}

fn measure(sizes: &Sizes) {
    let api = ApiServer::start();
    let _backends = BACKEND_PORTS
        .map(|port| Upstream::with(SocketAddr::from(([0, 0, 0, 0], port)), respond_with_port));
    api.install_gateway_api(&["GatewayClass", "Gateway", "HTTPRoute"]);
    api.install_chart("corelane", &[]);
    create_objects(&api, sizes);
    let (container, start) = (api.container_of("corelane"), Instant::now());
    let gateway = api.run(&container).started();
    let local = |port| SocketAddr::from(([127, 0, 0, 1], port));
    eventually("the gateway is ready", LIMIT, || {
        support::http::get(local(9_903), "/readyz").0 == 200
    });
    println!(
        "{} routes, {} endpoints: ready after {:.2?}",
        sizes.routes,
        sizes.endpoints,
        start.elapsed()
    );
    // Status is written in the order of the names.
    let last = format!("shop/{}", name(sizes.routes - 1));
    eventually("all routes have a status", LIMIT, || {
        std::thread::sleep(Duration::from_millis(200));
        api.get("HTTPRoute", &last)["status"].is_object()
    });
    println!("status of all routes after {:.2?}", start.elapsed());

    let mut client = HttpClient::connect(local(80));
    let mut change = |port: u16| {
        std::thread::sleep(Duration::from_millis(50));
        let start = Instant::now();
        set_live_port(&api, port);
        let written = start.elapsed();
        loop {
            client.send(format!("GET / HTTP/1.1\r\nHost: {}.test\r\n\r\n", name(0)));
            if client.response().text() == port.to_string() {
                return (start.elapsed(), written);
            }
            assert!(start.elapsed() < LIMIT, "traffic does not follow");
            std::thread::sleep(POLL_PAUSE);
        }
    };
    let ports = BACKEND_PORTS.into_iter().cycle().skip(1).take(sizes.changes);
    let (followed, written): (Vec<_>, Vec<_>) = ports.map(&mut change).unzip();
    for (what, mut times) in
        [("until traffic follows", followed), ("until the API server responds", written)]
    {
        let [median, p99, max] = [0.5, 0.99, 1.0].map(|rank| quantile(&mut times, rank));
        println!("from sending a change {what}: p50 {median:.1?}, p99 {p99:.1?}, max {max:.1?}");
    }
    println!(
        "memory: {} MB resident, {} MB at the peak",
        megabytes(&gateway, "VmRSS:"),
        megabytes(&gateway, "VmHWM:")
    );
}

fn respond_with_port(line: &mut Line, _: &ScriptRequest) -> io::Result<bool> {
    let port = line.stream.local_addr()?.port();
    line.write(format!("HTTP/1.1 200 OK\r\nContent-Length: 4\r\n\r\n{port}")).map(|()| true)
}

fn name(route: usize) -> String {
    format!("app-{route:06}")
}

/// Points the first route's endpoint at `port`. Only that route gets requests, and only its
/// endpoint exists.
fn set_live_port(api: &ApiServer, port: u16) {
    let slice = endpoint_slice(&name(0), &[machines::address(0)], &format!("[{{port: {port}}}]"));
    api.apply("EndpointSlice", &format!("shop/{}", name(0)), &slice);
}

fn create_objects(api: &ApiServer, sizes: &Sizes) {
    api.apply("Namespace", "shop", "");
    api.apply(
        "Gateway",
        "shop/web",
        "spec: {gatewayClassName: corelane, listeners: [{name: http, port: 80, protocol: HTTP}]}",
    );
    let create = |route: usize| {
        let (name, id) = (name(route), format!("shop/{}", name(route)));
        let address = |n: usize| format!("10.{}.{}.{}", 128 + (n >> 16), (n >> 8) & 255, n & 255);
        let addresses: Vec<_> =
            (route..sizes.endpoints).step_by(sizes.routes).map(address).collect();
        api.apply("Service", &id, "spec: {clusterIP: None, ports: [{port: 80}]}");
        api.apply("EndpointSlice", &id, &endpoint_slice(&name, &addresses, "[{port: 8000}]"));
        let rules = format!("rules: [{{backendRefs: [{{name: {name}, port: 80}}]}}]");
        api.apply(
            "HTTPRoute",
            &id,
            &format!("spec: {{parentRefs: [{{name: web}}], hostnames: [{name}.test], {rules}}}"),
        );
    };
    std::thread::scope(|scope| {
        for writer in 0..WRITERS {
            scope.spawn(move || (writer..sizes.routes).step_by(WRITERS).for_each(create));
        }
    });
    set_live_port(api, BACKEND_PORTS[0]);
}

fn megabytes(process: &Process, field: &str) -> u64 {
    let status =
        std::fs::read_to_string(format!("/proc/{}/status", process.pid())).expect("the status");
    let value = status.lines().find_map(|line| line.strip_prefix(field)).expect("the field");
    value.trim_end_matches("kB").trim().parse::<u64>().expect("a number") * 1_024 / 1_000_000
}
