//! Tests of the Gateway controller with a recording proxy and no API server.

use std::sync::Mutex;

use routing::config::{CompiledConfig, RuleId};
use serde_json::{Value, json};

use super::*;
use crate::objects::Object;
use crate::status::{Condition, Status, StatusOwner};
use crate::store::Event;

#[derive(Default)]
struct Recorded {
    config: Option<CompiledConfig>,
    compilations: u32,
    endpoints: Endpoints,
}

impl Proxy for Arc<Mutex<Recorded>> {
    fn check_key_pair(&self, _: &[u8], _: &[u8]) -> Result<(), ProxyError> {
        Ok(())
    }

    fn check_authorities(&self, _: &str) -> Result<(), ProxyError> {
        Ok(())
    }

    fn serve(
        &self,
        loaded: Loaded,
        _: DocumentSource,
        endpoints: Endpoints,
    ) -> Result<UnavailablePorts, ProxyError> {
        let mut recorded = self.lock().unwrap();
        (recorded.config, recorded.endpoints) = (Some(loaded.config), endpoints);
        recorded.compilations += 1;
        Ok(UnavailablePorts::new())
    }

    fn serve_endpoints(&self, endpoints: Endpoints) -> Result<(), ProxyError> {
        self.lock().unwrap().endpoints.extend(endpoints);
        Ok(())
    }

    fn set_mesh_credentials(&self, _: &Snapshot) -> Result<bool, ProxyError> {
        Ok(false)
    }

    fn can_open_more_ports(&self) -> bool {
        false
    }
}

pub(super) struct Fixture {
    store: Store,
    gateways: Gateways,
    recorded: Arc<Mutex<Recorded>>,
    /// The `creationTimestamp` of each object, in seconds.
    created: HashMap<(Kind, String), usize>,
}

impl Fixture {
    /// Creates a test setup with the Gateway `web` on port 80, and the route `shop` to the Service
    /// `shop`.
    pub(super) fn new() -> Self {
        let (recorded, book) =
            (Arc::<Mutex<Recorded>>::default(), StatusBook::new(StatusOwner::gateways(Vec::new())));
        let options = GatewayOptions {
            proxy: Box::new(recorded.clone()),
            only: Vec::new(),
            fixed_ports: vec![(8080, false)],
            mesh: None,
            ingress_classes: vec!["corelane".into()],
            has_nginx_headers: false,
            has_strict_snippets: false,
            has_rate_limits: false,
        };
        let gateways = Gateways::new(options, None, "ns".into(), book.clone());
        let mut new = Self {
            store: Store::new(&[Kind::Gateway], book),
            gateways,
            recorded,
            created: HashMap::new(),
        };
        new.apply(
            Kind::GatewayClass,
            "ours",
            json!({"spec": {"controllerName": "corelane.dev/gateway"}}),
        );
        new.gateway("web", json!([{"name": "http", "port": 80, "protocol": "HTTP"}]));
        new.apply(Kind::Service, "shop", json!({"spec": {"ports": [{"port": 80}]}}));
        new.apply(Kind::HttpRoute, "shop", route());
        new
    }

    pub(super) fn apply(&mut self, kind: Kind, name: &str, mut object: Value) {
        let count = self.created.len();
        let seconds = *self.created.entry((kind, name.into())).or_insert(count);
        object["metadata"]["creationTimestamp"] = format!("2026-01-01T00:00:{seconds:02}Z").into();
        let (namespace, name) = name.split_once('/').unwrap_or(("ns", name));
        (object["metadata"]["name"], object["metadata"]["namespace"]) =
            (name.into(), namespace.into());
        let object = Object::read(kind, "v1", serde_json::from_value(object).unwrap());
        let mut changes = Changes::default();
        self.store.apply(Event::Applied(Box::new(object)), &mut changes);
        assert!(self.gateways.reconcile(&self.store, &changes) && !self.gateways.is_behind);
    }

    pub(super) fn options(&mut self) -> &mut GatewayOptions {
        &mut self.gateways.settings.options
    }

