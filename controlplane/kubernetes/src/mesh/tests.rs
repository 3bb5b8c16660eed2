//! Tests of the injection webhook, and of the mesh and proxy configurations of sidecars, without an
//! API server.

use controlplane::mesh::{Common, Plan, PortKey, ServiceView, SidecarSpec, View};
use routing::config::access::Caller;
use serde_json::{Value, json};

use super::catalog::{Catalog, Part};
use super::inject::{InjectError, SidecarTemplate};
use super::session::Sent;
use super::webhook::{Injector, Mutation};
use super::*;
use crate::objects::{Object, infer_protocols, items, text};
use crate::status::StatusOwner;
use crate::store::Event;

fn id(name: &str) -> Id {
    Id { namespace: "shop".into(), name: name.into() }
}

/// A test cluster with the namespace `shop`, which also hosts the control plane.
struct Cluster {
    store: Store,
    template: SidecarTemplate,
}

impl Cluster {
    fn new() -> Self {
        let store = Store::new(&[], StatusBook::new(StatusOwner::mesh()));
        Self { store, template: SidecarTemplate { resources: json!({}), ..Default::default() } }
    }

    fn apply(&mut self, kind: Kind, name: &str, mut object: Value) {
        (object["metadata"]["name"], object["metadata"]["namespace"]) =
            (name.into(), "shop".into());
        let object = Object::read(kind, "v1", serde_json::from_value(object).unwrap());
        self.store.apply(Event::Applied(Box::new(object)), &mut Changes::default());
    }

    fn catalog(&self) -> Catalog {
        Catalog::build(&self.store, "shop").0
    }

    fn mutate(&self, pod: &Value) -> Result<Option<Mutation>, InjectError> {
        let (template, catalog) = (&self.template, &self.catalog());
        Injector { template, catalog, anchor: b"", control_plane: (&id("mesh"), 15_012) }
            .mutate("shop", pod)
    }

    /// Runs a pod through the injection webhook and returns the result.
    fn admit(&self, mut pod: Value) -> Value {
        for operation in self.mutate(&pod).unwrap().iter().flat_map(|it| items(&it.patch)) {
            let (section, field) = text(&operation["path"])[1..].split_once('/').unwrap();
            pod[section][field] = operation["value"].clone();
        }
        pod
    }

    /// Adds the pod `pod-HOST` at 10.0.0.HOST, with the label `app: cart`.
    fn add_pod(&mut self, host: u8, annotations: Value) -> Value {
        let metadata = json!({"labels": {"app": "cart"}, "annotations": annotations});
        let mut pod = self.admit(json!({"metadata": metadata, "spec": {"nodeName": "a"}}));
        pod["status"] = json!({"podIP": format!("10.0.0.{host}")});
        self.apply(Kind::Pod, &format!("pod-{host}"), pod.clone());
        pod
    }

    /// Adds a pod with a sidecar as the first release's webhook injected it.
    fn add_old_pod(&mut self, host: u8) {
        let mut pod = self.add_pod(host, json!({}));
        pod["spec"]["initContainers"][0]["args"] = json!(["intercept", "--all", "--port=8080"]);
        self.apply(Kind::Pod, &format!("pod-{host}"), pod);
    }

    /// Adds the Service `cart`. Each endpoint is a host, its node, and whether it is terminating.
    fn add_service(&mut self, mut spec: Value, endpoints: &[(u8, &str, bool)]) {
        (spec["clusterIP"], spec["selector"]) = ("10.96.0.1".into(), json!({"app": "cart"}));
        spec["ports"] = json!([{"port": 80, "targetPort": 8080}]);
        self.apply(Kind::Service, "cart", json!({"spec": spec}));
        let endpoint = |(host, node, is_terminating): &(u8, &str, bool)| {
            json!({
                "addresses": [format!("10.0.0.{host}")],
                "nodeName": node,
                "conditions": {"ready": !is_terminating, "serving": true, "terminating": is_terminating},
            })
        };
        let slice = json!({
            "metadata": {"labels": {"kubernetes.io/service-name": "cart"}},
            "ports": [{"port": 8080}],
            "endpoints": endpoints.iter().map(endpoint).collect::<Value>(),
        });
        self.apply(Kind::EndpointSlice, "cart", slice);
    }

