//! Our own cases for the Core tests of the Gateway API conformance suite. `conformance.txt` defines
//! all but one of the cases, and describes their format.

use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::process::{Child, Command, Stdio};

use serde_json::json;
use support::certificates::Authority;
use support::kubernetes::{ApiServer, LIMIT, Process, SYSTEM};
use support::machines::{self, Machines};
use support::{http, root, tools};

use super::{
    BACKENDS, add_service, await_outcome, await_result, get, on_machine, outcome, start_backends,
};

const CASES: &str = include_str!("conformance.txt");
/// The start of the port range from which each conformance test case gets ten consecutive ports.
const FIRST_PORT: u16 = 10_000;
/// Number of requests with which a weighted traffic split is checked. With this many, the allowed
/// deviation (`TOLERANCE`) is six standard deviations of a backend's share, so the check does not
/// fail by chance.
const SAMPLES: usize = 800;
const TOLERANCE: usize = 80;

#[test]
#[ignore = "ci: needs root"]
fn the_core_behaviours_of_the_gateway_api_hold() {
    let machines = Machines::new(2);
    machines.on(0, || {
        let (api, _backends) = (ApiServer::start(), start_backends());
        api.install_gateway_api(&[
            "GatewayClass",
            "Gateway",
            "HTTPRoute",
            "GRPCRoute",
            "ReferenceGrant",
        ]);
        api.install_chart("corelane", &[]);
        let balancer = json!({"loadBalancer": {"ingress": [{"ip": "192.0.2.1"}]}});
        api.set_status("Service", &format!("{SYSTEM}/corelane"), &balancer);
        let gateway = api.run(&api.container_of("corelane")).started();
        let mut runner = Runner {
            api: &api,
            grpc: GrpcPeer::start(),
            authority: Authority::new(),
            namespace: String::new(),
            port: 0,
        };
        let certificate = runner.authority.issue("server", "*.tls.test");
        let [certificate, key] = [certificate.certificate, certificate.key]
            .map(|it| fs::read_to_string(it).expect("PEM"));
        let secret = format!(
            "type: kubernetes.io/tls\nstringData: {}",
            json!({"tls.crt": certificate, "tls.key": key})
        );
        let cases: Vec<_> = CASES.split("\n== ").skip(1).collect();
        for (number, case) in cases.iter().enumerate() {
            runner.run(number as u16, &case.replace("$KEY_PAIR", &secret.replace('\n', "\n |")));
        }
        multiple_gateways(&api, &machines, gateway);

        let manual =
            fs::read_to_string(root().join("docs/proxy/conformance.md")).expect("the manual");
        for name in cases.iter().flat_map(|case| case.lines().next()) {
            assert!(manual.contains(&format!("`{name}`")), "the manual does not list {name}");
        }
    });
}

/// HTTPRouteMultipleGateways: two Gateways with the same port each need their own address, and
/// therefore their own Helm release.
fn multiple_gateways(api: &ApiServer, machines: &Machines, shared: Process) {
    shared.terminate();
    api.apply("Namespace", "multi", "");
    let route = |name: &str, parents: &str, path: &str, backend: &str| {
        add_service(api, "multi", backend, backend);
        let rule = format!(
            "matches: [{{path: {{value: {path}}}}}], backendRefs: [{{name: {backend}, port: 80}}]"
        );
        api.apply(
            "HTTPRoute",
            &format!("multi/{name}"),
            &format!("spec: {{parentRefs: [{parents}], rules: [{{{rule}}}]}}"),
        );
    };
    route("both", "{name: left}, {name: right}", "/both", "a");
    let gateways = [(0, "left", "b"), (1, "right", "c")];
    let _processes = gateways.map(|(machine, name, backend)| {
        let spec = "spec: {gatewayClassName: corelane, listeners: [{name: http, port: 80, protocol: HTTP}]}";
        api.apply("Gateway", &format!("multi/{name}"), spec);
        route(name, &format!("{{name: {name}}}"), "/", backend);
        let values = [&format!("name={name}"), &format!("gateway.only={{multi/{name}}}"), "gateway.createClass=false"];
        api.install_chart(name, &values);
        let container = api.container_of(name);
        machines.on(machine, || api.run(&container).started())
    });
    api.wait_for("HTTPRoute", "multi/both", "parts=2 left.Accepted=True right.Accepted=True");
    for (machine, _, backend) in gateways {
        await_outcome(on_machine(machine, 80), "any/both", "a");
        await_outcome(on_machine(machine, 80), "any/", backend);
    }
}

/// The gRPC backends, and a client, in one Python process.
struct GrpcPeer(Child);

impl GrpcPeer {
    fn start() -> Self {
        let mut command = Command::new(tools::python());
        command.arg(root().join("tests/clients/grpc_backends.py"));
        Self(command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().expect("start Python"))
    }

    /// Makes a gRPC call, and returns the name of the responding backend or the status code.
    fn call(&mut self, port: u16, url: &str, metadata: &[&str]) -> String {
        let (request, mut response) =
            (format!("{} {url} {}\n", on_machine(0, port), metadata.join(" ")), String::new());
        self.0.stdin.as_mut().expect("a pipe").write_all(request.as_bytes()).expect("send");
        BufReader::new(self.0.stdout.as_mut().expect("a pipe"))
            .read_line(&mut response)
            .expect("receive");
        response.trim().into()
    }
}

impl Drop for GrpcPeer {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Runs the conformance cases in sequence, each in its own namespaces and on its own ports.
struct Runner<'a> {
    api: &'a ApiServer,
    grpc: GrpcPeer,
    authority: Authority,
    namespace: String,
    port: u16,
}