    /// Makes the gateway a member of a mesh without sidecars.
    pub(super) fn join_mesh(&mut self) {
        let (address, token_file, data_dir) = Default::default();
        self.gateways.settings.options.mesh = Some(MeshAccess {
            service: MemberName::new("ns", "mesh").unwrap(),
            address,
            token_file,
            data_dir,
            traffic: Arc::new(Default::default),
        });
        self.gateways.mesh = Some(View::default());
    }

    pub(super) fn gateway(&mut self, name: &str, listeners: Value) {
        self.apply(
            Kind::Gateway,
            name,
            json!({"spec": {"gatewayClassName": "ours", "listeners": listeners}}),
        );
    }

    fn slice(&mut self, endpoints: Value) {
        let labels = json!({"kubernetes.io/service-name": "shop"});
        let slice = json!({"metadata": {"labels": labels}, "ports": [{"port": 9000}], "endpoints": endpoints});
        self.apply(Kind::EndpointSlice, "shop-1", slice);
    }

    /// Returns the reasons of an object's `Accepted` conditions: one per listener for a Gateway,
    /// and the Event reasons for an Ingress.
    pub(super) fn accepted(&self, kind: Kind, name: &str) -> Vec<&'static str> {
        let resolver = Resolver::new(&self.store);
        let reports = Layout::new(&resolver, &self.gateways.settings)
            .into_reports(&Ok(UnavailablePorts::new()));
        let report = reports.into_iter().find(|it| it.kind == kind && it.id.name == name).unwrap();
        let conditions: Vec<Condition> = match report.status {
            Status::Conditions(conditions) => conditions,
            Status::Gateway { listeners, .. } => {
                listeners.into_iter().flat_map(|it| it.conditions).collect()
            }
            Status::Parents(all) | Status::Ancestors(all) => {
                all.into_iter().flat_map(|it| it.1).collect()
            }
            Status::Ingress { warnings, .. } => {
                return warnings.iter().map(|it| it.reason).collect();
            }
        };
        conditions.iter().filter(|it| it.name == "Accepted").map(|it| it.reason).collect()
    }

    pub(super) fn config(&self) -> CompiledConfig {
        self.recorded.lock().unwrap().config.clone().unwrap()
    }

    fn endpoints(&self) -> Vec<String> {
        self.recorded.lock().unwrap().endpoints["ns/shop:80"]
            .iter()
            .map(|it| match &it.sidecar {
                Some(identity) => format!("{} as {identity}", it.address),
                None => it.address.to_string(),
            })
            .collect()
    }
}

fn route() -> Value {
    json!({"spec": {"parentRefs": [{"name": "web"}], "rules": [{"backendRefs": [{"name": "shop", "port": 80}]}]}})
}

#[test]
fn endpoints_status_and_unrelated_objects_need_no_compilation() {
    let mut fixture = Fixture::new();
    let before = fixture.recorded.lock().unwrap().compilations;
    let draining = json!({"addresses": ["10.0.0.2"], "conditions": {"ready": false, "serving": true, "terminating": true}});
    fixture.slice(json!([{"addresses": ["10.0.0.1"]}, draining]));
    assert_eq!(fixture.endpoints(), ["10.0.0.1:9000"]);
    fixture.slice(json!([{"addresses": ["10.0.0.1"], "conditions": {"ready": false}}, draining]));
    assert_eq!(fixture.endpoints(), ["10.0.0.2:9000"]);
    let mut with_status = route();
    with_status["status"] = json!({"parents": []});
    fixture.apply(Kind::HttpRoute, "shop", with_status);
    fixture.apply(Kind::Service, "unused", json!({"spec": {"ports": [{"port": 80}]}}));
    fixture.apply(Kind::Secret, "unused", json!({"data": {}}));
    assert_eq!(fixture.recorded.lock().unwrap().compilations, before);
}

