//! HTTP and TCP through two sidecars, and from a node's routes to an instance.

use std::io::{BufRead, BufReader, ErrorKind, Read, Write};
use std::net::{Shutdown, TcpStream};
use std::process::Command;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, mpsc};
use std::thread::sleep;
use std::time::Duration;

use support::certificates::Authority;
use support::commands::{apply, must, run_with};
use support::http_client::{HttpClient, content};
use support::http_node::Folder;
use support::peer::free_address;
use support::sidecar::{LIMIT, Sidecar};
use support::{eventually, tcp_server, tools};

use super::{await_status, cluster, instance};

fn http_has_the_identity_of_its_caller(driver: &str) {
    let dir = Folder::new();
    let node = cluster(&dir, "home", &[]);
    // The caller starts first: its upstream appears later.
    let web = Sidecar::start(&node, "shop/web", &format!("--upstream 0=api --driver {driver}"));
    let log = dir.path("access.log");
    let flags = format!("--driver {driver} --access-log {}", log.display());
    let (_program, api) = instance(&node, "shop/api", &flags);
    let upstream = web.upstream("shop/api");
    await_status(upstream, "/head", 200);

    let mut client = HttpClient::connect(upstream);
    client.send(
        "GET /head HTTP/1.1\r\nHost: api\r\nX-Forwarded-For: 192.0.2.1\r\n\
         X-Forwarded-Client-Cert: URI=forged\r\nx_forwarded_client_cert: forged\r\n\r\n",
    );
    let head = client.response().text();
    let identity = "spiffe://home.test/ns/shop/sa/web";
    assert!(head.contains(&format!("X-Forwarded-Client-Cert: URI={identity}\r\n")), "{head}");
    assert!(head.contains("X-Forwarded-For: 192.0.2.1\r\n"), "{head}");
    assert!(!head.contains("forged") && !head.contains("X-Forwarded-Proto"), "{head}");
    assert_eq!(client.get("/bytes/3000000").body, content("/bytes/3000000", 3_000_000));
    eventually("the access log has the caller", LIMIT, || {
        std::fs::read_to_string(&log).is_ok_and(|text| text.contains(identity))
    });
    let pair = ["source=\"shop/web\"", "destination=\"shop/api\""];
    assert!(web.metric("corelane_sidecar_requests_total", &pair) >= 2.0);
    assert!(web.metric("corelane_sidecar_request_seconds_count", &pair) >= 2.0);
    assert!(
        must(node.admin, &["get", "service", "api", "-n", "shop", "-o", "yaml"]).contains("http")
    );

    // The inbound port serves neither plain clients nor TLS clients without a certificate.
    assert!(super::try_get(api.inbound(), "/head").is_none());
    let (name, port) = ("80.api.shop.svc.home.test", api.inbound().port());
    let mut curl = Command::new("curl");
    curl.args(["-sk", "--resolve", &format!("{name}:{port}:127.0.0.1")]);
    assert!(!tools::run(curl.arg(format!("https://{name}:{port}/head")), LIMIT).status.success());

    apply(
        node.admin,
        "apiVersion: gateway.networking.k8s.io/v1\nkind: HTTPRoute\nmetadata: {name: in, namespace: shop}\n\
         spec: {rules: [{backendRefs: [{name: api, port: 80}]}]}\n",
    );
    let head = await_status(node.http[0], "/head", 200).text();
    assert!(head.contains("URI=spiffe://home.test/ns/corelane/sa/gateway"), "{head}");
}