    /// Brings the mesh configuration `view` of a pod, or of a gateway, up to date.
    fn poll(&self, pod: Option<&str>, sent: &mut Sent, view: &mut View) {
        let common = Common { trust_domain: "cluster.local".into(), ..Common::default() };
        let catalog = self.catalog();
        let entry = pod.map(|name| &catalog.pods[&id(name)]);
        let update = sent.update(view.checksum, (Part::new(common), &catalog), entry);
        view.apply(serde_json::from_value(json!(update)).unwrap());
    }

    fn view(&self, pod: &str) -> View {
        let mut view = View::default();
        self.poll(Some(pod), &mut Sent::default(), &mut view);
        view
    }

    fn plan(&self, pod: &str) -> Plan {
        let spec = SidecarSpec {
            zone: String::new(),
            name: "shop/default".parse().unwrap(),
            ports: Vec::new(),
            upstreams: Vec::new(),
            is_transparent: true,
            exposes_loopback: false,
            token_file: None,
        };
        let plan = Plan::of_sidecar(&spec, &self.view(pod)).unwrap();
        plan.input.compile().unwrap();
        plan
    }

    fn cart(&self) -> Arc<ServiceView> {
        self.catalog().services.all[&"shop/cart".parse().unwrap()].content.clone()
    }

    /// The endpoints of `cart` with a sidecar, and then those without one.
    fn endpoints(&self) -> Vec<String> {
        let (cart, plan) = (self.cart(), self.plan("pod-1"));
        let backend = plan.input.backends.iter().find(|it| it.name == "shop/cart:80").unwrap();
        let instances = cart.instances.iter().map(|it| &it.address);
        instances.chain(&backend.endpoints).map(ToString::to_string).collect()
    }
}

/// Whether a listener admits a caller with this service account, or without an identity.
fn admits(plan: &Plan, key: &PortKey, account: Option<&str>) -> bool {
    let listener = plan.ports.iter().position(|(own, _)| own == key).unwrap();
    let route = plan.input.routes.iter().find(|it| it.listeners == [listener]).unwrap();
    let id = account.map(|it| format!("spiffe://cluster.local/ns/shop/sa/{it}").into());
    let (ip, identities) = ([10, 0, 0, 9].into(), id.as_slice());
    let caller = Caller {
        ip,
        identity: &routing::identity::ANONYMOUS,
        identities,
        method: b"",
        path: b"",
        original_path: b"",
    };
    let mut policies = route.rules[0].filters.iter().flat_map(|it| &it.access);
    policies.all(|it| it.is_dry_run || it.allows(&caller))
}

fn args(pod: &Value, container: usize) -> String {
    items(&pod["spec"]["initContainers"][container]["args"]).map(text).collect::<Vec<_>>().join(" ")
}

#[test]
fn the_sidecar_starts_first_and_a_copy_only_gets_the_label_back() {
    let cluster = Cluster::new();
    let pod = cluster.admit(json!({"spec": {"initContainers": [{"name": "migrate"}]}}));
    let names: Vec<_> = items(&pod["spec"]["initContainers"]).map(|it| text(&it["name"])).collect();
    assert_eq!(names, [INTERCEPT_CONTAINER, SIDECAR_CONTAINER, "migrate"]);
    assert_eq!(cluster.admit(json!({"spec": pod["spec"]})), pod);
    let stripped = cluster.admit(json!({"spec": {"volumes": pod["spec"]["volumes"]}}));
    assert_eq!(stripped["spec"]["volumes"], pod["spec"]["volumes"]);
}

#[test]
fn in_the_cni_mode_no_container_has_privileges() {
    let mut cluster = Cluster::new();
    cluster.template.uses_cni = true;
    let pod = cluster.add_pod(1, json!({"corelane.dev/skip-inbound-ports": "25"}));
    assert!(args(&pod, 0).ends_with("--skip-inbound-ports=25 --cni"));
    for context in items(&pod["spec"]["initContainers"]).map(|it| &it["securityContext"]) {
        assert_eq!(context["capabilities"]["add"], json!([]));
        assert_eq!(context["runAsNonRoot"], true);
    }
    assert!(cluster.catalog().pods[&id("pod-1")].has_tunnels);
    let privileged = cluster.add_pod(2, json!({"corelane.dev/cni": "false"}));
    assert!(!args(&privileged, 0).contains("--cni"));
}

