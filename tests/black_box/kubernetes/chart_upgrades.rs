//! Changes each value of the chart by an upgrade with client-side patches, as Helm 3 and `kubectl apply`
//! compute them. Those merge list items by one key, so the live objects can differ from the manifest.

use std::collections::BTreeMap;

use serde_json::{Value, json};
use support::kubernetes::{ApiServer, LIMIT, SYSTEM};
use support::machines::Machines;
use support::{root, tools};

/// The values that an upgrade cannot change, since Kubernetes fixes a StatefulSet's volumes.
const FIXED: [&str; 2] = ["/cluster/storage/size", "/cluster/storage/className"];

/// The release from which each upgrade differs. It has every object of the chart.
fn first_values() -> Value {
    let on = json!({"enabled": true});
    json!({
        "monitoring": {"serviceMonitor": on, "prometheusRule": on, "dashboard": on},
        "mesh": {"enabled": true, "cni": on},
        "cluster": on,
    })
}

/// Another setting for the value at a JSON pointer.
fn changed(pointer: &str, old: &Value) -> Value {
    let name = pointer.rsplit('/').next().expect("a name");
    match (name, old) {
        (_, Value::Bool(old)) => json!(!old),
        ("percent", _) => json!(50),
        ("replicas", _) if pointer.contains("keyspace") => json!(0),
        (_, Value::Number(old)) => json!(old.as_u64().expect("a whole number") + 1),
        ("name" | "repository" | "tag" | "existingSecret" | "issuerSecret", _) => json!("other"),
        ("priorityClassName", _) => json!("system-cluster-critical"),
        ("domain" | "trustDomain" | "zoneLabel", _) => json!("other.test"),
        ("pullPolicy", _) => json!("Always"),
        ("imagePullSecrets", _) => json!([{"name": "registry"}]),
        ("type", _) if pointer.contains("seccomp") => json!("Unconfined"),
        ("type", _) => json!("NodePort"),
        ("drop", _) => json!(["NET_RAW"]),
        ("otlp", _) => json!("http://collector:4318"),
        ("interval", _) => json!("1m"),
        ("only", _) => json!(["shop/gateway"]),
        ("extraClasses", _) => json!(["nginx"]),
        ("extraArgs" | "proxyExtraArgs", _) => json!(["--log-format=json"]),
        ("listen", _) => json!("[::]:8081"),
        ("listenHost", _) => json!("[::]"),
        ("ports", _) => {
            json!([{"name": "https", "port": 443}, {"name": "https-alt", "port": 8443}])
        }
        ("externalTrafficPolicy", _) => json!("Cluster"),
        ("http3", _) => json!("Separate"),
        ("namespacesDir", _) => json!("/run/netns"),
        ("cpu", _) => json!("300m"),
        ("memory", _) if pointer.contains("limits") => json!("2Gi"),
        ("memory", _) => json!("256Mi"),
        ("maxmemory", _) => json!("128mb"),
        ("tolerations", _) => json!([{"key": "a", "operator": "Exists"}]),
        ("affinity", _) => {
            let term = json!({"labelSelector": {"matchLabels": {"a": "b"}}, "topologyKey": "zone"});
            json!({"podAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": [term]}})
        }
        (_, Value::Object(_)) => json!({"a": "b"}),
        _ => panic!("{pointer} needs another setting here"),
    }
}

/// Collects the JSON pointers of all values by the upgrade that changes them: one for the values of
/// each table, and one for each `enabled`, which would hide the others.
fn group(pointer: String, value: &Value, groups: &mut BTreeMap<String, Vec<String>>) {
    if let Some(table) = value.as_object().filter(|table| !table.is_empty()) {
        for (name, value) in table {
            group(format!("{pointer}/{name}"), value, groups);
        }
        return;
    }

    let (table, name) = pointer.rsplit_once('/').expect("a pointer");
    let upgrade = match name {
        "enabled" | "name" | "only" => pointer.clone(),
        _ => table.splitn(4, '/').take(3).collect::<Vec<_>>().join("/"),
    };
    if !FIXED.contains(&&*pointer) {
        groups.entry(upgrade).or_default().push(pointer);
    }
}

