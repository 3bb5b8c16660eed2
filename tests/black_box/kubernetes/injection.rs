//! Sidecar injection: the API server calls the webhook, and the injected containers run as processes.

use std::net::SocketAddr;
use std::process::Command;

use serde_json::{Value, json};
use support::http_server::Upstream;
use support::kubernetes::{ApiServer, Container, LIMIT, Process, SYSTEM, endpoint_slice};
use support::machines::{self, Machines};
use support::{eventually, tools};

use super::{
    FIRST_BACKEND_PORT, HEALTH_PORT, add_service, await_outcome, await_result, get, on_machine,
    start_backends,
};

/// Index of the server pod's machine. The control plane and a client without a sidecar run on
/// machine 0.
const SERVER: usize = 1;
const CLIENT: usize = 2;
const SIDECAR_ADMIN_PORT: u16 = 15_020;

/// The application in the server pod. It listens only on the pod's address.
struct Program<'a>(&'a Machines, Option<Upstream>);

impl<'a> Program<'a> {
    fn start(machines: &'a Machines) -> Self {
        let address = on_machine(SERVER, FIRST_BACKEND_PORT);
        Self(machines, Some(machines.on(SERVER, || Upstream::with(address, super::echo))))
    }
}

/// Stops the backend from within its own network namespace, because stopping it involves connecting
/// to its port.
impl Drop for Program<'_> {
    fn drop(&mut self) {
        let backend = self.1.take();
        self.0.on(SERVER, move || drop(backend));
    }
}

fn shell(script: &str) {
    tools::must(
        Command::new("bash").args(["-ec", &format!("PATH=$PATH:/usr/sbin; {script}")]),
        LIMIT,
    );
}

fn cluster_address(api: &ApiServer, service: &str, port: u16) -> SocketAddr {
    let service = api.get("Service", service);
    SocketAddr::new(
        service["spec"]["clusterIP"].as_str().expect("an IP").parse().expect("an IP"),
        port,
    )
}

#[test]
fn injected_sidecars_call_each_other_as_their_service_accounts() {
    let machines = Machines::new(3);
    machines.on(0, || {
        let api = ApiServer::start();
        api.install_gateway_api(&["HTTPRoute"]);
        api.install_chart("corelane", &["mesh.enabled=true", "gateway.enabled=false"]);
        // Stand in for kube-proxy, so that the API server can reach the webhook.
        let webhook = cluster_address(&api, &format!("{SYSTEM}/corelane-mesh"), 443).ip();
        shell(&format!(
            "ip address add {webhook} dev lo
             nft 'table ip proxy {{ chain output {{ type nat hook output priority -100;
                  ip daddr {webhook} tcp dport 443 redirect to :9443; }}; }}'"
        ));
        let container = api.container_of("corelane-mesh");
        let control_plane = api.run(&container).started();
        await_outcome(on_machine(0, HEALTH_PORT), "pod/readyz", "200");

        let [server, client] = create_pods(&api);
        let _backends = (start_backends(), Program::start(&machines));
        let _server = start_sidecar(&api, &server, &machines, SERVER);
        let impostor = sidecar(&api, &client, &json!("https://kubernetes.default.svc"));
        machines.on(CLIENT, || refuses_the_token_of_another_audience(&api.run(&impostor)));
        let client_sidecar = start_sidecar(&api, &client, &machines, CLIENT);
        let cart = cluster_address(&api, "shop/cart", 80);
        let from_client =
            |address, expected| machines.on(CLIENT, || await_outcome(address, "cart/", expected));
        machines.on(CLIENT, || has_identity(cart));
        from_client(cluster_address(&api, "shop/plain", 80), "b");
        from_client(on_machine(0, FIRST_BACKEND_PORT + 2), "c");

        let mixed = add_mixed_service(&api);
        ["a", "b", "a"].into_iter().for_each(|backend| from_client(mixed, backend));

        allow(&api, "frontend");
        let program = on_machine(SERVER, FIRST_BACKEND_PORT);
        await_outcome(program, "pod/", "403");
        await_outcome(program, "pod/healthz", "a");
        await_outcome(program, "pod/healthz/below", "403");
        assert_eq!(
            super::outcome(&get(program, "pod/healthz", &["X-Forwarded-For:192.0.2.1"])),
            "403"
        );
        from_client(cart, "a");
        machines.on(CLIENT, || has_identity(program));
        allow(&api, "other");
        from_client(cart, "403");

        // A sidecar restarts without a control plane, whose replacement has the same CA.
        drop((control_plane, client_sidecar));
        let restarted = sidecar(&api, &client, &json!("corelane.dev/mesh"));
        let _client = machines.on(CLIENT, || api.run(&restarted).started());
        from_client(cart, "403");
        let _control_plane = api.run(&container).started();
        let parent = "parentRefs: [{group: '', kind: Service, name: cart}]";
        let rules = "rules: [{backendRefs: [{name: plain, port: 80}]}]";
        api.apply("HTTPRoute", "shop/detour", &format!("spec: {{{parent}, {rules}}}"));
        from_client(cart, "b");
        api.wait_for("HTTPRoute", "shop/detour", "cart.Accepted=True cart.ResolvedRefs=True");
    });
}