#[test]
fn some_pods_get_no_sidecar_and_some_are_rejected() {
    let cluster = Cluster::new();
    let mutate = |spec: Value| cluster.mutate(&json!({"spec": spec})).map(|it| it.is_some());
    assert_eq!(mutate(json!({"hostNetwork": true})), Ok(false));
    assert_eq!(mutate(json!({"os": {"name": "windows"}})), Ok(false));
    assert_eq!(mutate(json!({"nodeSelector": {"kubernetes.io/os": "windows"}})), Ok(false));
    let spec = json!({"securityContext": {"runAsUser": 1337}, "containers": [{"name": "web"}]});
    assert_eq!(mutate(spec), Err(InjectError::User("web".into())));
    let spec = json!({"containers": [{"ports": [{"containerPort": 15_020}]}]});
    assert_eq!(mutate(spec), Err(InjectError::Port(15_020)));
}

#[test]
fn the_template_and_annotations_become_flags() {
    let mut cluster = Cluster::new();
    cluster.template.traces = Some(("http://collector:4318".into(), 5));
    cluster.template.has_access_log = true;
    let pod = cluster.add_pod(1, json!({}));
    assert!(
        args(&pod, 1).ends_with("--otlp=http://collector:4318 --trace-percent=5 --access-log=-")
    );
    let annotations = json!({
        "corelane.dev/skip-inbound-ports": "25, 7000-7001",
        "corelane.dev/skip-outbound-ports": "53",
        "corelane.dev/access-log": "false",
        "corelane.dev/log-level": "info,dataplane=debug",
    });
    let pod = cluster.add_pod(1, annotations);
    assert!(args(&pod, 0).ends_with("--skip-inbound-ports=25,7000-7001 --skip-outbound-ports=53"));
    assert!(args(&pod, 1).ends_with("--trace-percent=5 --log-level=info,dataplane=debug"));

    let annotated = |name: &str, value: &str| {
        let annotations = json!({format!("corelane.dev/{name}"): value});
        cluster.mutate(&json!({"metadata": {"annotations": annotations}, "spec": {}}))
    };
    for name in ["skip-inbound-ports", "log-level", "access-log", "sidecar-cpu-limit"] {
        assert!(matches!(annotated(name, "much"), Err(InjectError::Annotation { .. })), "{name}");
    }
    assert_eq!(annotated("loglevel", "debug").unwrap().unwrap().warnings.len(), 1);
}

#[test]
fn a_pod_without_the_cluster_dns_joins_by_address() {
    let mut cluster = Cluster::new();
    let service = json!({"spec": {"clusterIP": "10.96.0.9", "ports": [{"port": 15_012}]}});
    cluster.apply(Kind::Service, "mesh", service);
    let pod = cluster.admit(json!({"spec": {"dnsPolicy": "Default"}}));
    let join = text(&pod["spec"]["initContainers"][1]["env"][0]["value"]);
    assert!(join.ends_with("@10.96.0.9:15012,mesh.shop.svc:15012"), "{join}");
}

#[test]
fn the_mesh_uses_the_primary_address_family() {
    let mut cluster = Cluster::new();
    let api = json!({
        "metadata": {"namespace": "default", "name": "kubernetes"},
        "spec": {"clusterIP": "fd00:96::1", "ports": [{"port": 443}]},
    });
    let api = Object::read(Kind::Service, "v1", serde_json::from_value(api).unwrap());
    cluster.store.apply(Event::Applied(Box::new(api)), &mut Changes::default());
    let spec = json!({"clusterIPs": ["10.96.0.9", "fd00:96::9"], "ports": [{"port": 80}]});
    cluster.apply(Kind::Service, "mesh", json!({"spec": spec}));
    let endpoints = ["fd00::1", "fd00::2"].map(|ip| json!({"addresses": [ip]}));
    let metadata = json!({"labels": {"kubernetes.io/service-name": "mesh"}});
    let slice = json!({"metadata": metadata, "ports": [{"port": 8080}], "endpoints": endpoints});
    cluster.apply(Kind::EndpointSlice, "mesh", slice);
    let mut pod = cluster.admit(json!({"spec": {"dnsPolicy": "Default"}}));
    let sidecar = pod["spec"]["initContainers"][1].to_string();
    assert!(
        sidecar.contains("--admin=[::]:") && sidecar.contains("@[fd00:96::9]:15012,"),
        "{sidecar}"
    );
    pod["status"] = json!({"podIP": "fd00::1"});
    cluster.apply(Kind::Pod, "pod-1", pod);

    let (view, plan) = (cluster.view("pod-1"), cluster.plan("pod-1"));
    let own = "fd00::1".parse().unwrap();
    assert!(view.peers["shop"].contains_key(&own));
    assert_eq!(
        view.services.values().flat_map(|it| &it.instances).next().unwrap().address.ip(),
        own
    );
    let service = PortKey::Virtual("[fd00:96::9]:80".parse().unwrap());
    assert!(plan.ports.iter().any(|(key, _)| *key == service));
    let endpoints: Vec<_> = plan.input.backends.iter().flat_map(|it| &it.endpoints).collect();
    for address in ["[fd00::1]:8080", "[fd00::2]:8080"] {
        assert!(endpoints.contains(&&address.parse().unwrap()), "{endpoints:?}");
    }
}

