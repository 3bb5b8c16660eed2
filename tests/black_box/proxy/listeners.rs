//! HTTP listeners: the default one, those of Gateways, port conflicts, and backends that loop back
//! to the node.

use std::io::ErrorKind;
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::sync::atomic::Ordering;
use std::time::Duration;

use support::commands::apply;
use support::http_client::HttpClient;
use support::http_node::{Folder, configured, counter, flags, manifests, open_files, reload};
use support::http_server::Upstream;
use support::peer::{free_address, stop_listening};
use support::rejection::{refused, serve};
use support::{Node, Options, eventually, tools};

fn free_port() -> u16 {
    free_address().port()
}

/// Returns a Gateway that listens on `port`. One named `default` gets the routes without
/// `parentRefs`.
fn gateway(name: &str, port: u16) -> String {
    format!(
        "apiVersion: gateway.networking.k8s.io/v1\nkind: Gateway\nmetadata: {{name: {name}}}\n\
         spec: {{listeners: [{{name: web, port: {port}, protocol: HTTP}}]}}\n"
    )
}

fn status(node: &Node, n: usize) -> u16 {
    HttpClient::connect(node.http[n]).get("/bytes/10").status
}

/// A Gateway on the `--http` port shares that socket, which stays open across reloads.
fn a_gateway_on_the_port_of_the_flag(driver: &str) {
    let (upstream, dir) = (Upstream::start(), Folder::new());
    let port = free_port();
    let with = manifests(&[upstream.addr], "", &gateway("default", port));
    let without = manifests(&[upstream.addr], "", "");
    for (first, then) in [(&with, &without), (&without, &with)] {
        let file = dir.write("config.yaml", first);
        let options = Options::driver(driver).arg("--http").arg(format!("127.0.0.1:{port}"));
        let node = Node::start_with(configured(options.arg("--shards").arg("2"), &file));
        assert_eq!(node.http, [SocketAddr::from(([127, 0, 0, 1], port))], "{}", node.output());
        assert_eq!(status(&node, 0), 200);
        dir.write("config.yaml", then);
        assert!(reload(&node), "{}", node.output());
        assert_eq!(status(&node, 0), 200, "the same socket");
        dir.write("config.yaml", first);
        assert!(reload(&node), "{}", node.output());
        assert_eq!(status(&node, 0), 200, "and back");
        drop(node);
        await_closed(port);
    }
}

/// With a Gateway on another port, the default listener stays open but has no routes.
fn a_gateway_on_another_port(driver: &str) {
    let (upstream, dir) = (Upstream::start(), Folder::new());
    let text = manifests(&[upstream.addr], "", &gateway("default", free_port()));
    let file = dir.write("config.yaml", &text);
    let node = Node::start_with(configured(Options::driver(driver), &file));
    assert_eq!(node.http.len(), 2, "{}", node.output());
    assert_eq!((status(&node, 0), status(&node, 1)), (404, 200));
}

/// If two flags, or a flag and a Gateway, use the same port, the error names both.
fn a_port_conflict_names_both_users(driver: &str) {
    let dir = Folder::new();
    let [port, other] = [free_port(), free_port()];
    let at = format!("127.0.0.1:{port}");
    let everywhere = format!("0.0.0.0:{port}");
    let file = dir.write("config.yaml", &gateway("web", port)).display().to_string();
    let elsewhere = format!("127.0.0.1:{other}");
    for (args, names) in [
        (["--http", &at, "--admin", &at], ["--http", "--admin"]),
        (["--http", &at, "--resp", &at], ["--http", "--resp"]),
        (["--http", &everywhere, "--admin", &at], ["--http", "--admin"]),
        (["--resp", &at, "--admin", &at], ["--resp", "--admin"]),
        (["--http", &at, "--cluster", &at], ["--http", "--cluster"]),
        (["--resp", &at, "--config", &file], ["Gateway", "--resp"]),
        (["--admin", &at, "--config", &file], ["Gateway", "--admin"]),
    ] {
        let line = refused(&mut serve(driver, &args));
        for name in names {
            assert!(line.contains(name) && line.contains(&at), "{name}: {line}");
        }
        assert!(!line.contains("stop the program"), "which is this one: {line}");
    }
    // A port held by another program gets a different message.
    let taken = TcpListener::bind(&at).expect("bind");
    let args = ["--http", &elsewhere, "--config", &file, "--shards", "2"];
    let line = refused(&mut serve(driver, &args));
    assert!(line.contains("Gateway") && line.contains("stop the program"), "{line}");
    let line = refused(&mut serve(driver, &["--http", &at, "--shards", "2"]));
    assert!(line.contains("--http") && line.contains("stop the program"), "{line}");
    drop(taken);
}