fn a_tcp_server_speaks_first_and_sees_half_closes(driver: &str) {
    let server = tcp_server::Server::start(|mut stream| {
        let mut received = Vec::new();
        if stream.write_all(b"hello").and_then(|()| stream.read_to_end(&mut received)).is_ok() {
            let _ = stream.write_all(format!("{} bytes", received.len()).as_bytes());
        }
    });
    let dir = Folder::new();
    let node = cluster(&dir, "home", &[]);
    let _db =
        Sidecar::start(&node, "db", &format!("--port 5432:{} --driver {driver}", server.at.port()));
    let web = Sidecar::start(&node, "web", &format!("--upstream 0=db:5432 --driver {driver}"));
    let greeting_by = |caller: &Sidecar| {
        let (mut stream, mut greeting) = (TcpStream::connect(caller.upstream("db")).ok()?, [0; 5]);
        stream.read_exact(&mut greeting).ok().map(|()| stream)
    };
    let greeted = || greeting_by(&web);
    eventually("the server speaks first", LIMIT, || greeted().is_some());
    let (mut stream, mut rest) = (greeted().expect("a greeting"), String::new());
    stream.write_all(&[7; 1 << 20]).expect("send");
    stream.shutdown(Shutdown::Write).expect("a half close");
    stream.read_to_string(&mut rest).expect("the response");
    assert_eq!(rest, "1048576 bytes");

    let policy = |workload: &str| {
        format!(
            "apiVersion: corelane.dev/v1\nkind: AccessPolicy\nmetadata: {{name: db}}\n\
             spec: {{targetRefs: [{{kind: Service, name: db}}], rules: [{{workloads: [{workload}]}}]}}\n"
        )
    };
    let [mut allowed, mut revoked] = [(); 2].map(|()| greeted().expect("a greeting"));
    let other = Sidecar::start(&node, "other", "--upstream 0=db:5432");
    eventually("another caller is allowed", LIMIT, || greeting_by(&other).is_some());
    apply(node.admin, &policy("web"));
    eventually("the policy refuses that caller", LIMIT, || greeting_by(&other).is_none());
    allowed.shutdown(Shutdown::Write).expect("a half close");
    assert_eq!(std::io::read_to_string(&mut allowed).expect("the response"), "0 bytes");

    apply(node.admin, &policy("other/web"));
    eventually("the policy refuses the caller", LIMIT, || greeted().is_none());
    revoked.set_read_timeout(Some(LIMIT * support::BUSY)).expect("a timeout");
    assert_eq!(revoked.read(&mut [0]).map_err(|it| it.kind()), Err(ErrorKind::ConnectionReset));
    apply(node.admin, &policy("web"));
    eventually("the policy allows the caller", LIMIT, || greeted().is_some());
}

fn an_http_server_decides_what_a_half_close_means(driver: &str) {
    let aborted = Arc::new(AtomicUsize::new(0));
    let (count, (on_request, requests)) = (aborted.clone(), mpsc::channel());
    // Except for `/ready`, the server reacts only to the client's EOF.
    let server = tcp_server::Server::start(move |mut stream| {
        let mut lines = BufReader::new(&stream).lines().map_while(Result::ok);
        let request = lines.next().unwrap_or_default();
        if request.starts_with("GET /ready ") {
            lines.find(String::is_empty);
            let _ = stream.write_all(b"HTTP/1.1 200 OK\r\nConnection: close\r\n\r\n");
            return;
        }
        if request.starts_with("GET ") {
            let _ = on_request.send(());
        }
        lines.for_each(drop);
        if request.starts_with("GET /late ") {
            let _ = stream.write_all(b"HTTP/1.1 200 OK\r\nContent-Length: 4\r\n\r\nlate");
        } else if request.starts_with("GET /abort ") {
            count.fetch_add(1, Ordering::SeqCst);
        }
    });
    let dir = Folder::new();
    let node = cluster(&dir, "home", &[]);
    let flags = format!("--port 80:{}/http --driver {driver}", server.at.port());
    let _api = Sidecar::start(&node, "api", &flags);
    let web = Sidecar::start(&node, "web", &format!("--upstream 0=api --driver {driver}"));
    await_status(web.upstream("api"), "/ready", 200);
    let [mut late, mut abort] = ["/late", "/abort"].map(|path| {
        let mut client = HttpClient::connect(web.upstream("api"));
        client.send(format!("GET {path} HTTP/1.1\r\nHost: api\r\n\r\n"));
        // A request that is still on its way 1 s after the half-close is aborted.
        eventually("the server has the request", LIMIT, || requests.try_recv().is_ok());
        client.stream.shutdown(Shutdown::Write).expect("a half close");
        client
    });
    assert_eq!(late.response().text(), "late");
    assert!(abort.try_answer(false).is_err(), "no sidecar reports a backend failure");
    assert_eq!(aborted.load(Ordering::SeqCst), 1, "the aborted request is not retried");
    await_status(web.upstream("api"), "/ready", 200);
}