#[test]
fn a_service_keeps_its_tcp_ports_whatever_else_it_has() {
    let mut fixture = Fixture::new();
    let ports = json!([
        {"name": "dns", "port": 80, "protocol": "UDP"},
        {"name": "web", "port": 80, "nodePort": 30080, "targetPort": "http", "appProtocol": "example.com/x"},
    ]);
    let metadata = json!({"annotations": {"corelane.dev/balance": "nonsense"}});
    let spec = json!({"type": "NodePort", "sessionAffinity": "ClientIP", "ports": ports});
    fixture.apply(Kind::Service, "shop", json!({"metadata": metadata, "spec": spec}));
    assert_eq!(fixture.config().backends(), 1);
    let external =
        json!({"type": "ExternalName", "externalName": "example.com", "ports": [{"port": 80}]});
    fixture.apply(Kind::Service, "shop", json!({"spec": external}));
    assert_eq!(fixture.config().backends(), 0);
}

#[test]
fn malformed_objects_leave_the_others_served() {
    let mut fixture = Fixture::new();
    let parents = json!([{"name": "web"}]);
    for spec in [
        json!(null),
        json!([1]),
        json!({"parentRefs": 1, "targetRefs": 1, "listeners": 1, "gatewayClassName": "ours"}),
        json!({"parentRefs": parents, "rules": [7, {"backendRefs": [7], "filters": [7]}], "targetRefs": [7]}),
        json!({"gatewayClassName": "ours", "listeners": [{"protocol": "HTTP"}, {"protocol": "HTTP", "port": 81, "hostname": "A B"}]}),
    ] {
        for kind in KINDS {
            fixture.apply(kind, "malformed", json!({"spec": spec, "data": spec, "status": spec}));
            assert_eq!(fixture.config().rules(), 1, "{kind:?} {spec}");
        }
    }
}

#[test]
fn an_invalid_access_policy_denies_its_targets() {
    let mut fixture = Fixture::new();
    let is_denied = |fixture: &Fixture| {
        let filters = fixture.config().rule(RuleId(0)).filters();
        filters
            .is_some_and(|it| it.access.iter().any(|it| !it.allows_others && it.rules.is_empty()))
    };
    for (target, expected) in [
        (json!({"name": "other"}), false),
        (json!({"name": "shop"}), true),
        (json!({"kind": "Gateway", "name": "web"}), true),
    ] {
        let spec =
            json!({"targetRefs": [target], "defaultAction": "Allow", "rules": [{"adresses": []}]});
        fixture.apply(Kind::AccessPolicy, "typo", json!({"spec": spec}));
        assert_eq!(fixture.accepted(Kind::AccessPolicy, "typo"), ["Invalid"]);
        assert_eq!(is_denied(&fixture), expected, "{target}");
    }
}

#[test]
fn a_backend_with_an_unusable_tls_policy_is_not_called() {
    let mut fixture = Fixture::new();
    let validation = json!({"hostname": "shop.test", "caCertificateRefs": [{"group": "", "kind": "ConfigMap", "name": "ca"}]});
    let spec = json!({"targetRefs": [{"group": "", "kind": "Service", "name": "shop"}], "validation": validation});
    fixture.apply(Kind::BackendTlsPolicy, "older", json!({"spec": spec}));
    assert_eq!(fixture.accepted(Kind::BackendTlsPolicy, "older"), ["NoValidCACertificate"]);
    assert_eq!(fixture.config().backends(), 0);
    fixture.apply(Kind::ConfigMap, "ca", json!({"data": {"ca.crt": "pem"}}));
    fixture.apply(Kind::BackendTlsPolicy, "newer", json!({"spec": spec}));
    assert_eq!(fixture.config().backends(), 1);
    assert_eq!(fixture.accepted(Kind::BackendTlsPolicy, "older"), ["Accepted"]);
    assert_eq!(fixture.accepted(Kind::BackendTlsPolicy, "newer"), ["Conflicted"]);
}