/// A backend address that belongs to the node itself is rejected, since requests would loop.
fn a_backend_that_loops_to_the_node(driver: &str) {
    let port = free_port();
    let at = format!("127.0.0.1:{port}");
    let backend = format!("http://{at}");
    for listen in [at.clone(), format!("0.0.0.0:{port}"), format!("[::]:{port}")] {
        let line = refused(&mut serve(driver, &["--http", &listen, "--proxy", &backend]));
        assert!(line.contains(&format!("--proxy {backend}")), "which flag: {line}");
        assert!(line.contains(&listen), "which listener: {line}");
    }
    let other = format!("/api=http://127.0.0.9:{port}");
    let everywhere = format!("0.0.0.0:{port}");
    refused(&mut serve(driver, &["--http", &everywhere, "--proxy", &other]));
    let nowhere = format!("http://0.0.0.0:{port}");
    refused(&mut serve(driver, &["--http", &at, "--proxy", &nowhere]));

    // The same port on another address is a valid backend.
    let upstream = Upstream::with(([127, 0, 0, 9], port).into(), support::http_server::site);
    let options = Options::driver(driver).arg("--http").arg(&at);
    let node = Node::start_with(flags(options, &[upstream.addr]));
    assert_eq!(status(&node, 0), 200);
}

/// A looping backend in a file is reported with its position, also for a Gateway's port and on
/// SIGHUP.
fn a_looping_backend_in_a_file(driver: &str) {
    let (upstream, dir) = (Upstream::start(), Folder::new());
    let [port, web] = [free_port(), free_port()];
    let at = |port: u16| SocketAddr::from(([127, 0, 0, 1], port));
    let gateway = gateway("default", web);
    let good = manifests(&[upstream.addr], "", &gateway);
    let options = Options::driver(driver).arg("--http").arg(at(port).to_string());
    let file = dir.write("config.yaml", &good);
    let node = Node::start_with(configured(options.clone(), &file));
    let line = good.lines().position(|line| line.contains("EndpointSlice")).expect("it") + 5;
    for own in [port, web] {
        let bad = manifests(&[at(own)], "", &gateway);
        dir.write("config.yaml", &bad);
        let log = node.output().len();
        assert!(!reload(&node), "it is refused");
        let log = node.output()[log..].to_owned();
        let place = format!("{}:{line}:", file.display());
        assert!(log.contains(&place), "{place} is not in: {log}");
        assert!(
            log.contains(&at(own).to_string()) && log.contains("is an address of this node"),
            "{log}"
        );
        assert_eq!(status(&node, 1), 200, "what there was goes on");
    }
    drop(node);
    await_closed(port);
    await_closed(web);
    let Err(log) = Node::try_start(configured(options, &file)) else { panic!("it must not start") };
    assert!(log.contains(&format!("{}:{line}:", file.display())), "{log}");
}

