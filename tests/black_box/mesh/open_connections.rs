//! The matrix of each kind of change with each kind of open connection.
//!
//! The Service `api` runs in the cluster east. It is called there, and from west through a sidecar and
//! through a gateway.

use std::net::SocketAddr;

use rustix::process::Signal;
use support::commands::{apply, must};
use support::http_client::HttpClient;
use support::http_node::Folder;
use support::http_server::Upstream;
use support::peer::free_address;
use support::sidecar::{LIMIT, Sidecar, instances};
use support::{Node, eventually};

use super::echo_streams::{EchoStream, Kind, Program};
use super::upgrade::upgrade;
use super::{await_revision, await_status, cluster, echo_tunnel, echoes};

const UPSTREAMS: &str = "--upstream 0=api:80 --upstream 0=api:81 --upstream 0=api:82";
const EXPORT: &str =
    "apiVersion: multicluster.x-k8s.io/v1alpha1\nkind: ServiceExport\nmetadata: {name: api}\n";
const SERVICE: &str = "apiVersion: v1\nkind: Service\nmetadata: {name: api}\nspec: {ports: [\
    {name: a, port: 80, appProtocol: http}, {name: b, port: 81, appProtocol: grpc}, \
    {name: c, port: 82}]}\n";
const ROUTE_TARGETS: &str =
    "targetRefs: [{kind: HTTPRoute, name: in}, {kind: GRPCRoute, name: in}]";
const SERVICE_TARGET: &str = "targetRefs: [{kind: Service, name: api}]";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Caller {
    /// The sidecar of `api` itself.
    Local,
    RemoteSidecar,
    RemoteGateway,
}

const REMOTE: &[Caller] = &[Caller::RemoteSidecar, Caller::RemoteGateway];

struct Clusters {
    east: Node,
    west: Node,
    api: Sidecar,
    web: Sidecar,
    /// The documents with which each of east and west is linked in the other.
    exports: [String; 2],
}

/// One open stream for each caller and each kind.
struct Streams(Vec<(Caller, Kind, EchoStream)>);

fn document(kind: &str, spec: &str) -> String {
    format!(
        "apiVersion: corelane.dev/v1\nkind: {kind}\nmetadata: {{name: default}}\nspec: {{{spec}}}\n"
    )
}

fn failover(clusters: &str) -> String {
    document("TrafficPolicy", &format!("{SERVICE_TARGET}, failover: [{clusters}]"))
}

/// The routes of a gateway. `first_rules` precede the HTTP rule for all paths.
fn routes(first_rules: &str) -> String {
    let head = "apiVersion: gateway.networking.k8s.io/v1\nmetadata: {name: in}";
    format!(
        "{head}\nkind: HTTPRoute\nspec: {{hostnames: [api, test], rules: [{first_rules} \
         {{backendRefs: [{{name: api, port: 80}}], timeouts: {{request: 0s}}}}]}}\n---\n\
         {head}\nkind: GRPCRoute\nspec: {{hostnames: [api, test], rules: [{{\
         matches: [{{method: {{service: test.Echo}}}}], backendRefs: [{{name: api, port: 81}}]}}]}}\n"
    )
}

impl Clusters {
    fn start(dir: &Folder, program: &Program) -> Self {
        let east = cluster(dir, "east", &["--mesh-gateway", "127.0.0.1:0"]);
        let west = cluster(dir, "west", &[]);
        let exports = [(&east, "east"), (&west, "west")]
            .map(|(node, name)| must(node.admin, &["cluster", "export", name]));

        // The streams are mostly silent.
        let settings = document("ProxySettings", "bodyTimeout: 1h, responseTimeout: 1h");
        let of_west = [&exports[0], SERVICE, &failover("east"), &routes(""), &settings];
        apply(west.admin, &of_west.join("---\n"));
        apply(east.admin, &[&exports[1], SERVICE, EXPORT].join("---\n"));

        let api = Sidecar::start(&east, "api", &format!("{} {UPSTREAMS}", program.flags()));
        let web = Sidecar::start(&west, "web", UPSTREAMS);
        Self { east, west, api, web, exports }
    }