#[test]
fn the_older_object_wins_a_conflict() {
    let mut fixture = Fixture::new();
    let listener = |port: u16, protocol: &str| json!({"name": format!("{protocol}{port}"), "port": port, "protocol": protocol});
    fixture.gateway("same", json!([listener(80, "HTTP")]));
    fixture.gateway(
        "other",
        json!([
            listener(80, "TCP"),
            listener(81, "TCP"),
            listener(81, "HTTP"),
            listener(8080, "TCP")
        ]),
    );
    assert_eq!(fixture.accepted(Kind::Gateway, "same"), ["Accepted"]);
    assert_eq!(
        fixture.accepted(Kind::Gateway, "other"),
        ["ProtocolConflict", "ProtocolConflict", "ProtocolConflict", "PortUnavailable"]
    );
    for (kind, spec) in [
        (
            Kind::RateLimitPolicy,
            json!({"targetRefs": [{"name": "shop"}], "limits": [{"name": "all", "rate": 1, "period": "1s"}]}),
        ),
        (Kind::TrafficPolicy, json!({"targetRefs": [{"name": "shop"}], "slowStart": "1s"})),
    ] {
        for (name, expected) in [("z-older", "Accepted"), ("a-newer", "Conflicted")] {
            fixture.apply(kind, name, json!({"spec": spec}));
            assert_eq!(fixture.accepted(kind, name), [expected], "{kind:?}");
        }
    }
}

#[test]
fn namespaces_share_neither_limits_nor_tcp_listeners() {
    let mut fixture = Fixture::new();
    let spec = json!({"limits": [{"name": "all", "rate": 1, "period": "1s"}]});
    for name in ["one/first", "two/second"] {
        fixture.apply(Kind::RateLimitPolicy, name, json!({"spec": spec}));
        fixture.gateway(name, json!([{"name": "tcp", "port": 81, "protocol": "TCP"}]));
    }
    assert_eq!(fixture.config().limits(), 2);
    assert_eq!(fixture.accepted(Kind::Gateway, "second"), ["HostnameConflict"]);
}

#[test]
fn a_rule_with_a_custom_filter_keeps_its_requests_and_has_no_backend() {
    let (mut fixture, mut custom) = (Fixture::new(), route());
    custom["spec"]["rules"][0]["filters"] =
        json!([{"type": "ExtensionRef", "extensionRef": {"name": "auth"}}]);
    fixture.apply(Kind::HttpRoute, "shop", custom);
    assert_eq!((fixture.config().rules(), fixture.config().backends()), (1, 0));
}

#[test]
fn a_gateway_is_programmed_once_its_service_has_an_address() {
    let programmed = |fixture: &Fixture| {
        let resolver = Resolver::new(&fixture.store);
        let layout = Layout::new(&resolver, &fixture.gateways.settings);
        let reports = layout.into_reports(&Ok(UnavailablePorts::new()));
        let conditions = reports.into_iter().find_map(|report| match report.status {
            Status::Gateway { conditions, .. } => Some(conditions),
            _ => None,
        });
        conditions.unwrap().iter().find(|it| it.name == "Programmed").unwrap().reason
    };
    let mut fixture = Fixture::new();
    assert_eq!(programmed(&fixture), "Programmed", "no Service is published");
    fixture.gateways.settings.service = Some(Id { namespace: "ns".into(), name: "edge".into() });
    assert_eq!(programmed(&fixture), "AddressNotAssigned");
    let mut service = json!({"spec": {"type": "LoadBalancer", "ports": [{"port": 80}]}});
    fixture.apply(Kind::Service, "edge", service.clone());
    assert_eq!(programmed(&fixture), "AddressNotAssigned");
    service["status"] = json!({"loadBalancer": {"ingress": [{"ip": "192.0.2.1"}]}});
    fixture.apply(Kind::Service, "edge", service);
    assert_eq!(programmed(&fixture), "Programmed");
}

#[test]
fn pods_of_the_same_namespace_are_called_through_their_sidecars() {
    let mut fixture = Fixture::new();
    fixture.slice((1..=4).map(|host| json!({"addresses": [format!("10.0.0.{host}")]})).collect());
    let peers = json!({
        "ns": {
            "10.0.0.1": {"identity": "ns/shop"},
            "10.0.0.2": {"identity": "ns/shop", "skippedPorts": [[9000, 9000]]},
        },
        "other": {"10.0.0.3": {"identity": "other/vault"}},
    });
    let view = View { peers: serde_json::from_value(peers).unwrap(), ..View::default() };
    let credentials = json!({"certificate": "", "key": "", "signer": "", "renewAtMs": 0});
    let snapshot = Snapshot { view, credentials: serde_json::from_value(credentials).unwrap() };
    let changes = Changes { mesh: Some(Arc::new(snapshot)), ..Changes::default() };
    fixture.gateways.reconcile(&fixture.store, &changes);
    let expected = ["10.0.0.1:9000 as ns/shop", "10.0.0.2:9000", "10.0.0.3:9000", "10.0.0.4:9000"];
    assert_eq!(fixture.endpoints(), expected);
    let ports = json!([{"port": 80, "appProtocol": "https"}]);
    fixture.apply(Kind::Service, "shop", json!({"spec": {"ports": ports}}));
    assert_eq!(fixture.endpoints(), expected);
}

