//! Long connections, failing ports and shutdowns on real sockets. `tests/sim/transparency` has the
//! seeded comparison with a direct connection.

use std::io::{self, Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};

use rustix::process::Signal;
use support::eventually;
use support::held_port::HeldPort;
use support::http_client::{HttpClient, content};
use support::http_node::Folder;
use support::http_server::{Line, ScriptRequest, Upstream, site};
use support::sidecar::{LIMIT, Sidecar, instances};

use super::{
    apply_policy, await_status, cluster, echo_tunnel, echoes, instance, open_tunnel, try_get,
};

fn tunnel_program() -> Upstream {
    Upstream::with(([127, 0, 0, 1], 0).into(), echo_tunnel)
}

#[test]
#[ignore = "ci: slow"]
fn data_outlasts_the_end_of_both_sides() {
    let dir = Folder::new();
    let node = cluster(&dir, "home", &[]);
    let listener = TcpListener::bind("127.0.0.1:0").expect("listen");
    let port = listener.local_addr().expect("an address").port();
    let _api = Sidecar::start(&node, "api", &format!("--port 80:{port}"));
    let web = Sidecar::start(&node, "web", "--upstream 0=api");

    let data = content("tail", 300_000);
    let sent = data.clone();
    let mut consumer = TcpStream::connect(web.upstream("api")).expect("connect");
    consumer.set_read_timeout(Some(LIMIT * support::BUSY)).expect("a timeout");
    consumer.write_all(b"?").and_then(|()| consumer.shutdown(Shutdown::Write)).expect("a request");

    // The health checks connect, too, but send nothing.
    let mut connections = listener.incoming().flatten();
    let mut producer = connections
        .find(|mut it| io::copy(&mut it, &mut io::sink()).is_ok_and(|len| len == 1))
        .expect("the consumer's connection");
    let writer = std::thread::spawn(move || producer.write_all(&sent));

    let mut received = Vec::new();
    consumer.read_to_end(&mut received).expect("an orderly end");
    assert!(received == data, "{} bytes", received.len());
    writer.join().expect("the producer").expect("a write");

    eventually("the relay is closed", LIMIT, || web.metric("corelane_tcp_connections", &[]) == 0.0);
}

#[test]
#[ignore = "ci: slow"]
fn a_changed_policy_ends_only_the_streams_that_it_denies() {
    let dir = Folder::new();
    let node = cluster(&dir, "home", &[]);
    let program = tunnel_program();
    let api = Sidecar::start(&node, "api", &format!("--port 80:{}/http", program.addr.port()));
    let [web, shop] = ["web", "shop"].map(|name| Sidecar::start(&node, name, "--upstream 0=api"));
    let [mut denied, mut allowed] = [&web, &shop].map(|it| open_tunnel(it.upstream("api")));
    assert!(echoes(&mut denied));

    apply_policy(&node, &api, "AccessPolicy", "rules: [{workloads: [shop], paths: [/tunnel]}]");
    await_status(web.upstream("api"), "/bytes/1", 403);

    assert!(!echoes(&mut denied));
    assert!(echoes(&mut allowed));
}

#[test]
#[ignore = "ci: slow"]
fn a_request_that_loses_its_connection_is_repeated_once() {
    fn crash(_: &mut Line, _: &ScriptRequest) -> io::Result<bool> {
        Ok(false)
    }

    let dir = Folder::new();
    let node = cluster(&dir, "home", &[]);
    let programs = [(); 3].map(|()| Upstream::with(([127, 0, 0, 1], 0).into(), crash));
    let _sidecars = (programs.each_ref())
        .map(|it| Sidecar::start(&node, "api", &format!("--port 80:{}/http", it.addr.port())));
    let web = Sidecar::start(&node, "web", "--upstream 0=api");

    let response = HttpClient::connect(web.upstream("api")).get("/");
    assert_eq!((response.status, response.field("proxy-status")), (502, None));
    assert_eq!(programs.iter().map(Upstream::requests).sum::<u64>(), 2);
}

#[test]
#[ignore = "ci: slow"]
fn a_health_check_takes_only_its_own_port_down() {
    fn unhealthy(line: &mut Line, request: &ScriptRequest) -> io::Result<bool> {
        match request.target.as_str() {
            "/healthz" => line.write("HTTP/1.1 500 X\r\nContent-Length: 0\r\n\r\n").map(|()| true),
            _ => site(line, request),
        }
    }

    let dir = Folder::new();
    let node = cluster(&dir, "home", &[]);
    let ports = [(); 2].map(|()| HeldPort::new());
    let _programs = ports.each_ref().map(|port| Upstream::on(port.listen(), unhealthy));
    let [first, second] = ports.each_ref().map(|port| port.addr.port());
    let api =
        Sidecar::start(&node, "api", &format!("--port 80:{first}/http --port 90:{second}/http"));
    let [to_first, to_second] =
        [80, 90].map(|port| Sidecar::start(&node, "web", &format!("--upstream 0=api:{port}")));

    let check = "healthCheck: {path: /healthz, port: 90, interval: 100ms, timeout: 1m}";
    apply_policy(&node, &api, "TrafficPolicy", check);

    await_status(to_second.upstream("api"), "/bytes/1", 503);
    await_status(to_first.upstream("api"), "/bytes/1", 200);
    assert_eq!(support::http::get(api.admin(), "/readyz").0, 503);
}

#[test]
#[ignore = "ci: slow"]
fn outbound_calls_work_until_the_last_inbound_stream_ends() {
    let dir = Folder::new();
    let node = cluster(&dir, "home", &[]);
    let _db = instance(&node, "db", "");
    let program = tunnel_program();
    let flags =
        format!("--port 80:{}/http --upstream 0=db --drain-timeout 1h", program.addr.port());
    let mut api = Sidecar::start(&node, "api", &flags);
    let web = Sidecar::start(&node, "web", "--upstream 0=api");
    let mut tunnel = open_tunnel(web.upstream("api"));

    api.signal(Signal::TERM);
    eventually("the inbound port is closed", LIMIT, || TcpStream::connect(api.inbound()).is_err());
    eventually("the instance is gone", LIMIT, || instances(&node, "api").is_empty());

    let mut idle = HttpClient::connect(api.upstream("db"));
    assert!(!idle.get("/bytes/1").closes());
    assert_eq!(try_get(api.upstream("db"), "/bytes/1").map(|it| it.status), Some(200));
    assert!(echoes(&mut tunnel));

    drop(tunnel);
    assert!(api.wait().success());
}