impl Runner<'_> {
    fn run(&mut self, number: u16, case: &str) {
        (self.namespace, self.port) = (format!("case-{number}"), FIRST_PORT + 10 * number);
        let (api, namespace, other) = (self.api, self.namespace.clone(), format!("other-{number}"));
        let (name, steps) = case.split_once('\n').expect("steps");
        println!("{name}");
        api.apply("Namespace", &namespace, "");
        api.apply("Namespace", &other, "");
        BACKENDS.iter().for_each(|backend| add_service(api, &namespace, backend, backend));
        add_service(api, &other, "remote", "c");
        let steps = format!("listeners web {{name: http, port: $PORT, protocol: HTTP}}\n{steps}")
            .replace("$NS", &namespace)
            .replace("$OTHER", &other)
            .replace("$LONGEST", &"x".repeat(253))
            .replace("$HOST", &machines::address(0))
            .replace("$PORT2", &(self.port + 1).to_string())
            .replace("$PORT", &self.port.to_string())
            .replace("\n  ", " ")
            .replace("\n |", "\r");
        for step in steps.split('\n').filter(|line| !line.is_empty() && !line.starts_with('#')) {
            self.step(&step.replace('\r', "\n"));
        }
    }

    fn qualified(&self, kind: &str, name: &str) -> String {
        let is_complete = name.contains('/') || matches!(kind, "Namespace" | "GatewayClass");
        if is_complete { name.into() } else { format!("{}/{name}", self.namespace) }
    }

    fn step(&mut self, step: &str) {
        let (verb, rest) = step.split_once(' ').expect("arguments");
        let (first, rest) = rest.split_once(' ').expect("two arguments");
        let (name, last) = rest.split_once(' ').unwrap_or((rest, ""));
        match verb {
            "listeners" => self.step(&format!(
                "apply Gateway {first} spec: {{gatewayClassName: corelane, listeners: [{rest}]}}"
            )),
            "route" => self.step(&format!(
                "apply HTTPRoute {first} spec: {{parentRefs: [{{name: web}}], {rest}}}"
            )),
            "apply" => drop(self.api.apply(first, &self.qualified(first, name), last)),
            "delete" => self.api.delete(first, &self.qualified(first, name)),
            "status" => self.api.wait_for(first, &self.qualified(first, name), last),
            "split" => self.split(first, rest),
            _ => {
                let (headers, expected) = rest.split_once("->").expect("an expectation");
                let (headers, expected): (Vec<_>, Vec<_>) =
                    (headers.split_whitespace().collect(), expected.split_whitespace().collect());
                await_result(step, &expected.join(" "), || {
                    self.request(verb, first, &headers, &expected[1..])
                });
            }
        }
    }

    /// Sends a request, and returns its outcome and the values of the headers that `expected`
    /// names.
    fn request(
        &mut self,
        protocol: &str,
        url: &str,
        headers: &[&str],
        expected: &[&str],
    ) -> String {
        match protocol {
            "grpc" => return self.grpc.call(self.port, url, headers),
            "https" => return self.https(url),
            _ => assert_eq!(protocol, "http"),
        }
        let response = get(on_machine(0, self.port), url, headers);
        let mut words = vec![outcome(&response)];
        let response = response.unwrap_or_default();
        let head = if response.status == 200 { response.text() } else { response.head };
        for name in expected.iter().map(|header| header.split(':').next().expect("a name")) {
            let lines = head.lines().filter_map(|line| line.split_once(':'));
            let values: Vec<_> = lines
                .filter(|it| it.0.eq_ignore_ascii_case(name))
                .map(|it| it.1.replace(' ', ""))
                .collect();
            words.push(format!("{name}:{}", values.join(",")));
        }
        words.join(" ")
    }

    fn https(&self, url: &str) -> String {
        let mut curl = Command::new("curl");
        curl.args(["--silent", "--include", "--noproxy", "*", "--cacert"])
            .arg(self.authority.file());
        curl.args([
            "--connect-to",
            &format!("::{}", on_machine(0, self.port + 1)),
            &format!("https://{url}"),
        ]);
        let response = String::from_utf8_lossy(&tools::run(&mut curl, LIMIT).stdout).into_owned();
        http::header(&response, "x-backend")
            .or(response.split(' ').nth(1))
            .unwrap_or("failed")
            .into()
    }

    /// Checks a weighted traffic split. `shares` has the percentage of each backend.
    fn split(&mut self, protocol: &str, shares: &str) {
        let shares: Vec<usize> =
            shares.split(' ').map(|it| it.parse().expect("a percentage")).collect();
        let mut request = || self.request(protocol, "any/test.Shop/List", &[], &[]);
        for (backend, _) in BACKENDS.iter().zip(&shares).filter(|(_, share)| **share > 0) {
            await_result("each backend with a weight", backend, &mut request);
        }
        let outcomes: Vec<_> = (0..SAMPLES).map(|_| request()).collect();
        assert!(outcomes.iter().all(|it| BACKENDS.contains(&&**it)), "{outcomes:?}");
        for (backend, share) in BACKENDS.iter().zip(shares) {
            let count = outcomes.iter().filter(|outcome| outcome == backend).count();
            let tolerance = if share == 0 { 0 } else { TOLERANCE };
            assert!(
                count.abs_diff(SAMPLES * share / 100) <= tolerance,
                "{backend} has got {count} of {SAMPLES}"
            );
        }
    }
}