    /// Where a caller opens a kind of stream. The gateway has no TCP route.
    fn address(&self, caller: Caller, kind: Kind) -> Option<SocketAddr> {
        match caller {
            Caller::Local => Some(self.api.upstreams("api")[kind.port_index()]),
            Caller::RemoteSidecar => Some(self.web.upstreams("api")[kind.port_index()]),
            Caller::RemoteGateway => (kind != Kind::Tcp).then(|| self.west.http[0]),
        }
    }

    /// Waits until all streams reach the program `name`.
    fn open(&self, name: &str) -> Streams {
        let mut streams = Vec::new();

        for caller in [Caller::Local, Caller::RemoteSidecar, Caller::RemoteGateway] {
            for kind in Kind::ALL {
                let Some(address) = self.address(caller, kind) else { continue };
                eventually(&format!("{caller:?} reaches {name} with {kind:?}"), LIMIT, || {
                    let stream = EchoStream::open(kind, address, name);
                    stream.map(|stream| streams.push((caller, kind, stream))).is_some()
                });
            }
        }
        Streams(streams)
    }

    /// Waits until the requests of west get `status`.
    fn await_remote_status(&self, status: u16) {
        await_status(self.web.upstream("api"), "/", status);
        await_status(self.west.http[0], "/", status);
    }
}

impl Streams {
    /// Waits until the streams of the callers `ended` have ended, and checks that all others work.
    #[track_caller]
    fn expect(&mut self, change: &str, ended: &[Caller]) {
        for (caller, kind, stream) in self.0.iter_mut().filter(|it| ended.contains(&it.0)) {
            eventually(&format!("{change} ends {kind:?} of {caller:?}"), LIMIT, || {
                !stream.echoes()
            });
        }

        self.0.retain(|(caller, ..)| !ended.contains(caller));
        for (caller, kind, stream) in &mut self.0 {
            assert!(stream.echoes(), "{change} has ended {kind:?} of {caller:?}");
        }
    }
}

#[test]
#[ignore = "ci: slow"]
fn each_change_applies_to_each_open_connection() {
    let dir = Folder::new();
    let program = Program::start("first");
    let mesh = Clusters::start(&dir, &program);
    let Clusters { east, west, exports, .. } = &mesh;

    let mut streams = mesh.open("first");
    let allows_streams = "rules: [{paths: [/echo, /tunnel, /test.Echo, /new]}]";
    apply(west.admin, &document("AccessPolicy", &format!("{ROUTE_TARGETS}, {allows_streams}")));
    await_status(west.http[0], "/", 403);
    streams.expect("a policy for other paths", &[]);

    apply(west.admin, &routes("{matches: [{path: {value: /new}}]},"));
    await_status(west.http[0], "/new", 500);
    streams.expect("a new rule", &[]);

    apply(west.admin, &document("AccessPolicy", ROUTE_TARGETS));
    streams.expect("the gateway's policy", &[Caller::RemoteGateway]);
    must(west.admin, &["delete", "accesspolicy", "default"]);

    let mut streams = mesh.open("first");
    let allows_local = format!("{SERVICE_TARGET}, rules: [{{workloads: [api]}}]");
    apply(east.admin, &document("AccessPolicy", &allows_local));
    streams.expect("the Service's policy", REMOTE);
    must(east.admin, &["delete", "accesspolicy", "default"]);

    let mut streams = mesh.open("first");
    mesh.await_remote_status(200);
    must(east.admin, &["delete", "serviceexport", "api"]);
    streams.expect("a removed export", REMOTE);
    mesh.await_remote_status(503);
    apply(east.admin, EXPORT);

    let mut streams = mesh.open("first");
    mesh.await_remote_status(200); // leaves idle connections in the pools
    must(east.admin, &["delete", "remotecluster", "west"]);
    streams.expect("the callee's removed trust", REMOTE);
    mesh.await_remote_status(502);
    apply(east.admin, &exports[1]);

    let mut streams = mesh.open("first");
    let second = Program::start("second");
    let _second = Sidecar::start(east, "api", &second.flags());
    drop(program);
    eventually("the instance is down", LIMIT, || instances(east, "api").contains(&"down".into()));
    drop(mesh.open("second"));
    streams.expect("a failed health check", &[]);

    must(west.admin, &["delete", "trafficpolicy", "default"]);
    mesh.await_remote_status(503);
    streams.expect("a removed failover", &[]);

    must(west.admin, &["delete", "remotecluster", "east"]);
    streams.expect("the caller's removed trust", REMOTE);
}