#[test]
fn a_policy_for_the_sidecars_of_a_namespace_leaves_its_routes_open() {
    let mut fixture = Fixture::new();
    let mut has_policy = |namespace: &str| {
        let spec = json!({"targetRefs": [{"kind": "Namespace", "name": namespace}]});
        fixture.apply(Kind::AccessPolicy, "strict", json!({"spec": spec}));
        fixture.config().rule(RuleId(0)).filters().is_some()
    };
    assert_eq!([has_policy("ns"), has_policy("misspelt")], [false, true]);
}

#[test]
fn no_request_passes_an_auth_policy_that_nothing_enforces() {
    let policy = |kind: &str, name: &str| json!({"spec": {"targetRefs": [{"kind": kind, "name": name}], "forward": {"url": "http://auth/"}}});
    let enforced = |fixture: &Fixture| {
        fixture.config().rule(RuleId(0)).filters().map_or(0, |it| it.auth.len())
    };
    let mut fixture = Fixture::new();
    fixture.slice(json!([{"addresses": ["10.0.0.1"]}]));
    fixture.apply(Kind::AuthPolicy, "login", policy("Service", "shop"));
    assert_eq!((enforced(&fixture), fixture.endpoints().len()), (1, 1));

    let mirror = json!({"type": "RequestMirror", "requestMirror": {"backendRef": {"name": "shop", "port": 80}}});
    let mut mirroring = route();
    mirroring["spec"]["rules"][0] =
        json!({"filters": [mirror], "backendRefs": [{"name": "open", "port": 80}]});
    fixture.apply(Kind::HttpRoute, "shop", mirroring);
    assert_eq!(enforced(&fixture), 1);

    let http = json!({"name": "http", "port": 80, "protocol": "HTTP"});
    fixture.gateway("web", json!([http, {"name": "tcp", "port": 81, "protocol": "TCP"}]));
    fixture.apply(Kind::TcpRoute, "db", route());
    assert_eq!(fixture.accepted(Kind::TcpRoute, "db"), ["Accepted"]);
    fixture.apply(Kind::AuthPolicy, "login", policy("Gateway", "web"));
    assert_eq!(fixture.accepted(Kind::TcpRoute, "db"), ["NotAllowedByListeners"]);

    fixture.join_mesh();
    fixture.apply(Kind::AuthPolicy, "login", policy("Service", "shop"));
    assert_eq!((enforced(&fixture), fixture.endpoints().len()), (0, 0));
}

#[test]
fn a_replica_without_a_certificate_replaces_no_working_one() {
    let mut fixture = Fixture::new();
    fixture.join_mesh();
    fixture.gateways.settings.service = Some(Id { namespace: "ns".into(), name: "shop".into() });
    for (is_other_ready, age, awaits) in [(false, 1, true), (false, 61, false), (true, 61, true)] {
        // The fixture applies changes only to a replica that is ready.
        fixture.gateways.mesh = Some(View::default());
        fixture
            .slice(json!([{"addresses": ["10.0.0.1"], "conditions": {"ready": is_other_ready}}]));
        fixture.gateways.mesh = None;
        assert_eq!(fixture.gateways.awaits_mesh(&fixture.store, Duration::from_secs(age)), awaits);
    }
}

#[test]
fn replicas_sign_sessions_with_the_uid_of_their_namespace() {
    let mut fixture = Fixture::new();
    fixture.apply(Kind::Namespace, "/ns", json!({"metadata": {"uid": "random"}}));
    let resolver = Resolver::new(&fixture.store);
    let mut layout = Layout::new(&resolver, &fixture.gateways.settings);
    assert_eq!(layout.compile().unwrap().0.session_key, "random");
}