/// Creates the Service `cart`, its pod and a client's pod. Returns the pods as they are stored.
fn create_pods(api: &ApiServer) -> [Value; 2] {
    api.apply("Namespace", "shop", "labels: {corelane.dev/inject: 'true'}");
    api.apply("Namespace", "legacy", "");
    let create = |name: &str, account: &str, labels: &str, fields: &str| {
        let namespace = name.split('/').next().expect("a namespace");
        api.apply("ServiceAccount", &format!("{namespace}/{account}"), "");
        let containers = format!("containers: [{{name: main, image: program, {fields}}}]");
        api.apply(
            "Pod",
            name,
            &format!("labels: {{{labels}}}\nspec: {{serviceAccountName: {account}, {containers}}}"),
        )
    };
    let is_injected = |pod: &Value| !pod["spec"]["initContainers"].is_null();
    // Retry, because the API server learns of the webhook and the label asynchronously.
    let mut attempts = 0..;
    eventually("the webhook is called", LIMIT, || {
        is_injected(&create(
            &format!("shop/trial-{}", attempts.next().expect("a number")),
            "frontend",
            "",
            "",
        ))
    });
    assert!(!is_injected(&create("legacy/old", "old", "", "")));
    assert!(!is_injected(&create(
        "shop/opted-out",
        "frontend",
        "corelane.dev/inject: 'false'",
        ""
    )));

    let ports = format!("ports: [{{name: web, containerPort: {FIRST_BACKEND_PORT}}}]");
    let probe = "readinessProbe: {httpGet: {port: web, path: /healthz}}";
    let server = create("shop/cart-1", "backend", "app: cart", &format!("{ports}, {probe}"));
    api.set_status("Pod", "shop/cart-1", &json!({"podIP": machines::address(SERVER)}));
    assert_eq!(server["spec"]["initContainers"][1]["restartPolicy"], "Always");
    let ports = "ports: [{name: http, port: 80, targetPort: web, appProtocol: http}]";
    api.apply("Service", "shop/cart", &format!("spec: {{selector: {{app: cart}}, {ports}}}"));
    let endpoint = json!({"addresses": [machines::address(SERVER)], "targetRef": {"kind": "Pod", "name": "cart-1"}});
    let slice = format!(
        "labels: {{kubernetes.io/service-name: cart}}\naddressType: IPv4\nendpoints: [{endpoint}]\n\
         ports: [{{name: http, port: {FIRST_BACKEND_PORT}}}]"
    );
    api.apply("EndpointSlice", "shop/cart", &slice);
    add_service(api, "shop", "plain", "b");
    [server, create("shop/web-1", "frontend", "", "")]
}

/// Creates a Service with the server's pod, and with the backend `b`, which has no sidecar.
fn add_mixed_service(api: &ApiServer) -> SocketAddr {
    add_service(api, "shop", "mixed", "b");
    let ports = format!("[{{name: http, port: {FIRST_BACKEND_PORT}}}]");
    let slice = endpoint_slice("mixed", &[machines::address(SERVER)], &ports);
    api.apply("EndpointSlice", "shop/mixed-pods", &slice);
    cluster_address(api, "shop/mixed", 80)
}

/// Returns a pod's sidecar container, with what the kubelet and cluster DNS would provide: a
/// pod-bound token file, a volume, and the control plane's address.
fn sidecar(api: &ApiServer, pod: &Value, audience: &Value) -> Container {
    let name = pod["metadata"]["name"].as_str().expect("a name");
    let account =
        format!("shop/{}", pod["spec"]["serviceAccountName"].as_str().expect("an account"));
    let bound = json!({"apiVersion": "v1", "kind": "Pod", "name": name});
    let token = api.token(&account, &json!({"audiences": [audience], "boundObjectRef": bound}));
    let file = api.publish(name, &token).display().to_string();
    let state = api.empty_dir(name).display().to_string();
    let mut container = Container::of(&pod["spec"], "corelane-sidecar");
    for arg in &mut container.args {
        *arg = arg.replace("/var/run/secrets/corelane.dev/token", &file);
        *arg = arg.replace("/var/run/corelane.dev", &state);
    }
    for (_, value) in &mut container.env {
        *value = value.replace(&format!("corelane-mesh.{SYSTEM}.svc"), &machines::address(0));
    }
    container
}

/// Runs the two injected containers on a machine.
fn start_sidecar(api: &ApiServer, pod: &Value, machines: &Machines, machine: usize) -> Process {
    let mut volumes = pod["spec"]["volumes"].as_array().expect("volumes").iter();
    let volume =
        volumes.find(|volume| volume["name"] == "corelane-token").expect("the token's volume");
    let sidecar =
        sidecar(api, pod, &volume["projected"]["sources"][0]["serviceAccountToken"]["audience"]);
    machines.on(machine, || {
        shell(&format!("ip route add default via {}", machines::address(0)));
        assert!(api.run(&Container::of(&pod["spec"], "corelane-intercept")).wait().success());
        let process = api.run(&sidecar).started();
        await_outcome(SocketAddr::from(([127, 0, 0, 1], SIDECAR_ADMIN_PORT)), "pod/readyz", "200");
        process
    })
}

fn refuses_the_token_of_another_audience(process: &Process) {
    eventually("the token is refused", LIMIT, || {
        process.output().contains("the token is not accepted")
    });
    await_outcome(SocketAddr::from(([127, 0, 0, 1], SIDECAR_ADMIN_PORT)), "pod/readyz", "503");
}

fn has_identity(service: SocketAddr) {
    await_result("the caller's identity", "URI=spiffe://cluster.local/ns/shop/sa/frontend", || {
        let head = get(service, "cart/", &[]).map(|response| response.text()).unwrap_or_default();
        support::http::header(&head, "x-forwarded-client-cert").unwrap_or(&head).into()
    });
}

fn allow(api: &ApiServer, account: &str) {
    let rules = format!("rules: [{{action: Allow, workloads: [{account}]}}]");
    api.apply(
        "AccessPolicy",
        "shop/cart",
        &format!("spec: {{targetRefs: [{{group: '', kind: Service, name: cart}}], {rules}}}"),
    );
    api.wait_for("AccessPolicy", "shop/cart", "Accepted=True");
}