/// Returns manifests with a Gateway on each of `ports`, and a route from them to `upstream`.
fn on_ports(upstream: SocketAddr, ports: &[u16]) -> String {
    let gateway = |port: &u16| gateway(&format!("port-{port}"), *port);
    let parents = ports.iter().map(|port| format!("{{name: port-{port}}}")).collect::<Vec<_>>();
    let parents = format!("  parentRefs: [{}]\n", parents.join(", "));
    let gateways = ports.iter().map(gateway).collect::<Vec<_>>().join("---\n");
    manifests(&[upstream], &parents, &gateways)
}

fn answered(at: SocketAddr) -> u16 {
    HttpClient::connect(at).get("/bytes/10").status
}

fn is_refused(at: SocketAddr) -> bool {
    matches!(TcpStream::connect(at), Err(error) if error.kind() == ErrorKind::ConnectionRefused)
}

/// Waits until a killed node has released a port. With io_uring, the kernel closes listeners some
/// time after the process has exited, which can outlast the next node's bind retries.
#[track_caller]
pub(super) fn await_closed(port: u16) {
    let at = SocketAddr::from(([127, 0, 0, 1], port));
    eventually("the port is closed", Duration::from_secs(10), || is_refused(at));
}

/// SIGHUP opens and closes Gateway ports. An unavailable port fails the whole reload, and clients
/// on other ports are unaffected.
fn gateways_come_and_go(driver: &str) {
    let (upstream, dir) = (Upstream::start(), Folder::new());
    let [a, b] = [free_port(), free_port()];
    let [at_a, at_b] = [a, b].map(|port| SocketAddr::from(([127, 0, 0, 1], port)));
    let file = dir.write("config.yaml", &on_ports(upstream.addr, &[a]));
    let options = Options::driver(driver).arg("--shards").arg("2");
    let node = Node::start_with(configured(options, &file));
    let serve_on = |ports: &[u16]| {
        dir.write("config.yaml", &on_ports(upstream.addr, ports));
        let log = node.output().len();
        let outcome = reload(&node);
        (outcome, node.output()[log..].to_owned())
    };
    assert_eq!((answered(at_a), is_refused(at_b)), (200, true));
    // Count descriptors other than client and backend connections. The gauge may briefly be ahead.
    let own_files = || open_files(&node) as u64 - counter(&node, "corelane_http_connections", &[]);
    let mut files = own_files();
    eventually("what is open settles", Duration::from_secs(10), || {
        std::mem::replace(&mut files, own_files()) == files
    });

    let steady = std::sync::atomic::AtomicBool::new(true);
    std::thread::scope(|scope| {
        let others = scope.spawn(|| {
            let (mut kept, mut request_count) = (HttpClient::connect(at_a), 0);
            while steady.load(Ordering::Relaxed) {
                assert_eq!((kept.get("/bytes/10").status, answered(at_a)), (200, 200));
                request_count += 1;
            }
            request_count
        });
        let _end = OnDrop(|| steady.store(false, Ordering::Relaxed));
        for _ in 0..3 {
            let (taken, log) = serve_on(&[a, b]);
            assert!(taken && log.contains(&format!("http listening on http://{at_b}")), "{log}");
            let mut client = HttpClient::connect(at_b);
            assert_eq!(client.get("/bytes/10").status, 200);

            let mut late = HttpClient::connect(at_b);
            assert_eq!(late.get("/bytes/10").status, 200);

            let (taken, log) = serve_on(&[a]);
            assert!(taken && log.contains(&format!("no more on http://{at_b}")), "{log}");
            assert!(is_refused(at_b));
            let response = client.get("/bytes/10");
            assert!(response.status == 404 && response.closes(), "it is let go: {}", response.head);

            let (taken, log) = serve_on(&[a, b, node.resp.port()]);
            assert!(!taken && log.contains("--resp listens on"), "{log}");
            assert_eq!((answered(at_a), is_refused(at_b)), (200, true), "as it was");

            let other = TcpListener::bind(at_b).expect("the port is free");
            let (taken, log) = serve_on(&[a, b]);
            assert!(!taken && log.contains("Gateway") && log.contains("stop the program"), "{log}");
            stop_listening(&other);
            drop(other);

            let (taken, log) = serve_on(&[a, b]);
            assert!(taken, "{log}");
            assert_eq!(late.get("/bytes/10").status, 200, "who has waited is served again");
            assert!(serve_on(&[a]).0);
        }
        assert!(serve_on(&[a]).0);
        steady.store(false, Ordering::Relaxed);
        assert!(others.join().expect("served all the time") > 10);
    });
    eventually("sockets are closed", Duration::from_secs(10), || own_files() == files);
}