fn a_half_closed_client_loses_no_data(driver: &str) {
    // More than the socket buffers of all hops hold.
    const LENGTH: usize = 48 << 20;
    let server = tcp_server::Server::start(|stream| {
        let mut reader = BufReader::new(&stream);
        let lines = reader.by_ref().lines().map_while(Result::ok);
        let head = lines.take_while(|line| !line.is_empty()).collect::<String>();
        if head.starts_with("GET /echo ") {
            sleep(Duration::from_secs(3));
            let head = b"HTTP/1.1 101 OK\r\nConnection: upgrade\r\nUpgrade: echo\r\n\r\n";
            let _ = std::io::copy(&mut head.chain(reader), &mut &stream);
            return;
        }
        let length = if head.starts_with("GET /large ") { LENGTH } else { 0 };
        let head =
            format!("HTTP/1.1 200 OK\r\nConnection: close\r\nContent-Length: {length}\r\n\r\n");
        let _ = (&stream).write_all(&[head.into_bytes(), vec![b'x'; length]].concat());
    });
    let dir = Folder::new();
    let node = cluster(&dir, "home", &[]);
    let flags = format!("--port 80:{}/http --driver {driver}", server.at.port());
    let _api = Sidecar::start(&node, "api", &flags);
    let web = Sidecar::start(&node, "web", &format!("--upstream 0=api --driver {driver}"));
    await_status(web.upstream("api"), "/ready", 200);
    let [mut large, mut echo] = [(); 2].map(|()| HttpClient::connect(web.upstream("api")));
    large.send("GET /large HTTP/1.1\r\nHost: api\r\n\r\n");
    assert_eq!(large.head().expect("a response").status, 200);
    echo.send(
        "GET /echo HTTP/1.1\r\nHost: api\r\nConnection: upgrade\r\nUpgrade: echo\r\n\r\nearly",
    );
    for client in [&large, &echo] {
        client.stream.shutdown(Shutdown::Write).expect("a half close");
    }
    // Longer than a gateway waits for a half-closed client to read.
    sleep(Duration::from_secs(8));
    assert_eq!(large.take(LENGTH).expect("the whole body").len(), LENGTH);
    assert_eq!(echo.head().expect("a response").status, 101);
    assert_eq!(echo.until_closed(LIMIT), b"early");
}

on_each_driver!(
    #[ignore = "ci: slow"]
    a_half_closed_client_loses_no_data,
    #[ignore = "ci: slow"]
    an_http_server_decides_what_a_half_close_means,
    http_has_the_identity_of_its_caller,
    a_tcp_server_speaks_first_and_sees_half_closes,
);

#[test]
#[ignore = "ci: slow"]
fn a_gateway_repeats_a_post_that_no_program_has_accepted() {
    let dir = Folder::new();
    let node = cluster(&dir, "home", &[]);
    let _running = instance(&node, "api", "");
    apply(
        node.admin,
        "apiVersion: gateway.networking.k8s.io/v1\nkind: HTTPRoute\nmetadata: {name: in}\n\
         spec: {rules: [{backendRefs: [{name: api, port: 80}]}]}\n---\n\
         apiVersion: corelane.dev/v1\nkind: TrafficPolicy\nmetadata: {name: api}\n\
         spec: {targetRefs: [{kind: Service, name: api}], healthCheck: {type: TCP, interval: 1h}}\n",
    );
    await_status(node.http[0], "/head", 200);
    let post = || {
        let mut client = HttpClient::connect(node.http[0]);
        client.send("POST /echo HTTP/1.1\r\nHost: api\r\nContent-Length: 2\r\n\r\nhi");
        client.response().text()
    };
    let program = tcp_server::Server::start(|mut stream| {
        let _ = stream.read(&mut [0]);
        let _ = stream
            .write_all(b"HTTP/1.1 200 OK\r\nConnection: close\r\nContent-Length: 2\r\n\r\nho");
        let _ = stream.read_to_end(&mut Vec::new());
    });
    let sidecar = Sidecar::start(&node, "api", &format!("--port 80:{}/http", program.at.port()));
    eventually("the second instance gets requests", LIMIT, || post() == "ho");
    drop(program);
    eventually("a request has tried the stopped program", LIMIT, || {
        assert_eq!(post(), "hi");
        sidecar.metric("corelane_http_errors_total", &["connect_failed"]) > 0.0
    });
}