#[test]
fn terminating_endpoints_are_the_last_resort() {
    let mut cluster = Cluster::new();
    cluster.add_pod(1, json!({}));
    cluster.add_service(json!({}), &[(1, "a", true), (2, "b", false)]);
    assert_eq!(cluster.endpoints(), ["10.0.0.2:8080"]);
    cluster.add_service(json!({}), &[(1, "a", true), (2, "b", true)]);
    assert_eq!(cluster.endpoints(), ["10.0.0.1:15006", "10.0.0.2:8080"]);
    assert_eq!(cluster.cart().placement, None);

    let local = json!({"internalTrafficPolicy": "Local", "sessionAffinity": "ClientIP"});
    cluster.add_service(local, &[(1, "a", true), (2, "b", false), (3, "b", true)]);
    assert_eq!(cluster.endpoints(), ["10.0.0.1:15006", "10.0.0.2:8080"]);
    let placement = cluster.cart().placement.clone().unwrap();
    assert!(placement.is_sticky && placement.is_node_local && placement.sites.len() == 2);
}

#[test]
fn skipped_ports_and_copied_labels_get_plain_connections() {
    let mut cluster = Cluster::new();
    cluster.add_pod(1, json!({"corelane.dev/skip-inbound-ports": "8080"}));
    let labelled =
        json!({"metadata": {"labels": {INJECTED_LABEL: "true"}}, "status": {"podIP": "10.0.0.2"}});
    cluster.apply(Kind::Pod, "pod-2", labelled);
    cluster.add_service(json!({}), &[(1, "a", false), (2, "a", false)]);
    assert_eq!(cluster.endpoints(), ["10.0.0.1:8080", "10.0.0.2:8080"]);
}

#[test]
fn peers_are_the_running_pods_that_accept_tunnels() {
    let mut cluster = Cluster::new();
    let mut pod = cluster.add_pod(1, json!({}));
    cluster.add_old_pod(2);
    let (mut sent, mut gateway) = (Sent::default(), View::default());
    cluster.poll(None, &mut sent, &mut gateway);
    assert!(gateway.peers["shop"].keys().map(ToString::to_string).eq(["10.0.0.1"]));
    assert_eq!(cluster.view("pod-1").peers, gateway.peers);
    assert!(cluster.view("pod-2").peers.is_empty());
    pod["status"]["phase"] = "Succeeded".into();
    cluster.apply(Kind::Pod, "pod-1", pod);
    cluster.poll(None, &mut sent, &mut gateway);
    assert!(gateway.peers.is_empty());
}

#[test]
fn a_namespace_can_require_an_identity_and_deny_by_default() {
    let mut cluster = Cluster::new();
    cluster.add_pod(1, json!({}));
    cluster.add_old_pod(2);
    cluster.add_service(json!({}), &[]);
    let namespace = json!([{"group": "", "kind": "Namespace", "name": "shop"}]);
    let strict = json!({"targetRefs": namespace, "rules": [{"workloads": ["*/*"]}]});
    cluster.apply(Kind::AccessPolicy, "strict", json!({"spec": strict}));
    let plan = cluster.plan("pod-1");
    assert!(!admits(&plan, &PortKey::OtherRedirected, None));
    assert!(!admits(&plan, &PortKey::Redirected(8080), None));
    assert!(admits(&plan, &PortKey::OtherPodPorts, Some("web")));

    let mut deny = |is_dry_run: bool| {
        let spec = json!({"targetRefs": namespace, "fallback": true, "dryRun": is_dry_run});
        cluster.apply(Kind::AccessPolicy, "deny", json!({"spec": spec}));
        !admits(&cluster.plan("pod-1"), &PortKey::Pod(8080), Some("web"))
    };
    assert_eq!([deny(true), deny(false)], [false, true]);
    let cart = json!({"targetRefs": [{"kind": "Service", "name": "cart"}], "rules": [{"workloads": ["web"]}]});
    cluster.apply(Kind::AccessPolicy, "cart", json!({"spec": cart}));
    let plan = cluster.plan("pod-1");
    assert!(admits(&plan, &PortKey::Pod(8080), Some("web")));
    assert!(!admits(&plan, &PortKey::Pod(8080), Some("other")));
    assert!(!admits(&plan, &PortKey::OtherPodPorts, Some("web")));
    assert!(cluster.view("pod-2").policies.iter().all(|it| it.key.name != "deny"));
}