/// The path of a part of `wanted` that `live` lacks. The API server adds defaults, and omits empty values.
fn difference(wanted: &Value, live: &Value) -> Option<String> {
    match wanted {
        Value::Object(fields) => {
            let mut stored = fields.iter().filter(|(name, _)| *name != "stringData");
            stored.find_map(|(name, it)| Some(format!(".{name}{}", difference(it, &live[name])?)))
        }
        Value::Array(items) if items.len() == live.as_array().map_or(0, Vec::len) => {
            let mut items = items.iter().enumerate();
            items.find_map(|(n, it)| Some(format!("[{n}]{}", difference(it, &live[n])?)))
        }
        Value::Null => None,
        _ if live.is_null() && [json!(""), json!(false), json!(0)].contains(wanted) => None,
        _ => (wanted != live).then(|| format!(": {live} instead of {wanted}")),
    }
}

fn run(api: &ApiServer, program: &str, args: &str) -> String {
    let mut command = api.client(program);
    tools::must(command.args(["--namespace", SYSTEM]).args(args.split(' ')), LIMIT)
}

/// Installs or upgrades the release, and compares its live objects with its manifest.
fn upgrade(api: &ApiServer, values: &Value, title: &str) {
    let values = api.publish("values.json", &values.to_string());
    let mut helm = api.client("helm");
    helm.args(["upgrade", "--install", "--server-side=false", "--namespace", SYSTEM, "-o", "json"]);
    helm.args(["--disable-openapi-validation", "corelane"]);
    helm.arg(root().join("packaging/helm/corelane")).arg("--values").arg(values);
    let release: Value = serde_json::from_str(&tools::must(&mut helm, LIMIT)).expect("JSON");

    let manifest = api.publish("manifest.yaml", release["manifest"].as_str().expect("a manifest"));
    let objects = format!("-o json -f {}", manifest.display());
    let wanted =
        run(api, "kubectl", &format!("create --dry-run=client --validate=false {objects}"));
    let live: Value =
        serde_json::from_str(&run(api, "kubectl", &format!("get {objects}"))).expect("JSON");

    let wanted = serde_json::Deserializer::from_str(&wanted).into_iter::<Value>();
    let wanted: Vec<Value> = wanted.map(|it| it.expect("JSON")).collect();
    assert_eq!(live["items"].as_array().map(Vec::len), Some(wanted.len()), "{title}");

    for (index, wanted) in wanted.iter().enumerate() {
        let kind = &wanted["kind"];
        let name = &wanted["metadata"]["name"];
        assert_eq!(difference(wanted, &live["items"][index]), None, "{title}: {kind} {name}");
    }
}

fn install_monitoring_kinds(api: &ApiServer) {
    for kind in ["ServiceMonitor", "PodMonitor", "PrometheusRule"] {
        let plural = kind.to_lowercase() + "s";
        let schema = json!({"type": "object", "x-kubernetes-preserve-unknown-fields": true});
        let version = json!({"name": "v1", "served": true, "storage": true, "schema": {"openAPIV3Schema": schema}});
        let spec = json!({
            "group": "monitoring.coreos.com",
            "scope": "Namespaced",
            "names": {"kind": kind, "plural": plural},
            "versions": [version],
        });

        let name = format!("{plural}.monitoring.coreos.com");
        api.apply("CustomResourceDefinition", &name, &format!("spec: {spec}"));
        api.wait_for("CustomResourceDefinition", &name, "Established=True");
    }

    support::eventually("discovery has the kinds", LIMIT, || {
        let (_, kinds) = api.send("GET", "/apis/monitoring.coreos.com/v1", "");
        ["servicemonitors", "podmonitors", "prometheusrules"].iter().all(|it| kinds.contains(it))
    });
}

#[test]
#[ignore = "all: slow"]
fn each_value_can_change_by_a_client_side_patch() {
    let machines = Machines::new(1);
    machines.on(0, || {
        let api = ApiServer::start();
        api.apply("Namespace", SYSTEM, "");
        install_monitoring_kinds(&api);

        upgrade(&api, &first_values(), "the installation");
        let first = run(&api, "helm", "get values corelane --all -o json");
        let first: Value = serde_json::from_str(&first).expect("JSON");

        let mut groups = BTreeMap::new();
        group(String::new(), &first, &mut groups);

        // Each upgrade also undoes the previous one.
        for (title, pointers) in groups {
            let mut values = first.clone();
            for pointer in pointers {
                let value = values.pointer_mut(&pointer).expect("a value");
                *value = changed(&pointer, value);
            }
            upgrade(&api, &values, &title);
        }
        upgrade(&api, &first, "the first values");
    });
}