/// The startup output does not suggest a request to a port that another program holds.
#[test]
#[ignore = "ci: slow"]
fn startup_suggests_no_request_to_a_port_in_use() {
    let (upstream, dir) = (Upstream::start(), Folder::new());
    let at = free_address();
    let data = dir.path("data").display().to_string();
    let start = || Node::start_with(Options::driver("epoll").arg("--data-dir").arg(&data));
    let node = start();
    apply(node.admin, &manifests(&[upstream.addr], "", &gateway("default", at.port())));
    drop(node);
    let command = format!("http://{at}/\n");
    let message = start().output();
    assert!(message.contains(&command), "{message}");
    let _other = TcpListener::bind(at).expect("the port is free");
    let node = start();
    eventually("the conflict is logged", Duration::from_secs(10), || {
        node.output().contains("the port is in use")
    });
    assert!(!node.output().contains(&command), "{}", node.output());
}

/// Calls a function on drop, including during a panic.
struct OnDrop<F: Fn()>(F);

impl<F: Fn()> Drop for OnDrop<F> {
    fn drop(&mut self) {
        (self.0)();
    }
}

alone_on_each_driver!(default_ports, on_default_ports);

/// Without `--http`, a Gateway can take port 8080, and the node starts even if another program has
/// it. Also checks loop detection for a non-loopback local address.
fn on_default_ports(driver: &str) {
    let (upstream, dir) = (Upstream::start(), Folder::new());
    let options = || Options { default_http: true, ..Options::driver(driver) };
    let text = manifests(&[upstream.addr], "", &gateway("default", 8_080));
    let file = dir.write("config.yaml", &text);
    let node = Node::start_with(configured(options(), &file));
    assert_eq!(node.http, [SocketAddr::from(([127, 0, 0, 1], 8_080))], "{}", node.output());
    assert_eq!(status(&node, 0), 200);
    drop(node);

    let mut taken = None;
    eventually("the port is free again", Duration::from_secs(5), || {
        taken = TcpListener::bind("127.0.0.1:8080").ok();
        taken.is_some()
    });
    let text = manifests(&[upstream.addr], "", &gateway("default", 8_000));
    dir.write("config.yaml", &text);
    let node = Node::start_with(configured(options(), &file));
    assert_eq!(node.http, [SocketAddr::from(([127, 0, 0, 1], 8_000))], "{}", node.output());
    assert!(node.output().contains("no http port: "), "it says so: {}", node.output());
    assert_eq!(status(&node, 0), 200);

    drop((node, taken));
    await_closed(8_000);

    let backend = format!("http://{}:8000", tools::OWN_ADDRESS);
    for everywhere in ["0.0.0.0:8000", "[::]:8000"] {
        let options = options().arg("--http").arg(everywhere).arg("--proxy").arg(&backend);
        let Err(message) = Node::try_start(options) else { panic!("it must not start") };
        assert!(
            message.contains(&backend) && message.contains("is an address of this node"),
            "{message}"
        );
    }
}

on_each_driver!(
    #[ignore = "ci: slow"]
    a_gateway_on_the_port_of_the_flag,
    a_gateway_on_another_port,
    a_port_conflict_names_both_users,
    #[ignore = "ci: needs IPv6"]
    a_backend_that_loops_to_the_node,
    a_looping_backend_in_a_file,
    #[ignore = "ci: slow"]
    gateways_come_and_go,
    #[ignore = "ci: needs root"]
    default_ports,
);