#[test]
#[ignore = "ci: slow"]
fn tls_routes_pass_connections_through_by_their_server_name() {
    let (dir, authority) = (Folder::new(), Authority::new());
    let program = super::program();
    let backend = |name: &str| {
        let mut options = support::Options::default()
            .arg("--https")
            .arg("127.0.0.1:0")
            .arg("--resp-tls")
            .arg("off");
        options.args.extend(authority.issue(name, &format!("{name}.test")).flags());
        let node = support::Node::start_with(support::http_node::flags(options, &[program.addr]));
        let output = node.output();
        let line =
            output.lines().find_map(|it| it.strip_prefix("https listening on https://127.0.0.1:"));
        let documents = format!(
            "---\napiVersion: gateway.networking.k8s.io/v1\nkind: TLSRoute\nmetadata: {{name: {name}}}\n\
             spec: {{parentRefs: [{{name: tls}}], hostnames: [{name}.test], \
             rules: [{{backendRefs: [{{name: {name}, port: 443}}]}}]}}\n\
             ---\napiVersion: v1\nkind: Service\nmetadata: {{name: {name}}}\nspec: {{ports: [{{port: 443}}]}}\n\
             ---\napiVersion: discovery.k8s.io/v1\nkind: EndpointSlice\n\
             metadata: {{name: {name}, labels: {{kubernetes.io/service-name: {name}}}}}\n\
             addressType: IPv4\nendpoints: [{{addresses: [127.0.0.1]}}]\nports: [{{port: {}}}]\n",
            line.expect("its port")
        );
        (node, documents)
    };
    let (one, two) = (backend("one"), backend("two"));
    let node = cluster(&dir, "home", &[]);
    let mut port = 0;
    // Another process may take the free port first.
    eventually("the Gateway has its port", LIMIT, || {
        port = free_address().port();
        let gateway = format!(
            "apiVersion: gateway.networking.k8s.io/v1\nkind: Gateway\nmetadata: {{name: tls}}\n\
             spec: {{listeners: [{{name: tls, port: {port}, protocol: TLS, tls: {{mode: Passthrough}}}}]}}\n"
        );
        let message =
            run_with(node.admin, &["apply", "-f", "-"], &format!("{gateway}{}{}", one.1, two.1));
        assert!(message.good, "{message:?}");
        message.err.is_empty()
    });
    // curl verifies that each name has reached the backend with its certificate.
    let reaches = |name: &str| {
        let mut curl = Command::new("curl");
        curl.args(["-sf", "--resolve", &format!("{name}:{port}:127.0.0.1"), "--cacert"]);
        curl.arg(authority.file()).arg(format!("https://{name}:{port}/head"));
        tools::run(&mut curl, LIMIT).status.success()
    };
    eventually("both names are served", LIMIT, || reaches("one.test") && reaches("two.test"));
    assert!(!reaches("three.test"));
}

#[test]
#[ignore = "ci: slow"]
fn targets_and_large_heads_pass_unchanged() {
    let dir = Folder::new();
    let node = cluster(&dir, "home", &[]);
    let web = Sidecar::start(&node, "web", "--upstream 0=api");
    // Responds with the head of the request, whatever bytes that has.
    let program = tcp_server::Server::start(|mut stream| {
        let (mut head, mut byte) = (Vec::new(), [0]);
        while !head.ends_with(b"\r\n\r\n") && stream.read_exact(&mut byte).is_ok() {
            head.extend(byte);
        }
        let _ = stream.write_all(&[b"HTTP/1.1 200 OK\r\n\r\n", &head[..]].concat());
    });
    let _api = Sidecar::start(&node, "api", &format!("--port 80:{}/http", program.at.port()));
    let upstream = web.upstream("api");
    for target in ["/s?q=café", "/café", "/100%", "/a%2F..%2Fb", "/%7Ex", "/a/../c", "/..", "/a\\b"]
    {
        let head = await_status(upstream, target, 200).text();
        assert!(head.starts_with(&format!("GET {target} HTTP/1.1\r\n")), "{head}");
    }

    let long = format!("/?ids={}", "1,".repeat(20_000));
    await_status(upstream, &long, 414);
    apply(
        node.admin,
        "apiVersion: corelane.dev/v1\nkind: ProxySettings\nmetadata: {name: default}\n\
         spec: {maxHeadSize: 256kb}\n",
    );
    await_status(upstream, &long, 200);

    // With a policy on paths, the program must get the path that the policy has seen.
    apply(
        node.admin,
        "apiVersion: corelane.dev/v1\nkind: AccessPolicy\nmetadata: {name: api}\n\
         spec: {targetRefs: [{kind: Service, name: api}], rules: [{paths: [/public]}]}\n",
    );
    await_status(upstream, "/admin", 403);
    await_status(upstream, "/public/..%2Fadmin", 400);
    let head = await_status(upstream, "/admin/../public?q=café", 200).text();
    assert!(head.starts_with("GET /public?q=café HTTP/1.1\r\n"), "{head}");
}