#[test]
#[ignore = "all: slow"]
fn rotations_end_no_connection() {
    let dir = Folder::new();
    let program = Program::start("first");
    let mesh = Clusters::start(&dir, &program);
    let mut streams = mesh.open("first");

    for node in [&mesh.east, &mesh.west] {
        must(node.admin, &["cluster", "rotate"]);
    }
    for node in [&mesh.east, &mesh.west] {
        eventually("the old CA is gone", 4 * LIMIT, || node.output().contains("no longer trusted"));
    }

    // A further RemoteCluster makes each process judge its connections.
    let north = cluster(&dir, "north", &[]);
    let export = must(north.admin, &["cluster", "export", "north"]);
    for (node, sidecar) in [(&mesh.east, &mesh.api), (&mesh.west, &mesh.web)] {
        await_revision(sidecar, &apply(node.admin, &export));
    }

    drop(mesh.open("first"));
    streams.expect("a rotation", &[]);
}

#[test]
#[ignore = "ci: slow"]
fn the_next_cluster_serves_while_the_first_is_gone() {
    let dir = Folder::new();
    let program = Program::start("east");
    let Clusters { east, west, web, exports, .. } = &Clusters::start(&dir, &program);

    let north = cluster(&dir, "north", &["--mesh-gateway", "127.0.0.1:0"]);
    apply(north.admin, &[&exports[1], SERVICE, EXPORT].join("---\n"));
    let second = Program::start("north");
    let _second = Sidecar::start(&north, "api", &second.flags());
    apply(west.admin, &must(north.admin, &["cluster", "export", "north"]));

    let reaches = |name| {
        let addresses = web.upstreams("api");
        Kind::ALL.iter().all(|it| EchoStream::open(*it, addresses[it.port_index()], name).is_some())
    };
    for (order, first) in [("north, east", "north"), ("east, north", "east")] {
        await_revision(web, &apply(west.admin, &failover(order)));
        eventually(&format!("{first} serves"), LIMIT, || reaches(first));
    }

    east.signal(Signal::KILL);
    eventually("north serves", LIMIT, || reaches("north"));
}

#[test]
#[ignore = "all: slow"]
fn an_upgrade_of_the_mesh_gateway_ends_no_stream_and_no_request() {
    let dir = Folder::new();
    let program = Program::start("first");
    let mut mesh = Clusters::start(&dir, &program);
    let mut streams = mesh.open("first");

    let mut client = HttpClient::connect(mesh.web.upstream("api"));
    let mut post = || {
        client.send("POST / HTTP/1.1\r\nHost: api\r\nContent-Length: 0\r\n\r\n");
        assert_eq!(client.response().status, 200);
    };
    post();
    let _successor = upgrade(mesh.east.admin);

    let dialled = || mesh.web.metric("corelane_http_dialled_connections_total", &[]);
    let before = dialled();
    eventually("the pooled connection is replaced", 2 * LIMIT, || {
        post();
        dialled() > before
    });
    streams.expect("the upgrade", &[]);

    drop(streams);
    eventually("the old process ends", 2 * LIMIT, || {
        post();
        mesh.east.try_wait().is_some()
    });
}