#[test]
fn the_name_of_a_port_stands_in_for_its_protocol() {
    let names = ["http", "http-web", "grpc-api", "grpc-web", "http2", "https", "httpd", "db"];
    let mut ports: Vec<_> = names.iter().map(|name| json!({"name": name})).collect();
    ports.push(json!({"name": "http-raw", "appProtocol": "tcp"}));
    let mut service = json!({"spec": {"ports": ports}});
    infer_protocols(&mut service);
    let protocols = items(&service["spec"]["ports"]).map(|it| text(&it["appProtocol"]));
    assert!(protocols.eq(["http", "http", "grpc", "http", "grpc", "", "", "", "tcp"]));
}

#[test]
fn plain_callers_of_a_pod_without_an_address_are_not_sent_to_loopback() {
    let mut cluster = Cluster::new();
    let mut pod = cluster.add_pod(1, json!({}));
    pod["spec"]["containers"] = json!([{"readinessProbe": {"httpGet": {"port": 8080}}}]);
    pod["status"] = json!({});
    cluster.apply(Kind::Pod, "pod-1", pod);

    let plan = cluster.plan("pod-1");
    let endpoints = |key: PortKey| {
        let listener = plan.ports.iter().position(|(own, _)| *own == key).unwrap();
        let route = plan.input.routes.iter().find(|it| it.listeners == [listener]).unwrap();
        plan.input.backends[route.rules[0].backends[0].1.unwrap()].endpoints[0].to_string()
    };
    assert_eq!(endpoints(PortKey::Tunnel(8080)), "127.0.0.1:8080");
    assert_eq!(endpoints(PortKey::Redirected(8080)), "0.0.0.0:0");
}

#[test]
fn tunnels_to_a_probed_port_get_the_rules_for_paths() {
    let mut cluster = Cluster::new();
    let mut pod = cluster.add_pod(1, json!({}));
    pod["spec"]["containers"] = json!([{"readinessProbe": {"httpGet": {"port": 8080}}}]);
    cluster.apply(Kind::Pod, "pod-1", pod);
    let spec =
        json!({"rules": [{"action": "Deny", "paths": ["/admin"]}], "defaultAction": "Allow"});
    cluster.apply(Kind::AccessPolicy, "admin", json!({"spec": spec}));
    let plan = cluster.plan("pod-1");
    assert!(
        plan.ports.iter().any(|(key, port)| *key == PortKey::Tunnel(8080) && plan.is_http(*port))
    );
}

#[test]
fn older_sidecars_get_no_document_that_they_would_reject() {
    let mut cluster = Cluster::new();
    cluster.add_pod(1, json!({}));
    cluster.add_old_pod(2);
    let ports = json!([{"port": 80, "appProtocol": "http"}]);
    cluster.apply(
        Kind::Service,
        "cart",
        json!({"spec": {"clusterIP": "10.96.0.1", "ports": ports}}),
    );
    cluster.apply(Kind::HttpFilter, "zip", json!({"spec": {"type": "Compression"}}));
    let reference = json!({"group": "corelane.dev", "kind": "HTTPFilter", "name": "zip"});
    let filtered = json!({"filters": [{"type": "ExtensionRef", "extensionRef": reference}]});
    for (name, mut rule) in [("filtered", filtered), ("retried", json!({"retry": {"attempts": 2}}))]
    {
        rule["backendRefs"] = json!([{"name": "cart", "port": 80}]);
        let parents = json!([{"group": "", "kind": "Service", "name": "cart"}]);
        cluster.apply(
            Kind::HttpRoute,
            name,
            json!({"spec": {"parentRefs": parents, "rules": [rule]}}),
        );
    }
    let documents = |pod| cluster.view(pod).services.values().next().unwrap().documents.clone();
    assert_eq!(documents("pod-1").len(), 4);
    let older = documents("pod-2");
    let mut names: Vec<_> = older.iter().map(|it| it.key.name.as_str()).collect();
    names.sort_unstable();
    assert_eq!(names, ["cart", "filtered"]);
    assert!(older.iter().all(|it| !it.text.contains("ExtensionRef")));
    cluster.plan("pod-2");
}