/// A gateway with the listeners `public` for the host `api` and `internal` for all others, and a route
/// on both. `first_rule` are the further fields of its rule for `/tunnel`, and `chat_rule` those of its
/// rule for a header.
fn two_listeners(port: u16, backend: SocketAddr, first_rule: &str, chat_rule: &str) -> String {
    let head = "apiVersion: gateway.networking.k8s.io/v1\nmetadata: {name: default}";
    let backends = format!("backendRefs: [{{url: 'http://{backend}'}}]");
    format!(
        "{head}\nkind: Gateway\nspec: {{gatewayClassName: corelane, listeners: [\
         {{name: public, port: {port}, protocol: HTTP, hostname: api}}, \
         {{name: internal, port: {port}, protocol: HTTP}}]}}\n---\n\
         {head}\nkind: HTTPRoute\nspec: {{parentRefs: [{{name: default}}], rules: [\
         {{{first_rule} matches: [{{path: {{value: /tunnel}}}}], {backends}}}, {{{backends}}}, \
         {{{chat_rule} matches: [{{path: {{value: /tunnel}}, headers: [{{name: X-Chat, value: a}}]}}], \
         {backends}}}]}}\n"
    )
}

#[test]
#[ignore = "ci: slow"]
fn a_gateway_judges_streams_by_their_listener_rule_and_credentials() {
    let dir = Folder::new();
    let node = cluster(&dir, "home", &[]);
    let program = Upstream::with(([127, 0, 0, 1], 0).into(), echo_tunnel);
    let gateway = free_address();
    apply(node.admin, &two_listeners(gateway.port(), program.addr, "", ""));
    await_status(gateway, "/bytes/1", 200);

    let open = |headers: &str| {
        let mut client = HttpClient::connect(gateway);
        eventually("a tunnel opens", LIMIT, || {
            let upgrade = "Connection: Upgrade\r\nUpgrade: websocket";
            client.send(format!("GET /tunnel HTTP/1.1\r\n{headers}\r\n{upgrade}\r\n\r\n"));
            client.response().status == 101
        });
        client
    };
    let await_end = |mut tunnel| eventually("the tunnel ends", LIMIT, || !echoes(&mut tunnel));

    let public = open("Host: api");
    let mut internal = open("Host: other");
    let mut chat = open("Host: other\r\nX-Chat: a");
    let listener = "targetRefs: [{kind: Gateway, name: default, sectionName: public}]";
    apply(node.admin, &document("AccessPolicy", listener));
    await_end(public);
    assert!(echoes(&mut internal));

    let rule = "targetRefs: [{kind: HTTPRoute, name: default, sectionName: ws}]";
    let named = two_listeners(gateway.port(), program.addr, "name: ws,", "name: chat,");
    apply(node.admin, &[named, document("AccessPolicy", rule)].join("---\n"));
    await_end(internal);
    assert!(echoes(&mut chat));

    let chat_rule = "targetRefs: [{kind: HTTPRoute, name: default, sectionName: chat}]";
    apply(node.admin, &document("AccessPolicy", chat_rule));
    await_end(chat);

    let keys = |key: &str, is_optional: bool| {
        let secret = format!(
            "apiVersion: v1\nkind: Secret\nmetadata: {{name: keys}}\nstringData: {{ann: {key}}}\n"
        );
        let method = "apiKey: {secretRef: {name: keys}, header: X-Key}";
        let policy = document("AuthPolicy", &format!("{rule}, {method}, optional: {is_optional}"));
        apply(node.admin, &[secret, policy].join("---\n"));
    };
    keys("the-first-key-of-ann", true);
    must(node.admin, &["delete", "accesspolicy", "default"]);
    let anonymous = open("Host: other");
    let mut with_revoked_key = open("Host: other\r\nX-Key: the-first-key-of-ann");

    keys("the-second-key-of-ann", false);
    await_end(anonymous);
    await_status(gateway, "/tunnel", 401);
    assert!(echoes(&mut with_revoked_key));
}
